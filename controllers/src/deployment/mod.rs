//! The Deployment controller: keeps a ReplicaSet for each pod template, and scales the new one up
//! and the old ones down.
//!
//! Reads the Deployment, its ReplicaSets and their pods; creates, scales and deletes ReplicaSets
//! and writes the status. [`rolling`] computes replica counts, [`status`] the conditions, and
//! [`rollout`] makes the API calls. [`rollback`] undoes a failed rollout if the Deployment opts in.
//! <https://kubernetes.io/docs/concepts/workloads/controllers/deployment/>

pub mod rollback;
pub mod rolling;
mod rollout;
pub mod status;
pub mod template;

use std::sync::Arc;

use futures::future::BoxFuture;
use kontiki_api::resources::{DEPLOYMENTS, REPLICA_SETS};
use kontiki_client::{events::EventType, reflector::ObjectKey};
use tokio_util::sync::CancellationToken;

use self::{rolling::ReplicaCounts, rollout::Rollout};
use crate::{
    context::context,
    indexers,
    model::{Selector, Workload},
    pod_control::{self, Owner},
    run::{self, ReconcileResult},
};

context!(Context reads deployments, replica_sets, pods);

/// Annotation with the revision number, on Deployments and ReplicaSets.
pub const REVISION: &str = "deployment.kubernetes.io/revision";
/// Annotation with a ReplicaSet's previous revision numbers.
pub const REVISION_HISTORY: &str = "deployment.kubernetes.io/revision-history";
/// Annotation with the Deployment's `spec.replicas` when the ReplicaSet was last scaled.
pub const DESIRED_REPLICAS: &str = "deployment.kubernetes.io/desired-replicas";
/// Annotation with the value of `DESIRED_REPLICAS` plus `maxSurge`.
pub const MAX_REPLICAS: &str = "deployment.kubernetes.io/max-replicas";
/// Label that distinguishes a Deployment's pod templates.
pub const POD_TEMPLATE_HASH: &str = "pod-template-hash";

/// Starts the Deployment controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("deployment");
    run::enqueue_changed(&context.deployments, &queue);
    let orphan_context = Arc::clone(context);
    run::enqueue_owner(&context.replica_sets, &queue, "Deployment", move |set| {
        let deployments = orphan_context.deployments.in_namespace(&set.namespace);
        deployments
            .iter()
            .filter(|deployment| deployment.selects(&set.labels))
            .map(|deployment| deployment.metadata.key())
            .collect()
    });
    // The Recreate strategy waits for pods to terminate, and automatic rollback counts restarts.
    let handler_context = Arc::clone(context);
    let handler_queue = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let Some(pod) = change.new.as_ref().or(change.old.as_ref()) else { return };
        let Some(owner) = pod.metadata.controller().filter(|owner| owner.kind == REPLICA_SETS.kind)
        else {
            return;
        };
        let has_stopped = change.new.is_none() || pod.is_terminal();
        let has_restarted = pod.restarts() > 0;
        if let Some(set) = handler_context
            .replica_sets
            .get(&change.key.namespace, &owner.name)
            .filter(|_| has_stopped || has_restarted)
            && let Some(set_owner) = set.metadata.controller()
        {
            handler_queue.add(ObjectKey::new(change.key.namespace.clone(), set_owner.name.clone()));
        }
    });
    run::controller(context, &queue, "deployment", cancel, reconcile)
}

fn revision(set: &Workload) -> i64 {
    set.metadata.annotation(REVISION).parse().unwrap_or(0)
}

fn replica_counts(set: &Workload) -> ReplicaCounts {
    let max_replicas = set.metadata.annotation(MAX_REPLICAS).parse().unwrap_or(0);
    ReplicaCounts {
        replicas: set.spec.replicas,
        available: set.status.available_replicas,
        max_replicas,
    }
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(deployment) = context.deployments.get(&key.namespace, &key.name) else {
        return Ok(None);
    };
    let owner = Owner { key: DEPLOYMENTS, meta: &deployment.metadata };
    if deployment.spec.selector.as_ref().is_none_or(Selector::is_empty) {
        let message = "This deployment is selecting all pods. A non-empty selector is required.";
        owner.record_event(&context, EventType::Warning, "SelectingAll", message);
        return Ok(None);
    }
    let candidates = indexers::owned_and_orphaned(&context.replica_sets, &deployment.metadata);
    let claim = pod_control::claim(&deployment.metadata, candidates, |set: &Workload| {
        deployment.selects(&set.metadata.labels)
    });
    let mut sets =
        pod_control::adopt_and_release(&context, owner, REPLICA_SETS, claim, &[]).await?;
    sets.sort_by_key(|set| (set.metadata.creation_timestamp, set.metadata.name.clone()));
    // If several ReplicaSets match the template, use the oldest.
    let new = sets.iter().position(|set| {
        template::equal_ignoring_hash(&set.spec.template, &deployment.spec.template)
    });
    let new = new.map(|index| sets.remove(index));
    let mut rollout = Rollout { context: &context, deployment: &deployment, new, old: sets };
    if deployment.metadata.is_terminating() {
        return rollout.sync_status().await;
    }
    // Record health first: the rollout may scale down a healthy revision, and a client may replace
    // it as soon as the status is written.
    rollout.record_health().await?;
    match rollout.advance().await {
        Err(error) if error.is_namespace_terminating() => return Ok(None),
        result => result?,
    }
    let requeue_after = rollout.sync_status().await?;
    let poll_after = rollout.roll_back_if_failed().await?;
    rollout.prune_history().await?;
    Ok(run::min_delay(requeue_after, poll_after))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::{REVISION, start, template};
    use crate::testing;

    /// A Deployment with two ReplicaSets. The older ReplicaSet matches the Deployment's template,
    /// as after a rollback.
    fn rolled_back(extra: &Value) -> Vec<Value> {
        let labels = json!({"app": "web"});
        let template =
            |name: &str| json!({"metadata": {"labels": labels}, "spec": {"nodeName": name}});
        let mut spec =
            json!({"replicas": 1, "selector": {"matchLabels": labels}, "template": template("a")});
        for (key, value) in extra.as_object().into_iter().flatten() {
            spec[key] = value.clone();
        }
        let meta = json!({"name": "web", "namespace": "n", "uid": "web"});
        let set = |name: &str, revision: &str, replicas: i64| {
            let owner = json!({
                "apiVersion": "apps/v1",
                "kind": "Deployment",
                "name": "web",
                "uid": "web",
                "controller": true,
            });
            let metadata = json!({
                "name": name,
                "namespace": "n",
                "uid": name,
                "labels": labels,
                "ownerReferences": [owner],
                "annotations": {REVISION: revision},
            });
            let spec = json!({
                "replicas": replicas,
                "selector": {"matchLabels": labels},
                "template": template(name),
            });
            json!({
                "apiVersion": "apps/v1",
                "kind": "ReplicaSet",
                "metadata": metadata,
                "spec": spec,
            })
        };
        let deployment =
            json!({"apiVersion": "apps/v1", "kind": "Deployment", "metadata": meta, "spec": spec});
        vec![deployment, set("a", "1", 0), set("b", "2", 1)]
    }

    #[tokio::test(start_paused = true)]
    async fn paused_deployment_updates_revision_after_rollback() {
        let objects = rolled_back(&json!({"paused": true}));
        let is_third = |object: &Value| object["metadata"]["annotations"][REVISION] == "3";
        testing::run_until_object_matches(
            &[start],
            objects,
            [],
            ("apps/v1/deployments", "n/web"),
            is_third,
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn scale_up_event_is_recorded_only_for_nonzero_replicas() {
        for (replicas, is_reported) in [(2, true), (0, false)] {
            let deployment = rolled_back(&json!({"replicas": replicas})).swap_remove(0);
            let hash = template::hash(&deployment["spec"]["template"], 0);
            let message = format!("Scaled up replica set web-{hash} from 0 to {replicas}");
            assert_eq!(
                testing::records_event(&[start], [deployment], &message).await,
                is_reported,
                "{message}"
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn replica_set_create_error_is_reported_in_condition() {
        let labels = json!({"app": "web"});
        let template = json!({"metadata": {"labels": labels}});
        let spec = json!({
            "replicas": 1,
            "progressDeadlineSeconds": 600,
            "selector": {"matchLabels": labels},
            "template": template,
        });
        let metadata = json!({"name": "web", "namespace": "n", "uid": "web"});
        let deployment = json!({
            "apiVersion": "apps/v1",
            "kind": "Deployment",
            "metadata": metadata,
            "spec": spec,
        });
        let rejection = json!({
            "kind": "Status",
            "status": "Failure",
            "code": 403,
            "reason": "Forbidden",
            "message": "exceeded quota",
        });
        let has_reason = |deployment: &Value| {
            let condition = &deployment["status"]["conditions"][0];
            let message = condition["message"].as_str().unwrap_or_default();
            condition["reason"] == "ReplicaSetCreateError" && message.ends_with("exceeded quota")
        };
        let responses = [("/apis/apps/v1/namespaces/n/replicasets", rejection)];
        testing::run_until_object_matches(
            &[start],
            [deployment],
            responses,
            ("apps/v1/deployments", "n/web"),
            has_reason,
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn long_deployment_name_is_truncated_to_fit_the_hash() {
        let mut deployment = rolled_back(&json!({})).swap_remove(0);
        deployment["metadata"]["name"] = json!("a".repeat(253));
        let hash = template::hash(&deployment["spec"]["template"], 0);
        let message = format!("Scaled up replica set {}-{hash} from 0 to 1", "a".repeat(242));
        assert!(testing::records_event(&[start], [deployment], &message).await);
    }

    #[tokio::test(start_paused = true)]
    async fn recreate_waits_until_old_replica_set_reports_no_pods() {
        for (replicas_in_status, creates) in [(1, 0), (0, 1)] {
            let mut objects = rolled_back(&json!({"strategy": {"type": "Recreate"}}));
            objects.remove(1);
            objects[1]["status"] = json!({"replicas": replicas_in_status});
            let time = std::time::Duration::from_secs(3);
            let path = "/apis/apps/v1/namespaces/n/replicasets";
            assert_eq!(
                testing::count_requests(&[start], objects, [], time, path).await,
                creates,
                "{replicas_in_status}"
            );
        }
    }
}
