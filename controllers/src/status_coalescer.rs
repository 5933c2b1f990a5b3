//! Coalesces the status writes of workloads. While pods start or stop, each would cause a write of
//! its owner, and of that owner's Deployment.
//!
//! Invariant: only partial progress is deferred. A stored status never overstates availability
//! because of this, and a new generation, a condition or a counter that reaches its target is
//! written at once.

use std::{collections::HashMap, time::Duration};

use parking_lot::Mutex;
use serde_json::Value;
use tokio::time::Instant;

use crate::conditional_write::values_differ;

/// How long partial progress is collected before it is written.
const COALESCE_PERIOD: Duration = Duration::from_secs(1);
/// Counters that rise to the desired number of pods.
const RISING_COUNTERS: [&str; 11] = [
    "replicas",
    "fullyLabeledReplicas",
    "readyReplicas",
    "availableReplicas",
    "currentReplicas",
    "updatedReplicas",
    "currentNumberScheduled",
    "updatedNumberScheduled",
    "numberReady",
    "numberAvailable",
    "ready",
];
/// Counters that fall to zero.
const FALLING_COUNTERS: [&str; 2] = ["terminatingReplicas", "numberUnavailable"];

/// Whether `desired` differs from `current`, and only in counters that approach their targets
/// without reaching them.
fn is_partial(current: &Value, desired: &Value, desired_pods: i64) -> bool {
    let mut changed = desired
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, new)| values_differ(&current[name.as_str()], new))
        .peekable();
    changed.peek().is_some()
        && changed.all(|(name, new)| {
            let name = name.as_str();
            let new = new.as_i64().unwrap_or(0);
            let old = current[name].as_i64().unwrap_or(0);
            (RISING_COUNTERS.contains(&name) && (old..desired_pods).contains(&new))
                || (FALLING_COUNTERS.contains(&name) && (1..old).contains(&new))
        })
}

/// When each deferred status is due, by UID.
#[derive(Default)]
pub struct StatusCoalescer(Mutex<HashMap<String, Instant>>);

impl StatusCoalescer {
    /// If the status should not be written yet, returns the delay after which the caller must
    /// reconcile again.
    pub fn defer(
        &self,
        uid: &str,
        current: &Value,
        desired: &Value,
        desired_pods: i64,
    ) -> Option<Duration> {
        let mut due_times = self.0.lock();
        let now = Instant::now();
        let due = due_times.remove(uid).unwrap_or(now + COALESCE_PERIOD);
        if due <= now || !is_partial(current, desired, desired_pods) {
            return None;
        }
        // Drop the entries of deleted workloads before the map grows.
        if due_times.len() == due_times.capacity() {
            due_times.retain(|_, due| now < *due + 60 * COALESCE_PERIOD);
        }
        due_times.insert(uid.to_owned(), due);
        Some(due - now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_partial_progress_is_deferred() {
        let current =
            json!({"observedGeneration": 1, "readyReplicas": 2, "terminatingReplicas": 2});
        for (desired_pods, expected) in [
            (json!({"readyReplicas": 3, "terminatingReplicas": 1, "conditions": null}), true),
            (json!({"readyReplicas": 1}), false),
            (json!({"readyReplicas": 2}), false),
            (json!({"readyReplicas": 5}), false),
            (json!({"terminatingReplicas": 0}), false),
            (json!({"readyReplicas": 3, "observedGeneration": 2}), false),
            (json!({"readyReplicas": 3, "conditions": [{"type": "ReplicaFailure"}]}), false),
        ] {
            assert_eq!(is_partial(&current, &desired_pods, 5), expected, "{desired_pods}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn further_progress_does_not_postpone_the_write() {
        let coalescer = StatusCoalescer::default();
        for (ready, expected) in [
            (1, Some(COALESCE_PERIOD)),
            (2, Some(COALESCE_PERIOD / 2)),
            (3, None),
            (4, Some(COALESCE_PERIOD)),
        ] {
            assert_eq!(
                coalescer.defer("uid", &json!({}), &json!({"readyReplicas": ready}), 9),
                expected
            );
            tokio::time::advance(COALESCE_PERIOD / 2).await;
        }
    }
}
