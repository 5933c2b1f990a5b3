//! The records of sandboxes and containers on disk.

use std::{
    collections::BTreeMap,
    fs, io,
    net::IpAddr,
    path::{Path, PathBuf},
};

use serde::{Deserialize, Serialize, de::DeserializeOwned};

use crate::{disk, runtime::ContainerUser};

/// File name of the record in a sandbox's or container's directory.
const FILE: &str = "record.json";

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct SandboxRecord {
    pub id: String,
    /// `metadata.uid` of the pod.
    pub pod_uid: String,
    pub pod_name: String,
    pub pod_namespace: String,
    /// Incremented each time the pod's sandbox is recreated.
    pub attempt: u32,
    /// Host name inside the pod.
    pub hostname: String,
    /// Whether the pod uses the `process` RuntimeClass handler.
    #[serde(default)]
    pub runs_processes: bool,
    /// Whether the pod shares the node's network namespace.
    pub host_network: bool,
    /// The primary IP; `None` with `hostNetwork`.
    pub address: Option<IpAddr>,
    /// The IP of the other family, for dual-stack pods.
    #[serde(default)]
    pub second_address: Option<IpAddr>,
    /// Whether CNI plugins set up the sandbox's network and assign its addresses.
    #[serde(default)]
    pub uses_cni: bool,
    /// Path of the pod's cgroup.
    pub cgroup: String,
    pub log_directory: PathBuf,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
    /// 0 until the shim has started.
    pub shim_pid: u32,
    #[serde(default)]
    pub host_ports: Vec<crate::network::host_ports::HostPort>,
    /// The host UID that the pod's root maps to; `None` without a user namespace.
    #[serde(default, rename = "first_user")]
    pub first_host_id: Option<u32>,
}

impl SandboxRecord {
    /// Whether the sandbox is on the built-in pod network.
    pub fn has_veth(&self) -> bool {
        self.address.is_some() && !self.uses_cni
    }

    /// The pod's IPs, primary first.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + use<> {
        self.address.into_iter().chain(self.second_address)
    }
}

#[derive(Clone, Debug, Default, Serialize, Deserialize)]
pub struct ContainerRecord {
    pub id: String,
    pub sandbox_id: String,
    /// Name within the pod.
    pub name: String,
    /// Incremented on each restart.
    pub attempt: u32,
    /// The image as specified at creation.
    pub image: String,
    /// Digest reference of the image.
    pub image_ref: String,
    pub labels: BTreeMap<String, String>,
    /// Path of the container's cgroup.
    pub cgroup: String,
    /// Absolute path of the log.
    pub log_path: PathBuf,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
    /// Signal number for graceful termination.
    pub stop_signal: i32,
    /// Whether the container has a terminal.
    pub tty: bool,
    /// Whether standard input stays open.
    pub stdin: bool,
    /// Whether stdin is closed when the first attached client detaches.
    #[serde(default)]
    pub stdin_once: bool,
    /// Whether the container shares a PID namespace, in which case its other processes can outlive
    /// its main process.
    #[serde(default)]
    pub shares_processes: bool,
    /// The user of the main process; `None` until resolved.
    #[serde(default)]
    pub user: Option<ContainerUser>,
}

/// Writes a record atomically, so that a kubelet crash leaves either the old or the new one.
pub fn write<T: Serialize>(directory: &Path, record: &T) -> io::Result<()> {
    disk::replace(&directory.join(FILE), record)
}

pub fn read<T: DeserializeOwned>(directory: &Path) -> io::Result<T> {
    Ok(serde_json::from_slice(&fs::read(directory.join(FILE))?)?)
}
