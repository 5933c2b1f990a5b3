//! Protects the shim's executable from containers.
//!
//! A container's process starts out as the shim. A container can therefore execute the shim as
//! `/proc/self/exe`, and the container's root user owns that file. Because the shim starts every
//! pod on the node, it is run through a read-only mount.

use std::{
    fs::{self, File},
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
};

use anyhow::Context;
use nix::{
    mount::{MsFlags, mount},
    sys::statvfs::{FsFlags, statvfs},
};

/// Bind-mounts `program` read-only in `directory` and returns its path there. Keeps a mount left by
/// a previous kubelet process.
pub fn mount_read_only(program: &Path, directory: &Path) -> anyhow::Result<PathBuf> {
    let target = directory.join(program.file_name().context("the shim's path has no file name")?);
    if is_read_only(&target) {
        return Ok(target);
    }
    fs::create_dir_all(directory)?;
    // The root user of a pod's user namespace must also be able to execute the shim.
    fs::set_permissions(directory, fs::Permissions::from_mode(0o755))?;
    // Do not truncate an existing file: if the kubelet crashed before the read-only remount, it is
    // the executable itself.
    if !target.try_exists()? {
        File::create(&target)?;
    }
    let nothing = None::<&str>;
    mount(Some(program), &target, nothing, MsFlags::MS_BIND, nothing)?;
    let flags = MsFlags::MS_RDONLY | MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    mount(nothing, &target, nothing, MsFlags::MS_BIND | MsFlags::MS_REMOUNT | flags, nothing)?;
    Ok(target)
}

fn is_read_only(target: &Path) -> bool {
    statvfs(target).is_ok_and(|stat| stat.flags().contains(FsFlags::ST_RDONLY))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use nix::mount::{MntFlags, umount2};

    use super::*;

    #[test]
    #[ignore = "needs root"]
    fn shim_executable_cannot_be_modified_through_its_mount() {
        let stat = tempfile::tempdir().unwrap();
        let program = stat.path().join("shim");
        fs::copy("/bin/true", &program).unwrap();
        let protected = mount_read_only(&program, &stat.path().join("shown")).unwrap();
        assert_eq!(mount_read_only(&program, &stat.path().join("shown")).unwrap(), protected);
        assert!(std::process::Command::new(&protected).status().unwrap().success());
        assert!(
            fs::set_permissions(&protected, fs::Permissions::from_mode(0o0)).is_err()
                && fs::write(&protected, "").is_err()
        );
        umount2(&protected, MntFlags::MNT_DETACH).unwrap();
        assert_eq!(
            fs::metadata(&protected).unwrap().len(),
            0,
            "one unmount must remove the only bind mount"
        );
    }

    #[test]
    #[ignore = "needs root"]
    fn interrupted_mount_does_not_truncate_shim_executable() {
        let stat = tempfile::tempdir().unwrap();
        let program = stat.path().join("shim");
        let directory = stat.path().join("shown");
        let target = directory.join("shim");
        fs::write(&program, "program").unwrap();
        fs::create_dir(&directory).unwrap();
        File::create(&target).unwrap();
        mount(Some(&program), &target, None::<&str>, MsFlags::MS_BIND, None::<&str>).unwrap();
        assert_eq!(fs::read(mount_read_only(&program, &directory).unwrap()).unwrap(), b"program");
        for _ in 0..2 {
            umount2(&target, MntFlags::MNT_DETACH).unwrap();
        }
    }
}
