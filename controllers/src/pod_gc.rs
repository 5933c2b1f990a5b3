//! The pod garbage collector: deletes pods that nothing else would remove. These are pods on
//! deleted nodes, terminating pods that are unscheduled or on an out-of-service node, and the
//! oldest terminated pods above a threshold.
//!
//! <https://kubernetes.io/docs/concepts/workloads/pods/pod-lifecycle/#pod-garbage-collection>

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use kontiki_api::resources::{NODES, PODS};
use kontiki_client::{DeleteOptions, Error};
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    disruption_target,
    model::{PartialObjectMetadata, Pod},
    node_lifecycle::Node,
    run::ignore_not_found,
};

context!(Context reads nodes, pods);

/// Interval between collections.
const GC_INTERVAL: Duration = Duration::from_secs(20);
/// Maximum number of terminated pods to keep.
const TERMINATED_PODS_MAX: usize = 12_500;
/// How long a node must be missing before its pods are deleted.
const QUARANTINE_PERIOD: Duration = Duration::from_secs(40);
/// `status.reason` of a pod that its kubelet has evicted.
const EVICTED: &str = "Evicted";

/// Why a pod is collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Its node was deleted.
    NodeDeleted,
    /// Terminating on an out-of-service node.
    OutOfService,
    /// Terminating and never scheduled.
    UnscheduledTerminating,
    /// Terminated, and in excess of `TERMINATED_PODS_MAX`.
    Terminated,
}

/// Selects the pods to delete. `is_node_missing` returns whether a node has been missing for the
/// quarantine period.
pub fn plan(
    pods: &[Arc<Pod>],
    node: impl Fn(&str) -> Option<Arc<Node>>,
    is_node_missing: impl Fn(&str) -> bool,
) -> Vec<(Arc<Pod>, Reason)> {
    let mut plan = Vec::new();
    let mut terminated = Vec::new();
    for pod in pods {
        let node_name = &pod.spec.node_name;
        let out_of_service = || node(node_name).is_some_and(|node| node.is_out_of_service());
        let deleted = pod.metadata.is_terminating();
        let reason = if !node_name.is_empty() && is_node_missing(node_name) {
            Some(Reason::NodeDeleted)
        } else if node_name.is_empty() {
            deleted.then_some(Reason::UnscheduledTerminating)
        } else {
            (deleted && out_of_service()).then_some(Reason::OutOfService)
        };
        match reason {
            Some(reason) => plan.push((Arc::clone(pod), reason)),
            None if pod.is_terminal() => terminated.push(Arc::clone(pod)),
            None => {}
        }
    }
    let surplus = terminated.len().saturating_sub(TERMINATED_PODS_MAX);
    // Evicted pods first, then the oldest.
    terminated.sort_by_key(|pod| {
        (pod.status.reason != EVICTED, pod.metadata.creation_timestamp, pod.metadata.name.clone())
    });
    plan.extend(terminated.into_iter().take(surplus).map(|pod| (pod, Reason::Terminated)));
    plan
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    // Collect immediately for an out-of-service node: the operator is waiting for its pods to be
    // replaced.
    let out_of_service = Arc::new(Notify::new());
    let notify = Arc::clone(&out_of_service);
    let check = move |node: &Node| {
        if node.is_out_of_service() {
            notify.notify_one();
        }
    };
    context.nodes.on_old_and_new(check.clone());
    let handler_context = Arc::clone(context);
    context.pods.on_change(move |change| {
        let was_active = change.old.as_ref().is_none_or(|old| !old.metadata.is_terminating());
        let deleted = change.new.as_ref().filter(|pod| was_active && pod.metadata.is_terminating());
        deleted
            .and_then(|pod| handler_context.nodes.get("", &pod.spec.node_name))
            .iter()
            .for_each(|node| check(node));
    });
    let context = Arc::clone(context);
    Box::pin(async move {
        let mut missing = HashMap::new();
        loop {
            tokio::select! {
                () = tokio::time::sleep(GC_INTERVAL) => {}
                () = out_of_service.notified() => {}
                () = cancel.cancelled() => return,
            }
            let pods = context.pods.list();
            let now = Instant::now();
            track_missing_nodes(
                &mut missing,
                pods.iter().map(|pod| pod.spec.node_name.as_str()),
                |name| context.nodes.get("", name).is_some(),
                now,
            );
            let is_node_missing = |name: &str| {
                missing
                    .get(name)
                    .is_some_and(|since| now.duration_since(*since) >= QUARANTINE_PERIOD)
            };
            for (pod, reason) in plan(&pods, |name| context.nodes.get("", name), is_node_missing) {
                if let Err(error) = remove(&context, &pod, reason).await {
                    tracing::debug!(pod = pod.metadata.name, %error, "cannot garbage-collect pod");
                }
            }
        }
    })
}

/// Records when each node that pods are bound to was first found missing. Nodes without pods are
/// dropped from the map, so a later node with the same name gets a full quarantine period.
fn track_missing_nodes<'a>(
    missing: &mut HashMap<String, Instant>,
    node_names: impl Iterator<Item = &'a str>,
    exists: impl Fn(&str) -> bool,
    now: Instant,
) {
    let before = std::mem::take(missing);
    for name in node_names.filter(|name| !name.is_empty() && !exists(name)) {
        missing.entry(name.to_owned()).or_insert_with(|| before.get(name).copied().unwrap_or(now));
    }
}

async fn remove(context: &Context, pod: &Pod, reason: Reason) -> Result<(), Error> {
    let meta = &pod.metadata;
    match reason {
        Reason::NodeDeleted => {
            // Confirm with the API server that the node is gone, because the cache may be stale.
            match context
                .client()
                .get::<PartialObjectMetadata>(NODES, "", &pod.spec.node_name)
                .await
            {
                Ok(_) => return Ok(()),
                Err(error) if error.is_not_found() => {}
                Err(error) => return Err(error),
            }
            disruption_target::fail(
                context,
                pod,
                Some(disruption_target::Cause {
                    reason: "DeletionByPodGC",
                    message: "PodGC: node no longer exists",
                }),
            )
            .await?;
        }
        Reason::OutOfService | Reason::UnscheduledTerminating | Reason::Terminated => {
            disruption_target::fail(context, pod, None).await?;
        }
    }
    let options =
        DeleteOptions { grace_period_seconds: Some(0), ..DeleteOptions::with_uid(&meta.uid) };
    ignore_not_found(context.client().delete(PODS, &meta.namespace, &meta.name, &options).await)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::{node_lifecycle::OUT_OF_SERVICE, testing};

    fn pod(node: &str, phase: &str, deleted: bool) -> Arc<Pod> {
        let deleted = deleted.then_some("2026-01-01T00:00:00Z");
        let pod = json!({
            "metadata": {"deletionTimestamp": deleted},
            "spec": {"nodeName": node},
            "status": {"phase": phase},
        });
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    #[test]
    fn orphaned_stuck_and_excess_terminated_pods_are_collected() {
        let node = |name: &str| -> Option<Arc<Node>> {
            let taints: Value = if name == "out" {
                json!([{"key": OUT_OF_SERVICE, "effect": "NoExecute"}])
            } else {
                json!([])
            };
            let node = json!({
                "spec": {"taints": taints},
                "status": {"conditions": [{"type": "Ready", "status": "Unknown"}]},
            });
            (name != "gone").then(|| Arc::new(serde_json::from_value(node).unwrap()))
        };
        let cases = [
            (pod("here", "Running", false), None),
            (pod("here", "Running", true), None),
            (pod("gone", "Running", false), Some(Reason::NodeDeleted)),
            (pod("out", "Running", false), None),
            (pod("out", "Running", true), Some(Reason::OutOfService)),
            (pod("", "Pending", false), None),
            (pod("", "Pending", true), Some(Reason::UnscheduledTerminating)),
            (pod("here", "Failed", false), None),
        ];
        for (pod, expected) in cases {
            let actual = plan(&[Arc::clone(&pod)], node, |name| name == "gone")
                .first()
                .map(|(_, reason)| *reason);
            assert_eq!(actual, expected, "{pod:?}");
        }
        let many = vec![pod("here", "Succeeded", false); TERMINATED_PODS_MAX + 2];
        assert_eq!(plan(&many, node, |_| false).len(), 2);
    }

    #[tokio::test(start_paused = true)]
    async fn unscheduled_terminating_pod_is_marked_failed() {
        let meta = json!({
            "name": "p",
            "namespace": "n",
            "deletionTimestamp": "2026-01-01T00:00:00Z",
            "finalizers": ["x/y"],
        });
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": meta,
            "status": {"phase": "Pending"},
        });
        let has_failed = |pod: &Value| pod["status"]["phase"] == "Failed";
        testing::run_until_object_matches(&[start], [pod], [], ("v1/pods", "n/p"), has_failed)
            .await;
    }

    #[test]
    fn missing_node_is_tracked_until_it_reappears() {
        let started_at = Instant::now();
        let at = |second| started_at + Duration::from_secs(second);
        let mut missing = HashMap::new();
        track_missing_nodes(&mut missing, ["a", "b", ""].into_iter(), |name| name == "b", at(0));
        track_missing_nodes(&mut missing, ["a", "b"].into_iter(), |name| name == "b", at(50));
        assert_eq!(missing, HashMap::from([("a".to_owned(), at(0))]));
        track_missing_nodes(&mut missing, ["a"].into_iter(), |_| true, at(60));
        assert!(missing.is_empty(), "a node that reappears is not tracked as missing");
    }

    #[test]
    fn missing_node_without_pods_is_not_tracked() {
        let started_at = Instant::now();
        let later = started_at + Duration::from_secs(100);
        let mut missing = HashMap::new();
        track_missing_nodes(&mut missing, ["a", "b"].into_iter(), |_| false, started_at);
        track_missing_nodes(&mut missing, std::iter::empty(), |_| false, later);
        track_missing_nodes(&mut missing, ["a"].into_iter(), |_| false, later);
        assert_eq!(missing, HashMap::from([("a".to_owned(), later)]));
    }
}
