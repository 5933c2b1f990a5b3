//! `TaintToleration`: filters and scores nodes by the taints that the pod does not tolerate.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/taint-and-toleration/>

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Plugin name.
pub const NAME: &str = "TaintToleration";
/// Weight of the score.
pub const WEIGHT: i64 = 3;

/// Rejects nodes with an untolerated `NoSchedule` or `NoExecute` taint.
pub fn filter(pod: &Pod, info: &NodeInfo, _cluster: &Cluster) -> Option<Rejection> {
    pod.untolerated_taint(&info.node)
        .map(|_| Rejection::unresolvable(NAME, "node(s) had untolerated taint(s)"))
}

/// Counts untolerated `PreferNoSchedule` taints; lower is better.
pub fn score(pod: &Pod, info: &NodeInfo) -> i64 {
    let soft = info.node.spec.taints.iter().filter(|taint| taint.effect == "PreferNoSchedule");
    i64::try_from(soft.filter(|taint| !pod.tolerates(taint)).count()).unwrap_or(i64::MAX)
}
