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
    let mut old = 0;
    let mut new = 0;
    for pod in pods {
        replicas += 1;
        if pod.status.phase == PodPhase::Running && pod.is_ready() {
            ready += 1;
            available += i64::from(pod.is_available(set.spec.min_ready_seconds, now));
        }
        if !pod.metadata.is_deleted() {
            let revision = pod.metadata.label(REVISION_HASH);
            old += i64::from(revision == current);
            new += i64::from(revision == update);
        }
    }
    let wanted = set.spec.replicas;
    let rolling = set.spec.update_strategy.r#type == StrategyType::RollingUpdate;
    let complete = rolling && new == wanted && ready == wanted && replicas == wanted;
    let (current, old) = if complete { (update, new) } else { (current, old) };
    let optional = |count: i64| if count > 0 { json!(count) } else { Value::Null };
    json!({
        "observedGeneration": set.metadata.generation,
        "replicas": replicas,
        "readyReplicas": optional(ready),
        "availableReplicas": available,
        "currentReplicas": optional(old),
        "updatedReplicas": optional(new),
        "currentRevision": current,
        "updateRevision": update,
        "collisionCount": collisions,
    })
}

/// Whether the desired status differs from the current status. Null, zero and empty strings compare
/// equal.
pub fn differs(have: &Value, want: &Value) -> bool {
    let Some(fields) = want.as_object() else { return true };
    let absent = |value: &Value| value.is_null() || *value == 0 || *value == "";
    fields
        .iter()
        .any(|(name, value)| have[name] != *value && !(absent(&have[name]) && absent(value)))
}
