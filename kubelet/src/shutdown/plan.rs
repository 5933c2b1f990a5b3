//! The order in which pods are terminated at shutdown, and their grace periods. Pure.

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;

use crate::pods::model;

/// The priority of `system-cluster-critical`, which is the minimum for a critical pod.
const CRITICAL_PRIORITY: i32 = 2_000_000_000;

/// The grace period for pods from `priority` up to the next period's priority.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct PriorityGracePeriod {
    /// Inclusive lower bound.
    pub priority: i32,
    pub grace: Duration,
}

/// Every pod gets its own grace period, and critical pods terminate last.
pub(super) static UNLIMITED: [PriorityGracePeriod; 2] = [
    PriorityGracePeriod { priority: 0, grace: Duration::MAX },
    PriorityGracePeriod { priority: CRITICAL_PRIORITY, grace: Duration::MAX },
];

/// Converts `shutdownGracePeriod` and `shutdownGracePeriodCriticalPods` to periods. The former
/// includes the latter.
pub fn periods(total_grace: Duration, critical: Duration) -> Vec<PriorityGracePeriod> {
    match total_grace.checked_sub(critical) {
        Some(others) if !total_grace.is_zero() => {
            vec![
                PriorityGracePeriod { priority: 0, grace: others },
                PriorityGracePeriod { priority: CRITICAL_PRIORITY, grace: critical },
            ]
        }
        _ => Vec::new(),
    }
}

/// The sum of all grace periods.
pub fn total_grace_period(periods: &[PriorityGracePeriod]) -> Duration {
    periods.iter().map(|period| period.grace).sum()
}

/// Pods that are terminated concurrently.
#[derive(Clone, Debug)]
pub struct Group {
    /// The group's grace period, which bounds how long it delays later groups.
    pub grace: Duration,
    /// Each pod with its grace period, capped at the group's grace period.
    pub pods: Vec<(Arc<Pod>, Duration)>,
}

/// The groups in termination order, omitting empty ones. Pods below the lowest priority join the
/// first group.
pub fn groups(periods: &[PriorityGracePeriod], pods: &[Arc<Pod>]) -> Vec<Group> {
    let mut groups: Vec<Group> =
        periods.iter().map(|period| Group { grace: period.grace, pods: Vec::new() }).collect();
    for pod in pods {
        let priority = pod.spec.as_ref().and_then(|spec| spec.priority).unwrap_or(0);
        let above = periods.partition_point(|period| period.priority <= priority);
        let Some(group) = groups.get_mut(above.saturating_sub(1)) else { continue };
        let pod_grace = Duration::from_secs(u64::try_from(model::grace_seconds(pod)).unwrap_or(0));
        group.pods.push((Arc::clone(pod), pod_grace.min(group.grace)));
    }
    groups.retain(|group| !group.pods.is_empty());
    groups
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    fn pod(name: &str, priority: i32, grace: i64) -> Arc<Pod> {
        let spec =
            json!({"containers": [], "priority": priority, "terminationGracePeriodSeconds": grace});
        Arc::new(serde_json::from_value(json!({"metadata": {"name": name}, "spec": spec})).unwrap())
    }

    fn summarize(groups: &[Group]) -> Vec<String> {
        let describe = |(pod, grace): &(Arc<Pod>, Duration)| {
            format!("{}:{}", model::name(pod), grace.as_secs())
        };
        groups
            .iter()
            .map(|group| group.pods.iter().map(describe).collect::<Vec<_>>().join(" "))
            .collect()
    }

    #[test]
    fn critical_pods_terminate_last_and_grace_is_capped_by_group() {
        let periods = periods(Duration::from_secs(30), Duration::from_secs(10));
        assert_eq!(total_grace_period(&periods), Duration::from_secs(30));
        let pods = [
            pod("critical", CRITICAL_PRIORITY + 1000, 30),
            pod("slow", 0, 3600),
            pod("quick", 5, 1),
            pod("low", -7, 2),
        ];
        assert_eq!(summarize(&groups(&periods, &pods)), ["slow:20 quick:1 low:2", "critical:10"]);
        assert_eq!(summarize(&groups(&periods, &pods[..1])), ["critical:10"]);
        assert!(groups(&[], &pods).is_empty());
    }

    #[test]
    fn pod_gets_highest_period_not_above_its_priority() {
        let period = |priority, seconds| PriorityGracePeriod {
            priority,
            grace: Duration::from_secs(seconds),
        };
        let periods = [period(0, 60), period(1000, 50), period(10_000, 40)];
        let pods = [
            pod("a", 999, 100),
            pod("b", 1000, 100),
            pod("c", 9999, 100),
            pod("d", 10_000, 100),
            pod("e", 20_000, 100),
        ];
        assert_eq!(summarize(&groups(&periods, &pods)), ["a:60", "b:50 c:50", "d:40 e:40"]);
    }

    #[test]
    fn zero_or_inconsistent_grace_period_yields_no_periods() {
        assert!(periods(Duration::ZERO, Duration::ZERO).is_empty());
        assert!(periods(Duration::from_secs(1), Duration::from_secs(2)).is_empty());
    }
}
