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
pub const FOLDER: &str = "kubernetes.io~csi";
const FILE: &str = "vol_data.json";
/// The directory of staged volumes, relative to the kubelet root.
const STAGED: &str = "plugins/kubernetes.io/csi";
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
pub fn place(volumes: &Path, name: &str) -> PathBuf {
    volumes.join(FOLDER).join(name)
}

/// The node-wide directory of a staged volume.
pub fn staging(root: &Path, driver: &str, handle: &str) -> PathBuf {
    root.join(STAGED).join(driver).join(hex::encode(Sha256::digest(handle)))
}

/// Writes a record. Must precede any driver call for the volume.
pub fn write(place: &Path, record: &Record) -> io::Result<()> {
    fs::create_dir_all(place)?;
    disk::replace(&place.join(FILE), record)
}

/// Removes a volume's directory, including the mount point `mount`. A non-empty directory is kept
/// and returns an error.
pub fn remove(place: &Path, mount: &str) -> io::Result<()> {
    let gone = |result: io::Result<()>| match result {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        other => other,
    };
    // The mount point of a block volume is a file.
    let mount = place.join(mount);
    gone(if mount.is_file() { fs::remove_file(&mount) } else { fs::remove_dir(&mount) })?;
    gone(fs::remove_file(place.join(FILE)))?;
    gone(fs::remove_dir(place))
}

fn below(directory: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(directory).into_iter().flatten().flatten().map(|entry| entry.path())
}

/// Reads the record in a volume's directory, if any.
pub fn read(place: &Path) -> Option<Record> {
    serde_json::from_slice(&fs::read(place.join(FILE)).ok()?).ok()
}

fn with_records(places: impl Iterator<Item = PathBuf>) -> Vec<(PathBuf, Record)> {
    places.filter_map(|place| read(&place).map(|record| (place, record))).collect()
}

/// The directories and records of a pod's volumes.
pub fn of_pod(volumes: &Path) -> Vec<(PathBuf, Record)> {
    with_records(below(&volumes.join(FOLDER)))
}

/// The directories and records of staged volumes.
pub fn staged(root: &Path) -> Vec<(PathBuf, Record)> {
    with_records(below(&root.join(STAGED)).flat_map(|driver| below(&driver)))
}

/// Records of all pods.
pub fn all(root: &Path) -> Vec<Record> {
    below(&root.join("pods"))
        .flat_map(|pod| of_pod(&pod.join("volumes")))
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
        let places =
            ["a", "b"].map(|pod| place(&root.path().join("pods").join(pod).join("volumes"), "pv"));
        places.iter().for_each(|place| write(place, &record("h")).unwrap());
        assert_eq!(all(root.path()), [record("h"), record("h")]);
        fs::create_dir(places[0].join("mount")).unwrap();
        fs::write(places[0].join("mount/file"), "").unwrap();
        assert!(remove(&places[0], MOUNT).is_err(), "the mount directory is not empty");
        fs::remove_file(places[0].join("mount/file")).unwrap();
        remove(&places[0], MOUNT).unwrap();
        remove(&places[0], MOUNT).unwrap();
        assert_eq!(of_pod(&root.path().join("pods/b/volumes")), [(places[1].clone(), record("h"))]);
        assert_eq!(all(root.path()).len(), 1);
        let staging = staging(root.path(), "d", "h/with/slashes");
        write(&staging, &record("h/with/slashes")).unwrap();
        assert_eq!(staged(root.path()), [(staging, record("h/with/slashes"))]);
    }
}
