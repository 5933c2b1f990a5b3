//! The ReplicaSet and ReplicationController controllers: keep the desired number of pods running.
//!
//! Each reads the set and its own and orphaned pods; it creates and deletes pods and writes the
//! status. <https://kubernetes.io/docs/concepts/workloads/controllers/replicaset/>

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::resources::{PODS, REPLICA_SETS, REPLICATION_CONTROLLERS, ResourceKey};
use kontiki_client::Patch;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    context::{BaseContext, context},
    indexers,
    model::{Condition, ConditionStatus, Meta, Pod, Workload, WorkloadStatus, condition_type},
    pod_control::{
        self, BURST_MAX, Owner, claim, from_template, sort_for_deletion, template_labels,
    },
    run::{self, ReconcileResult},
    shared_informer::SharedInformer,
};

context!(Context reads replica_sets, pods);
context!(ReplicationContext reads replication_controllers, replica_sets, pods);

/// The actions of one sync.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Plan {
    /// Number of pods to create.
    pub create: usize,
    /// Pods to delete.
    pub delete: Vec<Arc<Pod>>,
}

/// Plans one sync. `owned` are the set's pods, and `related` the pods of all sets with the same
/// owner. Scaling down prefers the nodes with the most related pods, to keep them spread.
pub fn plan(set: &Workload, owned: &[Arc<Pod>], related: &[Arc<Pod>]) -> Plan {
    if set.metadata.is_terminating() {
        return Plan::default();
    }
    let mut active: Vec<_> = owned.iter().filter(|pod| pod.is_active()).cloned().collect();
    let desired = usize::try_from(set.spec.replicas).unwrap_or(0);
    let surplus = active.len().saturating_sub(desired).min(BURST_MAX);
    let create = desired.saturating_sub(active.len()).min(BURST_MAX);
    if surplus > 0 && surplus < active.len() {
        let mut pods_per_node = HashMap::<&str, usize>::new();
        for pod in related.iter().filter(|pod| pod.is_active()) {
            *pods_per_node.entry(&pod.spec.node_name).or_default() += 1;
        }
        sort_for_deletion(&mut active, |pod| {
            pods_per_node.get(pod.spec.node_name.as_str()).copied().unwrap_or(0)
        });
    }
    active.truncate(surplus);
    Plan { create, delete: active }
}

/// Status counters that are omitted when zero.
const OPTIONAL_COUNTERS: [&str; 3] = ["fullyLabeledReplicas", "readyReplicas", "availableReplicas"];
/// This counter is written even when zero.
const TERMINATING: &str = "terminatingReplicas";

/// Returns the status and the time until the next pod becomes available. `failure` is the reason
/// and message of a failed create or delete.
pub fn status(
    set: &Workload,
    owned: &[Arc<Pod>],
    failure: Option<(&str, String)>,
    now: Timestamp,
) -> (Value, Option<Duration>) {
    let (active, terminating): (Vec<_>, Vec<_>) =
        owned.iter().filter(|pod| !pod.is_terminal()).partition(|pod| pod.is_active());
    let template = template_labels(&set.spec.template);
    let is_fully_labeled = |pod: &&&Arc<Pod>| {
        template.iter().all(|(key, value)| pod.metadata.labels.get(key) == Some(value))
    };
    let seconds = set.spec.min_ready_seconds;
    let requeue_after = active
        .iter()
        .filter_map(|pod| pod.available_in(seconds, now))
        .min()
        .map(Duration::from_secs);
    let mut conditions = set.status.conditions.clone();
    match failure {
        // Keep the first error message. Each attempt names a different pod, so updating the message
        // would trigger another sync and bypass the backoff.
        Some(_) if Condition::is_true(&conditions, condition_type::REPLICA_FAILURE) => {}
        Some((reason, message)) => Condition::set(
            &mut conditions,
            condition_type::REPLICA_FAILURE,
            ConditionStatus::True,
            reason,
            message,
            now,
        ),
        None => conditions.retain(|condition| condition.r#type != condition_type::REPLICA_FAILURE),
    }
    let counts = [
        active.iter().filter(is_fully_labeled).count(),
        active.iter().filter(|pod| pod.is_ready()).count(),
        active.iter().filter(|pod| pod.is_available(seconds, now)).count(),
    ];
    let generation = set.metadata.generation;
    let mut status = json!({
        "replicas": active.len(),
        "observedGeneration": generation,
        TERMINATING: terminating.len(),
    });
    for (name, count) in OPTIONAL_COUNTERS.into_iter().zip(counts) {
        status[name] = if count > 0 { json!(count) } else { Value::Null };
    }
    status["conditions"] = if conditions.is_empty() { Value::Null } else { json!(conditions) };
    (status, requeue_after)
}

/// Whether the desired status differs from the set's current status.
fn differs(set: &Workload, desired: &Value) -> bool {
    // A ReplicaSet's status has none of the fields that only Deployments use.
    !WorkloadStatus::deserialize(desired).is_ok_and(|desired| desired == set.status)
}

/// Starts the ReplicaSet controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("replicaset");
    run::enqueue_changed(&context.replica_sets, &queue);
    let orphan_context = Arc::clone(context);
    run::enqueue_owner(&context.pods, &queue, "ReplicaSet", move |pod| {
        let sets = orphan_context.replica_sets.in_namespace(&pod.namespace);
        sets.iter().filter(|set| set.selects(&pod.labels)).map(|set| set.metadata.key()).collect()
    });
    run::controller(context, &queue, "replicaset", cancel, |context, key| async move {
        match context.replica_sets.get(&key.namespace, &key.name) {
            Some(set) => {
                reconcile(&context, &context.replica_sets, &context.pods, REPLICA_SETS, &set).await
            }
            None => Ok(None),
        }
    })
}

/// Starts the ReplicationController controller.
pub fn start_replication(
    context: &Arc<ReplicationContext>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("replicationmanager");
    run::enqueue_changed(&context.replication_controllers, &queue);
    let orphan_context = Arc::clone(context);
    run::enqueue_owner(&context.pods, &queue, "ReplicationController", move |pod| {
        let controllers = orphan_context.replication_controllers.in_namespace(&pod.namespace);
        controllers
            .iter()
            .filter(|controller| controller.0.selects(&pod.labels))
            .map(|controller| controller.0.metadata.key())
            .collect()
    });
    run::controller(context, &queue, "replicationmanager", cancel, |context, key| async move {
        match context.replication_controllers.get(&key.namespace, &key.name) {
            Some(controller) => {
                reconcile(
                    &context,
                    &context.replica_sets,
                    &context.pods,
                    REPLICATION_CONTROLLERS,
                    &controller.0,
                )
                .await
            }
            None => Ok(None),
        }
    })
}

async fn reconcile(
    context: &BaseContext,
    set_cache: &SharedInformer<Workload>,
    pod_cache: &SharedInformer<Pod>,
    key: ResourceKey,
    set: &Workload,
) -> ReconcileResult {
    let meta = &set.metadata;
    if let Some(expires_in) = context.expectations.time_until_expiry(meta) {
        let (mut status, requeue_after) =
            status(set, &indexers::owned(pod_cache, meta), None, Timestamp::now());
        // Update only the counts, because this sync has not acted on the spec.
        let current = json!(set.status);
        for field in ["observedGeneration", "conditions"] {
            status[field] = current[field].clone();
        }
        return sync_status(context, key, set, status, true).await.map(|deferred| {
            run::min_delay(Some(expires_in), run::min_delay(requeue_after, deferred))
        });
    }
    let owner = Owner { key, meta };
    let mut candidates = indexers::owned_and_orphaned(pod_cache, meta);
    // Terminated pods are neither counted nor adopted.
    candidates.retain(|pod| !pod.is_terminal());
    let claim = claim(meta, candidates, |pod: &Pod| set.selects(&pod.metadata.labels));
    let owned = pod_control::adopt_and_release(context, owner, PODS, claim, &[]).await?;
    let has_surplus = owned.len() > usize::try_from(set.spec.replicas).unwrap_or(0);
    let related = if has_surplus { related_pods(set_cache, pod_cache, meta) } else { Vec::new() };
    let plan = plan(set, &owned, &related);
    let pods: Vec<_> = (0..plan.create).map(|_| from_template(&set.spec.template, owner)).collect();
    let (_, created) = pod_control::create_all(context, pod_cache, owner, &pods).await;
    let created = match created {
        // A terminating namespace is not a ReplicaFailure.
        Err(error) if error.is_namespace_terminating() => Ok(()),
        created => created,
    };
    let deleted = pod_control::delete_all(context, pod_cache, owner, &plan.delete).await;
    let failure = match (&created, &deleted) {
        (Err(error), _) => Some(("FailedCreate", error.to_string())),
        (Ok(()), Err(error)) => Some(("FailedDelete", error.to_string())),
        (Ok(()), Ok(())) => None,
    };
    let (status, requeue_after) =
        status(set, &indexers::owned(pod_cache, meta), failure, Timestamp::now());
    let deferred =
        sync_status(context, key, set, status, created.is_ok() && deleted.is_ok()).await?;
    created.and(deleted).map(|()| run::min_delay(requeue_after, deferred))
}

/// Writes the status if it changed, or returns the delay until it is due. A failed sync may not
/// defer it, because its retry backs off.
async fn sync_status(
    context: &BaseContext,
    key: ResourceKey,
    set: &Workload,
    mut status: Value,
    may_defer: bool,
) -> ReconcileResult {
    if let Some(fields) = status.as_object_mut().filter(|_| key == REPLICATION_CONTROLLERS) {
        fields.remove(TERMINATING);
    }
    let deferred = context
        .status_coalescer
        .defer(&set.metadata.uid, &json!(set.status), &status, set.spec.replicas)
        .filter(|_| may_defer);
    if deferred.is_some() || !differs(set, &status) {
        return Ok(deferred);
    }
    let meta = &set.metadata;
    let patch = json!({
        "metadata": { "uid": meta.uid, "resourceVersion": meta.resource_version },
        "status": status,
    });
    let written = context.client().patch::<()>(
        key,
        &meta.namespace,
        &meta.name,
        Some("status"),
        Patch::Merge(patch),
    );
    run::ignore_not_found(written.await).map(|()| None)
}

/// Pods of the sets that belong to the same owner.
fn related_pods(
    set_cache: &SharedInformer<Workload>,
    pod_cache: &SharedInformer<Pod>,
    meta: &Meta,
) -> Vec<Arc<Pod>> {
    let Some(owner) = meta.controller() else { return indexers::owned(pod_cache, meta) };
    let owner =
        Meta { namespace: meta.namespace.clone(), uid: owner.uid.clone(), ..Meta::default() };
    let sets = indexers::owned(set_cache, &owner);
    sets.iter().flat_map(|set| indexers::owned(pod_cache, &set.metadata)).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing;

    fn set(replicas: i64) -> Workload {
        serde_json::from_value(json!({
            "metadata": {"name": "rs", "namespace": "n", "uid": "set"},
            "spec": {
                "replicas": replicas,
                "selector": {"matchLabels": {"app": "web"}},
                "template": {"metadata": {"labels": {"app": "web"}}},
            },
        }))
        .unwrap()
    }

    fn pod(name: &str, extra: Value) -> Arc<Pod> {
        let mut pod = json!({
            "metadata": {
                "name": name, "namespace": "n", "uid": name, "labels": {"app": "web"},
                "ownerReferences": [{"uid": "set", "controller": true}],
            },
            "status": {"phase": "Running"},
        });
        for (key, value) in extra.as_object().unwrap() {
            for (inner, value) in value.as_object().unwrap() {
                pod[key][inner] = value.clone();
            }
        }
        Arc::new(serde_json::from_value(pod).unwrap())
    }

    fn ready() -> Value {
        json!([{"type": "Ready", "status": "True", "lastTransitionTime": "2026-01-01T00:00:00Z"}])
    }

    fn names(pods: &[Arc<Pod>]) -> Vec<&str> {
        pods.iter().map(|pod| pod.metadata.name.as_str()).collect()
    }

    #[test]
    fn plan_creates_missing_pods_and_deletes_surplus_pods_in_deletion_order() {
        assert_eq!(plan(&set(3), &[pod("a", json!({}))], &[]).create, 2);
        let pods = [
            pod("ready", json!({"spec": {"nodeName": "x"}, "status": {"conditions": ready()}})),
            pod("unready", json!({"spec": {"nodeName": "x"}})),
            pod("unassigned", json!({"status": {"phase": "Pending"}})),
        ];
        assert_eq!(names(&plan(&set(1), &pods, &[]).delete), ["unassigned", "unready"]);
        let pod_on = |name: &str, node: &str| {
            pod(name, json!({"spec": {"nodeName": node}, "status": {"conditions": ready()}}))
        };
        let pods = [pod_on("a", "x"), pod_on("b", "y"), pod_on("c", "y")];
        assert_eq!(
            names(&plan(&set(2), &pods, &pods).delete),
            ["b"],
            "the pod is deleted from the node with the most replicas"
        );
    }

    #[test]
    fn failed_and_terminating_pods_are_not_replicas() {
        let pods = [
            pod("failed", json!({"status": {"phase": "Failed"}})),
            pod("deleted", json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}})),
        ];
        assert_eq!(plan(&set(1), &pods, &[]).create, 1);
    }

    #[test]
    fn pod_is_available_after_min_ready_seconds() {
        let mut set = set(1);
        set.spec.min_ready_seconds = 10;
        let pods = [pod("a", json!({"status": {"conditions": ready()}}))];
        let (actual, requeue_after) =
            status(&set, &pods, None, "2026-01-01T00:00:04Z".parse().unwrap());
        assert_eq!(
            (actual["readyReplicas"].as_i64(), actual["availableReplicas"].as_i64()),
            (Some(1), None)
        );
        assert_eq!(requeue_after, Some(Duration::from_secs(6)));
        let (actual, requeue_after) =
            status(&set, &pods, None, "2026-01-01T00:00:10Z".parse().unwrap());
        assert_eq!((actual["availableReplicas"].as_i64(), requeue_after), (Some(1), None));
    }

    #[test]
    fn terminating_replicas_is_reported_even_when_zero() {
        let terminating =
            [pod("a", json!({"metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"}}))];
        let mut set = set(0);
        set.status =
            serde_json::from_value(status(&set, &terminating, None, Timestamp::UNIX_EPOCH).0)
                .unwrap();
        assert_eq!(set.status.terminating_replicas, Some(1));
        let (emptied, _) = status(&set, &[], None, Timestamp::UNIX_EPOCH);
        assert_eq!(
            emptied["terminatingReplicas"], 0,
            "zero is reported explicitly, because clients may wait for it"
        );
        assert!(differs(&set, &emptied));
    }

    #[test]
    fn repeated_failure_does_not_update_status() {
        let mut set = set(1);
        let now = Timestamp::UNIX_EPOCH;
        let rejected = |name: &str| {
            Some(("FailedCreate", format!("pods {name:?} is forbidden: exceeded quota")))
        };
        set.status = serde_json::from_value(status(&set, &[], rejected("rs-a"), now).0).unwrap();
        let (requeue_after, _) = status(&set, &[], rejected("rs-b"), now);
        assert!(
            !differs(&set, &requeue_after),
            "a different pod name in the error must not change the status, which would trigger \
             another sync: {requeue_after}"
        );
    }

    #[test]
    fn replica_failure_condition_is_set_and_cleared() {
        let mut set = set(1);
        set.status =
            serde_json::from_value(json!({"conditions": [{"type": "Mine", "status": "True"}]}))
                .unwrap();
        let now = Timestamp::UNIX_EPOCH;
        let (failed, _) =
            status(&set, &[], Some(("FailedCreate", "exceeded quota".to_owned())), now);
        assert_eq!(failed["conditions"][1]["reason"], "FailedCreate");
        set.status = serde_json::from_value(failed).unwrap();
        let (recovered, _) = status(&set, &[], None, now);
        assert_eq!(
            recovered["conditions"],
            json!([{"type": "Mine", "status": "True"}]),
            "conditions of other types are preserved"
        );
        assert!(differs(&set, &recovered));
    }

    #[tokio::test(start_paused = true)]
    async fn deferred_status_is_written_without_a_further_event() {
        let set = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": {"name": "rs", "namespace": "n", "uid": "set"},
            "spec": {"replicas": 2, "selector": {"matchLabels": {"app": "web"}}},
            "status": {"replicas": 2, "fullyLabeledReplicas": 2, "terminatingReplicas": 0},
        });
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": "rs",
            "uid": "set",
            "controller": true,
        });
        let pod = |name: &str, conditions: Value| {
            let metadata = json!({
                "name": name,
                "namespace": "n",
                "labels": {"app": "web"},
                "ownerReferences": [owner],
            });
            json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": metadata,
                "status": {"conditions": conditions},
            })
        };
        let objects = [set, pod("a", ready()), pod("b", json!([]))];
        let is_counted = |set: &Value| set["status"]["readyReplicas"] == 1;
        testing::run_until_object_matches(
            &[start],
            objects,
            [],
            ("apps/v1/replicasets", "n/rs"),
            is_counted,
        )
        .await;
    }

    /// Counts the pods created for a one-replica set when a pod with matching labels exists.
    /// `live` is the set's metadata as a live GET returns it.
    async fn count_creates_with_pod(mut metadata: Value, live: Value) -> usize {
        let labels = json!({"app": "web"});
        let template = json!({"metadata": {"labels": labels}, "spec": {"nodeName": "x"}});
        let spec =
            json!({"replicas": 1, "selector": {"matchLabels": labels}, "template": template});
        let set_metadata = json!({"name": "rs", "namespace": "n", "uid": "set"});
        let set = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "metadata": set_metadata,
            "spec": spec,
        });
        metadata["labels"] = labels;
        let pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": metadata});
        let responses =
            [("GET /apis/apps/v1/namespaces/n/replicasets/rs", json!({"metadata": live}))];
        testing::count_requests(
            &[start],
            [set, pod],
            responses,
            Duration::from_secs(3),
            "/api/v1/namespaces/n/pods",
        )
        .await
    }

    #[tokio::test(start_paused = true)]
    async fn pod_in_another_namespace_is_not_a_replica_despite_owner_reference() {
        let owner = json!({
            "apiVersion": "apps/v1",
            "kind": "ReplicaSet",
            "name": "rs",
            "uid": "set",
            "controller": true,
        });
        for (namespace, creates) in [("other", 1), ("n", 0)] {
            let pod = json!({"name": "p", "namespace": namespace, "ownerReferences": [owner]});
            assert_eq!(
                count_creates_with_pod(pod, json!({"uid": "set"})).await,
                creates,
                "{namespace}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn deleted_set_does_not_replace_orphaned_pods() {
        for live in [
            json!({"uid": "set", "deletionTimestamp": "2026-01-01T00:00:00Z"}),
            json!({"uid": "another"}),
        ] {
            assert_eq!(
                count_creates_with_pod(json!({"name": "p", "namespace": "n"}), live.clone()).await,
                0,
                "{live}"
            );
        }
    }
}
