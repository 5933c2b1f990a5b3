//! Detects missed node heartbeats and derives the node's conditions and taints. No I/O.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_api::taint::{NO_EXECUTE, NO_SCHEDULE, Taint};
use tokio::time::Instant;

use super::{Lease, Node};
use crate::model::{Condition, ConditionStatus, condition_type, second};

/// Taint of a node whose Ready condition is `False`.
pub const NOT_READY: &str = "node.kubernetes.io/not-ready";
/// Taint of a node whose Ready condition is `Unknown`.
pub const UNREACHABLE: &str = "node.kubernetes.io/unreachable";
/// Taint of a cordoned node.
const UNSCHEDULABLE: &str = "node.kubernetes.io/unschedulable";
/// Conditions that the kubelet maintains, and that go stale when its heartbeats stop.
const KEPT_BY_KUBELET: [&str; 4] =
    [condition_type::READY, "MemoryPressure", "DiskPressure", "PIDPressure"];
/// Conditions that prevent scheduling, and their taints.
const PRESSURES: [(&str, &str); 4] = [
    ("MemoryPressure", "node.kubernetes.io/memory-pressure"),
    ("DiskPressure", "node.kubernetes.io/disk-pressure"),
    ("PIDPressure", "node.kubernetes.io/pid-pressure"),
    ("NetworkUnavailable", "node.kubernetes.io/network-unavailable"),
];

/// A node's last heartbeat. Its age is measured on the local monotonic clock from when it was first
/// observed, because the node's clock may be skewed and the local wall clock may jump.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Heartbeat {
    renewed: Option<Timestamp>,
    heartbeat: Option<Timestamp>,
    seen_at: Instant,
}

impl Heartbeat {
    /// Updates the heartbeat from the node and its Lease.
    pub fn after(before: Option<Self>, node: &Node, lease: Option<&Lease>, now: Instant) -> Self {
        let renewed = lease.and_then(|lease| lease.spec.renew_time);
        let heartbeat =
            node.condition(condition_type::READY).and_then(|ready| ready.last_heartbeat_time);
        match before {
            Some(before) if before.renewed == renewed && before.heartbeat == heartbeat => before,
            _ => Self { renewed, heartbeat, seen_at: now },
        }
    }

    /// The remaining grace period; `None` if it has expired.
    pub fn grace_left(&self, grace: Duration, now: Instant) -> Option<Duration> {
        grace.checked_sub(now.duration_since(self.seen_at)).filter(|left| !left.is_zero())
    }
}

/// Returns the node's conditions with every kubelet-maintained condition set to `Unknown`, or
/// `None` if nothing changes.
pub fn unknown(node: &Node, now: Timestamp) -> Option<Vec<Condition>> {
    let mut conditions = node.status.conditions.clone();
    for kind in KEPT_BY_KUBELET {
        match conditions.iter_mut().find(|condition| condition.r#type == kind) {
            Some(condition) if condition.status == ConditionStatus::Unknown => {}
            Some(condition) => {
                condition.status = ConditionStatus::Unknown;
                condition.reason = "NodeStatusUnknown".to_owned();
                condition.message = "Kubelet stopped posting node status.".to_owned();
                condition.last_transition_time = Some(second(now));
            }
            None => conditions.push(Condition {
                r#type: kind.to_owned(),
                status: ConditionStatus::Unknown,
                reason: "NodeStatusNeverUpdated".to_owned(),
                message: "Kubelet never posted node status.".to_owned(),
                last_heartbeat_time: node.metadata.creation_timestamp,
                last_transition_time: Some(second(now)),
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
    Begins,
    /// Keep an existing taint while the node is not ready, but do not add one.
    Stays,
    /// Remove the taint.
    Ends,
}

/// The node's desired taints, or `None` if nothing changes. Taints that this controller does not
/// manage are preserved.
pub fn taints(node: &Node, eviction: Eviction, now: Timestamp) -> Option<Vec<Taint>> {
    // A node that has never posted a Ready condition is not treated as unready until its grace
    // period expires.
    let unready = match node.condition(condition_type::READY).map(|ready| &ready.status) {
        None | Some(ConditionStatus::True) => None,
        Some(ConditionStatus::Unknown) => Some(UNREACHABLE),
        Some(_) => Some(NOT_READY),
    };
    let mut wanted: Vec<Taint> =
        unready.map(|key| Taint::new(key, NO_SCHEDULE)).into_iter().collect();
    for (kind, key) in PRESSURES {
        if node.condition(kind).is_some_and(|condition| condition.status == ConditionStatus::True) {
            wanted.push(Taint::new(key, NO_SCHEDULE));
        }
    }
    if node.spec.unschedulable {
        wanted.push(Taint::new(UNSCHEDULABLE, NO_SCHEDULE));
    }
    if let Some(key) = unready
        && (eviction == Eviction::Begins
            || (eviction == Eviction::Stays && has_eviction_taint(node)))
    {
        wanted.push(Taint::new(key, NO_EXECUTE));
    }
    let ours = |taint: &Taint| {
        let pressure = PRESSURES.iter().any(|(_, key)| taint.key == *key);
        let unready = [NOT_READY, UNREACHABLE].contains(&taint.key.as_str());
        (taint.effect == NO_SCHEDULE && (pressure || unready || taint.key == UNSCHEDULABLE))
            || (taint.effect == NO_EXECUTE && unready)
    };
    let mut taints: Vec<_> =
        node.spec.taints.iter().filter(|taint| !ours(taint)).cloned().collect();
    for taint in wanted {
        let known = node.spec.taints.iter().find(|known| known.is_like(&taint)).cloned();
        taints.push(known.unwrap_or(Taint { time_added: Some(second(now)), ..taint }));
    }
    let same = taints.len() == node.spec.taints.len()
        && taints.iter().all(|taint| node.spec.taints.contains(taint));
    (!same).then_some(taints)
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
        let began = Instant::now();
        let after = |seconds| began + Duration::from_secs(seconds);
        let node = node("True", json!({}));
        let grace = Duration::from_secs(50);
        let first = Heartbeat::after(None, &node, Some(&lease(5)), began);
        assert_eq!(
            first.grace_left(grace, after(10)),
            Some(Duration::from_secs(40)),
            "the grace period uses the local clock, because the node's clock may be skewed"
        );
        let same = Heartbeat::after(Some(first), &node, Some(&lease(5)), after(40));
        assert_eq!(same.grace_left(grace, after(50)), None);
        assert!(
            Heartbeat::after(Some(same), &node, Some(&lease(15)), after(50))
                .grace_left(grace, after(50))
                .is_some()
        );
    }

    #[test]
    fn missed_heartbeats_set_kubelet_conditions_to_unknown() {
        let conditions = unknown(&node("True", json!({})), at(1)).unwrap();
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
        let mut silent = node("Unknown", json!({}));
        silent.status.conditions = conditions;
        assert_eq!(unknown(&silent, at(9)), None);
    }

    #[test]
    fn taints_reflect_conditions() {
        let unreachable = [
            "node.kubernetes.io/unreachable:NoSchedule",
            "node.kubernetes.io/unreachable:NoExecute",
        ];
        assert_eq!(keys(taints(&node("Unknown", json!({})), Eviction::Begins, at(1))), unreachable);
        assert_eq!(
            keys(taints(&node("Unknown", json!({})), Eviction::Stays, at(1))),
            unreachable[..1]
        );
        let cordoned = node("True", json!({"unschedulable": true}));
        assert_eq!(
            keys(taints(&cordoned, Eviction::Begins, at(1))),
            ["node.kubernetes.io/unschedulable:NoSchedule"]
        );
        let mut full = node("True", json!({}));
        full.status.conditions.push(Condition {
            r#type: "DiskPressure".into(),
            status: ConditionStatus::True,
            ..Condition::default()
        });
        assert_eq!(
            keys(taints(&full, Eviction::Begins, at(1))),
            ["node.kubernetes.io/disk-pressure:NoSchedule"]
        );
        let mut mute =
            node("True", json!({"taints": [{"key": NOT_READY, "effect": "NoSchedule"}]}));
        mute.status.conditions.clear();
        assert_eq!(
            keys(taints(&mute, Eviction::Begins, at(1))),
            Vec::<String>::new(),
            "a node without a Ready condition is not tainted, because it may only be renewing its \
             Lease"
        );
    }

    #[test]
    fn recovered_node_loses_only_lifecycle_taints() {
        let mine = json!([
            {"key": NOT_READY, "effect": "NoSchedule"},
            {"key": "gpu", "effect": "NoSchedule"},
        ]);
        assert_eq!(
            keys(taints(&node("True", json!({"taints": mine})), Eviction::Begins, at(1))),
            ["gpu:NoSchedule"]
        );
        assert_eq!(
            taints(
                &node("True", json!({"taints": [{"key": "gpu", "effect": "NoExecute"}]})),
                Eviction::Begins,
                at(1)
            ),
            None
        );
        let old = json!([
            {"key": NOT_READY, "effect": "NoSchedule"},
            {"key": NOT_READY, "effect": "NoExecute"},
        ]);
        let silent = node("Unknown", json!({"taints": old}));
        let unreachable = [
            "node.kubernetes.io/unreachable:NoSchedule",
            "node.kubernetes.io/unreachable:NoExecute",
        ];
        assert_eq!(keys(taints(&silent, Eviction::Stays, at(1))), unreachable);
        assert_eq!(keys(taints(&silent, Eviction::Ends, at(1))), unreachable[..1]);
    }
}
