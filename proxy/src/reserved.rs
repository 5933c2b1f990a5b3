//! The ports that Kontiki itself uses on the cluster's machines. No Service rules are generated for
//! these ports. Pure.

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

/// A Service protocol, such as `TCP`, and a port.
pub type Port = (&'static str, u16);

/// Ports, and the addresses at which they are reserved.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ReservedPorts {
    /// The addresses of all Nodes.
    pub nodes: Arc<BTreeSet<IpAddr>>,
    /// The addresses of the API servers, which need not be Nodes.
    pub servers: BTreeSet<IpAddr>,
    pub ports: Vec<Port>,
}

impl ReservedPorts {
    /// The control plane's VIP. Call it on the agent's own settings, in which `servers` has only
    /// the VIP and the `node_addresses`.
    #[must_use]
    pub fn vip(&self, node_addresses: &[IpAddr]) -> Option<IpAddr> {
        self.servers.iter().copied().find(|address| !node_addresses.contains(address))
    }

    /// Whether the port is reserved at `address`. Pass `None` as the address for a node port.
    #[must_use]
    pub fn includes(&self, address: Option<IpAddr>, protocol: &str, port: u16) -> bool {
        self.ports.contains(&(protocol, port))
            && address.is_none_or(|address| {
                self.nodes.contains(&address) || self.servers.contains(&address)
            })
    }
}
