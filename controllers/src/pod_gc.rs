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
    model::{Bare, Pod},
    node_lifecycle::Node,
    run::ignore_not_found,
};

context!(Context reads nodes, pods);

/// Interval between collections.
const PERIOD: Duration = Duration::from_secs(20);
/// Maximum number of terminated pods to keep.
const ENDED_MAX: usize = 12_500;
/// How long a node must be missing before its pods are deleted.
const QUARANTINE: Duration = Duration::from_secs(40);
/// `status.reason` of a pod that its kubelet has evicted.
const EVICTED: &str = "Evicted";

/// Why a pod is collected.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Reason {
    /// Its node was deleted.
    NodeGone,
    /// Terminating on an out-of-service node.
    OutOfService,
    /// Terminating and never scheduled.
    NeverPlaced,
    /// Terminated, and in excess of `ENDED_MAX`.
    Ended,
}

/// Selects the pods to delete. `is_gone` returns whether a node has been missing for the quarantine
/// period.
pub fn plan(
    pods: &[Arc<Pod>],
    node: impl Fn(&str) -> Option<Arc<Node>>,
    is_gone: impl Fn(&str) -> bool,
) -> Vec<(Arc<Pod>, Reason)> {
    let mut plan = Vec::new();
    let mut ended = Vec::new();
    for pod in pods {
        let on = &pod.spec.node_name;
        let out_of_service = || node(on).is_some_and(|node| node.is_out_of_service());
        let deleted = pod.metadata.is_deleted();
        let reason = if !on.is_empty() && is_gone(on) {
            Some(Reason::NodeGone)
        } else if on.is_empty() {
            deleted.then_some(Reason::NeverPlaced)
        } else {
            (deleted && out_of_service()).then_some(Reason::OutOfService)
        };
        match reason {
            Some(reason) => plan.push((Arc::clone(pod), reason)),
            None if pod.has_ended() => ended.push(Arc::clone(pod)),
            None => {}
        }
    }
    let surplus = ended.len().saturating_sub(ENDED_MAX);
    // Evicted pods first, then the oldest.
    ended.sort_by_key(|pod| {
        (pod.status.reason != EVICTED, pod.metadata.creation_timestamp, pod.metadata.name.clone())
    });
    plan.extend(ended.into_iter().take(surplus).map(|pod| (pod, Reason::Ended)));
    plan
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    // Collect immediately for an out-of-service node: the operator is waiting for its pods to be
    // replaced.
    let released = Arc::new(Notify::new());
    let notify = Arc::clone(&released);
    let check = move |node: &Node| {
        if node.is_out_of_service() {
            notify.notify_one();
        }
    };
    context.nodes.on_version(check.clone());
    let all = Arc::clone(context);
    context.pods.on_change(move |change| {
        let is_first = change.old.as_ref().is_none_or(|old| !old.metadata.is_deleted());
        let deleted = change.new.as_ref().filter(|pod| is_first && pod.metadata.is_deleted());
        deleted
            .and_then(|pod| all.nodes.get("", &pod.spec.node_name))
            .iter()
            .for_each(|node| check(node));
    });
    let context = Arc::clone(context);
    Box::pin(async move {
        let mut missing = HashMap::new();
        loop {
            tokio::select! {
                () = tokio::time::sleep(PERIOD) => {}
                () = released.notified() => {}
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
            let is_gone = |name: &str| {
                missing.get(name).is_some_and(|since| now.duration_since(*since) >= QUARANTINE)
            };
            for (pod, reason) in plan(&pods, |name| context.nodes.get("", name), is_gone) {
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
    named: impl Iterator<Item = &'a str>,
    exists: impl Fn(&str) -> bool,
    now: Instant,
) {
    let before = std::mem::take(missing);
    for name in named.filter(|name| !name.is_empty() && !exists(name)) {
        missing.entry(name.to_owned()).or_insert_with(|| before.get(name).copied().unwrap_or(now));
    }
}

async fn remove(context: &Context, pod: &Pod, reason: Reason) -> Result<(), Error> {
    let meta = &pod.metadata;
    match reason {
        Reason::NodeGone => {
            // Confirm with the API server that the node is gone, because the cache may be stale.
            match context.client().get::<Bare>(NODES, "", &pod.spec.node_name).await {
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
        Reason::OutOfService | Reason::NeverPlaced | Reason::Ended => {
            disruption_target::fail(context, pod, None).await?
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
            (pod("gone", "Running", false), Some(Reason::NodeGone)),
            (pod("out", "Running", false), None),
            (pod("out", "Running", true), Some(Reason::OutOfService)),
            (pod("", "Pending", false), None),
            (pod("", "Pending", true), Some(Reason::NeverPlaced)),
            (pod("here", "Failed", false), None),
        ];
        for (pod, wanted) in cases {
            let found = plan(&[Arc::clone(&pod)], node, |name| name == "gone")
                .first()
                .map(|(_, reason)| *reason);
            assert_eq!(found, wanted, "{pod:?}");
        }
        let many = vec![pod("here", "Succeeded", false); ENDED_MAX + 2];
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
        testing::work_until_changed(&[start], [pod], [], ("v1/pods", "n/p"), has_failed).await;
    }

    #[test]
    fn missing_node_is_tracked_until_it_reappears() {
        let began = Instant::now();
        let at = |second| began + Duration::from_secs(second);
        let mut missing = HashMap::new();
        track_missing_nodes(&mut missing, ["a", "b", ""].into_iter(), |name| name == "b", at(0));
        track_missing_nodes(&mut missing, ["a", "b"].into_iter(), |name| name == "b", at(50));
        assert_eq!(missing, HashMap::from([("a".to_owned(), at(0))]));
        track_missing_nodes(&mut missing, ["a"].into_iter(), |_| true, at(60));
        assert!(missing.is_empty(), "a node that reappears is not tracked as missing");
    }

    #[test]
    fn missing_node_without_pods_is_not_tracked() {
        let began = Instant::now();
        let later = began + Duration::from_secs(100);
        let mut missing = HashMap::new();
        track_missing_nodes(&mut missing, ["a", "b"].into_iter(), |_| false, began);
        track_missing_nodes(&mut missing, std::iter::empty(), |_| false, later);
        track_missing_nodes(&mut missing, ["a"].into_iter(), |_| false, later);
        assert_eq!(missing, HashMap::from([("a".to_owned(), later)]));
    }
}
