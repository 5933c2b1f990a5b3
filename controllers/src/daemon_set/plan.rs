//! Decides which of a DaemonSet's pods to create and delete. No I/O.
//!
//! [`manage`] keeps one pod on each eligible node; when it has nothing to do, [`roll`] replaces
//! outdated pods. Invariant: unavailable and surge pods never exceed the limits of the update
//! strategy.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;

use super::{DaemonSet, placement::Eligibility};
use crate::{
    model::{Pod, PodPhase, Rounding, StrategyType},
    revisions::REVISION_HASH,
};

/// Pods by target node.
pub type ByNode = BTreeMap<String, Vec<Arc<Pod>>>;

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
    pub ended: Vec<Arc<Pod>>,
    /// Requeue delay.
    pub requeue_after: Option<Duration>,
}

/// The inputs of a plan.
pub struct Observed<'a> {
    pub set: &'a DaemonSet,
    /// Eligibility of every node, by name.
    pub nodes: &'a BTreeMap<String, Eligibility>,
    pub pods: &'a ByNode,
    /// Revision hash of the current template.
    pub hash: &'a str,
}

impl Observed<'_> {
    /// The number of nodes that should run a pod.
    pub(super) fn desired_count(&self) -> i64 {
        i64::try_from(self.nodes.values().filter(|eligibility| eligibility.start).count())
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

    fn surges(&self) -> bool {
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
    fn pair<'p>(&self, pods: &'p [Arc<Pod>]) -> Option<NodePods<'p>> {
        let living = pods.iter().filter(|pod| !pod.metadata.is_deleted());
        let (new, old): (Vec<_>, Vec<_>) = living.partition(|pod| self.is_new(pod));
        (new.len() <= 1 && old.len() <= 1)
            .then(|| NodePods { new: new.first().copied(), old: old.first().copied() })
    }
}

/// Sorts scheduled pods before unscheduled ones, then oldest first.
fn by_age(pods: &mut [Arc<Pod>]) {
    pods.sort_by_key(|pod| {
        (pod.spec.node_name.is_empty(), pod.metadata.creation_timestamp, pod.metadata.name.clone())
    });
}

/// Plans one pod on each eligible node and none elsewhere. `backoff` returns how long to keep a
/// node's failed pod.
pub fn manage(
    seen: &Observed<'_>,
    now: Timestamp,
    backoff: impl Fn(&str) -> Option<Duration>,
) -> Plan {
    let mut plan = Plan::default();
    for (node, eligibility) in seen.nodes {
        let Some(pods) = seen.pods.get(node) else {
            if eligibility.start {
                plan.create.push(node.clone());
            }
            continue;
        };
        let mut living: Vec<_> =
            pods.iter().filter(|pod| !pod.metadata.is_deleted()).cloned().collect();
        if !eligibility.stay {
            plan.delete.append(&mut living);
            continue;
        }
        living.retain(|pod| {
            if !pod.has_ended() {
                return true;
            }
            match backoff(node).filter(|_| pod.status.phase == PodPhase::Failed) {
                Some(wait) => {
                    plan.requeue_after = crate::run::sooner(plan.requeue_after, Some(wait))
                }
                None => {
                    plan.ended.push(Arc::clone(pod));
                    plan.delete.push(Arc::clone(pod));
                }
            }
            false
        });
        by_age(&mut living);
        if !seen.surges() {
            plan.delete.extend(living.into_iter().skip(1));
        } else if living.is_empty()
            && eligibility.start
            && pods.iter().all(|pod| pod.metadata.is_deleted())
        {
            plan.create.push(node.clone());
        } else {
            plan.delete.extend(superfluous(seen, living, now));
        }
    }
    // An unscheduled pod for a deleted node would stay pending forever.
    let lost = seen
        .pods
        .iter()
        .filter(|(node, _)| !seen.nodes.contains_key(*node))
        .flat_map(|(_, pods)| pods);
    let lost = lost.filter(|pod| pod.spec.node_name.is_empty() && !pod.metadata.is_deleted());
    plan.delete.extend(lost.cloned());
    plan
}

/// Returns a node's surplus pods when `maxSurge` is enabled. Keeps the oldest up-to-date pod and
/// the oldest outdated pod. If both exist, the outdated pod is also surplus once it is unready or
/// its replacement is available.
fn superfluous(seen: &Observed<'_>, living: Vec<Arc<Pod>>, now: Timestamp) -> Vec<Arc<Pod>> {
    if living.len() <= 1 {
        return Vec::new();
    }
    let (new, old): (Vec<_>, Vec<_>) = living.into_iter().partition(|pod| seen.is_new(pod));
    let mut gone: Vec<_> = new.iter().skip(1).chain(old.iter().skip(1)).cloned().collect();
    if let (Some(new), Some(old)) = (new.first(), old.first())
        && (!old.is_ready() || seen.is_available(new, now))
    {
        gone.push(Arc::clone(old));
    }
    gone
}

/// Replaces outdated pods within the limits of the update strategy.
pub fn roll(seen: &Observed<'_>, now: Timestamp) -> Plan {
    let strategy = &seen.set.spec.update_strategy;
    if strategy.r#type != StrategyType::RollingUpdate {
        return Plan::default();
    }
    let surge = strategy.max_surge(seen.desired_count()).unwrap_or(0);
    if surge == 0 {
        replace(seen, seen.max_unavailable(), now)
    } else {
        surge_over(seen, surge, now)
    }
}

fn nodes_with_pods<'a>(
    seen: &'a Observed<'_>,
) -> impl Iterator<Item = (&'a String, &'a [Arc<Pod>])> {
    let empty = seen
        .nodes
        .iter()
        .filter(|(node, eligibility)| eligibility.start && !seen.pods.contains_key(*node));
    let none: &[Arc<Pod>] = &[];
    seen.pods
        .iter()
        .map(|(node, pods)| (node, pods.as_slice()))
        .chain(empty.map(move |(node, _)| (node, none)))
}

/// Deletes all unavailable old pods, and as many available ones as `maxUnavailable` allows.
fn replace(seen: &Observed<'_>, allowed: i64, now: Timestamp) -> Plan {
    let mut missing = 0;
    let mut broken = Vec::new();
    let mut candidates = Vec::new();
    for (_, pods) in nodes_with_pods(seen) {
        match seen.pair(pods).map(|pods| (pods.new, pods.old)) {
            Some((Some(new), None)) => missing += i64::from(!seen.is_available(new, now)),
            Some((None, Some(old))) if seen.is_available(old, now) => {
                candidates.push(Arc::clone(old))
            }
            Some((None, Some(old))) => {
                broken.push(Arc::clone(old));
                missing += 1;
            }
            _ => missing += 1,
        }
    }
    let room = usize::try_from(allowed - missing).unwrap_or(0);
    broken.extend(candidates.into_iter().take(room));
    Plan { delete: broken, ..Plan::default() }
}

/// Creates new pods alongside old ones, and deletes each old pod once its replacement is available.
fn surge_over(seen: &Observed<'_>, allowed: i64, now: Timestamp) -> Plan {
    let mut plan = Plan::default();
    let mut surging = 0;
    let mut available = 0_i64;
    let mut candidates = Vec::new();
    let mut unwanted = Vec::new();
    for (node, pods) in nodes_with_pods(seen) {
        let Some(NodePods { new, old }) = seen.pair(pods) else {
            surging += 1;
            continue;
        };
        available += i64::from(old.or(new).is_some_and(|pod| seen.is_available(pod, now)));
        let eligibility = seen.nodes.get(node).is_some_and(|eligibility| eligibility.start);
        match (new, old) {
            (_, None) => {}
            (None, Some(old)) => match (seen.is_available(old, now), eligibility) {
                (false, false) => plan.delete.push(Arc::clone(old)),
                (false, true) => plan.create.push(node.clone()),
                (true, false) => unwanted.push(Arc::clone(old)),
                (true, true) => candidates.push(node.clone()),
            },
            (Some(new), Some(old)) if seen.is_available(new, now) => {
                plan.delete.push(Arc::clone(old))
            }
            (Some(_), Some(_)) => surging += 1,
        }
    }
    // Surge keeps full availability: delete pods on ineligible nodes only while more than the
    // desired number are available.
    let spare = usize::try_from(available - seen.desired_count()).unwrap_or(0);
    plan.delete.extend(unwanted.into_iter().take(spare));
    let room = usize::try_from(allowed - surging).unwrap_or(0);
    plan.create.extend(candidates.into_iter().take(room));
    plan
}
