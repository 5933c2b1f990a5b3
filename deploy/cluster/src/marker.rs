//! The membership marker: a file outside a server's data directory that records that the directory
//! has held a cluster. With it, an empty directory is a fault, such as a missing mount, and not a
//! request for a new cluster.
//!
//! Each data directory has its own marker. It is stored in `/etc/kontiki`, or beside the admin
//! kubeconfig if that directory is not writable or the data directory is temporary.

use std::{
    os::unix::ffi::OsStrExt,
    path::{Path, PathBuf},
};

use anyhow::{Result, bail};
use kontiki_host::files::{PUBLIC_FILE_MODE, remove_if_exists, write_atomically};
use serde::Serialize;
use sha2::{Digest, Sha256};

use crate::operator;

const DIRECTORY: &str = "/etc/kontiki";
const PREFIX: &str = "member-";
const TEMPORARY_DIRECTORIES: [&str; 3] = ["/tmp", "/var/tmp", "/dev/shm"];

/// The marker of one data directory.
pub struct Marker {
    contents: Contents,
    is_temporary: bool,
    /// The directories that may hold the file, in order of preference.
    directories: Vec<PathBuf>,
}

#[derive(Serialize)]
struct Contents {
    data_dir: PathBuf,
    /// The admin kubeconfig that the server writes.
    kubeconfig: Option<PathBuf>,
}

impl Marker {
    /// Both paths must be absolute.
    #[must_use]
    pub fn new(data_dir: &Path, kubeconfig: Option<&Path>) -> Self {
        let configured =
            Some(std::env::temp_dir()).filter(|directory| directory.parent().is_some());
        let mut temporary = TEMPORARY_DIRECTORIES.map(PathBuf::from).into_iter().chain(configured);
        let is_temporary = temporary.any(|directory| data_dir.starts_with(directory));
        Self::in_directory(Path::new(DIRECTORY), data_dir, kubeconfig, is_temporary)
    }

    /// The marker of a data directory that is deleted together with its kubeconfig, which leaves
    /// the machine unchanged.
    #[must_use]
    pub fn temporary(data_dir: &Path, kubeconfig: &Path) -> Self {
        Self::in_directory(Path::new(DIRECTORY), data_dir, Some(kubeconfig), true)
    }

    fn in_directory(
        directory: &Path,
        data_dir: &Path,
        kubeconfig: Option<&Path>,
        is_temporary: bool,
    ) -> Self {
        let candidates = [(!is_temporary).then_some(directory), kubeconfig.and_then(Path::parent)];
        let mut directories: Vec<PathBuf> =
            candidates.into_iter().flatten().map(Path::to_owned).collect();
        directories.dedup();
        // Collecting the components drops a trailing slash. Links are not resolved, because their
        // target may not be mounted.
        let contents = Contents {
            data_dir: data_dir.components().collect(),
            kubeconfig: kubeconfig.map(Path::to_owned),
        };
        Self { contents, is_temporary, directories }
    }

    fn paths(&self) -> impl Iterator<Item = PathBuf> {
        let hash = Sha256::digest(self.contents.data_dir.as_os_str().as_bytes());
        let name = format!("{PREFIX}{}.json", hex::encode(&hash[..4]));
        self.directories.iter().map(move |directory| directory.join(&name))
    }

    /// Records that the data directory holds a member of a cluster.
    pub fn save(&self) -> Result<()> {
        let contents = serde_json::to_vec_pretty(&self.contents)?;
        let mut result = Ok(());
        for path in self.paths() {
            result = write_atomically(&path, &contents, PUBLIC_FILE_MODE);
            if result.is_ok() {
                break;
            }
        }
        result
    }

    pub(crate) fn remove(&self) -> Result<()> {
        self.paths().filter(|path| path.exists()).try_for_each(|path| remove_if_exists(&path))
    }

    /// Fails if the machine has been part of a cluster. The caller has found no member in the data
    /// directory.
    pub fn check_can_create(&self) -> Result<()> {
        let mut evidence: Vec<PathBuf> = self.paths().filter(|path| path.exists()).collect();
        evidence.extend(self.former_kubeconfig().map(Path::to_owned));
        if evidence.is_empty() {
            return Ok(());
        }
        let files: Vec<String> = evidence.iter().map(|path| path.display().to_string()).collect();
        bail!(
            "this machine has been a server of a cluster, but {} holds none of its data. Mount \
             that disk, or correct --data-dir. If the data is lost, join the other servers or \
             restore a backup. To create a new, empty cluster instead, first run: rm {}",
            self.contents.data_dir.display(),
            files.join(" ")
        )
    }

    /// The admin kubeconfig that a new cluster would overwrite. It reveals a mistyped or forgotten
    /// `--data-dir`, and is the only trace of a version that writes no marker.
    fn former_kubeconfig(&self) -> Option<&Path> {
        self.contents
            .kubeconfig
            .as_deref()
            .filter(|path| !self.is_temporary && operator::is_admin_kubeconfig(path))
    }
}

#[cfg(test)]
mod tests {
    use std::fs;

    use super::*;

    const ADMIN_KUBECONFIG: &str =
        "{clusters: [{name: kontiki}], users: [{name: kubernetes-admin}]}";

    #[test]
    fn marker_applies_to_its_data_directory_wherever_the_kubeconfig_is() {
        let etc = tempfile::tempdir().unwrap();
        let marker = |data_dir: &str| {
            Marker::in_directory(
                etc.path(),
                Path::new(data_dir),
                Some(Path::new("/none/config")),
                false,
            )
        };
        marker("/data").check_can_create().unwrap();
        marker("/data").save().unwrap();
        assert!(marker("/data/").check_can_create().is_err());
        marker("/other").check_can_create().unwrap();
        marker("/data").remove().unwrap();
        marker("/data").check_can_create().unwrap();
    }

    #[test]
    fn marker_is_beside_the_kubeconfig_if_the_data_is_temporary_or_etc_is_not_writable() {
        let root = tempfile::tempdir().unwrap();
        let kubeconfig = root.path().join("config");
        fs::write(&kubeconfig, "").unwrap();
        let temporary = Marker::new(&root.path().join("data"), Some(&kubeconfig));
        assert_eq!(temporary.directories, [root.path()]);
        for marker in [
            temporary,
            Marker::in_directory(
                &kubeconfig.join("etc"),
                Path::new("/data"),
                Some(&kubeconfig),
                false,
            ),
        ] {
            marker.save().unwrap();
            assert!(marker.check_can_create().is_err());
        }
    }

    #[test]
    fn admin_kubeconfig_counts_unless_the_data_directory_is_temporary() {
        let etc = tempfile::tempdir().unwrap();
        let kubeconfig = etc.path().join("admin.kubeconfig");
        let marker = |data_dir: &str, is_temporary| {
            Marker::in_directory(etc.path(), Path::new(data_dir), Some(&kubeconfig), is_temporary)
        };
        fs::write(&kubeconfig, ADMIN_KUBECONFIG.replace("kontiki", "kubernetes")).unwrap();
        marker("/data", false).check_can_create().unwrap();
        fs::write(&kubeconfig, ADMIN_KUBECONFIG).unwrap();
        assert!(marker("/data", false).check_can_create().is_err());
        marker("/tmp/fresh", true).check_can_create().unwrap();
        marker("/data", false).save().unwrap();
        assert!(marker("/dtaa", false).check_can_create().is_err());
    }
}
