//! The nodes to which the forwarder connects, kept current as nodes are added and removed.

use std::{
    collections::BTreeMap,
    net::{Ipv4Addr, SocketAddr},
    path::PathBuf,
    sync::Arc,
};

use anyhow::Result;
use kontiki_client::https::HttpsTransport;
use tokio::sync::watch;

use crate::{
    paths::Paths,
    spec::{ClusterSpec, Node, Role},
};

/// The latest [`Backends`].
pub type CurrentBackends = watch::Receiver<Arc<Backends>>;

/// The addresses of a cluster's nodes.
#[derive(Default)]
pub struct Backends {
    /// All nodes. Any node routes to any Service; agents come first because they run the pods.
    pub nodes: Vec<Ipv4Addr>,
    pub servers: Vec<Ipv4Addr>,
    pub api_port: u16,
    /// Unix sockets for connection handover, by server address.
    pub handover: BTreeMap<Ipv4Addr, PathBuf>,
}

impl Backends {
    pub fn from_spec(paths: &Paths, spec: &ClusterSpec) -> Self {
        let mut nodes = spec.nodes();
        let servers = spec.server_nodes();
        nodes.sort_by_key(|node| node.role == Role::Server);
        let addresses = |nodes: &[Node]| nodes.iter().map(|node| node.address).collect();
        let handover = servers
            .iter()
            .filter_map(|node| Some((node.address, paths.handover_socket(&node.name)?)))
            .collect();
        Self {
            nodes: addresses(&nodes),
            servers: addresses(&servers),
            api_port: spec.ports().api,
            handover,
        }
    }

    /// The address of `port` on every node, rotated by `rotation` for round-robin.
    pub fn node_addresses(&self, port: u16, rotation: usize) -> Vec<SocketAddr> {
        let mut addresses: Vec<_> =
            self.nodes.iter().map(|node| SocketAddr::from((*node, port))).collect();
        addresses.rotate_left(rotation % self.nodes.len().max(1));
        addresses
    }
}

/// Applies each change of the spec to `backends` and to the servers of the forwarder's API client.
pub async fn watch_spec(
    paths: &Paths,
    mut specs: watch::Receiver<ClusterSpec>,
    backends: watch::Sender<Arc<Backends>>,
    transport: &HttpsTransport,
) -> Result<()> {
    while specs.changed().await.is_ok() {
        let spec = specs.borrow_and_update().clone();
        backends.send_replace(Arc::new(Backends::from_spec(paths, &spec)));
        transport.set_servers(&spec.api_servers())?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::net::IpAddr;

    use super::*;

    const SERVERS: [Ipv4Addr; 2] = [Ipv4Addr::new(10, 89, 0, 11), Ipv4Addr::new(10, 89, 0, 12)];

    #[test]
    fn backends_rotate_round_robin() {
        let backends = Backends { nodes: SERVERS.to_vec(), ..Backends::default() };
        let order = |rotation| {
            backends.node_addresses(30080, rotation).iter().map(SocketAddr::ip).collect::<Vec<_>>()
        };
        let [first, second] = SERVERS.map(IpAddr::from);
        assert_eq!(order(0), [first, second]);
        assert_eq!(order(1), [second, first]);
        assert_eq!(order(2), [first, second]);
        assert!(Backends { nodes: vec![], ..backends }.node_addresses(30080, 1).is_empty());
    }
}
