//! `VolumeZone`: requires that a node matches the zone and region labels of the pod's volumes.

use super::Rejection;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// Plugin name.
pub const NAME: &str = "VolumeZone";

/// Zone and region labels, each paired with its non-deprecated equivalent.
const LABELS: [(&str, &str); 4] = [
    ("topology.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("topology.kubernetes.io/region", "topology.kubernetes.io/region"),
    ("failure-domain.beta.kubernetes.io/zone", "topology.kubernetes.io/zone"),
    ("failure-domain.beta.kubernetes.io/region", "topology.kubernetes.io/region"),
];

/// PreFilter: rejects the pod if one of its claims references a PV that does not exist.
pub fn pre_filter(pod: &Pod, cluster: &Cluster) -> Option<Rejection> {
    let claims =
        pod.spec.claims.iter().filter_map(|name| cluster.claim(&pod.metadata.namespace, name));
    let mut volumes = claims.map(|claim| &claim.volume_name).filter(|name| !name.is_empty());
    let missing = volumes.find(|name| !cluster.volumes.contains_key(*name))?;
    Some(Rejection::unresolvable(NAME, format!("persistentvolume {missing:?} not found")))
}

/// Rejects nodes whose zone or region does not match one of the pod's volumes.
pub fn filter(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> Option<Rejection> {
    let labels = &info.node.metadata.labels;
    if pod.spec.claims.is_empty() || !LABELS.iter().any(|(label, _)| labels.contains_key(*label)) {
        return None;
    }
    let claims =
        pod.spec.claims.iter().filter_map(|name| cluster.claim(&pod.metadata.namespace, name));
    for volume in claims.filter_map(|claim| cluster.volumes.get(&claim.volume_name)) {
        for (label, stable_label) in LABELS {
            let Some(value) = volume.metadata.labels.get(label) else { continue };
            // A label may hold several values, separated by `__`.
            let mut values = value.split("__");
            if values.clone().any(str::is_empty) {
                continue;
            }
            let node_value = labels.get(label).or_else(|| labels.get(stable_label));
            if !node_value.is_some_and(|node_value| values.any(|allowed| allowed == node_value)) {
                return Some(Rejection::unresolvable(NAME, "node(s) had no available volume zone"));
            }
        }
    }
    None
}
