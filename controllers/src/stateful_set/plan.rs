//! Decides which of a StatefulSet's pods to create and delete, and in which order. No I/O.
//!
//! Invariant: with `OrderedReady` pod management, a pod is created or updated only once all lower
//! ordinals are available, and is scaled down only after all higher ordinals are gone.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::Timestamp;

use super::{
    StatefulSet,
    claims::{self, Blocker},
};
use crate::{
    model::{Pod, PodPhase, Rounding, StrategyType},
    pod_control::BURST_MAX,
    revisions::REVISION_HASH,
    run::min_delay,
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
    CreateClaims(Arc<Pod>),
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
    pub requeue_after: Option<Duration>,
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
    pub claims: claims::ClaimLookup<'a>,
    pub now: Timestamp,
}

/// Parses the ordinal from a pod name; `None` unless the name is `<set>-<ordinal>`.
pub fn parse_ordinal(set: &str, pod: &str) -> Option<i64> {
    let digits = pod.strip_prefix(set)?.strip_prefix('-')?;
    let is_canonical = digits.bytes().all(|digit| digit.is_ascii_digit())
        && (digits == "0" || !digits.starts_with('0'));
    if is_canonical { digits.parse().ok() } else { None }
}

/// Whether a pod is terminating, and whether it is available.
struct Health {
    is_terminating: bool,
    available: bool,
}

impl Observed<'_> {
    fn health(&self, pod: &Pod) -> Health {
        Health {
            is_terminating: pod.metadata.is_terminating(),
            available: pod.status.phase == PodPhase::Running
                && pod.is_available(self.set.spec.min_ready_seconds, self.now),
        }
    }

    fn is_unavailable(&self, pod: Option<&Arc<Pod>>) -> bool {
        pod.is_none_or(|pod| {
            let health = self.health(pod);
            health.is_terminating || !health.available
        })
    }

    /// The revision from which to create a missing pod.
    fn revision_for(&self, ordinal: i64) -> &str {
        let spec = &self.set.spec;
        let strategy = &spec.update_strategy;
        let offset = ordinal - spec.ordinals.start;
        let keeps_current = if strategy.rolling_update.is_some() {
            offset < strategy.partition()
        } else {
            strategy.r#type == StrategyType::RollingUpdate
                && offset < self.set.status.current_replicas
        };
        if keeps_current { self.current } else { self.update }
    }
}

/// Plans one sync.
pub fn plan(observed: &Observed<'_>) -> Plan {
    let set = observed.set;
    let mut plan = Plan::default();
    if set.metadata.is_terminating() {
        return plan;
    }
    let range = set.spec.ordinals.start..set.spec.ordinals.start + set.spec.replicas;
    let with_ordinal = |pod: &Arc<Pod>| {
        Some((parse_ordinal(&set.metadata.name, &pod.metadata.name)?, Arc::clone(pod)))
    };
    let (in_range, condemned): (BTreeMap<_, _>, BTreeMap<_, _>) = observed
        .pods
        .iter()
        .filter_map(with_ordinal)
        .partition(|(ordinal, _)| range.contains(ordinal));
    // `replicas` may be in the billions, so consider only the existing pods and one burst of
    // missing ordinals.
    let missing: Vec<i64> =
        range.filter(|ordinal| !in_range.contains_key(ordinal)).take(BURST_MAX).collect();
    let mut replicas: BTreeMap<i64, Option<Arc<Pod>>> =
        in_range.into_iter().map(|(ordinal, pod)| (ordinal, Some(pod))).collect();
    // Skip the rolling update if `missing` may be truncated: the update must account for every
    // missing pod with a higher ordinal than the pod that it replaces.
    let is_complete = missing.len() < BURST_MAX;
    replicas.extend(missing.into_iter().map(|ordinal| (ordinal, None)));
    plan.requeue_after = observed
        .pods
        .iter()
        .filter_map(|pod| pod.available_in(set.spec.min_ready_seconds, observed.now))
        .min()
        .map(Duration::from_secs);
    let ordered = !set.spec.is_parallel();
    for (ordinal, pod) in &replicas {
        if plan_ordinal(observed, &mut plan, *ordinal, pod.as_ref()) && ordered {
            return plan;
        }
    }
    let to_repair = condemned
        .iter()
        .rev()
        .filter(|(ordinal, pod)| claims::needs_owner_update(set, pod, **ordinal, observed.claims));
    plan.actions.extend(to_repair.map(|(_, pod)| Action::Repair(Arc::clone(pod))));
    if scale_down(observed, &mut plan, &replicas, &condemned, ordered) && ordered {
        return plan;
    }
    if is_complete && set.spec.update_strategy.r#type != StrategyType::OnDelete {
        plan_rolling_update(observed, &mut plan, &replicas);
    }
    plan
}

/// Plans the actions for one ordinal. Returns whether higher ordinals must wait under
/// `OrderedReady`.
fn plan_ordinal(
    observed: &Observed<'_>,
    plan: &mut Plan,
    ordinal: i64,
    pod: Option<&Arc<Pod>>,
) -> bool {
    let Some(pod) = pod else {
        let blocker = claims::find_blocker(observed.set, ordinal, observed.claims, observed.now);
        plan.requeue_after =
            min_delay(plan.requeue_after, blocker.is_some().then_some(Duration::from_secs(1)));
        match blocker {
            None => plan
                .actions
                .push(Action::Create(ordinal, observed.revision_for(ordinal).to_owned())),
            // Record the event at exponentially growing intervals.
            Some(Blocker::Terminating { claim, seconds }) if seconds.count_ones() == 1 => {
                plan.actions.push(Action::Wait(ordinal, claim));
            }
            Some(_) => {}
        }
        return true;
    };
    let health = observed.health(pod);
    if pod.is_terminal() {
        if !health.is_terminating {
            plan.actions.push(Action::Delete(Arc::clone(pod)));
        }
        return true;
    }
    if pod.status.phase == PodPhase::Pending
        && claims::are_missing(observed.set, ordinal, observed.claims)
    {
        plan.actions.push(Action::CreateClaims(Arc::clone(pod)));
    }
    let is_healthy = !health.is_terminating && health.available;
    if !is_healthy && !observed.set.spec.is_parallel() {
        return true;
    }
    let has_name_label = pod.metadata.label(POD_NAME) == pod.metadata.name;
    if !has_name_label || claims::needs_owner_update(observed.set, pod, ordinal, observed.claims) {
        plan.actions.push(Action::Repair(Arc::clone(pod)));
    }
    !is_healthy
}

/// Deletes pods outside the ordinal range, highest first. Returns whether an ordered set must wait
/// for them.
fn scale_down(
    observed: &Observed<'_>,
    plan: &mut Plan,
    replicas: &BTreeMap<i64, Option<Arc<Pod>>>,
    condemned: &BTreeMap<i64, Arc<Pod>>,
    ordered: bool,
) -> bool {
    let is_unhealthy = |pod: &Option<&Arc<Pod>>| observed.is_unavailable(*pod);
    let pods = replicas.values().map(Option::as_ref).chain(condemned.values().map(Some));
    let first_unhealthy =
        pods.into_iter().find(is_unhealthy).flatten().map(|pod| &pod.metadata.name);
    for pod in condemned.values().rev() {
        if observed.health(pod).is_terminating {
            if ordered {
                return true;
            }
            continue;
        }
        let must_wait = ordered
            && observed.is_unavailable(Some(pod))
            && first_unhealthy != Some(&pod.metadata.name);
        if !must_wait {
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
fn plan_rolling_update(
    observed: &Observed<'_>,
    plan: &mut Plan,
    replicas: &BTreeMap<i64, Option<Arc<Pod>>>,
) {
    let spec = &observed.set.spec;
    let strategy = &spec.update_strategy;
    let max_unavailable =
        strategy.max_unavailable(spec.replicas, Rounding::Down).unwrap_or(1).max(1);
    let available = replicas.values().filter(|pod| !observed.is_unavailable(pod.as_ref())).count();
    let mut unavailable = spec.replicas - i64::try_from(available).unwrap_or(i64::MAX);
    let is_outdated = |pod: &&Arc<Pod>| {
        pod.metadata.label(REVISION_HASH) != observed.update
            && !pod.metadata.is_terminating()
            && !pod.is_terminal()
    };
    let mut in_progress = 0;
    for (_, pod) in replicas.range(spec.ordinals.start + strategy.partition()..).rev() {
        let is_available = !observed.is_unavailable(pod.as_ref());
        let Some(pod) = pod.as_ref().filter(is_outdated) else {
            in_progress += i64::from(!is_available);
            continue;
        };
        if in_progress >= max_unavailable
            || in_progress > 0 && is_available && unavailable >= max_unavailable
        {
            return;
        }
        plan.actions.push(Action::Delete(Arc::clone(pod)));
        in_progress += 1;
        unavailable += i64::from(is_available);
    }
}

/// Groups actions into concurrent batches. A batch runs only if all earlier ones succeeded.
pub fn batches(actions: Vec<Action>, parallel: bool) -> Vec<Vec<Action>> {
    let mut batches = Vec::<Vec<Action>>::new();
    let mut batch_size = 1_usize;
    for action in actions {
        // Deleting a pod garbage-collects the PVCs that it owns, so their owners must be fixed
        // first.
        let must_wait = |batch: &[Action]| {
            matches!(action, Action::Delete(_))
                && batch.iter().any(|earlier| matches!(earlier, Action::Repair(_)))
        };
        if let Some(batch) = batches
            .last_mut()
            .filter(|batch| batch.len() < batch_size && !must_wait(batch.as_slice()))
        {
            batch.push(action);
            continue;
        }
        // Double the batch size (slow start), so that an error that affects every pod, such as an
        // exhausted quota, does not cost one failed request per pod.
        if parallel && !batches.is_empty() {
            batch_size = BURST_MAX.min(batch_size * 2);
        }
        batches.push(vec![action]);
    }
    batches
}
