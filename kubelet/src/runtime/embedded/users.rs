//! User namespaces: allocates a pod's range of host IDs and creates its idmapped mounts.
//!
//! In these mounts, files that belong to the node's root user belong to the pod's root user.
//! Ownership on disk does not change, so a volume looks the same to a pod that later gets a
//! different range.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/user-namespaces/>

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    os::fd::{AsFd, AsRawFd, BorrowedFd},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use kontiki_shim::protocol::{USERS, USERS_OF_A_POD};
use nix::libc;
use rustix::{
    fs::CWD,
    mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree},
};

use super::rootfs;
use crate::runtime::Mount;

/// Number of allocatable ID ranges. The first range is the host's, and some programs treat IDs from
/// 2^31 as negative.
const RANGES: u32 = (1 << 31) / USERS_OF_A_POD - 1;

/// Returns the first host ID of a free range. The search starts at the random offset `anywhere`, so
/// that a pod rarely gets the range of a terminated or remote pod, whose files on a shared volume
/// it would then own.
pub fn free(taken: &BTreeSet<u32>, anywhere: u32) -> Option<u32> {
    let places = (0..RANGES).map(|step| (anywhere % RANGES + step) % RANGES + 1);
    places.map(|place| place * USERS_OF_A_POD).find(|first| !taken.contains(first))
}

/// The user namespace of one pod.
pub struct UserNamespace {
    /// The host UID that the pod's root maps to.
    pub first: u32,
    /// Path of the namespace file.
    pub path: PathBuf,
    namespace: File,
}

impl UserNamespace {
    /// Opens the user namespace in a sandbox's directory.
    pub fn of(sandbox: &Path, first: u32) -> Result<Self> {
        let path = sandbox.join(USERS);
        let namespace = File::open(&path).context("open the pod's user namespace")?;
        Ok(Self { first, path, namespace })
    }

    /// Like [`rootfs::mount_overlay`], but with idmapped layers.
    pub fn mount_overlay(&self, layers: &[PathBuf], writable: &Path, root: &Path) -> Result<()> {
        let directory = root.with_extension("layers");
        let shown: Vec<PathBuf> =
            (0..layers.len()).map(|number| directory.join(number.to_string())).collect();
        layers.iter().zip(&shown).try_for_each(|(layer, at)| self.mount_idmapped(layer, at))?;
        rootfs::mount_overlay(&shown, writable, root, self.first)?;
        // The overlay keeps its own references to the layers.
        rootfs::unmount_below(&directory)?;
        Ok(rootfs::remove_directory(&directory)?)
    }

    /// Replaces the source of each mount with an idmapped mount of it under `directory`.
    pub fn idmap_mounts(&self, mounts: &mut [Mount], directory: &Path) -> Result<()> {
        for (number, mount) in mounts.iter_mut().enumerate() {
            let at = directory.join(number.to_string());
            self.mount_idmapped(&mount.host_path, &at)?;
            mount.host_path = at;
        }
        Ok(())
    }

    fn mount_idmapped(&self, source: &Path, at: &Path) -> Result<()> {
        if source.is_dir() {
            fs::create_dir_all(at)?;
        } else {
            at.parent().map_or(Ok(()), fs::create_dir_all)?;
            File::create(at)?;
        }
        let flags = OpenTreeFlags::OPEN_TREE_CLONE
            | OpenTreeFlags::OPEN_TREE_CLOEXEC
            | OpenTreeFlags::AT_RECURSIVE;
        let tree = open_tree(CWD, source, flags)
            .with_context(|| format!("create an idmapped mount of {}", source.display()))?;
        map(tree.as_fd(), self.namespace.as_fd()).with_context(|| {
            format!(
                "{} is on a file system without idmapped mounts, which a pod with hostUsers: \
                 false needs",
                source.display()
            )
        })?;
        move_mount(tree, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
            .with_context(|| format!("create an idmapped mount of {}", source.display()))
    }
}

/// Applies a user namespace's ID mapping to a detached mount (`man 2 mount_setattr`).
#[allow(unsafe_code)]
fn map(mount: BorrowedFd<'_>, users: BorrowedFd<'_>) -> io::Result<()> {
    let descriptor = u64::try_from(users.as_raw_fd()).map_err(io::Error::other)?;
    let attributes = libc::mount_attr {
        attr_set: libc::MOUNT_ATTR_IDMAP,
        attr_clr: 0,
        propagation: 0,
        userns_fd: descriptor,
    };
    // SAFETY: both descriptors are open while they are borrowed; the path is a NUL-terminated
    // constant; the kernel only reads the attributes, whose size is passed. Neither nix nor rustix
    // wraps this call.
    let result = unsafe {
        libc::syscall(
            libc::SYS_mount_setattr,
            mount.as_raw_fd(),
            c"".as_ptr(),
            libc::AT_EMPTY_PATH,
            &raw const attributes,
            size_of::<libc::mount_attr>(),
        )
    };
    if result == 0 { Ok(()) } else { Err(io::Error::last_os_error()) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn allocated_id_ranges_do_not_overlap() {
        let check = |taken: &[u32], anywhere, wanted| {
            assert_eq!(free(&taken.iter().copied().collect(), anywhere), wanted)
        };
        check(&[], 0, Some(65_536));
        check(&[], 2, Some(196_608));
        check(&[65_536, 196_608], 0, Some(131_072));
        // The search wraps around.
        check(&[32_767 * 65_536], 32_766, Some(65_536));
        check(&[], u32::MAX, Some(262_144));
        let all: Vec<u32> = (1..32_768).map(|number| number * 65_536).collect();
        check(&all, 7, None);
    }
}
