//! Computes how many disruptions a PodDisruptionBudget allows, and its status. No I/O.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use jiff::{SignedDuration, Timestamp};
use serde_json::{Map, Value, json};

use super::{BudgetSpec, PodDisruptionBudget, workloads::Size};
use crate::{
    model::{Condition, Pod, conditions, scaled_int_or_percent},
    run,
};

/// A granted eviction is considered abandoned if the pod has not been deleted within this time.
const EVICTION_DEADLINE: SignedDuration = SignedDuration::from_mins(2);

/// The pod counts that a PDB's spec resolves to.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DesiredCounts {
    /// `status.expectedPods`.
    pub expected: i64,
    /// `status.desiredHealthy`.
    pub healthy: i64,
}

/// Computes the expected and desired healthy pod counts. `scale` returns the UID and replica count
/// of a pod's workload.
pub fn wanted(
    spec: &BudgetSpec,
    pods: &[Arc<Pod>],
    scale: &dyn Fn(&Pod) -> Size,
) -> Result<DesiredCounts, String> {
    if let Some(healthy) = spec.min_available.as_i64() {
        return Ok(DesiredCounts {
            expected: i64::try_from(pods.len()).unwrap_or(i64::MAX),
            healthy,
        });
    }
    if !spec.counts_workloads() {
        // A PDB with neither `minAvailable` nor `maxUnavailable` allows no disruptions.
        return Ok(DesiredCounts { expected: 0, healthy: 0 });
    }
    let mut scales = BTreeMap::new();
    for pod in pods {
        scales.extend(scale(pod)?);
    }
    let expected: i64 = scales.values().sum();
    let healthy = if spec.max_unavailable.is_null() {
        scaled_int_or_percent(&spec.min_available, expected, true, 0)
    } else {
        (expected - scaled_int_or_percent(&spec.max_unavailable, expected, true, 0)).max(0)
    };
    Ok(DesiredCounts { expected, healthy })
}

/// Splits `status.disruptedPods`. Returns the evictions still pending, the pods whose eviction
/// timed out, and the requeue delay.
pub fn granted(
    status: &Value,
    pods: &[Arc<Pod>],
    now: Timestamp,
) -> (BTreeMap<String, Timestamp>, Vec<Arc<Pod>>, Option<Duration>) {
    let mut kept = BTreeMap::new();
    let mut late = Vec::new();
    let mut again = None;
    let listed = status["disruptedPods"].as_object().into_iter().flatten();
    for (name, at) in
        listed.filter_map(|(name, at)| Some((name, at.as_str()?.parse::<Timestamp>().ok()?)))
    {
        let Some(pod) =
            pods.iter().find(|pod| pod.metadata.name == *name && !pod.metadata.is_deleted())
        else {
            continue;
        };
        let left = EVICTION_DEADLINE - now.duration_since(at);
        match Duration::try_from(left) {
            Ok(left) if !left.is_zero() => {
                kept.insert(name.clone(), at);
                again = run::sooner(again, Some(left));
            }
            _ => late.push(Arc::clone(pod)),
        }
    }
    (kept, late, again)
}

/// Computes a PDB's status from the pods that it selects.
pub fn status(
    budget: &PodDisruptionBudget,
    pods: &[Arc<Pod>],
    wanted: DesiredCounts,
    granted: &BTreeMap<String, Timestamp>,
    now: Timestamp,
) -> Value {
    let healthy = |pod: &&Arc<Pod>| {
        !pod.metadata.is_deleted() && !granted.contains_key(&pod.metadata.name) && pod.is_ready()
    };
    let current = i64::try_from(pods.iter().filter(healthy).count()).unwrap_or(i64::MAX);
    let allowed = if wanted.expected > 0 { (current - wanted.healthy).max(0) } else { 0 };
    let mut found = conditions(&budget.status);
    let (value, reason) =
        if allowed > 0 { ("True", "SufficientPods") } else { ("False", "InsufficientPods") };
    Condition::set(&mut found, "DisruptionAllowed", value, reason, "", now);
    observe(&mut found, budget.metadata.generation);
    let before = budget.status["disruptedPods"].as_object().into_iter().flatten();
    let mut disrupted: Map<String, Value> =
        before.map(|(name, _)| (name.clone(), Value::Null)).collect();
    disrupted.extend(granted.iter().map(|(name, at)| (name.clone(), json!(at))));
    json!({
        "observedGeneration": budget.metadata.generation,
        "currentHealthy": current,
        "desiredHealthy": wanted.healthy,
        "expectedPods": wanted.expected,
        "disruptionsAllowed": allowed,
        "disruptedPods": disrupted,
        "conditions": found,
    })
}

/// Sets `observedGeneration` on the DisruptionAllowed condition.
pub fn observe(conditions: &mut [Condition], generation: i64) {
    let own = conditions.iter_mut().filter(|condition| condition.r#type == "DisruptionAllowed");
    own.for_each(|condition| condition.observed_generation = Some(generation));
}
