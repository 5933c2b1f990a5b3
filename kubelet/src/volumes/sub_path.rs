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
pub const FOLDER: &str = "volume-subpaths";

/// Bind-mounts a subPath of a volume at `at`, replacing any previous mount. Missing directories are
/// created with the volume's mode.
pub fn mount_sub_path(volume: &Path, part: &str, at: &Path) -> Result<()> {
    let wanted = Path::new(part);
    if wanted.is_absolute() {
        bail!("subPath {part:?} must be a relative path");
    }
    if wanted.components().any(|component| component == Component::ParentDir) {
        bail!("subPath {part:?} must not contain '..'");
    }
    open(volume, wanted).and_then(|found| bind(&found, at)).map_err(|error| {
        // Keep the cause out of the message, since it could reveal host paths to the pod's owner.
        tracing::debug!(
            volume = %volume.display(),
            sub_path = part,
            %error,
            "cannot mount a subPath",
        );
        anyhow!(
            "failed to prepare subPath {part:?}: it cannot be created, or resolves outside the \
             volume"
        )
    })
}

fn open(volume: &Path, part: &Path) -> io::Result<OwnedFd> {
    let whole = volume.canonicalize()?;
    let flags = OFlags::PATH | OFlags::CLOEXEC;
    let root =
        openat2(CWD, &whole, flags | OFlags::DIRECTORY, Mode::empty(), ResolveFlags::empty())?;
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
    let mut at = PathBuf::from(".");
    for name in part.components().filter(|component| matches!(component, Component::Normal(_))) {
        let directory = inside(&at)?;
        match mkdirat(&directory, name.as_os_str(), mode) {
            Err(rustix::io::Errno::EXIST) => {}
            made => {
                made?;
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
        let real = whole.join(&at).join(name).canonicalize()?;
        at = Path::new(".").join(real.strip_prefix(&whole).map_err(io::Error::other)?);
    }
    Ok(inside(&at)?)
}

fn bind(found: &OwnedFd, at: &Path) -> io::Result<()> {
    remove_mount_point(at)?;
    at.parent().map_or(Ok(()), fs::create_dir_all)?;
    if FileType::from_raw_mode(fstat(found)?.st_mode) == FileType::Directory {
        fs::create_dir(at)?;
    } else {
        File::create_new(at)?;
    }
    let flags = OpenTreeFlags::OPEN_TREE_CLONE
        | OpenTreeFlags::OPEN_TREE_CLOEXEC
        | OpenTreeFlags::AT_EMPTY_PATH
        | OpenTreeFlags::AT_RECURSIVE;
    let tree = open_tree(found, "", flags)?;
    Ok(move_mount(tree, "", CWD, at, MoveMountFlags::MOVE_MOUNT_F_EMPTY_PATH)?)
}

/// Removes a previous container's mount at `at`. A container that is still running keeps its own
/// mount.
fn remove_mount_point(at: &Path) -> io::Result<()> {
    loop {
        match unmount(at) {
            Ok(()) => {}
            Err(Errno::EINVAL | Errno::ENOENT) => break,
            Err(error) => return Err(error.into()),
        }
    }
    let removed = if at.is_dir() { fs::remove_dir(at) } else { fs::remove_file(at) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        done => done,
    }
}

/// Lazily unmounts a subPath mount.
pub fn unmount(at: &Path) -> nix::Result<()> {
    // Make the mount private first, or unmounting its submounts would propagate to the volume.
    let _ =
        mount(None::<&str>, at, None::<&str>, MsFlags::MS_PRIVATE | MsFlags::MS_REC, None::<&str>);
    umount2(at, MntFlags::MNT_DETACH)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::os::unix::fs::{PermissionsExt, symlink};

    use super::*;

    /// The path of an open descriptor.
    fn place(found: &OwnedFd) -> PathBuf {
        use std::os::fd::AsRawFd;
        fs::read_link(format!("/proc/self/fd/{}", found.as_raw_fd())).unwrap()
    }

    #[test]
    fn sub_path_cannot_escape_volume() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("v");
        fs::create_dir(&volume).unwrap();
        fs::set_permissions(&volume, fs::Permissions::from_mode(0o1777)).unwrap();
        let open = |part: &str| open(&volume, Path::new(part)).map(|found| place(&found));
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
        for (part, end) in
            [("in/b", "v/a/b"), ("whole/file", "v/a/file"), (".", "v"), ("in/new", "v/a/new")]
        {
            assert!(open(part).unwrap().ends_with(end), "{part}");
        }
        for part in ["out", "out/tmp", "beside", "beside/x", "none", "a/file/x"] {
            assert!(open(part).is_err(), "{part}");
        }
        assert!(!directory.path().join("beside/x").exists());
        for part in ["../x", "/etc", "a/../../x"] {
            assert!(mount_sub_path(&volume, part, &directory.path().join("at")).is_err(), "{part}");
        }
    }

    #[test]
    #[ignore = "needs root"]
    fn sub_path_mount_is_unaffected_by_symlink_swap() {
        let directory = tempfile::tempdir().unwrap();
        let volume = directory.path().join("v");
        let at = directory.path().join(FOLDER).join("v/c/0");
        fs::create_dir_all(volume.join("part")).unwrap();
        fs::write(volume.join("part/own"), "own").unwrap();
        fs::write(volume.join("file"), "a file").unwrap();
        mount_sub_path(&volume, "part", &at).unwrap();
        fs::rename(volume.join("part"), volume.join("before")).unwrap();
        symlink("/", volume.join("part")).unwrap();
        assert_eq!(fs::read_to_string(at.join("own")).unwrap(), "own");
        // On a container restart the mount is replaced, and the previously mounted files stay
        // intact.
        mount_sub_path(&volume, "file", &at).unwrap();
        assert_eq!(fs::read_to_string(&at).unwrap(), "a file");
        super::super::remove(&directory.path().join(FOLDER)).unwrap();
        assert!(!directory.path().join(FOLDER).exists() && volume.join("before/own").exists());
    }
}
