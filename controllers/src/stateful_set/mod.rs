//! The StatefulSet controller: runs pods with stable names and persistent claims.
//!
//! Reads the StatefulSet, its own and orphaned pods, its claims and its ControllerRevisions;
//! creates claims, creates and deletes pods, maintains the revision history and writes the status.
//! [`plan`] makes the decisions.
//! <https://kubernetes.io/docs/concepts/workloads/controllers/statefulset/>

pub mod claims;
#[cfg(test)]
mod controller_tests;
pub mod plan;
pub mod status;
#[cfg(test)]
mod tests;

use std::{fmt::Display, sync::Arc};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::resources::{PERSISTENT_VOLUME_CLAIMS, PODS, STATEFUL_SETS};
use kontiki_client::{DeleteOptions, Error, Patch, events::EventType, reflector::ObjectKey};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::{
    plan::{Action, Observed, POD_NAME},
    status::RevisionNames,
};
use crate::{
    context::context,
    indexers,
    model::{Meta, Pod, Selector, UpdateStrategy, is_zero, objects, or_default},
    pod_control::{self, Owner, from_template},
    revisions::{self, History, REVISION_HASH},
    run::{self, ReconcileResult, ignore_not_found, wait_for_cache},
};

context!(Context reads stateful_sets, controller_revisions, claims, pods);

/// Label of a revision's hash.
const HASH_LABEL: &str = "controller.kubernetes.io/hash";
/// Label of a pod's ordinal.
const POD_INDEX: &str = "apps.kubernetes.io/pod-index";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct StatefulSet {
    pub metadata: Meta,
    pub spec: StatefulSetSpec,
    #[serde(deserialize_with = "or_default")]
    pub status: StatefulSetStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StatefulSetSpec {
    pub replicas: i64,
    /// An absent selector matches no pods.
    pub selector: Option<Selector>,
    pub template: Value,
    pub volume_claim_templates: Vec<Value>,
    /// The headless Service that provides the pods' DNS names.
    pub service_name: String,
    pub pod_management_policy: PodManagementPolicy,
    #[serde(deserialize_with = "or_default")]
    pub update_strategy: UpdateStrategy,
    /// Number of old revisions to keep; 10 if absent.
    pub revision_history_limit: Option<i64>,
    /// Seconds until a ready pod counts as available.
    pub min_ready_seconds: i64,
    #[serde(deserialize_with = "or_default")]
    pub persistent_volume_claim_retention_policy: RetentionPolicy,
    #[serde(deserialize_with = "or_default")]
    pub ordinals: Ordinals,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum PodManagementPolicy {
    Parallel,
    #[default]
    #[serde(other)]
    OrderedReady,
}

/// What happens to PVCs when the set is deleted or scaled down.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct RetentionPolicy {
    #[serde(deserialize_with = "or_default")]
    pub when_deleted: Retention,
    #[serde(deserialize_with = "or_default")]
    pub when_scaled: Retention,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
pub enum Retention {
    Delete,
    #[default]
    #[serde(other)]
    Retain,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct Ordinals {
    pub start: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct StatefulSetStatus {
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub observed_generation: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub ready_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub available_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub current_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub updated_replicas: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub collision_count: i64,
    #[serde(deserialize_with = "or_default")]
    pub current_revision: String,
    #[serde(deserialize_with = "or_default")]
    pub update_revision: String,
}

impl StatefulSetSpec {
    /// Whether an ordinal is in the desired range.
    pub fn contains_ordinal(&self, ordinal: i64) -> bool {
        (self.ordinals.start..self.ordinals.start + self.replicas).contains(&ordinal)
    }

    #[must_use]
    pub fn is_parallel(&self) -> bool {
        self.pod_management_policy == PodManagementPolicy::Parallel
    }
}

objects!(StatefulSet);

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("statefulset");
    run::enqueue_changed(&context.stateful_sets, &queue);
    let orphan_context = Arc::clone(context);
    run::enqueue_owner(&context.pods, &queue, "StatefulSet", move |pod| {
        let sets = orphan_context.stateful_sets.in_namespace(&pod.namespace);
        sets.iter().filter(|set| is_member(set, pod)).map(|set| set.metadata.key()).collect()
    });
    run::controller(context, &queue, "statefulset", cancel, reconcile)
}

fn is_member(set: &StatefulSet, pod: &Meta) -> bool {
    let selected = set.spec.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels));
    selected && plan::parse_ordinal(&set.metadata.name, &pod.name).is_some()
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(set) = context.stateful_sets.get(&key.namespace, &key.name) else { return Ok(None) };
    let Some(selector) = &set.spec.selector else { return Ok(None) };
    let meta = &set.metadata;
    if meta.is_terminating() {
        let status = &set.status;
        let names =
            RevisionNames { current: &status.current_revision, update: &status.update_revision };
        sync_status(&context, &set, names, status.collision_count, false).await?;
        return Ok(None);
    }
    let owner = Owner { key: STATEFUL_SETS, meta };
    let claim =
        pod_control::claim(meta, indexers::owned_and_orphaned(&context.pods, meta), |pod: &Pod| {
            is_member(&set, &pod.metadata)
        });
    let pods = pod_control::adopt_and_release(&context, owner, PODS, claim, &[]).await?;
    let collisions = set.status.collision_count;
    let history = revisions::sync(
        &context,
        &context.controller_revisions,
        owner,
        selector,
        &set.spec.template,
        collisions,
        HASH_LABEL,
    )
    .await?;
    let Some(history) = history else { return Ok(None) };
    let update = history.update.metadata.name.clone();
    let current = history.find(&set.status.current_revision);
    let current = current.map_or_else(|| update.clone(), |revision| revision.metadata.name.clone());
    let claims = |name: &str| context.claims.get(&key.namespace, name);
    let now = Timestamp::now();
    let observed = Observed {
        set: &set,
        pods: &pods,
        current: &current,
        update: &update,
        claims: &claims,
        now,
    };
    let plan = plan::plan(&observed);
    let result = apply_actions(&context, &set, owner, &history, plan.actions).await;
    let names = RevisionNames { current: &current, update: &update };
    let (status, deferred) =
        sync_status(&context, &set, names, history.collisions, result.is_ok()).await?;
    let complete = status.current_revision == update;
    match result {
        Err(error) if error.is_namespace_terminating() => return Ok(None),
        result => result?,
    }
    let pods = indexers::owned(&context.pods, meta);
    let is_in_use = |entry: &revisions::ControllerRevision| {
        let name = &entry.metadata.name;
        *name == update
            || (!complete && *name == current)
            || pods.iter().any(|pod| pod.metadata.label(REVISION_HASH) == name)
    };
    revisions::truncate(
        &context,
        &history,
        is_in_use,
        set.spec.revision_history_limit.unwrap_or(10),
    )
    .await?;
    Ok(run::min_delay(plan.requeue_after, deferred))
}

/// Computes the status from the pods, writes it if it changed, and returns it with the delay of a
/// deferred write.
async fn sync_status(
    context: &Context,
    set: &StatefulSet,
    names: RevisionNames<'_>,
    collisions: i64,
    may_defer: bool,
) -> Result<(StatefulSetStatus, Option<std::time::Duration>), Error> {
    let meta = &set.metadata;
    let pods = indexers::owned(&context.pods, meta);
    let status =
        status::status(set, pods.iter().map(AsRef::as_ref), names, collisions, Timestamp::now());
    let current_status = json!(set.status);
    let deferred = context
        .status_coalescer
        .defer(&meta.uid, &current_status, &status, set.spec.replicas)
        .filter(|_| may_defer);
    if deferred.is_none() && status::differs(&current_status, &status) {
        let patch = json!({
            "metadata": { "uid": meta.uid, "resourceVersion": meta.resource_version },
            "status": status,
        });
        let patched = context.client().patch::<()>(
            STATEFUL_SETS,
            &meta.namespace,
            &meta.name,
            Some("status"),
            Patch::Merge(patch),
        );
        ignore_not_found(patched.await)?;
    }
    Ok((StatefulSetStatus::deserialize(status).unwrap_or_default(), deferred))
}

async fn apply_actions(
    context: &Context,
    set: &StatefulSet,
    owner: Owner<'_>,
    history: &History,
    actions: Vec<Action>,
) -> Result<(), Error> {
    for batch in plan::batches(actions, set.spec.is_parallel()) {
        let steps =
            batch.into_iter().map(|action| apply_action(context, set, owner, history, action));
        futures::future::join_all(steps).await.into_iter().collect::<Result<(), _>>()?;
    }
    Ok(())
}

async fn apply_action(
    context: &Context,
    set: &StatefulSet,
    owner: Owner<'_>,
    history: &History,
    action: Action,
) -> Result<(), Error> {
    match action {
        Action::Create(ordinal, revision) => {
            let template = history.find(&revision).unwrap_or(&history.update).template();
            create(context, set, owner, ordinal, &revision, &template).await
        }
        Action::Delete(pod) => delete(context, set, owner, &pod).await,
        Action::CreateClaims(pod) => {
            let Some(ordinal) = plan::parse_ordinal(&set.metadata.name, &pod.metadata.name) else {
                return Ok(());
            };
            ensure_claims(context, set, owner, ordinal).await
        }
        Action::Wait(ordinal, claim) => {
            let pod = format!("Pod {}-{ordinal}", set.metadata.name);
            record_event(
                context,
                owner,
                "Create",
                &pod,
                Some(&format!("pvc {claim} is being deleted")),
            );
            Ok(())
        }
        Action::Repair(pod) => {
            let repaired = repair(context, set, owner, &pod).await;
            // Record no event for a pod that is being scaled down: it is repaired only to update
            // the owner references of its PVCs.
            if plan::parse_ordinal(&set.metadata.name, &pod.metadata.name)
                .is_some_and(|ordinal| set.spec.contains_ordinal(ordinal))
            {
                let failure = repaired.as_ref().err().map(|error| error as &dyn Display);
                record_event(
                    context,
                    owner,
                    "Update",
                    &format!("Pod {}", pod.metadata.name),
                    failure,
                );
            }
            repaired
        }
    }
}

/// Builds the pod of an ordinal.
fn build_pod(
    set: &StatefulSet,
    owner: Owner<'_>,
    ordinal: i64,
    revision: &str,
    template: &Value,
) -> Value {
    let name = format!("{}-{ordinal}", set.metadata.name);
    let mut pod = from_template(template, owner);
    let labels = [
        (POD_NAME, name.clone()),
        (POD_INDEX, ordinal.to_string()),
        (REVISION_HASH, revision.to_owned()),
    ];
    for (label, value) in labels {
        pod["metadata"]["labels"][label] = json!(value);
    }
    pod["metadata"]["name"] = json!(name);
    pod["spec"]["hostname"] = json!(name);
    if !set.spec.service_name.is_empty() {
        pod["spec"]["subdomain"] = json!(set.spec.service_name);
    }
    claims::add_volumes(set, ordinal, &mut pod);
    pod
}

fn record_event(
    context: &Context,
    owner: Owner<'_>,
    verb: &str,
    subject: &str,
    failure: Option<&dyn Display>,
) {
    let set = &owner.meta.name;
    let (type_, reason, message) = match failure {
        None => (
            EventType::Normal,
            format!("Successful{verb}"),
            format!("{verb} {subject} in StatefulSet {set} successful"),
        ),
        Some(error) => {
            let message = format!("{verb} {subject} in StatefulSet {set} failed error: {error}");
            (EventType::Warning, format!("Failed{verb}"), message)
        }
    };
    owner.record_event(context, type_, &reason, message);
}

async fn create(
    context: &Context,
    set: &StatefulSet,
    owner: Owner<'_>,
    ordinal: i64,
    revision: &str,
    template: &Value,
) -> Result<(), Error> {
    ensure_claims(context, set, owner, ordinal).await?;
    let namespace = &set.metadata.namespace;
    let pod = build_pod(set, owner, ordinal, revision, template);
    let name = format!("{}-{ordinal}", set.metadata.name);
    match context.client().create::<Pod>(PODS, namespace, &pod).await {
        Ok(created) => {
            record_event(context, owner, "Create", &format!("Pod {name}"), None);
            wait_for_cache(|| context.pods.get(namespace, &name).is_some()).await;
            repair(context, set, owner, &created).await
        }
        Err(error) => {
            if !error.is_already_exists() && !error.is_namespace_terminating() {
                record_event(context, owner, "Create", &format!("Pod {name}"), Some(&error));
            }
            Err(error)
        }
    }
}

async fn delete(
    context: &Context,
    set: &StatefulSet,
    owner: Owner<'_>,
    pod: &Pod,
) -> Result<(), Error> {
    let meta = &pod.metadata;
    let subject = format!("Pod {}", meta.name);
    match ignore_not_found(
        context
            .client()
            .delete(PODS, &meta.namespace, &meta.name, &DeleteOptions::with_uid(&meta.uid))
            .await,
    ) {
        Ok(()) => record_event(context, owner, "Delete", &subject, None),
        Err(error) => {
            record_event(context, owner, "Delete", &subject, Some(&error));
            return Err(error);
        }
    }
    let namespace = &set.metadata.namespace;
    let is_deleted =
        |cached: &Pod| cached.metadata.is_terminating() || cached.metadata.uid != meta.uid;
    wait_for_cache(|| {
        context.pods.get(namespace, &meta.name).is_none_or(|cached| is_deleted(&cached))
    })
    .await;
    Ok(())
}

async fn ensure_claims(
    context: &Context,
    set: &StatefulSet,
    owner: Owner<'_>,
    ordinal: i64,
) -> Result<(), Error> {
    let namespace = &set.metadata.namespace;
    for (name, body) in claims::build_claims(set, ordinal) {
        if context.claims.get(namespace, &name).is_some() {
            continue;
        }
        let subject = format!("Claim {name} Pod {}-{ordinal}", set.metadata.name);
        match context.client().create::<()>(PERSISTENT_VOLUME_CLAIMS, namespace, &body).await {
            Ok(_) => {
                let message =
                    format!("Create {subject} in StatefulSet {} success", set.metadata.name);
                owner.record_event(context, EventType::Normal, "SuccessfulCreate", message);
                wait_for_cache(|| context.claims.get(namespace, &name).is_some()).await;
            }
            Err(error) if error.is_already_exists() => {}
            Err(error) => {
                record_event(
                    context,
                    owner,
                    "Create",
                    &format!("Claim {name} for Pod {}-{ordinal}", set.metadata.name),
                    Some(&error),
                );
                return Err(error);
            }
        }
    }
    Ok(())
}

/// Fixes a pod's identity labels and the owner references of its PVCs.
async fn repair(
    context: &Context,
    set: &StatefulSet,
    owner: Owner<'_>,
    pod: &Pod,
) -> Result<(), Error> {
    let client = context.client();
    let meta = &pod.metadata;
    let Some(ordinal) = plan::parse_ordinal(&set.metadata.name, &meta.name) else { return Ok(()) };
    if meta.label(POD_NAME) != meta.name {
        let labels = json!({ POD_NAME: meta.name, POD_INDEX: ordinal.to_string() });
        let patch = Patch::Merge(json!({ "metadata": { "uid": meta.uid, "labels": labels } }));
        ignore_not_found(client.patch::<()>(PODS, &meta.namespace, &meta.name, None, patch).await)?;
    }
    for (name, _) in claims::names(set, ordinal) {
        let Some(claim) = context.claims.get(&meta.namespace, &name) else { continue };
        if claims::has_other_controller(set, pod, &claim.metadata) {
            let message = format!(
                "PersistentVolumeClaim {name} has a conflicting OwnerReference that acts as a \
                 manging controller, the retention policy is ignored for this claim"
            );
            owner.record_event(context, EventType::Warning, "ConflictingController", message);
        }
        let Some(owners) = claims::desired_owners(set, pod, &claim.metadata) else { continue };
        // Do not re-adopt a PVC that a deleted set has just orphaned: it would be
        // garbage-collected.
        let is_orphan = claim.metadata.controller().is_none();
        if is_orphan
            && owners.iter().any(|reference| reference.uid == set.metadata.uid)
            && !owner.is_live(context).await?
        {
            return Ok(());
        }
        let version = &claim.metadata.resource_version;
        let patch = Patch::Merge(
            json!({ "metadata": { "resourceVersion": version, "ownerReferences": owners } }),
        );
        ignore_not_found(
            client.patch::<()>(PERSISTENT_VOLUME_CLAIMS, &meta.namespace, &name, None, patch).await,
        )?;
        // Wait for the cache, or the next reconcile would see stale owners.
        wait_for_cache(|| {
            context
                .claims
                .get(&meta.namespace, &name)
                .is_none_or(|cached| cached.metadata.resource_version != *version)
        })
        .await;
    }
    Ok(())
}
