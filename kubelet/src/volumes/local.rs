//! Directories on this node that back PVCs. The volume provisioner creates and deletes them through
//! the kubelet's API.
//!
//! Invariant: a deleted directory disappears from its path immediately; its files are removed
//! afterwards.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use crate::walk;

/// Parent of the volume directories, relative to the kubelet's root directory.
pub const DIRECTORY: &str = "local-volumes";
/// Name prefix of a directory that is being deleted. No valid object name has it.
const DELETED: &str = ".deleted-";

/// Creates a world-writable volume directory, as other local path provisioners do. An existing one
/// is left unchanged.
pub fn create(root: &Path, name: &str) -> io::Result<PathBuf> {
    let path = std::path::absolute(root)?.join(DIRECTORY).join(name);
    if !path.is_dir() {
        fs::create_dir_all(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777))?;
    }
    // The provisioner creates the PersistentVolume next, and no pod could start if a power failure
    // lost its directory.
    path.ancestors().take(3).try_for_each(|directory| fs::File::open(directory)?.sync_all())?;
    Ok(path)
}

/// Renames a volume's directory so that [`sweep`] deletes it.
pub fn mark_deleted(root: &Path, name: &str) -> io::Result<()> {
    let directory = root.join(DIRECTORY);
    match fs::rename(directory.join(name), directory.join(format!("{DELETED}{name}"))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Deletes the renamed directories on a blocking thread, since they may be large.
pub fn sweep_in_background(root: PathBuf) {
    tokio::task::spawn_blocking(move || {
        if let Err(error) = sweep(&root) {
            tracing::warn!(
                %error,
                "cannot remove the files of deleted volumes; retrying at the next start or volume \
                 deletion",
            );
        }
    });
}

fn sweep(root: &Path) -> io::Result<()> {
    let entries = match fs::read_dir(root.join(DIRECTORY)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_string_lossy().starts_with(DELETED) {
            // Another sweep may be running concurrently.
            walk::remove(&entry.path())?;
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn directory_is_preserved_until_deleted() {
        let root = tempfile::tempdir().unwrap();
        let path = create(root.path(), "pvc-1").unwrap();
        assert!(
            path.is_absolute() && path.metadata().unwrap().permissions().mode() & 0o7777 == 0o777
        );
        fs::set_permissions(&path, fs::Permissions::from_mode(0o770)).unwrap();
        fs::write(path.join("file"), "x").unwrap();
        assert_eq!(create(root.path(), "pvc-1").unwrap(), path);
        assert_eq!(
            path.metadata().unwrap().permissions().mode() & 0o7777,
            0o770,
            "the mode of an existing directory is preserved"
        );
        let other = create(root.path(), "pvc-2").unwrap();
        mark_deleted(root.path(), "pvc-1").unwrap();
        assert!(!path.exists() && other.exists());
        mark_deleted(root.path(), "pvc-1").unwrap();
        sweep(root.path()).unwrap();
        let left: Vec<_> = fs::read_dir(root.path().join(DIRECTORY))
            .unwrap()
            .map(|entry| entry.unwrap().path())
            .collect();
        assert_eq!(left, [other]);
    }
}
