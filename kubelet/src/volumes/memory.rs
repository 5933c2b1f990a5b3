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

/// Whether `at` is a mount point, detected by comparing its device ID with its parent directory's.
pub fn is_mounted(at: &Path) -> bool {
    let device = |path: &Path| fs::metadata(path).map(|metadata| metadata.dev()).ok();
    at.parent().is_some_and(|outer| device(at).is_some_and(|own| device(outer) != Some(own)))
}

/// The size of a memory-backed emptyDir in bytes; 0 for the kernel's default. It is capped at the
/// pod's memory limit, so that a write fails instead of causing an OOM kill.
pub fn size_limit(pod: &Pod, source: &EmptyDirVolumeSource, sources: &Sources) -> u64 {
    let own = source
        .size_limit
        .as_ref()
        .and_then(|limit| limit.0.parse::<Quantity>().ok())
        .map(|limit| limit.whole());
    let limits = [own, config::pod_resources(pod).memory_limit, sources.allocatable.memory()]
        .into_iter()
        .flatten();
    limits
        .filter_map(|limit| u64::try_from(limit).ok())
        .filter(|limit| *limit > 0)
        .min()
        .unwrap_or_default()
}

/// Mounts a tmpfs at `at` unless it is a mount point. `limit` is in bytes; 0 uses the kernel's
/// default. Shadows any files left on disk, as after a reboot.
pub fn make(at: &Path, mode: u32, limit: u64) -> io::Result<()> {
    fs::create_dir_all(at)?;
    if is_mounted(at) {
        return Ok(());
    }
    let size = if limit > 0 { format!(",size={limit}") } else { String::new() };
    let with = |more: &str| {
        let options = format!("mode={mode:o}{size}{more}");
        mount(
            Some("tmpfs"),
            at,
            Some("tmpfs"),
            MsFlags::MS_NOSUID | MsFlags::MS_NODEV,
            Some(options.as_str()),
        )
    };
    // Kernels before 6.4 do not support `noswap`.
    match with(",noswap") {
        Err(Errno::EINVAL | Errno::EPERM) => with("")?,
        done => done?,
    }
    // Set the mode explicitly instead of relying on the one that the kernel assigns.
    fs::set_permissions(at, fs::Permissions::from_mode(mode))
}

/// Mounts a hugetlbfs at `at` unless it is a mount point. `page` is the page size in bytes.
pub fn make_huge(at: &Path, page: u64) -> io::Result<()> {
    fs::create_dir_all(at)?;
    if is_mounted(at) {
        return Ok(());
    }
    let flags = MsFlags::MS_NOSUID | MsFlags::MS_NODEV;
    let options = format!("pagesize={page},mode=0777");
    Ok(mount(Some("hugetlbfs"), at, Some("hugetlbfs"), flags, Some(options.as_str()))?)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::cgroups::Capacity;

    #[test]
    fn tmpfs_size_is_capped_by_pod_memory_limit() {
        let most = |own: Option<&str>, limit: Option<&str>| {
            let containers = json!([{
                "name": "a",
                "resources": {"limits": limit.map(|limit| json!({"memory": limit}))},
            }]);
            let source =
                serde_json::from_value(json!({"medium": "Memory", "sizeLimit": own})).unwrap();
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
            (most(None, None), most(None, Some("64Mi")), most(Some("10Mi"), Some("64Mi"))),
            (100, 64, 10)
        );
        assert_eq!((most(Some("80Mi"), Some("64Mi")), most(Some("0"), None)), (64, 100));
    }

    #[test]
    #[ignore = "needs root"]
    fn tmpfs_is_mounted_once_over_leftover_directory() {
        let place = tempfile::tempdir().unwrap();
        let at = place.path().join("memory");
        fs::create_dir(&at).unwrap();
        fs::write(at.join("left"), "").unwrap();
        make(&at, 0o1777, 1 << 20).unwrap();
        assert!(is_mounted(&at) && !at.join("left").exists());
        assert_eq!(at.metadata().unwrap().mode() & 0o7777, 0o1777);
        fs::write(at.join("own"), "").unwrap();
        make(&at, 0o1777, 1 << 20).unwrap();
        assert!(at.join("own").exists(), "the tmpfs was mounted twice");
        super::super::remove(place.path()).unwrap();
    }
}
