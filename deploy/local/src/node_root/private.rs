//! A root file system that belongs to one node, stored in the node's directory.
//!
//! The host's programs, libraries and CA certificates are the lower layers of overlays, so a node
//! needs no image and its writes never reach the host. Mount points are created after `pivot_root`,
//! so a symbolic link that a pod left in the node's file system resolves within the node.

use std::{
    fs::{self, File, Permissions},
    os::unix::fs::{PermissionsExt, symlink},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result};
use kontiki_host::files::{PUBLIC_FILE_MODE, create_directory, write_atomically};
use nix::{
    mount::{MntFlags, MsFlags, mount, umount2},
    sys::stat::{Mode, umask},
    unistd::{chdir, pivot_root},
};

use super::{
    bind::{Bind, Source},
    kubelet_directory, mount_new, mount_volatile, set_propagation,
};
use crate::{paths::Paths, spec::Mount};

/// Host directories that become overlay lower layers in the node, if they exist.
const SYSTEM_DIRECTORIES: [&str; 13] = [
    "/usr",
    "/bin",
    "/sbin",
    "/lib",
    "/lib64",
    "/nix/store",
    "/etc/alternatives",
    "/etc/iproute2",
    "/etc/ssl/certs",
    "/etc/ca-certificates",
    "/etc/pki/ca-trust",
    "/etc/pki/tls/certs",
    "/var/lib/ca-certificates",
];
/// Host files that are copied into the node at each start, if they exist.
const SYSTEM_FILES: [&str; 9] = [
    "/etc/ld.so.cache",
    "/etc/localtime",
    "/etc/mke2fs.conf",
    "/etc/netconfig",
    "/etc/os-release",
    "/etc/protocols",
    "/etc/services",
    "/etc/ssl/ca-bundle.pem",
    "/etc/ssl/cert.pem",
];
/// Directories that every Linux machine has, and that `hostPath` volumes of type `Directory`
/// expect.
const EMPTY_DIRECTORIES: [&str; 11] = [
    "/boot", "/etc", "/home", "/media", "/mnt", "/opt", "/root", "/srv", "/tmp", "/var/lib",
    "/var/tmp",
];
/// Where the host's root is mounted while the node's mounts are made.
const OLD_ROOT: &str = ".host";

/// Switches to the node's root file system, creating it on first use.
pub(super) fn enter(
    paths: &Paths,
    node: &str,
    mounts: &[Mount],
    setting_mounts: &[Mount],
) -> Result<()> {
    umask(Mode::from_bits_truncate(0o022));
    // Host mounts still propagate in, for `receives_mounts`; the node's mounts do not propagate
    // out.
    set_propagation(Path::new("/"), MsFlags::MS_SLAVE | MsFlags::MS_REC)?;
    let storage = paths.node_file_system(node);
    let root = storage.join("root");
    for directory in [&root.join(OLD_ROOT), &paths.kubelet(node), &paths.layers()] {
        create_directory(directory)?;
    }
    // Restrict the directory to root, because pods may create setuid programs in it.
    set_mode(&storage, 0o700)?;

    let system = SYSTEM_DIRECTORIES
        .iter()
        .filter_map(|directory| SystemDirectory::open(Path::new(directory), &storage).transpose());
    let system = system.collect::<Result<Vec<_>>>()?;
    let files = read_node_files(paths, node)?;
    let devices = [mount_at_same_path(Path::new("/dev")), mount_at_same_path(Path::new("/sys"))]
        .map(|mount| Bind::open(&mount));
    let binds = bind_mounts(paths, node, mounts, setting_mounts)
        .iter()
        .map(Bind::open)
        .collect::<Result<Vec<_>>>()?;

    pivot(&root)?;
    mount_volatile()?;
    populate(&files)?;
    system.iter().try_for_each(SystemDirectory::attach)?;
    devices.into_iter().try_for_each(|bind| bind?.attach(create_mount_point))?;
    mount_new("tmpfs", Path::new("/dev/shm"), MsFlags::empty(), "mode=1777")?;
    binds.iter().try_for_each(|bind| bind.attach(create_mount_point))?;

    let old_root = Path::new("/").join(OLD_ROOT);
    umount2(&old_root, MntFlags::MNT_DETACH).context("unmount the host's root")?;
    fs::remove_dir(&old_root).with_context(|| format!("remove {}", old_root.display()))?;
    set_propagation(Path::new("/"), MsFlags::MS_PRIVATE)
}

fn mount_at_same_path(path: &Path) -> Mount {
    Mount {
        from: path.to_owned(),
        to: path.to_owned(),
        read_only: false,
        propagates_from_host: false,
    }
}

/// The node's bind mounts, parents before children.
fn bind_mounts(
    paths: &Paths,
    node: &str,
    mounts: &[Mount],
    setting_mounts: &[Mount],
) -> Vec<Mount> {
    let is_system = |path: &Path| {
        path.parent().is_none()
            || SYSTEM_DIRECTORIES.iter().any(|directory| path.starts_with(directory))
    };
    let settings = setting_mounts
        .iter()
        .filter(|mount| !is_system(&mount.from) && mount.from.exists())
        .cloned();
    let kubelet = Mount {
        to: kubelet_directory::MOUNT_POINT.into(),
        ..mount_at_same_path(&paths.kubelet(node))
    };
    let node_mounts =
        [kubelet, mount_at_same_path(&paths.node(node)), mount_at_same_path(&paths.layers())];
    let mut sorted: Vec<Mount> =
        settings.chain(node_mounts).chain(mounts.iter().cloned()).collect();
    sorted.sort_by_key(|mount| mount.to.components().count());
    sorted
}

/// The files that are written at each start, with their contents.
fn read_node_files(paths: &Paths, node: &str) -> Result<Vec<(PathBuf, Vec<u8>)>> {
    let mut files: Vec<_> = SYSTEM_FILES
        .iter()
        .filter_map(|file| Some((PathBuf::from(file), fs::read(file).ok()?)))
        .collect();
    for name in ["hosts", "resolv.conf"] {
        let source = paths.node_etc(node).join(name);
        files.push((
            Path::new("/etc").join(name),
            fs::read(&source).with_context(|| format!("read {}", source.display()))?,
        ));
    }
    files.push(("/etc/hostname".into(), format!("{node}\n").into_bytes()));
    Ok(files)
}

fn pivot(root: &Path) -> Result<()> {
    let pivot = || {
        mount(Some(root), root, None::<&str>, MsFlags::MS_BIND, None::<&str>)?;
        // Make the new root unbindable, so that recursive bind mounts of its parent directories
        // exclude it.
        set_propagation(root, MsFlags::MS_UNBINDABLE)?;
        pivot_root(root, &root.join(OLD_ROOT))?;
        anyhow::Ok(chdir("/")?)
    };
    pivot().with_context(|| format!("switch to the root file system {}", root.display()))
}

/// Writes the node's directories and files. Keeps existing default files, which a pod or a user may
/// have changed.
fn populate(files: &[(PathBuf, Vec<u8>)]) -> Result<()> {
    EMPTY_DIRECTORIES.iter().try_for_each(|directory| create_directory(Path::new(directory)))?;
    ["/tmp", "/var/tmp"].iter().try_for_each(|directory| set_mode(Path::new(directory), 0o1777))?;
    for (link, target) in
        [("/var/run", "/run"), ("/var/lock", "/run/lock"), ("/etc/mtab", "/proc/self/mounts")]
    {
        create_link(Path::new(link), Path::new(target))?;
    }
    let machine_id = format!("{:032x}\n", rand::random::<u128>());
    let defaults = [
        ("/etc/machine-id", machine_id.as_str()),
        (
            "/etc/passwd",
            "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/nonexistent:/bin/false\n",
        ),
        ("/etc/group", "root:x:0:\nnogroup:x:65534:\n"),
        ("/etc/nsswitch.conf", "hosts: files dns\n"),
    ];
    for (path, contents) in defaults.into_iter().filter(|(path, _)| !Path::new(path).exists()) {
        write_atomically(Path::new(path), contents.as_bytes(), PUBLIC_FILE_MODE)?;
    }
    files.iter().try_for_each(|(path, contents)| write_atomically(path, contents, PUBLIC_FILE_MODE))
}

/// An entry of [`SYSTEM_DIRECTORIES`], opened before `pivot_root`.
enum SystemDirectory<'a> {
    /// A symbolic link such as `/bin`, which points to `usr/bin` on most hosts.
    Link {
        path: &'a Path,
        target: PathBuf,
    },
    Overlay {
        path: &'a Path,
        lower: Source,
        upper: Source,
        work: Source,
    },
}

impl<'a> SystemDirectory<'a> {
    fn open(path: &'a Path, storage: &Path) -> Result<Option<Self>> {
        if !path.is_dir() {
            return Ok(None);
        }
        if let Some(target) =
            fs::read_link(path).ok().filter(|_| path.parent() == Some(Path::new("/")))
        {
            return Ok(Some(Self::Link { path, target }));
        }
        let layer = |name: &str| {
            let directory = storage.join(name).join(path.strip_prefix("/")?);
            create_directory(&directory)?;
            Source::open(&directory)
        };
        Ok(Some(Self::Overlay {
            path,
            lower: Source::open(path)?,
            upper: layer("upper")?,
            work: layer("work")?,
        }))
    }

    fn attach(&self) -> Result<()> {
        match self {
            Self::Link { path, target } => create_link(path, target),
            Self::Overlay { path, lower, upper, work } => {
                create_directory(path)?;
                let [lower, upper, work] =
                    [lower, upper, work].map(|layer| layer.path().display().to_string());
                // With `index=on`, overlayfs rejects an upper layer that is still in use by the
                // mounts of a killed node.
                let mut options =
                    format!("lowerdir={lower},upperdir={upper},workdir={work},index=off");
                if kontiki_kubelet::user_namespace::is_inside() {
                    options += ",userxattr";
                }
                mount(
                    Some("overlay"),
                    *path,
                    Some("overlay"),
                    MsFlags::empty(),
                    Some(options.as_str()),
                )
                .with_context(|| {
                    format!(
                        "mount an overlay at {}; KONTIKI_STATE must be outside it, on a file \
                         system such as ext4, XFS or Btrfs",
                        path.display()
                    )
                })
            }
        }
    }
}

fn create_mount_point(path: &Path, is_directory: bool) -> Result<()> {
    if is_directory {
        return create_directory(path);
    }
    if !path.exists() {
        path.parent().map_or(Ok(()), create_directory)?;
        File::create(path).with_context(|| format!("create {}", path.display()))?;
    }
    Ok(())
}

fn create_link(link: &Path, target: &Path) -> Result<()> {
    match symlink(target, link) {
        Err(error) if error.kind() != std::io::ErrorKind::AlreadyExists => {
            Err(error).with_context(|| format!("create the link {}", link.display()))
        }
        _ => Ok(()),
    }
}

fn set_mode(path: &Path, mode: u32) -> Result<()> {
    fs::set_permissions(path, Permissions::from_mode(mode))
        .with_context(|| format!("set the mode of {}", path.display()))
}
