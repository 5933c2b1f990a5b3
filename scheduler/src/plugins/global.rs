//! Cluster-wide plugin state: the counts of all nodes, summed by topology domain.

use ahash::AHashMap;

use super::{
    Rejection, inter_pod_affinity,
    local::{Local, PodContext},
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
pub type Sums<'a> = AHashMap<&'a str, AHashMap<&'a str, i64>>;

/// Per-node results for one pod, summed by topology domain.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Global<'a> {
    /// Domains of each hard constraint.
    pub hard: Vec<Domains<'a>>,
    /// The minimum pod count across domains, for each hard constraint.
    pub fewest: Vec<i64>,
    /// Domains of each soft constraint, counting only the nodes that have a matching pod.
    pub soft: Vec<Domains<'a>>,
    /// Number of pods that match the required affinity, by term and domain.
    pub affinity: Vec<AHashMap<&'a str, i64>>,
    /// The total of `affinity` over all terms and domains.
    pub affinity_anywhere: i64,
    /// Pods per required anti-affinity term and domain.
    pub anti: Vec<AHashMap<&'a str, i64>>,
    /// Number of existing pods' required anti-affinity terms that match the incoming pod.
    pub existing_anti_affinity: Sums<'a>,
    /// Summed weights of the matching inter-pod affinity terms, for scoring.
    pub affinity_weights: Sums<'a>,
    /// Number of uses of the pod's `ReadWriteOncePod` claims by existing pods.
    pub exclusive: i64,
}

impl<'a> Global<'a> {
    /// Sums the results of nodes. Without hard spread constraints, only
    /// [`PodContext::related_nodes`] contribute.
    pub fn of<'l>(
        subject: &PodContext,
        nodes: impl Iterator<Item = (&'a NodeInfo, &'l Local)>,
    ) -> Self {
        let spec = &subject.pod.spec;
        let mut global = Self {
            hard: vec![Domains::default(); subject.hard.len()],
            soft: vec![Domains::default(); subject.soft.len()],
            affinity: vec![AHashMap::default(); spec.pod_affinity.required.len()],
            anti: vec![AHashMap::default(); spec.pod_anti_affinity.required.len()],
            ..Self::default()
        };
        nodes.for_each(|(info, local)| global.add(subject, info, local, 1));
        global.settle(subject);
        global
    }

    /// Adds one node's results, or subtracts them if `sign` is -1. Call [`Global::settle`]
    /// afterwards.
    pub fn add(&mut self, subject: &PodContext, info: &'a NodeInfo, local: &Local, sign: i64) {
        let labels = &info.node.metadata.labels;
        let value = |key: &str| info.domain(key);
        for (domains, counts, constraints, soft) in [
            (&mut self.hard, &local.hard, &subject.hard, false),
            (&mut self.soft, &local.soft, &subject.soft, true),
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
        let spec = &subject.pod.spec;
        if local.affinity != 0 {
            for (sums, term) in self.affinity.iter_mut().zip(&spec.pod_affinity.required) {
                if let Some(value) = value(&term.topology_key) {
                    *sums.entry(value).or_default() += sign * local.affinity;
                    self.affinity_anywhere += sign * local.affinity;
                }
            }
        }
        for ((sums, term), count) in
            self.anti.iter_mut().zip(&spec.pod_anti_affinity.required).zip(&local.anti)
        {
            if let Some(value) = value(&term.topology_key).filter(|_| *count != 0) {
                *sums.entry(value).or_default() += sign * count;
            }
        }
        for (sums, own) in [
            (&mut self.existing_anti_affinity, &local.kept_out),
            (&mut self.affinity_weights, &local.preferences),
        ] {
            for (key, amount) in own {
                if let Some((key, value)) = labels.get_key_value(key) {
                    *sums.entry(key.as_str()).or_default().entry(value.as_str()).or_default() +=
                        sign * amount;
                }
            }
        }
        self.exclusive += sign * local.exclusive;
    }

    /// Recomputes `fewest` after the sums have changed.
    pub fn settle(&mut self, subject: &PodContext) {
        self.fewest = pod_topology_spread::fewest(&self.hard, &subject.hard);
    }
}

/// The first rejection of a node, in kube-scheduler's plugin order. Without `global`, the
/// cluster-wide checks are skipped.
pub fn refusal(
    subject: &PodContext,
    info: &NodeInfo,
    local: &Local,
    global: Option<&Global<'_>>,
) -> Option<Rejection> {
    const AFTER_RESTRICTIONS: [&str; 3] =
        [node_volume_limits::NAME, volume_binding::NAME, volume_zone::NAME];
    let own =
        local.refusal.as_ref().filter(|own| !AFTER_RESTRICTIONS.contains(&own.plugin)).cloned();
    own.or_else(|| volume_restrictions::check(global?.exclusive))
        .or_else(|| local.refusal.clone())
        .or_else(|| pod_topology_spread::check(global?, subject, info))
        .or_else(|| inter_pod_affinity::check(global?, subject, info))
        .or_else(|| local.late.clone())
}
