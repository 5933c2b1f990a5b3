//! Volume directories that the kubelet populates: ConfigMap, Secret, downward API and projected.
//!
//! They are read-only for containers. Secret data is stored in memory.

use std::{
    collections::BTreeSet,
    fs::{self, File},
    io,
    path::{Component, Path, PathBuf},
};

use k8s_openapi::api::core::v1::{Pod, VolumeMount};

use super::{
    atomic::{self, Entries},
    memory,
};
use crate::pods::model;

/// A volume directory to populate.
pub struct ManagedDir {
    pub path: PathBuf,
    /// Whether the contents must never be written to disk.
    pub is_secret: bool,
    /// The `fsGroup` that owns the files.
    pub fs_group: Option<u32>,
    /// Mount points of nested volumes, which cannot be created once the volume is mounted
    /// read-only.
    pub nested_mount_points: BTreeSet<PathBuf>,
}

/// Replaces the directory's files with `entries`. Performs blocking I/O.
pub fn populate(directory: &ManagedDir, entries: &Entries) -> io::Result<()> {
    let path = &directory.path;
    let parent = path.parent().unwrap_or(path);
    fs::create_dir_all(parent)?;
    // A container start can race with a volume refresh. Closing the descriptor releases the lock.
    let lock = File::open(parent)?;
    rustix::fs::flock(&lock, rustix::fs::FlockOperation::LockExclusive)?;
    // Do not shadow a directory that a previous kubelet populated on disk: running containers use
    // it.
    if directory.is_secret && !atomic::is_populated(path) {
        memory::mount_tmpfs(path, 0o755, 0)?;
    }
    for mount_point in directory
        .nested_mount_points
        .iter()
        .map(|inner| path.join(inner))
        .filter(|mount_point| mount_point.symlink_metadata().is_err())
    {
        fs::create_dir_all(mount_point)?;
    }
    atomic::write(path, entries, directory.fs_group)
}

/// Returns the mount points of other volumes nested in `volume`, relative to its mount path.
pub fn nested_mount_points(pod: &Pod, volume: &str) -> BTreeSet<PathBuf> {
    let mut found = BTreeSet::new();
    let containers = model::containers(pod).iter().chain(model::init_containers(pod));
    let mounts = containers.map(|container| container.volume_mounts.as_deref());
    let ephemeral =
        model::ephemeral_containers(pod).iter().map(|container| container.volume_mounts.as_deref());
    for mounts in mounts.chain(ephemeral).flatten() {
        let mount_point = |mount: &VolumeMount| {
            Path::new("/").join(&mount.mount_path).components().collect::<PathBuf>()
        };
        let mount_points: BTreeSet<PathBuf> = mounts.iter().map(mount_point).collect();
        for volume_path in mounts.iter().filter(|mount| mount.name == volume).map(mount_point) {
            let mut last: Option<&PathBuf> = None;
            for mount_point in mount_points.iter().filter(|mount_point| {
                **mount_point != volume_path && mount_point.starts_with(&volume_path)
            }) {
                // A mount point inside a nested volume belongs to that volume.
                if last.is_some_and(|last| mount_point.starts_with(last)) {
                    continue;
                }
                last = Some(mount_point);
                let inner = mount_point.strip_prefix(&volume_path).unwrap_or(mount_point);
                if inner.components().all(|part| matches!(part, Component::Normal(_))) {
                    found.insert(inner.to_owned());
                }
            }
        }
    }
    found
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn nested_mount_points_are_found() {
        let mounts = |list: &[(&str, &str)]| -> Vec<_> {
            list.iter().map(|(name, path)| json!({"name": name, "mountPath": path})).collect()
        };
        let containers = json!([
            {
                "name": "a",
                "volumeMounts": mounts(&[
                    ("v", "/etc/app"),
                    ("w", "/etc/app/more/"),
                    ("x", "/etc/app/more/x"),
                    ("y", "/etc/app-2"),
                ]),
            },
            {
                "name": "b",
                "volumeMounts": mounts(&[("v", "/v"), ("w", "/v/other"), ("x", "/v/../up")]),
            },
        ]);
        let pod: Pod = serde_json::from_value(json!({"spec": {"containers": containers}})).unwrap();
        assert_eq!(nested_mount_points(&pod, "v"), ["more", "other"].map(PathBuf::from).into());
        assert_eq!(nested_mount_points(&pod, "w"), ["x"].map(PathBuf::from).into());
    }

    #[test]
    #[ignore = "needs root"]
    fn secret_volumes_are_stored_in_tmpfs() {
        let mount_point = tempfile::tempdir().unwrap();
        let directory = |name: &str, is_secret| ManagedDir {
            path: mount_point.path().join("kind").join(name),
            is_secret,
            fs_group: None,
            nested_mount_points: ["inner".into()].into(),
        };
        let files = |text: &str| {
            let entry = atomic::Entry { contents: text.into(), mode: 0o400, owner: None };
            Entries::from([("key".to_owned(), entry)])
        };
        for (name, is_secret) in [("secret", true), ("open", false)] {
            let directory = directory(name, is_secret);
            populate(&directory, &files("1")).unwrap();
            populate(&directory, &files("2")).unwrap();
            assert_eq!(fs::read_to_string(directory.path.join("key")).unwrap(), "2");
            assert!(
                memory::is_mounted(&directory.path) == is_secret
                    && directory.path.join("inner").is_dir()
            );
        }
        // A previous kubelet wrote this volume to disk, and containers use it.
        let before = directory("before", true);
        atomic::write(&before.path, &files("1"), None).unwrap();
        populate(&before, &files("2")).unwrap();
        assert!(
            !memory::is_mounted(&before.path)
                && fs::read_to_string(before.path.join("key")).unwrap() == "2"
        );
        super::super::remove(mount_point.path()).unwrap();
    }
}
