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
const MARKER_PREFIX: &str = ".kontiki-";

/// Bind-mounts a node's kubelet directory at the standard path. Must be called in the node's mount
/// namespace.
pub fn bind(paths: &Paths, node: &str) -> Result<()> {
    let mount_point = Path::new(MOUNT_POINT);
    if let Err(error) = acquire(mount_point, &marker_name(paths), node) {
        // Not fatal: the mount is needed only by CSI drivers that hard-code this path.
        tracing::warn!(
            %error,
            "cannot create {MOUNT_POINT}: CSI drivers must be configured with the kubelet's \
             directory",
        );
        return Ok(());
    }
    let source = paths.kubelet(node);
    fs::create_dir_all(&source).with_context(|| format!("create {}", source.display()))?;
    mount(
        Some(&source),
        mount_point,
        None::<&str>,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        None::<&str>,
    )
    .with_context(|| format!("mount {} at {MOUNT_POINT}", source.display()))
}

/// Removes the directory that [`bind`] created on the host, unless another cluster still uses it.
pub fn remove_if_unused(paths: &Paths) {
    release(Path::new(MOUNT_POINT), &marker_name(paths));
}

fn marker_name(paths: &Paths) -> String {
    format!(
        "{MARKER_PREFIX}{}",
        hex::encode(&Sha256::digest(paths.root().as_os_str().as_encoded_bytes())[..8])
    )
}

/// Creates the directory, or adds this cluster's marker to it. A directory that Kontiki did not
/// create is left unchanged. A cluster's nodes may call this concurrently.
fn acquire(mount_point: &Path, marker: &str, node: &str) -> io::Result<()> {
    // Create the directory under a temporary name with the marker inside, then rename it, so that
    // another cluster never finds it empty and removes it.
    let staging = mount_point.with_file_name(format!("{marker}-{node}"));
    fs::create_dir_all(&staging)?;
    fs::write(staging.join(marker), "")?;
    if !mount_point.exists() && fs::rename(&staging, mount_point).is_ok() {
        return Ok(());
    }
    fs::remove_dir_all(&staging)?;
    let is_managed = fs::read_dir(mount_point)?
        .flatten()
        .any(|entry| entry.file_name().to_string_lossy().starts_with(MARKER_PREFIX));
    if is_managed { fs::write(mount_point.join(marker), "") } else { Ok(()) }
}

fn release(mount_point: &Path, marker: &str) {
    if fs::remove_file(mount_point.join(marker)).is_ok() {
        // This fails harmlessly while the directory contains another cluster's marker.
        let _ = fs::remove_dir(mount_point);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn directory_is_removed_with_the_last_cluster() {
        let directory = tempfile::tempdir().unwrap();
        let mount_point = directory.path().join("kubelet");
        let [a, b] = ["a", "b"].map(|name| format!("{MARKER_PREFIX}{name}"));
        for (marker, node) in [(&a, "x"), (&b, "x"), (&a, "y")] {
            acquire(&mount_point, marker, node).unwrap();
        }
        release(&mount_point, &a);
        assert!(mount_point.exists());
        release(&mount_point, &b);
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
    }

    #[test]
    fn preexisting_directory_is_left_unchanged() {
        let directory = tempfile::tempdir().unwrap();
        let marker = format!("{MARKER_PREFIX}a");
        acquire(directory.path(), &marker, "x").unwrap();
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 0);
        release(directory.path(), &marker);
        assert!(directory.path().exists());
    }
}
