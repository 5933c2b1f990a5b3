//! The record stored next to each CSI volume on the node's disk. It is sufficient to unmount the
//! volume after a kubelet restart or crash. The files are the same as those that Kubernetes writes.

use std::{
    fs, io,
    path::{Path, PathBuf},
};

use kontiki_api::attachment::volume_name;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

use crate::disk;

/// The subdirectory for CSI volumes in a pod's volumes directory.
pub const DIRECTORY: &str = "kubernetes.io~csi";
const FILE: &str = "vol_data.json";
/// The directory of staged volumes, relative to the kubelet root.
const STAGING_DIRECTORY: &str = "plugins/kubernetes.io/csi";
/// The name of the target path that the driver creates in a pod's volume directory.
pub const MOUNT: &str = "mount";
/// The name of the staging path in a staged volume's directory.
pub const GLOBAL_MOUNT: &str = "globalmount";

/// The contents of a volume's `vol_data.json`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Record {
    /// Name of the PersistentVolume or inline volume.
    #[serde(rename = "specVolID")]
    pub name: String,
    /// The driver's ID for the volume.
    pub volume_handle: String,
    pub driver_name: String,
    pub node_name: String,
    /// Name of the VolumeAttachment. Empty if the volume requires no attachment.
    #[serde(rename = "attachmentID")]
    pub attachment_id: String,
    /// `Persistent` or `Ephemeral`.
    pub volume_lifecycle_mode: String,
}

impl Record {
    /// The volume's name in the node's status.
    pub fn unique_name(&self) -> String {
        volume_name(&self.driver_name, &self.volume_handle)
    }

    /// Whether both records refer to the same volume.
    pub fn is_same_volume(&self, other: &Self) -> bool {
        (&self.driver_name, &self.volume_handle) == (&other.driver_name, &other.volume_handle)
    }
}

/// The directory of a CSI volume under a pod's `volumes` directory.
pub fn volume_directory(volumes: &Path, name: &str) -> PathBuf {
    volumes.join(DIRECTORY).join(name)
}

/// The node-wide directory of a staged volume.
pub fn staging_directory(root: &Path, driver: &str, handle: &str) -> PathBuf {
    root.join(STAGING_DIRECTORY).join(driver).join(hex::encode(Sha256::digest(handle)))
}

/// Writes a record. Must precede any driver call for the volume.
pub fn write(directory: &Path, record: &Record) -> io::Result<()> {
    fs::create_dir_all(directory)?;
    disk::replace(&directory.join(FILE), record)
}

/// Removes a volume's directory, including the mount point `mount`. A non-empty directory is kept
/// and returns an error.
pub fn remove(directory: &Path, mount: &str) -> io::Result<()> {
    let ignore_not_found = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    // The mount point of a block volume is a file.
    let mount = directory.join(mount);
    ignore_not_found(if mount.is_file() {
        fs::remove_file(&mount)
    } else {
        fs::remove_dir(&mount)
    })?;
    ignore_not_found(fs::remove_file(directory.join(FILE)))?;
    ignore_not_found(fs::remove_dir(directory))
}

fn list_directory(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Reads the record in a volume's directory, if any.
pub fn read(directory: &Path) -> Option<Record> {
    serde_json::from_slice(&fs::read(directory.join(FILE)).ok()?).ok()
}

fn with_records(directories: impl Iterator<Item = PathBuf>) -> Vec<(PathBuf, Record)> {
    directories.filter_map(|directory| read(&directory).map(|record| (directory, record))).collect()
}

/// The directories and records of a pod's volumes.
pub fn list_for_pod(volumes: &Path) -> Vec<(PathBuf, Record)> {
    with_records(list_directory(&volumes.join(DIRECTORY)))
}

/// The directories and records of staged volumes.
pub fn list_staged(root: &Path) -> Vec<(PathBuf, Record)> {
    with_records(
        list_directory(&root.join(STAGING_DIRECTORY)).flat_map(|driver| list_directory(&driver)),
    )
}

/// Records of all pods.
pub fn list_for_all_pods(root: &Path) -> Vec<Record> {
    list_directory(&root.join("pods"))
        .flat_map(|pod| list_for_pod(&pod.join("volumes")))
        .map(|(_, record)| record)
        .collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn record_persists_until_its_volume_is_removed() {
        let root = tempfile::tempdir().unwrap();
        let record =
            |handle: &str| Record { volume_handle: handle.to_owned(), ..Record::default() };
        let directories = ["a", "b"]
            .map(|pod| volume_directory(&root.path().join("pods").join(pod).join("volumes"), "pv"));
        directories.iter().for_each(|directory| write(directory, &record("h")).unwrap());
        assert_eq!(list_for_all_pods(root.path()), [record("h"), record("h")]);
        fs::create_dir(directories[0].join("mount")).unwrap();
        fs::write(directories[0].join("mount/file"), "").unwrap();
        assert!(remove(&directories[0], MOUNT).is_err(), "the mount directory is not empty");
        fs::remove_file(directories[0].join("mount/file")).unwrap();
        remove(&directories[0], MOUNT).unwrap();
        remove(&directories[0], MOUNT).unwrap();
        assert_eq!(
            list_for_pod(&root.path().join("pods/b/volumes")),
            [(directories[1].clone(), record("h"))]
        );
        assert_eq!(list_for_all_pods(root.path()).len(), 1);
        let staging = staging_directory(root.path(), "d", "h/with/slashes");
        write(&staging, &record("h/with/slashes")).unwrap();
        assert_eq!(list_staged(root.path()), [(staging, record("h/with/slashes"))]);
    }
}
