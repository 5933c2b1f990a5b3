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
pub struct Directory {
    /// The visible entries, including unsynced changes.
    pub visible: BTreeMap<OsString, u64>,
    durable: BTreeMap<OsString, u64>,
}

/// The type and contents of an inode.
#[derive(Clone, Debug)]
pub enum Contents {
    File(File),
    Directory(Directory),
    /// A symlink and its target.
    Symlink(PathBuf),
}

/// The owner of an inode; root by default.
#[derive(Clone, Copy, Debug, Default)]
pub struct Owner {
    pub uid: u32,
    pub gid: u32,
}

/// A file, directory or symlink with its owner and mode.
#[derive(Clone, Debug)]
pub struct Inode {
    pub contents: Contents,
    /// Permission bits.
    pub mode: u32,
    pub owner: Owner,
    open_count: u32,
}

/// An in-memory file system.
#[derive(Debug)]
pub struct Tree {
    inodes: BTreeMap<u64, Inode>,
    last_ino: u64,
    /// While fsync is ignored, the snapshot that a power failure reverts to.
    durable_snapshot: Option<BTreeMap<u64, Inode>>,
    /// Limit on the total size of all files, in bytes.
    pub capacity: Option<usize>,
}

impl Default for Tree {
    fn default() -> Self {
        let root = Inode {
            contents: Contents::Directory(Directory::default()),
            mode: 0o755,
            owner: Owner::default(),
            open_count: 0,
        };
        Self {
            inodes: BTreeMap::from([(ROOT, root)]),
            last_ino: ROOT,
            durable_snapshot: None,
            capacity: None,
        }
    }
}

type Result<T> = std::result::Result<T, Errno>;

impl Tree {
    /// Returns an inode by number, or `ENOENT`.
    pub fn get(&self, ino: u64) -> Result<&Inode> {
        self.inodes.get(&ino).ok_or(Errno::ENOENT)
    }

    /// Like `get`, for changing the owner or mode.
    pub fn get_mut(&mut self, ino: u64) -> Result<&mut Inode> {
        self.inodes.get_mut(&ino).ok_or(Errno::ENOENT)
    }

    /// Returns a directory's entries, or `ENOTDIR`.
    pub fn directory(&self, ino: u64) -> Result<&Directory> {
        match &self.get(ino)?.contents {
            Contents::Directory(directory) => Ok(directory),
            _ => Err(Errno::ENOTDIR),
        }
    }

    fn directory_mut(&mut self, ino: u64) -> Result<&mut Directory> {
        match &mut self.get_mut(ino)?.contents {
            Contents::Directory(directory) => Ok(directory),
            _ => Err(Errno::ENOTDIR),
        }
    }

    /// Returns a file's contents, or `EISDIR`.
    pub fn file(&self, ino: u64) -> Result<&File> {
        match &self.get(ino)?.contents {
            Contents::File(file) => Ok(file),
            _ => Err(Errno::EISDIR),
        }
    }

    fn file_mut(&mut self, ino: u64) -> Result<&mut File> {
        match &mut self.get_mut(ino)?.contents {
            Contents::File(file) => Ok(file),
            _ => Err(Errno::EISDIR),
        }
    }

    /// Returns the inode number of a directory entry.
    pub fn lookup(&self, parent: u64, name: &OsStr) -> Result<u64> {
        self.directory(parent)?.visible.get(name).copied().ok_or(Errno::ENOENT)
    }

    /// Returns an inode's hard link count.
    pub fn link_count(&self, ino: u64) -> u32 {
        let directories = self.inodes.values().filter_map(|inode| match &inode.contents {
            Contents::Directory(directory) => {
                Some(directory.visible.values().filter(|entry| **entry == ino).count())
            }
            _ => None,
        });
        u32::try_from(directories.sum::<usize>()).unwrap_or(u32::MAX)
    }

    /// Total size of all files, in bytes.
    pub fn used_bytes(&self) -> usize {
        let lengths = self.inodes.values().map(|inode| match &inode.contents {
            Contents::File(file) => file.visible().len(),
            _ => 0,
        });
        lengths.sum()
    }

    /// Creates an inode and its directory entry. Returns the inode number.
    pub fn create(
        &mut self,
        parent: u64,
        name: &OsStr,
        contents: Contents,
        mode: u32,
        owner: Owner,
    ) -> Result<u64> {
        if self.directory(parent)?.visible.contains_key(name) {
            return Err(Errno::EEXIST);
        }
        self.check_capacity(1)?;
        self.last_ino += 1;
        let ino = self.last_ino;
        self.inodes.insert(ino, Inode { contents, mode, owner, open_count: 0 });
        self.directory_mut(parent)?.visible.insert(name.to_owned(), ino);
        Ok(ino)
    }

    /// Creates a hard link.
    pub fn link(&mut self, ino: u64, parent: u64, name: &OsStr) -> Result<()> {
        self.get(ino)?;
        match self.directory_mut(parent)?.visible.entry(name.to_owned()) {
            std::collections::btree_map::Entry::Occupied(_) => Err(Errno::EEXIST),
            std::collections::btree_map::Entry::Vacant(vacant) => {
                vacant.insert(ino);
                Ok(())
            }
        }
    }

    /// Removes a directory entry. A directory must be empty.
    pub fn remove(&mut self, parent: u64, name: &OsStr) -> Result<()> {
        let ino = self.lookup(parent, name)?;
        if self.directory(ino).is_ok_and(|directory| !directory.visible.is_empty()) {
            return Err(Errno::ENOTEMPTY);
        }
        self.directory_mut(parent)?.visible.remove(name);
        self.free_unreachable();
        Ok(())
    }

    /// Moves an entry, replacing the destination if it exists.
    pub fn rename(
        &mut self,
        parent: u64,
        name: &OsStr,
        new_parent: u64,
        new_name: &OsStr,
    ) -> Result<()> {
        let ino = self.lookup(parent, name)?;
        if let Ok(existing) = self.lookup(new_parent, new_name)
            && self.directory(existing).is_ok_and(|directory| !directory.visible.is_empty())
        {
            return Err(Errno::ENOTEMPTY);
        }
        self.directory_mut(parent)?.visible.remove(name);
        self.directory_mut(new_parent)?.visible.insert(new_name.to_owned(), ino);
        Ok(())
    }

    /// Increments the open count. An open file survives being unlinked.
    pub fn open(&mut self, ino: u64) -> Result<()> {
        self.get_mut(ino)?.open_count += 1;
        Ok(())
    }

    /// Decrements the open count and frees unreachable inodes.
    pub fn close(&mut self, ino: u64) {
        if let Ok(inode) = self.get_mut(ino) {
            inode.open_count = inode.open_count.saturating_sub(1);
        }
        self.free_unreachable();
    }

    fn check_capacity(&self, additional_bytes: usize) -> Result<()> {
        match self.capacity {
            Some(capacity)
                if additional_bytes > 0 && self.used_bytes() + additional_bytes > capacity =>
            {
                Err(Errno::ENOSPC)
            }
            _ => Ok(()),
        }
    }

    /// Writes to a file. Fails with `ENOSPC` if it would exceed the capacity.
    pub fn write(&mut self, ino: u64, offset: usize, data: &[u8]) -> Result<()> {
        let length = self.file(ino)?.visible().len();
        self.check_capacity((offset + data.len()).saturating_sub(length))?;
        self.file_mut(ino)?.write(offset, data);
        Ok(())
    }

    /// Truncates or extends a file.
    pub fn resize(&mut self, ino: u64, length: usize) -> Result<()> {
        self.check_capacity(length.saturating_sub(self.file(ino)?.visible().len()))?;
        self.file_mut(ino)?.resize(length);
        Ok(())
    }

    /// Syncs a file or directory. A file's entry is durable only after its directory is synced.
    pub fn sync(&mut self, ino: u64) -> Result<()> {
        match &mut self.get_mut(ino)?.contents {
            Contents::File(file) => file.sync(),
            Contents::Directory(directory) => directory.durable.clone_from(&directory.visible),
            Contents::Symlink(_) => {}
        }
        self.free_unreachable();
        Ok(())
    }

    /// Ignores fsync until the next power failure.
    pub fn ignore_fsync(&mut self) {
        self.durable_snapshot = Some(self.inodes.clone());
    }

    /// Simulates a power failure by discarding unsynced changes.
    pub fn lose_unsynced(&mut self, rng: &mut StdRng) {
        if let Some(snapshot) = self.durable_snapshot.take() {
            self.inodes = snapshot;
        }
        for inode in self.inodes.values_mut() {
            inode.open_count = 0;
            match &mut inode.contents {
                Contents::File(file) => file.lose_unsynced(rng),
                Contents::Directory(directory) => directory.visible.clone_from(&directory.durable),
                Contents::Symlink(_) => {}
            }
        }
        self.free_unreachable();
    }

    fn free_unreachable(&mut self) {
        let open_inodes =
            self.inodes.iter().filter(|(_, inode)| inode.open_count > 0).map(|(ino, _)| *ino);
        let mut pending: Vec<u64> = open_inodes.chain([ROOT]).collect();
        let mut reached: BTreeSet<u64> = BTreeSet::new();
        while let Some(ino) = pending.pop() {
            if reached.insert(ino)
                && let Some(Inode { contents: Contents::Directory(directory), .. }) =
                    self.inodes.get(&ino)
            {
                pending.extend(directory.visible.values().chain(directory.durable.values()));
            }
        }
        self.inodes.retain(|ino, _| reached.contains(ino));
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rand::SeedableRng;

    use super::*;

    fn file(tree: &mut Tree, name: &str, data: &[u8]) -> u64 {
        let ino = tree
            .create(
                ROOT,
                OsStr::new(name),
                Contents::File(File::default()),
                0o600,
                Owner::default(),
            )
            .unwrap();
        tree.write(ino, 0, data).unwrap();
        ino
    }

    fn files_after_power_cut(tree: &mut Tree) -> Vec<(String, Vec<u8>)> {
        tree.lose_unsynced(&mut StdRng::seed_from_u64(7));
        let entries = tree.directory(ROOT).unwrap().visible.clone();
        entries
            .iter()
            .map(|(name, ino)| {
                (name.to_string_lossy().into(), tree.file(*ino).unwrap().visible().to_vec())
            })
            .collect()
    }

    #[test]
    fn entry_is_durable_only_after_directory_sync() {
        let mut tree = Tree::default();
        let ino = file(&mut tree, "a", b"x");
        tree.sync(ino).unwrap();
        assert_eq!(files_after_power_cut(&mut tree), []);
        let ino = file(&mut tree, "b", b"y");
        tree.sync(ino).unwrap();
        tree.sync(ROOT).unwrap();
        assert_eq!(files_after_power_cut(&mut tree), [("b".to_owned(), b"y".to_vec())]);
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
        tree.rename(ROOT, OsStr::new("new"), ROOT, OsStr::new("current")).unwrap();
        assert_eq!(
            tree.file(tree.lookup(ROOT, OsStr::new("current")).unwrap()).unwrap().visible(),
            b"new"
        );
        assert_eq!(files_after_power_cut(&mut tree), [("current".to_owned(), b"old".to_vec())]);
    }

    #[test]
    fn full_disk_rejects_growth_but_allows_overwrites() {
        let mut tree = Tree { capacity: Some(4), ..Tree::default() };
        let ino = file(&mut tree, "a", b"abc");
        assert_eq!(tree.write(ino, 3, b"de"), Err(Errno::ENOSPC));
        tree.write(ino, 0, b"ABC").unwrap();
        tree.resize(ino, 0).unwrap();
        tree.write(ino, 0, b"abcd").unwrap();
    }

    #[test]
    fn open_file_survives_unlink() {
        let mut tree = Tree::default();
        let ino = file(&mut tree, "a", b"abc");
        tree.open(ino).unwrap();
        tree.remove(ROOT, OsStr::new("a")).unwrap();
        assert_eq!(tree.file(ino).unwrap().visible(), b"abc");
        tree.close(ino);
        assert!(tree.get(ino).is_err());
    }
}
