//! `PodTopologySpread`: spreads pods evenly over hosts, zones or any other topology domains defined
//! by a node label.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/topology-spread-constraints/>

use std::{collections::BTreeSet, sync::Arc};

use ahash::AHashSet;
use kontiki_api::selector::{LabelSelector, Requirement};

use super::{
    Rejection, SCORE_MAX,
    global::{Domains, Global},
    local::{Local, PodContext},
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
    if !pod.spec.spread.is_empty() {
        return pod.spec.spread.iter().filter(|constraint| constraint.soft).cloned().collect();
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
        let own = kind.and_then(|kind| {
            cluster.workloads(kind, namespace).find(|workload| workload.metadata.name == owner.name)
        });
        selectors.extend(own.and_then(|workload| workload.selector.as_ref()));
    }
    // Deduplicate with a set: many selectors may require the same label, and one may have thousands
    // of requirements.
    let mut known = BTreeSet::new();
    let requirements =
        selectors.into_iter().flat_map(LabelSelector::requirements).filter(|requirement| {
            match *requirement {
                Requirement::In(key, values) => known.insert((key, values)),
                _ => true,
            }
        });
    LabelSelector::new(requirements.cloned().collect())
}

/// Counts a node's matching `pods` per constraint; `None` if the node is not eligible.
pub fn counts(
    pod: &Pod,
    constraints: &[SpreadConstraint],
    wants_all: bool,
    info: &NodeInfo,
    pods: &[Arc<Pod>],
) -> Vec<Option<i64>> {
    let has = |constraint: &SpreadConstraint| info.domain(&constraint.topology_key).is_some();
    if wants_all && !constraints.iter().all(has) {
        return vec![None; constraints.len()];
    }
    let count = |constraint: &SpreadConstraint| {
        let counts = has(constraint) && constraint.is_node_eligible(pod, &info.node);
        counts.then(|| matching(pods, &constraint.selector, &pod.metadata.namespace))
    };
    constraints.iter().map(count).collect()
}

/// Counts the pods in `namespace` that match `selector`, excluding terminating pods.
fn matching(pods: &[Arc<Pod>], selector: &LabelSelector, namespace: &str) -> i64 {
    if selector.is_empty() {
        return 0;
    }
    let own = pods.iter().filter(|other| {
        other.metadata.deletion_timestamp.is_none() && other.metadata.namespace == namespace
    });
    i64::try_from(own.filter(|other| selector.matches(&other.metadata.labels)).count())
        .unwrap_or(i64::MAX)
}

/// The minimum pod count across domains, for each constraint; 0 if there are fewer domains than
/// `minDomains`.
pub fn fewest(domains: &[Domains<'_>], constraints: &[SpreadConstraint]) -> Vec<i64> {
    let of = |(domains, constraint): (&Domains<'_>, &SpreadConstraint)| {
        let known = domains.values().filter(|domain| domain.nodes > 0);
        let (count, fewest) = known
            .fold((0, i64::MAX), |(count, fewest), domain| (count + 1, fewest.min(domain.pods)));
        if count < constraint.min_domains { 0 } else { fewest }
    };
    domains.iter().zip(constraints).map(of).collect()
}

/// Rejects nodes that lack a topology label or on which the pod would exceed `maxSkew`.
pub fn check(global: &Global<'_>, subject: &PodContext, info: &NodeInfo) -> Option<Rejection> {
    const REASON: &str = "node(s) didn't match pod topology spread constraints";
    for (index, constraint) in subject.hard.iter().enumerate() {
        let Some(value) = info.domain(&constraint.topology_key) else {
            return Some(Rejection::unresolvable(
                NAME,
                format!("{REASON} (missing required label)"),
            ));
        };
        let there = global.hard[index].get(value).map_or(0, |domain| domain.pods);
        let own = i64::from(constraint.selector.matches(&subject.pod.metadata.labels));
        // Without eligible nodes there is no minimum, and so no skew.
        if there.saturating_add(own).saturating_sub(global.fewest[index]) > constraint.max_skew {
            return Some(Rejection::resolvable(NAME, REASON));
        }
    }
    None
}

/// Scores the feasible nodes. Domains with fewer matching pods score higher.
pub fn scores(
    global: &Global<'_>,
    subject: &PodContext,
    fitting: &[(&NodeInfo, &Local)],
) -> Option<Vec<i64>> {
    if subject.soft.is_empty() {
        return None;
    }
    let left_out = |info: &NodeInfo| {
        subject.soft_wants_all
            && !subject.soft.iter().all(|one| info.domain(&one.topology_key).is_some())
    };
    let counted: Vec<bool> = fitting.iter().map(|(info, _)| !left_out(info)).collect();
    let weight = |constraint: &SpreadConstraint| {
        let nodes = || {
            fitting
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
    let weights: Vec<f64> = subject.soft.iter().map(weight).collect();
    let raw = |(info, local): &(&NodeInfo, &Local)| {
        let mut score = 0.0;
        for (index, constraint) in subject.soft.iter().enumerate() {
            let Some(value) = info.domain(&constraint.topology_key) else { continue };
            let pods = if constraint.topology_key == HOSTNAME {
                local.soft.get(index).copied().flatten().unwrap_or(0)
            } else {
                global.soft[index].get(value).map_or(0, |domain| domain.pods)
            };
            score += pods as f64 * weights[index] + (constraint.max_skew - 1) as f64;
        }
        score.round() as i64
    };
    let raw: Vec<i64> = fitting.iter().map(raw).collect();
    let known =
        || raw.iter().zip(&counted).filter(|(_, counted)| **counted).map(|(score, _)| *score);
    let least = known().min().unwrap_or(0);
    let most = known().max().unwrap_or(0);
    let normal = |(score, counted): (&i64, &bool)| match (counted, most) {
        (false, _) => 0,
        (true, 0) => SCORE_MAX,
        (true, most) => SCORE_MAX * (most + least - score) / most,
    };
    Some(raw.iter().zip(&counted).map(normal).collect())
}
