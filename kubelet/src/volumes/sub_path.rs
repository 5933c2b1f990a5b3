//! `subPath` mounts.
//!
//! Invariant: a container gets a path inside the volume, whatever symbolic links the volume
//! contains and however they change concurrently. The resolved path is held by file descriptor and
//! bind-mounted at a location that no container can reach, and the runtime receives that location.

use std::{
    fs::{self, File},
    io,
    os::fd::OwnedFd,
    path::{Component, Path, PathBuf},
};

use anyhow::{Result, anyhow, bail};
use nix::{
    errno::Errno,
    mount::{MntFlags, MsFlags, mount, umount2},
};
use rustix::{
    fs::{CWD, FileType, Mode, OFlags, ResolveFlags, fchmod, fstat, mkdirat, openat2},
    mount::{MoveMountFlags, OpenTreeFlags, move_mount, open_tree},
};

/// The pod's subdirectory for subPath bind mounts, named as in Kubernetes.
pub const DIRECTORY: &str = "volume-subpaths";

/// Bind-mounts a subPath of a volume at `target`, replacing any previous mount. Missing directories
/// are created with the volume's mode.
pub fn mount_sub_path(volume: &Path, requested: &str, target: &Path) -> Result<()> {
    let relative = Path::new(requested);
    if relative.is_absolute() {
        bail!("subPath {requested:?} must be a relative path");
    }
    if relative.components().any(|component| component == Component::ParentDir) {
        bail!("subPath {requested:?} must not contain '..'");
    }
    open(volume, relative).and_then(|source| bind(&source, target)).map_err(|error| {
        // Keep the cause out of the message, since it could reveal host paths to the pod's owner.
        tracing::debug!(
            volume = %volume.display(),
            sub_path = requested,
            %error,
            "cannot mount a subPath",
        );
        anyhow!(
            "failed to prepare subPath {requested:?}: it cannot be created, or resolves outside \
             the volume"
        )
    })
}

fn open(volume: &Path, sub_path: &Path) -> io::Result<OwnedFd> {
    let volume_root = volume.canonicalize()?;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root = openat2(
        CWD,
        &volume_root,
        flags | OFlags::DIRECTORY,
        Mode::empty(),
        ResolveFlags::empty(),
    )?;
    let inside = |path: &Path| {
        openat2(
            &root,
            path,
            flags,
            Mode::empty(),
            ResolveFlags::BENEATH | ResolveFlags::NO_MAGICLINKS,
        )
    };
    let mode = Mode::from_raw_mode(fstat(&root)?.st_mode & 0o7777);
    let mut resolved = PathBuf::from(".");
    for name in sub_path.components().filter(|component| matches!(component, Component::Normal(_)))
    {
        let directory = inside(&resolved)?;
        match mkdirat(&directory, name.as_os_str(), mode) {
            Err(rustix::io::Errno::EXIST) => {}
            created => {
                created?;
                let flags = OFlags::RDONLY | OFlags::DIRECTORY | OFlags::NOFOLLOW | OFlags::CLOEXEC;
                fchmod(
                    openat2(
                        &directory,
                        name.as_os_str(),
                        flags,
                        Mode::empty(),
                        ResolveFlags::empty(),
                    )?,
                    mode,
                )?;
            }
        }
        // Resolve symlinks, including absolute ones. If they change afterwards, `RESOLVE_BENEATH`
        // still confines the path to the volume.
        let real = volume_root.join(&resolved).join(name).canonicalize()?;
        resolved = Path::new(".").join(real.strip_prefix(&volume_root).map_err(io::Error::other)?);
    }
    Ok(inside(&resolved)?)
}

fn bind(source: &OwnedFd, target: &Path) -> io::Result<()> {
    remove_mount_point(target)?;
    target.parent().map_or(Ok(()), fs::create_dir_all)?;
    if FileType::from_raw_mode(fstat(source)?.st_mode) == FileType::Directory {
        fs::create_dir(target)?;
    } else {
        File::create_new(target)?;
    }
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH
        | OpenTreeFlags::AT_RECURSIVE;
    let tree = open_tree(source, "", flags)?;
    Ok(move_mount(tree, "", CWD, target, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Removes a previous container's mount at `target`. A container that is still running keeps its
/// own mount.
fn remove_mount_point(target: &Path) -> io::Result<()> {
    loop {
        match unmount(target) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => break,
            Err(error) => return Err(error.into()),
        }
    }
    let removed = if target.is_dir() { fs::remove_dir(target) } else { fs::remove_file(target) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        result => result,
    }
}

/// Lazily unmounts a subPath mount.
pub fn unmount(target: &Path) -> nix::Result<()> {
    // Make the mount private first, or unmounting its submounts would propagate to the volume.
    let _ = mount(
        None::<&str>,
        target,
        None::<&str>,
        MsFlags::MS_PRIVATE | MsFlags::MS_REC,
        None::<&str>,
    );
    umount2(target, MntFlags::MNT_DETACH)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    /// The path of an open descriptor.
    fn opened_path(source: &OwnedFd) -> PathBuf {
        use std::os::fd::AsRawFd;
        fs::read_link(format!("/proc/self/fd/{}", source.as_raw_fd())).unwrap()
    }

    #[test]
    fn sub_path_cannot_escape_volume() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("v");
        fs::create_dir(&volume).unwrap();
        fs::set_permissions(&volume, fs::Permissions::from_mode(0o1777)).unwrap();
        let open =
            |sub_path: &str| open(&volume, Path::new(sub_path)).map(|source| opened_path(&source));
        assert!(open("a/b").unwrap().ends_with("v/a/b"));
        assert_eq!(volume.join("a/b").metadata().unwrap().permissions().mode() & 0o7777, 0o1777);
        fs::write(volume.join("a/file"), "").unwrap();
        fs::create_dir(directory.path().join("beside")).unwrap();
        for (link, to) in
            [("out", "/"), ("beside", "../beside"), ("in", "a/../a"), ("none", "gone")]
        {
            symlink(to, volume.join(link)).unwrap();
        }
        symlink(volume.join("a"), volume.join("whole")).unwrap();
        for (sub_path, end) in
            [("in/b", "v/a/b"), ("whole/file", "v/a/file"), (".", "v"), ("in/new", "v/a/new")]
        {
            assert!(open(sub_path).unwrap().ends_with(end), "{sub_path}");
        }
        for sub_path in ["out", "out/tmp", "beside", "beside/x", "none", "a/file/x"] {
            assert!(open(sub_path).is_err(), "{sub_path}");
        }
        assert!(!directory.path().join("beside/x").exists());
        for sub_path in ["../x", "/etc", "a/../../x"] {
            assert!(
                mount_sub_path(&volume, sub_path, &directory.path().join("at")).is_err(),
                "{sub_path}"
            );
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn sub_path_mount_is_unaffected_by_symlink_swap() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("v");
        let target = directory.path().join(DIRECTORY).join("v/c/0");
        fs::create_dir_all(volume.join("part")).unwrap();
        fs::write(volume.join("part/own"), "own").unwrap();
        fs::write(volume.join("file"), "a file").unwrap();
        mount_sub_path(&volume, "part", &target).unwrap();
        fs::rename(volume.join("part"), volume.join("before")).unwrap();
        symlink("/", volume.join("part")).unwrap();
        assert_eq!(fs::read_to_string(target.join("own")).unwrap(), "own");
        // On a container restart the mount is replaced, and the previously mounted files stay
        // intact.
        mount_sub_path(&volume, "file", &target).unwrap();
        assert_eq!(fs::read_to_string(&target).unwrap(), "a file");
        super::super::remove(&directory.path().join(DIRECTORY)).unwrap();
        assert!(!directory.path().join(DIRECTORY).exists() && volume.join("before/own").exists());
    }
}
