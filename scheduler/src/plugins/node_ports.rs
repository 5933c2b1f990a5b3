//! `NodePorts`: rejects nodes on which a requested host port is in use.

use std::collections::{BTreeMap, BTreeSet};

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::{Pod, pod::HostPort},
};

/// Plugin name.
pub const NAME: &str = "NodePorts";

/// Rejects nodes with a conflicting host port: same number and protocol, and the same or a wildcard
/// address.
pub fn filter(pod: &Pod, info: &NodeInfo, _cluster: &Cluster) -> Option<Rejection> {
    if pod.spec.host_ports.is_empty() || info.pods_with_host_ports == 0 {
        return None;
    }
    let mut used = info.pods.iter().flat_map(|other| &other.spec.host_ports);
    // Index the pod's ports, because it may list thousands.
    let mut requested: BTreeMap<(u64, &str), BTreeSet<&str>> = BTreeMap::new();
    for port in &pod.spec.host_ports {
        requested
            .entry((port.port, port.protocol.as_str()))
            .or_default()
            .insert(port.address.as_str());
    }
    let has_conflict = used.any(|port| {
        requested.get(&(port.port, port.protocol.as_str())).is_some_and(|addresses| {
            port.address == HostPort::ANY_ADDRESS
                || addresses.contains(HostPort::ANY_ADDRESS)
                || addresses.contains(port.address.as_str())
        })
    });
    has_conflict.then(|| {
        Rejection::resolvable(NAME, "node(s) didn't have free ports for the requested pod ports")
    })
}
