//! Memory-backed directories (tmpfs and hugetlbfs), whose contents are never written to disk.

use std::{
    fs, io,
    os::unix::fs::{MetadataExt, PermissionsExt},
    path::Path,
};

use k8s_openapi::api::core::v1::{EmptyDirVolumeSource, Pod};
use kontiki_api::quantity::Quantity;
use nix::{
    errno::Errno,
    mount::{MsFlags, mount},
};

use crate::pods::{config, environment::Sources};

/// Whether `target` is a mount point, detected by comparing its device ID with its parent
/// directory's.
pub fn is_mounted(target: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    target
        .parent()
        .is_some_and(|parent| device(target).is_some_and(|id| device(parent) != Some(id)))
}

/// The size of a memory-backed emptyDir in bytes; 0 for the kernel's default. It is capped at the
/// pod's memory limit, so that a write fails instead of causing an OOM kill.
pub fn size_limit(pod: &Pod, source: &EmptyDirVolumeSource, sources: &Sources) -> u64 {
    let explicit = source
        .size_limit
        .as_ref()
        .and_then(|limit| limit.0.parse::<Quantity>().ok())
        .map(|limit| limit.value());
    let limits = [explicit, config::pod_resources(pod).memory_limit, sources.allocatable.memory()]
        .into_iter()
        .flatten();
    limits
        .filter_map(|limit| u64::try_from(limit).ok())
        .filter(|limit| *limit > 0)
        .min()
        .unwrap_or_default()
}

/// Mounts a tmpfs at `target` unless it is a mount point. `limit` is in bytes; 0 uses the kernel's
/// default. Shadows any files left on disk, as after a reboot.
pub fn mount_tmpfs(target: &Path, mode: u32, limit: u64) -> io::Result<()> {
    fs::create_dir_all(target)?;
    if is_mounted(target) {
        return Ok(());
    }
    let size = if limit > 0 { format!(",size={limit}") } else { String::new() };
    let mount_with = |extra_options: &str| {
        let options = format!("mode={mode:o}{size}{extra_options}");
        mount(
            Some("tmpfs"),
            target,
            Some("tmpfs"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some(options.as_str()),
        )
    };
    // Kernels before 6.4 do not support `noswap`.
    match mount_with(",noswap") {
        Err(Errno::EINVAL | Errno::EPERM) => mount_with("")?,
        result => result?,
    }
    // Set the mode explicitly instead of relying on the one that the kernel assigns.
    fs::set_permissions(target, fs::Permissions::from_mode(mode))
}

/// Mounts a hugetlbfs at `target` unless it is a mount point. `page_size` is the page size in
/// bytes.
pub fn mount_hugetlbfs(target: &Path, page_size: u64) -> io::Result<()> {
    fs::create_dir_all(target)?;
    if is_mounted(target) {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let options = format!("pagesize={page_size},mode=0777");
    Ok(mount(Some("hugetlbfs"), target, Some("hugetlbfs"), flags, Some(options.as_str()))?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::cgroups::Capacity;

    #[test]
    fn tmpfs_size_is_capped_by_pod_memory_limit() {
        let max_bytes = |explicit: Option<&str>, limit: Option<&str>| {
            let containers = json!([{
                "name": "a",
                "resources": {"limits": limit.map(|limit| json!({"memory": limit}))},
            }]);
            let source =
                serde_json::from_value(json!({"medium": "Memory", "sizeLimit": explicit})).unwrap();
            let node = Capacity {
                cpu_millis: 1000,
                memory_bytes: 100 << 20,
                pods: 110,
                ephemeral_storage_bytes: 0,
            };
            let pod = serde_json::from_value(json!({"spec": {"containers": containers}})).unwrap();
            super::size_limit(
                &pod,
                &source,
                &Sources { allocatable: node.into(), ..Sources::default() },
            ) >> 20
        };
        assert_eq!(
            (
                max_bytes(None, None),
                max_bytes(None, Some("64Mi")),
                max_bytes(Some("10Mi"), Some("64Mi"))
            ),
            (100, 64, 10)
        );
        assert_eq!((max_bytes(Some("80Mi"), Some("64Mi")), max_bytes(Some("0"), None)), (64, 100));
    }

    #[test]
    #[ignore = "needs root"]
    fn tmpfs_is_mounted_once_over_leftover_directory() {
        let directory = tempfile::tempdir().unwrap();
        let target = directory.path().join("memory");
        fs::create_dir(&target).unwrap();
        fs::write(target.join("left"), "").unwrap();
        mount_tmpfs(&target, 0o1777, 1 << 20).unwrap();
        assert!(is_mounted(&target) && !target.join("left").exists());
        assert_eq!(target.metadata().unwrap().mode() & 0o7777, 0o1777);
        fs::write(target.join("own"), "").unwrap();
        mount_tmpfs(&target, 0o1777, 1 << 20).unwrap();
        assert!(target.join("own").exists(), "the tmpfs was mounted twice");
        super::super::remove(directory.path()).unwrap();
    }
}
