//! Directories on this node that back PVCs. The volume provisioner creates and deletes them through the kubelet's API.
//!
//! Invariant: a deleted directory disappears from its path immediately; its files are removed afterwards.

use std::{
    fs, io,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use crate::walk;

/// Their parent, relative to the kubelet's root directory.
pub const DIRECTORY: &str = "local-volumes";
/// What the name of a folder begins with while its files are deleted. No object's name does.
const DELETED: &str = ".deleted-";

/// Makes a volume's folder, in which any user may write, as in those of other provisioners of local folders. One that is
/// there stays as it is.
pub fn make(root: &Path, name: &str) -> io::Result<PathBuf> {
    let path = std::path::absolute(root)?.join(DIRECTORY).join(name);
    if !path.is_dir() {
        fs::create_dir_all(&path)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(0o777))?;
    }
    Ok(path)
}

/// Takes a volume's folder away; its files go with [`sweep`].
pub fn forget(root: &Path, name: &str) -> io::Result<()> {
    let folder = root.join(DIRECTORY);
    match fs::rename(folder.join(name), folder.join(format!("{DELETED}{name}"))) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// Deletes the files of folders that were taken away, on a thread of its own: there may be many.
pub fn sweep_aside(root: PathBuf) {
    tokio::task::spawn_blocking(move || {
        if let Err(error) = sweep(&root) {
            tracing::warn!(%error, "cannot remove the files of deleted volumes; retrying at the next start or volume deletion");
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
            // Somebody else may sweep too.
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
    fn a_folder_stays_until_it_is_taken_away() {
        let root = tempfile::tempdir().unwrap();
        let path = make(root.path(), "pvc-1").unwrap();
        assert!(path.is_absolute() && path.metadata().unwrap().permissions().mode() & 0o7777 == 0o777);
        fs::set_permissions(&path, fs::Permissions::from_mode(0o770)).unwrap();
        fs::write(path.join("file"), "x").unwrap();
        assert_eq!(make(root.path(), "pvc-1").unwrap(), path);
        assert_eq!(path.metadata().unwrap().permissions().mode() & 0o7777, 0o770, "its owner changed it");
        let other = make(root.path(), "pvc-2").unwrap();
        forget(root.path(), "pvc-1").unwrap();
        assert!(!path.exists() && other.exists());
        forget(root.path(), "pvc-1").unwrap();
        sweep(root.path()).unwrap();
        let left: Vec<_> = fs::read_dir(root.path().join(DIRECTORY)).unwrap().map(|entry| entry.unwrap().path()).collect();
        assert_eq!(left, [other]);
    }
}
