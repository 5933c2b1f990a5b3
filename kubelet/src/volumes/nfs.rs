//! NFS volumes, mounted for each pod that uses them with the node's `mount` command, which handles the protocol.
//!
//! Invariant: this module never accesses a volume's contents, because an unresponsive server would block it.
//!
//! <https://kubernetes.io/docs/concepts/storage/volumes/#nfs>

use std::{
    collections::BTreeSet,
    fs, io,
    net::Ipv6Addr,
    path::{Path, PathBuf},
    process::Output,
    time::Duration,
};

use k8s_openapi::api::core::v1::{NFSVolumeSource, PersistentVolume, Volume};
use tokio::{process::Command, time::timeout};

/// Folder of such volumes among a pod's.
const FOLDER: &str = "kubernetes.io~nfs";
/// How long a server may take; Kubernetes waits as long for volumes.
const DEADLINE: Duration = Duration::from_secs(123);

/// A folder that a server shares.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Export {
    /// Name of the PersistentVolume, or of the pod's own volume.
    pub name: String,
    /// Server and path in one, as `mount` wants them.
    source: String,
    /// Options of the mount, with commas between.
    options: String,
}

impl Export {
    /// A volume that the pod itself describes; `None` where it is no server's.
    pub fn inline(volume: &Volume) -> Option<Self> {
        let source = volume.nfs.as_ref()?;
        Some(Self::new(&volume.name, source, &[], source.read_only == Some(true)))
    }

    /// A PersistentVolume; `None` where it is no server's.
    pub fn persistent(volume: &PersistentVolume, read_only: bool) -> Option<Self> {
        let spec = volume.spec.as_ref()?;
        let (name, options) = (volume.metadata.name.as_deref(), spec.mount_options.as_deref());
        Some(Self::new(name.unwrap_or_default(), spec.nfs.as_ref()?, options.unwrap_or_default(), read_only))
    }

    fn new(name: &str, source: &NFSVolumeSource, options: &[String], read_only: bool) -> Self {
        let NFSVolumeSource { server, path, .. } = source;
        let server = if server.parse::<Ipv6Addr>().is_ok() { format!("[{server}]") } else { server.clone() };
        let named = options.iter().map(String::as_str).filter(|option| !option.is_empty());
        let options: BTreeSet<&str> = named.chain(read_only.then_some("ro")).collect();
        let options = options.into_iter().collect::<Vec<_>>().join(",");
        Self { name: name.to_owned(), source: format!("{server}:{path}"), options }
    }

    /// Mounts it below a pod's `volumes` folder, where it stays until that goes.
    pub async fn show(&self, volumes: &Path) -> Result<PathBuf, String> {
        let words = |error: io::Error| error.to_string();
        let folder = volumes.join(FOLDER);
        fs::create_dir_all(&folder).map_err(words)?;
        let at = folder.canonicalize().map_err(words)?.join(&self.name);
        if is_mounted(&at).map_err(words)? {
            return Ok(at);
        }
        fs::create_dir_all(&at).map_err(words)?;
        let mounted = self.mount(&at).await;
        if mounted.is_err() {
            // It may be there all the same, and then stays.
            let _ = fs::remove_dir(&at);
        }
        mounted.map(|()| at)
    }

    async fn mount(&self, at: &Path) -> Result<(), String> {
        let mut program = Command::new("mount");
        // Nobody's server is taken for an option.
        program.args(self.kind()).arg("--").arg(&self.source).arg(at).kill_on_drop(true);
        let late = |_| format!("mount of {} timed out", self.source);
        let ended = timeout(DEADLINE, program.output()).await.map_err(late)?;
        let ended = ended.map_err(|error| format!("cannot run mount, which this volume needs on the node: {error}"))?;
        if ended.status.success() { Ok(()) } else { Err(self.failure(at, &ended)) }
    }

    /// How it is to be mounted.
    fn kind(&self) -> Vec<&str> {
        let options = (!self.options.is_empty()).then_some(["-o", self.options.as_str()]);
        ["-t", "nfs"].into_iter().chain(options.into_iter().flatten()).collect()
    }

    fn failure(&self, at: &Path, ended: &Output) -> String {
        let said = [&ended.stdout, &ended.stderr].map(|text| String::from_utf8_lossy(text)).concat();
        format!(
            "mount failed: exit status {}\nMounting command: mount\nMounting arguments: {} {} {}\nOutput: {said}",
            ended.status.code().unwrap_or(-1),
            self.kind().join(" "),
            self.source,
            at.display(),
        )
    }
}

/// Whether something is mounted there, as the kernel lists it.
fn is_mounted(at: &Path) -> io::Result<bool> {
    let mounts = fs::read_to_string("/proc/self/mounts")?;
    Ok(mounts.lines().filter_map(|line| line.split(' ').nth(1)).any(|place| Path::new(place) == at))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{os::unix::process::ExitStatusExt, process::ExitStatus};

    use serde_json::json;

    use super::*;

    #[test]
    fn a_share_is_mounted_as_its_volume_says() {
        let inline = |nfs: serde_json::Value| {
            let export = Export::inline(&serde_json::from_value(json!({"name": "v", "nfs": nfs})).unwrap()).unwrap();
            format!("{} {}", export.kind().join(" "), export.source)
        };
        assert_eq!(inline(json!({"server": "files.example", "path": "/a"})), "-t nfs files.example:/a");
        assert_eq!(inline(json!({"server": "fd00::1", "path": "/", "readOnly": true})), "-t nfs -o ro [fd00::1]:/");
        let spec = json!({"nfs": {"server": "s", "path": "/b"}, "mountOptions": ["nfsvers=4.1", "", "hard", "hard"]});
        let volume = serde_json::from_value(json!({"metadata": {"name": "pv"}, "spec": spec})).unwrap();
        let [written, read] = [false, true].map(|read_only| Export::persistent(&volume, read_only).unwrap());
        assert_eq!((written.name.as_str(), written.options.as_str()), ("pv", "hard,nfsvers=4.1"));
        assert_eq!(read.options, "hard,nfsvers=4.1,ro");
        assert_eq!(Export::inline(&Volume::default()), None);
    }

    #[test]
    fn a_failure_says_what_was_tried() {
        let export = Export { name: "v".to_owned(), source: "s:/a".to_owned(), options: "ro".to_owned() };
        let ended = Output { status: ExitStatus::from_raw(32 << 8), stdout: Vec::new(), stderr: b"no route".to_vec() };
        let words = "mount failed: exit status 32\nMounting command: mount\n\
                     Mounting arguments: -t nfs -o ro s:/a /at\nOutput: no route";
        assert_eq!(export.failure(Path::new("/at"), &ended), words);
    }

    #[test]
    fn what_is_mounted_is_known_without_looking_at_it() {
        assert!(is_mounted(Path::new("/proc")).unwrap());
        assert!(!is_mounted(Path::new("/proc/self")).unwrap());
    }
}
