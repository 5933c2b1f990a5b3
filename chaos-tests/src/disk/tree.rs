//! Files, directories and symlinks by inode number. A directory has visible entries and durable
//! entries.

use std::{
    collections::{BTreeMap, BTreeSet},
    ffi::{OsStr, OsString},
    path::PathBuf,
};

use nix::errno::Errno;
use rand::rngs::StdRng;

use super::file::File;

/// Inode number of the root directory.
pub const ROOT: u64 = 1;

/// The entries of a directory.
#[derive(Clone, Debug, Default)]
pub struct Folder {
    /// The visible entries, including unsynced changes.
    pub seen: BTreeMap<OsString, u64>,
    durable: BTreeMap<OsString, u64>,
}

/// The type and contents of an inode.
#[derive(Clone, Debug)]
pub enum Body {
    File(File),
    Folder(Folder),
    /// A symlink and its target.
    Link(PathBuf),
}

/// A file, directory or symlink with its owner and mode.
#[derive(Clone, Debug)]
pub struct Inode {
    pub body: Body,
    /// Permission bits.
    pub mode: u32,
    /// UID and GID.
    pub owner: (u32, u32),
    opened: u32,
}

/// An in-memory file system.
#[derive(Debug)]
pub struct Tree {
    inodes: BTreeMap<u64, Inode>,
    last: u64,
    /// While fsync is ignored, the snapshot that a power failure reverts to.
    durable_snapshot: Option<BTreeMap<u64, Inode>>,
    /// Limit on the total size of all files, in bytes.
    pub capacity: Option<usize>,
}

impl Default for Tree {
    fn default() -> Self {
        let root =
            Inode { body: Body::Folder(Folder::default()), mode: 0o755, owner: (0, 0), opened: 0 };
        Self {
            inodes: BTreeMap::from([(ROOT, root)]),
            last: ROOT,
            durable_snapshot: None,
            capacity: None,
        }
    }
}

type Result<T> = std::result::Result<T, Errno>;

impl Tree {
    /// Returns an inode by number, or `ENOENT`.
    pub fn get(&self, number: u64) -> Result<&Inode> {
        self.inodes.get(&number).ok_or(Errno::ENOENT)
    }

    /// Like `get`, for changing the owner or mode.
    pub fn get_mut(&mut self, number: u64) -> Result<&mut Inode> {
        self.inodes.get_mut(&number).ok_or(Errno::ENOENT)
    }

    /// Returns a directory's entries, or `ENOTDIR`.
    pub fn folder(&self, number: u64) -> Result<&Folder> {
        match &self.get(number)?.body {
            Body::Folder(directory) => Ok(directory),
            _ => Err(Errno::ENOTDIR),
        }
    }

    fn directory_mut(&mut self, number: u64) -> Result<&mut Folder> {
        match &mut self.get_mut(number)?.body {
            Body::Folder(directory) => Ok(directory),
            _ => Err(Errno::ENOTDIR),
        }
    }

    /// Returns a file's contents, or `EISDIR`.
    pub fn file(&self, number: u64) -> Result<&File> {
        match &self.get(number)?.body {
            Body::File(file) => Ok(file),
            _ => Err(Errno::EISDIR),
        }
    }

    fn file_mut(&mut self, number: u64) -> Result<&mut File> {
        match &mut self.get_mut(number)?.body {
            Body::File(file) => Ok(file),
            _ => Err(Errno::EISDIR),
        }
    }

    /// Returns the inode number of a directory entry.
    pub fn lookup(&self, parent: u64, name: &OsStr) -> Result<u64> {
        self.folder(parent)?.seen.get(name).copied().ok_or(Errno::ENOENT)
    }

    /// Returns an inode's hard link count.
    pub fn links(&self, number: u64) -> u32 {
        let directories = self.inodes.values().filter_map(|inode| match &inode.body {
            Body::Folder(directory) => {
                Some(directory.seen.values().filter(|entry| **entry == number).count())
            }
            _ => None,
        });
        u32::try_from(directories.sum::<usize>()).unwrap_or(u32::MAX)
    }

    /// Total size of all files, in bytes.
    pub fn used(&self) -> usize {
        let lengths = self.inodes.values().map(|inode| match &inode.body {
            Body::File(file) => file.seen().len(),
            _ => 0,
        });
        lengths.sum()
    }

    /// Creates an inode and its directory entry. Returns the inode number.
    pub fn create(
        &mut self,
        parent: u64,
        name: &OsStr,
        body: Body,
        mode: u32,
        owner: (u32, u32),
    ) -> Result<u64> {
        if self.folder(parent)?.seen.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        self.check_capacity(1)?;
        self.last += 1;
        let number = self.last;
        self.inodes.insert(number, Inode { body, mode, owner, opened: 0 });
        self.directory_mut(parent)?.seen.insert(name.to_owned(), number);
        Ok(number)
    }

    /// Creates a hard link.
    pub fn link(&mut self, number: u64, parent: u64, name: &OsStr) -> Result<()> {
        self.get(number)?;
        match self.directory_mut(parent)?.seen.entry(name.to_owned()) {
            std::collections::btree_map::Entry::Occupied(_) => Err(Errno::EEXIST),
            std::collections::btree_map::Entry::Vacant(free) => {
                free.insert(number);
                Ok(())
            }
        }
    }

    /// Removes a directory entry. A directory must be empty.
    pub fn remove(&mut self, parent: u64, name: &OsStr) -> Result<()> {
        let number = self.lookup(parent, name)?;
        if self.folder(number).is_ok_and(|directory| !directory.seen.is_empty()) {
            return Err(Errno::ENOTEMPTY);
        }
        self.directory_mut(parent)?.seen.remove(name);
        self.forget_unreachable();
        Ok(())
    }

    /// Moves an entry, replacing the destination if it exists.
    pub fn rename(&mut self, from: (u64, &OsStr), to: (u64, &OsStr)) -> Result<()> {
        let number = self.lookup(from.0, from.1)?;
        if let Ok(there) = self.lookup(to.0, to.1)
            && self.folder(there).is_ok_and(|directory| !directory.seen.is_empty())
        {
            return Err(Errno::ENOTEMPTY);
        }
        self.directory_mut(from.0)?.seen.remove(from.1);
        self.directory_mut(to.0)?.seen.insert(to.1.to_owned(), number);
        Ok(())
    }

    /// Increments the open count. An open file survives being unlinked.
    pub fn open(&mut self, number: u64) -> Result<()> {
        self.get_mut(number)?.opened += 1;
        Ok(())
    }

    /// Decrements the open count and frees unreachable inodes.
    pub fn close(&mut self, number: u64) {
        if let Ok(inode) = self.get_mut(number) {
            inode.opened = inode.opened.saturating_sub(1);
        }
        self.forget_unreachable();
    }

    fn check_capacity(&self, more: usize) -> Result<()> {
        match self.capacity {
            Some(capacity) if more > 0 && self.used() + more > capacity => Err(Errno::ENOSPC),
            _ => Ok(()),
        }
    }

    /// Writes to a file. Fails with `ENOSPC` if it would exceed the capacity.
    pub fn write(&mut self, number: u64, offset: usize, data: &[u8]) -> Result<()> {
        let length = self.file(number)?.seen().len();
        self.check_capacity((offset + data.len()).saturating_sub(length))?;
        self.file_mut(number)?.write(offset, data);
        Ok(())
    }

    /// Truncates or extends a file.
    pub fn resize(&mut self, number: u64, length: usize) -> Result<()> {
        self.check_capacity(length.saturating_sub(self.file(number)?.seen().len()))?;
        self.file_mut(number)?.resize(length);
        Ok(())
    }

    /// Syncs a file or directory. A file's entry is durable only after its directory is synced.
    pub fn sync(&mut self, number: u64) -> Result<()> {
        match &mut self.get_mut(number)?.body {
            Body::File(file) => file.sync(),
            Body::Folder(directory) => directory.durable.clone_from(&directory.seen),
            Body::Link(_) => {}
        }
        self.forget_unreachable();
        Ok(())
    }

    /// Ignores fsync until the next power failure.
    pub fn lie(&mut self) {
        self.durable_snapshot = Some(self.inodes.clone());
    }

    /// Simulates a power failure by discarding unsynced changes.
    pub fn lose(&mut self, luck: &mut StdRng) {
        if let Some(really) = self.durable_snapshot.take() {
            self.inodes = really;
        }
        for inode in self.inodes.values_mut() {
            inode.opened = 0;
            match &mut inode.body {
                Body::File(file) => file.lose(luck),
                Body::Folder(directory) => directory.seen.clone_from(&directory.durable),
                Body::Link(_) => {}
            }
        }
        self.forget_unreachable();
    }

    fn forget_unreachable(&mut self) {
        let opened =
            self.inodes.iter().filter(|(_, inode)| inode.opened > 0).map(|(number, _)| *number);
        let mut left: Vec<u64> = opened.chain([ROOT]).collect();
        let mut reached: BTreeSet<u64> = BTreeSet::new();
        while let Some(number) = left.pop() {
            if reached.insert(number)
                && let Some(Inode { body: Body::Folder(directory), .. }) = self.inodes.get(&number)
            {
                left.extend(directory.seen.values().chain(directory.durable.values()));
            }
        }
        self.inodes.retain(|number, _| reached.contains(number));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rand::SeedableRng;

    use super::*;

    fn file(tree: &mut Tree, name: &str, data: &[u8]) -> u64 {
        let number = tree
            .create(ROOT, OsStr::new(name), Body::File(File::default()), 0o600, (0, 0))
            .unwrap();
        tree.write(number, 0, data).unwrap();
        number
    }

    fn after_a_power_cut(tree: &mut Tree) -> Vec<(String, Vec<u8>)> {
        tree.lose(&mut StdRng::seed_from_u64(7));
        let entries = tree.folder(ROOT).unwrap().seen.clone();
        entries
            .iter()
            .map(|(name, number)| {
                (name.to_string_lossy().into(), tree.file(*number).unwrap().seen().to_vec())
            })
            .collect()
    }

    #[test]
    fn entry_is_durable_only_after_directory_sync() {
        let mut tree = Tree::default();
        let number = file(&mut tree, "a", b"x");
        tree.sync(number).unwrap();
        assert_eq!(after_a_power_cut(&mut tree), []);
        let number = file(&mut tree, "b", b"y");
        tree.sync(number).unwrap();
        tree.sync(ROOT).unwrap();
        assert_eq!(after_a_power_cut(&mut tree), [("b".to_owned(), b"y".to_vec())]);
        assert_eq!(tree.lookup(ROOT, OsStr::new("a")), Err(Errno::ENOENT));
    }

    #[test]
    fn unsynced_rename_reverts_to_the_old_file() {
        let mut tree = Tree::default();
        let old = file(&mut tree, "current", b"old");
        tree.sync(old).unwrap();
        tree.sync(ROOT).unwrap();
        let new = file(&mut tree, "new", b"new");
        tree.sync(new).unwrap();
        tree.rename((ROOT, OsStr::new("new")), (ROOT, OsStr::new("current"))).unwrap();
        assert_eq!(
            tree.file(tree.lookup(ROOT, OsStr::new("current")).unwrap()).unwrap().seen(),
            b"new"
        );
        assert_eq!(after_a_power_cut(&mut tree), [("current".to_owned(), b"old".to_vec())]);
    }

    #[test]
    fn full_disk_rejects_growth_but_allows_overwrites() {
        let mut tree = Tree { capacity: Some(4), ..Tree::default() };
        let number = file(&mut tree, "a", b"abc");
        assert_eq!(tree.write(number, 3, b"de"), Err(Errno::ENOSPC));
        tree.write(number, 0, b"ABC").unwrap();
        tree.resize(number, 0).unwrap();
        tree.write(number, 0, b"abcd").unwrap();
    }

    #[test]
    fn open_file_survives_unlink() {
        let mut tree = Tree::default();
        let number = file(&mut tree, "a", b"abc");
        tree.open(number).unwrap();
        tree.remove(ROOT, OsStr::new("a")).unwrap();
        assert_eq!(tree.file(number).unwrap().seen(), b"abc");
        tree.close(number);
        assert!(tree.get(number).is_err());
    }
}
