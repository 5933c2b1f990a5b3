//! Mounts the root file system of a plain process: one overlay for each of the node's mounts.
//!
//! Writes and new mount points go to the container's writable layer, so the node's files never
//! change. Hidden paths are whiteouts in that layer, which the container cannot undo. A host socket
//! or FIFO opened through an overlay is not connected to its peer. Users of the node can change the
//! lower layers at any time, so this module opens paths in them without following symbolic links.

use std::{
    fs::{self, File, Permissions},
    io,
    os::{
        fd::AsRawFd,
        unix::fs::{MetadataExt, PermissionsExt, chown},
    },
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use nix::mount::{MsFlags, mount};
use rustix::{
    fs::{
        AtFlags, CWD, FileType, Gid, Mode, OFlags, ResolveFlags, Uid, chownat, fchmod, mkdirat,
        mknodat, openat, openat2,
    },
    io::Errno,
};

use super::layout::{self, Layer};
use crate::{
    images::tree,
    mount_table,
    runtime::{ContainerConfig, embedded::rootfs},
};

/// Kernel file systems, which the container mounts for itself.
const KERNEL_DIRECTORIES: [&str; 3] = ["/dev", "/proc", "/sys"];
/// The directory that holds the node's sockets. It is replaced by an empty directory in the
/// container.
const RUN: &str = "/run";
/// Replaced by empty, world-writable directories in the container.
const TEMPORARY_DIRECTORIES: [&str; 2] = ["/tmp", "/var/tmp"];
const NONE: Option<&str> = None;

/// The root file system of one container.
pub struct Root<'a> {
    /// The mount point.
    pub path: &'a Path,
    /// The container's writable layer.
    pub writable: &'a Path,
    /// The host UID of the container's root user.
    pub owner: u32,
}

#[derive(Clone, Copy)]
enum Kind {
    /// A directory with this mode.
    Directory(u32),
    File,
}

impl Kind {
    fn with_default_mode(is_directory: bool) -> Self {
        if is_directory { Self::Directory(0o755) } else { Self::File }
    }
}

impl Root<'_> {
    /// Mounts the node's file system without the `hidden` paths. After an error the caller must
    /// unmount everything below the root.
    pub fn mount(&self, hidden: &[PathBuf], config: &ContainerConfig) -> Result<()> {
        let layers = plan(hidden)?;
        let (top, below) =
            layers.split_first().filter(|(top, _)| top.point.parent().is_none()).context(
                "the node's root directory cannot be a layer: it is hidden, or not the mount \
                 point of a supported file system",
            )?;
        self.mount_overlay(0, top, &open(&top.point)?, self.path)
            .context("mount an overlay of the node's root directory")?;
        let mut overlays = Vec::new();
        for (index, layer) in below.iter().enumerate() {
            if self
                .mount_layer(index + 1, layer)
                .with_context(|| format!("mount the node's {}", layer.point.display()))?
            {
                overlays.push(layer);
            }
        }
        self.create_mount_points(config)?;
        // libcontainer makes only the topmost mount read-only.
        if config.read_only_root_filesystem {
            overlays.into_iter().try_for_each(|layer| self.make_read_only(layer))?;
        }
        Ok(())
    }

    /// Mounts a layer. Returns `true` if it was mounted as an overlay, and `false` if it was
    /// bind-mounted read-only or skipped.
    fn mount_layer(&self, index: usize, layer: &Layer) -> Result<bool> {
        let skip = |error: anyhow::Error| {
            tracing::warn!(
                mount = %layer.point.display(),
                error = format!("{error:#}"),
                "plain processes lack a mount",
            );
            Ok(false)
        };
        let source = match open(&layer.point) {
            Ok(source) => source,
            Err(error) => return skip(error),
        };
        let file_type = source.metadata()?.file_type();
        if !file_type.is_dir() && !file_type.is_file() {
            return Ok(false);
        }
        let target = self.create(&layer.point, Kind::with_default_mode(file_type.is_dir()))?;
        if file_type.is_dir() {
            match self.mount_overlay(index, layer, &source, &fd_path(&target)) {
                Ok(()) => return Ok(true),
                // A bind mount would show the hidden paths.
                Err(error) if !layer.hidden.is_empty() => return skip(error),
                // overlayfs refuses some file systems, such as FAT, and stacks at most two deep.
                Err(error) => {
                    tracing::debug!(
                        mount = %layer.point.display(),
                        error = format!("{error:#}"),
                        "using a bind mount",
                    );
                }
            }
        }
        mount(Some(&fd_path(&source)), &fd_path(&target), NONE, MsFlags::MS_BIND, NONE)
            .context("bind-mount it")?;
        // Make the bind mount private, so that mounts below it do not propagate to the node.
        let bound = self.open(&layer.point)?;
        mount(NONE, &fd_path(&bound), NONE, MsFlags::MS_PRIVATE, NONE)
            .context("make it private")?;
        self.make_read_only(layer).map(|()| false)
    }

    fn mount_overlay(
        &self,
        index: usize,
        layer: &Layer,
        source: &File,
        target: &Path,
    ) -> Result<()> {
        // Everything below `upper` counts as the container's ephemeral storage.
        let [upper, work] =
            ["upper", "work"].map(|name| self.writable.join(name).join(index.to_string()));
        for directory in [&upper, &work] {
            fs::create_dir_all(directory).map_err(tree::with_path(directory))?;
        }
        copy_attributes(&source.metadata()?, &upper)?;
        let lower = fd_path(source);
        for path in &layer.hidden {
            white_out(&lower, &upper, path)
                .with_context(|| format!("hide {}", layer.point.join(path).display()))?;
        }
        rootfs::mount_layers(
            [&lower].into_iter(),
            &[("upperdir", &upper), ("workdir", &work)],
            target,
            inherited_flags(layer),
        )
    }

    fn make_read_only(&self, layer: &Layer) -> Result<()> {
        let flags =
            MsFlags::MS_REMOUNT | MsFlags::MS_BIND | MsFlags::MS_RDONLY | inherited_flags(layer);
        let mounted = self.open(&layer.point)?;
        mount(NONE, &fd_path(&mounted), NONE, flags, NONE)
            .with_context(|| format!("make {} read-only", layer.point.display()))
    }

    /// Creates the mount points in advance. libcontainer cannot create them in a read-only layer
    /// or, for a pod with a user namespace, in directories owned by host users.
    fn create_mount_points(&self, config: &ContainerConfig) -> Result<()> {
        let directories = KERNEL_DIRECTORIES.into_iter().chain([RUN]).map(|path| (path, 0o755));
        for (path, mode) in directories.chain(TEMPORARY_DIRECTORIES.map(|path| (path, 0o1777))) {
            self.create(Path::new(path), Kind::Directory(mode))?;
        }
        let volumes = || config.mounts.iter().map(|mount| mount.container_path.as_path());
        let is_covered = |path: &Path| {
            volumes()
                .chain(KERNEL_DIRECTORIES.map(Path::new))
                .any(|outer| outer != path && path.starts_with(outer))
        };
        let working_dir = Path::new("/").join(&config.working_dir);
        let points = config.mounts.iter().map(|mount| {
            (&mount.container_path, Kind::with_default_mode(mount.host_path.is_dir()))
        });
        for (path, kind) in points
            .chain([(&working_dir, Kind::with_default_mode(true))])
            .filter(|(path, _)| !is_covered(path))
        {
            self.create(path, kind)?;
        }
        Ok(())
    }

    /// Opens a path in the container's root. Fails if the path contains a symbolic link.
    fn open(&self, path: &Path) -> Result<File> {
        open_below(&File::open(self.path)?, path)
    }

    /// Opens a path as the container would, after creating it and its parents where they are
    /// missing.
    fn create(&self, path: &Path, kind: Kind) -> Result<File> {
        let create = || -> Result<File> {
            let resolved = tree::resolve(self.path, path)?;
            let mut current = File::open(self.path)?;
            let mut names = resolved.iter().peekable();
            while let Some(name) = names.next() {
                let kind =
                    if names.peek().is_some() { Kind::with_default_mode(true) } else { kind };
                match self.create_entry(&current, Path::new(name), kind) {
                    Ok(()) | Err(Errno::EXIST) => current = open_below(&current, Path::new(name))?,
                    Err(errno) => return Err(errno.into()),
                }
            }
            Ok(current)
        };
        create().with_context(|| format!("create {} in the container", path.display()))
    }

    fn create_entry(&self, parent: &File, name: &Path, kind: Kind) -> Result<(), Errno> {
        let flags = OFlags::NOFOLLOW | OFlags::CLOEXEC;
        let (created, mode) = match kind {
            Kind::Directory(mode) => {
                mkdirat(parent, name, Mode::RWXU)?;
                (openat(parent, name, flags | OFlags::DIRECTORY, Mode::empty())?, mode)
            }
            Kind::File => {
                (openat(parent, name, flags | OFlags::CREATE | OFlags::EXCL, Mode::RUSR)?, 0o644)
            }
        };
        chownat(
            &created,
            "",
            Some(Uid::from_raw(self.owner)),
            Some(Gid::from_raw(self.owner)),
            AtFlags::EMPTY_PATH,
        )?;
        fchmod(&created, Mode::from_raw_mode(mode))
    }
}

/// Plans the layers from the node's current mounts.
fn plan(hidden: &[PathBuf]) -> Result<Vec<Layer>> {
    let resolve = |path: &Path| -> Result<PathBuf> {
        let resolved = tree::resolve(Path::new("/"), &std::path::absolute(path)?)?;
        ensure!(
            resolved != Path::new(""),
            "cannot hide {}: it is the root directory",
            path.display()
        );
        Ok(Path::new("/").join(resolved))
    };
    let hidden = hidden
        .iter()
        .map(PathBuf::as_path)
        .chain(KERNEL_DIRECTORIES.map(Path::new))
        .chain([Path::new(RUN)]);
    let hidden = hidden.map(resolve).collect::<Result<Vec<_>>>()?;
    let replaced = TEMPORARY_DIRECTORIES
        .map(Path::new)
        .into_iter()
        .map(resolve)
        .collect::<Result<Vec<_>>>()?;
    Ok(layout::plan(&mount_table::read()?, &hidden, &replaced))
}

/// Opens a host path. Fails if the path contains a symbolic link.
fn open(path: &Path) -> Result<File> {
    open_below(&File::open("/")?, path)
}

fn open_below(directory: &File, path: &Path) -> Result<File> {
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let resolve = ResolveFlags::NO_SYMLINKS;
    let opened =
        openat2(directory, Path::new(".").join(tree::clean(path)), flags, Mode::empty(), resolve);
    Ok(opened.with_context(|| format!("open {}", path.display()))?.into())
}

/// Returns the `/proc/self/fd` path of an open file, for system calls that do not accept a
/// descriptor.
fn fd_path(file: &File) -> PathBuf {
    format!("/proc/self/fd/{}", file.as_raw_fd()).into()
}

/// The flags of the node's mount that also apply in the container.
fn inherited_flags(layer: &Layer) -> MsFlags {
    let flag = |option: &str| match option {
        "nodev" => MsFlags::MS_NODEV,
        "noexec" => MsFlags::MS_NOEXEC,
        "nosuid" => MsFlags::MS_NOSUID,
        _ => MsFlags::empty(),
    };
    layer.options.split(',').map(flag).collect()
}

/// Copies owner and mode, because an upper directory's attributes override those of the lower one.
fn copy_attributes(lower: &fs::Metadata, upper: &Path) -> io::Result<()> {
    chown(upper, Some(lower.uid()), Some(lower.gid()))?;
    fs::set_permissions(upper, Permissions::from_mode(lower.mode() & 0o7777))
}

/// Creates a whiteout for `path`, or for the first of its parents that does not exist yet.
fn white_out(lower: &Path, upper: &Path, path: &Path) -> io::Result<()> {
    let mut prefix = PathBuf::new();
    for name in path {
        prefix.push(name);
        let entry = upper.join(&prefix);
        if let Ok(existing) = entry.symlink_metadata() {
            if tree::is_whiteout(&existing) {
                return Ok(());
            }
            if prefix != path {
                continue;
            }
        }
        match lower.join(&prefix).symlink_metadata() {
            Ok(parent) if prefix != path && parent.is_dir() => {
                fs::create_dir(&entry)?;
                copy_attributes(&parent, &entry)?;
            }
            _ => return Ok(mknodat(CWD, &entry, FileType::CharacterDevice, Mode::empty(), 0)?),
        }
    }
    Ok(())
}
