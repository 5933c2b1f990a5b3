//! Decides which of a StatefulSet's pods to create and delete, and in which order. No I/O.
//!
//! Invariant: with `OrderedReady` pod management, a pod is created or updated only once all lower
//! ordinals are available, and is scaled down only after all higher ordinals are gone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;

use super::{
    StatefulSet,
    claims::{self, Obstacle},
};
use crate::{
    model::{Pod, PodPhase, Rounding, StrategyType},
    pod_control::BURST_MAX,
    revisions::REVISION_HASH,
    run::sooner,
};

/// Label that names a pod.
pub const POD_NAME: &str = "statefulset.kubernetes.io/pod-name";

/// One step of a plan.
#[derive(Clone, Debug, PartialEq)]
pub enum Action {
    /// Create the PVCs of this ordinal, then its pod from the template of this revision.
    Create(i64, String),
    Delete(Arc<Pod>),
    /// Create the missing PVCs of a pending pod.
    Claims(Arc<Pod>),
    /// Record an event that the pod of this ordinal is blocked by this terminating PVC.
    Wait(i64, String),
    /// Fix a pod's name label or the owner references of its PVCs.
    Repair(Arc<Pod>),
}

/// The actions of one sync.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// In execution order.
    pub actions: Vec<Action>,
    /// Requeue delay.
    pub again: Option<Duration>,
}

/// The observed state that a plan is computed from.
pub struct Observed<'a> {
    pub set: &'a StatefulSet,
    /// The pods that the set owns.
    pub pods: &'a [Arc<Pod>],
    /// Name of the revision that a rollout starts from.
    pub current: &'a str,
    /// Name of the revision being rolled out.
    pub update: &'a str,
    /// Looks up PVCs in the set's namespace.
    pub claims: claims::Claims<'a>,
    pub now: Timestamp,
}

/// Parses the ordinal from a pod name; `None` unless the name is `<set>-<ordinal>`.
pub fn ordinal(set: &str, pod: &str) -> Option<i64> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let sound = digits.bytes().all(|digit| digit.is_ascii_digit())
        && (digits == "0" || !digits.starts_with('0'));
    if sound { digits.parse().ok() } else { None }
}

/// Whether a pod is terminating, and whether it is available.
struct Health {
    ending: bool,
    available: bool,
}

impl Observed<'_> {
    fn health(&self, pod: &Pod) -> Health {
        Health {
            ending: pod.metadata.is_deleted(),
            available: pod.status.phase == PodPhase::Running
                && pod.is_available(self.set.spec.min_ready_seconds, self.now),
        }
    }

    fn is_unavailable(&self, pod: Option<&Arc<Pod>>) -> bool {
        pod.is_none_or(|pod| {
            let health = self.health(pod);
            health.ending || !health.available
        })
    }

    /// The revision from which to create a missing pod.
    fn revision_of(&self, ordinal: i64) -> &str {
        let spec = &self.set.spec;
        let strategy = &spec.update_strategy;
        let from_start = ordinal - spec.ordinals.start;
        let old = if strategy.rolling_update.is_some() {
            from_start < strategy.partition()
        } else {
            strategy.r#type == StrategyType::RollingUpdate
                && from_start < self.set.status.current_replicas
        };
        if old { self.current } else { self.update }
    }
}

/// Plans one sync.
pub fn plan(seen: &Observed<'_>) -> Plan {
    let set = seen.set;
    let mut plan = Plan::default();
    if set.metadata.is_deleted() {
        return plan;
    }
    let range = set.spec.ordinals.start..set.spec.ordinals.start + set.spec.replicas;
    let numbered =
        |pod: &Arc<Pod>| Some((ordinal(&set.metadata.name, &pod.metadata.name)?, Arc::clone(pod)));
    let (kept, condemned): (BTreeMap<_, _>, BTreeMap<_, _>) =
        seen.pods.iter().filter_map(numbered).partition(|(number, _)| range.contains(number));
    // `replicas` may be in the billions, so consider only the existing pods and one burst of
    // missing ordinals.
    let vacant: Vec<i64> =
        range.filter(|number| !kept.contains_key(number)).take(BURST_MAX).collect();
    let mut wanted: BTreeMap<i64, Option<Arc<Pod>>> =
        kept.into_iter().map(|(number, pod)| (number, Some(pod))).collect();
    // Skip the rolling update if `vacant` may be truncated: the update must account for every
    // missing pod with a higher ordinal than the pod that it replaces.
    let is_complete = vacant.len() < BURST_MAX;
    wanted.extend(vacant.into_iter().map(|number| (number, None)));
    plan.again = seen
        .pods
        .iter()
        .filter_map(|pod| pod.available_in(set.spec.min_ready_seconds, seen.now))
        .min()
        .map(Duration::from_secs);
    let ordered = !set.spec.is_parallel();
    for (number, pod) in &wanted {
        if plan_ordinal(seen, &mut plan, *number, pod.as_ref()) && ordered {
            return plan;
        }
    }
    let wrong = condemned
        .iter()
        .rev()
        .filter(|(number, pod)| claims::is_wrong(set, pod, **number, seen.claims));
    plan.actions.extend(wrong.map(|(_, pod)| Action::Repair(Arc::clone(pod))));
    if scale_down(seen, &mut plan, &wanted, &condemned, ordered) && ordered {
        return plan;
    }
    if is_complete && set.spec.update_strategy.r#type != StrategyType::OnDelete {
        update(seen, &mut plan, &wanted);
    }
    plan
}

/// Plans the actions for one ordinal. Returns whether higher ordinals must wait under
/// `OrderedReady`.
fn plan_ordinal(seen: &Observed<'_>, plan: &mut Plan, number: i64, pod: Option<&Arc<Pod>>) -> bool {
    let Some(pod) = pod else {
        let obstacle = claims::obstacle(seen.set, number, seen.claims, seen.now);
        plan.again = sooner(plan.again, obstacle.is_some().then_some(Duration::from_secs(1)));
        match obstacle {
            None => plan.actions.push(Action::Create(number, seen.revision_of(number).to_owned())),
            // Record the event at exponentially growing intervals.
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
    if pod.status.phase == PodPhase::Pending && claims::are_missing(seen.set, number, seen.claims) {
        plan.actions.push(Action::Claims(Arc::clone(pod)));
    }
    let is_well = !health.ending && health.available;
    if !is_well && !seen.set.spec.is_parallel() {
        return true;
    }
    let named = pod.metadata.label(POD_NAME) == pod.metadata.name;
    if !named || claims::is_wrong(seen.set, pod, number, seen.claims) {
        plan.actions.push(Action::Repair(Arc::clone(pod)));
    }
    !is_well
}

/// Deletes pods outside the ordinal range, highest first. Returns whether an ordered set must wait
/// for them.
fn scale_down(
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
        let waits =
            ordered && seen.is_unavailable(Some(pod)) && first_ill != Some(&pod.metadata.name);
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
/// As in Kubernetes 1.36, the highest outdated pod is replaced once all higher ordinals are
/// available, regardless of the state of lower ordinals. With a `maxUnavailable` above 1, which
/// Kubernetes ignores by default, more pods are replaced at once as long as the number of
/// unavailable pods in the whole set stays within that limit.
fn update(seen: &Observed<'_>, plan: &mut Plan, wanted: &BTreeMap<i64, Option<Arc<Pod>>>) {
    let spec = &seen.set.spec;
    let strategy = &spec.update_strategy;
    let allowed = strategy.max_unavailable(spec.replicas, Rounding::Down).unwrap_or(1).max(1);
    let available = wanted.values().filter(|pod| !seen.is_unavailable(pod.as_ref())).count();
    let mut unavailable = spec.replicas - i64::try_from(available).unwrap_or(i64::MAX);
    let is_outdated = |pod: &&Arc<Pod>| {
        pod.metadata.label(REVISION_HASH) != seen.update
            && !pod.metadata.is_deleted()
            && !pod.has_ended()
    };
    let mut in_progress = 0;
    for (_, pod) in wanted.range(spec.ordinals.start + strategy.partition()..).rev() {
        let is_available = !seen.is_unavailable(pod.as_ref());
        let Some(pod) = pod.as_ref().filter(is_outdated) else {
            in_progress += i64::from(!is_available);
            continue;
        };
        if in_progress >= allowed || in_progress > 0 && is_available && unavailable >= allowed {
            return;
        }
        plan.actions.push(Action::Delete(Arc::clone(pod)));
        in_progress += 1;
        unavailable += i64::from(is_available);
    }
}

/// Groups actions into concurrent batches. A batch runs only if all earlier ones succeeded.
pub fn batches(actions: Vec<Action>, parallel: bool) -> Vec<Vec<Action>> {
    let mut all = Vec::<Vec<Action>>::new();
    let mut size = 1_usize;
    for action in actions {
        // Deleting a pod garbage-collects the PVCs that it owns, so their owners must be fixed
        // first.
        let waits = |batch: &[Action]| {
            matches!(action, Action::Delete(_))
                && batch.iter().any(|one| matches!(one, Action::Repair(_)))
        };
        if let Some(batch) =
            all.last_mut().filter(|batch| batch.len() < size && !waits(batch.as_slice()))
        {
            batch.push(action);
            continue;
        }
        // Double the batch size (slow start), so that an error that affects every pod, such as an
        // exhausted quota, does not cost one failed request per pod.
        if parallel && !all.is_empty() {
            size = BURST_MAX.min(size * 2);
        }
        all.push(vec![action]);
    }
    all
}
