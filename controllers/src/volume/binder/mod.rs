//! The PersistentVolume binder: binds claims to volumes and maintains the phases of both.
//!
//! Reads claims, volumes and StorageClasses; writes the binding to both objects and records events
//! for pending claims. <https://kubernetes.io/docs/concepts/storage/persistent-volumes/>

use std::{collections::HashSet, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use kontiki_api::resources::{PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES};
use kontiki_client::{Error, Patch, events::EventType, reflector::ObjectKey};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{
    Claim, ClaimPhase, Volume, VolumePhase,
    binding::{
        BIND_COMPLETED, BOUND_BY_CONTROLLER, ClaimStep, VolumeStep, affects_claim, claim_step,
        volume_step,
    },
};
use crate::{
    conditional_write::write_status,
    context::context,
    model::Pod,
    pod_control::reference,
    run::{self, ReconcileResult, ignore_not_found, wait_for_cache},
};

context!(Context reads claims, volumes, storage_classes, pods);
context!(VolumeContext reads volumes, claims);

/// Annotations that assign a claim to an external provisioner.
pub const PROVISIONER_ANNOTATIONS: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];

/// Requeue delay for a pending claim that may have lost a volume to a concurrent bind.
const REQUEUE_DELAY: Duration = Duration::from_secs(60);

/// Starts the controller that binds claims.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("persistentvolume_binder");
    run::enqueue_changed(&context.claims, &queue);
    let caches = Arc::clone(context);
    let work_queue = Arc::clone(&queue);
    // Enqueue only the claims that this volume could satisfy, because thousands of unrelated claims
    // may be pending.
    context.volumes.on_old_and_new(move |volume| match &volume.spec.claim_ref {
        Some(claim) => work_queue.add(ObjectKey::new(claim.namespace.clone(), claim.name.clone())),
        None => {
            let claims = caches.claims.list();
            let classes = caches.storage_classes.list();
            // Matching on `volumeName` also selects a Lost claim, which is bound again if its
            // volume reappears.
            let is_waiting = |claim: &&Arc<Claim>| {
                claim.spec.volume_name == volume.metadata.name
                    || !claim.metadata.annotations.contains_key(BIND_COMPLETED)
            };
            let waiting = claims
                .iter()
                .filter(is_waiting)
                .filter(|claim| affects_claim(volume, claim, &classes));
            waiting.for_each(|claim| work_queue.add(claim.metadata.key()));
        }
    });
    let caches = Arc::clone(context);
    let work_queue = Arc::clone(&queue);
    context.storage_classes.on_old_and_new(move |class| {
        let claims = caches.claims.list();
        // Also enqueue claims without a class, because the changed class may be their default.
        let is_affected = |claim: &&Arc<Claim>| {
            claim.spec.storage_class_name.as_ref().is_none_or(|name| *name == class.metadata.name)
        };
        let affected = claims.iter().filter(is_affected);
        affected.for_each(|claim| work_queue.add(claim.metadata.key()));
    });
    let caches = Arc::clone(context);
    context.claims.on_change(move |change| {
        if let Some(claim) =
            change.new.as_ref().filter(|claim| requests_expansion(claim, change.old.as_deref()))
        {
            let message = "waiting for an external controller to expand this PVC".to_owned();
            let object = reference(&claim.metadata, PERSISTENT_VOLUME_CLAIMS);
            caches.recorder.for_component("volume_expand").event(
                &object,
                EventType::Normal,
                "ExternalExpanding",
                message,
            );
        }
    });
    let caches = Arc::clone(context);
    let work_queue = Arc::clone(&queue);
    // A `WaitForFirstConsumer` claim gets an event that names its unscheduled pods.
    context.pods.on_change(move |change| {
        let is_waiting = |claim: &ObjectKey| {
            caches
                .claims
                .get(&claim.namespace, &claim.name)
                .is_some_and(|claim| claim.spec.volume_name.is_empty())
        };
        let new_unscheduled =
            change.new.iter().filter(|pod| change.old.is_none() && pod.spec.node_name.is_empty());
        new_unscheduled
            .flat_map(|pod| pod.pvc_keys())
            .filter(is_waiting)
            .for_each(|claim| work_queue.add(claim));
    });
    let context = Arc::clone(context);
    let reserved = Arc::<ReservedVolumes>::default();
    Box::pin(async move {
        run::run(queue, "persistentvolume_binder", cancel, move |key| {
            reconcile_claim(Arc::clone(&context), Arc::clone(&reserved), key)
        })
        .await;
    })
}

/// Names of the volumes whose binding is in flight and not in the cache yet.
type ReservedVolumes = Mutex<HashSet<String>>;

/// Reserves a volume for a claim until the cache reflects the binding.
struct Reservation<'a> {
    reserved: &'a ReservedVolumes,
    volume: String,
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.reserved.lock().remove(&self.volume);
    }
}

struct Decision<'a> {
    step: ClaimStep,
    /// Must be kept until the step is done.
    _reservation: Option<Reservation<'a>>,
    /// Whether any volume was skipped because it is reserved for another claim.
    skipped_reserved: bool,
}

/// Chooses a claim's next step and reserves the volume to bind. Without the reservation, concurrent
/// claims would all choose the same volume.
fn decide<'a>(context: &Context, claim: &Claim, reserved: &'a ReservedVolumes) -> Decision<'a> {
    let mut reserved_names = reserved.lock();
    let is_free = |volume: &Arc<Volume>| {
        let name = &volume.metadata.name;
        volume.spec.claim_ref.is_some()
            || *name == claim.spec.volume_name
            || !reserved_names.contains(name)
    };
    let (volumes, skipped): (Vec<_>, Vec<_>) =
        context.volumes.list().into_iter().partition(is_free);
    let step = claim_step(claim, &volumes, &context.storage_classes.list());
    let reservation = match &step {
        ClaimStep::Bind(name) if reserved_names.insert(name.clone()) => {
            Some(Reservation { reserved, volume: name.clone() })
        }
        _ => None,
    };
    Decision { step, _reservation: reservation, skipped_reserved: !skipped.is_empty() }
}

/// Starts the controller that maintains PV phases.
pub fn start_volumes(
    context: &Arc<VolumeContext>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("persistentvolume_phase");
    run::enqueue_changed(&context.volumes, &queue);
    let caches = Arc::clone(context);
    let work_queue = Arc::clone(&queue);
    context.claims.on_old_and_new(move |claim| {
        let meta = &claim.metadata;
        if !claim.spec.volume_name.is_empty() {
            work_queue.add(ObjectKey::new("", claim.spec.volume_name.clone()));
        }
        caches
            .volumes
            .for_claim(meta)
            .iter()
            .for_each(|volume| work_queue.add(volume.metadata.key()));
    });
    run::controller(context, &queue, "persistentvolume_phase", cancel, reconcile_volume)
}

/// Whether a bound claim's request has just grown beyond its capacity. The driver's external
/// resizer expands the volume.
fn requests_expansion(claim: &Claim, before: Option<&Claim>) -> bool {
    let requested = claim.requested_storage();
    let has_grown = before.is_none_or(|before| requested > before.requested_storage());
    claim.is_bound() && has_grown && requested > claim.capacity()
}

async fn reconcile_claim(
    context: Arc<Context>,
    reserved: Arc<ReservedVolumes>,
    key: ObjectKey,
) -> ReconcileResult {
    let Some(claim) = context.claims.get(&key.namespace, &key.name) else { return Ok(None) };
    let Decision { step, _reservation, skipped_reserved } = decide(&context, &claim, &reserved);
    // A volume that was reserved for another claim may become free again.
    let is_waiting =
        matches!(step, ClaimStep::Pending(..) | ClaimStep::Warn(..) | ClaimStep::Provision(_));
    let requeue_after = (is_waiting && skipped_reserved).then_some(REQUEUE_DELAY);
    let record_event = |type_, reason: &str, message: String| {
        context.recorder.for_component("persistentvolume-controller").event(
            &reference(&claim.metadata, PERSISTENT_VOLUME_CLAIMS),
            type_,
            reason,
            message,
        );
    };
    match step {
        ClaimStep::Wait => write_unbound_status(&context, &claim, ClaimPhase::Pending).await?,
        ClaimStep::Bind(name) => {
            if let Some(volume) = context.volumes.get("", &name) {
                bind(&context, &claim, &volume).await?;
            }
        }
        ClaimStep::Pending(reason, message) => {
            write_unbound_status(&context, &claim, ClaimPhase::Pending).await?;
            match unscheduled_pods_message(&context.pods.with_claim(&claim.metadata))
                .filter(|_| reason == "WaitForFirstConsumer")
            {
                Some(message) => record_event(EventType::Normal, "WaitForPodScheduled", message),
                None => record_event(EventType::Normal, reason, message),
            }
        }
        ClaimStep::Warn(reason, message) => {
            write_unbound_status(&context, &claim, ClaimPhase::Pending).await?;
            record_event(EventType::Warning, reason, message);
        }
        ClaimStep::AssignDefaultClass(class) => {
            let meta = json!({
                "uid": claim.metadata.uid,
                "resourceVersion": claim.metadata.resource_version,
            });
            let patch =
                Patch::Merge(json!({ "metadata": meta, "spec": { "storageClassName": class } }));
            let written = context.client().patch::<()>(
                PERSISTENT_VOLUME_CLAIMS,
                &key.namespace,
                &key.name,
                None,
                patch,
            );
            ignore_not_found(written.await)?;
        }
        ClaimStep::Provision(provisioner) => {
            write_unbound_status(&context, &claim, ClaimPhase::Pending).await?;
            let is_annotated = PROVISIONER_ANNOTATIONS
                .iter()
                .all(|name| claim.metadata.annotation(name) == provisioner);
            if !is_annotated {
                let annotations: Value = PROVISIONER_ANNOTATIONS
                    .iter()
                    .map(|name| ((*name).to_owned(), json!(provisioner)))
                    .collect::<serde_json::Map<_, _>>()
                    .into();
                let patch = Patch::Merge(json!({
                    "metadata": { "uid": claim.metadata.uid, "annotations": annotations },
                }));
                ignore_not_found(
                    context
                        .client()
                        .patch::<()>(
                            PERSISTENT_VOLUME_CLAIMS,
                            &key.namespace,
                            &key.name,
                            None,
                            patch,
                        )
                        .await
                        .map(drop),
                )?;
            }
            let message = format!(
                "Waiting for a volume to be created either by the external provisioner \
                 '{provisioner}' or manually by the system administrator. If volume creation is \
                 delayed, please verify that the provisioner is running and correctly registered."
            );
            record_event(EventType::Normal, "ExternalProvisioning", message);
        }
        ClaimStep::Lost(reason, message) => {
            if claim.phase() != Some(ClaimPhase::Lost) {
                write_unbound_status(&context, &claim, ClaimPhase::Lost).await?;
                record_event(EventType::Warning, reason, message.to_owned());
            }
        }
    }
    Ok(requeue_after)
}

/// An event message that names the claim's unscheduled pods; `None` if there are none.
fn unscheduled_pods_message(pods: &[Arc<Pod>]) -> Option<String> {
    let is_waiting = |pod: &&Arc<Pod>| {
        pod.spec.node_name.is_empty() && !pod.is_terminal() && !pod.metadata.is_terminating()
    };
    let mut names: Vec<&str> =
        pods.iter().filter(is_waiting).map(|pod| pod.metadata.name.as_str()).collect();
    names.sort_unstable();
    let pods = if names.len() == 1 { "pod" } else { "pods" };
    (!names.is_empty()).then(|| format!("waiting for {pods} {} to be scheduled", names.join(",")))
}

/// Sets a claim's phase and clears the status fields that come from a bound volume.
async fn write_unbound_status(
    context: &Context,
    claim: &Claim,
    phase: ClaimPhase,
) -> Result<(), Error> {
    let status = json!({
        "phase": phase,
        "accessModes": null,
        "capacity": null,
        "currentVolumeAttributesClassName": null,
    });
    write_status(context, PERSISTENT_VOLUME_CLAIMS, &claim.metadata, &claim.status, &status).await
}

/// Writes the binding to the volume before the claim, so that two claims never get the same volume.
async fn bind(context: &Context, claim: &Claim, volume: &Volume) -> Result<(), Error> {
    let client = context.client();
    let meta = &claim.metadata;
    let name = &volume.metadata.name;
    let current_ref = volume.spec.claim_ref.as_ref();
    if current_ref.is_none_or(|current_ref| current_ref.uid != meta.uid) {
        let claim_ref = json!({
            "kind": "PersistentVolumeClaim",
            "apiVersion": "v1",
            "namespace": meta.namespace,
            "name": meta.name,
            "uid": meta.uid,
            "resourceVersion": meta.resource_version,
        });
        let mut patch = json!({
            "metadata": { "resourceVersion": volume.metadata.resource_version },
            "spec": { "claimRef": claim_ref },
        });
        if current_ref.is_none() {
            patch["metadata"]["annotations"] = json!({ BOUND_BY_CONTROLLER: "yes" });
        }
        let bound: Volume =
            client.patch(PERSISTENT_VOLUMES, "", name, None, Patch::Merge(patch)).await?;
        let version = bound.metadata.resource_version;
        let is_cached = |cached: &Volume| {
            cached.metadata.resource_version == version
                || cached
                    .spec
                    .claim_ref
                    .as_ref()
                    .is_some_and(|current_ref| current_ref.uid == meta.uid)
        };
        wait_for_cache(|| context.volumes.get("", name).is_none_or(|cached| is_cached(&cached)))
            .await;
    }
    let mut updated = claim.clone();
    if claim.spec.volume_name != *name || !meta.annotations.contains_key(BIND_COMPLETED) {
        let mut patch = json!({
            "metadata": {
                "resourceVersion": meta.resource_version,
                "annotations": { BIND_COMPLETED: "yes" },
            },
            "spec": { "volumeName": name },
        });
        if claim.spec.volume_name.is_empty() {
            patch["metadata"]["annotations"][BOUND_BY_CONTROLLER] = json!("yes");
        }
        updated = client
            .patch(PERSISTENT_VOLUME_CLAIMS, &meta.namespace, &meta.name, None, Patch::Merge(patch))
            .await?;
    }
    let mut status = json!({ "phase": ClaimPhase::Bound, "accessModes": volume.spec.access_modes });
    if !updated.is_bound() {
        status["capacity"] = volume.spec.capacity.clone();
    }
    // After binding, the external resizer maintains this field.
    if updated.phase() == Some(ClaimPhase::Pending) {
        status["currentVolumeAttributesClassName"] =
            json!(volume.spec.volume_attributes_class_name);
    }
    write_status(context, PERSISTENT_VOLUME_CLAIMS, &updated.metadata, &updated.status, &status)
        .await
}

async fn reconcile_volume(context: Arc<VolumeContext>, key: ObjectKey) -> ReconcileResult {
    let Some(volume) = context.volumes.get("", &key.name) else { return Ok(None) };
    let claim = match &volume.spec.claim_ref {
        // The claim cache may be ahead of or behind the volume cache, so confirm a missing claim
        // with a GET.
        Some(claim_ref) if !claim_ref.uid.is_empty() => {
            match context.claims.get(&claim_ref.namespace, &claim_ref.name) {
                Some(claim) if claim.metadata.uid == claim_ref.uid => Some(claim),
                _ => match context
                    .client()
                    .get::<Claim>(PERSISTENT_VOLUME_CLAIMS, &claim_ref.namespace, &claim_ref.name)
                    .await
                {
                    Ok(claim) => Some(Arc::new(claim)),
                    Err(error) => ignore_not_found(Err(error)).map(|()| None)?,
                },
            }
        }
        _ => None,
    };
    match volume_step(&volume, claim.as_deref()) {
        VolumeStep::Keep => {}
        VolumeStep::SetPhase(phase) => {
            let status = json!({ "phase": phase, "message": null, "reason": null });
            write_status(&context, PERSISTENT_VOLUMES, &volume.metadata, &volume.status, &status)
                .await?;
        }
        VolumeStep::Fail { reason, message } => {
            let status =
                json!({ "phase": VolumePhase::Failed, "message": message, "reason": reason });
            write_status(&context, PERSISTENT_VOLUMES, &volume.metadata, &volume.status, &status)
                .await?;
            context.recorder.for_component("persistentvolume-controller").event(
                &reference(&volume.metadata, PERSISTENT_VOLUMES),
                EventType::Warning,
                reason,
                message,
            );
        }
        VolumeStep::Unbind => {
            // A volume that the user pre-bound stays reserved for the claim.
            let is_pre_bound = !volume.metadata.annotations.contains_key(BOUND_BY_CONTROLLER);
            let patch = json!({
                "metadata": {
                    "resourceVersion": volume.metadata.resource_version,
                    "annotations": { BOUND_BY_CONTROLLER: null },
                },
                "spec": {
                    "claimRef": if is_pre_bound { json!({ "uid": null }) } else { Value::Null },
                },
            });
            ignore_not_found(
                context
                    .client()
                    .patch::<()>(PERSISTENT_VOLUMES, "", &key.name, None, Patch::Merge(patch))
                    .await,
            )?;
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests;
