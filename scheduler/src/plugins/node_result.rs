//! The plugin results of one node for one pod signature: computed once per change of the node and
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
    pub requires_all_topologies: bool,
    /// The pod's `ReadWriteOncePod` claims.
    pub exclusive_claims: Vec<String>,
    /// Whether the pod matches all of its own required affinity terms.
    pub matches_own_affinity: bool,
    /// The pod's device requests, or the reason why no node can satisfy them.
    pub devices: Result<DeviceRequests, ResolveError>,
}

impl PodContext {
    pub fn new(pod: Arc<Pod>, cluster: &Cluster) -> Self {
        let soft = pod_topology_spread::soft_constraints(&pod, cluster);
        // The system defaults also apply to nodes that lack a topology label.
        let requires_all_topologies = !pod.spec.spread_constraints.is_empty();
        let hard = pod
            .spec
            .spread_constraints
            .iter()
            .filter(|constraint| !constraint.soft)
            .cloned()
            .collect();
        let exclusive = volume_restrictions::exclusive_claims(&pod, cluster);
        let exclusive_claims = exclusive.into_iter().map(str::to_owned).collect();
        let terms = &pod.spec.pod_affinity.required;
        let matches_own_affinity =
            terms.iter().all(|term| term.matches(&pod, |namespace| cluster.namespace(namespace)));
        let devices = DeviceRequests::resolve(&pod, &cluster.devices);
        Self {
            hard,
            soft,
            requires_all_topologies,
            exclusive_claims,
            matches_own_affinity,
            devices,
            pod,
        }
    }

    /// The slots of the nodes whose pods can affect the result on other nodes.
    pub fn related_nodes(&self, cluster: &Cluster) -> Vec<usize> {
        let spread = self.hard.iter().chain(&self.soft).map(|constraint| &constraint.selector);
        cluster.index.related_slots(&self.pod, spread, &self.exclusive_claims, cluster.slot_count())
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
    pub weighted_sum: i64,
}

/// Filter results, scores and pod counts of one node.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct NodeResult {
    /// The node generation that these results were computed for.
    pub generation: u64,
    /// The first rejection by the single-node filters.
    pub rejection: Option<Rejection>,
    /// Rejection by a single-node plugin that runs after the cluster-wide plugins.
    pub late_rejection: Option<Rejection>,
    pub scores: Scores,
    /// Matching pods per hard constraint; `None` if the node is not eligible.
    pub hard: Vec<Option<i64>>,
    /// Matching pods per soft constraint; `None` if the node is not eligible. Empty if no pod
    /// matches, as on most nodes.
    pub soft: Vec<Option<i64>>,
    /// Number of pods that match all of the incoming pod's required affinity terms.
    pub affinity: i64,
    /// Pods per required anti-affinity term. Empty if no pod matches.
    pub anti_affinity: Vec<i64>,
    /// Number of existing pods' required anti-affinity terms that match the incoming pod, by
    /// topology key.
    pub existing_anti_affinity: Vec<(String, i64)>,
    /// Summed weights of the matching inter-pod affinity terms, by topology key.
    pub affinity_weights: Vec<(String, i64)>,
    /// Number of uses of the pod's `ReadWriteOncePod` claims on this node.
    pub exclusive_claim_uses: i64,
}

impl NodeResult {
    /// Runs the plugins on one node.
    #[must_use]
    pub fn new(context: &PodContext, info: &NodeInfo, cluster: &Cluster) -> Self {
        Self::evaluate(context, info, cluster, true)
    }

    /// Like [`NodeResult::new`], but does not count the pods of a node that is not among
    /// [`PodContext::related_nodes`].
    #[must_use]
    pub fn evaluate(
        context: &PodContext,
        info: &NodeInfo,
        cluster: &Cluster,
        is_related: bool,
    ) -> Self {
        let pod = &*context.pod;
        let mut node_result = Self {
            generation: info.generation,
            rejection: filter(pod, info, cluster),
            ..Self::default()
        };
        let mut devices = 0;
        if node_result.rejection.is_none() {
            node_result.late_rejection = match dynamic_resources::evaluate(context, info) {
                Ok(score) => {
                    devices = score;
                    node_declared_features::filter(pod, &info.node)
                }
                Err(rejection) => Some(rejection),
            };
        }
        if node_result.rejection.is_none() && node_result.late_rejection.is_none() {
            let weighted_sum = node_resources_fit::WEIGHT * node_resources_fit::score(pod, info)
                + node_resources_balanced_allocation::WEIGHT
                    * node_resources_balanced_allocation::score(pod, info)
                + image_locality::WEIGHT * image_locality::score(pod, info, cluster);
            let taints = taint_toleration::score(pod, info);
            let affinity = node_affinity::score(pod, info);
            node_result.scores = Scores { taints, affinity, devices, weighted_sum };
        }
        node_result.hard = pod_topology_spread::count_per_constraint(
            pod,
            &context.hard,
            true,
            info,
            if is_related { &info.pods } else { &[] },
        );
        if !is_related {
            return node_result;
        }
        node_result.soft = pod_topology_spread::count_per_constraint(
            pod,
            &context.soft,
            context.requires_all_topologies,
            info,
            &info.pods,
        );
        inter_pod_affinity::count_matches(pod, info, cluster, &mut node_result);
        if node_result.soft.iter().flatten().all(|count| *count == 0) {
            node_result.soft = Vec::new();
        }
        if node_result.anti_affinity.iter().all(|count| *count == 0) {
            node_result.anti_affinity = Vec::new();
        }
        let claims: Vec<&str> = context.exclusive_claims.iter().map(String::as_str).collect();
        node_result.exclusive_claim_uses =
            volume_restrictions::count_uses(&claims, &pod.metadata.namespace, info);
        node_result
    }
}
