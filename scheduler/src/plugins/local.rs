//! The plugin results of one node for one pod shape: computed once per change of the node and
//! reused for all such pods.

use crate::devices::ResolveError;
use std::sync::Arc;

use super::{
    Rejection, dynamic_resources, filter, image_locality, inter_pod_affinity, node_affinity,
    node_declared_features, node_resources_balanced_allocation, node_resources_fit,
    pod_topology_spread, taint_toleration, volume_restrictions,
};
use crate::{
    cluster::{Cluster, NodeInfo},
    devices::DeviceRequests,
    model::{Pod, affinity::SpreadConstraint},
};

/// The pod being scheduled, with state precomputed from the cluster.
#[derive(Clone, Debug)]
pub struct PodContext {
    pub pod: Arc<Pod>,
    /// `DoNotSchedule` spread constraints.
    pub hard: Vec<SpreadConstraint>,
    /// `ScheduleAnyway` spread constraints, or the system defaults.
    pub soft: Vec<SpreadConstraint>,
    /// Whether a node that lacks any soft constraint's topology label is excluded from all soft
    /// constraints.
    pub soft_wants_all: bool,
    /// The pod's `ReadWriteOncePod` claims.
    pub exclusive_claims: Vec<String>,
    /// Whether the pod matches all of its own required affinity terms.
    pub meets_itself: bool,
    /// The pod's device requests, or the reason why no node can satisfy them.
    pub devices: Result<DeviceRequests, ResolveError>,
}

impl PodContext {
    pub fn new(pod: Arc<Pod>, cluster: &Cluster) -> Self {
        let soft = pod_topology_spread::soft_constraints(&pod, cluster);
        // The system defaults also apply to nodes that lack a topology label.
        let soft_wants_all = !pod.spec.spread.is_empty();
        let hard = pod.spec.spread.iter().filter(|constraint| !constraint.soft).cloned().collect();
        let exclusive = volume_restrictions::exclusive_claims(&pod, cluster);
        let exclusive_claims = exclusive.into_iter().map(str::to_owned).collect();
        let terms = &pod.spec.pod_affinity.required;
        let meets_itself =
            terms.iter().all(|term| term.matches(&pod, |namespace| cluster.namespace(namespace)));
        let devices = DeviceRequests::of(&pod, &cluster.devices);
        Self { hard, soft, soft_wants_all, exclusive_claims, meets_itself, devices, pod }
    }

    /// The slots of the nodes whose pods can affect the result on other nodes.
    pub fn related_nodes(&self, cluster: &Cluster) -> Vec<usize> {
        let spread = self.hard.iter().chain(&self.soft).map(|constraint| &constraint.selector);
        cluster.index.related(&self.pod, spread, &self.exclusive_claims, cluster.slots())
    }

    /// Whether the pod needs cluster-wide state, even if no existing pod has affinity terms.
    #[must_use]
    pub fn needs_global_state(&self) -> bool {
        !self.hard.is_empty()
            || !self.soft.is_empty()
            || !self.exclusive_claims.is_empty()
            || self.pod.has_pod_affinity()
    }
}

/// Scores before they are normalized.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Scores {
    /// `TaintToleration`.
    pub taints: i64,
    /// `NodeAffinity`.
    pub affinity: i64,
    /// `DynamicResources`.
    pub devices: i64,
    /// The weighted sum of the scores that need no normalization: `NodeResourcesFit`,
    /// `NodeResourcesBalancedAllocation` and `ImageLocality`.
    pub settled: i64,
}

/// Filter results, scores and pod counts of one node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Local {
    /// The node generation that these results were computed for.
    pub generation: u64,
    /// The first rejection by the single-node filters.
    pub refusal: Option<Rejection>,
    /// Rejection by a single-node plugin that runs after the cluster-wide plugins.
    pub late: Option<Rejection>,
    pub scores: Scores,
    /// Matching pods per hard constraint; `None` if the node is not eligible.
    pub hard: Vec<Option<i64>>,
    /// Matching pods per soft constraint; `None` if the node is not eligible. Empty if no pod
    /// matches, as on most nodes.
    pub soft: Vec<Option<i64>>,
    /// Number of pods that match all of the incoming pod's required affinity terms.
    pub affinity: i64,
    /// Pods per required anti-affinity term. Empty if no pod matches.
    pub anti: Vec<i64>,
    /// Number of existing pods' required anti-affinity terms that match the incoming pod, by
    /// topology key.
    pub kept_out: Vec<(String, i64)>,
    /// Summed weights of the matching inter-pod affinity terms, by topology key.
    pub preferences: Vec<(String, i64)>,
    /// Number of uses of the pod's `ReadWriteOncePod` claims on this node.
    pub exclusive: i64,
}

impl Local {
    /// Runs the plugins on one node.
    #[must_use]
    pub fn of(subject: &PodContext, info: &NodeInfo, cluster: &Cluster) -> Self {
        Self::evaluate(subject, info, cluster, true)
    }

    /// Like [`Local::of`], but does not count the pods of a node that is not among
    /// [`PodContext::related_nodes`].
    #[must_use]
    pub fn evaluate(
        subject: &PodContext,
        info: &NodeInfo,
        cluster: &Cluster,
        is_related: bool,
    ) -> Self {
        let pod = &*subject.pod;
        let mut local = Self {
            generation: info.generation,
            refusal: filter(pod, info, cluster),
            ..Self::default()
        };
        let mut devices = 0;
        if local.refusal.is_none() {
            local.late = match dynamic_resources::evaluate(subject, info) {
                Ok(rank) => {
                    devices = rank;
                    node_declared_features::filter(pod, &info.node)
                }
                Err(refusal) => Some(refusal),
            };
        }
        if local.refusal.is_none() && local.late.is_none() {
            let settled = node_resources_fit::WEIGHT * node_resources_fit::score(pod, info)
                + node_resources_balanced_allocation::WEIGHT
                    * node_resources_balanced_allocation::score(pod, info)
                + image_locality::WEIGHT * image_locality::score(pod, info, cluster);
            let taints = taint_toleration::score(pod, info);
            let affinity = node_affinity::score(pod, info);
            local.scores = Scores { taints, affinity, devices, settled };
        }
        local.hard = pod_topology_spread::counts(
            pod,
            &subject.hard,
            true,
            info,
            if is_related { &info.pods } else { &[] },
        );
        if !is_related {
            return local;
        }
        local.soft = pod_topology_spread::counts(
            pod,
            &subject.soft,
            subject.soft_wants_all,
            info,
            &info.pods,
        );
        inter_pod_affinity::count_matches(pod, info, cluster, &mut local);
        if local.soft.iter().flatten().all(|count| *count == 0) {
            local.soft = Vec::new();
        }
        if local.anti.iter().all(|count| *count == 0) {
            local.anti = Vec::new();
        }
        let claims: Vec<&str> = subject.exclusive_claims.iter().map(String::as_str).collect();
        local.exclusive = volume_restrictions::uses(&claims, &pod.metadata.namespace, info);
        local
    }
}
