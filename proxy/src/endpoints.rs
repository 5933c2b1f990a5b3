//! Selects the endpoints of a Service port for this node, by readiness and topology hints. Pure.
//!
//! <https://kubernetes.io/docs/reference/networking/virtual-ips/>

use std::{collections::BTreeSet, net::IpAddr, sync::Arc};

use crate::{
    detector::Unreachable,
    model::{Endpoint, Node, ServicePort, Slice},
};

/// Address and port of an endpoint.
pub type Target = (IpAddr, u16);

/// Address families.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    V4,
    V6,
}

impl Family {
    #[must_use]
    pub fn of(address: &IpAddr) -> Self {
        if address.is_ipv4() { Self::V4 } else { Self::V6 }
    }

    /// Returns this family's CIDR from a list such as `10.244.0.0/16,fd00:10:244::/56`, or an empty
    /// string.
    #[must_use]
    pub fn network_in(self, cidrs: &str) -> &str {
        let is_ours = |cidr: &&str| cidr.contains(':') == (self == Self::V6);
        cidrs.split(',').map(str::trim).find(is_ours).unwrap_or_default()
    }

    fn address_type(self) -> &'static str {
        match self {
            Self::V4 => "IPv4",
            Self::V6 => "IPv6",
        }
    }
}

/// Endpoints of a port.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Endpoints {
    /// Targets for traffic policy `Cluster`.
    pub cluster: Vec<Target>,
    /// Targets on this node, for traffic policy `Local`.
    pub local: Vec<Target>,
    /// The ready subset of `local`. Only these count for load balancer health checks.
    pub ready_here: Vec<Target>,
    /// Endpoints that existing flows may keep using, regardless of topology.
    pub serving: Vec<Target>,
}

/// Selects a port's ready endpoints, preferring endpoints with topology hints for this node or
/// zone. If none is ready, selects the terminating endpoints that are still serving. Endpoints on
/// `unreachable` nodes are omitted, unless no other endpoint can receive traffic.
pub fn of<'a>(
    slices: impl Iterator<Item = &'a Arc<Slice>>,
    port: &ServicePort,
    family: Family,
    node: &Node,
    unreachable: &Unreachable,
) -> Endpoints {
    including_headless(slices.filter(|slice| !slice.is_headless()), port, family, node, unreachable)
}

/// Like [`of`], but also for a headless Service.
pub(crate) fn including_headless<'a>(
    slices: impl Iterator<Item = &'a Arc<Slice>>,
    port: &ServicePort,
    family: Family,
    node: &Node,
    unreachable: &Unreachable,
) -> Endpoints {
    let mut all: Vec<(&Endpoint, Target)> = Vec::new();
    for slice in slices.filter(|slice| slice.address_type == family.address_type()) {
        let protocol =
            |own: &str| own == port.protocol || (own.is_empty() && port.protocol == "TCP");
        let number =
            slice.ports.iter().find(|own| own.name == port.name && protocol(&own.protocol));
        let Some(number) = number.and_then(|own| own.port) else { continue };
        let targets = slice
            .endpoints
            .iter()
            .filter_map(|endpoint| Some((endpoint, (endpoint.address()?, number))));
        all.extend(targets.filter(|(_, (address, _))| Family::of(address) == family));
    }
    if all.iter().any(|(endpoint, _)| {
        (endpoint.is_ready() || endpoint.is_last_resort()) && !unreachable.includes(endpoint)
    }) {
        all.retain(|(endpoint, _)| !unreachable.includes(endpoint));
    }
    let is_local = |endpoint: &Endpoint| {
        !endpoint.node_name.is_empty() && endpoint.node_name == node.metadata.name
    };
    let ready: Vec<_> = all.iter().filter(|(endpoint, _)| endpoint.is_ready()).copied().collect();
    let ending: Vec<_> =
        all.iter().filter(|(endpoint, _)| endpoint.is_last_resort()).copied().collect();
    let cluster = if ready.is_empty() { ending.clone() } else { near(&ready, node) };
    let local = |list: &[(&Endpoint, Target)]| {
        sorted(list.iter().filter(|(endpoint, _)| is_local(endpoint)))
    };
    let ready_here = local(&ready);
    let local = if ready_here.is_empty() { local(&ending) } else { ready_here.clone() };
    let serving =
        sorted(all.iter().filter(|(endpoint, _)| endpoint.is_ready() || endpoint.is_serving()));
    Endpoints { cluster: sorted(cluster.iter()), local, ready_here, serving }
}

fn sorted<'a>(list: impl Iterator<Item = &'a (&'a Endpoint, Target)>) -> Vec<Target> {
    list.map(|(_, target)| *target).collect::<BTreeSet<_>>().into_iter().collect()
}

/// Returns the endpoints with hints for this node, or else for its zone. Returns all endpoints if
/// any of them lacks hints or no hint matches.
fn near<'a>(ready: &[(&'a Endpoint, Target)], node: &Node) -> Vec<(&'a Endpoint, Target)> {
    let zone = node.zone();
    let names = |endpoint: &Endpoint, nodes: bool| -> Option<bool> {
        let hints = endpoint.hints.as_ref()?;
        let (list, own) = if nodes {
            (&hints.for_nodes, node.metadata.name.as_str())
        } else {
            (&hints.for_zones, zone)
        };
        (!list.is_empty()).then(|| list.iter().any(|named| named.name == own))
    };
    for nodes in [true, false] {
        let named: Option<Vec<bool>> =
            ready.iter().map(|(endpoint, _)| names(endpoint, nodes)).collect();
        if let Some(named) = named.filter(|named| named.contains(&true)) {
            return ready
                .iter()
                .zip(named)
                .filter(|(_, named)| *named)
                .map(|(one, _)| *one)
                .collect();
        }
    }
    ready.to_vec()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::index::tests::slice;

    /// Checks the last octets of the `cluster` and `local` endpoints selected for node `a` in zone
    /// `z`.
    fn check(endpoints: Value, cluster: &[u8], local: &[u8]) {
        let port =
            ServicePort { name: "http".into(), protocol: "TCP".into(), port: 80, node_port: 0 };
        let node: Node = serde_json::from_value(json!({
            "metadata": {"name": "a", "labels": {"topology.kubernetes.io/zone": "z"}},
        }))
        .unwrap();
        let ports = json!([{"name": "http", "protocol": "TCP", "port": 8080}]);
        let slices = [Arc::new(slice("web", json!({"endpoints": endpoints, "ports": ports})))];
        let found = of(slices.iter(), &port, Family::V4, &node, &Unreachable::default());
        let last = |list: &[Target]| -> Vec<u8> {
            let last =
                |address: &IpAddr| address.to_string().rsplit('.').next().unwrap().parse().unwrap();
            list.iter().map(|(address, _)| last(address)).collect()
        };
        assert_eq!(
            (last(&found.cluster).as_slice(), last(&found.local).as_slice()),
            (cluster, local),
            "{endpoints}"
        );
        assert!(
            of(slices.iter(), &port, Family::V6, &node, &Unreachable::default()).cluster.is_empty()
        );
    }

    #[test]
    fn terminating_endpoints_are_used_only_if_none_is_ready() {
        let ending = json!({"ready": false, "serving": true, "terminating": true});
        let gone = json!({"ready": false, "serving": false, "terminating": true});
        check(
            json!([{"addresses": ["10.0.0.1"]}, {"addresses": ["10.0.0.2"], "conditions": ending}]),
            &[1],
            &[],
        );
        check(
            json!([
                {"addresses": ["10.0.0.1"], "conditions": gone},
                {"addresses": ["10.0.0.2"], "conditions": ending},
            ]),
            &[2],
            &[],
        );
        check(json!([{"addresses": ["10.0.0.1"], "conditions": {"ready": false}}]), &[], &[]);
        check(
            json!([
                {"addresses": ["10.0.0.1"], "nodeName": "b"},
                {"addresses": ["10.0.0.2"], "nodeName": "a", "conditions": ending},
            ]),
            &[1],
            &[2],
        );
        check(
            json!([
                {"addresses": ["10.0.0.1"], "nodeName": "b"},
                {"addresses": ["10.0.0.2"], "nodeName": "a"},
            ]),
            &[1, 2],
            &[2],
        );
    }

    #[test]
    fn topology_hints_prefer_the_same_node_or_zone() {
        let zone = |name: &str| json!({"forZones": [{"name": name}]});
        let node = |name: &str| json!({"forNodes": [{"name": name}], "forZones": [{"name": "z"}]});
        check(
            json!([
                {"addresses": ["10.0.0.1"], "hints": zone("z")},
                {"addresses": ["10.0.0.2"], "hints": zone("y")},
            ]),
            &[1],
            &[],
        );
        check(
            json!([{"addresses": ["10.0.0.1"], "hints": zone("z")}, {"addresses": ["10.0.0.2"]}]),
            &[1, 2],
            &[],
        );
        check(
            json!([
                {"addresses": ["10.0.0.1"], "hints": zone("x")},
                {"addresses": ["10.0.0.2"], "hints": zone("y")},
            ]),
            &[1, 2],
            &[],
        );
        check(
            json!([
                {"addresses": ["10.0.0.1"], "hints": node("a")},
                {"addresses": ["10.0.0.2"], "hints": node("b")},
            ]),
            &[1],
            &[],
        );
        check(
            json!([
                {"addresses": ["10.0.0.1"], "hints": node("c")},
                {"addresses": ["10.0.0.2"], "hints": node("b")},
            ]),
            &[1, 2],
            &[],
        );
    }
}
