//! The state of a local cluster as observed from the host: the nodes' processes, and the servers' readiness.

use std::net::SocketAddr;

use anyhow::{Context, Result};
use kontiki_client::Client;
use serde::Serialize;

use super::{
    faults,
    forwarder::{probe::Probe, services},
    link,
    paths::Paths,
    provision, supervisor,
};
use crate::spec::{API_PORT, Node, Role};

/// The state of a node's processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Process {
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
    pub node: Node,
    pub process: Process,
    /// Whether the node has a ready API server.
    pub api_ready: bool,
    /// Whether undecryptable Secrets are the only reason why the API server is not ready.
    pub cannot_decrypt: bool,
}

/// The state of a cluster, as observed from the host.
#[derive(Clone, Debug)]
pub struct Processes {
    /// Name of the cluster.
    pub name: String,
    /// Whether the supervisor runs.
    pub supervised: bool,
    /// Every node of the spec.
    pub nodes: Vec<ObservedNode>,
}

impl Processes {
    /// Inspects the nodes' processes and probes the servers. Blocks.
    pub fn observe(cluster: &str) -> Result<Self> {
        let paths = Paths::new(cluster)?;
        let observe =
            |node: Node| ObservedNode { process: process(&paths, &node), node, api_ready: false, cannot_decrypt: false };
        let mut nodes: Vec<_> = provision::read_spec(&paths)?.nodes().into_iter().map(observe).collect();
        if link::is_pinned(&paths.link()) {
            let ca = paths.pki().join("ca.crt");
            let probe = Probe::new(&std::fs::read_to_string(&ca).with_context(|| format!("read {}", ca.display()))?)?;
            nodes = link::inside(&paths.link(), async move |_| {
                let servers = nodes.iter_mut().filter(|one| one.node.role == Role::Server && one.process == Process::Running);
                let probes = servers.map(async |server| {
                    let address = SocketAddr::from((server.node.address, API_PORT));
                    server.api_ready = probe.is_ready(address).await;
                    server.cannot_decrypt = !server.api_ready && probe.fails_only_to_decrypt(address).await;
                });
                futures::future::join_all(probes).await;
                Ok(nodes)
            })?;
        }
        Ok(Self { name: cluster.to_owned(), supervised: supervisor::running(&paths)?.is_some(), nodes })
    }

    /// Whether no node is running or about to be started, as after `down --keep-data`, a reboot, or `node stop` of every node.
    #[must_use]
    pub fn is_stopped(&self) -> bool {
        self.nodes.iter().all(|node| node.process == Process::Stopped || node.process == Process::Down && !self.supervised)
    }

    /// The control-plane nodes.
    pub fn servers(&self) -> impl Iterator<Item = &ObservedNode> {
        self.nodes.iter().filter(|one| one.node.role == Role::Server)
    }

    /// Runs `read` with an admin client that connects to the ready servers. Blocks.
    pub fn query<T: Send + 'static>(&self, read: impl AsyncFnOnce(Client) -> Result<T> + Send + 'static) -> Result<T> {
        let paths = Paths::new(&self.name)?;
        let ready: Vec<_> = self.servers().filter(|server| server.api_ready).map(|server| server.node.api_server()).collect();
        anyhow::ensure!(!ready.is_empty(), "no API server responds");
        let client = services::client_of(&paths, ready)?;
        link::inside(&paths.link(), async move |_| read(client).await)
    }
}

fn process(paths: &Paths, node: &Node) -> Process {
    match faults::running(paths, node) {
        _ if faults::is_stopped(paths, node) => Process::Stopped,
        None => Process::Down,
        Some(init) if faults::is_paused(init) => Process::Paused,
        Some(_) => Process::Running,
    }
}
