//! The interface between the kubelet and the container runtime, modelled on CRI v1.
//!
//! [`RuntimeService`] manages sandboxes and containers, [`ImageService`] images, and [`CgroupManager`] the cgroups and stats that
//! are the node's own duty. A restarted kubelet finds what outlived it with [`RuntimeService::list_sandboxes`] and
//! [`RuntimeService::list_containers`]. Every operation is idempotent: stopping what has stopped and removing what is gone succeed.

pub mod cri;
pub mod embedded;
pub mod instrumented;
mod masked_paths;
mod registry_auth;
mod seccomp;
mod services;
mod stats;
pub mod status;

use std::{collections::BTreeMap, path::PathBuf, time::Duration};

use bytes::Bytes;
use tokio::sync::{mpsc, oneshot};

pub use self::{
    registry_auth::RegistryAuth,
    seccomp::Seccomp,
    services::{CgroupManager, ImageMount, ImageService, ImageVolume, PortStream, RuntimeService},
    stats::{
        ContainerDetails, ContainerStats, DiskUsage, FileSystem, Network, NodeStats, Pressure, Pressures, SandboxStats, Stall,
        Throttling, Traffic, Transfer, Usage,
    },
    status::{NotReady, RuntimeHandler, RuntimeStatus},
};
use crate::cgroups::huge_pages::Pages;

/// The RuntimeClass handler that runs programs of the node instead of images. Also the `image_ref` of such a container.
pub const PROCESS_HANDLER: &str = "process";

/// Why the runtime could not do what it was asked to.
#[derive(Debug, thiserror::Error)]
pub enum RuntimeError {
    /// No sandbox, container or image of that name.
    #[error("{0} not found")]
    NotFound(String),
    /// The image cannot be had: the message is shown to the user as it is (`ErrImagePull`).
    #[error("{0}")]
    ImagePull(String),
    /// The image reference cannot be parsed (`InvalidImageName`).
    #[error("{0}")]
    InvalidImageName(String),
    /// The container could not be created (`CreateContainerError`) or started (`RunContainerError`).
    #[error("{operation}: {message}")]
    Failed {
        /// What was being done, such as `create container`.
        operation: &'static str,
        /// What went wrong, for the user.
        message: String,
    },
    /// A command did not end in time.
    #[error("command timed out after {0:?}")]
    Timeout(Duration),
}

/// A pod sandbox to make: network namespace, shim, cgroup, host name.
#[derive(Clone, Debug, Default)]
pub struct SandboxConfig {
    /// `metadata.uid` of the pod.
    pub pod_uid: String,
    /// Name of the pod.
    pub pod_name: String,
    /// Namespace of the pod.
    pub pod_namespace: String,
    /// Counts up when the sandbox of one pod is made again.
    pub attempt: u32,
    /// The pod's labels.
    pub labels: BTreeMap<String, String>,
    /// The pod's annotations, which configure runtimes such as Kata and some CNI plugins.
    pub annotations: BTreeMap<String, String>,
    /// Whether any of the pod's containers is privileged.
    pub privileged: bool,
    /// Whether the pod shares the node's PID namespace.
    pub host_pid: bool,
    /// Host name inside the pod.
    pub hostname: String,
    /// Whether the pod shares the node's network.
    pub host_network: bool,
    /// Contents of `/etc/resolv.conf`.
    pub resolv_conf: String,
    /// Folder of the pod's logs: `/var/log/pods/<namespace>_<name>_<uid>`.
    pub log_directory: PathBuf,
    /// cgroup of the pod relative to the controllers' roots, such as `kubepods/burstable/pod<uid>`.
    pub cgroup_parent: String,
    /// Kernel parameters inside the pod.
    pub sysctls: BTreeMap<String, String>,
    /// Whether the pod shares the node's queues, semaphores and shared memory.
    pub host_ipc: bool,
    /// Whether the pod's containers see each other's processes.
    pub share_processes: bool,
    /// Whether root in the pod is nobody on the node.
    pub own_users: bool,
    /// Ports of the node that lead to the pod.
    pub host_ports: Vec<crate::network::host_ports::HostPort>,
    /// What is to run it, as a RuntimeClass names it; whatever there is where empty.
    pub runtime_handler: String,
    /// Limits of the pod's cgroup, the sum of its containers' where each has one.
    pub resources: Resources,
}

/// Limits in the kernel's terms. `None` means no limit.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Resources {
    /// Relative weight: 2 to 262144, 1024 for one CPU.
    pub cpu_shares: Option<u64>,
    /// Microseconds of CPU time in each period.
    pub cpu_quota: Option<i64>,
    /// Length of a period in microseconds.
    pub cpu_period: Option<u64>,
    /// Bytes of memory.
    pub memory_limit: Option<i64>,
    /// Adjustment of the out-of-memory score, -1000 to 1000.
    pub oom_score_adj: Option<i32>,
    /// Number of processes.
    pub pids_limit: Option<i64>,
    /// Processors to run on, such as `0,2-3`.
    pub cpus: Option<String>,
    /// Nodes of the machine to take memory from, in the same form.
    pub memory_nodes: Option<String>,
    /// Huge pages; of sizes that are not there, none.
    pub pages: Pages,
    /// Bytes of memory that may go to a disk.
    pub swap_limit: u64,
    /// Whether only the process dies that there is no memory for, not all of the container.
    pub is_killed_singly: bool,
}

/// Which mounts made on one side later are seen on the other.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Propagation {
    /// None.
    #[default]
    Private,
    /// The node's in the container.
    HostToContainer,
    /// Both ways.
    Bidirectional,
}

/// Whose processes a container sees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub enum Processes {
    /// Its own.
    #[default]
    Own,
    /// All of the pod.
    Pod,
    /// All of the node.
    Node,
    /// Those of another container, named by its identifier.
    Of(String),
}

/// A file or folder of the node that a container sees.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Mount {
    /// Path on the node.
    pub host_path: PathBuf,
    /// Path in the container.
    pub container_path: PathBuf,
    /// Whether the container may only read.
    pub read_only: bool,
    /// Whether mounts within may only be read as well.
    pub recursive_read_only: bool,
    /// What becomes of later mounts.
    pub propagation: Propagation,
}

/// A device of the node, or a folder of devices, that a container may use.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// Path on the node.
    pub host_path: PathBuf,
    /// Path in the container; none where one of its mounts shows the device.
    pub container_path: Option<PathBuf>,
    /// Of `r`, `w` and `m`: read, write, make files of it. All where empty.
    pub permissions: String,
}

/// A container to make within a sandbox.
#[derive(Clone, Debug, Default)]
pub struct ContainerConfig {
    /// Name within the pod.
    pub name: String,
    /// Counts up with each restart.
    pub attempt: u32,
    /// Image, as [`ImageService::pull_image`] returned it.
    pub image: String,
    /// Replaces the image's entry point where not empty.
    pub command: Vec<String>,
    /// Replaces the image's arguments where not empty.
    pub args: Vec<String>,
    /// Working directory; the image's where empty.
    pub working_dir: String,
    /// Environment; comes after the image's own and wins over it.
    pub env: Vec<(String, String)>,
    /// Files and folders of the node.
    pub mounts: Vec<Mount>,
    /// Image volumes that the runtime mounts itself.
    pub image_mounts: Vec<ImageMount>,
    /// Devices of the node that the container may use.
    pub devices: Vec<Device>,
    /// Names of devices that files of vendors on the node describe, such as `vendor.com/gpu=gpu0`.
    pub cdi_devices: Vec<String>,
    /// Labels kept with the container.
    pub labels: BTreeMap<String, String>,
    /// Log file, relative to the sandbox's log directory, such as `nginx/0.log`; CRI format.
    pub log_path: PathBuf,
    /// Limits.
    pub resources: Resources,
    /// Numeric user; the image's where `None`.
    pub run_as_user: Option<i64>,
    /// Numeric group; the image's where `None`.
    pub run_as_group: Option<i64>,
    /// Further groups.
    pub supplemental_groups: Vec<i64>,
    /// All capabilities and devices.
    pub privileged: bool,
    /// Capabilities to add to the default set, such as `NET_ADMIN` or `ALL`.
    pub capabilities_add: Vec<String>,
    /// Capabilities to take from the default set.
    pub capabilities_drop: Vec<String>,
    /// Whether the root file system is read-only.
    pub read_only_root_filesystem: bool,
    /// Whether a process may gain privileges (the inverse of `no_new_privs`).
    pub allow_privilege_escalation: bool,
    /// Whether the container has a terminal.
    pub tty: bool,
    /// Whether standard input stays open.
    pub stdin: bool,
    /// Whether it is closed after the first client that was attached to it.
    pub stdin_once: bool,
    /// Whose processes it sees.
    pub processes: Processes,
    /// Whether nothing of /proc is hidden or protected.
    pub unmasked_proc: bool,
    /// Whether groups of the image's files count; otherwise only those that are named here.
    pub merge_image_groups: bool,
    /// Which system calls are refused.
    pub seccomp: Seccomp,
    /// AppArmor profile of the node that holds it back; none where empty.
    pub apparmor: String,
    /// Whether it opts out of the default AppArmor profile that a CRI runtime applies.
    pub apparmor_unconfined: bool,
    /// Signal that asks it to end; the image's where empty.
    pub stop_signal: String,
}

/// Whether a sandbox can hold containers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum SandboxState {
    /// Its shim and its network are there.
    Ready,
    /// Stopped, or its shim died.
    NotReady,
}

/// A sandbox as it is.
#[derive(Clone, Debug)]
pub struct Sandbox {
    /// Identifier, unique on the node.
    pub id: String,
    /// `metadata.uid` of the pod.
    pub pod_uid: String,
    /// Name of the pod.
    pub pod_name: String,
    /// Namespace of the pod.
    pub pod_namespace: String,
    /// As in [`SandboxConfig::attempt`].
    pub attempt: u32,
    /// State.
    pub state: SandboxState,
    /// Addresses of the pod; empty for the host's network.
    pub ips: Vec<String>,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
}

/// Where a container is in its life.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ContainerState {
    /// Made, not started.
    Created,
    /// Running.
    Running,
    /// Ended; the exit fields are set.
    Exited,
    /// Its shim died and took the knowledge with it.
    Unknown,
}

/// A container as it is.
#[derive(Clone, Debug)]
pub struct Container {
    /// Identifier, unique on the node; 64 hexadecimal digits.
    pub id: String,
    /// Sandbox that holds it.
    pub sandbox_id: String,
    /// Name within the pod.
    pub name: String,
    /// As in [`ContainerConfig::attempt`].
    pub attempt: u32,
    /// Image as given at creation.
    pub image: String,
    /// Digest reference of the image, for `imageID`.
    pub image_ref: String,
    /// State.
    pub state: ContainerState,
    /// Nanoseconds since the epoch.
    pub created_at: i64,
    /// Nanoseconds since the epoch; 0 before the start.
    pub started_at: i64,
    /// Nanoseconds since the epoch; 0 before the end.
    pub finished_at: i64,
    /// Exit code; 128 + n after signal n.
    pub exit_code: i32,
    /// `Completed`, `Error`, `OOMKilled`, `StartError` or `ContainerCannotRun`.
    pub reason: String,
    /// Further words on the end.
    pub message: String,
    /// Process identifier of the first process in the node's namespace; 0 when not running, and with a CRI runtime.
    pub pid: u32,
    /// Absolute path of the log.
    pub log_path: PathBuf,
    /// Labels given at creation.
    pub labels: BTreeMap<String, String>,
    /// Who its first process runs as.
    pub user: Option<ContainerUser>,
}

/// Who a container's first process runs as, as the container sees it.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct ContainerUser {
    /// User.
    pub uid: u32,
    /// Group.
    pub gid: u32,
    /// All its groups.
    pub groups: Vec<u32>,
}

/// An image on the node.
#[derive(Clone, Debug, Default)]
pub struct Image {
    /// `sha256:...` of the image's configuration.
    pub id: String,
    /// Tags.
    pub repo_tags: Vec<String>,
    /// Digest references.
    pub repo_digests: Vec<String>,
    /// Bytes on disk.
    pub size: u64,
    /// User of the image, as written in it.
    pub user: String,
    /// Exempt from garbage collection, because the runtime needs it.
    pub pinned: bool,
}

/// A command to run in a container with its streams attached.
#[derive(Clone, Debug, Default)]
pub struct ExecRequest {
    /// Command and arguments.
    pub command: Vec<String>,
    /// Whether standard input is wanted.
    pub stdin: bool,
    /// Whether the command has a terminal.
    pub tty: bool,
}

/// A running command.
pub struct ExecSession {
    /// Bytes for standard input; dropping it closes the input.
    pub stdin: Option<mpsc::Sender<Bytes>>,
    /// Standard output, or the terminal.
    pub stdout: mpsc::Receiver<Bytes>,
    /// Standard error; ends at once with a terminal.
    pub stderr: mpsc::Receiver<Bytes>,
    /// New sizes of the terminal: columns, rows.
    pub resize: Option<mpsc::Sender<(u16, u16)>>,
    /// Exit code, once the command has ended.
    pub exit: oneshot::Receiver<Result<i32, RuntimeError>>,
    /// Whether it is over once the client has nothing more to say: the input stays open for the next one.
    pub ends_with_input: bool,
}

/// What a command that was waited for has left.
#[derive(Clone, Debug, Default)]
pub struct ExecResult {
    /// Standard output, cut at 16 KiB.
    pub stdout: Vec<u8>,
    /// Standard error, cut at 16 KiB.
    pub stderr: Vec<u8>,
    /// Exit code.
    pub exit_code: i32,
}
