//! Finds the file that a traced thread's system call refers to, and whether it is on the node's
//! disk. It only reads `/proc` and opens files with `O_PATH`.
//!
//! The disk is every mount of the node's directory or of a part of it, and the overlays, whose
//! upper layers are in that directory. Memory-backed volumes, `extraMounts` and the image layers
//! that all nodes share are not part of it.

use std::{
    ffi::OsStr,
    fs::{self, File, Metadata},
    os::{
        fd::AsRawFd,
        unix::{
            ffi::OsStrExt,
            fs::{FileExt, MetadataExt},
        },
    },
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use kontiki_kubelet::mount_table::{self, MountInfo};
use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, open, openat, openat2},
    libc,
    sys::stat::Mode,
};

use super::{
    syscall::{Call, FileRef},
    verdict::FileState,
};
use crate::paths::Paths;

const PATH_BYTES_MAX: usize = libc::PATH_MAX as usize;

/// Identifies the files of one node.
pub struct Disk {
    /// The node's init, whose mount table also has the mounts of inherited descriptors.
    init: i32,
    /// `MAJOR:MINOR` of the file system that holds the node's directory.
    device: String,
    /// The node's directory within that file system.
    root: PathBuf,
    /// The devices of the host's mounts. An overlay among them is not the node's.
    host_devices: Vec<String>,
    /// The device and inode of Kontiki's own logs. They stand for a machine's journal, and record
    /// how the node reacts to the fault.
    logs: Vec<(u64, u64)>,
}

impl Disk {
    pub fn of_node(paths: &Paths, node: &str, init: i32) -> Result<Self> {
        let directory = open_in_root(init, &paths.node(node), OFlag::empty())
            .context("open the node's directory with openat2, which needs Linux 5.6")?;
        let mount = find_mount(&directory, &[init]).context("the node's directory is no mount")?;
        let host_mounts = mount_table::read()?;
        let logs = ["server", "agent", crate::containerd::PROCESS]
            .iter()
            .filter_map(|process| fs::metadata(paths.node_log(node, process)).ok());
        Ok(Self {
            init,
            device: mount.device,
            root: mount.root,
            host_devices: host_mounts.into_iter().map(|mount| mount.device).collect(),
            logs: logs.map(|log| (log.dev(), log.ino())).collect(),
        })
    }

    fn contains(&self, mount: &MountInfo) -> bool {
        let is_on_disk = if mount.fs_type == "overlay" {
            !self.host_devices.contains(&mount.device)
        } else {
            mount.device == self.device && mount.root.starts_with(&self.root)
        };
        // The kernel itself refuses changes to a read-only mount.
        is_on_disk && !mount.options.split(',').any(|option| option == "ro")
    }

    /// The state of the call's file, or `None` if it is not on this disk. Blocks for as long as the
    /// file systems along its path do.
    pub fn inspect(&self, thread: i32, call: Call) -> Option<FileState> {
        let is_on_entry = call.operation.is_on_entry();
        let found = match call.file {
            FileRef::Descriptor(number) => Found::File(open_descriptor(thread, number)?),
            FileRef::Mapping(address) => Found::File(open_mapping(thread, address)?),
            FileRef::Path { directory, address } => {
                find_path(thread, directory, &read_path(thread, address)?, is_on_entry)?
            }
        };
        let (Found::File(file) | Found::Parent(file)) = &found;
        let metadata = file.metadata().ok()?;
        let is_affected = (is_on_entry || self.stores_data(&metadata))
            && self.contains(&find_mount(file, &[thread, self.init])?);
        is_affected.then(|| match found {
            Found::Parent(_) => FileState::Missing,
            Found::File(_) => {
                FileState::Exists { size: metadata.len(), position: position(thread, call.file) }
            }
        })
    }

    /// False for devices, FIFOs and sockets, whose data never reaches the disk, and for the logs.
    fn stores_data(&self, metadata: &Metadata) -> bool {
        (metadata.is_file() || metadata.is_dir())
            && !self.logs.contains(&(metadata.dev(), metadata.ino()))
    }
}

/// A quick test that never blocks. Most writes go to sockets, pipes and event descriptors.
pub fn may_be_file(thread: i32, file: FileRef) -> bool {
    let FileRef::Descriptor(number) = file else { return true };
    fs::read_link(format!("/proc/{thread}/fd/{number}")).is_ok_and(|target| target.is_absolute())
}

enum Found {
    File(File),
    /// The directory of a file that does not exist.
    Parent(File),
}

fn find_path(thread: i32, directory: i32, path: &Path, is_on_entry: bool) -> Option<Found> {
    // An empty or null path means the descriptor itself, as in `futimens`.
    if path.as_os_str().is_empty() {
        return open_descriptor(thread, directory).map(Found::File);
    }
    let resolve = |path: &Path, flags: OFlag| resolve(thread, directory, path, flags);
    match resolve(path, OFlag::O_NOFOLLOW) {
        Ok(entry) if is_on_entry => Some(Found::File(entry)),
        Ok(_) => resolve(path, OFlag::empty()).ok().map(Found::File),
        Err(Errno::ENOENT) => {
            resolve(&path.parent()?.join("."), OFlag::O_DIRECTORY).ok().map(Found::Parent)
        }
        Err(_) => None,
    }
}

/// Opens `path` as the thread would.
fn resolve(thread: i32, directory: i32, path: &Path, flags: OFlag) -> nix::Result<File> {
    // The node's `/proc/self` does not resolve for a process outside its PID namespace.
    let in_proc = path.strip_prefix("/proc/self").or(path.strip_prefix("/proc/thread-self"));
    let (start, relative_path) = match in_proc {
        Ok(rest) => (format!("/proc/{thread}"), rest),
        Err(_) if path.is_absolute() => return open_in_root(thread, path, flags),
        Err(_) if directory == libc::AT_FDCWD => (format!("/proc/{thread}/cwd"), path),
        Err(_) => (format!("/proc/{thread}/fd/{directory}"), path),
    };
    openat(open_path(&start)?, relative_path, OFlag::O_PATH | flags, Mode::empty()).map(File::from)
}

/// Opens an absolute path, with symbolic links resolved inside the process's root.
fn open_in_root(process: i32, path: &Path, flags: OFlag) -> nix::Result<File> {
    let how = OpenHow::new().flags(OFlag::O_PATH | flags).resolve(ResolveFlag::RESOLVE_IN_ROOT);
    let root = open_path(&format!("/proc/{process}/root"))?;
    // The kernel returns EAGAIN if a concurrent rename or mount may have affected a `..`.
    let mut attempts = std::iter::repeat_with(|| openat2(&root, path, how)).take(16);
    let result = attempts.find(|result| !matches!(result, Err(Errno::EAGAIN)));
    result.unwrap_or(Err(Errno::EAGAIN)).map(File::from)
}

fn open_path(path: &str) -> nix::Result<File> {
    open(path, OFlag::O_PATH, Mode::empty()).map(File::from)
}

fn open_descriptor(thread: i32, number: i32) -> Option<File> {
    open_path(&format!("/proc/{thread}/fd/{number}")).ok()
}

/// Opens the mapped file by its name, because `map_files` is closed to a rootless cluster.
fn open_mapping(thread: i32, address: u64) -> Option<File> {
    let maps = fs::read(format!("/proc/{thread}/maps")).ok()?;
    let line = maps.split(|byte| *byte == b'\n').find(|line| {
        let line = String::from_utf8_lossy(line);
        let mut bounds = line.split(['-', ' ']).map(|bound| u64::from_str_radix(bound, 16).ok());
        let start = bounds.next().flatten();
        let end = bounds.next().flatten();
        start.zip(end).is_some_and(|(start, end)| (start..end).contains(&address))
    })?;
    let name = &line[line.iter().position(|byte| *byte == b'/')?..];
    open_in_root(thread, Path::new(OsStr::from_bytes(name)), OFlag::empty()).ok()
}

fn read_path(thread: i32, address: u64) -> Option<PathBuf> {
    if address == 0 {
        return Some(PathBuf::new());
    }
    let mut bytes = [0; PATH_BYTES_MAX];
    // The read is short if it reaches an unmapped page.
    let length =
        File::open(format!("/proc/{thread}/mem")).ok()?.read_at(&mut bytes, address).ok()?;
    let end = bytes[..length].iter().position(|byte| *byte == 0)?;
    Some(OsStr::from_bytes(&bytes[..end]).into())
}

/// The position of the thread's descriptor. `None` if it appends, or if `file` is no descriptor.
fn position(thread: i32, file: FileRef) -> Option<u64> {
    let FileRef::Descriptor(number) = file else { return None };
    let info = fs::read_to_string(format!("/proc/{thread}/fdinfo/{number}")).ok()?;
    let flags = i32::from_str_radix(field(&info, "flags:")?, 8).ok()?;
    field(&info, "pos:")?.parse().ok().filter(|_| flags & libc::O_APPEND == 0)
}

/// Looks up the mount of `file` in the mount tables of `processes`.
fn find_mount(file: &File, processes: &[i32]) -> Option<MountInfo> {
    let info = fs::read_to_string(format!("/proc/self/fdinfo/{}", file.as_raw_fd())).ok()?;
    let id: u64 = field(&info, "mnt_id:")?.parse().ok()?;
    processes.iter().find_map(|process| {
        let table = fs::read(format!("/proc/{process}/mountinfo")).ok()?;
        let prefix = format!("{id} ");
        let line =
            table.split(|byte| *byte == b'\n').find(|line| line.starts_with(prefix.as_bytes()))?;
        mount_table::parse(line).pop()
    })
}

/// The value of a line in a file such as `fdinfo` or `status`. `name` includes the colon.
pub fn field<'a>(text: &'a str, name: &str) -> Option<&'a str> {
    text.lines().find_map(|line| line.strip_prefix(name)).map(str::trim)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn disk_has_only_the_writable_mounts_of_its_own_node() {
        let disk = Disk {
            init: 1,
            device: "8:1".to_owned(),
            root: "/state/nodes/agent-1".into(),
            host_devices: vec!["8:1".to_owned(), "0:30".to_owned()],
            logs: Vec::new(),
        };
        for (mount, fs_type, expected) in [
            ("8:1 /state/nodes/agent-1/agent/volumes/a /data rw", "ext4", true),
            ("0:41 / / rw", "overlay", true),
            ("8:1 /state/nodes/agent-1/agent/volumes/a /data ro,relatime", "ext4", false),
            ("8:1 /state/nodes/agent-10 /data rw", "ext4", false),
            ("8:1 /state/layers /state/layers rw", "ext4", false),
            ("8:2 /state/nodes/agent-1 /data rw", "ext4", false),
            ("0:30 /home /extra rw", "overlay", false),
            ("0:42 / /run rw", "tmpfs", false),
        ] {
            let mounts = mount_table::parse(format!("2 1 {mount} - {fs_type} none rw").as_bytes());
            assert_eq!(disk.contains(&mounts[0]), expected, "{mount}");
        }
    }
}
