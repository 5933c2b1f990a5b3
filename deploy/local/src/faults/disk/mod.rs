//! Hung, full and read-only disks on a node of a local cluster.
//!
//! A node's disk is a directory of the host's file system, so the fault is not in a file system. A
//! tracer process attaches to the node's processes with ptrace, and holds or fails the system calls
//! that would change the node's files. It changes no file and no mount, and the kernel detaches it
//! however it exits. It exits when its standard input closes, so it never outlives its parent.
//!
//! [`syscall`] decodes a call and [`verdict`] decides its outcome, both without I/O. [`files`]
//! finds the file that a call refers to, and [`tracer`] runs the loop on top of [`ptrace`]. This
//! module starts and stops the tracer.

mod files;
mod ptrace;
mod syscall;
mod tracer;
mod verdict;

use std::{
    io::{BufRead, BufReader, Read},
    os::unix::process::CommandExt,
    process::{Child, ChildStdout, Command, Stdio},
    time::{Duration, Instant},
};

use anyhow::{Context, Result, bail, ensure};
use clap::ValueEnum;
use nix::sys::signal::Signal;

pub use self::tracer::run as run_tracer;
use super::{POLL_INTERVAL, send_signal};
use crate::{
    launch::this_program,
    mode::{self, USER_VARIABLE},
    paths::{Paths, STATE_VARIABLE},
    pid_file,
    spec::Node,
};

/// The line that the tracer prints once it has attached to every process of the node.
const READY_LINE: &str = "ready";
/// How long the tracer may take to detach before it is killed.
const EXIT_TIMEOUT: Duration = Duration::from_secs(10);

/// How a node's disk fails. Reads succeed under every fault.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum DiskFault {
    /// Changes and syncs block until the fault ends
    Hang,
    /// Calls that need space fail with ENOSPC
    Full,
    /// Changes and syncs fail with EROFS
    ReadOnly,
}

/// A tracer process. Dropping it ends its fault.
pub struct Tracer {
    child: Child,
    output: BufReader<ChildStdout>,
}

impl Tracer {
    /// Fails if this machine cannot inject disk faults into the node. Does not affect the node.
    pub fn check(paths: &Paths, node: &Node) -> Result<()> {
        Self::spawn(paths, node, None)?.wait().map(drop)
    }

    /// Returns once the fault applies to every new system call.
    pub fn start(paths: &Paths, node: &Node, fault: DiskFault) -> Result<Self> {
        Self::spawn(paths, node, Some(fault))
    }

    fn spawn(paths: &Paths, node: &Node, fault: Option<DiskFault>) -> Result<Self> {
        let fault = fault.and_then(|fault| fault.to_possible_value());
        let mut child = Command::new(this_program())
            .args(["chaos", "trace-disk", "--cluster", paths.name(), "--node", &node.name])
            .args(fault.map(|fault| format!("--fault={}", fault.get_name())))
            .env(STATE_VARIABLE, paths.state_root())
            .envs(mode::rootless_uid().map(|user| (USER_VARIABLE, user.to_string())))
            // Ctrl-Z would otherwise stop the tracer, and with it the whole node.
            .process_group(0)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(Stdio::piped())
            .spawn()
            .context("start the tracer")?;
        let output = child.stdout.take().context("the tracer's standard output is not piped")?;
        let mut tracer = Self { child, output: BufReader::new(output) };
        let mut line = String::new();
        tracer.output.read_line(&mut line).context("read the tracer's output")?;
        if line.trim() != READY_LINE {
            tracer.wait()?;
            bail!("the tracer exited before it attached to {}", node.name);
        }
        Ok(tracer)
    }

    /// Whether the fault has ended without [`Self::end`], for example because the node was stopped.
    pub fn has_exited(&mut self) -> bool {
        !matches!(self.child.try_wait(), Ok(None))
    }

    /// Ends the fault, and returns the number of system calls that it held or failed.
    pub fn end(mut self) -> Result<u64> {
        let has_ended_early = self.has_exited();
        let output = self.wait().context("the disk fault ended early")?;
        ensure!(!has_ended_early, "the disk fault ended early, because its node was stopped");
        output.trim().parse().context("parse the tracer's output")
    }

    /// Makes the tracer exit, and returns the rest of its output.
    fn wait(&mut self) -> Result<String> {
        drop(self.child.stdin.take());
        let deadline = Instant::now() + EXIT_TIMEOUT;
        while !self.has_exited() {
            if Instant::now() >= deadline {
                self.child.kill().context("kill the tracer")?;
            }
            std::thread::sleep(POLL_INTERVAL);
        }
        let status = self.child.wait().context("wait for the tracer")?;
        let mut text = String::new();
        if status.success() {
            self.output.read_to_string(&mut text).context("read the tracer's output")?;
            return Ok(text);
        }
        if let Some(mut errors) = self.child.stderr.take() {
            errors.read_to_string(&mut text).context("read the tracer's errors")?;
        }
        match text.trim() {
            "" => bail!("the tracer exited with {status}"),
            message => bail!("{}", message.trim_start_matches("kontiki: ")),
        }
    }
}

/// Ends the node's disk fault, if it has one, from any process.
pub(crate) fn end(paths: &Paths, node: &Node) -> Result<()> {
    let deadline = Instant::now() + EXIT_TIMEOUT;
    while let Some(pid) = pid_file::owner_pid(&paths.disk_fault_lock(&node.name))? {
        let overdue = Instant::now().saturating_duration_since(deadline);
        ensure!(overdue < EXIT_TIMEOUT, "the disk fault of {} did not end", node.name);
        send_signal(pid, if overdue.is_zero() { Signal::SIGTERM } else { Signal::SIGKILL })?;
        std::thread::sleep(POLL_INTERVAL);
    }
    Ok(())
}
