//! `NodeAffinity`: node selectors, required and preferred node affinity.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/#node-affinity>

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Plugin name.
pub const NAME: &str = "NodeAffinity";
/// Weight of the score.
pub const WEIGHT: i64 = 2;

/// PreFilter: rejects the pod if its node name requirements contradict each other.
pub fn pre_filter(pod: &Pod) -> Option<Rejection> {
    let names = pod.spec.node_affinity.names()?;
    names.is_empty().then(|| Rejection::unresolvable(NAME, "pod affinity terms conflict"))
}

/// Rejects nodes that do not match the pod's node selector and required node affinity.
pub fn filter(pod: &Pod, info: &NodeInfo, _cluster: &Cluster) -> Option<Rejection> {
    (!pod.matches_node_affinity(&info.node))
        .then(|| Rejection::unresolvable(NAME, "node(s) didn't match Pod's node affinity/selector"))
}

/// Sums the weights of the preferred terms that the node matches.
pub fn score(pod: &Pod, info: &NodeInfo) -> i64 {
    let matching = pod
        .spec
        .preferred_nodes
        .iter()
        .filter(|(_, term)| term.matches(info.name(), &info.node.metadata.labels));
    matching.map(|(weight, _)| weight).sum()
}
