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
pub fn create_durably(directory: &Path) -> io::Result<()> {
    let parent = parent(directory);
    let create = || DirBuilder::new().mode(0o700).create(directory);
    let created = match create() {
        Err(error) if error.kind() == io::ErrorKind::NotFound => {
            parent.map_or(Err(error), create_durably)?;
            create()
        }
        created => created,
    };
    let is_new = created.is_ok();
    if let Err(error) = created
        && !directory.is_dir()
    {
        return Err(error);
    }
    let Some(parent) = parent else { return Ok(()) };
    match File::open(parent).and_then(|parent| parent.sync_all()) {
        Err(error) if !is_new && error.kind() == io::ErrorKind::PermissionDenied => Ok(()),
        synced => synced,
    }
}

/// The parent directory of a path; `.` for a bare name.
#[must_use]
pub fn parent(path: &Path) -> Option<&Path> {
    path.parent().map(|parent| if parent.as_os_str().is_empty() { Path::new(".") } else { parent })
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
            crate::blocking::spawn_detached(move || drop(fs::remove_dir_all(path)));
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
        create_durably(&directory).unwrap();
        create_durably(&directory).unwrap();
        assert_eq!(fs::metadata(&directory).unwrap().permissions().mode() & 0o777, 0o700);
    }

    #[test]
    fn make_fails_if_a_path_component_is_a_file() {
        let root = tempfile::tempdir().unwrap();
        fs::write(root.path().join("a"), b"").unwrap();
        assert!(create_durably(&root.path().join("a")).is_err());
        assert!(create_durably(&root.path().join("a/b")).is_err());
    }
}
