//! `NodeAffinity`: node selectors, required and preferred node affinity.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/#node-affinity>

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Name.
pub const NAME: &str = "NodeAffinity";
/// Weight of the score.
pub const WEIGHT: i64 = 2;

/// Why no node at all will do, if so.
pub fn before_filters(pod: &Pod) -> Option<Rejection> {
    let names = pod.spec.node_affinity.names()?;
    names.is_empty().then(|| Rejection::unresolvable(NAME, "pod affinity terms conflict"))
}

/// Refuses nodes that the pod does not select.
pub fn filter(pod: &Pod, info: &NodeInfo, _cluster: &Cluster) -> Option<Rejection> {
    (!pod.selects(&info.node)).then(|| Rejection::unresolvable(NAME, "node(s) didn't match Pod's node affinity/selector"))
}

/// Weights of the preferences that the node meets.
pub fn score(pod: &Pod, info: &NodeInfo) -> i64 {
    let met = pod.spec.preferred_nodes.iter().filter(|(_, term)| term.matches(info.name(), &info.node.metadata.labels));
    met.map(|(weight, _)| weight).sum()
}
