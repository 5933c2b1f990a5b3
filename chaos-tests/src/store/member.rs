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
use crate::{disk::Disk, node::signal, process::ChildGuard};

/// Frequent snapshots and a short log force a returning member to install a snapshot. Idle watches
/// get progress notifications.
const FLAGS: [&str; 3] = [
    "--snapshot-count=100",
    "--snapshot-catchup-entries=20",
    "--watch-progress-notify-interval=200ms",
];

/// A member, running or not.
pub struct Member {
    /// Declared before `disk`, so that the process is killed before the disk is unmounted.
    process: Option<ChildGuard>,
    pub disk: Disk,
    pub network: Namespace,
    index: usize,
    binary: PathBuf,
    directory: PathBuf,
}

impl Member {
    /// Creates a stopped member with an empty disk. Its mount point and log file are under `root`.
    pub fn new(index: usize, binary: &Path, root: &Path, clients: &Namespace) -> Result<Self> {
        let directory = root.join(format!("member-{index}"));
        let disk = Disk::mount(&directory)?;
        let network = Namespace::for_member(index, clients)?;
        Ok(Self { process: None, disk, network, index, binary: binary.to_owned(), directory })
    }

    /// Starts the process with the disk's current contents.
    pub fn start(&mut self) -> Result<()> {
        let client = client_url(self.index);
        let peer = peer_url(self.index);
        let peers: Vec<_> =
            (0..MEMBERS).map(|index| format!("member-{index}={}", peer_url(index))).collect();
        let log =
            File::options().create(true).append(true).open(self.directory.with_extension("log"))?;
        let mut command = self.network.command(&self.binary);
        command
            .args(["store", &format!("--name=member-{}", self.index), "--data-dir"])
            .arg(self.directory.join("data"));
        command.args(["--listen-client-urls", &client, "--advertise-client-urls", &client]);
        command.args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer]);
        command.args(["--initial-cluster", &peers.join(",")]).args(FLAGS);
        self.process = Some(ChildGuard::start(command.stdout(log.try_clone()?).stderr(log))?);
        Ok(())
    }

    /// Sends SIGKILL and waits for the process to exit.
    pub fn kill(&mut self) {
        self.process = None;
    }

    fn pid(&self) -> Result<i32> {
        Ok(self.process.as_ref().context("the member does not run")?.0.id().try_into()?)
    }

    pub fn signal(&self, signal_kind: Signal) -> Result<()> {
        signal(self.pid()?, signal_kind)
    }

    /// Whether the process is in the stopped state (`T`).
    pub fn is_stopped(&self) -> Result<bool> {
        Ok(fs::read_to_string(format!("/proc/{}/status", self.pid()?))?.contains("State:\tT"))
    }

    /// Fails with the tail of the log if the process has exited unexpectedly.
    pub fn ensure_not_exited(&mut self) -> Result<()> {
        let Some(ChildGuard(child)) = &mut self.process else { return Ok(()) };
        let Some(status) = child.try_wait()? else { return Ok(()) };
        let log = fs::read_to_string(self.directory.with_extension("log"))?;
        let lines: Vec<_> = log.lines().collect();
        bail!(
            "member {} has ended by itself, {status}:\n{}",
            self.index,
            lines[lines.len().saturating_sub(10)..].join("\n")
        )
    }
}
