//! NFS volumes, mounted for each pod that uses them with the node's `mount` command, which handles
//! the protocol.
//!
//! Invariant: this module never accesses a volume's contents, because an unresponsive server would
//! block it.
//!
//! <https://kubernetes.io/docs/concepts/storage/volumes/#nfs>

use std::{
    collections::BTreeSet,
    fs,
    net::Ipv6Addr,
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use k8s_openapi::api::core::v1::{NFSVolumeSource, PersistentVolume, Volume};
use tokio::time::timeout;

use crate::mount_table;

/// The NFS subdirectory of a pod's volumes directory.
const DIRECTORY: &str = "kubernetes.io~nfs";
/// Mount timeout, equal to Kubernetes' timeout for volumes.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(123);

/// An NFS export to mount.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// Name of the PersistentVolume or inline volume.
    pub name: String,
    /// `server:path`, as passed to `mount`.
    pub source: String,
    /// Comma-separated mount options.
    options: String,
}

impl Export {
    /// The export of an inline volume; `None` if it is not NFS.
    pub fn inline(volume: &Volume) -> Option<Self> {
        let source = volume.nfs.as_ref()?;
        Some(Self::new(&volume.name, source, &[], source.read_only == Some(true)))
    }

    /// The export of a PersistentVolume; `None` if it is not NFS.
    pub fn persistent(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        let name = volume.metadata.name.as_deref();
        let options = spec.mount_options.as_deref();
        Some(Self::new(
            name.unwrap_or_default(),
            spec.nfs.as_ref()?,
            options.unwrap_or_default(),
            read_only,
        ))
    }

    fn new(name: &str, source: &NFSVolumeSource, options: &[String], read_only: bool) -> Self {
        let NFSVolumeSource { server, path, .. } = source;
        let server =
            if server.parse::<Ipv6Addr>().is_ok() { format!("[{server}]") } else { server.clone() };
        let named = options.iter().map(String::as_str).filter(|option| !option.is_empty());
        let options: BTreeSet<&str> = named.chain(read_only.then_some("ro")).collect();
        let options = options.into_iter().collect::<Vec<_>>().join(",");
        Self { name: name.to_owned(), source: format!("{server}:{path}"), options }
    }

    /// Mounts the export under a pod's `volumes` directory. It stays mounted until the directory is
    /// removed.
    pub async fn set_up(&self, volumes: &Path) -> Result<PathBuf> {
        let directory = volumes.join(DIRECTORY);
        fs::create_dir_all(&directory)?;
        let target = directory.canonicalize()?.join(&self.name);
        if mount_table::is_mount_point(&target)? {
            return Ok(target);
        }
        fs::create_dir_all(&target)?;
        let mounted = self.mount(&target).await;
        if mounted.is_err() {
            // If the mount succeeded despite the error, the removal fails and the mount stays.
            let _ = fs::remove_dir(&target);
        }
        mounted.map(|()| target)
    }

    async fn mount(&self, target: &Path) -> Result<()> {
        let mut program = kontiki_host::environment::async_command("mount");
        // `--` prevents a server name from being parsed as an option.
        program
            .args(self.type_and_options())
            .arg("--")
            .arg(&self.source)
            .arg(target)
            .kill_on_drop(true);
        let timed_out = |_| anyhow!("mount of {} timed out", self.source);
        let finished = timeout(MOUNT_TIMEOUT, program.output()).await.map_err(timed_out)?;
        let finished = finished.context("cannot run mount, which this volume needs on the node")?;
        if finished.status.success() {
            Ok(())
        } else {
            Err(anyhow!(self.failure_message(target, &finished)))
        }
    }

    /// The `-t` and `-o` arguments of `mount`.
    fn type_and_options(&self) -> Vec<&str> {
        let options = (!self.options.is_empty()).then_some(["-o", self.options.as_str()]);
        ["-t", "nfs"].into_iter().chain(options.into_iter().flatten()).collect()
    }

    fn failure_message(&self, target: &Path, finished: &Output) -> String {
        let output =
            [&finished.stdout, &finished.stderr].map(|text| String::from_utf8_lossy(text)).concat();
        format!(
            "mount failed: exit status {}\n\
             Mounting command: mount\n\
             Mounting arguments: {} {} {}\n\
             Output: {output}",
            finished.status.code().unwrap_or(-1),
            self.type_and_options().join(" "),
            self.source,
            target.display(),
        )
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

    use serde_json::json;

    use super::*;

    #[test]
    fn mount_arguments_match_volume_spec() {
        let inline = |nfs: serde_json::Value| {
            let export =
                Export::inline(&serde_json::from_value(json!({"name": "v", "nfs": nfs})).unwrap())
                    .unwrap();
            format!("{} {}", export.type_and_options().join(" "), export.source)
        };
        assert_eq!(
            inline(json!({"server": "files.example", "path": "/a"})),
            "-t nfs files.example:/a"
        );
        assert_eq!(
            inline(json!({"server": "fd00::1", "path": "/", "readOnly": true})),
            "-t nfs -o ro [fd00::1]:/"
        );
        let spec = json!({
            "nfs": {"server": "s", "path": "/b"},
            "mountOptions": ["nfsvers=4.1", "", "hard", "hard"],
        });
        let volume =
            serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
        let [written, read] =
            [false, true].map(|read_only| Export::persistent(&volume, read_only).unwrap());
        assert_eq!((written.name.as_str(), written.options.as_str()), ("pv", "hard,nfsvers=4.1"));
        assert_eq!(read.options, "hard,nfsvers=4.1,ro");
        assert_eq!(Export::inline(&Volume::default()), None);
    }

    #[test]
    fn mount_error_includes_command_and_output() {
        let export =
            Export { name: "v".to_owned(), source: "s:/a".to_owned(), options: "ro".to_owned() };
        let finished = Output {
            status: ExitStatus::from_raw(32 << 8),
            stdout: Vec::new(),
            stderr: b"no route".to_vec(),
        };
        let message = "mount failed: exit status 32\nMounting command: mount\n\
                     Mounting arguments: -t nfs -o ro s:/a /at\nOutput: no route";
        assert_eq!(export.failure_message(Path::new("/at"), &finished), message);
    }
}
