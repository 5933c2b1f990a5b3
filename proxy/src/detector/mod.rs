//! Detects unreachable nodes without the control plane, and checks that full-size packets cross the
//! pod network.
//!
//! `state_machine` makes all decisions and is pure. [`run`] connects it to the network.

mod persisted;
mod ring;
mod silence;
#[cfg(test)]
mod simulation;
mod sockets;
mod state_machine;
mod thread;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    time::Duration,
};

pub use self::{
    persisted::Persisted,
    sockets::PORT,
    thread::{Options, run},
};
use crate::model::Endpoint;

/// The probed addresses of the cluster's nodes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// This node's address.
    pub self_address: Ipv4Addr,
    /// The other nodes' addresses.
    pub peers: Vec<Ipv4Addr>,
    /// The peers whose Node is not Ready.
    pub not_ready: BTreeSet<Ipv4Addr>,
    /// The size of a full-size probe.
    pub mtu: usize,
}

/// The detector's output.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Verdicts {
    /// Whether this node responds to its own ICMP probes. If a sysctl or a firewall blocks them,
    /// all other fields are empty.
    pub is_icmp_working: bool,
    /// The peers that get no new connections from this node.
    pub unreachable: BTreeSet<Ipv4Addr>,
    /// The unreachable peers that have not responded for three seconds, during which this node's
    /// timers were on time and it did not suspect itself. Connections to their pods may be reset.
    pub silent: BTreeSet<Ipv4Addr>,
    /// The monitored peers that neither direct nor indirect probes reach, each with a lower bound
    /// on how long it has been unresponsive. The duration is `None` while most monitored peers are
    /// unresponsive, not counting those known to be down, which suggests a fault on this node.
    pub lost: BTreeMap<Ipv4Addr, Option<Duration>>,
    /// The monitored peers that full-size probes do not reach. The value is true if small probes
    /// still reach the peer.
    pub failed_paths: BTreeMap<Ipv4Addr, bool>,
}

/// The nodes whose endpoints get no new connections.
#[derive(Clone, Debug, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct UnreachableNodes {
    pub names: BTreeSet<String>,
    /// Node IPs, for endpoints without a `nodeName`, such as the API servers.
    pub addresses: BTreeSet<IpAddr>,
}

impl UnreachableNodes {
    pub(crate) fn includes(&self, endpoint: &Endpoint) -> bool {
        self.names.contains(&endpoint.node_name)
            || (!self.addresses.is_empty()
                && endpoint.address().is_some_and(|address| self.addresses.contains(&address)))
    }
}
