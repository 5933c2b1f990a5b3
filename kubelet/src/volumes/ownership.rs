//! Applies the pod's `fsGroup` to the files of a volume.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/security-context/#set-the-security-context-for-a-pod>

use std::{
    fs, io,
    os::{
        fd::{AsRawFd, BorrowedFd, OwnedFd},
        unix::fs::{MetadataExt, PermissionsExt},
    },
    path::Path,
};

use k8s_openapi::api::core::v1::Pod;
use rustix::{
    fs::{AtFlags, CWD, FileType, Gid, Mode, OFlags, chownat, fstat, openat},
    io::Errno,
    path::Arg,
};

use crate::walk;

/// Permission bits added in writable and in read-only volumes.
const WRITABLE: u32 = 0o660;
const READABLE: u32 = 0o440;
/// Additional bits for directories: execute, and setgid so that new files inherit the group.
const DIRECTORY_BITS: u32 = 0o2110;

/// The pod's `fsGroup`.
pub fn pod_fs_group(pod: &Pod) -> Option<u32> {
    let security = pod.spec.as_ref()?.security_context.as_ref()?;
    u32::try_from(security.fs_group?).ok()
}

/// Whether `fsGroupChangePolicy` is `OnRootMismatch`.
pub fn is_on_root_mismatch(pod: &Pod) -> bool {
    let security = pod.spec.as_ref().and_then(|spec| spec.security_context.as_ref());
    security.and_then(|security| security.fs_group_change_policy.as_deref())
        == Some("OnRootMismatch")
}

/// Adds the `fsGroup` permission bits to a mode.
pub fn with_group_bits(mode: u32, is_directory: bool, read_only: bool) -> u32 {
    mode | if read_only { READABLE } else { WRITABLE }
        | if is_directory { DIRECTORY_BITS } else { 0 }
}

/// Recursively applies the group and its permissions to a volume.
pub fn apply(path: &Path, group: u32, only_on_mismatch: bool) -> io::Result<()> {
    let path = &path.canonicalize()?;
    let metadata = path.metadata()?;
    let expected_mode = with_group_bits(metadata.mode() & 0o7777, metadata.is_dir(), false);
    if only_on_mismatch && metadata.gid() == group && metadata.mode() & 0o7777 == expected_mode {
        return Ok(());
    }
    if metadata.is_dir() {
        walk::visit_post_order(path, &mut |directory, name, _| {
            apply_to_entry(directory, name, OFlags::NOFOLLOW, group)
        })?;
    }
    // Change the root last, since `OnRootMismatch` treats it as the completion marker.
    apply_to_entry(CWD, path, OFlags::empty(), group)
}

/// Changes one file through a descriptor, because another pod using the volume could replace it
/// with a symlink.
fn apply_to_entry(
    directory: BorrowedFd<'_>,
    name: impl Arg,
    follow: OFlags,
    group: u32,
) -> io::Result<()> {
    let file = match openat(directory, name, OFlags::PATH | OFlags::CLOEXEC | follow, Mode::empty())
    {
        Err(Errno::NOENT) => return Ok(()),
        file => file?,
    };
    // This fails on NFS servers with root squashing and on snapshots within a volume. Ignore the
    // error, since the pod may still be able to use the file.
    if let Err(error) = set_group_and_mode(&file, group) {
        tracing::debug!(group, %error, "cannot apply fsGroup to a file of a volume");
    }
    Ok(())
}

fn set_group_and_mode(file: &OwnedFd, group: u32) -> io::Result<()> {
    let stat = fstat(file)?;
    chownat(file, "", None, Some(Gid::from_raw(group)), AtFlags::EMPTY_PATH)?;
    let kind = FileType::from_raw_mode(stat.st_mode);
    if kind == FileType::Symlink {
        return Ok(());
    }
    let mode = with_group_bits(stat.st_mode & 0o7777, kind == FileType::Directory, false);
    fs::set_permissions(
        format!("/proc/self/fd/{}", file.as_raw_fd()),
        fs::Permissions::from_mode(mode),
    )
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn fs_group_adds_permission_bits() {
        assert_eq!(with_group_bits(0o777, true, false), 0o2777);
        assert_eq!(with_group_bits(0o755, true, false), 0o2775);
        assert_eq!(with_group_bits(0o644, false, false), 0o664);
        assert_eq!(with_group_bits(0o400, false, true), 0o440);
    }

    #[test]
    fn fs_group_is_applied_recursively_without_following_symlinks() {
        let directory = tempfile::tempdir().unwrap();
        fs::create_dir(directory.path().join("a")).unwrap();
        fs::write(directory.path().join("a/b"), "").unwrap();
        fs::set_permissions(directory.path().join("a/b"), fs::Permissions::from_mode(0o600))
            .unwrap();
        let other = tempfile::NamedTempFile::new().unwrap();
        std::os::unix::fs::symlink(other.path(), directory.path().join("a/link")).unwrap();
        let group = nix::unistd::getgid().as_raw();
        apply(directory.path(), group, false).unwrap();
        let mode = |path: &str| directory.path().join(path).metadata().unwrap().mode() & 0o7777;
        assert_eq!((mode("a/b"), mode("a") & 0o2070, mode("a/link")), (0o660, 0o2070, 0o600));
        apply(directory.path(), group, true).unwrap();
    }

    #[test]
    fn chown_failure_is_ignored() {
        // Not even root can change this file's owner.
        apply(Path::new("/proc/sys/kernel/ostype"), nix::unistd::getgid().as_raw(), false).unwrap();
    }
}
