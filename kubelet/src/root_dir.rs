//! Bind-mounts the kubelet's root directory at its conventional path.
//!
//! Manifests of CSI drivers and many other DaemonSets refer to `/var/lib/kubelet`. The kubelet's files are stored with the node's
//! other data and are also mounted there, and the kubelet uses that path for them.

use std::{
    fs, io,
    os::unix::fs::MetadataExt,
    path::{Path, PathBuf},
};

use nix::mount::{MsFlags, mount};

/// As `--root-dir` of Kubernetes' kubelet.
pub const PLACE: &str = "/var/lib/kubelet";

/// Shows a folder where others expect the kubelet's; the path by which it is to be called. That is its own where the place
/// is taken, or cannot be made.
#[must_use]
pub fn mount_at_default_path(folder: &Path) -> PathBuf {
    match bind(folder, Path::new(PLACE)) {
        Ok(()) => PLACE.into(),
        Err(error) => {
            tracing::warn!(
                %error, directory = %folder.display(),
                "cannot mount the kubelet's directory at {PLACE}; configure CSI drivers with its real path"
            );
            folder.to_owned()
        }
    }
}

fn bind(folder: &Path, place: &Path) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    fs::create_dir_all(place)?;
    let identity = |path: &Path| fs::metadata(path).map(|metadata| (metadata.dev(), metadata.ino()));
    let nothing = None::<&str>;
    if identity(folder)? != identity(place)? {
        if fs::read_dir(place)?.next().is_some() {
            return Err(io::Error::other("the mount point is not empty"));
        }
        mount(Some(folder), place, nothing, MsFlags::MS_BIND | MsFlags::MS_REC, nothing)?;
        // What is mounted there is not to be seen a second time where the folder lies. Only now: drivers that run share these
        // mounts with the node, and what they mount after a restart of the kubelet must still arrive.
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
    fn the_folder_is_seen_where_it_is_expected_unless_somebody_is_there() {
        // The thread's own mounts, which end with it.
        let tried = std::thread::spawn(|| {
            unshare(CloneFlags::CLONE_NEWNS).unwrap();
            mount(None::<&str>, "/", None::<&str>, MsFlags::MS_PRIVATE | MsFlags::MS_REC, None::<&str>).unwrap();
            let root = tempfile::tempdir().unwrap();
            let [folder, place] = ["folder", "place"].map(|name| root.path().join(name));
            bind(&folder, &place).unwrap();
            fs::write(folder.join("file"), "").unwrap();
            assert!(place.join("file").exists());
            // A driver's container sees the place, and goes on while the kubelet starts again.
            let driver = root.path().join("driver");
            fs::create_dir_all(place.join("volume")).unwrap();
            fs::create_dir(&driver).unwrap();
            mount(Some(&place), &driver, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
            bind(&folder, &place).unwrap();
            mount(Some("tmpfs"), &driver.join("volume"), Some("tmpfs"), MsFlags::empty(), None::<&str>).unwrap();
            fs::write(driver.join("volume/file"), "").unwrap();
            assert!(place.join("volume/file").exists(), "what a driver mounts does not arrive");
            nix::mount::umount(&driver.join("volume")).unwrap();
            nix::mount::umount(&driver).unwrap();
            let taken = bind(&root.path().join("other"), &place).unwrap_err();
            assert_eq!(taken.to_string(), "the mount point is not empty");
            nix::mount::umount(&place).unwrap();
        });
        tried.join().unwrap();
    }
}
