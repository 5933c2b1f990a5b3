//! `NodeUnschedulable`: rejects cordoned nodes.

use std::sync::LazyLock;

use kontiki_api::taint::{NO_SCHEDULE, Taint};

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Plugin name.
pub const NAME: &str = "NodeUnschedulable";

static TAINT: LazyLock<Taint> =
    LazyLock::new(|| Taint::new("node.kubernetes.io/unschedulable", NO_SCHEDULE));

/// Rejects cordoned nodes unless the pod tolerates the unschedulable taint.
pub fn filter(pod: &Pod, info: &NodeInfo, _cluster: &Cluster) -> Option<Rejection> {
    let is_rejected = info.node.spec.unschedulable && !pod.tolerates(&TAINT);
    is_rejected.then(|| Rejection::unresolvable(NAME, "node(s) were unschedulable"))
}
