//! Cluster-wide plugin state: the counts of all nodes, summed by topology domain.

use ahash::AHashMap;

use super::{
    Rejection, inter_pod_affinity,
    node_result::{NodeResult, PodContext},
    node_volume_limits, pod_topology_spread, volume_binding, volume_restrictions, volume_zone,
};
use crate::{cluster::NodeInfo, model::HOSTNAME};

/// Node and pod counts of a topology domain.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Domain {
    /// Number of eligible nodes.
    pub nodes: i64,
    /// Number of matching pods on those nodes.
    pub pods: i64,
}

/// Domains by topology label value.
pub type Domains<'a> = AHashMap<&'a str, Domain>;
/// Sums by topology key and value.
pub type TopologySums<'a> = AHashMap<&'a str, AHashMap<&'a str, i64>>;

/// Per-node results for one pod, summed by topology domain.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ClusterCounts<'a> {
    /// Domains of each hard constraint.
    pub hard: Vec<Domains<'a>>,
    /// The minimum pod count across domains, for each hard constraint.
    pub min_pods: Vec<i64>,
    /// Domains of each soft constraint, counting only the nodes that have a matching pod.
    pub soft: Vec<Domains<'a>>,
    /// Number of pods that match the required affinity, by term and domain.
    pub affinity: Vec<AHashMap<&'a str, i64>>,
    /// The total of `affinity` over all terms and domains.
    pub affinity_total: i64,
    /// Pods per required anti-affinity term and domain.
    pub anti_affinity: Vec<AHashMap<&'a str, i64>>,
    /// Number of existing pods' required anti-affinity terms that match the incoming pod.
    pub existing_anti_affinity: TopologySums<'a>,
    /// Summed weights of the matching inter-pod affinity terms, for scoring.
    pub affinity_weights: TopologySums<'a>,
    /// Number of uses of the pod's `ReadWriteOncePod` claims by existing pods.
    pub exclusive_claim_uses: i64,
}

impl<'a> ClusterCounts<'a> {
    /// Sums the results of nodes. Without hard spread constraints, only
    /// [`PodContext::related_nodes`] contribute.
    pub fn new<'l>(
        context: &PodContext,
        nodes: impl Iterator<Item = (&'a NodeInfo, &'l NodeResult)>,
    ) -> Self {
        let spec = &context.pod.spec;
        let mut cluster_counts = Self {
            hard: vec![Domains::default(); context.hard.len()],
            soft: vec![Domains::default(); context.soft.len()],
            affinity: vec![AHashMap::default(); spec.pod_affinity.required.len()],
            anti_affinity: vec![AHashMap::default(); spec.pod_anti_affinity.required.len()],
            ..Self::default()
        };
        nodes.for_each(|(info, node_result)| cluster_counts.add(context, info, node_result, 1));
        cluster_counts.update_min_pods(context);
        cluster_counts
    }

    /// Adds one node's results, or subtracts them if `sign` is -1. Call
    /// [`ClusterCounts::update_min_pods`] afterwards.
    pub fn add(
        &mut self,
        context: &PodContext,
        info: &'a NodeInfo,
        node_result: &NodeResult,
        sign: i64,
    ) {
        let labels = &info.node.metadata.labels;
        let value = |key: &str| info.domain(key);
        for (domains, counts, constraints, soft) in [
            (&mut self.hard, &node_result.hard, &context.hard, false),
            (&mut self.soft, &node_result.soft, &context.soft, true),
        ] {
            for ((domains, count), constraint) in domains.iter_mut().zip(counts).zip(constraints) {
                let Some(count) = *count else { continue };
                // Soft constraints are scored only by pod counts, and hostname constraints use the
                // node's own count. Most nodes have no matching pods, and skipping them saves a
                // label lookup per node per cycle.
                if soft && (count == 0 || constraint.topology_key == HOSTNAME) {
                    continue;
                }
                if let Some(value) = value(&constraint.topology_key) {
                    let domain = domains.entry(value).or_default();
                    domain.nodes += sign;
                    domain.pods += sign * count;
                }
            }
        }
        let spec = &context.pod.spec;
        if node_result.affinity != 0 {
            for (sums, term) in self.affinity.iter_mut().zip(&spec.pod_affinity.required) {
                if let Some(value) = value(&term.topology_key) {
                    *sums.entry(value).or_default() += sign * node_result.affinity;
                    self.affinity_total += sign * node_result.affinity;
                }
            }
        }
        for ((sums, term), count) in self
            .anti_affinity
            .iter_mut()
            .zip(&spec.pod_anti_affinity.required)
            .zip(&node_result.anti_affinity)
        {
            if let Some(value) = value(&term.topology_key).filter(|_| *count != 0) {
                *sums.entry(value).or_default() += sign * count;
            }
        }
        for (sums, node_sums) in [
            (&mut self.existing_anti_affinity, &node_result.existing_anti_affinity),
            (&mut self.affinity_weights, &node_result.affinity_weights),
        ] {
            for (key, amount) in node_sums {
                if let Some((key, value)) = labels.get_key_value(key) {
                    *sums.entry(key.as_str()).or_default().entry(value.as_str()).or_default() +=
                        sign * amount;
                }
            }
        }
        self.exclusive_claim_uses += sign * node_result.exclusive_claim_uses;
    }

    /// Recomputes `min_pods` after the sums have changed.
    pub fn update_min_pods(&mut self, context: &PodContext) {
        self.min_pods = pod_topology_spread::min_pods(&self.hard, &context.hard);
    }
}

/// The first rejection of a node, in kube-scheduler's plugin order. Without `cluster_counts`, the
/// cluster-wide checks are skipped.
pub fn first_rejection(
    context: &PodContext,
    info: &NodeInfo,
    node_result: &NodeResult,
    cluster_counts: Option<&ClusterCounts<'_>>,
) -> Option<Rejection> {
    const AFTER_RESTRICTIONS: [&str; 3] =
        [node_volume_limits::NAME, volume_binding::NAME, volume_zone::NAME];
    let early = node_result
        .rejection
        .as_ref()
        .filter(|early| !AFTER_RESTRICTIONS.contains(&early.plugin))
        .cloned();
    early
        .or_else(|| {
            volume_restrictions::filter_exclusive_claims(cluster_counts?.exclusive_claim_uses)
        })
        .or_else(|| node_result.rejection.clone())
        .or_else(|| pod_topology_spread::filter(cluster_counts?, context, info))
        .or_else(|| inter_pod_affinity::filter(cluster_counts?, context, info))
        .or_else(|| node_result.late_rejection.clone())
}
