//! Manages `/var/lib/kubelet` on the host, which is a mount point for nodes that share the host's
//! root file system.
//!
//! Removing a mount point on the host unmounts it in every node, so each cluster that uses the
//! directory keeps a marker file in it. The first cluster creates the directory and the last
//! cluster removes it.

use std::{fs, io, path::Path};

use anyhow::{Context, Result};
use nix::mount::{MsFlags, mount};
use sha2::{Digest, Sha256};

use crate::paths::Paths;

/// The upstream kubelet's default `--root-dir`.
pub(super) const MOUNT_POINT: &str = "/var/lib/kubelet";
/// Name prefix of the per-cluster marker files.
const MARK: &str = ".kontiki-";

/// Bind-mounts a node's kubelet directory at the standard path. Must be called in the node's mount
/// namespace.
pub fn bind(paths: &Paths, node: &str) -> Result<()> {
    let place = Path::new(MOUNT_POINT);
    if let Err(error) = acquire(place, &mark(paths), node) {
        // Not fatal: the mount is needed only by CSI drivers that hard-code this path.
        tracing::warn!(
            %error,
            "cannot create {MOUNT_POINT}: CSI drivers must be configured with the kubelet's \
             directory",
        );
        return Ok(());
    }
    let from = paths.kubelet(node);
    fs::create_dir_all(&from).with_context(|| format!("create {}", from.display()))?;
    mount(Some(&from), place, None::<&str>, MsFlags::MS_BIND | MsFlags::MS_REC, None::<&str>)
        .with_context(|| format!("mount {} at {MOUNT_POINT}", from.display()))
}

/// Removes the directory that [`bind`] created on the host, unless another cluster still uses it.
pub fn leave(paths: &Paths) {
    release(Path::new(MOUNT_POINT), &mark(paths));
}

fn mark(paths: &Paths) -> String {
    format!(
        "{MARK}{}",
        hex::encode(&Sha256::digest(paths.root().as_os_str().as_encoded_bytes())[..8])
    )
}

/// Creates the directory, or adds this cluster's marker to it. A directory that Kontiki did not
/// create is left unchanged. A cluster's nodes may call this concurrently.
fn acquire(place: &Path, mark: &str, node: &str) -> io::Result<()> {
    // Create the directory under a temporary name with the marker inside, then rename it, so that
    // another cluster never finds it empty and removes it.
    let fresh = place.with_file_name(format!("{mark}-{node}"));
    fs::create_dir_all(&fresh)?;
    fs::write(fresh.join(mark), "")?;
    if !place.exists() && fs::rename(&fresh, place).is_ok() {
        return Ok(());
    }
    fs::remove_dir_all(&fresh)?;
    let is_ours = fs::read_dir(place)?
        .flatten()
        .any(|entry| entry.file_name().to_string_lossy().starts_with(MARK));
    if is_ours { fs::write(place.join(mark), "") } else { Ok(()) }
}

fn release(place: &Path, mark: &str) {
    if fs::remove_file(place.join(mark)).is_ok() {
        // This fails harmlessly while the directory contains another cluster's marker.
        let _ = fs::remove_dir(place);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn directory_is_removed_with_the_last_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let place = directory.path().join("kubelet");
        let [a, b] = ["a", "b"].map(|name| format!("{MARK}{name}"));
        for (mark, node) in [(&a, "x"), (&b, "x"), (&a, "y")] {
            acquire(&place, mark, node).unwrap();
        }
        release(&place, &a);
        assert!(place.exists());
        release(&place, &b);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn preexisting_directory_is_left_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let mark = format!("{MARK}a");
        acquire(directory.path(), &mark, "x").unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        release(directory.path(), &mark);
        assert!(directory.path().exists());
    }
}
