//! `PodTopologySpread`: spreads pods evenly over hosts, zones or any other topology domains defined
//! by a node label.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints/>

use std::{collections::BTreeSet, sync::Arc};

use ahash::AHashSet;
use kontiki_api::selector::{LabelSelector, Requirement};

use super::{
    Rejection, SCORE_MAX,
    cluster_counts::{ClusterCounts, Domains},
    node_result::{NodeResult, PodContext},
};
use crate::{
    cluster::{Cluster, NodeInfo},
    model::{HOSTNAME, Pod, affinity::SpreadConstraint},
};

/// Plugin name.
pub const NAME: &str = "PodTopologySpread";
/// Weight of the score.
pub const WEIGHT: i64 = 2;

/// Returns the pod's soft constraints. A pod without constraints gets the system defaults if it
/// belongs to a Service or controller.
pub fn soft_constraints(pod: &Pod, cluster: &Cluster) -> Vec<SpreadConstraint> {
    if !pod.spec.spread_constraints.is_empty() {
        return pod
            .spec
            .spread_constraints
            .iter()
            .filter(|constraint| constraint.soft)
            .cloned()
            .collect();
    }
    let selector = default_selector(pod, cluster);
    if selector.is_empty() { Vec::new() } else { SpreadConstraint::system_defaults(&selector) }
}

/// The selector for the default constraints: the combined selectors of the pod's Services and its
/// controller.
fn default_selector(pod: &Pod, cluster: &Cluster) -> LabelSelector {
    let namespace = &pod.metadata.namespace;
    let labels = &pod.metadata.labels;
    let services =
        cluster.workloads("Service", namespace).filter_map(|service| service.selector.as_ref());
    let mut selectors: Vec<&LabelSelector> =
        services.filter(|selector| selector.matches(labels)).collect();
    if let Some(owner) = pod.metadata.controller() {
        let kind = ["ReplicaSet", "StatefulSet", "ReplicationController"]
            .into_iter()
            .find(|kind| *kind == owner.kind);
        let controller = kind.and_then(|kind| {
            cluster.workloads(kind, namespace).find(|workload| workload.metadata.name == owner.name)
        });
        selectors.extend(controller.and_then(|workload| workload.selector.as_ref()));
    }
    // Deduplicate with a set: many selectors may require the same label, and one may have thousands
    // of requirements.
    let mut seen = BTreeSet::new();
    let requirements =
        selectors.into_iter().flat_map(LabelSelector::requirements).filter(|requirement| {
            match *requirement {
                Requirement::In(key, values) => seen.insert((key, values)),
                _ => true,
            }
        });
    LabelSelector::new(requirements.cloned().collect())
}

/// Counts a node's matching `pods` per constraint; `None` if the node is not eligible.
pub fn count_per_constraint(
    pod: &Pod,
    constraints: &[SpreadConstraint],
    requires_all_topologies: bool,
    info: &NodeInfo,
    pods: &[Arc<Pod>],
) -> Vec<Option<i64>> {
    let has_topology_label =
        |constraint: &SpreadConstraint| info.domain(&constraint.topology_key).is_some();
    if requires_all_topologies && !constraints.iter().all(has_topology_label) {
        return vec![None; constraints.len()];
    }
    let count = |constraint: &SpreadConstraint| {
        let is_eligible =
            has_topology_label(constraint) && constraint.is_node_eligible(pod, &info.node);
        is_eligible
            .then(|| count_matching_pods(pods, &constraint.selector, &pod.metadata.namespace))
    };
    constraints.iter().map(count).collect()
}

/// Counts the pods in `namespace` that match `selector`, excluding terminating pods.
fn count_matching_pods(pods: &[Arc<Pod>], selector: &LabelSelector, namespace: &str) -> i64 {
    if selector.is_empty() {
        return 0;
    }
    let candidates = pods.iter().filter(|other| {
        other.metadata.deletion_timestamp.is_none() && other.metadata.namespace == namespace
    });
    i64::try_from(candidates.filter(|other| selector.matches(&other.metadata.labels)).count())
        .unwrap_or(i64::MAX)
}

/// The minimum pod count across domains, for each constraint; 0 if there are fewer domains than
/// `minDomains`.
pub fn min_pods(domains: &[Domains<'_>], constraints: &[SpreadConstraint]) -> Vec<i64> {
    let minimum = |(domains, constraint): (&Domains<'_>, &SpreadConstraint)| {
        let eligible = domains.values().filter(|domain| domain.nodes > 0);
        let (count, min_pods) = eligible.fold((0, i64::MAX), |(count, min_pods), domain| {
            (count + 1, min_pods.min(domain.pods))
        });
        if count < constraint.min_domains { 0 } else { min_pods }
    };
    domains.iter().zip(constraints).map(minimum).collect()
}

/// Rejects nodes that lack a topology label or on which the pod would exceed `maxSkew`.
pub fn filter(
    cluster_counts: &ClusterCounts<'_>,
    context: &PodContext,
    info: &NodeInfo,
) -> Option<Rejection> {
    const REASON: &str = "node(s) didn't match pod topology spread constraints";
    for (index, constraint) in context.hard.iter().enumerate() {
        let Some(value) = info.domain(&constraint.topology_key) else {
            return Some(Rejection::unresolvable(
                NAME,
                format!("{REASON} (missing required label)"),
            ));
        };
        let match_count = cluster_counts.hard[index].get(value).map_or(0, |domain| domain.pods);
        let self_match = i64::from(constraint.selector.matches(&context.pod.metadata.labels));
        // Without eligible nodes there is no minimum, and so no skew.
        if match_count.saturating_add(self_match).saturating_sub(cluster_counts.min_pods[index])
            > constraint.max_skew
        {
            return Some(Rejection::resolvable(NAME, REASON));
        }
    }
    None
}

/// Scores the feasible nodes. Domains with fewer matching pods score higher.
pub fn scores(
    cluster_counts: &ClusterCounts<'_>,
    context: &PodContext,
    feasible: &[(&NodeInfo, &NodeResult)],
) -> Option<Vec<i64>> {
    if context.soft.is_empty() {
        return None;
    }
    let is_ignored = |info: &NodeInfo| {
        context.requires_all_topologies
            && !context
                .soft
                .iter()
                .all(|constraint| info.domain(&constraint.topology_key).is_some())
    };
    let counted: Vec<bool> = feasible.iter().map(|(info, _)| !is_ignored(info)).collect();
    let weight = |constraint: &SpreadConstraint| {
        let nodes = || {
            feasible
                .iter()
                .zip(&counted)
                .filter(|(_, counted)| **counted)
                .map(|((info, _), _)| *info)
        };
        let domains = if constraint.topology_key == HOSTNAME {
            nodes().count()
        } else {
            nodes().map(|info| info.domain(&constraint.topology_key)).collect::<AHashSet<_>>().len()
        };
        (domains as f64 + 2.0).ln()
    };
    let weights: Vec<f64> = context.soft.iter().map(weight).collect();
    let raw = |(info, node_result): &(&NodeInfo, &NodeResult)| {
        let mut score = 0.0;
        for (index, constraint) in context.soft.iter().enumerate() {
            let Some(value) = info.domain(&constraint.topology_key) else { continue };
            let pods = if constraint.topology_key == HOSTNAME {
                node_result.soft.get(index).copied().flatten().unwrap_or(0)
            } else {
                cluster_counts.soft[index].get(value).map_or(0, |domain| domain.pods)
            };
            score += pods as f64 * weights[index] + (constraint.max_skew - 1) as f64;
        }
        score.round() as i64
    };
    let raw: Vec<i64> = feasible.iter().map(raw).collect();
    let counted_scores =
        || raw.iter().zip(&counted).filter(|(_, counted)| **counted).map(|(score, _)| *score);
    let min = counted_scores().min().unwrap_or(0);
    let max = counted_scores().max().unwrap_or(0);
    let normalize = |(score, counted): (&i64, &bool)| match (counted, max) {
        (false, _) => 0,
        (true, 0) => SCORE_MAX,
        (true, max) => SCORE_MAX * (max + min - score) / max,
    };
    Some(raw.iter().zip(&counted).map(normalize).collect())
}
