//! User namespaces: allocates a pod's range of host IDs and creates its idmapped mounts.
//!
//! In these mounts, files that belong to the node's root user belong to the pod's root user. Ownership on disk does not change,
//! so a volume looks the same to a pod that later gets a different range.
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

/// How many pods could have users of their own: the node itself has those before, and some programs take higher ones for negative.
const PLACES: u32 = (1 << 31) / USERS_OF_A_POD - 1;

/// The first of the node's users that no pod has. The search begins anywhere, so that a pod hardly ever gets those of one that
/// ended or is on another node: what that one left on a shared volume would be its own.
pub fn free(taken: &BTreeSet<u32>, anywhere: u32) -> Option<u32> {
    let places = (0..PLACES).map(|step| (anywhere % PLACES + step) % PLACES + 1);
    places.map(|place| place * USERS_OF_A_POD).find(|first| !taken.contains(first))
}

/// The users of one pod.
pub struct Users {
    /// The node's user that is the pod's root.
    pub first: u32,
    /// Where the namespace is.
    pub path: PathBuf,
    namespace: File,
}

impl Users {
    /// Those of the pod whose sandbox has this folder.
    pub fn of(sandbox: &Path, first: u32) -> Result<Self> {
        let path = sandbox.join(USERS);
        let namespace = File::open(&path).context("open the pod's user namespace")?;
        Ok(Self { first, path, namespace })
    }

    /// Mounts the layers of an image as [`rootfs::mount_overlay`] does, for these users.
    pub fn mount_overlay(&self, layers: &[PathBuf], writable: &Path, root: &Path) -> Result<()> {
        let folder = root.with_extension("layers");
        let shown: Vec<PathBuf> = (0..layers.len()).map(|number| folder.join(number.to_string())).collect();
        layers.iter().zip(&shown).try_for_each(|(layer, at)| self.show(layer, at))?;
        rootfs::mount_overlay(&shown, writable, root, self.first)?;
        // The root holds on to them.
        rootfs::unmount_below(&folder)?;
        Ok(rootfs::remove_folder(&folder)?)
    }

    /// Replaces what a container is to see of the node by what its users may see.
    pub fn show_all(&self, mounts: &mut [Mount], folder: &Path) -> Result<()> {
        for (number, mount) in mounts.iter_mut().enumerate() {
            let at = folder.join(number.to_string());
            self.show(&mount.host_path, &at)?;
            mount.host_path = at;
        }
        Ok(())
    }

    fn show(&self, source: &Path, at: &Path) -> Result<()> {
        if source.is_dir() {
            fs::create_dir_all(at)?;
        } else {
            at.parent().map_or(Ok(()), fs::create_dir_all)?;
            File::create(at)?;
        }
        let flags = OpenTreeFlags::OPEN_TREE_CLONE | OpenTreeFlags::OPEN_TREE_CLOEXEC | OpenTreeFlags::AT_RECURSIVE;
        let tree = open_tree(CWD, source, flags).with_context(|| format!("create an idmapped mount of {}", source.display()))?;
        map(tree.as_fd(), self.namespace.as_fd()).with_context(|| {
            format!("{} is on a file system without idmapped mounts, which a pod with hostUsers: false needs", source.display())
        })?;
        move_mount(tree, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)
            .with_context(|| format!("create an idmapped mount of {}", source.display()))
    }
}

/// Makes files of a mount that nobody sees yet belong to the users of a namespace (`man 2 mount_setattr`).
#[allow(unsafe_code)]
fn map(mount: BorrowedFd<'_>, users: BorrowedFd<'_>) -> io::Result<()> {
    let descriptor = u64::try_from(users.as_raw_fd()).map_err(io::Error::other)?;
    let attributes = libc::mount_attr { attr_set: libc::MOUNT_ATTR_IDMAP, attr_clr: 0, propagation: 0, userns_fd: descriptor };
    // SAFETY: both descriptors are open while they are borrowed; the path is a constant that ends with a zero; the kernel only
    // reads the attributes, and is told how long they are. Neither nix nor rustix has this call.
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
    fn no_two_pods_have_the_same_users() {
        let check = |taken: &[u32], anywhere, wanted| assert_eq!(free(&taken.iter().copied().collect(), anywhere), wanted);
        check(&[], 0, Some(65_536));
        check(&[], 2, Some(196_608));
        check(&[65_536, 196_608], 0, Some(131_072));
        // After the last place comes the first.
        check(&[32_767 * 65_536], 32_766, Some(65_536));
        check(&[], u32::MAX, Some(262_144));
        let all: Vec<u32> = (1..32_768).map(|number| number * 65_536).collect();
        check(&all, 7, None);
    }
}
