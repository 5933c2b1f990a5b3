//! Detects missed node heartbeats and derives the node's conditions and taints. No I/O.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_api::taint::{NO_EXECUTE, NO_SCHEDULE, Taint};
use tokio::time::Instant;

use super::{Lease, Node};
use crate::model::{Condition, ConditionStatus, condition_type, truncate_to_seconds};

/// Taint of a node whose Ready condition is `False`.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// Taint of a node whose Ready condition is `Unknown`.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// Taint of a cordoned node.
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Condition of a node whose data disk accepts no synced writes. Its agent removes it on recovery.
pub const DATA_DISK_FAILED: &str = "DataDiskFailed";
/// Taint of a node with that condition.
pub const DATA_DISK_FAILED_TAINT: &str = "kontiki.io/data-disk-failed";
/// Conditions that the kubelet maintains, and that go stale when its heartbeats stop.
const KUBELET_CONDITIONS: [&str; 4] =
    [condition_type::READY, "MemoryPressure", "DiskPressure", "PIDPressure"];
/// Conditions that prevent scheduling, and their taints.
const CONDITION_TAINTS: [(&str, &str); 5] = [
    (DATA_DISK_FAILED, DATA_DISK_FAILED_TAINT),
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// A node's last heartbeat. Its age is measured on the local monotonic clock from when it was first
/// observed, because the node's clock may be skewed and the local wall clock may jump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    renew_time: Option<Timestamp>,
    heartbeat: Option<Timestamp>,
    observed_at: Instant,
}

impl Heartbeat {
    /// Updates the heartbeat from the node and its Lease.
    pub fn observe(
        previous: Option<Self>,
        node: &Node,
        lease: Option<&Lease>,
        now: Instant,
    ) -> Self {
        let renew_time = lease.and_then(|lease| lease.spec.renew_time);
        let heartbeat =
            node.condition(condition_type::READY).and_then(|ready| ready.last_heartbeat_time);
        match previous {
            Some(previous)
                if previous.renew_time == renew_time && previous.heartbeat == heartbeat =>
            {
                previous
            }
            _ => Self { renew_time, heartbeat, observed_at: now },
        }
    }

    /// The remaining grace period; `None` if it has expired.
    pub fn grace_remaining(&self, grace: Duration, now: Instant) -> Option<Duration> {
        grace
            .checked_sub(now.duration_since(self.observed_at))
            .filter(|remaining| !remaining.is_zero())
    }
}

/// Returns the node's conditions with every kubelet-maintained condition set to `Unknown`, or
/// `None` if nothing changes.
pub fn unknown_conditions(node: &Node, now: Timestamp) -> Option<Vec<Condition>> {
    let mut conditions = node.status.conditions.clone();
    for type_ in KUBELET_CONDITIONS {
        match conditions.iter_mut().find(|condition| condition.r#type == type_) {
            Some(condition) if condition.status == ConditionStatus::Unknown => {}
            Some(condition) => {
                condition.status = ConditionStatus::Unknown;
                condition.reason = "NodeStatusUnknown".to_owned();
                condition.message = "Kubelet stopped posting node status.".to_owned();
                condition.last_transition_time = Some(truncate_to_seconds(now));
            }
            None => conditions.push(Condition {
                r#type: type_.to_owned(),
                status: ConditionStatus::Unknown,
                reason: "NodeStatusNeverUpdated".to_owned(),
                message: "Kubelet never posted node status.".to_owned(),
                last_heartbeat_time: node.metadata.creation_timestamp,
                last_transition_time: Some(truncate_to_seconds(now)),
                ..Condition::default()
            }),
        }
    }
    (conditions != node.status.conditions).then_some(conditions)
}

/// Whether a node has the not-ready or unreachable `NoExecute` taint.
pub fn has_eviction_taint(node: &Node) -> bool {
    let unready = |taint: &Taint| {
        taint.effect == NO_EXECUTE && [NOT_READY, UNREACHABLE].contains(&taint.key.as_str())
    };
    node.spec.taints.iter().any(unready)
}

/// How to update the `NoExecute` taint of a node that is not ready.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Eviction {
    /// Add the taint.
    Start,
    /// Keep an existing taint while the node is not ready, but do not add one.
    Keep,
    /// Remove the taint.
    Stop,
}

/// The node's desired taints, or `None` if nothing changes. Taints that this controller does not
/// manage are preserved.
pub fn desired_taints(node: &Node, eviction: Eviction, now: Timestamp) -> Option<Vec<Taint>> {
    // A node that has never posted a Ready condition is not treated as unready until its grace
    // period expires.
    let unready = match node.condition(condition_type::READY).map(|ready| &ready.status) {
        None | Some(ConditionStatus::True) => None,
        Some(ConditionStatus::Unknown) => Some(UNREACHABLE),
        Some(_) => Some(NOT_READY),
    };
    let mut desired: Vec<Taint> =
        unready.map(|key| Taint::new(key, NO_SCHEDULE)).into_iter().collect();
    for (type_, key) in CONDITION_TAINTS {
        if node.condition(type_).is_some_and(|condition| condition.status == ConditionStatus::True)
        {
            desired.push(Taint::new(key, NO_SCHEDULE));
        }
    }
    if node.spec.unschedulable {
        desired.push(Taint::new(UNSCHEDULABLE, NO_SCHEDULE));
    }
    if let Some(key) = unready
        && (eviction == Eviction::Start || (eviction == Eviction::Keep && has_eviction_taint(node)))
    {
        desired.push(Taint::new(key, NO_EXECUTE));
    }
    let is_managed = |taint: &Taint| {
        let pressure = CONDITION_TAINTS.iter().any(|(_, key)| taint.key == *key);
        let unready = [NOT_READY, UNREACHABLE].contains(&taint.key.as_str());
        (taint.effect == NO_SCHEDULE && (pressure || unready || taint.key == UNSCHEDULABLE))
            || (taint.effect == NO_EXECUTE && unready)
    };
    let mut taints: Vec<_> =
        node.spec.taints.iter().filter(|taint| !is_managed(taint)).cloned().collect();
    for taint in desired {
        let existing = node
            .spec
            .taints
            .iter()
            .find(|existing| existing.has_same_key_and_effect(&taint))
            .cloned();
        taints.push(
            existing.unwrap_or(Taint { time_added: Some(truncate_to_seconds(now)), ..taint }),
        );
    }
    let unchanged = taints.len() == node.spec.taints.len()
        && taints.iter().all(|taint| node.spec.taints.contains(taint));
    (!unchanged).then_some(taints)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    fn at(second: i64) -> Timestamp {
        Timestamp::from_second(second).unwrap()
    }

    fn node(ready: &str, spec: Value) -> Node {
        let status = json!({"conditions": [{"type": "Ready", "status": ready}]});
        serde_json::from_value(json!({"metadata": {"name": "n"}, "spec": spec, "status": status}))
            .unwrap()
    }

    fn keys(taints: Option<Vec<Taint>>) -> Vec<String> {
        taints.unwrap().into_iter().map(|taint| format!("{}:{}", taint.key, taint.effect)).collect()
    }

    #[test]
    fn grace_period_expires_without_a_new_heartbeat() {
        let lease = |second| Lease {
            spec: super::super::LeaseSpec { renew_time: Some(at(second)) },
            ..Lease::default()
        };
        let started_at = Instant::now();
        let after = |seconds| started_at + Duration::from_secs(seconds);
        let node = node("True", json!({}));
        let grace = Duration::from_secs(50);
        let first = Heartbeat::observe(None, &node, Some(&lease(5)), started_at);
        assert_eq!(
            first.grace_remaining(grace, after(10)),
            Some(Duration::from_secs(40)),
            "the grace period uses the local clock, because the node's clock may be skewed"
        );
        let unchanged = Heartbeat::observe(Some(first), &node, Some(&lease(5)), after(40));
        assert_eq!(unchanged.grace_remaining(grace, after(50)), None);
        assert!(
            Heartbeat::observe(Some(unchanged), &node, Some(&lease(15)), after(50))
                .grace_remaining(grace, after(50))
                .is_some()
        );
    }

    #[test]
    fn missed_heartbeats_set_kubelet_conditions_to_unknown() {
        let conditions = unknown_conditions(&node("True", json!({})), at(1)).unwrap();
        let reasons: Vec<_> =
            conditions.iter().map(|condition| condition.reason.as_str()).collect();
        assert_eq!(
            reasons,
            [
                "NodeStatusUnknown",
                "NodeStatusNeverUpdated",
                "NodeStatusNeverUpdated",
                "NodeStatusNeverUpdated"
            ]
        );
        let mut unresponsive = node("Unknown", json!({}));
        unresponsive.status.conditions = conditions;
        assert_eq!(unknown_conditions(&unresponsive, at(9)), None);
    }

    #[test]
    fn taints_reflect_conditions() {
        let unreachable = [
            "node.kubernetes.io/unreachable:NoSchedule",
            "node.kubernetes.io/unreachable:NoExecute",
        ];
        assert_eq!(
            keys(desired_taints(&node("Unknown", json!({})), Eviction::Start, at(1))),
            unreachable
        );
        assert_eq!(
            keys(desired_taints(&node("Unknown", json!({})), Eviction::Keep, at(1))),
            unreachable[..1]
        );
        let cordoned = node("True", json!({"unschedulable": true}));
        assert_eq!(
            keys(desired_taints(&cordoned, Eviction::Start, at(1))),
            ["node.kubernetes.io/unschedulable:NoSchedule"]
        );
        let mut full = node("True", json!({}));
        full.status.conditions.push(Condition {
            r#type: "DiskPressure".into(),
            status: ConditionStatus::True,
            ..Condition::default()
        });
        assert_eq!(
            keys(desired_taints(&full, Eviction::Start, at(1))),
            ["node.kubernetes.io/disk-pressure:NoSchedule"]
        );
        let mut unreported =
            node("True", json!({"taints": [{"key": NOT_READY, "effect": "NoSchedule"}]}));
        unreported.status.conditions.clear();
        assert_eq!(
            keys(desired_taints(&unreported, Eviction::Start, at(1))),
            Vec::<String>::new(),
            "a node without a Ready condition is not tainted, because it may only be renewing its \
             Lease"
        );
    }

    #[test]
    fn recovered_node_loses_only_lifecycle_taints() {
        let initial = json!([
            {"key": NOT_READY, "effect": "NoSchedule"},
            {"key": "gpu", "effect": "NoSchedule"},
        ]);
        assert_eq!(
            keys(desired_taints(&node("True", json!({"taints": initial})), Eviction::Start, at(1))),
            ["gpu:NoSchedule"]
        );
        assert_eq!(
            desired_taints(
                &node("True", json!({"taints": [{"key": "gpu", "effect": "NoExecute"}]})),
                Eviction::Start,
                at(1)
            ),
            None
        );
        let old = json!([
            {"key": NOT_READY, "effect": "NoSchedule"},
            {"key": NOT_READY, "effect": "NoExecute"},
        ]);
        let unresponsive = node("Unknown", json!({"taints": old}));
        let unreachable = [
            "node.kubernetes.io/unreachable:NoSchedule",
            "node.kubernetes.io/unreachable:NoExecute",
        ];
        assert_eq!(keys(desired_taints(&unresponsive, Eviction::Keep, at(1))), unreachable);
        assert_eq!(keys(desired_taints(&unresponsive, Eviction::Stop, at(1))), unreachable[..1]);
    }
}
