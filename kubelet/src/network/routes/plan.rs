//! Decides how this node reaches each peer, from the Nodes and the cluster's setting. Pure.

use std::net::IpAddr;

use kontiki_api::cidr::Cidr;
use serde::{Deserialize, Deserializer, Serialize, Serializer};
use serde_json::json;

use super::Mode;
use crate::{
    network::addresses::PodCidr,
    node::watcher::{Condition, ConditionStatus},
};

/// The Node annotation that holds an [`Announcement`] as JSON.
pub const ANNOTATION: &str = "kontiki.io/pod-network";
/// The kernel disables IPv6 on an interface with a smaller MTU.
const IPV6_MTU_MIN: u32 = 1280;
/// A lower bound that limits the effect of a wrongly announced MTU.
const IPV4_MTU_MIN: u32 = 576;

/// The settings that a node publishes for its peers, once it can receive traffic in that mode.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Announcement {
    pub mode: Mode,
    /// The MTU of the interface that has the node's address.
    pub mtu: u32,
    /// The WireGuard public key, in base64.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub public_key: Option<String>,
    /// Whether the first address of the node's pod CIDR responds to ICMP echo requests.
    pub echo: bool,
}

/// The fields of a Node that routing depends on. The API server's `routing` view must contain them
/// all.
#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Node {
    metadata: Metadata,
    spec: Spec,
    status: Status,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Metadata {
    name: String,
    annotations: Annotations,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Annotations {
    #[serde(
        rename = "kontiki.io/pod-network",
        deserialize_with = "parse_announcement",
        serialize_with = "write_announcement"
    )]
    announcement: Option<Announcement>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Spec {
    #[serde(rename = "podCIDRs")]
    pod_cidrs: Vec<String>,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Status {
    addresses: Vec<Address>,
    #[serde(
        rename = "conditions",
        deserialize_with = "parse_readiness",
        serialize_with = "write_readiness"
    )]
    is_ready: bool,
}

#[derive(Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
struct Address {
    #[serde(rename = "type")]
    kind: String,
    address: String,
}

fn parse_announcement<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<Announcement>, D::Error> {
    Ok(serde_json::from_str(&String::deserialize(deserializer)?).ok())
}

fn parse_readiness<'de, D: Deserializer<'de>>(deserializer: D) -> Result<bool, D::Error> {
    Ok(Vec::<Condition>::deserialize(deserializer)?
        .iter()
        .any(|condition| condition.kind == "Ready" && condition.status == ConditionStatus::True))
}

fn write_announcement<S: Serializer>(
    announcement: &Option<Announcement>,
    serializer: S,
) -> Result<S::Ok, S::Error> {
    serializer.collect_str(&json!(announcement))
}

fn write_readiness<S: Serializer>(is_ready: &bool, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_seq(is_ready.then(|| json!({ "type": "Ready", "status": "True" })))
}

impl Node {
    pub fn name(&self) -> &str {
        &self.metadata.name
    }

    /// The node's announcement. `None` if the node runs an earlier release or its routes are
    /// managed externally.
    pub fn announcement(&self) -> Option<&Announcement> {
        self.metadata.annotations.announcement.as_ref()
    }

    pub fn mode(&self) -> Mode {
        self.announcement().map_or(Mode::Auto, |announcement| announcement.mode)
    }

    pub fn is_ready(&self) -> bool {
        self.status.is_ready
    }

    /// The node's addresses of one type, such as `InternalIP`.
    pub fn addresses(&self, kind: &'static str) -> impl Iterator<Item = IpAddr> {
        self.status
            .addresses
            .iter()
            .filter(move |entry| entry.kind == kind)
            .filter_map(|entry| entry.address.parse().ok())
    }

    pub fn pod_cidrs(&self) -> Vec<Cidr> {
        self.spec.pod_cidrs.iter().filter_map(|range| Cidr::parse(range)).collect()
    }

    /// The node's pod CIDRs in the IP families of `addresses`.
    pub fn ranges(&self, addresses: &[IpAddr]) -> Vec<PodCidr> {
        let ranges = self.spec.pod_cidrs.iter().filter_map(|range| PodCidr::parse(range));
        ranges
            .filter(|range| addresses.iter().any(|address| range.has_same_family(address)))
            .collect()
    }
}

/// Another node that has pod CIDRs.
pub struct Peer<'a> {
    pub node: &'a Node,
    /// The mode of the path to this peer.
    pub mode: Mode,
    /// Each pod CIDR with the node's address of the same family. Not empty.
    pub routes: Vec<(PodCidr, IpAddr)>,
}

/// The mode of the path between two nodes; both compute the same result. Until both have announced
/// `setting`, the path keeps the old mode, because the agent of the node that has not switched may
/// be down.
fn path_mode(setting: Mode, node_modes: [Mode; 2]) -> Mode {
    node_modes.into_iter().filter(|mode| *mode != setting).min().unwrap_or(setting)
}

/// The peers of the node `local_node`, ordered by name. `addresses` are the addresses of
/// `local_node` and select the IP families.
pub fn peers<'a>(
    local_node: &Node,
    addresses: &[IpAddr],
    setting: Mode,
    nodes: impl Iterator<Item = &'a Node>,
) -> Vec<Peer<'a>> {
    let peer = |node: &'a Node| {
        let route = |range: PodCidr| {
            Some((
                range,
                node.addresses("InternalIP").find(|address| range.has_same_family(address))?,
            ))
        };
        let routes: Vec<_> = node.ranges(addresses).into_iter().filter_map(route).collect();
        (!routes.is_empty()).then(|| Peer {
            node,
            mode: path_mode(setting, [local_node.mode(), node.mode()]),
            routes,
        })
    };
    let mut peers: Vec<_> =
        nodes.filter(|node| node.name() != local_node.name()).filter_map(peer).collect();
    peers.sort_by_key(|peer| peer.node.name());
    peers
}

/// The MTU of pods and tunnels: the smallest link MTU minus the largest encapsulation overhead, so
/// that paths do not depend on ICMP path MTU discovery.
pub fn mtu(link_mtu: u32, addresses: &[IpAddr], peers: &[Peer<'_>], local_mode: Mode) -> u32 {
    let configured = peers.iter().filter(|peer| peer.mode != Mode::Auto);
    let smallest =
        configured.filter_map(|peer| Some(peer.node.announcement()?.mtu)).fold(link_mtu, u32::min);
    let overhead =
        peers.iter().map(|peer| peer.mode.overhead()).fold(local_mode.overhead(), u32::max);
    smallest.saturating_sub(overhead).max(if addresses.iter().any(IpAddr::is_ipv6) {
        IPV6_MTU_MIN
    } else {
        IPV4_MTU_MIN
    })
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    fn node(index: u8, announced: Option<(Mode, u32)>) -> Node {
        let text = json!(announced.map(|(mode, mtu)| Announcement {
            mode,
            mtu,
            ..Announcement::default()
        }))
        .to_string();
        let address = |address: String| json!({"type": "InternalIP", "address": address});
        let node = json!({
            "metadata": {"name": index.to_string(), "annotations": {ANNOTATION: text}},
            "spec": {
                "podCIDRs": [format!("10.244.{index}.0/24"), format!("fd00:1:0:{index}::/64")],
            },
            "status": {
                "addresses": [
                    address(format!("10.0.0.{index}")),
                    address(format!("fd00::{index}")),
                ],
            },
        });
        serde_json::from_value(node).unwrap()
    }

    #[test]
    fn path_mode_switches_after_both_nodes_announce_the_new_mode() {
        let addresses = ["10.0.0.1".parse().unwrap()];
        let announced = [
            Some((Mode::Wireguard, 9000)),
            Some((Mode::Wireguard, 1400)),
            Some((Mode::Vxlan, 1500)),
            None,
        ];
        let nodes: Vec<_> = (1..)
            .zip(announced)
            .map(|(node_index, announced)| node(node_index, announced))
            .collect();
        let peers_of =
            |index: usize| peers(&nodes[index], &addresses, Mode::Wireguard, nodes.iter());
        let modes: Vec<_> = peers_of(0).iter().map(|peer| peer.mode).collect();
        assert_eq!(modes, [Mode::Wireguard, Mode::Vxlan, Mode::Auto]);
        assert_eq!(modes, [1, 2, 3].map(|index| peers_of(index)[0].mode));
        assert_eq!(mtu(9000, &addresses, &peers_of(0), Mode::Wireguard), 1320);
    }

    #[test]
    fn peer_gets_one_route_per_shared_ip_family() {
        let nodes = [node(1, None), node(2, None), Node::default()];
        let addresses = ["10.0.0.1", "fd00::1"].map(|address| address.parse().unwrap());
        let routes = |addresses| {
            let routes = peers(&nodes[0], addresses, Mode::Auto, nodes.iter())
                .into_iter()
                .flat_map(|peer| peer.routes);
            routes.map(|(range, via)| format!("{} {via}", range.network().0)).collect::<Vec<_>>()
        };
        assert_eq!(routes(&addresses[..1]), ["10.244.2.0 10.0.0.2"]);
        assert_eq!(routes(&addresses), ["10.244.2.0 10.0.0.2", "fd00:1:0:2:: fd00::2"]);
    }
}
