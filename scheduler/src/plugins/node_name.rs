//! `NodeName`: restricts a pod that sets `spec.nodeName` to that node.

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Plugin name.
pub const NAME: &str = "NodeName";

/// Rejects every node other than `spec.nodeName`, if that is set.
pub fn filter(pod: &Pod, info: &NodeInfo, _cluster: &Cluster) -> Option<Rejection> {
    let is_other_node = !pod.spec.node_name.is_empty() && pod.spec.node_name != info.name();
    is_other_node
        .then(|| Rejection::unresolvable(NAME, "node(s) didn't match the requested node name"))
}
