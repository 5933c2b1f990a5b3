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
pub fn pin(pid: u32, at: &Path) -> Result<()> {
    share_directory().with_context(|| format!("make {DIRECTORY} a shared mount"))?;
    File::create(at).with_context(|| format!("create {}", at.display()))?;
    let namespace = format!("/proc/{pid}/ns/net");
    mount(Some(namespace.as_str()), at, None::<&str>, MsFlags::MS_BIND, None::<&str>)
        .with_context(|| format!("mount the network namespace at {}", at.display()))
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

/// Whether a namespace is bind-mounted at `at`.
pub fn is_pinned(at: &Path) -> bool {
    statfs(at).is_ok_and(|found| found.filesystem_type() == NSFS_MAGIC)
}

/// Removes a pin, if there is one.
pub fn unpin(at: &Path) -> Result<()> {
    if is_pinned(at) {
        umount2(at, MntFlags::MNT_DETACH).with_context(|| format!("unmount {}", at.display()))?;
    }
    match fs::remove_file(at) {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(()),
        removed => removed.with_context(|| format!("remove {}", at.display())),
    }
}
