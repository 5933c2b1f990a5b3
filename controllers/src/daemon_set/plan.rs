//! Decides which of a DaemonSet's pods to create and delete. No I/O.
//!
//! [`manage`] keeps one pod on each eligible node; when it has nothing to do, [`rolling_update`]
//! replaces outdated pods. Invariant: unavailable and surge pods never exceed the limits of the
//! update strategy.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;

use super::{DaemonSet, placement::Eligibility};
use crate::{
    model::{Pod, PodPhase, Rounding, StrategyType},
    revisions::REVISION_HASH,
};

/// Pods by target node.
pub type PodsByNode = BTreeMap<String, Vec<Arc<Pod>>>;

/// A node's new and old pod, if any.
struct NodePods<'p> {
    new: Option<&'p Arc<Pod>>,
    old: Option<&'p Arc<Pod>>,
}

/// The actions of one sync.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Nodes on which to create a pod.
    pub create: Vec<String>,
    pub delete: Vec<Arc<Pod>>,
    /// The subset of `delete` that has failed or succeeded.
    pub terminal: Vec<Arc<Pod>>,
    /// Requeue delay.
    pub requeue_after: Option<Duration>,
}

/// The inputs of a plan.
pub struct Observed<'a> {
    pub set: &'a DaemonSet,
    /// Eligibility of every node, by name.
    pub nodes: &'a BTreeMap<String, Eligibility>,
    pub pods: &'a PodsByNode,
    /// Revision hash of the current template.
    pub hash: &'a str,
}

impl Observed<'_> {
    /// The number of nodes that should run a pod.
    pub(super) fn desired_count(&self) -> i64 {
        i64::try_from(self.nodes.values().filter(|eligibility| eligibility.should_run).count())
            .unwrap_or(i64::MAX)
    }

    /// `maxUnavailable` as a pod count, for an update without surge.
    fn max_unavailable(&self) -> i64 {
        let desired = self.desired_count();
        let unavailable =
            self.set.spec.update_strategy.max_unavailable(desired, Rounding::Up).unwrap_or(1);
        // If both limits are zero the rollout cannot progress, so allow one unavailable pod, unless
        // no node is eligible.
        if desired > 0 && unavailable == 0 { 1 } else { unavailable }
    }

    fn allows_surge(&self) -> bool {
        let strategy = &self.set.spec.update_strategy;
        strategy.r#type == StrategyType::RollingUpdate
            && strategy.max_surge(1).is_some_and(|surge| surge > 0)
    }

    fn is_new(&self, pod: &Pod) -> bool {
        pod.metadata.label(REVISION_HASH) == self.hash
    }

    fn is_available(&self, pod: &Pod, now: Timestamp) -> bool {
        pod.is_available(self.set.spec.min_ready_seconds, now)
    }

    /// A node's non-terminating new and old pod; `None` if it has more than one of either.
    fn new_and_old_pod<'p>(&self, pods: &'p [Arc<Pod>]) -> Option<NodePods<'p>> {
        let active = pods.iter().filter(|pod| !pod.metadata.is_terminating());
        let (new, old): (Vec<_>, Vec<_>) = active.partition(|pod| self.is_new(pod));
        (new.len() <= 1 && old.len() <= 1)
            .then(|| NodePods { new: new.first().copied(), old: old.first().copied() })
    }
}

/// Sorts scheduled pods before unscheduled ones, then oldest first.
fn sort_by_age(pods: &mut [Arc<Pod>]) {
    pods.sort_by_key(|pod| {
        (pod.spec.node_name.is_empty(), pod.metadata.creation_timestamp, pod.metadata.name.clone())
    });
}

/// Plans one pod on each eligible node and none elsewhere. `backoff` returns how long to keep a
/// node's failed pod.
pub fn manage(
    observed: &Observed<'_>,
    now: Timestamp,
    backoff: impl Fn(&str) -> Option<Duration>,
) -> Plan {
    let mut plan = Plan::default();
    for (node, eligibility) in observed.nodes {
        let Some(pods) = observed.pods.get(node) else {
            if eligibility.should_run {
                plan.create.push(node.clone());
            }
            continue;
        };
        let mut active: Vec<_> =
            pods.iter().filter(|pod| !pod.metadata.is_terminating()).cloned().collect();
        if !eligibility.should_continue_running {
            plan.delete.append(&mut active);
            continue;
        }
        active.retain(|pod| {
            if !pod.is_terminal() {
                return true;
            }
            match backoff(node).filter(|_| pod.status.phase == PodPhase::Failed) {
                Some(delay) => {
                    plan.requeue_after = crate::run::min_delay(plan.requeue_after, Some(delay));
                }
                None => {
                    plan.terminal.push(Arc::clone(pod));
                    plan.delete.push(Arc::clone(pod));
                }
            }
            false
        });
        sort_by_age(&mut active);
        if !observed.allows_surge() {
            plan.delete.extend(active.into_iter().skip(1));
        } else if active.is_empty()
            && eligibility.should_run
            && pods.iter().all(|pod| pod.metadata.is_terminating())
        {
            plan.create.push(node.clone());
        } else {
            plan.delete.extend(surplus_pods(observed, active, now));
        }
    }
    // An unscheduled pod for a deleted node would stay pending forever.
    let stranded = observed
        .pods
        .iter()
        .filter(|(node, _)| !observed.nodes.contains_key(*node))
        .flat_map(|(_, pods)| pods);
    let stranded =
        stranded.filter(|pod| pod.spec.node_name.is_empty() && !pod.metadata.is_terminating());
    plan.delete.extend(stranded.cloned());
    plan
}

/// Returns a node's surplus pods when `maxSurge` is enabled. Keeps the oldest up-to-date pod and
/// the oldest outdated pod. If both exist, the outdated pod is also surplus once it is unready or
/// its replacement is available.
fn surplus_pods(observed: &Observed<'_>, active: Vec<Arc<Pod>>, now: Timestamp) -> Vec<Arc<Pod>> {
    if active.len() <= 1 {
        return Vec::new();
    }
    let (new, old): (Vec<_>, Vec<_>) = active.into_iter().partition(|pod| observed.is_new(pod));
    let mut surplus: Vec<_> = new.iter().skip(1).chain(old.iter().skip(1)).cloned().collect();
    if let (Some(new), Some(old)) = (new.first(), old.first())
        && (!old.is_ready() || observed.is_available(new, now))
    {
        surplus.push(Arc::clone(old));
    }
    surplus
}

/// Replaces outdated pods within the limits of the update strategy.
pub fn rolling_update(observed: &Observed<'_>, now: Timestamp) -> Plan {
    let strategy = &observed.set.spec.update_strategy;
    if strategy.r#type != StrategyType::RollingUpdate {
        return Plan::default();
    }
    let surge = strategy.max_surge(observed.desired_count()).unwrap_or(0);
    if surge == 0 {
        update_without_surge(observed, observed.max_unavailable(), now)
    } else {
        update_with_surge(observed, surge, now)
    }
}

fn nodes_with_pods<'a>(
    observed: &'a Observed<'_>,
) -> impl Iterator<Item = (&'a String, &'a [Arc<Pod>])> {
    let empty = observed
        .nodes
        .iter()
        .filter(|(node, eligibility)| eligibility.should_run && !observed.pods.contains_key(*node));
    let no_pods: &[Arc<Pod>] = &[];
    observed
        .pods
        .iter()
        .map(|(node, pods)| (node, pods.as_slice()))
        .chain(empty.map(move |(node, _)| (node, no_pods)))
}

/// Deletes all unavailable old pods, and as many available ones as `maxUnavailable` allows.
fn update_without_surge(observed: &Observed<'_>, max_unavailable: i64, now: Timestamp) -> Plan {
    let mut unavailable = 0;
    let mut to_delete = Vec::new();
    let mut candidates = Vec::new();
    for (_, pods) in nodes_with_pods(observed) {
        match observed.new_and_old_pod(pods).map(|pods| (pods.new, pods.old)) {
            Some((Some(new), None)) => unavailable += i64::from(!observed.is_available(new, now)),
            Some((None, Some(old))) if observed.is_available(old, now) => {
                candidates.push(Arc::clone(old));
            }
            Some((None, Some(old))) => {
                to_delete.push(Arc::clone(old));
                unavailable += 1;
            }
            _ => unavailable += 1,
        }
    }
    let budget = usize::try_from(max_unavailable - unavailable).unwrap_or(0);
    to_delete.extend(candidates.into_iter().take(budget));
    Plan { delete: to_delete, ..Plan::default() }
}

/// Creates new pods alongside old ones, and deletes each old pod once its replacement is available.
fn update_with_surge(observed: &Observed<'_>, max_surge: i64, now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    let mut surging = 0;
    let mut available = 0_i64;
    let mut candidates = Vec::new();
    let mut ineligible = Vec::new();
    for (node, pods) in nodes_with_pods(observed) {
        let Some(NodePods { new, old }) = observed.new_and_old_pod(pods) else {
            surging += 1;
            continue;
        };
        available += i64::from(old.or(new).is_some_and(|pod| observed.is_available(pod, now)));
        let eligibility =
            observed.nodes.get(node).is_some_and(|eligibility| eligibility.should_run);
        match (new, old) {
            (_, None) => {}
            (None, Some(old)) => match (observed.is_available(old, now), eligibility) {
                (false, false) => plan.delete.push(Arc::clone(old)),
                (false, true) => plan.create.push(node.clone()),
                (true, false) => ineligible.push(Arc::clone(old)),
                (true, true) => candidates.push(node.clone()),
            },
            (Some(new), Some(old)) if observed.is_available(new, now) => {
                plan.delete.push(Arc::clone(old));
            }
            (Some(_), Some(_)) => surging += 1,
        }
    }
    // Surge keeps full availability: delete pods on ineligible nodes only while more than the
    // desired number are available.
    let excess = usize::try_from(available - observed.desired_count()).unwrap_or(0);
    plan.delete.extend(ineligible.into_iter().take(excess));
    let budget = usize::try_from(max_surge - surging).unwrap_or(0);
    plan.create.extend(candidates.into_iter().take(budget));
    plan
}
