//! Child processes of a test.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

/// A process that is killed when it is dropped.
pub struct ChildGuard(pub Child);

impl ChildGuard {
    /// Spawns the command with a null standard input.
    pub fn start(command: &mut Command) -> Result<Self> {
        command.stdin(Stdio::null()).spawn().map(Self).with_context(|| format!("start {command:?}"))
    }

    /// Like `start`, and discards the output.
    pub fn start_quietly(command: &mut Command) -> Result<Self> {
        Self::start(command.stdout(Stdio::null()).stderr(Stdio::null()))
    }
}

impl Drop for ChildGuard {
    fn drop(&mut self) {
        // Errors are ignored: the process may already have exited.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
