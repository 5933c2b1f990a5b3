//! Makes a machine's disk hang or fail, in the ways that real disks do.

use std::{
    fs::{self, File},
    path::{Path, PathBuf},
    process::Command,
    time::Duration,
};

use anyhow::{Context, Result};
use kontiki_chaos_tests::{cluster::checked_stdout, disk::Disk, host::Host, machine::Machine};

const DATA_DIR: &str = "/var/lib/kontiki/agent";
/// The data directory, and the second mount of the kubelet's part of it.
const MOUNT_POINTS: [&str; 2] = [DATA_DIR, "/var/lib/kubelet"];

/// Must be created before its machine boots, and dropped before that is powered off, because a
/// process that waits for a disk cannot be killed.
pub trait FaultyDisk {
    /// Makes the disk hang until [`Self::resume`], or at least for `duration`.
    fn hang(&mut self, machine: &Machine<'_>, duration: Duration) -> Result<()>;
    fn resume(&mut self, machine: &Machine<'_>) -> Result<()>;
}

/// Blocks every call on a path in the data directory, even `stat`, as a network file system does.
/// A stalled FUSE file system covers the directory for that.
pub struct Unresponsive {
    /// One for each hang, because only dropping a [`Disk`] ends its stall early.
    disks: Vec<(PathBuf, Disk)>,
}

impl Unresponsive {
    pub fn new(host: &Host, hangs: usize) -> Result<Self> {
        let mount = |number: usize| {
            let path = host.directory().join(format!("stalled-{number}"));
            Disk::mount(&path).map(|disk| (path, disk))
        };
        Ok(Self { disks: (0..hangs).map(mount).collect::<Result<_>>()? })
    }
}

impl FaultyDisk for Unresponsive {
    fn hang(&mut self, machine: &Machine<'_>, duration: Duration) -> Result<()> {
        let (path, disk) = self.disks.last().context("no disk is left")?;
        let bind = MOUNT_POINTS.map(|target| format!("mount --bind {} {target}", path.display()));
        machine.shell(&bind.join("; "))?;
        disk.stall(duration);
        Ok(())
    }

    fn resume(&mut self, machine: &Machine<'_>) -> Result<()> {
        machine.shell(&format!("umount --lazy --no-canonicalize {}", MOUNT_POINTS.join(" ")))?;
        self.disks.pop();
        Ok(())
    }
}

/// A machine's whole disk on a loop device, with the logs of its agent and its containers. While it
/// hangs, writes block and reads succeed.
pub struct Ext4 {
    mount_point: PathBuf,
}

impl Ext4 {
    pub fn skip_reason() -> Option<&'static str> {
        let has_mkfs = Command::new("mkfs.ext4").arg("-V").output().is_ok();
        (!has_mkfs || !Path::new("/dev/loop-control").exists())
            .then_some("needs mkfs.ext4 and a loop device")
    }

    /// Creates the disk of the machine that will have `address`.
    pub fn new(host: &Host, address: &str) -> Result<Self> {
        let image = host.directory().join(format!("{address}.img"));
        let mount_point = host.directory().join(address);
        File::create(&image)?.set_len(2 << 30)?;
        fs::create_dir(&mount_point)?;
        checked_stdout(&Command::new("mkfs.ext4").arg("-q").arg(&image).output()?)?;
        let disk = Self { mount_point };
        disk.run(Command::new("mount").args(["-o", "loop"]).arg(&image))?;
        Ok(disk)
    }

    /// Makes every further write fail, also on open files, as after an I/O error in the journal.
    pub fn abort(&self) -> Result<()> {
        self.run(Command::new("mount").args(["-o", "remount,abort"]))
    }

    fn run(&self, command: &mut Command) -> Result<()> {
        checked_stdout(&command.arg(&self.mount_point).output()?).map(drop)
    }

    fn thaw(&self) -> Result<()> {
        self.run(Command::new("fsfreeze").arg("--unfreeze"))
    }
}

impl FaultyDisk for Ext4 {
    fn hang(&mut self, _: &Machine<'_>, _: Duration) -> Result<()> {
        self.run(Command::new("fsfreeze").arg("--freeze"))
    }

    fn resume(&mut self, _: &Machine<'_>) -> Result<()> {
        self.thaw()
    }
}

impl Drop for Ext4 {
    fn drop(&mut self) {
        // This fails if the file system is not frozen.
        drop(self.thaw());
        if let Err(error) = self.run(Command::new("umount").arg("--lazy")) {
            eprintln!("{} is left mounted: {error:#}", self.mount_point.display());
        }
    }
}

/// Makes a machine's data directory read-only for new opens, or writable again.
pub fn set_read_only(machine: &Machine<'_>, is_read_only: bool) -> Result<()> {
    let script = if is_read_only {
        format!("mount --bind -o ro {DATA_DIR} {DATA_DIR}")
    } else {
        format!("umount --lazy {DATA_DIR}")
    };
    machine.shell(&script).map(drop)
}
