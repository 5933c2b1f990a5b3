//! Tracks a preemption in progress. Scheduling the preemptor again before it completes would evict
//! additional pods. Pure.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use crate::{cluster::Cluster, model::Pod, plugins::default_preemption::Preemption};

/// After this time, the evictions are assumed to have failed.
const DEADLINE: Duration = Duration::from_secs(5);

/// The node and victim UIDs of a preemption in progress.
pub struct PendingPreemption {
    node: String,
    victims: Vec<String>,
    until: Instant,
}

impl PendingPreemption {
    pub fn new(preemption: &Preemption, now: Instant) -> Self {
        let victims = preemption.victims.iter().map(|victim| victim.metadata.uid.clone()).collect();
        Self { node: preemption.node.clone(), victims, until: now + DEADLINE }
    }

    /// Whether the deadline has passed.
    pub fn is_over(&self, now: Instant) -> bool {
        now >= self.until
    }

    /// Whether the preemptor must still wait: the deadline has not passed, and a victim is not
    /// terminating yet or `nominatedNodeName` is not set yet.
    pub fn is_pending(&self, pod: &Pod, cluster: &Cluster, now: Instant) -> bool {
        let stays = |other: &Arc<Pod>| {
            other.metadata.deletion_timestamp.is_none()
                && self.victims.contains(&other.metadata.uid)
        };
        let all_go = !cluster.node(&self.node).is_some_and(|info| info.pods.iter().any(stays));
        !(self.is_over(now) || all_go && pod.status.nominated_node_name == self.node)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::cycle::tests::{cluster, node, pod};

    #[test]
    fn preemption_is_pending_until_all_victims_are_terminating() {
        let mut all = cluster([node("a", json!({}), json!({}))]);
        let victims = vec![pod("one", json!({}), json!({})), pod("two", json!({}), json!({}))];
        victims.iter().for_each(|victim| all.place(Arc::clone(victim), "a"));
        let now = Instant::now();
        let room = PendingPreemption::new(&Preemption { node: "a".to_owned(), victims }, now);
        let waits = pod("p", json!({}), json!({"nominated": "a"}));
        all.displace("one");
        assert!(room.is_pending(&waits, &all, now));
        all.place(pod("two", json!({}), json!({"deleted": "2024-01-01T00:00:00Z"})), "a");
        assert!(!room.is_pending(&waits, &all, now));
        assert!(
            room.is_pending(&pod("p", json!({}), json!({})), &all, now),
            "the preemption is pending until nominatedNodeName is set"
        );
        assert!(!room.is_pending(&pod("p", json!({}), json!({})), &all, now + DEADLINE));
    }
}
