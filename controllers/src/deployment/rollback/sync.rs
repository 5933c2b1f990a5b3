//! The API calls of automatic rollback: lists a pod's events, replaces the template and reports the
//! rollback.

use std::{
    sync::{Arc, LazyLock},
    time::Duration,
};

use jiff::Timestamp;
use kontiki_api::resources::{DEPLOYMENTS, EVENTS};
use kontiki_client::{Error, ListParams, Patch, events::EventType};
use prometheus_client::{
    encoding::EncodeLabelSet,
    metrics::{counter::Counter, family::Family},
    registry::Registry,
};
use serde_json::{Value, json};

use super::{
    CONDITION, Settings, annotations,
    health::{self, CreateAttempts, Failure},
};
use crate::{
    deployment::{Context, POD_TEMPLATE_HASH, revision, rollout::patch_replica_set},
    indexers,
    model::{Condition, ConditionStatus, Pod, Workload},
    pod_control::Owner,
    run::ignore_not_found,
};

/// Interval between checks of a revision that is not good yet.
const POLL_INTERVAL: Duration = Duration::from_secs(2);
/// Maximum number of pods, oldest first, whose events are listed in one check.
const INSPECTED_PODS_MAX: usize = 3;

#[derive(Clone, Debug, Hash, PartialEq, Eq, EncodeLabelSet)]
struct Labels {
    reason: String,
}

static ROLLBACKS: LazyLock<Family<Labels, Counter>> = LazyLock::new(Family::default);

/// Registers the rollback counter for `/metrics`.
pub fn register(registry: &mut Registry) {
    registry.register(
        "kontiki_deployment_rollbacks",
        "Number of automatic Deployment rollbacks",
        ROLLBACKS.clone(),
    );
}

/// Rolls the Deployment back if `new` has failed. Returns when to check again.
pub async fn reconcile(
    context: &Context,
    deployment: &Workload,
    new: &Workload,
    old: &[Arc<Workload>],
) -> Result<Option<Duration>, Error> {
    let Some(settings) = Settings::parse(&deployment.metadata).settings else { return Ok(None) };
    if let Some(target) =
        super::target(old).filter(|_| super::is_rollback_candidate(deployment, new))
    {
        let mut pods = indexers::owned(&context.pods, &new.metadata);
        pods.retain(|pod| pod.is_active());
        pods.sort_by_key(|pod| pod.metadata.creation_timestamp);
        let attempts = count_create_attempts(context, &pods).await;
        if let Some(failure) =
            super::find_failure(deployment, new, &pods, &attempts, settings, Timestamp::now())
        {
            ignore_not_found(roll_back(context, deployment, new, target, failure).await)?;
        }
    }
    Ok((!annotations::is_good(new) && deployment.spec.replicas > 0).then_some(POLL_INTERVAL))
}

async fn count_create_attempts(context: &Context, pods: &[Arc<Pod>]) -> CreateAttempts {
    let mut attempts = CreateAttempts::new();
    for meta in pods
        .iter()
        .filter(|pod| health::is_retrying(pod))
        .take(INSPECTED_PODS_MAX)
        .map(|pod| &pod.metadata)
    {
        let field_selector = format!("involvedObject.uid={},reason=Failed", meta.uid);
        let params = ListParams {
            field_selector,
            resource_version: "0".to_owned(),
            ..ListParams::default()
        };
        match context.client().list(EVENTS, &meta.namespace, &params).await {
            Ok(events) => {
                attempts.insert(meta.name.clone(), health::count_attempts(&events.items));
            }
            // Continue without the count: the other failure checks, including the progress
            // deadline, still apply.
            Err(error) => tracing::warn!(pod = %meta.key(), %error, "cannot list the pod's events"),
        }
    }
    attempts
}

async fn roll_back(
    context: &Context,
    deployment: &Workload,
    new: &Workload,
    target: &Workload,
    failure: Failure,
) -> Result<(), Error> {
    // Set the annotation first, so that a crash cannot leave a rollback without the marker that
    // prevents a second one.
    if annotations::failed_revision(new).is_none() {
        patch_replica_set(
            context,
            new,
            json!({
                "metadata": { "annotations": { annotations::FAILED: revision(new).to_string() } },
            }),
        )
        .await?;
    }
    let mut template = target.spec.template.clone();
    if let Some(labels) = template.pointer_mut("/metadata/labels").and_then(Value::as_object_mut) {
        labels.remove(POD_TEMPLATE_HASH);
    }
    // A concurrent edit makes the `test` operation fail, so it is never overwritten.
    let client = context.client();
    let meta = &deployment.metadata;
    let patch = json!([
        { "op": "test", "path": "/metadata/resourceVersion", "value": meta.resource_version },
        { "op": "replace", "path": "/spec/template", "value": template },
    ]);
    let updated: Workload =
        client.patch(DEPLOYMENTS, &meta.namespace, &meta.name, None, Patch::Json(patch)).await?;
    let message = format!(
        "Rolled back from revision {} to revision {}: {}",
        revision(new),
        revision(target),
        failure.message
    );
    ROLLBACKS.get_or_create(&Labels { reason: failure.reason.clone() }).inc();
    Owner { key: DEPLOYMENTS, meta }.record_event(
        context,
        EventType::Warning,
        CONDITION,
        message.clone(),
    );
    let mut conditions = updated.status.conditions;
    Condition::set(
        &mut conditions,
        CONDITION,
        ConditionStatus::True,
        &failure.reason,
        message,
        Timestamp::now(),
    );
    let version = &updated.metadata.resource_version;
    let patch = Patch::Merge(json!({
        "metadata": { "resourceVersion": version },
        "status": { "conditions": conditions },
    }));
    client.patch::<()>(DEPLOYMENTS, &meta.namespace, &meta.name, Some("status"), patch).await
}
