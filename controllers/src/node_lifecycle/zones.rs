//! Per-zone rate limits for evicting pods from nodes that are not ready. No I/O.
//!
//! If a large fraction of a zone's nodes is not ready, eviction slows down in a large zone and
//! stops in a small zone. It also stops if no node in the cluster is ready. In these cases a
//! network failure is the more likely cause.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Duration,
};

use jiff::{SignedDuration, Timestamp};

use super::{
    Node,
    health::{self, Eviction},
};
use crate::model::{ConditionStatus, condition_type};

/// Node eviction rate limits, named after kube-controller-manager's flags.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct EvictionRates {
    /// Nodes per second in a healthy zone; 0 disables eviction.
    pub node_eviction_rate: f64,
    /// Nodes per second in a large unhealthy zone.
    pub secondary_node_eviction_rate: f64,
    /// Fraction of not-ready nodes, from 0 to 1, at which a zone is unhealthy.
    pub unhealthy_zone_threshold: f64,
    /// A zone with more nodes than this is large.
    pub large_cluster_size_threshold: usize,
}

impl Default for EvictionRates {
    fn default() -> Self {
        Self {
            node_eviction_rate: 0.1,
            secondary_node_eviction_rate: 0.01,
            unhealthy_zone_threshold: 0.55,
            large_cluster_size_threshold: 50,
        }
    }
}

/// Minimum interval between node evictions; `None` if the rate is not positive.
fn interval(rate: f64) -> Option<SignedDuration> {
    Duration::try_from_secs_f64(1.0 / rate)
        .ok()
        .and_then(|interval| SignedDuration::try_from(interval).ok())
}

/// Label that excludes a node from the calculation of its zone's health.
const EXCLUDE_DISRUPTION_LABEL: &str = "node.kubernetes.io/exclude-disruption";
/// How long node counts are cached.
const SNAPSHOT_TTL: SignedDuration = SignedDuration::from_secs(1);

/// A node's region and zone.
pub fn zone(node: &Node) -> String {
    let label = |name: &str| node.metadata.label(name);
    format!("{}:{}", label("topology.kubernetes.io/region"), label("topology.kubernetes.io/zone"))
}

/// Node counts of a zone.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct ZoneCounts {
    nodes: usize,
    unready: usize,
}

impl ZoneCounts {
    fn is_fully_unready(self) -> bool {
        self.unready == self.nodes
    }

    /// Minimum interval between node evictions; `None` if eviction is stopped.
    #[allow(clippy::cast_precision_loss)] // Node counts are far below 2^52.
    fn eviction_interval(self, rates: &EvictionRates) -> Option<SignedDuration> {
        let is_unhealthy = self.unready > 2
            && self.unready as f64 >= self.nodes as f64 * rates.unhealthy_zone_threshold;
        match (self.is_fully_unready(), is_unhealthy) {
            (true, _) | (false, false) => interval(rates.node_eviction_rate),
            (false, true) if self.nodes > rates.large_cluster_size_threshold => {
                interval(rates.secondary_node_eviction_rate)
            }
            (false, true) => None,
        }
    }
}

/// A snapshot of node readiness.
#[derive(Debug, Default)]
struct ReadinessSnapshot {
    at: Timestamp,
    unready: HashSet<String>,
    zones: HashMap<String, ZoneCounts>,
}

impl ReadinessSnapshot {
    fn new(nodes: &[Arc<Node>], unresponsive: &HashSet<String>, now: Timestamp) -> Self {
        let mut snapshot = Self { at: now, ..Self::default() };
        for node in nodes {
            let is_unready = unresponsive.contains(&node.metadata.name)
                || node
                    .condition(condition_type::READY)
                    .is_none_or(|ready| ready.status != ConditionStatus::True);
            if is_unready {
                snapshot.unready.insert(node.metadata.name.clone());
            }
            if !node.metadata.labels.contains_key(EXCLUDE_DISRUPTION_LABEL) {
                let zone = snapshot.zones.entry(zone(node)).or_default();
                zone.nodes += 1;
                zone.unready += usize::from(is_unready);
            }
        }
        snapshot
    }

    /// Whether the snapshot is recent and already counts this node as not ready.
    fn is_fresh_for(&self, node: &Node, now: Timestamp) -> bool {
        now.duration_since(self.at).abs() < SNAPSHOT_TTL
            && self.unready.contains(&node.metadata.name)
    }

    /// Whether no node is ready, which suggests a network failure.
    fn is_fully_unready(&self) -> bool {
        !self.zones.is_empty() && self.zones.values().all(|zone| zone.is_fully_unready())
    }
}

/// Tracks each zone's health and the time of its last node eviction.
#[derive(Debug, Default)]
pub struct EvictionLimiter {
    last_eviction: HashMap<String, Timestamp>,
    snapshot: ReadinessSnapshot,
}

impl EvictionLimiter {
    /// Decides whether to evict the pods of a node that is not ready. If no node is ready,
    /// evictions in progress stop too.
    pub fn eviction(
        &mut self,
        rates: &EvictionRates,
        node: &Node,
        list_nodes: impl FnOnce() -> Vec<Arc<Node>>,
        now: Timestamp,
    ) -> Eviction {
        if !self.snapshot.is_fresh_for(node, now) {
            self.recount(&list_nodes(), &HashSet::new(), now);
        }
        if self.snapshot.is_fully_unready() {
            Eviction::Stop
        } else if !health::has_eviction_taint(node) && self.try_acquire(rates, node, now) {
            Eviction::Start
        } else {
            Eviction::Keep
        }
    }

    /// Recomputes the per-zone counts that [`Self::try_acquire`] uses. Nodes named in
    /// `unresponsive` count as not ready, regardless of their conditions.
    pub fn recount(&mut self, nodes: &[Arc<Node>], unresponsive: &HashSet<String>, now: Timestamp) {
        self.snapshot = ReadinessSnapshot::new(nodes, unresponsive, now);
    }

    /// Returns whether the rate limit of the node's zone allows an eviction, and records it if so.
    pub fn try_acquire(&mut self, rates: &EvictionRates, node: &Node, now: Timestamp) -> bool {
        let name = zone(node);
        let Some(eviction_interval) =
            self.snapshot.zones.get(&name).copied().unwrap_or_default().eviction_interval(rates)
        else {
            return false;
        };
        if self
            .last_eviction
            .get(&name)
            .is_some_and(|last_eviction| now.duration_since(*last_eviction) < eviction_interval)
        {
            return false;
        }
        self.last_eviction.insert(name, now);
        true
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn nodes(zone: &str, ready: usize, unready: usize) -> Vec<Arc<Node>> {
        let node = |(index, ready): (usize, &str)| {
            let meta = json!({
                "name": format!("{zone}-{index}"),
                "labels": {"topology.kubernetes.io/zone": zone},
            });
            let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
            Arc::new(serde_json::from_value(json!({"metadata": meta, "status": status})).unwrap())
        };
        let statuses =
            std::iter::repeat_n("True", ready).chain(std::iter::repeat_n("Unknown", unready));
        statuses.enumerate().map(node).collect()
    }

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    /// Returns the eviction decision for the last node in `nodes`.
    fn eviction(limiter: &mut EvictionLimiter, nodes: &[Arc<Node>], second: i64) -> Eviction {
        limiter.eviction(
            &EvictionRates::default(),
            nodes.last().unwrap(),
            || nodes.to_vec(),
            at(second),
        )
    }

    #[test]
    fn eviction_rate_depends_on_zone_health_and_size() {
        let decide_once = |nodes: &[Arc<Node>]| eviction(&mut EvictionLimiter::default(), nodes, 9);
        let mut limiter = EvictionLimiter::default();
        let partly_unready = nodes("a", 3, 2);
        let actual = [9, 18, 19].map(|second| eviction(&mut limiter, &partly_unready, second));
        assert_eq!(actual, [Eviction::Start, Eviction::Keep, Eviction::Start]);
        assert_eq!(
            decide_once(&nodes("a", 2, 3)),
            Eviction::Keep,
            "eviction stops in a small unhealthy zone"
        );
        let large = nodes("a", 20, 40);
        let mut limiter = EvictionLimiter::default();
        let actual = [9, 108, 109].map(|second| eviction(&mut limiter, &large, second));
        assert_eq!(actual, [Eviction::Start, Eviction::Keep, Eviction::Start]);
        let lost: Vec<_> = nodes("b", 1, 0).into_iter().chain(nodes("a", 0, 3)).collect();
        assert_eq!(
            decide_once(&lost),
            Eviction::Start,
            "a fully unready zone is evicted if another zone is healthy"
        );
        let mut excluded = nodes("a", 2, 3);
        Arc::make_mut(&mut excluded[2])
            .metadata
            .labels
            .insert(EXCLUDE_DISRUPTION_LABEL.to_owned(), String::new());
        assert_eq!(
            decide_once(&excluded),
            Eviction::Start,
            "two unready nodes out of four do not make the zone unhealthy"
        );
        let rates = EvictionRates { node_eviction_rate: 0.0, ..EvictionRates::default() };
        let disabled = EvictionLimiter::default().eviction(
            &rates,
            &partly_unready[4],
            || partly_unready.clone(),
            at(9),
        );
        assert_eq!(disabled, Eviction::Keep, "a rate of zero disables eviction");
    }

    #[test]
    fn eviction_stops_when_no_node_is_ready() {
        let mut limiter = EvictionLimiter::default();
        assert_eq!(eviction(&mut limiter, &nodes("a", 1, 1), 9), Eviction::Start);
        let both = nodes("a", 0, 2);
        let first = limiter.eviction(&EvictionRates::default(), &both[0], || both.clone(), at(9));
        assert_eq!(first, Eviction::Stop, "a newly unready node invalidates the cached counts");
        assert_eq!(eviction(&mut limiter, &both, 10), Eviction::Stop);
    }

    #[test]
    fn nodes_are_counted_once_a_second() {
        let partly_unready = nodes("a", 3, 2);
        let mut limiter = EvictionLimiter::default();
        let mut counted = 0;
        for (second, node) in [(9, 3), (9, 4), (9, 3), (10, 4)] {
            let list_nodes = || {
                counted += 1;
                partly_unready.clone()
            };
            limiter.eviction(
                &EvictionRates::default(),
                &partly_unready[node],
                list_nodes,
                at(second),
            );
        }
        assert_eq!(counted, 2);
    }
}
