//! Sets the weights and limits of the QoS cgroups, the parents of the pods' cgroups.
//!
//! The Burstable cgroup's CPU weight is the sum of its pods' requests. The BestEffort cgroup has
//! the minimum weight regardless of its pod count, so its pods share only otherwise unused CPU.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-qos/>

use std::{sync::Arc, time::Duration};

use k8s_openapi::api::core::v1::Pod;
use kontiki_client::events::{EventType, Recorder};
use tokio::sync::Notify;

use super::{
    config::{self, QOS_CGROUPS},
    enums::QosClass,
    model,
    pod_list::Pods,
    resize,
};
use crate::{Options, cgroups::Capacity, node, runtime::Resources};

/// The minimum interval between syncs, to batch bursts of pod changes.
const MIN_SYNC_INTERVAL: Duration = Duration::from_secs(1);
/// Retry delay for limits that a cgroup rejects because its usage exceeds them.
const RETRY_DELAY: Duration = Duration::from_secs(60);

/// The settings for each of [`QOS_CGROUPS`]. `allocatable` is the node's capacity for pods.
fn resources<'a>(
    allocatable: &Capacity,
    pods: impl Iterator<Item = &'a Arc<Pod>>,
) -> [Resources; 3] {
    let burstable = pods.filter(|pod| config::qos_class(pod) == QosClass::Burstable);
    let burstable_millis =
        burstable.map(|pod| resize::total_requests(pod).cpu).fold(0, i64::saturating_add);
    let with_shares = |millis| Resources {
        cpu_shares: Some(config::milli_cpu_to_shares(millis)),
        ..Resources::default()
    };
    let memory_limit = i64::try_from(allocatable.memory_bytes).ok().filter(|bytes| *bytes > 0);
    let root = Resources {
        memory_limit,
        ..with_shares(i64::try_from(allocatable.cpu_millis).unwrap_or(i64::MAX))
    };
    [root, with_shares(burstable_millis), with_shares(0)]
}

/// Updates the QoS cgroups whenever `changed` is notified. Never returns.
pub async fn run(options: Options, pods: Pods, changed: Arc<Notify>, recorder: Recorder) {
    // Do not subtract the eviction thresholds, so that pods are evicted before they reach the
    // cgroup limit.
    let allocatable = crate::allocatable::allocatable(
        &options.capacity,
        &options.configuration.reserved,
        &Default::default(),
    );
    let mut applied = None;
    let mut is_reported = false;
    loop {
        let active: Vec<_> =
            pods.list().into_iter().filter(|pod| !model::is_terminal(pod)).collect();
        let desired = resources(&allocatable, active.iter());
        if applied.as_ref() != Some(&desired) {
            let mut all_applied = true;
            for (cgroup, resources) in QOS_CGROUPS.into_iter().zip(&desired) {
                if let Err(error) =
                    options.cgroups.limit_parent_cgroup(cgroup, resources.clone()).await
                {
                    tracing::debug!(
                        cgroup,
                        %error,
                        "cannot set the limits of a QoS cgroup yet",
                    );
                    all_applied = false;
                }
            }
            applied = all_applied.then_some(desired);
            if all_applied && !std::mem::replace(&mut is_reported, true) {
                let node = node::reference(&options.node_name);
                let kind = EventType::Normal;
                recorder.event(
                    &node,
                    kind,
                    "NodeAllocatableEnforced",
                    "Updated Node Allocatable limit across pods",
                );
            }
        }
        tokio::time::sleep(MIN_SYNC_INTERVAL).await;
        let timeout = if applied.is_some() { Duration::MAX } else { RETRY_DELAY };
        // Sync again on either a notification or the timeout.
        let _ = tokio::time::timeout(timeout, changed.notified()).await;
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn qos_cgroup_shares_match_requests_and_best_effort_gets_the_minimum() {
        let pod = |requests: serde_json::Value, limits: serde_json::Value| {
            let container =
                json!({"name": "a", "resources": {"requests": requests, "limits": limits}});
            Arc::new(
                serde_json::from_value::<Pod>(json!({"spec": {"containers": [container]}}))
                    .unwrap(),
            )
        };
        let guaranteed = json!({"cpu": "2", "memory": "1Gi"});
        let pods = [
            pod(json!({"cpu": "250m"}), json!({})),
            pod(json!({"cpu": "750m"}), json!({})),
            pod(guaranteed.clone(), guaranteed),
            pod(json!({}), json!({})),
        ];
        let allocatable = Capacity {
            cpu_millis: 4000,
            memory_bytes: 1 << 30,
            pods: 110,
            ephemeral_storage_bytes: 0,
        };
        let actual = resources(&allocatable, pods.iter());
        assert_eq!(
            actual.each_ref().map(|cgroup| cgroup.cpu_shares),
            [Some(4096), Some(1024), Some(2)]
        );
        assert_eq!(
            actual.each_ref().map(|cgroup| cgroup.memory_limit),
            [Some(1 << 30), None, None]
        );
    }
}
