//! `InterPodAffinity`: pod affinity and anti-affinity, of both the incoming pod and the existing
//! pods.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/assign-pod-node/#inter-pod-affinity-and-anti-affinity>

use super::{
    Rejection, SCORE_MAX,
    global::Global,
    local::{Local, PodContext},
};
use crate::{
    cluster::{Cluster, NodeInfo},
    model::{Pod, affinity::PodTerm},
};

/// Plugin name.
pub const NAME: &str = "InterPodAffinity";
/// Weight of the score.
pub const WEIGHT: i64 = 2;
/// Score weight of an existing pod's required affinity term that matches the incoming pod
/// (`hardPodAffinityWeight`).
const REQUIRED_WEIGHT: i64 = 1;

/// Matches the incoming pod's terms against the node's pods and their terms against the incoming
/// pod. Stores the counts in `local`.
pub fn count_matches(pod: &Pod, info: &NodeInfo, cluster: &Cluster, local: &mut Local) {
    let near = &pod.spec.pod_affinity;
    let away = &pod.spec.pod_anti_affinity;
    local.anti = vec![0; away.required.len()];
    let selective = pod.has_pod_affinity();
    if !selective && info.with_affinity == 0 {
        return;
    }
    let meets =
        |term: &PodTerm, other: &Pod| term.matches(other, |namespace| cluster.namespace(namespace));
    // Skip topology keys that the node has no label for. The node is in no domain of such a key,
    // and a pod may list thousands of keys.
    let add = |sums: &mut Vec<(String, i64)>, key: &str, amount: i64| {
        if info.node.metadata.labels.contains_key(key) {
            add_up(sums, key, amount);
        }
    };
    for other in &info.pods {
        if selective {
            if !near.required.is_empty() && near.required.iter().all(|term| meets(term, other)) {
                local.affinity += 1;
            }
            for (count, term) in local.anti.iter_mut().zip(&away.required) {
                *count += i64::from(meets(term, other));
            }
            for (weight, term) in near.preferred.iter().filter(|(_, term)| meets(term, other)) {
                add(&mut local.preferences, &term.topology_key, *weight);
            }
            for (weight, term) in away.preferred.iter().filter(|(_, term)| meets(term, other)) {
                add(&mut local.preferences, &term.topology_key, -weight);
            }
        }
        if other.has_pod_affinity() {
            let near = &other.spec.pod_affinity;
            let away = &other.spec.pod_anti_affinity;
            for term in away.required.iter().filter(|term| meets(term, pod)) {
                add(&mut local.kept_out, &term.topology_key, 1);
            }
            for term in near.required.iter().filter(|term| meets(term, pod)) {
                add(&mut local.preferences, &term.topology_key, REQUIRED_WEIGHT);
            }
            for (weight, term) in near.preferred.iter().filter(|(_, term)| meets(term, pod)) {
                add(&mut local.preferences, &term.topology_key, *weight);
            }
            for (weight, term) in away.preferred.iter().filter(|(_, term)| meets(term, pod)) {
                add(&mut local.preferences, &term.topology_key, -weight);
            }
        }
    }
}

fn add_up(sums: &mut Vec<(String, i64)>, key: &str, amount: i64) {
    match sums.iter_mut().find(|(known, _)| known == key) {
        Some((_, sum)) => *sum += amount,
        None => sums.push((key.to_owned(), amount)),
    }
}

/// Rejects nodes that violate the pod's required affinity or anti-affinity, or an existing pod's
/// required anti-affinity.
pub fn check(global: &Global<'_>, subject: &PodContext, info: &NodeInfo) -> Option<Rejection> {
    let labels = &info.node.metadata.labels;
    let spec = &subject.pod.spec;
    let near = global.affinity.iter().zip(&spec.pod_affinity.required).all(|(sums, term)| {
        labels
            .get(&term.topology_key)
            .is_some_and(|value| sums.get(value.as_str()).is_some_and(|count| *count > 0))
    });
    if !near && !is_first(global, subject, info) {
        return Some(Rejection::unresolvable(NAME, "node(s) didn't match pod affinity rules"));
    }
    let met = global.anti.iter().zip(&spec.pod_anti_affinity.required).any(|(sums, term)| {
        labels
            .get(&term.topology_key)
            .is_some_and(|value| sums.get(value.as_str()).is_some_and(|count| *count > 0))
    });
    if met {
        return Some(Rejection::resolvable(NAME, "node(s) didn't match pod anti-affinity rules"));
    }
    let kept_out = global.existing_anti_affinity.iter().any(|(key, sums)| {
        labels
            .get(*key)
            .is_some_and(|value| sums.get(value.as_str()).is_some_and(|count| *count > 0))
    });
    kept_out.then(|| {
        Rejection::resolvable(NAME, "node(s) didn't satisfy existing pods anti-affinity rules")
    })
}

/// Whether this is the first pod of a group with affinity to itself. Such a pod may run on any node
/// that has the topology labels.
fn is_first(global: &Global<'_>, subject: &PodContext, info: &NodeInfo) -> bool {
    let labels = &info.node.metadata.labels;
    let mut terms = subject.pod.spec.pod_affinity.required.iter();
    global.affinity_anywhere == 0
        && subject.meets_itself
        && terms.all(|term| labels.contains_key(&term.topology_key))
}

/// Scores the feasible nodes by the affinity weights of their domains.
pub fn scores(global: &Global<'_>, fitting: &[(&NodeInfo, &Local)]) -> Option<Vec<i64>> {
    if global.affinity_weights.is_empty() {
        return None;
    }
    let raw = |(info, _): &(&NodeInfo, &Local)| -> i64 {
        let labels = &info.node.metadata.labels;
        let of = |(key, sums): (&&str, &ahash::AHashMap<&str, i64>)| {
            sums.get(labels.get(*key)?.as_str()).copied()
        };
        global.affinity_weights.iter().filter_map(of).sum()
    };
    let mut raw: Vec<i64> = fitting.iter().map(raw).collect();
    let least = raw.iter().copied().min().unwrap_or(0);
    let most = raw.iter().copied().max().unwrap_or(0);
    for score in &mut raw {
        *score = if most == least { 0 } else { SCORE_MAX * (*score - least) / (most - least) };
    }
    Some(raw)
}
