//! What only the host of a local cluster can observe: the state of its nodes' processes.

use serde::Serialize;

/// The state of a node's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ProcessState {
    /// The node's init is running.
    Running,
    /// Stopped by `kontiki node stop`.
    Stopped,
    /// Paused by `kontiki node pause`.
    Paused,
    /// Not running, although it was not stopped.
    Down,
}

/// The state of a node, as observed from the host.
#[derive(Clone, Debug)]
pub struct ObservedNode {
    pub name: String,
    /// The address of the API, on a server.
    pub api: Option<std::net::SocketAddr>,
    pub process: ProcessState,
    /// Whether the node has a ready API server.
    pub api_ready: bool,
    /// Whether undecryptable Secrets are the only reason why the API server is not ready.
    pub cannot_decrypt: bool,
}

/// The state of a cluster, as observed from the host.
#[derive(Clone, Debug)]
pub struct HostStatus {
    /// Name of the cluster.
    pub name: String,
    /// Whether the supervisor runs.
    pub supervised: bool,
    /// Every node of the spec.
    pub nodes: Vec<ObservedNode>,
}

impl HostStatus {
    /// Whether no node is running or about to be started, as after `down --keep-data`, a reboot, or
    /// `node stop` of every node.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.nodes.iter().all(|node| {
            node.process == ProcessState::Stopped
                || node.process == ProcessState::Down && !self.supervised
        })
    }

    /// The control-plane nodes.
    pub fn servers(&self) -> impl Iterator<Item = &ObservedNode> {
        self.nodes.iter().filter(|node| node.api.is_some())
    }
}
