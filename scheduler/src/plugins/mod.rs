//! The filter and score plugins, under their Kubernetes names. All are pure.
//!
//! Filters that examine a single node are in [`FILTERS`], in the order in which they run; the first
//! rejection wins. `PodTopologySpread`, `InterPodAffinity` and part of `VolumeRestrictions` examine
//! the whole cluster: each node's contribution is computed once per change of the node
//! ([`node_result`]) and then summed ([`cluster_counts`]).
//! <https://kubernetes.io/docs/reference/scheduling/config/#scheduling-plugins>

pub mod cluster_counts;
pub mod default_preemption;
pub mod dynamic_resources;
pub mod image_locality;
pub mod inter_pod_affinity;
pub mod node_affinity;
pub mod node_declared_features;
pub mod node_name;
pub mod node_ports;
pub mod node_resources_balanced_allocation;
pub mod node_resources_fit;
pub mod node_result;
pub mod node_unschedulable;
pub mod node_volume_limits;
pub mod pod_topology_spread;
pub mod taint_toleration;
pub mod volume_binding;
pub mod volume_restrictions;
pub mod volume_zone;

use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
};

/// The highest score of a plugin.
pub const SCORE_MAX: i64 = 100;

/// Why a filter rejected a node, and whether preemption could help.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Rejection {
    /// Name of the rejecting plugin.
    pub plugin: &'static str,
    /// Failure messages; one node may have several.
    pub reasons: Vec<String>,
    /// Whether evicting other pods could resolve the rejection.
    pub resolvable: bool,
    /// Whether the rejection aborts the scheduling attempt for all nodes.
    pub is_fatal: bool,
}

impl Rejection {
    /// A rejection that preemption could resolve.
    pub fn resolvable(plugin: &'static str, reason: impl Into<String>) -> Self {
        Self { resolvable: true, ..Self::unresolvable(plugin, reason) }
    }

    /// A rejection that preemption cannot resolve.
    pub fn unresolvable(plugin: &'static str, reason: impl Into<String>) -> Self {
        Self { plugin, reasons: vec![reason.into()], resolvable: false, is_fatal: false }
    }
}

/// A single-node filter. Returns `None` if the node passes.
pub type Filter = fn(&Pod, &NodeInfo, &Cluster) -> Option<Rejection>;

/// The single-node filters, in execution order.
pub const FILTERS: [Filter; 10] = [
    node_unschedulable::filter,
    node_name::filter,
    taint_toleration::filter,
    node_affinity::filter,
    node_ports::filter,
    node_resources_fit::filter,
    volume_restrictions::filter,
    node_volume_limits::filter,
    volume_binding::filter,
    volume_zone::filter,
];

/// Runs the single-node filters and returns the first rejection.
pub fn filter(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> Option<Rejection> {
    FILTERS.iter().find_map(|filter| filter(pod, info, cluster))
}

/// Scales scores to the range 0 to 100, with the highest at 100. `reversed` inverts the result, for
/// scores where lower is better.
pub fn normalize(scores: &mut [i64], reversed: bool) {
    let highest = scores.iter().copied().max().unwrap_or(0);
    for score in scores {
        let scaled = if highest == 0 { 0 } else { *score * SCORE_MAX / highest };
        *score = if reversed { SCORE_MAX - scaled } else { scaled };
    }
}
