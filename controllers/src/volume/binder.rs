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
    Claim, Volume,
    binding::{
        BIND_COMPLETED, BOUND_BY_CONTROLLER, ClaimStep, VolumeStep, affects_claim, claim_step,
        quantity, volume_step,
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
pub const PROVISIONER: [&str; 2] =
    ["volume.kubernetes.io/storage-provisioner", "volume.beta.kubernetes.io/storage-provisioner"];

/// Requeue delay for a pending claim that may have lost a volume to a concurrent bind.
const REQUEUE_DELAY: Duration = Duration::from_secs(60);

/// Starts the controller that binds claims.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("persistentvolume_binder");
    run::enqueue_changed(&context.claims, &queue);
    let all = Arc::clone(context);
    let add = Arc::clone(&queue);
    // Enqueue only the claims that this volume could satisfy, because thousands of unrelated claims
    // may be pending.
    context.volumes.on_old_and_new(move |volume| match &volume.spec.claim_ref {
        Some(claim) => add.add(ObjectKey::new(claim.namespace.clone(), claim.name.clone())),
        None => {
            let claims = all.claims.list();
            let classes = all.storage_classes.list();
            // Matching on `volumeName` also selects a Lost claim, which is bound again if its
            // volume reappears.
            let waits = |claim: &&Arc<Claim>| {
                claim.spec.volume_name == volume.metadata.name
                    || !claim.metadata.annotations.contains_key(BIND_COMPLETED)
            };
            let waiting =
                claims.iter().filter(waits).filter(|claim| affects_claim(volume, claim, &classes));
            waiting.for_each(|claim| add.add(claim.metadata.key()));
        }
    });
    let all = Arc::clone(context);
    let add = Arc::clone(&queue);
    context.storage_classes.on_old_and_new(move |class| {
        let claims = all.claims.list();
        // Also enqueue claims without a class, because the changed class may be their default.
        let concerns = |claim: &&Arc<Claim>| {
            claim.spec.storage_class_name.as_ref().is_none_or(|name| *name == class.metadata.name)
        };
        let concerned = claims.iter().filter(concerns);
        concerned.for_each(|claim| add.add(claim.metadata.key()));
    });
    let all = Arc::clone(context);
    context.claims.on_change(move |change| {
        if let Some(claim) =
            change.new.as_ref().filter(|claim| requests_expansion(claim, change.old.as_deref()))
        {
            let words = "waiting for an external controller to expand this PVC".to_owned();
            let object = reference(&claim.metadata, PERSISTENT_VOLUME_CLAIMS);
            all.recorder.by("volume_expand").event(
                &object,
                EventType::Normal,
                "ExternalExpanding",
                words,
            );
        }
    });
    let all = Arc::clone(context);
    let add = Arc::clone(&queue);
    // A `WaitForFirstConsumer` claim gets an event that names its unscheduled pods.
    context.pods.on_change(move |change| {
        let waits = |claim: &ObjectKey| {
            all.claims
                .get(&claim.namespace, &claim.name)
                .is_some_and(|claim| claim.spec.volume_name.is_empty())
        };
        let first =
            change.new.iter().filter(|pod| change.old.is_none() && pod.spec.node_name.is_empty());
        first.flat_map(|pod| pod.pvc_keys()).filter(waits).for_each(|claim| add.add(claim));
    });
    let context = Arc::clone(context);
    let taken = Arc::<Taken>::default();
    Box::pin(async move {
        run::run(queue, "persistentvolume_binder", cancel, move |key| {
            reconcile_claim(Arc::clone(&context), Arc::clone(&taken), key)
        })
        .await;
    })
}

/// Names of the volumes whose binding is in flight and not in the cache yet.
type Taken = Mutex<HashSet<String>>;

/// Reserves a volume for a claim until the cache reflects the binding.
struct Hold<'a> {
    taken: &'a Taken,
    volume: String,
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.taken.lock().remove(&self.volume);
    }
}

/// Chooses a claim's next step and reserves the volume to bind. Without the reservation, concurrent
/// claims would all choose the same volume. Also returns whether any volume was skipped as
/// reserved.
fn decide<'a>(
    context: &Context,
    claim: &Claim,
    taken: &'a Taken,
) -> (ClaimStep, Option<Hold<'a>>, bool) {
    let mut held = taken.lock();
    let is_free = |volume: &Arc<Volume>| {
        let name = &volume.metadata.name;
        volume.spec.claim_ref.is_some() || *name == claim.spec.volume_name || !held.contains(name)
    };
    let (volumes, of_others): (Vec<_>, Vec<_>) =
        context.volumes.list().into_iter().partition(is_free);
    let step = claim_step(claim, &volumes, &context.storage_classes.list());
    let hold = match &step {
        ClaimStep::Bind(name) if held.insert(name.clone()) => {
            Some(Hold { taken, volume: name.clone() })
        }
        _ => None,
    };
    (step, hold, !of_others.is_empty())
}

/// Starts the controller that maintains PV phases.
pub fn start_volumes(
    context: &Arc<VolumeContext>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("persistentvolume_phase");
    run::enqueue_changed(&context.volumes, &queue);
    let all = Arc::clone(context);
    let add = Arc::clone(&queue);
    context.claims.on_old_and_new(move |claim| {
        let meta = &claim.metadata;
        if !claim.spec.volume_name.is_empty() {
            add.add(ObjectKey::new("", claim.spec.volume_name.clone()));
        }
        all.volumes.for_claim(meta).iter().for_each(|volume| add.add(volume.metadata.key()));
    });
    run::controller(context, &queue, "persistentvolume_phase", cancel, reconcile_volume)
}

/// Whether a bound claim's request has just grown beyond its capacity. The driver's external
/// resizer expands the volume.
fn requests_expansion(claim: &Claim, before: Option<&Claim>) -> bool {
    let requested = |claim: &Claim| quantity(&claim.spec.resources["requests"]);
    let has_grown = before.is_none_or(|before| requested(claim) > requested(before));
    claim.status["phase"] == "Bound"
        && has_grown
        && requested(claim) > quantity(&claim.status["capacity"])
}

async fn reconcile_claim(
    context: Arc<Context>,
    taken: Arc<Taken>,
    key: ObjectKey,
) -> ReconcileResult {
    let Some(claim) = context.claims.get(&key.namespace, &key.name) else { return Ok(None) };
    let (step, _hold, others_hold) = decide(&context, &claim, &taken);
    // A volume that was reserved for another claim may become free again.
    let waits =
        matches!(step, ClaimStep::Pending(..) | ClaimStep::Warn(..) | ClaimStep::Provision(_));
    let again = (waits && others_hold).then_some(REQUEUE_DELAY);
    let tell = |type_, reason: &str, message: String| {
        context.recorder.by("persistentvolume-controller").event(
            &reference(&claim.metadata, PERSISTENT_VOLUME_CLAIMS),
            type_,
            reason,
            message,
        );
    };
    match step {
        ClaimStep::Wait => unbound(&context, &claim, "Pending").await?,
        ClaimStep::Bind(name) => {
            if let Some(volume) = context.volumes.get("", &name) {
                bind(&context, &claim, &volume).await?;
            }
        }
        ClaimStep::Pending(reason, message) => {
            unbound(&context, &claim, "Pending").await?;
            match waiting_for(&context.pods.with_claim(&claim.metadata))
                .filter(|_| reason == "WaitForFirstConsumer")
            {
                Some(message) => tell(EventType::Normal, "WaitForPodScheduled", message),
                None => tell(EventType::Normal, reason, message),
            }
        }
        ClaimStep::Warn(reason, message) => {
            unbound(&context, &claim, "Pending").await?;
            tell(EventType::Warning, reason, message);
        }
        ClaimStep::Classify(class) => {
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
            unbound(&context, &claim, "Pending").await?;
            let known =
                PROVISIONER.iter().all(|name| claim.metadata.annotation(name) == provisioner);
            if !known {
                let annotations: Value = PROVISIONER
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
            tell(EventType::Normal, "ExternalProvisioning", message);
        }
        ClaimStep::Lost(reason, message) => {
            if claim.status["phase"] != "Lost" {
                unbound(&context, &claim, "Lost").await?;
                tell(EventType::Warning, reason, message.to_owned());
            }
        }
    }
    Ok(again)
}

/// An event message that names the claim's unscheduled pods; `None` if there are none.
fn waiting_for(pods: &[Arc<Pod>]) -> Option<String> {
    let waits = |pod: &&Arc<Pod>| {
        pod.spec.node_name.is_empty() && !pod.is_terminal() && !pod.metadata.is_terminating()
    };
    let mut names: Vec<&str> =
        pods.iter().filter(waits).map(|pod| pod.metadata.name.as_str()).collect();
    names.sort_unstable();
    let pods = if names.len() == 1 { "pod" } else { "pods" };
    (!names.is_empty()).then(|| format!("waiting for {pods} {} to be scheduled", names.join(",")))
}

/// Sets a claim's phase and clears the status fields that come from a bound volume.
async fn unbound(context: &Context, claim: &Claim, phase: &str) -> Result<(), Error> {
    let want = json!({
        "phase": phase,
        "accessModes": null,
        "capacity": null,
        "currentVolumeAttributesClassName": null,
    });
    write_status(context, PERSISTENT_VOLUME_CLAIMS, &claim.metadata, &claim.status, &want).await
}

/// Writes the binding to the volume before the claim, so that two claims never get the same volume.
async fn bind(context: &Context, claim: &Claim, volume: &Volume) -> Result<(), Error> {
    let client = context.client();
    let meta = &claim.metadata;
    let name = &volume.metadata.name;
    let held = volume.spec.claim_ref.as_ref();
    if held.is_none_or(|held| held.uid != meta.uid) {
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
        if held.is_none() {
            patch["metadata"]["annotations"] = json!({ BOUND_BY_CONTROLLER: "yes" });
        }
        let bound: Volume =
            client.patch(PERSISTENT_VOLUMES, "", name, None, Patch::Merge(patch)).await?;
        let version = bound.metadata.resource_version;
        let shown = |now: &Volume| {
            now.metadata.resource_version == version
                || now.spec.claim_ref.as_ref().is_some_and(|held| held.uid == meta.uid)
        };
        wait_for_cache(|| context.volumes.get("", name).is_none_or(|now| shown(&now))).await;
    }
    let mut fresh = claim.clone();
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
        fresh = client
            .patch(PERSISTENT_VOLUME_CLAIMS, &meta.namespace, &meta.name, None, Patch::Merge(patch))
            .await?;
    }
    let mut want = json!({ "phase": "Bound", "accessModes": volume.spec.access_modes });
    if fresh.status["phase"] != "Bound" {
        want["capacity"] = volume.spec.capacity.clone();
    }
    // After binding, the external resizer maintains this field.
    if fresh.status["phase"] == "Pending" {
        want["currentVolumeAttributesClassName"] = json!(volume.spec.volume_attributes_class_name);
    }
    write_status(context, PERSISTENT_VOLUME_CLAIMS, &fresh.metadata, &fresh.status, &want).await
}

async fn reconcile_volume(context: Arc<VolumeContext>, key: ObjectKey) -> ReconcileResult {
    let Some(volume) = context.volumes.get("", &key.name) else { return Ok(None) };
    let claim = match &volume.spec.claim_ref {
        // The claim cache may be ahead of or behind the volume cache, so confirm a missing claim
        // with a GET.
        Some(held) if !held.uid.is_empty() => match context.claims.get(&held.namespace, &held.name)
        {
            Some(claim) if claim.metadata.uid == held.uid => Some(claim),
            _ => match context
                .client()
                .get::<Claim>(PERSISTENT_VOLUME_CLAIMS, &held.namespace, &held.name)
                .await
            {
                Ok(claim) => Some(Arc::new(claim)),
                Err(error) => ignore_not_found(Err(error)).map(|()| None)?,
            },
        },
        _ => None,
    };
    match volume_step(&volume, claim.as_deref()) {
        VolumeStep::Keep => {}
        VolumeStep::Phase(phase, why) => {
            let message = why.as_ref().map(|(_, message)| message.clone());
            let want = json!({
                "phase": phase,
                "message": message,
                "reason": why.as_ref().map(|(reason, _)| *reason),
            });
            write_status(&context, PERSISTENT_VOLUMES, &volume.metadata, &volume.status, &want)
                .await?;
            if let Some((reason, message)) = why {
                context.recorder.by("persistentvolume-controller").event(
                    &reference(&volume.metadata, PERSISTENT_VOLUMES),
                    EventType::Warning,
                    reason,
                    message,
                );
            }
        }
        VolumeStep::Unbind => {
            // A volume that the user pre-bound stays reserved for the claim.
            let by_hand = !volume.metadata.annotations.contains_key(BOUND_BY_CONTROLLER);
            let patch = json!({
                "metadata": {
                    "resourceVersion": volume.metadata.resource_version,
                    "annotations": { BOUND_BY_CONTROLLER: null },
                },
                "spec": { "claimRef": if by_hand { json!({ "uid": null }) } else { Value::Null } },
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
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn claim_without_class_gets_default_class_and_provisioner() {
        let class = json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "StorageClass",
            "provisioner": "example.com/disk",
            "metadata": {
                "name": "fast",
                "annotations": {"storageclass.kubernetes.io/is-default-class": "true"},
            },
        });
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "c", "namespace": "n"},
            "spec": {},
        });
        let is_provided_for = |claim: &Value| {
            claim["spec"]["storageClassName"] == "fast"
                && claim["metadata"]["annotations"][PROVISIONER[0]] == "example.com/disk"
        };
        let claims = ("v1/persistentvolumeclaims", "n/c");
        testing::run_until_object_matches(&[start], [claim, class], [], claims, is_provided_for)
            .await;
    }

    #[tokio::test(start_paused = true)]
    async fn bound_claim_reports_volume_attributes_class() {
        let volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": "v"},
            "status": {"phase": "Available"},
            "spec": {
                "capacity": {"storage": "1Gi"},
                "accessModes": ["ReadWriteOnce"],
                "volumeAttributesClassName": "gold",
            },
        });
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "c", "namespace": "n"},
            "spec": {"storageClassName": "", "volumeAttributesClassName": "gold"},
            "status": {"phase": "Pending"},
        });
        let says = |claim: &Value| {
            claim["status"]["phase"] == "Bound"
                && claim["status"]["currentVolumeAttributesClassName"] == "gold"
        };
        testing::run_until_object_matches(
            &[start],
            [claim, volume],
            [],
            ("v1/persistentvolumeclaims", "n/c"),
            says,
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn concurrent_claims_bind_to_different_volumes() {
        let spec = json!({"accessModes": ["ReadWriteOnce"], "capacity": {"storage": "1Gi"}});
        let volume = |name: &str| {
            json!({
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": name},
                "status": {"phase": "Available"},
                "spec": spec,
            })
        };
        let claim = |name: &str| {
            json!({
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "metadata": {"name": name, "namespace": "n"},
                "spec": {"storageClassName": ""},
            })
        };
        let objects = [volume("first"), volume("second"), claim("a"), claim("b")];
        let is_taken = |volume: &Value| volume["spec"]["claimRef"].is_object();
        testing::run_until_object_matches(
            &[start],
            objects,
            [],
            ("v1/persistentvolumes", "/second"),
            is_taken,
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn lost_claim_is_rebound_when_its_volume_is_recreated() {
        fn restore(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
            let context = Arc::clone(context);
            Box::pin(async move {
                wait_for_cache(|| {
                    context
                        .claims
                        .get("n", "c")
                        .is_some_and(|claim| claim.status["phase"] == "Lost")
                })
                .await;
                let volume = json!({
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": "v"},
                    "spec": {"capacity": {"storage": "1Gi"}, "accessModes": ["ReadWriteOnce"]},
                });
                assert!(
                    context.client().create::<Value>(PERSISTENT_VOLUMES, "", &volume).await.is_ok()
                );
            })
        }
        const BOTH: &[run::Start<Context>] = &[start, restore];
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "spec": {"volumeName": "v"},
            "metadata": {"name": "c", "namespace": "n", "annotations": {BIND_COMPLETED: "yes"}},
        });
        let is_bound = |claim: &Value| claim["status"]["phase"] == "Bound";
        testing::run_until_object_matches(
            BOTH,
            [claim],
            [],
            ("v1/persistentvolumeclaims", "n/c"),
            is_bound,
        )
        .await;
    }

    #[tokio::test(start_paused = true)]
    async fn pre_bound_volume_stays_reserved_when_claim_binds_elsewhere() {
        let held = json!({"namespace": "n", "name": "c", "uid": "u"});
        let volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": "v"},
            "spec": {"claimRef": held},
        });
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "c", "namespace": "n", "uid": "u"},
            "spec": {"volumeName": "w"},
        });
        let is_kept = |volume: &Value| {
            volume["spec"]["claimRef"] == json!({"namespace": "n", "name": "c"})
                && volume["status"]["phase"] == "Available"
        };
        testing::run_until_object_matches(
            &[start_volumes],
            [claim, volume],
            [],
            ("v1/persistentvolumes", "/v"),
            is_kept,
        )
        .await;
    }

    #[test]
    fn expansion_is_detected_only_when_request_grows_beyond_capacity() {
        let claim = |requested: &str, has: &str| {
            let claim = json!({
                "spec": {"resources": {"requests": {"storage": requested}}},
                "status": {"phase": "Bound", "capacity": {"storage": has}},
            });
            serde_json::from_value::<Claim>(claim).unwrap_or_default()
        };
        assert!(requests_expansion(&claim("2Gi", "1Gi"), Some(&claim("1Gi", "1Gi"))));
        assert!(
            !requests_expansion(&claim("2Gi", "1Gi"), Some(&claim("2Gi", "1Gi"))),
            "an unchanged request is not reported again"
        );
        assert!(!requests_expansion(&claim("1Gi", "2Gi"), None));
    }

    #[test]
    fn waiting_message_names_unscheduled_pods() {
        let pod = |name: &str, node: &str| -> Arc<Pod> {
            let pod = json!({"metadata": {"name": name}, "spec": {"nodeName": node}});
            Arc::new(serde_json::from_value(pod).unwrap_or_default())
        };
        assert_eq!(waiting_for(&[pod("there", "x")]), None);
        assert_eq!(
            waiting_for(&[pod("a", "")]).as_deref(),
            Some("waiting for pod a to be scheduled")
        );
        assert_eq!(
            waiting_for(&[pod("b", ""), pod("a", "")]).as_deref(),
            Some("waiting for pods a,b to be scheduled")
        );
    }
}
