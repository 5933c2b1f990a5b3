//! The probe targets of the agent's failure detector, and the error message for a broken path.
//! Pure.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use kontiki_api::cidr::Cidr;

use super::{Mode, mode::USE_VXLAN, plan::Node};

/// The nodes to probe. With built-in pod routes, a node is probed at the first address of its pod
/// CIDR, and otherwise at its `InternalIP`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Targets {
    /// The address at which this node is probed.
    pub local_address: Ipv4Addr,
    /// The other nodes, by probed address.
    pub peers: BTreeMap<Ipv4Addr, Target>,
    /// The packet size that each path must support; `None` if another program connects the nodes'
    /// pods.
    pub mtu: Option<u32>,
}

/// A peer node to probe.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    pub name: String,
    /// The node's `InternalIP` addresses.
    pub addresses: Vec<IpAddr>,
    /// Empty if another program connects the nodes' pods, because it may assign other addresses.
    pub pod_cidrs: Vec<Cidr>,
    pub is_ready: bool,
    tunnel: Option<Mode>,
}

/// The result of the recent probes.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Outcome {
    /// Whether this node responds to its own probes; `None` before the first probe.
    pub echo: Option<bool>,
    /// Peers that full-size packets do not reach. The value is whether small packets reach the
    /// peer.
    pub failed_paths: BTreeMap<Ipv4Addr, bool>,
}

fn v4(address: IpAddr) -> Option<Ipv4Addr> {
    if let IpAddr::V4(address) = address { Some(address) } else { None }
}

impl Targets {
    /// Each item of `peers` is a node, its probe address, and the tunnel used to reach it. Returns
    /// `None` if `local_address` is not IPv4.
    pub(super) fn new<'a>(
        local_address: IpAddr,
        peers: impl Iterator<Item = (&'a Node, IpAddr, Option<Mode>)>,
        mtu: Option<u32>,
    ) -> Option<Self> {
        let peers = peers.filter(|(_, address, _)| *address != local_address).filter_map(
            |(node, address, tunnel)| {
                let name = node.name().to_owned();
                let addresses = node.addresses("InternalIP").collect();
                let pod_cidrs = if mtu.is_some() { node.pod_cidrs() } else { Vec::new() };
                let is_ready = node.is_ready();
                Some((v4(address)?, Target { name, addresses, pod_cidrs, is_ready, tunnel }))
            },
        );
        Some(Self { local_address: v4(local_address)?, peers: peers.collect(), mtu })
    }

    /// Describes the first failed path to a Ready node. Both ends produce the same text.
    pub(super) fn describe_failure(&self, local_name: &str, outcome: &Outcome) -> Option<String> {
        let mut failed = outcome
            .failed_paths
            .iter()
            .filter_map(|(address, small)| Some((self.peers.get(address)?, *small)));
        let (peer, passes_small) = failed.find(|(peer, _)| peer.is_ready)?;
        let mtu = self.mtu?;
        let cause = match peer.tunnel.and_then(Mode::port) {
            _ if passes_small => format!(
                "packets of {mtu} bytes are lost; lower the interfaces' MTU to the network's"
            ),
            Some(port) => format!(
                "no packet passes; if both machines are running, open UDP port {port} between \
                 them, and allow ICMP from pods"
            ),
            None => format!("no packet passes; if both machines are running, {USE_VXLAN}"),
        };
        Some(format!(
            "between {} and {} {cause}",
            local_name.min(&peer.name),
            local_name.max(&peer.name)
        ))
    }
}
