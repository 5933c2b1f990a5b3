//! One member: its process, its disk and its network.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use nix::sys::signal::Signal;

use super::{
    MEMBERS,
    network::{Namespace, client_url, peer_url},
};
use crate::{disk::Disk, node::signal, process::Running};

/// Frequent snapshots and a short log force a returning member to install a snapshot. Idle watches
/// get progress notifications.
const SETTINGS: [&str; 3] = [
    "--snapshot-count=100",
    "--snapshot-catchup-entries=20",
    "--watch-progress-notify-interval=200ms",
];

/// A member, running or not.
pub struct Member {
    /// Declared before `disk`, so that the process is killed before the disk is unmounted.
    process: Option<Running>,
    pub disk: Disk,
    pub network: Namespace,
    number: usize,
    binary: PathBuf,
    directory: PathBuf,
}

impl Member {
    /// Creates a stopped member with an empty disk. Its mount point and log file are under `root`.
    pub fn new(number: usize, binary: &Path, root: &Path, clients: &Namespace) -> Result<Self> {
        let directory = root.join(format!("member-{number}"));
        let disk = Disk::mount(&directory)?;
        let network = Namespace::of_member(number, clients)?;
        Ok(Self { process: None, disk, network, number, binary: binary.to_owned(), directory })
    }

    /// Starts the process with the disk's current contents.
    pub fn start(&mut self) -> Result<()> {
        let client = client_url(self.number);
        let peer = peer_url(self.number);
        let all: Vec<_> =
            (0..MEMBERS).map(|number| format!("member-{number}={}", peer_url(number))).collect();
        let log =
            File::options().create(true).append(true).open(self.directory.with_extension("log"))?;
        let mut command = self.network.command(&self.binary);
        command
            .args(["store", &format!("--name=member-{}", self.number), "--data-dir"])
            .arg(self.directory.join("data"));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &all.join(",")]).args(SETTINGS);
        self.process = Some(Running::start(command.stdout(log.try_clone()?).stderr(log))?);
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.process = None;
    }

    fn pid(&self) -> Result<i32> {
        Ok(self.process.as_ref().context("the member does not run")?.0.id().try_into()?)
    }

    pub fn signal(&self, what: Signal) -> Result<()> {
        signal(self.pid()?, what)
    }

    /// Whether the process is in the stopped state (`T`).
    pub fn is_stopped(&self) -> Result<bool> {
        Ok(fs::read_to_string(format!("/proc/{}/status", self.pid()?))?.contains("State:\tT"))
    }

    /// Fails with the tail of the log if the process has exited unexpectedly.
    pub fn ensure_it_has_not_ended(&mut self) -> Result<()> {
        let Some(Running(child)) = &mut self.process else { return Ok(()) };
        let Some(status) = child.try_wait()? else { return Ok(()) };
        let log = fs::read_to_string(self.directory.with_extension("log"))?;
        let lines: Vec<_> = log.lines().collect();
        bail!(
            "member {} has ended by itself, {status}:\n{}",
            self.number,
            lines[lines.len().saturating_sub(10)..].join("\n")
        )
    }
}
