//! The state of a local cluster as observed from the host: the nodes' processes, and the servers'
//! readiness.

use anyhow::Result;
use kontiki_client::Client;
use kontiki_cluster::status::ProcessState;
pub use kontiki_cluster::status::{HostStatus, ObservedNode};

use crate::{
    faults,
    forwarder::{probe::Probe, services},
    link,
    paths::Paths,
    provision,
    spec::{Node, Role},
    supervisor,
};

/// Inspects the nodes' processes and probes the servers. Blocks.
pub fn observe(cluster: &str) -> Result<HostStatus> {
    let paths = Paths::new(cluster)?;
    let observe = |node: Node| ObservedNode {
        process: process_state(&paths, &node),
        api: (node.role == Role::Server).then_some(node.api_address()),
        name: node.name,
        api_ready: false,
        cannot_decrypt: false,
    };
    let mut nodes: Vec<_> =
        provision::read_spec(&paths)?.nodes().into_iter().map(observe).collect();
    if link::is_up(&paths) {
        let probe = Probe::new(&paths)?;
        nodes = link::run_on_node_network(&paths, async move || {
            let servers =
                nodes.iter_mut().filter(|observed| observed.process == ProcessState::Running);
            let probes = servers.map(async |server| {
                let Some(address) = server.api else { return };
                server.api_ready = probe.is_ready(address).await;
                server.cannot_decrypt =
                    !server.api_ready && probe.fails_only_to_decrypt(address).await;
            });
            futures::future::join_all(probes).await;
            Ok(nodes)
        })?;
    }
    Ok(HostStatus {
        name: cluster.to_owned(),
        supervised: supervisor::running_pid(&paths)?.is_some(),
        nodes,
    })
}

/// Runs `read` with an admin client that connects to the ready servers. Blocks.
pub fn query<T: Send + 'static>(
    host: &HostStatus,
    read: impl AsyncFnOnce(Client) -> Result<T> + Send + 'static,
) -> Result<T> {
    let paths = Paths::new(&host.name)?;
    let ready: Vec<_> = host
        .servers()
        .filter(|server| server.api_ready)
        .filter_map(|server| Some(format!("https://{}", server.api?)))
        .collect();
    anyhow::ensure!(!ready.is_empty(), "no API server responds");
    let client = services::client_for_servers(&paths, ready)?;
    link::run_on_node_network(&paths, async move || read(client).await)
}

fn process_state(paths: &Paths, node: &Node) -> ProcessState {
    match faults::init_pid(paths, node) {
        _ if faults::is_stopped(paths, node) => ProcessState::Stopped,
        None => ProcessState::Down,
        Some(init) if faults::is_paused(init) => ProcessState::Paused,
        Some(_) => ProcessState::Running,
    }
}
