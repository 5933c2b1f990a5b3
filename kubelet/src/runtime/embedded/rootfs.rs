//! A container's root: the image's layers below, what the container writes above.

use std::{
    fs::{self, File},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{OpenOptionsExt, chown},
    },
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, bail};
use nix::{
    libc::{O_DIRECTORY, O_PATH},
    mount::{MntFlags, MsFlags, mount, umount2},
};

use crate::{disk, walk};

/// Mounts layers (lowest first) and the writable folder at `root`, which belongs to `owner`.
pub fn mount_overlay(layers: &[PathBuf], writable: &Path, root: &Path, owner: u32) -> Result<()> {
    let (upper, work) = (writable.join("upper"), writable.join("work"));
    for folder in [&upper, &work] {
        fs::create_dir_all(folder).with_context(|| format!("make {}", folder.display()))?;
    }
    if owner != 0 {
        chown(&upper, Some(owner), Some(owner)).context("give the container its root")?;
    }
    fs::create_dir_all(root).with_context(|| format!("make {}", root.display()))?;
    if layers.is_empty() {
        bail!("the image has no layers");
    }
    stack(layers.iter(), &[("upperdir", &upper), ("workdir", &work)], root, MsFlags::empty())
}

/// Mounts layers (lowest first) at `at`, to be read only. May be repeated.
pub fn mount_read_only(layers: &[PathBuf], at: &Path) -> Result<()> {
    fs::create_dir_all(at).with_context(|| format!("make {}", at.display()))?;
    let mounts = fs::read_to_string("/proc/self/mounts").context("read the mounts")?;
    if mounts.lines().filter_map(|line| line.split(' ').nth(1)).any(|point| Path::new(point) == at) {
        return Ok(());
    }
    // The kernel wants two folders where none is writable; the empty one below the others shows nothing.
    let empty = at.with_extension("empty");
    fs::create_dir_all(&empty).with_context(|| format!("make {}", empty.display()))?;
    stack(std::iter::once(&empty).chain(layers), &[], at, MsFlags::MS_RDONLY)
}

/// Mounts folders on one another, lowest first, with further ones by the option that they are for.
///
/// The kernel takes a page of text about them, which paths of some thirty layers fill: it is told numbers of open descriptors.
fn stack<'a>(
    layers: impl DoubleEndedIterator<Item = &'a PathBuf>,
    others: &[(&str, &PathBuf)],
    at: &Path,
    flags: MsFlags,
) -> Result<()> {
    let mut folders = Vec::new();
    let mut open = |folder: &PathBuf| -> Result<String> {
        let open = File::options().read(true).custom_flags(O_PATH | O_DIRECTORY).open(folder);
        let open = open.with_context(|| format!("open {}", folder.display()))?;
        let name = format!("/proc/self/fd/{}", open.as_raw_fd());
        folders.push(open);
        Ok(name)
    };
    let lower = layers.rev().map(&mut open).collect::<Result<Vec<_>>>()?;
    let mut options = format!("lowerdir={}", lower.join(":"));
    for (option, folder) in others {
        options += &format!(",{option}={}", open(folder)?);
    }
    mount(Some("overlay"), at, Some("overlay"), flags, Some(options.as_str()))
        .with_context(|| format!("mount {} layers at {}", lower.len(), at.display()))
}

/// Mounts memory that all containers of a pod share at /dev/shm.
pub fn mount_shared_memory(at: &Path) -> Result<()> {
    fs::create_dir_all(at)?;
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV | MsFlags::MS_NOEXEC;
    mount(Some("shm"), at, Some("tmpfs"), flags, Some("mode=1777,size=65536k")).context("mount shared memory")
}

/// Takes every mount at and below `folder` away.
pub fn unmount_below(folder: &Path) -> Result<()> {
    let mounts = fs::read_to_string("/proc/self/mounts").context("read the mounts")?;
    let mut points: Vec<PathBuf> =
        mounts.lines().filter_map(|line| line.split(' ').nth(1)).map(PathBuf::from).filter(|at| at.starts_with(folder)).collect();
    points.sort();
    for point in points.iter().rev() {
        match umount2(point, MntFlags::MNT_DETACH) {
            Ok(()) | Err(nix::errno::Errno::EINVAL | nix::errno::Errno::ENOENT) => {}
            Err(errno) => return Err(errno).with_context(|| format!("unmount {}", point.display())),
        }
    }
    Ok(())
}

/// Removes a folder; one that is gone is fine.
pub fn remove_folder(folder: &Path) -> io::Result<()> {
    walk::remove(folder)
}

/// Who a container's process runs as.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// Number of the user.
    pub uid: u32,
    /// Number of the group.
    pub gid: u32,
    /// Further groups, from the image's /etc/group.
    pub groups: Vec<u32>,
    /// Home folder.
    pub home: String,
}

/// Finds a user (`name`, `uid`, `name:group`, ...) in the image's files; `passwd` and `group` are their texts.
pub fn user(wanted: &str, passwd: &str, group: &str) -> Result<User> {
    let (name, group_name) = wanted.split_once(':').map_or((wanted, None), |(name, group)| (name, Some(group)));
    let name = if name.is_empty() { "0" } else { name };
    let lines = passwd.lines().map(|line| line.split(':').collect::<Vec<_>>());
    let entry = lines.into_iter().find(|fields| fields.len() >= 6 && is_meant(fields, name));
    let mut user = User { home: "/".to_owned(), ..User::default() };
    let mut login = name.to_owned();
    match (&entry, name.parse::<u32>()) {
        (Some(fields), _) => {
            user.uid = fields[2].parse().with_context(|| format!("user {name} has no number"))?;
            user.gid = fields[3].parse().with_context(|| format!("user {name} has no group"))?;
            user.home = fields[5].to_owned();
            login = fields[0].to_owned();
        }
        (None, Ok(uid)) => user.uid = uid,
        (None, Err(_)) => bail!("unable to find user {name}: no matching entries in passwd file"),
    }
    let groups: Vec<Vec<&str>> = group.lines().map(|line| line.split(':').collect()).collect();
    if let Some(wanted) = group_name {
        let found = groups.iter().find(|fields| fields.len() >= 3 && is_meant(fields, wanted));
        user.gid = match (found, wanted.parse()) {
            (Some(fields), _) => fields[2].parse().with_context(|| format!("group {wanted} has no number"))?,
            (None, Ok(gid)) => gid,
            (None, Err(_)) => bail!("unable to find group {wanted}: no matching entries in group file"),
        };
    } else {
        let member = |fields: &&Vec<&str>| fields.len() >= 4 && fields[3].split(',').any(|name| name == login);
        user.groups = groups.iter().filter(member).filter_map(|fields| fields[2].parse().ok()).collect();
    }
    Ok(user)
}

/// Whether a line of either file is about a user or group. A number is never a name: an image could call its root `1000`.
fn is_meant(fields: &[&str], wanted: &str) -> bool {
    match wanted.parse::<u32>() {
        Ok(number) => fields[2].parse::<u32>() == Ok(number),
        Err(_) => fields[0] == wanted,
    }
}

/// Reads a file of the container as its own programs would find it; nothing where there is none.
pub fn read_inside(root: &Path, name: &str) -> String {
    String::from_utf8_lossy(&disk::read_inside(root, name).unwrap_or_default()).into_owned()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const PASSWD: &str = "root:x:0:0:root:/root:/bin/sh\nnginx:x:101:102:nginx:/var/cache/nginx:/bin/false\n";
    const GROUP: &str = "root:x:0:\nwww:x:33:nginx,other\nnginx:x:102:\n";

    #[test]
    fn users_by_name_and_number() {
        let cases = [
            ("", (0, 0, "/root", vec![])),
            ("nginx", (101, 102, "/var/cache/nginx", vec![33])),
            ("101", (101, 102, "/var/cache/nginx", vec![33])),
            ("nginx:www", (101, 33, "/var/cache/nginx", vec![])),
            ("5000", (5000, 0, "/", vec![])),
            ("5000:6000", (5000, 6000, "/", vec![])),
        ];
        for (wanted, (uid, gid, home, groups)) in cases {
            let found = user(wanted, PASSWD, GROUP).unwrap();
            assert_eq!((found.uid, found.gid, found.home.as_str(), found.groups), (uid, gid, home, groups), "{wanted}");
        }
        assert!(user("nobody-here", PASSWD, GROUP).is_err());
        assert!(user("nginx:nothing", PASSWD, GROUP).is_err());
    }

    #[test]
    #[ignore = "needs root"]
    fn a_hundred_layers_lie_on_one_another() {
        let folder = tempfile::tempdir().unwrap();
        let long = folder.path().join("a,b:c").join("d".repeat(100));
        let layers: Vec<PathBuf> = (0..120).map(|number| long.join(number.to_string())).collect();
        for (number, layer) in layers.iter().enumerate() {
            fs::create_dir_all(layer).unwrap();
            fs::write(layer.join("highest"), number.to_string()).unwrap();
            fs::write(layer.join(number.to_string()), "").unwrap();
        }
        let (root, image) = (folder.path().join("root"), folder.path().join("image"));
        mount_overlay(&layers, &long.join("writable"), &root, 0).unwrap();
        mount_read_only(&layers, &image).unwrap();
        let seen = [&root, &image].map(|at| (fs::read_to_string(at.join("highest")).unwrap(), fs::read_dir(at).unwrap().count()));
        let written = fs::write(root.join("new"), "").and_then(|()| fs::metadata(long.join("writable/upper/new")));
        unmount_below(folder.path()).unwrap();
        assert_eq!(seen, [("119".to_owned(), 121), ("119".to_owned(), 121)]);
        assert!(written.is_ok());
    }

    #[test]
    fn links_of_an_image_lead_within_it() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path().join("root");
        fs::create_dir_all(root.join("store")).unwrap();
        fs::create_dir(root.join("etc")).unwrap();
        fs::write(root.join("store/passwd"), PASSWD).unwrap();
        fs::write(folder.path().join("secret"), "hidden").unwrap();
        std::os::unix::fs::symlink("/store/passwd", root.join("etc/passwd")).unwrap();
        std::os::unix::fs::symlink("../../secret", root.join("etc/group")).unwrap();
        File::create(root.join("etc/long")).unwrap().set_len(1 << 40).unwrap();
        assert_eq!(read_inside(&root, "etc/passwd"), PASSWD);
        assert_eq!(read_inside(&root, "etc/group"), "");
        assert!(read_inside(&root, "etc/long").len() <= 1 << 20);
    }

    #[test]
    fn a_number_is_not_the_name_of_root() {
        let found = user("1000:2000", "1000:x:0:0::/root:/bin/sh\n", "2000:x:0:\n").unwrap();
        assert_eq!((found.uid, found.gid), (1000, 2000));
    }
}
