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

fn bind(directory: &Path, mount_point: &Path) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    fs::create_dir_all(mount_point)?;
    let identity =
        |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    let none = None::<&str>;
    if identity(directory)? != identity(mount_point)? {
        if fs::read_dir(mount_point)?.next().is_some() {
            return Err(io::Error::other("the mount point is not empty"));
        }
        mount(Some(directory), mount_point, none, MsFlags::MS_BIND | MsFlags::MS_REC, none)?;
        // Keep submounts from propagating back to the source directory. Do this only on the first
        // mount: running drivers share this mount with the node, and their mounts must still
        // propagate after a kubelet restart.
        mount(none, mount_point, none, MsFlags::MS_PRIVATE | MsFlags::MS_REC, none)?;
    }
    mount(none, mount_point, none, MsFlags::MS_SHARED | MsFlags::MS_REC, none)?;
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
        let thread = std::thread::spawn(|| {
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
            let [directory, mount_point] = ["folder", "place"].map(|name| root.path().join(name));
            bind(&directory, &mount_point).unwrap();
            fs::write(directory.join("file"), "").unwrap();
            assert!(mount_point.join("file").exists());
            // A driver's container mounts the directory and keeps running across a kubelet restart.
            let driver = root.path().join("driver");
            fs::create_dir_all(mount_point.join("volume")).unwrap();
            fs::create_dir(&driver).unwrap();
            mount(Some(&mount_point), &driver, None::<&str>, MsFlags::MS_BIND, None::<&str>)
                .unwrap();
            bind(&directory, &mount_point).unwrap();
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
                mount_point.join("volume/file").exists(),
                "the driver's mount did not propagate to the node"
            );
            nix::mount::umount(&driver.join("volume")).unwrap();
            nix::mount::umount(&driver).unwrap();
            let error = bind(&root.path().join("other"), &mount_point).unwrap_err();
            assert_eq!(error.to_string(), "the mount point is not empty");
            nix::mount::umount(&mount_point).unwrap();
        });
        thread.join().unwrap();
    }
}
