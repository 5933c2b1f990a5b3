//! Computes the status of a StatefulSet. No I/O.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::StatefulSet;
use crate::{
    model::{Pod, PodPhase, StrategyType},
    revisions::REVISION_HASH,
};

/// Names of ControllerRevisions.
#[derive(Clone, Copy)]
pub struct RevisionNames<'a> {
    /// The revision that a rollout starts from.
    pub current: &'a str,
    /// The revision being rolled out.
    pub update: &'a str,
}

/// Computes the status from the set's pods.
pub fn status<'a>(
    set: &StatefulSet,
    pods: impl Iterator<Item = &'a Pod>,
    RevisionNames { current, update }: RevisionNames<'_>,
    collisions: i64,
    now: Timestamp,
) -> Value {
    let mut replicas = 0;
    let mut ready = 0;
    let mut available = 0;
    let mut current_replicas = 0;
    let mut updated_replicas = 0;
    for pod in pods {
        replicas += 1;
        if pod.status.phase == PodPhase::Running && pod.is_ready() {
            ready += 1;
            available += i64::from(pod.is_available(set.spec.min_ready_seconds, now));
        }
        if !pod.metadata.is_terminating() {
            let revision = pod.metadata.label(REVISION_HASH);
            current_replicas += i64::from(revision == current);
            updated_replicas += i64::from(revision == update);
        }
    }
    let desired = set.spec.replicas;
    let rolling = set.spec.update_strategy.r#type == StrategyType::RollingUpdate;
    let complete =
        rolling && updated_replicas == desired && ready == desired && replicas == desired;
    let (current, current_replicas) =
        if complete { (update, updated_replicas) } else { (current, current_replicas) };
    let optional = |count: i64| if count > 0 { json!(count) } else { Value::Null };
    json!({
        "observedGeneration": set.metadata.generation,
        "replicas": replicas,
        "readyReplicas": optional(ready),
        "availableReplicas": available,
        "currentReplicas": optional(current_replicas),
        "updatedReplicas": optional(updated_replicas),
        "currentRevision": current,
        "updateRevision": update,
        "collisionCount": collisions,
    })
}

/// Whether the desired status differs from the current status. Null, zero and empty strings compare
/// equal.
pub fn differs(current: &Value, desired: &Value) -> bool {
    let Some(fields) = desired.as_object() else { return true };
    let is_zero_value = |value: &Value| value.is_null() || *value == 0 || *value == "";
    fields.iter().any(|(name, value)| {
        current[name] != *value && !(is_zero_value(&current[name]) && is_zero_value(value))
    })
}
