//! Pins a sandbox's network namespace with a bind mount, so that DEL can enter it after the
//! sandbox's processes have exited.

use std::{
    fs::{self, File},
    io::ErrorKind,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::statfs::{NSFS_MAGIC, statfs},
};
use parking_lot::Mutex;

/// The conventional directory, which CNI DaemonSets mount.
const DIRECTORY: &str = "/run/netns";

/// `CNI_NETNS` of a sandbox.
pub fn path(container_id: &str) -> PathBuf {
    Path::new(DIRECTORY).join(format!("cni-{container_id}"))
}

/// Pins the network namespace of a process.
pub fn pin(pid: u32, mount_point: &Path) -> Result<()> {
    share_directory().with_context(|| format!("make {DIRECTORY} a shared mount"))?;
    File::create(mount_point).with_context(|| format!("create {}", mount_point.display()))?;
    let namespace = format!("/proc/{pid}/ns/net");
    mount(Some(namespace.as_str()), mount_point, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .with_context(|| format!("mount the network namespace at {}", mount_point.display()))
}

/// Makes `/run/netns` a shared mount, as `ip netns add` does. Otherwise a later `ip netns add`
/// would mount over the pinned namespaces and prevent their removal.
fn share_directory() -> Result<()> {
    static LOCK: Mutex<()> = Mutex::new(());
    let _guard = LOCK.lock();
    fs::create_dir_all(DIRECTORY)?;
    let share = || {
        mount(
            None::<&str>,
            DIRECTORY,
            None::<&str>,
            MsFlags::MS_SHARED | MsFlags::MS_REC,
            None::<&str>,
        )
    };
    match share() {
        Err(Errno::EINVAL) => {
            mount(
                Some(DIRECTORY),
                DIRECTORY,
                None::<&str>,
                MsFlags::MS_BIND | MsFlags::MS_REC,
                None::<&str>,
            )?;
            Ok(share()?)
        }
        shared => Ok(shared?),
    }
}

/// Whether a namespace is bind-mounted at `mount_point`.
pub fn is_pinned(mount_point: &Path) -> bool {
    statfs(mount_point).is_ok_and(|stats| stats.filesystem_type() == NSFS_MAGIC)
}

/// Removes a pin, if there is one.
pub fn unpin(mount_point: &Path) -> Result<()> {
    if is_pinned(mount_point) {
        umount2(mount_point, MntFlags::MNT_DETACH)
            .with_context(|| format!("unmount {}", mount_point.display()))?;
    }
    match fs::remove_file(mount_point) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("remove {}", mount_point.display())),
    }
}
