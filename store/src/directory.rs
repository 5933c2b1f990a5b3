//! Durable directory creation, and temporary directories that are removed on drop.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Makes a folder and those above it, for their owner's eyes alone as etcd makes them, each synced into the one above: syncing a file, and its folder, does not save the
/// folder's own name, without which all that was synced below it is gone (POSIX says nothing else of `fsync`).
///
/// One that is there is synced too, for whoever made it may have died before; that fails silently only where the folder
/// above may not be read.
pub fn make(folder: &Path) -> io::Result<()> {
    let above = above(folder);
    let create = || DirBuilder::new().mode(0o700).create(folder);
    let made = match create() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            above.map_or(Err(error), make)?;
            create()
        }
        made => made,
    };
    let is_new = made.is_ok();
    if let Err(error) = made
        && !folder.is_dir()
    {
        return Err(error);
    }
    let Some(above) = above else { return Ok(()) };
    match File::open(above).and_then(|above| above.sync_all()) {
        Err(error) if !is_new && error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// The folder that has the name of a file, or of another folder.
#[must_use]
pub fn above(path: &Path) -> Option<&Path> {
    path.parent().map(|above| if above.as_os_str().is_empty() { Path::new(".") } else { above })
}

/// Removes a directory on drop, unless it was renamed.
#[derive(Debug)]
pub struct DirectoryGuard(PathBuf);

impl DirectoryGuard {
    /// One that is there, or is about to be.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// Where it is.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Removes it now. Blocks.
    pub fn remove(mut self) {
        drop(fs::remove_dir_all(std::mem::take(&mut self.0)));
    }
}

impl Drop for DirectoryGuard {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if !path.as_os_str().is_empty() {
            // Large files take a while, and this may be consensus. What is left after all goes with the next start.
            crate::blocking::aside(move || drop(fs::remove_dir_all(path)));
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn folders_above_are_made_and_one_that_is_there_is_fine() {
        let root = tempfile::tempdir().unwrap();
        let folder = root.path().join("a/b/c");
        make(&folder).unwrap();
        make(&folder).unwrap();
        assert_eq!(fs::metadata(&folder).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn a_file_in_the_way_is_an_error() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("a"), b"").unwrap();
        assert!(make(&root.path().join("a")).is_err());
        assert!(make(&root.path().join("a/b")).is_err());
    }
}
