//! Bind mounts whose source is opened first and mounted later, when another mount or a new root may
//! hide its path.

use std::{
    fs::File,
    os::{fd::AsRawFd, unix::fs::OpenOptionsExt},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use nix::{
    libc::O_PATH,
    mount::{MsFlags, mount},
    sys::statvfs::statvfs,
};

use super::set_propagation;
use crate::spec::Mount;

/// An `O_PATH` handle to a host file or directory, which stays reachable even if its path is
/// mounted over.
pub(super) struct Source {
    file: File,
    pub(super) is_directory: bool,
}

impl Source {
    pub(super) fn open(path: &Path) -> Result<Self> {
        let open = || {
            let file = File::options().read(true).custom_flags(O_PATH).open(path)?;
            std::io::Result::Ok(Self { is_directory: file.metadata()?.is_dir(), file })
        };
        open().with_context(|| format!("open {}", path.display()))
    }

    /// The source's `/proc/self/fd` path, which contains no characters that are special in mount
    /// options.
    pub(super) fn path(&self) -> PathBuf {
        format!("/proc/self/fd/{}", self.file.as_raw_fd()).into()
    }
}

/// A pending bind mount whose source is open.
pub(super) struct Bind {
    mount: Mount,
    source: Source,
}

impl Bind {
    pub(super) fn open(mount: &Mount) -> Result<Self> {
        Ok(Self { source: Source::open(&mount.from)?, mount: mount.clone() })
    }

    /// Performs the mount. `create_mount_point` receives the target and whether it has to be a
    /// directory.
    pub(super) fn attach(
        &self,
        create_mount_point: impl FnOnce(&Path, bool) -> Result<()>,
    ) -> Result<()> {
        let Mount { from, to, read_only, propagates_from_host: receives_mounts } = &self.mount;
        let attach = || {
            create_mount_point(to, self.source.is_directory)?;
            mount(
                Some(&self.source.path()),
                to,
                None::<&str>,
                MsFlags::MS_BIND | MsFlags::MS_REC,
                None::<&str>,
            )?;
            if !receives_mounts {
                set_propagation(to, MsFlags::MS_PRIVATE | MsFlags::MS_REC)?;
            }
            if *read_only {
                // In a user namespace, a remount must keep these flags. `statvfs` reports them with
                // the same bits.
                let locked = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
                let retained_flags =
                    MsFlags::from_bits_truncate(statvfs(to)?.flags().bits()) & locked;
                let flags =
                    MsFlags::MS_BIND | MsFlags::MS_REMOUNT | MsFlags::MS_RDONLY | retained_flags;
                mount(None::<&str>, to, None::<&str>, flags, None::<&str>)?;
            }
            anyhow::Ok(())
        };
        attach().with_context(|| format!("mount {} at {}", from.display(), to.display()))
    }
}
