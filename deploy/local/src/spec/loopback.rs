//! The addresses and ports of a simulated cluster, whose nodes share the host's network.

use serde::{Deserialize, Serialize};

use super::{API_PORT, ClusterSpec, KUBELET_PORT, STORE_CLIENT_PORT, STORE_PEER_PORT};

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Loopback {
    /// The first three octets of the nodes' addresses, within 127.0.0.0/8.
    pub prefix: [u8; 3],
    pub ports: Ports,
}

/// The ports on which every node of a cluster listens.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ports {
    pub api: u16,
    pub store_client: u16,
    pub store_peer: u16,
    pub kubelet: u16,
}

impl ClusterSpec {
    #[must_use]
    pub fn ports(&self) -> Ports {
        let standard = Ports {
            api: API_PORT,
            store_client: STORE_CLIENT_PORT,
            store_peer: STORE_PEER_PORT,
            kubelet: KUBELET_PORT,
        };
        self.loopback.map_or(standard, |loopback| loopback.ports)
    }
}
