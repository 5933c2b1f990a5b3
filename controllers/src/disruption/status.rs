//! Computes how many disruptions a PodDisruptionBudget allows, and its status. No I/O.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value, json};

use super::{
    BudgetSpec, BudgetStatus, PodDisruptionBudget,
    workloads::{ScaleError, ScaleResult},
};
use crate::{
    model::{Condition, ConditionStatus, IntOrString, Pod, Rounding, condition_type},
    run,
};

/// A granted eviction is considered abandoned if the pod has not been deleted within this time.
const DELETION_TIMEOUT: SignedDuration = SignedDuration::from_mins(2);

/// The pod counts that a PDB's spec resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DesiredCounts {
    /// `status.expectedPods`.
    pub expected: i64,
    /// `status.desiredHealthy`.
    pub healthy: i64,
}

/// Computes the expected and desired healthy pod counts. `scale` returns the scale of a pod's
/// workload.
pub fn desired_counts(
    spec: &BudgetSpec,
    pods: &[Arc<Pod>],
    scale: &dyn Fn(&Pod) -> ScaleResult,
) -> Result<DesiredCounts, ScaleError> {
    if let Some(IntOrString::Int(healthy)) = spec.min_available {
        return Ok(DesiredCounts {
            expected: i64::try_from(pods.len()).unwrap_or(i64::MAX),
            healthy,
        });
    }
    if !spec.needs_workload_scale() {
        // A PDB with neither `minAvailable` nor `maxUnavailable` allows no disruptions.
        return Ok(DesiredCounts { expected: 0, healthy: 0 });
    }
    let mut scales = BTreeMap::new();
    for pod in pods {
        scales.extend(scale(pod)?.map(|workload| (workload.uid, workload.replicas)));
    }
    let expected: i64 = scales.values().sum();
    let resolve = |limit: &IntOrString| limit.scaled_value(expected, Rounding::Up).unwrap_or(0);
    let healthy = match &spec.max_unavailable {
        Some(max_unavailable) => (expected - resolve(max_unavailable)).max(0),
        None => spec.min_available.as_ref().map_or(0, resolve),
    };
    Ok(DesiredCounts { expected, healthy })
}

/// The entries of `status.disruptedPods` whose pods are not terminating yet.
pub struct DisruptedPods {
    /// When each pending eviction was granted, by pod name.
    pub pending: BTreeMap<String, Timestamp>,
    /// Pods that were not deleted in time.
    pub timed_out: Vec<Arc<Pod>>,
    /// The time until the next pending eviction times out.
    pub requeue_after: Option<Duration>,
}

pub fn classify_disrupted_pods(
    status: &BudgetStatus,
    pods: &[Arc<Pod>],
    now: Timestamp,
) -> DisruptedPods {
    let mut pending = BTreeMap::new();
    let mut timed_out = Vec::new();
    let mut requeue_after = None;
    for (name, at) in status.disrupted_pods.iter().filter_map(|(name, at)| Some((name, (*at)?))) {
        let Some(pod) =
            pods.iter().find(|pod| pod.metadata.name == *name && !pod.metadata.is_terminating())
        else {
            continue;
        };
        let remaining = DELETION_TIMEOUT - now.duration_since(at);
        match Duration::try_from(remaining) {
            Ok(remaining) if !remaining.is_zero() => {
                pending.insert(name.clone(), at);
                requeue_after = run::min_delay(requeue_after, Some(remaining));
            }
            _ => timed_out.push(Arc::clone(pod)),
        }
    }
    DisruptedPods { pending, timed_out, requeue_after }
}

/// Computes a PDB's status from the pods that it selects.
pub fn status(
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
    desired: DesiredCounts,
    pending_evictions: &BTreeMap<String, Timestamp>,
    now: Timestamp,
) -> Value {
    let healthy = |pod: &&Arc<Pod>| {
        !pod.metadata.is_terminating()
            && !pending_evictions.contains_key(&pod.metadata.name)
            && pod.is_ready()
    };
    let current = i64::try_from(pods.iter().filter(healthy).count()).unwrap_or(i64::MAX);
    let allowed = if desired.expected > 0 { (current - desired.healthy).max(0) } else { 0 };
    let mut conditions = budget.status.conditions.clone();
    let (value, reason) = if allowed > 0 {
        (ConditionStatus::True, "SufficientPods")
    } else {
        (ConditionStatus::False, "InsufficientPods")
    };
    Condition::set(&mut conditions, condition_type::DISRUPTION_ALLOWED, value, reason, "", now);
    set_observed_generation(&mut conditions, budget.metadata.generation);

    let mut disrupted: Map<String, Value> =
        budget.status.disrupted_pods.keys().map(|name| (name.clone(), Value::Null)).collect();
    disrupted.extend(pending_evictions.iter().map(|(name, at)| (name.clone(), json!(at))));
    json!({
        "observedGeneration": budget.metadata.generation,
        "currentHealthy": current,
        "desiredHealthy": desired.healthy,
        "expectedPods": desired.expected,
        "disruptionsAllowed": allowed,
        "disruptedPods": disrupted,
        "conditions": conditions,
    })
}

/// Sets `observedGeneration` on the DisruptionAllowed condition.
pub fn set_observed_generation(conditions: &mut [Condition], generation: i64) {
    let matching = conditions
        .iter_mut()
        .filter(|condition| condition.r#type == condition_type::DISRUPTION_ALLOWED);
    matching.for_each(|condition| condition.observed_generation = Some(generation));
}
