//! Computes the status of a DaemonSet. No I/O.

use std::time::Duration;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::plan::Observed;
use crate::revisions::REVISION_HASH;

/// The counter fields of the status.
const COUNTER_FIELDS: [&str; 7] = [
    "currentNumberScheduled",
    "numberMisscheduled",
    "desiredNumberScheduled",
    "numberReady",
    "updatedNumberScheduled",
    "numberAvailable",
    "numberUnavailable",
];

/// Computes the status, and the delay until the next pod passes `minReadySeconds`.
pub fn status(
    observed: &Observed<'_>,
    collisions: i64,
    now: Timestamp,
) -> (Value, Option<Duration>) {
    let mut current = 0;
    let mut misscheduled = 0;
    let mut desired = 0;
    let mut ready = 0;
    let mut updated = 0;
    let mut available = 0;
    let mut requeue_after = None;
    for (node, eligibility) in observed.nodes {
        let pods = observed.pods.get(node).map_or(&[][..], Vec::as_slice);
        // Count only the oldest pod of each node.
        let oldest = pods
            .iter()
            .min_by_key(|pod| (pod.spec.node_name.is_empty(), pod.metadata.creation_timestamp));
        if !eligibility.should_run {
            misscheduled += i64::from(oldest.is_some());
            continue;
        }
        desired += 1;
        let Some(pod) = oldest else { continue };
        current += 1;
        ready += i64::from(pod.is_ready());
        let seconds = observed.set.spec.min_ready_seconds;
        available += i64::from(pod.is_available(seconds, now));
        requeue_after = requeue_after.into_iter().chain(pod.available_in(seconds, now)).min();
        updated += i64::from(pod.metadata.label(REVISION_HASH) == observed.hash);
    }
    let counts = [current, misscheduled, desired, ready, updated, available, desired - available];
    let mut status = json!({ "observedGeneration": observed.set.metadata.generation });
    for (name, count) in COUNTER_FIELDS.into_iter().zip(counts) {
        // These four fields are required; the other counters are omitted when zero.
        let is_required = [
            "currentNumberScheduled",
            "numberMisscheduled",
            "desiredNumberScheduled",
            "numberReady",
        ]
        .contains(&name);
        status[name] = if is_required || count > 0 { json!(count) } else { Value::Null };
    }
    status["collisionCount"] = if collisions > 0 { json!(collisions) } else { Value::Null };
    (status, requeue_after.map(Duration::from_secs))
}

/// Whether the status needs to be written.
pub fn differs(current: &Value, desired: &Value) -> bool {
    let names = COUNTER_FIELDS.into_iter().chain(["observedGeneration", "collisionCount"]);
    let counter = |status: &Value, name: &str| status[name].as_i64().unwrap_or(0);
    let is_unset = current.get("desiredNumberScheduled").is_none();
    is_unset || names.into_iter().any(|name| counter(current, name) != counter(desired, name))
}
