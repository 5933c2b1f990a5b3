//! File system helpers: free space, directory size, and atomic file replacement.

use std::{
    fs::{self, File},
    io::{self, Read, Write},
    os::{fd::AsRawFd, unix::fs::MetadataExt},
    path::Path,
};

use nix::sys::statvfs::statvfs;
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags, openat2};
use serde::{Serialize, de::DeserializeOwned};

use crate::runtime::FileSystem;

/// Bytes that are read of a file that a container may have written.
const FOREIGN_BYTES_MAX: u64 = 1 << 20;

/// Room of the file system that holds a folder; zero where it cannot be asked.
pub fn file_system(folder: &Path) -> FileSystem {
    statvfs(folder).map_or_else(
        |_| FileSystem::default(),
        |stat| FileSystem {
            capacity_bytes: stat.blocks() * stat.fragment_size(),
            available_bytes: stat.blocks_available() * stat.fragment_size(),
            inodes: stat.files(),
            inodes_free: stat.files_available(),
        },
    )
}

/// Writes a file anew, as JSON. A kubelet that ends in the middle leaves the old one or the new one, and so does a power cut; once this
/// returns it is the new one.
pub fn replace(file: &Path, value: &impl Serialize) -> io::Result<()> {
    let fresh = file.with_extension("new");
    let mut writer = File::create(&fresh)?;
    writer.write_all(&serde_json::to_vec(value)?)?;
    writer.sync_all()?;
    fs::rename(fresh, file)?;
    file.parent().map_or(Ok(()), |folder| File::open(folder)?.sync_all())
}

/// Reads such a file; nothing where there is none.
pub fn read<T: DeserializeOwned>(file: &Path) -> io::Result<Option<T>> {
    match fs::read(file) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        text => Ok(Some(serde_json::from_slice(&text?)?)),
    }
}

/// The beginning of a file below a folder that is a container's: links lead nowhere else, and what is no plain file is none.
pub fn read_inside(folder: &Path, path: &str) -> Option<Vec<u8>> {
    let folder = openat2(CWD, folder, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), ResolveFlags::empty()).ok()?;
    // Looked at before it is opened: a pipe would wait for ever, and some devices act on being opened.
    let inside = ResolveFlags::IN_ROOT | ResolveFlags::NO_MAGICLINKS;
    let held = File::from(openat2(folder, path, OFlags::PATH | OFlags::CLOEXEC, Mode::empty(), inside).ok()?);
    if !held.metadata().ok()?.is_file() {
        return None;
    }
    let file = File::open(format!("/proc/self/fd/{}", held.as_raw_fd())).ok()?;
    let mut bytes = Vec::new();
    file.take(FOREIGN_BYTES_MAX).read_to_end(&mut bytes).ok()?;
    Some(bytes)
}

/// Bytes and number of the files and folders below a folder, links not followed.
pub fn size(folder: &Path) -> (u64, u64) {
    let mut total = (0, 0);
    let mut left = vec![folder.to_owned()];
    while let Some(folder) = left.pop() {
        for entry in fs::read_dir(&folder).into_iter().flatten().flatten() {
            let Ok(metadata) = entry.metadata() else { continue };
            total = (total.0 + metadata.blocks() * 512, total.1 + 1);
            if metadata.is_dir() {
                left.push(entry.path());
            }
        }
    }
    total
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn the_size_of_what_lies_in_a_folder() {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("a")).unwrap();
        fs::write(folder.path().join("a/b"), vec![1; 10_000]).unwrap();
        let (bytes, inodes) = size(folder.path());
        assert!(bytes >= 10_000, "{bytes}");
        assert_eq!(inodes, 2);
        assert_eq!(size(&folder.path().join("none")), (0, 0));
    }
}
