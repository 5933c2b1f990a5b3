//! Decides which of a StatefulSet's pods to create and delete, and in which order. No I/O.
//!
//! Invariant: with `OrderedReady` pod management, a pod is not changed until all lower ordinals are available, and is deleted
//! only after all higher ordinals are gone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;

use super::{
    StatefulSet,
    claims::{self, Obstacle},
};
use crate::{
    model::{Pod, part},
    pod_control::BURST_MAX,
    revisions::REVISION_HASH,
    run::sooner,
};

/// Label that names a pod.
pub const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";

/// One step.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// The pod of an ordinal comes, its claims first, from the template of a revision.
    Create(i64, String),
    /// A pod goes.
    Delete(Arc<Pod>),
    /// Claims that a pod waits for are made.
    Claims(Arc<Pod>),
    /// The pod of an ordinal has to wait until this claim is gone, which the set's owner is told.
    Wait(i64, String),
    /// A pod's name label, or the owners of its claims, are put right.
    Repair(Arc<Pod>),
}

/// What to do, in this order.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// The steps.
    pub actions: Vec<Action>,
    /// When to look again without news.
    pub again: Option<Duration>,
}

/// What the decisions are about.
pub struct Observed<'a> {
    /// The set.
    pub set: &'a StatefulSet,
    /// Its pods.
    pub pods: &'a [Arc<Pod>],
    /// Name of the revision that pods come from.
    pub current: &'a str,
    /// Name of the revision that they go to.
    pub update: &'a str,
    /// The claims of the namespace.
    pub claims: claims::Claims<'a>,
    /// The time.
    pub now: Timestamp,
}

/// The ordinal in the name of a set's pod; `None` for one that is not its pod.
pub fn ordinal(set: &str, pod: &str) -> Option<i64> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let sound = digits.bytes().all(|digit| digit.is_ascii_digit()) && (digits == "0" || !digits.starts_with('0'));
    if sound { digits.parse().ok() } else { None }
}

/// How a pod is, in the words of the plan.
struct Health {
    ending: bool,
    available: bool,
}

impl Observed<'_> {
    fn health(&self, pod: &Pod) -> Health {
        Health {
            ending: pod.metadata.is_deleted(),
            available: pod.status.phase == "Running" && pod.is_available(self.set.spec.min_ready_seconds, self.now),
        }
    }

    fn is_unavailable(&self, pod: Option<&Arc<Pod>>) -> bool {
        pod.is_none_or(|pod| {
            let health = self.health(pod);
            health.ending || !health.available
        })
    }

    /// The revision that a pod which does not exist is made from.
    fn revision_of(&self, ordinal: i64) -> &str {
        let spec = &self.set.spec;
        let rolling = &spec.update_strategy["rollingUpdate"];
        let from_start = ordinal - spec.start();
        let old = if rolling.is_object() {
            from_start < rolling["partition"].as_i64().unwrap_or(0)
        } else {
            spec.update_strategy["type"] == "RollingUpdate"
                && from_start < self.set.status["currentReplicas"].as_i64().unwrap_or(0)
        };
        if old { self.current } else { self.update }
    }
}

/// Decides.
pub fn plan(seen: &Observed<'_>) -> Plan {
    let set = seen.set;
    let mut plan = Plan::default();
    if set.metadata.is_deleted() {
        return plan;
    }
    let range = set.spec.start()..set.spec.start() + set.spec.replicas;
    let numbered = |pod: &Arc<Pod>| Some((ordinal(&set.metadata.name, &pod.metadata.name)?, Arc::clone(pod)));
    let (kept, condemned): (BTreeMap<_, _>, BTreeMap<_, _>) =
        seen.pods.iter().filter_map(numbered).partition(|(number, _)| range.contains(number));
    // There may be billions of replicas: those that are there count, and as many vacant places as are filled at once.
    let vacant: Vec<i64> = range.filter(|number| !kept.contains_key(number)).take(BURST_MAX).collect();
    let mut wanted: BTreeMap<i64, Option<Arc<Pod>>> = kept.into_iter().map(|(number, pod)| (number, Some(pod))).collect();
    // An update has to see every missing pod above the one that it replaces.
    let is_complete = vacant.len() < BURST_MAX;
    wanted.extend(vacant.into_iter().map(|number| (number, None)));
    plan.again =
        seen.pods.iter().filter_map(|pod| pod.available_in(set.spec.min_ready_seconds, seen.now)).min().map(Duration::from_secs);
    let ordered = set.spec.pod_management_policy != "Parallel";
    for (number, pod) in &wanted {
        if keep(seen, &mut plan, *number, pod.as_ref()) && ordered {
            return plan;
        }
    }
    let wrong = condemned.iter().rev().filter(|(number, pod)| claims::is_wrong(set, pod, **number, seen.claims));
    plan.actions.extend(wrong.map(|(_, pod)| Action::Repair(Arc::clone(pod))));
    if reduce(seen, &mut plan, &wanted, &condemned, ordered) && ordered {
        return plan;
    }
    if is_complete && set.spec.update_strategy["type"] != "OnDelete" {
        update(seen, &mut plan, &wanted);
    }
    plan
}

/// Sees to one ordinal; says whether those above it have to wait, if pods are managed in order.
fn keep(seen: &Observed<'_>, plan: &mut Plan, number: i64, pod: Option<&Arc<Pod>>) -> bool {
    let Some(pod) = pod else {
        let obstacle = claims::obstacle(seen.set, number, seen.claims, seen.now);
        plan.again = sooner(plan.again, obstacle.is_some().then_some(Duration::from_secs(1)));
        match obstacle {
            None => plan.actions.push(Action::Create(number, seen.revision_of(number).to_owned())),
            // Told less and less often.
            Some(Obstacle::Leaving { claim, seconds }) if seconds.count_ones() == 1 => {
                plan.actions.push(Action::Wait(number, claim));
            }
            Some(_) => {}
        }
        return true;
    };
    let health = seen.health(pod);
    if pod.has_ended() {
        if !health.ending {
            plan.actions.push(Action::Delete(Arc::clone(pod)));
        }
        return true;
    }
    if pod.status.phase == "Pending" && claims::are_missing(seen.set, number, seen.claims) {
        plan.actions.push(Action::Claims(Arc::clone(pod)));
    }
    let is_well = !health.ending && health.available;
    if !is_well && seen.set.spec.pod_management_policy != "Parallel" {
        return true;
    }
    let named = pod.metadata.label(POD_NAME) == pod.metadata.name;
    if !named || claims::is_wrong(seen.set, pod, number, seen.claims) {
        plan.actions.push(Action::Repair(Arc::clone(pod)));
    }
    !is_well
}

/// Takes away what is beyond the replicas, the highest first; says whether there was anything.
fn reduce(
    seen: &Observed<'_>,
    plan: &mut Plan,
    wanted: &BTreeMap<i64, Option<Arc<Pod>>>,
    condemned: &BTreeMap<i64, Arc<Pod>>,
    ordered: bool,
) -> bool {
    let ill = |pod: &Option<&Arc<Pod>>| seen.is_unavailable(*pod);
    let all = wanted.values().map(Option::as_ref).chain(condemned.values().map(Some));
    let first_ill = all.into_iter().find(ill).flatten().map(|pod| &pod.metadata.name);
    for pod in condemned.values().rev() {
        if seen.health(pod).ending {
            if ordered {
                return true;
            }
            continue;
        }
        let waits = ordered && seen.is_unavailable(Some(pod)) && first_ill != Some(&pod.metadata.name);
        if !waits {
            plan.actions.push(Action::Delete(Arc::clone(pod)));
        }
        if ordered {
            return true;
        }
    }
    false
}

/// Deletes outdated pods, from the highest ordinal down to the partition.
///
/// As in Kubernetes 1.36, the highest outdated pod is replaced once all pods above it are available, whatever the state of those
/// below. A `maxUnavailable` above 1, which Kubernetes ignores by default, adds further pods while the whole set stays within it.
fn update(seen: &Observed<'_>, plan: &mut Plan, wanted: &BTreeMap<i64, Option<Arc<Pod>>>) {
    let spec = &seen.set.spec;
    let rolling = &spec.update_strategy["rollingUpdate"];
    let allowed = part(&rolling["maxUnavailable"], spec.replicas, false, 1).max(1);
    let available = wanted.values().filter(|pod| !seen.is_unavailable(pod.as_ref())).count();
    let mut unavailable = spec.replicas - i64::try_from(available).unwrap_or(i64::MAX);
    let is_outdated =
        |pod: &&Arc<Pod>| pod.metadata.label(REVISION_HASH) != seen.update && !pod.metadata.is_deleted() && !pod.has_ended();
    let mut in_progress = 0;
    for (_, pod) in wanted.range(spec.start() + rolling["partition"].as_i64().unwrap_or(0)..).rev() {
        let is_available = !seen.is_unavailable(pod.as_ref());
        let Some(pod) = pod.as_ref().filter(is_outdated) else {
            in_progress += i64::from(!is_available);
            continue;
        };
        if in_progress >= allowed || in_progress > 0 && is_available && unavailable >= allowed {
            return;
        }
        plan.actions.push(Action::Delete(Arc::clone(pod)));
        (in_progress, unavailable) = (in_progress + 1, unavailable + i64::from(is_available));
    }
}

/// The steps in groups that are taken at the same time, each only if all before it went well.
pub fn batches(actions: Vec<Action>, parallel: bool) -> Vec<Vec<Action>> {
    let (mut all, mut size) = (Vec::<Vec<Action>>::new(), 1_usize);
    for action in actions {
        // A pod takes along the claims that name it, so it goes only after they were put right.
        let waits =
            |batch: &[Action]| matches!(action, Action::Delete(_)) && batch.iter().any(|one| matches!(one, Action::Repair(_)));
        if let Some(batch) = all.last_mut().filter(|batch| batch.len() < size && !waits(batch.as_slice())) {
            batch.push(action);
            continue;
        }
        // A mistake that concerns all of them, such as a quota that is used up, is not made for each.
        if parallel && !all.is_empty() {
            size = BURST_MAX.min(size * 2);
        }
        all.push(vec![action]);
    }
    all
}
