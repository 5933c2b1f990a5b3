//! Durable directory creation, and temporary directories that are removed on drop.

use std::fs::{self, DirBuilder, File};
use std::io;
use std::os::unix::fs::DirBuilderExt;
use std::path::{Path, PathBuf};

/// Creates a directory and its missing ancestors with mode 0700, as etcd does, and syncs the parent
/// of each. Under POSIX, `fsync` of a file and its directory does not persist the directory's entry
/// in its parent, so a crash could lose the whole directory.
///
/// The parent of an existing directory is synced too, because the process that created the
/// directory may have crashed before syncing. An unreadable parent is ignored only if the directory
/// already existed.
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

/// The parent directory of a path; `.` for a bare name.
#[must_use]
pub fn above(path: &Path) -> Option<&Path> {
    path.parent().map(|above| if above.as_os_str().is_empty() { Path::new(".") } else { above })
}

/// Removes a directory on drop, unless it was renamed.
#[derive(Debug)]
pub struct DirectoryGuard(PathBuf);

impl DirectoryGuard {
    /// Guards `path`, which need not exist yet.
    #[must_use]
    pub fn new(path: PathBuf) -> Self {
        Self(path)
    }

    /// The guarded directory.
    #[must_use]
    pub fn path(&self) -> &Path {
        &self.0
    }

    /// Removes the directory immediately. Blocks.
    pub fn remove(mut self) {
        drop(fs::remove_dir_all(std::mem::take(&mut self.0)));
    }
}

impl Drop for DirectoryGuard {
    fn drop(&mut self) {
        let path = std::mem::take(&mut self.0);
        if !path.as_os_str().is_empty() {
            // Removing large files is slow, and this may run on the Raft task. Leftovers are
            // removed at the next start.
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
    fn make_creates_parents_and_is_idempotent() {
        let root = tempfile::tempdir().unwrap();
        let directory = root.path().join("a/b/c");
        make(&directory).unwrap();
        make(&directory).unwrap();
        assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn make_fails_if_a_path_component_is_a_file() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("a"), b"").unwrap();
        assert!(make(&root.path().join("a")).is_err());
        assert!(make(&root.path().join("a/b")).is_err());
    }
}
