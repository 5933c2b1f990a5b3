//! Walks a directory tree of any depth, safely under concurrent modification.
//!
//! Containers control the tree and the kubelet runs as root. The walk therefore uses directory
//! descriptors, only a few of which are open at a time: path length and stack depth stay bounded,
//! and a symbolic link that replaces a directory is not followed. Mounts below the root are
//! skipped.

use std::{
    ffi::{CStr, CString},
    fs, io,
    os::fd::{AsFd, BorrowedFd, OwnedFd},
    path::Path,
};

use rustix::{
    fs::{
        AtFlags, CWD, Dir, DirEntry, FileType, IFlags, Mode, OFlags, ResolveFlags, fstat,
        ioctl_getflags, ioctl_setflags, openat, openat2, statat, unlinkat,
    },
    io::Errno,
};

/// Maximum number of subdirectory names buffered per level.
const BATCH: usize = 1000;
/// Limit on removal passes over a non-empty directory. Some file systems skip entries when others
/// are deleted during a listing.
const ROUNDS_MAX: usize = 20;
const FOLDER: OFlags =
    OFlags::RDONLY.union(OFlags::DIRECTORY).union(OFlags::NOFOLLOW).union(OFlags::CLOEXEC);

#[derive(PartialEq, Eq)]
struct FileId {
    device: u64,
    inode: u64,
}

/// A directory on the path from the root to the walk's current position.
struct Level {
    /// Verified when the walk returns through `..`.
    identity: FileId,
    /// Subdirectories still to visit, in reverse order.
    left: Vec<CString>,
    /// The offset at which to resume reading; `None` at the end.
    next: Option<i64>,
}

impl Level {
    fn new(directory: &OwnedFd) -> io::Result<Self> {
        Ok(Self { identity: identity(directory)?, left: Vec::new(), next: Some(0) })
    }

    /// Reads from the offset `from`, visiting files and buffering up to `BATCH` subdirectories.
    fn read(&mut self, directory: &OwnedFd, from: i64, visit: &mut Visit<'_>) -> io::Result<()> {
        let mut entries = Dir::read_from(directory)?;
        entries.seek(from)?;
        self.next = None;
        while let Some(entry) = entries.read() {
            let entry = entry?;
            let name = entry.file_name();
            if name == c"." || name == c".." {
                continue;
            }
            if !is_directory(directory, &entry) {
                visit(directory.as_fd(), name, false)?;
                continue;
            }
            self.left.push(name.to_owned());
            if self.left.len() == BATCH {
                self.next = Some(entry.offset());
                break;
            }
        }
        self.left.reverse();
        Ok(())
    }
}

/// Called with each entry's parent directory, its name, and whether it was a directory when listed.
type Visit<'a> = dyn FnMut(BorrowedFd<'_>, &CStr, bool) -> io::Result<()> + 'a;

/// Visits everything under a directory in post-order.
pub fn below(directory: &Path, visit: &mut Visit<'_>) -> io::Result<()> {
    let mut here = openat(CWD, directory, FOLDER, Mode::empty())?;
    let mut levels = vec![Level::new(&here)?];
    while let Some(level) = levels.last_mut() {
        if let (true, Some(from)) = (level.left.is_empty(), level.next) {
            level.read(&here, from, visit)?;
        } else if let Some(name) = level.left.last() {
            match openat2(&here, name, FOLDER, Mode::empty(), ResolveFlags::NO_XDEV) {
                Ok(inner) => {
                    levels.push(Level::new(&inner)?);
                    here = inner;
                }
                // A mount point, or a directory that was removed or replaced: do not descend.
                Err(Errno::XDEV | Errno::NOENT | Errno::NOTDIR | Errno::LOOP) => {
                    visit(here.as_fd(), name, true)?;
                    level.left.pop();
                }
                Err(error) => return Err(error.into()),
            }
        } else {
            levels.pop();
            let Some(outer) = levels.last_mut() else { break };
            here = openat(&here, "..", FOLDER, Mode::empty())?;
            if identity(&here)? != outer.identity {
                return Err(io::Error::other("a directory was moved during the walk"));
            }
            if let Some(name) = outer.left.pop() {
                visit(here.as_fd(), &name, true)?;
            }
        }
    }
    Ok(())
}

/// Removes a directory recursively. Fails if it contains a mount, and succeeds if it does not
/// exist.
pub fn remove(directory: &Path) -> io::Result<()> {
    let gone = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    let mut visit = |directory: BorrowedFd<'_>, name: &CStr, is_directory: bool| {
        let flags = if is_directory { AtFlags::REMOVEDIR } else { AtFlags::empty() };
        let removed = match unlinkat(directory, name, flags) {
            Err(Errno::PERM) if clear_immutable_flags(directory, name).is_ok() => {
                unlinkat(directory, name, flags)
            }
            done => done,
        };
        match removed {
            Err(Errno::NOENT | Errno::NOTEMPTY) => Ok(()),
            done => Ok(done?),
        }
    };
    for _ in 1..ROUNDS_MAX {
        gone(below(directory, &mut visit))?;
        match fs::remove_dir(directory) {
            Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => {}
            done => return gone(done),
        }
    }
    gone(fs::remove_dir(directory))
}

/// Clears the immutable and append-only flags of a file and its parent. A privileged container can
/// set them, and they block removal even by root.
fn clear_immutable_flags(directory: BorrowedFd<'_>, name: &CStr) -> io::Result<()> {
    let unmark = |file: BorrowedFd<'_>| -> io::Result<()> {
        let marks = ioctl_getflags(file)?;
        Ok(ioctl_setflags(file, marks - (IFlags::IMMUTABLE | IFlags::APPEND))?)
    };
    unmark(directory)?;
    let kind = FileType::from_raw_mode(statat(directory, name, AtFlags::SYMLINK_NOFOLLOW)?.st_mode);
    // Opening a device may have side effects.
    if matches!(kind, FileType::RegularFile | FileType::Directory) {
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
        unmark(openat(directory, name, flags, Mode::empty())?.as_fd())?;
    }
    Ok(())
}

fn identity(directory: &OwnedFd) -> io::Result<FileId> {
    let stat = fstat(directory)?;
    Ok(FileId { device: stat.st_dev, inode: stat.st_ino })
}

fn is_directory(directory: &OwnedFd, entry: &DirEntry) -> bool {
    match entry.file_type() {
        // Not every file system fills in `d_type`.
        FileType::Unknown => statat(directory, entry.file_name(), AtFlags::SYMLINK_NOFOLLOW)
            .is_ok_and(|stat| FileType::from_raw_mode(stat.st_mode) == FileType::Directory),
        kind => kind == FileType::Directory,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::symlink;

    use rustix::fs::mkdirat;

    use super::*;

    #[test]
    fn remove_deletes_tree_without_following_symlinks() {
        let place = tempfile::tempdir().unwrap();
        let directory = place.path().join("folder");
        fs::create_dir_all(directory.join("a/b")).unwrap();
        fs::write(directory.join("a/b/file"), "").unwrap();
        fs::write(place.path().join("other"), "").unwrap();
        symlink(place.path(), directory.join("a/link")).unwrap();
        // More than one batch.
        (0..BATCH * 2 + 10)
            .for_each(|number| fs::create_dir(directory.join(number.to_string())).unwrap());
        remove(&directory).unwrap();
        remove(&directory).unwrap();
        let left: Vec<_> =
            fs::read_dir(place.path()).unwrap().map(|entry| entry.unwrap().file_name()).collect();
        assert_eq!(left, ["other"]);
    }

    #[test]
    #[ignore = "needs root"]
    fn remove_deletes_immutable_and_append_only_entries() {
        let place = tempfile::tempdir().unwrap();
        let directory = place.path().join("folder");
        fs::create_dir_all(directory.join("a")).unwrap();
        fs::write(directory.join("a/file"), "").unwrap();
        for (path, mark) in [("a/file", IFlags::APPEND), ("a", IFlags::IMMUTABLE)] {
            ioctl_setflags(fs::File::open(directory.join(path)).unwrap(), mark).unwrap();
        }
        assert!(fs::remove_file(directory.join("a/file")).is_err());
        remove(&directory).unwrap();
        assert!(!directory.exists());
    }

    /// The depth would overflow the thread's stack in a recursive walk, and exceeds the usual open
    /// file limit.
    #[test]
    fn remove_handles_deeply_nested_directories() {
        let place = tempfile::tempdir().unwrap();
        let directory = place.path().join("folder");
        fs::create_dir(&directory).unwrap();
        let mut at = openat(CWD, &directory, FOLDER, Mode::empty()).unwrap();
        for _ in 0..3000 {
            mkdirat(&at, "a", Mode::RWXU).unwrap();
            at = openat(&at, "a", FOLDER, Mode::empty()).unwrap();
        }
        drop(at);
        let removed = std::thread::Builder::new()
            .stack_size(64 << 10)
            .spawn(move || remove(&directory))
            .unwrap()
            .join();
        removed.unwrap().unwrap();
        assert_eq!(fs::read_dir(place.path()).unwrap().count(), 0);
    }
}
