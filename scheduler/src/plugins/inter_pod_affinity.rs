//! `InterPodAffinity`: pod affinity and anti-affinity, of both the incoming pod and the existing
//! pods.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/#inter-pod-affinity-and-anti-affinity>

use super::{
    Rejection, SCORE_MAX,
    cluster_counts::ClusterCounts,
    node_result::{NodeResult, PodContext},
};
use crate::{
    cluster::{Cluster, NodeInfo},
    model::{Pod, affinity::PodAffinityTerm},
};

/// Plugin name.
pub const NAME: &str = "InterPodAffinity";
/// Weight of the score.
pub const WEIGHT: i64 = 2;
/// Score weight of an existing pod's required affinity term that matches the incoming pod
/// (`hardPodAffinityWeight`).
const REQUIRED_WEIGHT: i64 = 1;

/// Matches the incoming pod's terms against the node's pods and their terms against the incoming
/// pod. Stores the counts in `node_result`.
pub fn count_matches(pod: &Pod, info: &NodeInfo, cluster: &Cluster, node_result: &mut NodeResult) {
    let affinity = &pod.spec.pod_affinity;
    let anti_affinity = &pod.spec.pod_anti_affinity;
    node_result.anti_affinity = vec![0; anti_affinity.required.len()];
    let has_terms = pod.has_pod_affinity();
    if !has_terms && info.pods_with_affinity == 0 {
        return;
    }
    let matches = |term: &PodAffinityTerm, other: &Pod| {
        term.matches(other, |namespace| cluster.namespace(namespace))
    };
    // Skip topology keys that the node has no label for. The node is in no domain of such a key,
    // and a pod may list thousands of keys.
    let add = |sums: &mut Vec<(String, i64)>, key: &str, amount: i64| {
        if info.node.metadata.labels.contains_key(key) {
            add_to_sum(sums, key, amount);
        }
    };
    for other in &info.pods {
        if has_terms {
            if !affinity.required.is_empty()
                && affinity.required.iter().all(|term| matches(term, other))
            {
                node_result.affinity += 1;
            }
            for (count, term) in node_result.anti_affinity.iter_mut().zip(&anti_affinity.required) {
                *count += i64::from(matches(term, other));
            }
            for (weight, term) in affinity.preferred.iter().filter(|(_, term)| matches(term, other))
            {
                add(&mut node_result.affinity_weights, &term.topology_key, *weight);
            }
            for (weight, term) in
                anti_affinity.preferred.iter().filter(|(_, term)| matches(term, other))
            {
                add(&mut node_result.affinity_weights, &term.topology_key, -weight);
            }
        }
        if other.has_pod_affinity() {
            let affinity = &other.spec.pod_affinity;
            let anti_affinity = &other.spec.pod_anti_affinity;
            for term in anti_affinity.required.iter().filter(|term| matches(term, pod)) {
                add(&mut node_result.existing_anti_affinity, &term.topology_key, 1);
            }
            for term in affinity.required.iter().filter(|term| matches(term, pod)) {
                add(&mut node_result.affinity_weights, &term.topology_key, REQUIRED_WEIGHT);
            }
            for (weight, term) in affinity.preferred.iter().filter(|(_, term)| matches(term, pod)) {
                add(&mut node_result.affinity_weights, &term.topology_key, *weight);
            }
            for (weight, term) in
                anti_affinity.preferred.iter().filter(|(_, term)| matches(term, pod))
            {
                add(&mut node_result.affinity_weights, &term.topology_key, -weight);
            }
        }
    }
}

fn add_to_sum(sums: &mut Vec<(String, i64)>, key: &str, amount: i64) {
    match sums.iter_mut().find(|(existing, _)| existing == key) {
        Some((_, sum)) => *sum += amount,
        None => sums.push((key.to_owned(), amount)),
    }
}

/// Rejects nodes that violate the pod's required affinity or anti-affinity, or an existing pod's
/// required anti-affinity.
pub fn filter(
    cluster_counts: &ClusterCounts<'_>,
    context: &PodContext,
    info: &NodeInfo,
) -> Option<Rejection> {
    let labels = &info.node.metadata.labels;
    let spec = &context.pod.spec;
    let satisfies_affinity =
        cluster_counts.affinity.iter().zip(&spec.pod_affinity.required).all(|(sums, term)| {
            labels
                .get(&term.topology_key)
                .is_some_and(|value| sums.get(value.as_str()).is_some_and(|count| *count > 0))
        });
    if !satisfies_affinity && !is_first_of_series(cluster_counts, context, info) {
        return Some(Rejection::unresolvable(NAME, "node(s) didn't match pod affinity rules"));
    }
    let violates_anti_affinity =
        cluster_counts.anti_affinity.iter().zip(&spec.pod_anti_affinity.required).any(
            |(sums, term)| {
                labels
                    .get(&term.topology_key)
                    .is_some_and(|value| sums.get(value.as_str()).is_some_and(|count| *count > 0))
            },
        );
    if violates_anti_affinity {
        return Some(Rejection::resolvable(NAME, "node(s) didn't match pod anti-affinity rules"));
    }
    let violates_existing_anti_affinity =
        cluster_counts.existing_anti_affinity.iter().any(|(key, sums)| {
            labels
                .get(*key)
                .is_some_and(|value| sums.get(value.as_str()).is_some_and(|count| *count > 0))
        });
    violates_existing_anti_affinity.then(|| {
        Rejection::resolvable(NAME, "node(s) didn't satisfy existing pods anti-affinity rules")
    })
}

/// Whether this is the first pod of a group with affinity to itself. Such a pod may run on any node
/// that has the topology labels.
fn is_first_of_series(
    cluster_counts: &ClusterCounts<'_>,
    context: &PodContext,
    info: &NodeInfo,
) -> bool {
    let labels = &info.node.metadata.labels;
    let mut terms = context.pod.spec.pod_affinity.required.iter();
    cluster_counts.affinity_total == 0
        && context.matches_own_affinity
        && terms.all(|term| labels.contains_key(&term.topology_key))
}

/// Scores the feasible nodes by the affinity weights of their domains.
pub fn scores(
    cluster_counts: &ClusterCounts<'_>,
    feasible: &[(&NodeInfo, &NodeResult)],
) -> Option<Vec<i64>> {
    if cluster_counts.affinity_weights.is_empty() {
        return None;
    }
    let raw = |(info, _): &(&NodeInfo, &NodeResult)| -> i64 {
        let labels = &info.node.metadata.labels;
        let domain_weight = |(key, sums): (&&str, &ahash::AHashMap<&str, i64>)| {
            sums.get(labels.get(*key)?.as_str()).copied()
        };
        cluster_counts.affinity_weights.iter().filter_map(domain_weight).sum()
    };
    let mut raw: Vec<i64> = feasible.iter().map(raw).collect();
    let min = raw.iter().copied().min().unwrap_or(0);
    let max = raw.iter().copied().max().unwrap_or(0);
    for score in &mut raw {
        *score = if max == min { 0 } else { SCORE_MAX * (*score - min) / (max - min) };
    }
    Some(raw)
}
