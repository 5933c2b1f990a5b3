//! Tracks a preemption in progress. Scheduling the preemptor again before it completes would evict
//! additional pods. Pure.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{cluster::Cluster, model::Pod, plugins::default_preemption::Preemption};

/// After this time, the evictions are assumed to have failed.
const EVICTION_TIMEOUT: Duration = Duration::from_secs(5);

/// The node and victim UIDs of a preemption in progress.
pub struct PendingPreemption {
    node: String,
    victims: Vec<String>,
    deadline: Instant,
}

impl PendingPreemption {
    pub fn new(preemption: &Preemption, now: Instant) -> Self {
        let victims = preemption.victims.iter().map(|victim| victim.metadata.uid.clone()).collect();
        Self { node: preemption.node.clone(), victims, deadline: now + EVICTION_TIMEOUT }
    }

    /// Whether the deadline has passed.
    pub fn is_expired(&self, now: Instant) -> bool {
        now >= self.deadline
    }

    /// Whether the preemptor must still wait: the deadline has not passed, and a victim is not
    /// terminating yet or `nominatedNodeName` is not set yet.
    pub fn is_pending(&self, pod: &Pod, cluster: &Cluster, now: Instant) -> bool {
        let is_running_victim = |other: &Arc<Pod>| {
            other.metadata.deletion_timestamp.is_none()
                && self.victims.contains(&other.metadata.uid)
        };
        let all_evicted =
            !cluster.node(&self.node).is_some_and(|info| info.pods.iter().any(is_running_victim));
        !(self.is_expired(now) || all_evicted && pod.status.nominated_node_name == self.node)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cycle::tests::{cluster, node, pod};

    #[test]
    fn preemption_is_pending_until_all_victims_are_terminating() {
        let mut cluster = cluster([node("a", json!({}), json!({}))]);
        let victims = vec![pod("one", json!({}), json!({})), pod("two", json!({}), json!({}))];
        victims.iter().for_each(|victim| cluster.place(Arc::clone(victim), "a"));
        let now = Instant::now();
        let preemption = PendingPreemption::new(&Preemption { node: "a".to_owned(), victims }, now);
        let preemptor = pod("p", json!({}), json!({"nominated": "a"}));
        cluster.remove_pod("one");
        assert!(preemption.is_pending(&preemptor, &cluster, now));
        cluster.place(pod("two", json!({}), json!({"deleted": "2024-01-01T00:00:00Z"})), "a");
        assert!(!preemption.is_pending(&preemptor, &cluster, now));
        assert!(
            preemption.is_pending(&pod("p", json!({}), json!({})), &cluster, now),
            "the preemption is pending until nominatedNodeName is set"
        );
        assert!(!preemption.is_pending(
            &pod("p", json!({}), json!({})),
            &cluster,
            now + EVICTION_TIMEOUT
        ));
    }
}
