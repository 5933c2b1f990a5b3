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

use crate::conditional_write::differ;

/// How long partial progress is collected before it is written.
const PERIOD: Duration = Duration::from_secs(1);
/// Counters that rise to the desired number of pods.
const RISING: [&str; 11] = [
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
const FALLING: [&str; 2] = ["terminatingReplicas", "numberUnavailable"];

/// Whether `want` differs from `have`, and only in counters that approach their targets without
/// reaching them.
fn is_partial(have: &Value, want: &Value, desired: i64) -> bool {
    let mut changed = want
        .as_object()
        .into_iter()
        .flatten()
        .filter(|(name, new)| differ(&have[name.as_str()], new))
        .peekable();
    changed.peek().is_some()
        && changed.all(|(name, new)| {
            let name = name.as_str();
            let new = new.as_i64().unwrap_or(0);
            let old = have[name].as_i64().unwrap_or(0);
            (RISING.contains(&name) && (old..desired).contains(&new))
                || (FALLING.contains(&name) && (1..old).contains(&new))
        })
}

/// When each deferred status is due, by UID.
#[derive(Default)]
pub struct Progress(Mutex<HashMap<String, Instant>>);

impl Progress {
    /// If the status should not be written yet, returns the delay after which the caller must
    /// reconcile again.
    pub fn defer(&self, uid: &str, have: &Value, want: &Value, desired: i64) -> Option<Duration> {
        let mut all = self.0.lock();
        let now = Instant::now();
        let due = all.remove(uid).unwrap_or(now + PERIOD);
        if due <= now || !is_partial(have, want, desired) {
            return None;
        }
        // Drop the entries of deleted workloads before the map grows.
        if all.len() == all.capacity() {
            all.retain(|_, due| now < *due + 60 * PERIOD);
        }
        all.insert(uid.to_owned(), due);
        Some(due - now)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_partial_progress_is_deferred() {
        let have = json!({"observedGeneration": 1, "readyReplicas": 2, "terminatingReplicas": 2});
        for (want, expected) in [
            (json!({"readyReplicas": 3, "terminatingReplicas": 1, "conditions": null}), true),
            (json!({"readyReplicas": 1}), false),
            (json!({"readyReplicas": 2}), false),
            (json!({"readyReplicas": 5}), false),
            (json!({"terminatingReplicas": 0}), false),
            (json!({"readyReplicas": 3, "observedGeneration": 2}), false),
            (json!({"readyReplicas": 3, "conditions": [{"type": "ReplicaFailure"}]}), false),
        ] {
            assert_eq!(is_partial(&have, &want, 5), expected, "{want}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn further_progress_does_not_postpone_the_write() {
        let progress = Progress::default();
        for (ready, expected) in
            [(1, Some(PERIOD)), (2, Some(PERIOD / 2)), (3, None), (4, Some(PERIOD))]
        {
            assert_eq!(
                progress.defer("uid", &json!({}), &json!({"readyReplicas": ready}), 9),
                expected
            );
            tokio::time::advance(PERIOD / 2).await;
        }
    }
}
