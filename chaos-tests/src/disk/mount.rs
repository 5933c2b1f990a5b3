//! Serves FUSE requests from the tree, and provides the handle that injects faults.

use std::{
    ffi::OsStr,
    path::{Path, PathBuf},
    sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError},
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, Result};
use fuser::{
    BackgroundSession, BsdFileFlags, Config, Errno, FileAttr, FileHandle, FileType, Filesystem,
    FopenFlags, Generation, INodeNo, LockOwner, MountOption, OpenFlags, RenameFlags, ReplyAttr,
    ReplyCreate, ReplyData, ReplyDirectory, ReplyEmpty, ReplyEntry, ReplyOpen, ReplyStatfs,
    ReplyWrite, Request, SessionACL, TimeOrNow, WriteFlags,
};
use nix::{errno::Errno as SystemErrno, mount::MntFlags};
use rand::{SeedableRng, rngs::StdRng};

use super::tree::{Contents, Owner, ROOT, Tree};

/// TTL of the kernel's entry and attribute caches. Zero, because a power failure invalidates them.
const CACHE_TTL: Duration = Duration::ZERO;
const BLOCK_BYTES: usize = 4096;
/// The size reported when no capacity is set.
const DEFAULT_CAPACITY_BYTES: usize = 8 << 30;

/// Returns a skip reason if this machine lacks FUSE.
#[must_use]
pub fn skip_reason() -> Option<&'static str> {
    (!Path::new("/dev/fuse").exists())
        .then_some("needs /dev/fuse for a disk that loses what was not synced")
}

struct State {
    tree: Tree,
    is_off: bool,
    stalled_until: Option<Instant>,
}

struct Shared {
    state: Mutex<State>,
    /// Signalled when an unmount ends a stall.
    stall_ended: Condvar,
}

fn locked(shared: &Shared) -> MutexGuard<'_, State> {
    shared.state.lock().unwrap_or_else(PoisonError::into_inner)
}

/// A mounted disk; unmounted when dropped.
pub struct Disk {
    shared: Arc<Shared>,
    directory: PathBuf,
    session: Option<BackgroundSession>,
}

impl Disk {
    /// Mounts an empty disk, creating the mount point if needed.
    pub fn mount(directory: &Path) -> Result<Self> {
        std::fs::create_dir_all(directory)
            .with_context(|| format!("make {}", directory.display()))?;
        let state = State { tree: Tree::default(), is_off: false, stalled_until: None };
        let shared = Arc::new(Shared { state: Mutex::new(state), stall_ended: Condvar::new() });
        let mut config = Config::default();
        config.mount_options =
            vec![MountOption::FSName("kontiki-lossy".into()), MountOption::DefaultPermissions];
        config.acl = SessionACL::All;
        let session = fuser::spawn_mount(FuseHandler(Arc::clone(&shared)), directory, &config);
        let session =
            Some(session.with_context(|| format!("mount a disk at {}", directory.display()))?);
        Ok(Self { shared, directory: directory.to_owned(), session })
    }

    /// Cuts the power: operations fail with `EIO` until [`Self::power_on`].
    pub fn power_off(&self) {
        locked(&self.shared).is_off = true;
    }

    /// Discards unsynced data and restores the power. `seed` determines which unsynced writes
    /// survive.
    pub fn power_on(&self, seed: u64) {
        let mut state = locked(&self.shared);
        state.tree.lose_unsynced(&mut StdRng::seed_from_u64(seed));
        state.is_off = false;
    }

    /// Makes fsync a successful no-op, so the next power failure loses everything written after
    /// this call.
    pub fn ignore_fsync(&self) {
        locked(&self.shared).tree.ignore_fsync();
    }

    /// Blocks all requests until `duration` has elapsed.
    pub fn stall(&self, duration: Duration) {
        locked(&self.shared).stalled_until = Some(Instant::now() + duration);
    }

    /// Makes the disk full, so that any growth fails with `ENOSPC`.
    pub fn fill(&self) {
        let mut state = locked(&self.shared);
        state.tree.capacity = Some(state.tree.used_bytes());
    }

    /// Reverts `fill`.
    pub fn remove_capacity_limit(&self) {
        locked(&self.shared).tree.capacity = None;
    }

    /// Total size of all files, in bytes.
    #[must_use]
    pub fn used_bytes(&self) -> usize {
        locked(&self.shared).tree.used_bytes()
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        {
            let mut state = locked(&self.shared);
            state.is_off = true;
            state.stalled_until = None;
        }
        self.shared.stall_ended.notify_all();
        // Nodes have copies of the mount in their own namespaces. The session ends when the last
        // copy is released.
        if let Err(error) = nix::mount::umount2(&self.directory, MntFlags::MNT_DETACH) {
            eprintln!("{} is left mounted: {error}", self.directory.display());
        }
        drop(self.session.take());
    }
}

/// The FUSE request handler. Handles requests serially.
struct FuseHandler(Arc<Shared>);

type FsResult<T> = std::result::Result<T, SystemErrno>;

fn to_fuse_errno(error: SystemErrno) -> Errno {
    Errno::from_i32(error as i32)
}

fn attributes(tree: &Tree, ino: u64) -> FsResult<FileAttr> {
    let inode = tree.get(ino)?;
    let (kind, size) = match &inode.contents {
        Contents::File(file) => (FileType::RegularFile, file.visible().len()),
        Contents::Directory(_) => (FileType::Directory, BLOCK_BYTES),
        Contents::Symlink(target) => (FileType::Symlink, target.as_os_str().len()),
    };
    let time = SystemTime::UNIX_EPOCH;
    Ok(FileAttr {
        ino: INodeNo(ino),
        size: size as u64,
        blocks: size.div_ceil(512) as u64,
        atime: time,
        mtime: time,
        ctime: time,
        crtime: time,
        kind,
        perm: u16::try_from(inode.mode & 0o7777).unwrap_or(0o600),
        nlink: tree.link_count(ino).max(1),
        uid: inode.owner.uid,
        gid: inode.owner.gid,
        rdev: 0,
        blksize: u32::try_from(BLOCK_BYTES).unwrap_or(512),
        flags: 0,
    })
}

impl FuseHandler {
    /// Waits until any injected stall ends, then runs `operation` on the tree. Fails with `EIO` if
    /// the power is off.
    fn with_tree<T>(
        &self,
        operation: impl FnOnce(&mut Tree) -> FsResult<T>,
    ) -> std::result::Result<T, Errno> {
        let mut state = locked(&self.0);
        while let Some(remaining) =
            state.stalled_until.map(|until| until.saturating_duration_since(Instant::now()))
        {
            if remaining.is_zero() {
                state.stalled_until = None;
            } else {
                state = self
                    .0
                    .stall_ended
                    .wait_timeout(state, remaining)
                    .unwrap_or_else(PoisonError::into_inner)
                    .0;
            }
        }
        if state.is_off {
            return Err(Errno::EIO);
        }
        operation(&mut state.tree).map_err(to_fuse_errno)
    }

    fn create_inode(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        contents: Contents,
        mode: u32,
    ) -> std::result::Result<FileAttr, Errno> {
        self.with_tree(|tree| {
            let ino = tree.create(
                parent.0,
                name,
                contents,
                mode,
                Owner { uid: request.uid(), gid: request.gid() },
            )?;
            attributes(tree, ino)
        })
    }
}

fn reply_entry(reply: ReplyEntry, result: std::result::Result<FileAttr, Errno>) {
    match result {
        Ok(attributes) => reply.entry(&CACHE_TTL, &attributes, Generation(0)),
        Err(error) => reply.error(error),
    }
}

fn reply_empty(reply: ReplyEmpty, result: std::result::Result<(), Errno>) {
    match result {
        Ok(()) => reply.ok(),
        Err(error) => reply.error(error),
    }
}

fn to_usize(value: u64) -> usize {
    usize::try_from(value).unwrap_or(usize::MAX)
}

impl Filesystem for FuseHandler {
    fn lookup(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        reply_entry(reply, self.with_tree(|tree| attributes(tree, tree.lookup(parent.0, name)?)));
    }

    fn getattr(&self, _: &Request, ino: INodeNo, _: Option<FileHandle>, reply: ReplyAttr) {
        match self.with_tree(|tree| attributes(tree, ino.0)) {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn setattr(
        &self,
        _: &Request,
        ino: INodeNo,
        mode: Option<u32>,
        uid: Option<u32>,
        gid: Option<u32>,
        length: Option<u64>,
        _: Option<TimeOrNow>,
        _: Option<TimeOrNow>,
        _: Option<SystemTime>,
        _: Option<FileHandle>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<SystemTime>,
        _: Option<BsdFileFlags>,
        reply: ReplyAttr,
    ) {
        let result = self.with_tree(|tree| {
            if let Some(length) = length {
                tree.resize(ino.0, to_usize(length))?;
            }
            let inode = tree.get_mut(ino.0)?;
            inode.mode = mode.unwrap_or(inode.mode);
            inode.owner.uid = uid.unwrap_or(inode.owner.uid);
            inode.owner.gid = gid.unwrap_or(inode.owner.gid);
            attributes(tree, ino.0)
        });
        match result {
            Ok(attributes) => reply.attr(&CACHE_TTL, &attributes),
            Err(error) => reply.error(error),
        }
    }

    fn readlink(&self, _: &Request, ino: INodeNo, reply: ReplyData) {
        let result = self.with_tree(|tree| match &tree.get(ino.0)?.contents {
            Contents::Symlink(target) => Ok(target.clone()),
            _ => Err(SystemErrno::EINVAL),
        });
        match result {
            Ok(target) => reply.data(target.as_os_str().as_encoded_bytes()),
            Err(error) => reply.error(error),
        }
    }

    fn mkdir(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        reply: ReplyEntry,
    ) {
        reply_entry(
            reply,
            self.create_inode(
                request,
                parent,
                name,
                Contents::Directory(Default::default()),
                mode & !umask,
            ),
        );
    }

    fn unlink(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(reply, self.with_tree(|tree| tree.remove(parent.0, name)));
    }

    fn rmdir(&self, _: &Request, parent: INodeNo, name: &OsStr, reply: ReplyEmpty) {
        reply_empty(reply, self.with_tree(|tree| tree.remove(parent.0, name)));
    }

    fn symlink(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        target: &Path,
        reply: ReplyEntry,
    ) {
        reply_entry(
            reply,
            self.create_inode(request, parent, name, Contents::Symlink(target.to_owned()), 0o777),
        );
    }

    fn rename(
        &self,
        _: &Request,
        parent: INodeNo,
        name: &OsStr,
        new_parent: INodeNo,
        new_name: &OsStr,
        _: RenameFlags,
        reply: ReplyEmpty,
    ) {
        reply_empty(
            reply,
            self.with_tree(|tree| tree.rename(parent.0, name, new_parent.0, new_name)),
        );
    }

    fn link(&self, _: &Request, ino: INodeNo, parent: INodeNo, name: &OsStr, reply: ReplyEntry) {
        let result = self.with_tree(|tree| {
            tree.link(ino.0, parent.0, name)?;
            attributes(tree, ino.0)
        });
        reply_entry(reply, result);
    }

    fn open(&self, _: &Request, ino: INodeNo, _: OpenFlags, reply: ReplyOpen) {
        match self.with_tree(|tree| tree.open(ino.0)) {
            Ok(()) => reply.opened(FileHandle(0), FopenFlags::empty()),
            Err(error) => reply.error(error),
        }
    }

    fn create(
        &self,
        request: &Request,
        parent: INodeNo,
        name: &OsStr,
        mode: u32,
        umask: u32,
        _: i32,
        reply: ReplyCreate,
    ) {
        let created = self.create_inode(
            request,
            parent,
            name,
            Contents::File(Default::default()),
            mode & !umask,
        );
        let opened = created.and_then(|attributes| {
            self.with_tree(|tree| tree.open(attributes.ino.0)).map(|()| attributes)
        });
        match opened {
            Ok(attributes) => reply.created(
                &CACHE_TTL,
                &attributes,
                Generation(0),
                FileHandle(0),
                FopenFlags::empty(),
            ),
            Err(error) => reply.error(error),
        }
    }

    fn read(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        length: u32,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyData,
    ) {
        let result = self.with_tree(|tree| {
            let bytes = tree.file(ino.0)?.visible();
            let start = to_usize(offset).min(bytes.len());
            let end = start.saturating_add(length as usize).min(bytes.len());
            Ok(bytes[start..end].to_vec())
        });
        match result {
            Ok(bytes) => reply.data(&bytes),
            Err(error) => reply.error(error),
        }
    }

    fn write(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        data: &[u8],
        _: WriteFlags,
        _: OpenFlags,
        _: Option<LockOwner>,
        reply: ReplyWrite,
    ) {
        match self.with_tree(|tree| tree.write(ino.0, to_usize(offset), data)) {
            Ok(()) => reply.written(u32::try_from(data.len()).unwrap_or(u32::MAX)),
            Err(error) => reply.error(error),
        }
    }

    fn flush(&self, _: &Request, _: INodeNo, _: FileHandle, _: LockOwner, reply: ReplyEmpty) {
        reply.ok();
    }

    fn release(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        _: OpenFlags,
        _: Option<LockOwner>,
        _: bool,
        reply: ReplyEmpty,
    ) {
        // Bypasses `with_tree`: closing succeeds even if the power is off.
        locked(&self.0).tree.close(ino.0);
        reply.ok();
    }

    fn fsync(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(reply, self.with_tree(|tree| tree.sync(ino.0)));
    }

    fn fsyncdir(&self, _: &Request, ino: INodeNo, _: FileHandle, _: bool, reply: ReplyEmpty) {
        reply_empty(reply, self.with_tree(|tree| tree.sync(ino.0)));
    }

    fn readdir(
        &self,
        _: &Request,
        ino: INodeNo,
        _: FileHandle,
        offset: u64,
        mut reply: ReplyDirectory,
    ) {
        let result = self.with_tree(|tree| {
            let mut entries = vec![
                (ino.0, FileType::Directory, ".".into()),
                (ROOT, FileType::Directory, "..".into()),
            ];
            for (name, entry) in &tree.directory(ino.0)?.visible {
                entries.push((*entry, attributes(tree, *entry)?.kind, name.clone()));
            }
            Ok(entries)
        });
        match result {
            Ok(entries) => {
                for (index, (entry, kind, name)) in
                    entries.into_iter().enumerate().skip(to_usize(offset))
                {
                    if reply.add(INodeNo(entry), index as u64 + 1, kind, name) {
                        break;
                    }
                }
                reply.ok();
            }
            Err(error) => reply.error(error),
        }
    }

    fn statfs(&self, _: &Request, _: INodeNo, reply: ReplyStatfs) {
        match self.with_tree(|tree| {
            Ok((tree.used_bytes(), tree.capacity.unwrap_or(DEFAULT_CAPACITY_BYTES)))
        }) {
            Ok((used_bytes, capacity)) => {
                let blocks = |bytes: usize| bytes.div_ceil(BLOCK_BYTES) as u64;
                let free = blocks(capacity.saturating_sub(used_bytes));
                reply.statfs(blocks(capacity), free, free, 1 << 20, 1 << 20, 4096, 255, 4096);
            }
            Err(error) => reply.error(error),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{
        fs::{self, File},
        io::Write,
    };

    use super::*;

    /// Uses a real mount, so the kernel's caches are covered too.
    #[test]
    #[ignore = "needs root and /dev/fuse"]
    fn mounted_disk_loses_unsynced_data_fills_up_and_stalls() {
        let directory = tempfile::tempdir().unwrap();
        let disk = Disk::mount(directory.path()).unwrap();
        let path = directory.path().join("log");
        let mut log = File::create(&path).unwrap();
        log.write_all(b"synced ").unwrap();
        log.sync_all().unwrap();
        File::open(directory.path()).unwrap().sync_all().unwrap();
        log.write_all(b"not synced").unwrap();
        fs::write(directory.path().join("other"), b"without a sync of its folder").unwrap();
        assert_eq!(fs::read(&path).unwrap(), b"synced not synced");
        disk.power_off();
        assert!(fs::read(&path).is_err() && log.sync_all().is_err());
        drop(log);
        disk.power_on(1);
        let remaining = fs::read(&path).unwrap();
        assert!(
            remaining.starts_with(b"synced ") && b"synced not synced".starts_with(&remaining),
            "{remaining:?}"
        );
        assert_eq!(fs::read_dir(directory.path()).unwrap().count(), 1);
        disk.fill();
        let error = fs::write(directory.path().join("more"), b"x").unwrap_err();
        assert_eq!(error.raw_os_error(), Some(SystemErrno::ENOSPC as i32));
        disk.remove_capacity_limit();
        fs::write(directory.path().join("more"), b"x").unwrap();
        let started_at = Instant::now();
        disk.stall(Duration::from_millis(300));
        fs::write(directory.path().join("more"), b"y").unwrap();
        assert!(started_at.elapsed() >= Duration::from_millis(300));
    }
}
