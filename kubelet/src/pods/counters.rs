//! Counters for `/metrics` of the pods and containers started and terminated since the kubelet
//! started, under Kubernetes' names.

use std::collections::BTreeMap;

use jiff::Timestamp;
use k8s_openapi::api::core::v1::Pod;
use parking_lot::Mutex;

use super::{enums::ContainerType, model};

/// Identifies a counter by its metric name and labels.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct CounterKey {
    /// Name of the metric without its prefix.
    pub metric: &'static str,
    /// Type of container; empty for pods.
    pub kind: &'static str,
    /// Set only for terminated containers.
    pub exit_code: Option<i32>,
}

/// The start and termination counters. Each is created on its first increment.
pub struct StartCounters {
    counts: Mutex<BTreeMap<CounterKey, u64>>,
    kubelet_started_at: Timestamp,
}

impl Default for StartCounters {
    fn default() -> Self {
        Self { counts: Mutex::default(), kubelet_started_at: Timestamp::now() }
    }
}

impl StartCounters {
    fn add(&self, metric: &'static str, kind: &'static str) {
        *self.counts.lock().entry(CounterKey { metric, kind, exit_code: None }).or_default() += 1;
    }

    /// Counts an attempt to create a pod's sandbox.
    pub fn count_pod(&self, pod: &Pod, failed: bool) {
        self.add("started_pods_total", "");
        if has_user_namespace(pod) {
            self.add("started_user_namespaced_pods_total", "");
        }
        if failed {
            self.add("started_pods_errors_total", "");
        }
    }

    /// Counts an attempt to start a container.
    pub fn count_container(&self, pod: &Pod, name: &str, failed: bool) {
        let kind = kind(pod, name);
        self.add("started_containers_total", kind);
        if !failed {
            return;
        }
        self.add("started_containers_errors_total", kind);
        if has_user_namespace(pod) {
            self.add("started_user_namespaced_pods_errors_total", "");
        }
    }

    /// Counts a container termination, unless `finished_at` (nanoseconds since the epoch) precedes
    /// the kubelet's start.
    pub fn count_termination(&self, pod: &Pod, name: &str, exit_code: i32, finished_at: i64) {
        if !self.precedes_kubelet_start(finished_at) {
            let key = CounterKey {
                metric: "terminated_containers_total",
                kind: kind(pod, name),
                exit_code: Some(exit_code),
            };
            *self.counts.lock().entry(key).or_default() += 1;
        }
    }

    /// Whether `timestamp` (nanoseconds since the epoch) precedes the kubelet's start.
    pub fn precedes_kubelet_start(&self, timestamp: i64) -> bool {
        i128::from(timestamp) < self.kubelet_started_at.as_nanosecond()
    }

    /// A snapshot of all counters.
    pub fn list(&self) -> Vec<(CounterKey, u64)> {
        self.counts.lock().iter().map(|(key, count)| (*key, *count)).collect()
    }
}

fn kind(pod: &Pod, container: &str) -> &'static str {
    match model::container_type(pod, container) {
        ContainerType::Init => "init_container",
        ContainerType::Ephemeral => "ephemeral_container",
        ContainerType::Regular => "container",
    }
}

fn has_user_namespace(pod: &Pod) -> bool {
    pod.spec.as_ref().is_some_and(|spec| spec.host_users == Some(false))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn pods_and_containers_are_counted_by_their_kind() {
        let spec = json!({
            "hostUsers": false,
            "initContainers": [{"name": "i"}],
            "containers": [{"name": "c"}],
        });
        let pod: Pod = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let counters = StartCounters::default();
        counters.count_pod(&pod, false);
        counters.count_container(&pod, "i", false);
        counters.count_container(&pod, "c", true);
        let expected = [
            ("started_containers_errors_total", "container", 1),
            ("started_containers_total", "container", 1),
            ("started_containers_total", "init_container", 1),
            ("started_pods_total", "", 1),
            ("started_user_namespaced_pods_errors_total", "", 1),
            ("started_user_namespaced_pods_total", "", 1),
        ];
        let list = counters.list();
        assert_eq!(
            list.iter().map(|(key, count)| (key.metric, key.kind, *count)).collect::<Vec<_>>(),
            expected
        );
        counters.count_termination(&pod, "c", 139, i64::MAX);
        counters.count_termination(&pod, "c", 139, 1);
        let key = CounterKey {
            metric: "terminated_containers_total",
            kind: "container",
            exit_code: Some(139),
        };
        assert!(
            counters.list().contains(&(key, 1)),
            "terminations before the kubelet started are not counted"
        );
    }
}
