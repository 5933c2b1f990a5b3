//! `DefaultPreemption`: selects lower-priority pods to evict so that an unschedulable pod fits on a
//! node.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/pod-priority-preemption/>

use crate::model::condition::{ConditionReason, ConditionType};
use std::{cmp::Reverse, sync::Arc};

use super::{
    Rejection,
    global::{self, Global},
    local::{Local, PodContext},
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
const NEVER: &str = "not eligible due to preemptionPolicy=Never.";

/// Result of the search for victims.
pub enum Outcome {
    /// Evicting these victims makes the pod fit.
    Found(Preemption),
    /// The pod may not preempt, or is already waiting for victims to terminate.
    NotEligible(String),
    /// Preemption would not help on any node.
    Nothing(String),
}

/// Searches for victims. `turn` is the offset of the first node to try.
pub fn preempt(
    pod: &Arc<Pod>,
    subject: &PodContext,
    cluster: &Cluster,
    global: &Global<'_>,
    refused: &[(&NodeInfo, &Local, Rejection)],
    turn: usize,
) -> Outcome {
    if let Some(why) = not_eligible(pod, cluster, refused) {
        return Outcome::NotEligible(why.to_owned());
    }
    let potential: Vec<_> = refused.iter().filter(|(_, _, refusal)| refusal.resolvable).collect();
    let most =
        (potential.len() * MIN_CANDIDATE_NODES_PERCENTAGE / 100).max(MIN_CANDIDATE_NODES_ABSOLUTE);
    let mut found: Vec<Candidate<'_>> = Vec::new();
    let mut failed: Vec<Vec<String>> = Vec::new();
    for offset in 0..potential.len() {
        let (info, local, _) = potential[(turn + offset) % potential.len()];
        match select_victims(pod, subject, info, local, cluster, global) {
            Ok(candidate) => found.push(candidate),
            Err(refusal) => failed.push(refusal.reasons),
        }
        if found.len() >= most && found.iter().any(|candidate| candidate.violations == 0) {
            break;
        }
    }
    match found.into_iter().min_by_key(Candidate::cost) {
        Some(best) => {
            Outcome::Found(Preemption { node: best.node.to_owned(), victims: best.victims })
        }
        None => Outcome::Nothing(message::no_preemption(
            cluster.len(),
            failed.iter().map(Vec::as_slice),
        )),
    }
}

/// Why preemption cannot help a pod that was rejected in PreFilter.
pub fn pre_filter_message(pod: &Pod, cluster: &Cluster) -> String {
    if pod.spec.never_preempts {
        return NEVER.to_owned();
    }
    message::no_preemption(cluster.len(), std::iter::empty())
}

fn not_eligible(
    pod: &Pod,
    cluster: &Cluster,
    refused: &[(&NodeInfo, &Local, Rejection)],
) -> Option<&'static str> {
    if pod.spec.never_preempts {
        return Some(NEVER);
    }
    let nominated = &pod.status.nominated_node_name;
    let hopeless =
        refused.iter().any(|(info, _, refusal)| info.name() == nominated && !refusal.resolvable);
    if nominated.is_empty() || hopeless {
        return None;
    }
    let leaves = |victim: &Arc<Pod>| {
        let condition = victim.condition(ConditionType::DisruptionTarget);
        victim.spec.priority < pod.spec.priority
            && victim.metadata.deletion_timestamp.is_some()
            && condition.is_some_and(|condition| {
                condition.is_true() && condition.reason == ConditionReason::PreemptionByScheduler
            })
    };
    let waits = cluster.node(nominated).is_some_and(|info| info.pods.iter().any(leaves));
    waits.then_some("not eligible due to a terminating pod on the nominated node.")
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
        let earliest = important.map(|pod| pod.started()).min();
        (self.violations, highest, sum, self.victims.len(), Reverse(earliest))
    }
}

/// A copy of the node with its nominated pods of equal or higher priority added; `None` if there
/// are none.
pub fn with_nominated_pods(pod: &Pod, info: &NodeInfo, cluster: &Cluster) -> Option<NodeInfo> {
    let before = |other: &&Arc<Pod>| {
        other.metadata.uid != pod.metadata.uid && other.spec.priority >= pod.spec.priority
    };
    let mut others = cluster.nominated(info.name()).iter().filter(before).peekable();
    others.peek().is_some().then(|| {
        let mut crowded = info.clone();
        others.for_each(|other| crowded.add(Arc::clone(other)));
        crowded
    })
}

/// Runs the filters as if the node had the pods in `changed`, and returns the rejection, if any.
pub fn refusal(
    subject: &PodContext,
    info: &NodeInfo,
    changed: &NodeInfo,
    cluster: &Cluster,
    local: &Local,
    global: Option<&Global<'_>>,
) -> Option<Rejection> {
    let fresh = Local::of(subject, changed, cluster);
    let Some(global) =
        global.filter(|_| fresh.refusal.is_none() || !subject.exclusive_claims.is_empty())
    else {
        return global::refusal(subject, changed, &fresh, None);
    };
    let mut sums = global.clone();
    sums.add(subject, info, local, -1);
    sums.add(subject, changed, &fresh, 1);
    sums.settle(subject);
    global::refusal(subject, changed, &fresh, Some(&sums))
}

/// Returns a minimal set of the least important pods to evict from a node and the number of PDB
/// violations, or the reasons why preemption would not help.
fn select_victims<'a>(
    pod: &Arc<Pod>,
    subject: &PodContext,
    info: &'a NodeInfo,
    local: &Local,
    cluster: &Cluster,
    global: &Global<'_>,
) -> Result<Candidate<'a>, Rejection> {
    let (mut potential, others): (Vec<_>, Vec<_>) =
        info.pods.iter().cloned().partition(|other| other.spec.priority < pod.spec.priority);
    if potential.is_empty() {
        return Err(Rejection::unresolvable(NAME, NO_VICTIMS));
    }
    let mut changed = NodeInfo::new(Arc::clone(&info.node));
    others.into_iter().for_each(|other| changed.add(other));
    let together = subject.needs_global_state() || !global.existing_anti_affinity.is_empty();
    let global = together.then_some(global);
    let ask = |changed: &NodeInfo| refusal(subject, info, changed, cluster, local, global);
    // Nominated pods may never be bound, so the pod must fit both with and without them.
    let fits = |changed: &NodeInfo| {
        with_nominated_pods(pod, changed, cluster)
            .and_then(|crowded| ask(&crowded))
            .or_else(|| ask(changed))
    };
    if let Some(refusal) = fits(&changed) {
        return Err(refusal);
    }
    potential.sort_by_key(|victim| (Reverse(victim.spec.priority), victim.started()));
    let (violating, harmless) = by_budget(potential, cluster);
    let mut victims = Vec::new();
    let mut violations = 0;
    for (victim, violates) in violating
        .into_iter()
        .map(|victim| (victim, true))
        .chain(harmless.into_iter().map(|victim| (victim, false)))
    {
        changed.add(Arc::clone(&victim));
        if fits(&changed).is_some() {
            changed.remove(&victim.metadata.uid);
            victims.push(victim);
            violations += usize::from(violates);
        }
    }
    victims.sort_by_key(|victim| (Reverse(victim.spec.priority), victim.started()));
    if victims.is_empty() {
        Err(Rejection::unresolvable(NAME, NO_VICTIMS))
    } else {
        Ok(Candidate { node: info.name(), victims, violations })
    }
}

/// Splits pods into those whose eviction violates a PDB and the rest, preserving order.
fn by_budget(pods: Vec<Arc<Pod>>, cluster: &Cluster) -> (Vec<Arc<Pod>>, Vec<Arc<Pod>>) {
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
