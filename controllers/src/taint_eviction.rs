//! The taint eviction controller: evicts pods from nodes with a `NoExecute` taint once their
//! toleration expires.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/taint-and-toleration/#taint-based-evictions>

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use kontiki_api::{
    resources::PODS,
    taint::{NO_EXECUTE, Taint, Toleration},
};
use kontiki_client::{DeleteOptions, events::EventType, reflector::ObjectKey};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    disruption_target,
    model::Pod,
    pod_control::reference,
    run::{self, ReconcileResult, ignore_not_found},
    taints::{TolerationTime, min_toleration_time},
};

context!(Context reads nodes, pods);

/// A pod that awaits eviction, and when its toleration period started. The start is not taken from
/// `timeAdded`: that timestamp may belong to a different taint, or predate a control plane outage
/// during which no node could report its recovery.
struct PendingEviction {
    uid: String,
    started_at: Instant,
}

type PendingEvictions = Arc<Mutex<HashMap<ObjectKey, PendingEviction>>>;

/// The time left until a pod is evicted, given that it has already spent `elapsed` under these
/// taints. `None` if the pod tolerates them indefinitely.
pub fn time_until_eviction(
    taints: &[Taint],
    tolerations: &[Toleration],
    elapsed: Duration,
) -> Option<Duration> {
    match min_toleration_time(taints, tolerations) {
        TolerationTime::Unlimited => None,
        TolerationTime::Untolerated => Some(Duration::ZERO),
        TolerationTime::Limited(time) => Some(time.unsigned_abs().saturating_sub(elapsed)),
    }
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("taint_eviction");
    let handler_queue = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let is_scheduled = |pod: &Pod| !pod.spec.node_name.is_empty();
        let scheduled = change.new.as_ref().filter(|pod| is_scheduled(pod));
        let is_same =
            |old: &Pod, new: &Pod| old.metadata.uid == new.metadata.uid && old.spec == new.spec;
        let is_unchanged = change
            .old
            .as_deref()
            .zip(change.new.as_deref())
            .is_some_and(|(old, new)| is_same(old, new));
        match scheduled {
            Some(pod) if !is_unchanged => handler_queue.add(pod.metadata.key()),
            Some(_) => {}
            None => handler_queue.add(change.key.clone()),
        }
    });
    let handler_context = Arc::clone(context);
    let handler_queue = Arc::clone(&queue);
    context.nodes.on_change(move |change| {
        let taints = |node: Option<&Arc<crate::node_lifecycle::Node>>| {
            let taints = node.into_iter().flat_map(|node| &node.spec.taints);
            taints.filter(|taint| taint.effect == NO_EXECUTE).cloned().collect::<Vec<_>>()
        };
        if taints(change.old.as_ref()) != taints(change.new.as_ref()) {
            handler_context
                .pods
                .on_node(&change.key.name)
                .iter()
                .for_each(|pod| handler_queue.add(pod.metadata.key()));
        }
    });
    let context = Arc::clone(context);
    let pending = PendingEvictions::default();
    Box::pin(async move {
        run::run(queue, "taint_eviction", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&pending), key)
        })
        .await;
    })
}

async fn reconcile(
    context: Arc<Context>,
    pending: PendingEvictions,
    key: ObjectKey,
) -> ReconcileResult {
    let Some(pod) =
        context.pods.get(&key.namespace, &key.name).filter(|pod| !pod.metadata.is_terminating())
    else {
        pending.lock().remove(&key);
        return Ok(None);
    };
    let Some(node) = context.nodes.get("", &pod.spec.node_name) else { return Ok(None) };
    let meta = &pod.metadata;
    let object = reference(meta, PODS);
    let record_event = |action: &str| {
        let message = format!("{action} {}/{}", meta.namespace, meta.name);
        context.recorder.for_component("taint-eviction-controller").event(
            &object,
            EventType::Normal,
            "TaintManagerEviction",
            message,
        );
    };
    let started_at = pending
        .lock()
        .get(&key)
        .filter(|eviction| eviction.uid == meta.uid)
        .map(|eviction| eviction.started_at);
    match time_until_eviction(
        &node.spec.taints,
        &pod.spec.tolerations,
        started_at.map_or(Duration::ZERO, |at| at.elapsed()),
    ) {
        None => {
            pending.lock().remove(&key);
            // Report a cancellation only if an eviction was pending.
            if started_at.is_some() {
                record_event("Cancelling deletion of Pod");
            }
            Ok(None)
        }
        Some(remaining) if remaining.is_zero() => {
            record_event("Marking for deletion Pod");
            let message = "Taint manager: deleting due to NoExecute taint";
            disruption_target::mark(&context, &pod, "DeletionByTaintManager", message).await?;
            ignore_not_found(
                context
                    .client()
                    .delete(PODS, &key.namespace, &key.name, &DeleteOptions::with_uid(&meta.uid))
                    .await,
            )?;
            Ok(None)
        }
        Some(remaining) => {
            pending.lock().insert(
                key,
                PendingEviction {
                    uid: meta.uid.clone(),
                    started_at: started_at.unwrap_or_else(Instant::now),
                },
            );
            Ok(Some(remaining))
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;
    use crate::testing;

    #[test]
    fn pods_are_evicted_after_toleration_seconds() {
        let after = Duration::from_secs;
        let timed =
            [Toleration { toleration_seconds: Some(300), ..Toleration::exists("k", NO_EXECUTE) }];
        let taints = [Taint::new("k", NO_EXECUTE)];
        assert_eq!(time_until_eviction(&taints, &[], after(0)), Some(Duration::ZERO));
        assert_eq!(time_until_eviction(&taints, &timed, after(50)), Some(after(250)));
        assert_eq!(time_until_eviction(&taints, &timed, after(301)), Some(Duration::ZERO));
        assert_eq!(time_until_eviction(&taints, &[Toleration::exists("", "")], after(50)), None);
        assert_eq!(time_until_eviction(&[], &[], after(50)), None);
    }

    fn node(taint: &Value) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {"name": "x"},
            "spec": {"taints": [taint]},
        })
    }

    fn pod(name: &str, seconds: i64) -> Value {
        let tolerations = json!([{
            "key": "k",
            "operator": "Exists",
            "effect": NO_EXECUTE,
            "tolerationSeconds": seconds,
        }]);
        let spec = json!({"nodeName": "x", "tolerations": tolerations});
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": name, "namespace": "n"},
            "spec": spec,
        })
    }

    async fn is_deleted_within(objects: Vec<Value>, seconds: u64) -> bool {
        testing::count_requests(
            &[start],
            objects,
            [],
            Duration::from_secs(seconds),
            "/api/v1/namespaces/n/pods/p",
        )
        .await
            > 0
    }

    #[tokio::test(start_paused = true)]
    async fn new_leader_restarts_toleration_period() {
        let taint = json!({"key": "k", "effect": NO_EXECUTE, "timeAdded": "2020-01-01T00:00:00Z"});
        assert!(!is_deleted_within(vec![node(&taint), pod("p", 6)], 3).await);
        assert!(is_deleted_within(vec![node(&taint), pod("p", 6)], 9).await);
    }

    #[tokio::test(start_paused = true)]
    async fn maximum_toleration_seconds_does_not_block_other_evictions() {
        let mut objects = vec![node(&json!({"key": "k", "effect": NO_EXECUTE})), pod("p", 1)];
        objects.extend((0..8).map(|index| pod(&format!("patient-{index}"), i64::MAX)));
        assert!(is_deleted_within(objects, 5).await);
    }
}
