//! Reads the kernel's mount table.
//!
//! The table is parsed as bytes, because a mount point may contain any byte, and a container can
//! choose it. <https://man7.org/linux/man-pages/man5/proc_pid_mountinfo.5.html>

use std::{
    ffi::OsString,
    fs, io,
    os::unix::ffi::OsStringExt,
    path::{Path, PathBuf},
};

/// The table of the calling thread, which may have left the mount namespace of its process.
const TABLE: &str = "/proc/thread-self/mountinfo";
/// The number of fields that precede a line's optional fields.
const FIXED_FIELDS: usize = 6;

/// A line of `mountinfo`.
#[derive(Debug)]
pub struct MountInfo {
    pub id: u64,
    /// The ID of the mount that contains the mount point.
    pub parent_id: u64,
    /// `MAJOR:MINOR` of the file system.
    pub device: String,
    /// The directory of the file system that is mounted.
    pub root: PathBuf,
    pub mount_point: PathBuf,
    /// Comma-separated options of this mount, such as `noexec`.
    pub options: String,
    pub fs_type: String,
    /// Comma-separated options of the file system, such as a cgroup hierarchy's controllers.
    pub super_options: String,
}

/// Returns all mounts. A mount point appears once for each mount that is stacked on it.
pub fn read() -> io::Result<Vec<MountInfo>> {
    let table = fs::read(TABLE)
        .map_err(|error| io::Error::new(error.kind(), format!("read {TABLE}: {error}")))?;
    Ok(parse(&table))
}

/// Whether `path`, which must be absolute and without symbolic links, is a mount point. Does not
/// access the path.
pub fn is_mount_point(path: &Path) -> io::Result<bool> {
    Ok(read()?.iter().any(|mount| mount.mount_point == path))
}

/// Returns the mount points at or below `directory`, outer ones first, with stacked mounts
/// repeated.
pub fn mount_points_below(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let mut points: Vec<_> = read()?
        .into_iter()
        .map(|mount| mount.mount_point)
        .filter(|point| point.starts_with(directory))
        .collect();
    points.sort();
    Ok(points)
}

/// Parses the contents of a `mountinfo` file.
pub fn parse(table: &[u8]) -> Vec<MountInfo> {
    table.split(|byte| *byte == b'\n').filter_map(parse_line).collect()
}

fn parse_line(line: &[u8]) -> Option<MountInfo> {
    let fields: Vec<&[u8]> = line.split(|byte| *byte == b' ').collect();
    let text = |index: usize| {
        fields.get(index).map(|field| String::from_utf8_lossy(&unescape(field)).into_owned())
    };
    let path = |index: usize| {
        fields.get(index).map(|field| PathBuf::from(OsString::from_vec(unescape(field))))
    };
    let separator =
        FIXED_FIELDS + fields.iter().skip(FIXED_FIELDS).position(|field| *field == b"-")?;
    Some(MountInfo {
        id: text(0)?.parse().ok()?,
        parent_id: text(1)?.parse().ok()?,
        device: text(2)?,
        root: path(3)?,
        mount_point: path(4)?,
        options: text(5)?,
        fs_type: text(separator + 1)?,
        super_options: text(separator + 3).unwrap_or_default(),
    })
}

/// The kernel writes spaces, tabs, newlines and backslashes as a backslash and three octal digits.
fn unescape(mut field: &[u8]) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(field.len());
    loop {
        match field {
            [b'\\', high @ b'0'..=b'3', middle @ b'0'..=b'7', low @ b'0'..=b'7', rest @ ..] => {
                bytes.push((high - b'0') * 64 + (middle - b'0') * 8 + (low - b'0'));
                field = rest;
            }
            [byte, rest @ ..] => {
                bytes.push(*byte);
                field = rest;
            }
            [] => return bytes,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{ffi::OsStr, os::unix::ffi::OsStrExt};

    use nix::{
        mount::{MsFlags, mount},
        sched::{CloneFlags, unshare},
    };

    use super::*;

    #[test]
    fn paths_are_unescaped_and_need_not_be_utf_8() {
        let table = b"30 1 8:1 /a\\040b /m/\\040-\\040\\011\\012\\134040\xff rw shared:1 master:2 - ext4 my\\040disk rw,data=x\n\
            31 30 0:5 / /no-source ro - tmpfs  rw,size=4k\n";
        let mounts = parse(table);
        assert_eq!(mounts.len(), 2);
        assert_eq!(mounts[0].root, Path::new("/a b"));
        assert_eq!(mounts[0].mount_point.as_os_str().as_bytes(), b"/m/ - \t\n\\040\xff");
        assert_eq!([&mounts[0].fs_type, &mounts[0].super_options], ["ext4", "rw,data=x"]);
        assert_eq!(
            [&mounts[1].options, &mounts[1].fs_type, &mounts[1].super_options],
            ["ro", "tmpfs", "rw,size=4k"]
        );
    }

    #[test]
    #[ignore = "needs root"]
    fn pod_mounts_are_removed_whatever_their_names_and_if_stacked() {
        // A private mount namespace keeps these mounts from other programs.
        unshare(CloneFlags::CLONE_NEWNS).unwrap();
        mount(None::<&str>, "/", None::<&str>, MsFlags::MS_REC | MsFlags::MS_PRIVATE, None::<&str>)
            .unwrap();
        let root = tempfile::tempdir().unwrap();
        let pod = root.path().join("data directory/pod");
        let names: [&[u8]; 7] =
            [b"a b", b"a\tb", b"a\nb", b"a\\040b", b"\xff", b"stacked", b"stacked"];
        for name in names {
            let point = pod.join(OsStr::from_bytes(name));
            fs::create_dir_all(&point).unwrap();
            mount(Some("none"), &point, Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
        }
        crate::volumes::remove(&pod).unwrap();
        assert!(!pod.exists());
    }

    #[test]
    fn mount_points_are_distinguished_from_other_directories() {
        assert!(is_mount_point(Path::new("/proc")).unwrap());
        assert!(!is_mount_point(Path::new("/proc/self")).unwrap());
    }
}
