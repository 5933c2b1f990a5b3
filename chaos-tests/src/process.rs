//! Child processes of a test.

use std::process::{Child, Command, Stdio};

use anyhow::{Context, Result};

/// A process that is killed when it is dropped.
pub struct Running(pub Child);

impl Running {
    /// Starts it. It reads nothing; where it writes says the command.
    pub fn start(command: &mut Command) -> Result<Self> {
        command.stdin(Stdio::null()).spawn().map(Self).with_context(|| format!("start {command:?}"))
    }

    /// Starts it, without a word.
    pub fn start_quietly(command: &mut Command) -> Result<Self> {
        Self::start(command.stdout(Stdio::null()).stderr(Stdio::null()))
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        // One that has ended needs no killing.
        drop(self.0.kill());
        drop(self.0.wait());
    }
}
