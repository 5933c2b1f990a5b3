//! A container's root file system: an overlay of the image's layers and the container's writable
//! layer.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{OpenOptionsExt, PermissionsExt, chown},
    },
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use nix::{
    libc::{O_DIRECTORY, O_PATH},
    mount::{MntFlags, MsFlags, mount, umount2},
    sched::{CloneFlags, unshare},
};

use crate::{disk, mount_table, user_namespace, walk};

/// Maximum length of the options that mount(2) accepts on every architecture.
const MOUNT_OPTIONS_MAX: usize = 4095;
/// Directory of this process's file descriptors.
const FD_DIRECTORY: &str = "/proc/self/fd/";

/// Mounts an overlay of `layers` (lowest first) and the `writable` directory at `root`, owned by
/// `owner`.
pub fn mount_overlay(layers: &[PathBuf], writable: &Path, root: &Path, owner: u32) -> Result<()> {
    let upper = writable.join("upper");
    let work = writable.join("work");
    for directory in [&upper, &work] {
        fs::create_dir_all(directory).with_context(|| format!("create {}", directory.display()))?;
    }
    // The container's root directory has this mode, which must not depend on the umask.
    fs::set_permissions(&upper, PermissionsExt::from_mode(0o755))
        .with_context(|| format!("chmod {}", upper.display()))?;
    if owner != 0 {
        chown(&upper, Some(owner), Some(owner)).context("chown the container's root directory")?;
    }
    fs::create_dir_all(root).with_context(|| format!("create {}", root.display()))?;
    // overlayfs needs a lower directory, even for an image without layers.
    let empty = layers.is_empty().then(|| writable.join("empty"));
    if let Some(empty) = &empty {
        fs::create_dir_all(empty).with_context(|| format!("create {}", empty.display()))?;
    }
    mount_layers(
        empty.iter().chain(layers),
        &[("upperdir", &upper), ("workdir", &work)],
        root,
        MsFlags::empty(),
    )
}

/// Mounts `layers` (lowest first) read-only at `target`. Idempotent.
pub fn mount_read_only(layers: &[PathBuf], target: &Path) -> Result<()> {
    fs::create_dir_all(target).with_context(|| format!("create {}", target.display()))?;
    if mount_table::is_mount_point(&target.canonicalize()?)? {
        return Ok(());
    }
    // Without an upper directory, overlayfs requires two lower ones, so add an empty bottom layer.
    let empty = target.with_extension("empty");
    fs::create_dir_all(&empty).with_context(|| format!("create {}", empty.display()))?;
    mount_layers(std::iter::once(&empty).chain(layers), &[], target, MsFlags::MS_RDONLY)
}

/// Mounts an overlay of `layers`, lowest first. `extra_directories` maps further mount options,
/// such as `upperdir`, to directories.
///
/// Mount options are limited to one page, which about thirty layer paths would fill, so directories
/// are passed as `/proc/self/fd` paths.
pub fn mount_layers<'a>(
    layers: impl DoubleEndedIterator<Item = &'a PathBuf>,
    extra_directories: &[(&str, &PathBuf)],
    target: &Path,
    flags: MsFlags,
) -> Result<()> {
    let mut directories = Vec::new();
    let mut open = |directory: &PathBuf| -> Result<String> {
        let open = File::options().read(true).custom_flags(O_PATH | O_DIRECTORY).open(directory);
        let open = open.with_context(|| format!("open {}", directory.display()))?;
        let name = format!("{FD_DIRECTORY}{}", open.as_raw_fd());
        directories.push(open);
        Ok(name)
    };
    let lower = layers.rev().map(&mut open).collect::<Result<Vec<_>>>()?;
    let mut options = format!("lowerdir={}", lower.join(":"));
    for (option, directory) in extra_directories {
        options += &format!(",{option}={}", open(directory)?);
    }
    if user_namespace::is_inside() {
        options += ",userxattr";
    }
    let target = &std::path::absolute(target)?;
    let mount =
        |options: &str| mount(Some("overlay"), target, Some("overlay"), flags, Some(options));
    let mounted = if options.len() <= MOUNT_OPTIONS_MAX {
        mount(&options)
    } else {
        // Relative paths are short enough for the kernel's maximum of 500 layers. Using them
        // requires a thread with its own working directory.
        let relative = || {
            unshare(CloneFlags::CLONE_FS)?;
            nix::unistd::chdir(FD_DIRECTORY)?;
            mount(&options.replace(FD_DIRECTORY, ""))
        };
        std::thread::scope(|scope| scope.spawn(relative).join())
            .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
    };
    mounted.with_context(|| format!("mount {} layers at {}", lower.len(), target.display()))
}

/// Mounts the tmpfs that a pod's containers share as /dev/shm.
pub fn mount_shared_memory(target: &Path) -> Result<()> {
    fs::create_dir_all(target)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("shm"), target, Some("tmpfs"), flags, Some("mode=1777,size=65536k"))
        .context("mount shared memory")
}

/// Lazily unmounts everything at or below `directory`.
pub fn unmount_below(directory: &Path) -> Result<()> {
    for point in mount_table::mount_points_below(directory)?.iter().rev() {
        match umount2(point, MntFlags::MNT_DETACH) {
            Ok(()) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOENT) => {}
            Err(errno) => {
                return Err(errno).with_context(|| format!("unmount {}", point.display()));
            }
        }
    }
    Ok(())
}

/// Removes a directory recursively. Succeeds if it does not exist.
pub fn remove_directory(directory: &Path) -> io::Result<()> {
    walk::remove(directory)
}

/// The user that a container's process runs as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    pub uid: u32,
    pub gid: u32,
    /// Supplementary groups from the image's /etc/group.
    pub groups: Vec<u32>,
    pub home: String,
}

/// Resolves `user` or `user:group`, each a name or a number, against the texts of `/etc/passwd` and
/// `/etc/group`.
pub fn resolve_user(user_spec: &str, passwd: &str, group: &str) -> Result<User> {
    let (name, group_name) =
        user_spec.split_once(':').map_or((user_spec, None), |(name, group)| (name, Some(group)));
    let users = parse_entries(passwd);
    let groups = parse_entries(group);
    let entry = match parse_id(name)? {
        Some(uid) => users.iter().find(|entry| entry.id == uid).ok_or(uid),
        None => match users.iter().find(|entry| entry.name == name) {
            Some(entry) => Ok(entry),
            None => bail!("unable to find user {name}: no matching entries in passwd file"),
        },
    };
    let uid = entry.map_or_else(|uid| uid, |entry| entry.id);
    let gid = match (group_name, group_name.map(parse_id).transpose()?.flatten()) {
        (_, Some(gid)) => gid,
        (Some(name), None) => match groups.iter().find(|group| group.name == name) {
            Some(group) => group.id,
            None => bail!("unable to find group {name}: no matching entries in group file"),
        },
        (None, None) => entry.ok().and_then(|entry| entry.field(3).parse().ok()).unwrap_or(0),
    };
    // Like containerd, treat the group named after the user as the primary group, and omit it from
    // the supplementary groups.
    let is_member = |group: &&Entry<'_>| {
        entry.is_ok_and(|user| {
            group.name != user.name && group.field(3).split(',').any(|member| member == user.name)
        })
    };
    let home = users
        .iter()
        .find(|entry| entry.id == uid)
        .map(|entry| entry.field(5))
        .filter(|home| !home.is_empty());
    let groups = groups.iter().filter(is_member).map(|group| group.id).collect();
    Ok(User { uid, gid, groups, home: home.unwrap_or("/").to_owned() })
}

/// Parses a user or group ID; `None` for a name. A number is never treated as a name, since an
/// image could name its root user `1000`.
fn parse_id(text: &str) -> Result<Option<u32>> {
    match text.parse::<i128>() {
        Ok(number) if (0..=i128::from(i32::MAX)).contains(&number) => {
            Ok(Some(u32::try_from(number)?))
        }
        Ok(_) => bail!("user or group ID {text} is out of range"),
        Err(_) => Ok(text.is_empty().then_some(0)),
    }
}

/// A line of `/etc/passwd` or `/etc/group`.
struct Entry<'a> {
    name: &'a str,
    id: u32,
    fields: Vec<&'a str>,
}

impl<'a> Entry<'a> {
    /// Trailing fields may be missing.
    fn field(&self, index: usize) -> &'a str {
        self.fields.get(index).copied().unwrap_or_default()
    }
}

fn parse_entries(text: &str) -> Vec<Entry<'_>> {
    let lines = text
        .lines()
        .map(str::trim)
        .filter(|line| !line.starts_with('#'))
        .map(|line| line.split(':').collect::<Vec<_>>());
    lines
        .filter_map(|fields| {
            Some(Entry { name: fields.first()?, id: fields.get(2)?.parse().ok()?, fields })
        })
        .collect()
}

/// Reads a file, resolving symlinks within the container's root. Returns an empty string on
/// failure.
pub fn read_inside(root: &Path, name: &str) -> String {
    String::from_utf8_lossy(&disk::read_inside(root, name).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\n\
                          nginx:x:101:102:nginx:/var/cache/nginx:/bin/false\n short:x:7:8\n";
    const GROUP: &str = "root:x:0:\nwww:x:33:nginx,5000\nnginx:x:102:nginx\n#old:x:9:nginx\n";

    #[test]
    fn user_and_group_are_resolved_by_name_or_id() {
        let cases = [
            ("", (0, 0, "/root", vec![])),
            ("nginx", (101, 102, "/var/cache/nginx", vec![33])),
            ("101", (101, 102, "/var/cache/nginx", vec![33])),
            ("nginx:www", (101, 33, "/var/cache/nginx", vec![33])),
            ("101:7", (101, 7, "/var/cache/nginx", vec![33])),
            ("nginx:", (101, 0, "/var/cache/nginx", vec![33])),
            (":www", (0, 33, "/root", vec![])),
            ("short", (7, 8, "/", vec![])),
            ("5000", (5000, 0, "/", vec![])),
            ("5000:6000", (5000, 6000, "/", vec![])),
        ];
        for (user_spec, (uid, gid, home, groups)) in cases {
            let found = resolve_user(user_spec, PASSWD, GROUP).unwrap();
            assert_eq!(
                (found.uid, found.gid, found.home.as_str(), found.groups),
                (uid, gid, home, groups),
                "{user_spec}"
            );
        }
        for wrong in ["nobody-here", "nginx:nothing", "-1", "4294967296", "0:2147483648", "1:2:3"] {
            assert!(resolve_user(wrong, PASSWD, GROUP).is_err(), "{wrong}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn overlay_mounts_hundreds_of_layers() {
        let directory = tempfile::tempdir().unwrap();
        let long = directory.path().join("a,b:c").join("d".repeat(100));
        let layers: Vec<PathBuf> = (0..300).map(|number| long.join(number.to_string())).collect();
        for (number, layer) in layers.iter().enumerate() {
            fs::create_dir_all(layer).unwrap();
            fs::write(layer.join("highest"), number.to_string()).unwrap();
            fs::write(layer.join(number.to_string()), "").unwrap();
        }
        let root = directory.path().join("root");
        let image = directory.path().join("image");
        mount_overlay(&layers, &long.join("writable"), &root, 0).unwrap();
        mount_read_only(&layers, &image).unwrap();
        mount_overlay(&[], &long.join("scratch"), &directory.path().join("scratch"), 0).unwrap();
        let seen = [&root, &image].map(|target| {
            (
                fs::read_to_string(target.join("highest")).unwrap(),
                fs::read_dir(target).unwrap().count(),
            )
        });
        let written = fs::write(root.join("new"), "")
            .and_then(|()| fs::metadata(long.join("writable/upper/new")));
        unmount_below(directory.path()).unwrap();
        assert_eq!(seen, [("299".to_owned(), 301), ("299".to_owned(), 301)]);
        assert!(written.is_ok());
    }

    #[test]
    fn symlinks_resolve_within_container_root() {
        let directory = tempfile::tempdir().unwrap();
        let root = directory.path().join("root");
        fs::create_dir_all(root.join("store")).unwrap();
        fs::create_dir(root.join("etc")).unwrap();
        fs::write(root.join("store/passwd"), PASSWD).unwrap();
        fs::write(directory.path().join("secret"), "hidden").unwrap();
        std::os::unix::fs::symlink("/store/passwd", root.join("etc/passwd")).unwrap();
        std::os::unix::fs::symlink("../../secret", root.join("etc/group")).unwrap();
        File::create(root.join("etc/long")).unwrap().set_len(1 << 40).unwrap();
        assert_eq!(read_inside(&root, "etc/passwd"), PASSWD);
        assert_eq!(read_inside(&root, "etc/group"), "");
        assert!(read_inside(&root, "etc/long").len() <= 1 << 20);
    }

    #[test]
    fn numeric_user_is_never_looked_up_as_a_name() {
        let found =
            resolve_user("1000:2000", "1000:x:0:0::/root:/bin/sh\n", "2000:x:0:\n").unwrap();
        assert_eq!((found.uid, found.gid), (1000, 2000));
    }
}
