//! `DefaultPreemption`: selects lower-priority pods to evict so that an unschedulable pod fits on a
//! node.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-priority-preemption/>

use crate::model::condition::{ConditionReason, ConditionType};
use std::{cmp::Reverse, sync::Arc};

use super::{
    Rejection,
    cluster_counts::{self, ClusterCounts},
    node_result::{NodeResult, PodContext},
};
use crate::{
    cluster::{Cluster, NodeInfo},
    cycle::message,
    model::Pod,
};

/// Plugin name.
pub const NAME: &str = "DefaultPreemption";
/// Minimum number of candidate nodes to find, as a percentage of the nodes where preemption might
/// help.
const MIN_CANDIDATE_NODES_PERCENTAGE: usize = 10;
const MIN_CANDIDATE_NODES_ABSOLUTE: usize = 100;
const NO_VICTIMS: &str = "No preemption victims found for incoming pod";

/// The node and victims chosen for preemption.
#[derive(Clone, Debug, PartialEq)]
pub struct Preemption {
    /// The node to nominate.
    pub node: String,
    /// The pods to evict, highest priority first.
    pub victims: Vec<Arc<Pod>>,
}

/// Message for a pod that is not allowed to preempt.
const POLICY_NEVER_MESSAGE: &str = "not eligible due to preemptionPolicy=Never.";

/// Result of the search for victims.
pub enum Outcome {
    /// Evicting these victims makes the pod fit.
    Found(Preemption),
    /// The pod may not preempt, or is already waiting for victims to terminate.
    NotEligible(String),
    /// Preemption would not help on any node.
    NoCandidate(String),
}

/// Searches for victims. `start` is the offset of the first node to try.
pub fn preempt(
    pod: &Arc<Pod>,
    context: &PodContext,
    cluster: &Cluster,
    cluster_counts: &ClusterCounts<'_>,
    rejected: &[(&NodeInfo, &NodeResult, Rejection)],
    start: usize,
) -> Outcome {
    if let Some(reason) = ineligibility_reason(pod, cluster, rejected) {
        return Outcome::NotEligible(reason.to_owned());
    }
    let potential: Vec<_> =
        rejected.iter().filter(|(_, _, rejection)| rejection.resolvable).collect();
    let min_candidates =
        (potential.len() * MIN_CANDIDATE_NODES_PERCENTAGE / 100).max(MIN_CANDIDATE_NODES_ABSOLUTE);
    let mut candidates: Vec<Candidate<'_>> = Vec::new();
    let mut failed: Vec<Vec<String>> = Vec::new();
    for offset in 0..potential.len() {
        let (info, node_result, _) = potential[(start + offset) % potential.len()];
        match select_victims(pod, context, info, node_result, cluster, cluster_counts) {
            Ok(candidate) => candidates.push(candidate),
            Err(rejection) => failed.push(rejection.reasons),
        }
        if candidates.len() >= min_candidates
            && candidates.iter().any(|candidate| candidate.violations == 0)
        {
            break;
        }
    }
    match candidates.into_iter().min_by_key(Candidate::cost) {
        Some(best) => {
            Outcome::Found(Preemption { node: best.node.to_owned(), victims: best.victims })
        }
        None => Outcome::NoCandidate(message::no_preemption(
            cluster.len(),
            failed.iter().map(Vec::as_slice),
        )),
    }
}

/// Why preemption cannot help a pod that was rejected in PreFilter.
pub fn pre_filter_message(pod: &Pod, cluster: &Cluster) -> String {
    if pod.spec.never_preempts {
        return POLICY_NEVER_MESSAGE.to_owned();
    }
    message::no_preemption(cluster.len(), std::iter::empty())
}

fn ineligibility_reason(
    pod: &Pod,
    cluster: &Cluster,
    rejected: &[(&NodeInfo, &NodeResult, Rejection)],
) -> Option<&'static str> {
    if pod.spec.never_preempts {
        return Some(POLICY_NEVER_MESSAGE);
    }
    let nominated = &pod.status.nominated_node_name;
    let is_unresolvable = rejected
        .iter()
        .any(|(info, _, rejection)| info.name() == nominated && !rejection.resolvable);
    if nominated.is_empty() || is_unresolvable {
        return None;
    }
    let is_terminating_victim = |victim: &Arc<Pod>| {
        let condition = victim.condition(ConditionType::DisruptionTarget);
        victim.spec.priority < pod.spec.priority
            && victim.metadata.deletion_timestamp.is_some()
            && condition.is_some_and(|condition| {
                condition.is_true() && condition.reason == ConditionReason::PreemptionByScheduler
            })
    };
    let has_terminating_victim =
        cluster.node(nominated).is_some_and(|info| info.pods.iter().any(is_terminating_victim));
    has_terminating_victim.then_some("not eligible due to a terminating pod on the nominated node.")
}

struct Candidate<'a> {
    node: &'a str,
    victims: Vec<Arc<Pod>>,
    violations: usize,
}

impl Candidate<'_> {
    /// Sort key, lower is better: PDB violations, highest victim priority, sum of priorities,
    /// number of victims. Ties go to the node whose most important victim started last.
    fn cost(&self) -> impl Ord + use<> {
        let highest = self.victims.first().map_or(i64::MIN, |pod| pod.spec.priority);
        // Offset the priorities so that a victim with a negative priority does not reduce the sum.
        let sum: i64 = self.victims.iter().map(|pod| pod.spec.priority + (1 << 31)).sum();
        let important = self.victims.iter().filter(|pod| pod.spec.priority == highest);
        let earliest = important.map(|pod| pod.start_time_or_max()).min();
        (self.violations, highest, sum, self.victims.len(), Reverse(earliest))
    }
}

/// A copy of the node with its nominated pods of equal or higher priority added; `None` if there
/// are none.
pub fn with_nominated_pods(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> Option<NodeInfo> {
    let takes_precedence = |other: &&Arc<Pod>| {
        other.metadata.uid != pod.metadata.uid && other.spec.priority >= pod.spec.priority
    };
    let mut others = cluster.nominated(info.name()).iter().filter(takes_precedence).peekable();
    others.peek().is_some().then(|| {
        let mut with_nominated = info.clone();
        others.for_each(|other| with_nominated.add(Arc::clone(other)));
        with_nominated
    })
}

/// Runs the filters as if the node had the pods in `modified`, and returns the rejection, if any.
pub fn filter_modified_node(
    context: &PodContext,
    info: &NodeInfo,
    modified: &NodeInfo,
    cluster: &Cluster,
    node_result: &NodeResult,
    cluster_counts: Option<&ClusterCounts<'_>>,
) -> Option<Rejection> {
    let fresh = NodeResult::new(context, modified, cluster);
    let Some(cluster_counts) = cluster_counts
        .filter(|_| fresh.rejection.is_none() || !context.exclusive_claims.is_empty())
    else {
        return cluster_counts::first_rejection(context, modified, &fresh, None);
    };
    let mut sums = cluster_counts.clone();
    sums.add(context, info, node_result, -1);
    sums.add(context, modified, &fresh, 1);
    sums.update_min_pods(context);
    cluster_counts::first_rejection(context, modified, &fresh, Some(&sums))
}

/// Returns a minimal set of the least important pods to evict from a node and the number of PDB
/// violations, or the reasons why preemption would not help.
fn select_victims<'a>(
    pod: &Arc<Pod>,
    context: &PodContext,
    info: &'a NodeInfo,
    node_result: &NodeResult,
    cluster: &Cluster,
    cluster_counts: &ClusterCounts<'_>,
) -> Result<Candidate<'a>, Rejection> {
    let (mut potential, others): (Vec<_>, Vec<_>) =
        info.pods.iter().cloned().partition(|other| other.spec.priority < pod.spec.priority);
    if potential.is_empty() {
        return Err(Rejection::unresolvable(NAME, NO_VICTIMS));
    }
    let mut modified = NodeInfo::new(Arc::clone(&info.node));
    others.into_iter().for_each(|other| modified.add(other));
    let needs_counts =
        context.needs_global_state() || !cluster_counts.existing_anti_affinity.is_empty();
    let cluster_counts = needs_counts.then_some(cluster_counts);
    let filter = |modified: &NodeInfo| {
        filter_modified_node(context, info, modified, cluster, node_result, cluster_counts)
    };
    // Nominated pods may never be bound, so the pod must fit both with and without them.
    let filter_with_nominated = |modified: &NodeInfo| {
        with_nominated_pods(pod, modified, cluster)
            .and_then(|with_nominated| filter(&with_nominated))
            .or_else(|| filter(modified))
    };
    if let Some(rejection) = filter_with_nominated(&modified) {
        return Err(rejection);
    }
    potential.sort_by_key(|victim| (Reverse(victim.spec.priority), victim.start_time_or_max()));
    let (violating, non_violating) = partition_by_pdb_violation(potential, cluster);
    let mut victims = Vec::new();
    let mut violations = 0;
    for (victim, violates) in violating
        .into_iter()
        .map(|victim| (victim, true))
        .chain(non_violating.into_iter().map(|victim| (victim, false)))
    {
        modified.add(Arc::clone(&victim));
        if filter_with_nominated(&modified).is_some() {
            modified.remove(&victim.metadata.uid);
            victims.push(victim);
            violations += usize::from(violates);
        }
    }
    victims.sort_by_key(|victim| (Reverse(victim.spec.priority), victim.start_time_or_max()));
    if victims.is_empty() {
        Err(Rejection::unresolvable(NAME, NO_VICTIMS))
    } else {
        Ok(Candidate { node: info.name(), victims, violations })
    }
}

/// Splits pods into those whose eviction violates a PDB and the rest, preserving order.
fn partition_by_pdb_violation(
    pods: Vec<Arc<Pod>>,
    cluster: &Cluster,
) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
    let mut allowed: Vec<i64> =
        cluster.budgets.values().map(|budget| budget.disruptions_allowed).collect();
    pods.into_iter().partition(|pod| {
        let mut violates = false;
        for (allowed, budget) in allowed.iter_mut().zip(cluster.budgets.values()) {
            if budget.protects(pod) {
                *allowed -= 1;
                violates |= *allowed < 0;
            }
        }
        violates
    })
}
