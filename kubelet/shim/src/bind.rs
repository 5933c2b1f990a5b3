//! Filesystem setup that libcontainer does not do. libcontainer runs it as a hook after all other
//! mounts.
//!
//! libcontainer creates files in a container's /dev, which must not happen in the host's /dev; it
//! does not set propagation on individual mounts; and it does not create the working directory.

use std::{
    fs::File,
    os::fd::{AsRawFd, OwnedFd},
    path::{Component, Path, PathBuf},
};

use anyhow::{Context, bail};
use nix::{
    errno::Errno,
    fcntl::{OFlag, OpenHow, ResolveFlag, openat2},
    mount::{MsFlags, mount},
    sys::stat::{Mode, mkdirat},
};

/// Bind-mounts a directory. `arguments` are the source, the target and the mount propagation.
pub fn bind_mount(arguments: &[String]) -> anyhow::Result<()> {
    let [source, target, propagation] = arguments else {
        bail!("usage: kontiki-shim --bind SOURCE TARGET PROPAGATION")
    };
    let none = None::<&str>;
    mount(
        Some(Path::new(source)),
        Path::new(target),
        none,
        MsFlags::MS_BIND | MsFlags::MS_REC,
        none,
    )
    .with_context(|| format!("bind {source} to {target}"))?;
    set_propagation(Path::new(target), propagation)
}

/// Sets the propagation of a container's mount. `arguments` are the container's root, the path
/// inside it, and the propagation. Symbolic links resolve within the root.
pub fn propagate(arguments: &[String]) -> anyhow::Result<()> {
    let [root, path, propagation] = arguments else {
        bail!("usage: kontiki-shim --propagate ROOT PATH PROPAGATION")
    };
    let target = open_in_root(Path::new(root), path).with_context(|| format!("find {path}"))?;
    set_propagation(&fd_path(&target), propagation).with_context(|| path.clone())
}

/// Creates a directory and its missing parents in a container, including in its volumes.
/// `arguments` are the container's root and the path inside it.
pub fn create_directory(arguments: &[String]) -> anyhow::Result<()> {
    let [root, path] = arguments else { bail!("usage: kontiki-shim --make-folder ROOT PATH") };
    let root = Path::new(root);
    if open_in_root(root, path).is_ok() {
        return Ok(());
    }
    let mut parent = PathBuf::from("/");
    for part in Path::new(path).components() {
        if let Component::Normal(name) = part {
            match mkdirat(open_in_root(root, &parent)?, name, Mode::from_bits_truncate(0o755)) {
                Ok(()) | Err(Errno::EEXIST) => {}
                Err(errno) => return Err(errno).with_context(|| format!("mkdir {path}")),
            }
        }
        parent.push(part);
    }
    open_in_root(root, &parent).map(drop).with_context(|| format!("mkdir {path}"))
}

/// Opens `path`, resolving it as if `root` were the root directory.
fn open_in_root(root: &Path, path: impl AsRef<Path>) -> anyhow::Result<OwnedFd> {
    let how = OpenHow::new()
        .flags(OFlag::O_PATH | OFlag::O_CLOEXEC)
        .resolve(ResolveFlag::RESOLVE_IN_ROOT);
    Ok(openat2(&File::open(root)?, path.as_ref(), how)?)
}

fn fd_path(file: &OwnedFd) -> PathBuf {
    PathBuf::from(format!("/proc/self/fd/{}", file.as_raw_fd()))
}

fn set_propagation(target: &Path, propagation: &str) -> anyhow::Result<()> {
    let flag = match propagation {
        "rshared" => MsFlags::MS_SHARED,
        "rslave" => MsFlags::MS_SLAVE,
        _ => MsFlags::MS_PRIVATE,
    };
    let none = None::<&str>;
    mount(none, target, none, flag | MsFlags::MS_REC, none)
        .with_context(|| format!("make {} {propagation}", target.display()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn symlinks_resolve_within_the_container_root() {
        let root = tempfile::tempdir().unwrap();
        let root = root.path().canonicalize().unwrap();
        fs::create_dir_all(root.join("run/secrets")).unwrap();
        fs::create_dir(root.join("var")).unwrap();
        symlink("/run", root.join("var/run")).unwrap();
        let target = open_in_root(&root, "/var/run/secrets").unwrap();
        assert_eq!(fs::read_link(fd_path(&target)).unwrap(), root.join("run/secrets"));
    }

    #[test]
    fn missing_directory_is_created_within_the_root() {
        let resolved_path = tempfile::tempdir().unwrap();
        let root = resolved_path.path().join("root");
        fs::create_dir_all(root.join("volume")).unwrap();
        symlink("/volume", root.join("work")).unwrap();
        symlink("/none", root.join("broken")).unwrap();
        let create = |path: &str| create_directory(&[root.display().to_string(), path.to_owned()]);
        for (path, target) in
            [("/work/a/b", "volume/a/b"), ("/../x", "x"), ("/work", "volume"), ("/new/../y", "y")]
        {
            create(path).unwrap();
            assert!(root.join(target).is_dir(), "{path}");
        }
        assert!(create("/broken/a").is_err());
        assert_eq!(
            fs::read_dir(resolved_path.path()).unwrap().count(),
            1,
            "an entry was created outside the root"
        );
    }
}
