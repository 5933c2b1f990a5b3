//! Bind-mounts the kubelet's root directory at its conventional path.
//!
//! Manifests of CSI drivers and many other DaemonSets refer to `/var/lib/kubelet`. The kubelet's
//! files are stored with the node's other data and are also mounted there, and the kubelet uses
//! that path for them.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use nix::mount::{MsFlags, mount};

/// The default `--root-dir` of Kubernetes' kubelet.
pub const DEFAULT_PATH: &str = "/var/lib/kubelet";

/// Bind-mounts `dir` at `DEFAULT_PATH` and returns the path to use. Falls back to `dir` if the
/// mount point is in use or the mount fails.
#[must_use]
pub fn mount_at_default_path(dir: &Path) -> PathBuf {
    match bind(dir, Path::new(DEFAULT_PATH)) {
        Ok(()) => DEFAULT_PATH.into(),
        Err(error) => {
            tracing::warn!(
                %error,
                directory = %dir.display(),
                "cannot mount the kubelet's directory at {DEFAULT_PATH}; configure CSI drivers \
                 with its real path",
            );
            dir.to_owned()
        }
    }
}

fn bind(directory: &Path, place: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::create_dir_all(place)?;
    let identity =
        |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    let nothing = None::<&str>;
    if identity(directory)? != identity(place)? {
        if fs::read_dir(place)?.next().is_some() {
            return Err(io::Error::other("the mount point is not empty"));
        }
        mount(Some(directory), place, nothing, MsFlags::MS_BIND | MsFlags::MS_REC, nothing)?;
        // Keep submounts from propagating back to the source directory. Do this only on the first
        // mount: running drivers share this mount with the node, and their mounts must still
        // propagate after a kubelet restart.
        mount(nothing, place, nothing, MsFlags::MS_PRIVATE | MsFlags::MS_REC, nothing)?;
    }
    mount(nothing, place, nothing, MsFlags::MS_SHARED | MsFlags::MS_REC, nothing)?;
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use nix::sched::{CloneFlags, unshare};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn directory_is_bind_mounted_unless_mount_point_is_in_use() {
        // A per-thread mount namespace, which is destroyed when the thread exits.
        let tried = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(
                None::<&str>,
                "/",
                None::<&str>,
                MsFlags::MS_PRIVATE | MsFlags::MS_REC,
                None::<&str>,
            )
            .unwrap();
            let root = tempfile::tempdir().unwrap();
            let [directory, place] = ["folder", "place"].map(|name| root.path().join(name));
            bind(&directory, &place).unwrap();
            fs::write(directory.join("file"), "").unwrap();
            assert!(place.join("file").exists());
            // A driver's container mounts the directory and keeps running across a kubelet restart.
            let driver = root.path().join("driver");
            fs::create_dir_all(place.join("volume")).unwrap();
            fs::create_dir(&driver).unwrap();
            mount(Some(&place), &driver, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
            bind(&directory, &place).unwrap();
            mount(
                Some("tmpfs"),
                &driver.join("volume"),
                Some("tmpfs"),
                MsFlags::empty(),
                None::<&str>,
            )
            .unwrap();
            fs::write(driver.join("volume/file"), "").unwrap();
            assert!(
                place.join("volume/file").exists(),
                "the driver's mount did not propagate to the node"
            );
            nix::mount::umount(&driver.join("volume")).unwrap();
            nix::mount::umount(&driver).unwrap();
            let taken = bind(&root.path().join("other"), &place).unwrap_err();
            assert_eq!(taken.to_string(), "the mount point is not empty");
            nix::mount::umount(&place).unwrap();
        });
        tried.join().unwrap();
    }
}
