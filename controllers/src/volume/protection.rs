//! Protection finalizers for claims, volumes and VolumeAttributesClasses that are in use, and the
//! controller that creates the claims of generic ephemeral volumes.
//!
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#storage-object-in-use-protection>

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::{BoxFuture, join_all};
use kontiki_api::resources::{
    PERSISTENT_VOLUME_CLAIMS, PERSISTENT_VOLUMES, PODS, ResourceKey, VOLUME_ATTRIBUTES_CLASSES,
};
use kontiki_client::{Error, ListParams, Patch, events::EventType, reflector::ObjectKey};
use serde::Deserialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use crate::{
    context::{BaseContext, context},
    model::{Meta, Pod, Volume as PodVolume},
    pod_control::Owner,
    run::{self, ReconcileResult, ignore_not_found},
    volume::{Claim, Volume, VolumePhase},
};

context!(Context reads claims, pods);
context!(VolumeContext reads volumes);
context!(ClassContext reads attributes_classes, volumes, claims);

const PVC_FINALIZER: &str = "kubernetes.io/pvc-protection";
const PV_FINALIZER: &str = "kubernetes.io/pv-protection";
const VAC_FINALIZER: &str = "kubernetes.io/vac-protection";
/// Maximum number of concurrent claim updates.
const MAX_CONCURRENT_WRITES: usize = 32;
/// Requeue delay for a claim used by a pod that is not in the cache. The informer may never deliver
/// an event for such a pod's deletion.
const REQUEUE_DELAY: Duration = Duration::from_secs(10);

/// An object's desired finalizers; `None` if they need no change.
pub fn desired_finalizers(meta: &Meta, finalizer: &str, in_use: bool) -> Option<Vec<String>> {
    let has_finalizer = meta.has_finalizer(finalizer);
    let mut finalizers = meta.finalizers.clone();
    if !meta.is_terminating() && !has_finalizer {
        finalizers.push(finalizer.to_owned());
        return Some(finalizers);
    }
    (meta.is_terminating() && has_finalizer && !in_use).then(|| {
        finalizers.retain(|name| name != finalizer);
        finalizers
    })
}

/// The pod fields that determine claim usage. Decoding only these keeps a malformed field elsewhere
/// from blocking every claim in the namespace.
#[derive(Default, Deserialize)]
#[serde(default)]
struct ClaimConsumer {
    metadata: Meta,
    spec: ClaimConsumerSpec,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimConsumerSpec {
    node_name: String,
    volumes: Vec<PodVolume>,
}

impl From<ClaimConsumer> for Pod {
    fn from(consumer: ClaimConsumer) -> Self {
        let mut pod = Self { metadata: consumer.metadata, ..Self::default() };
        pod.spec.node_name = consumer.spec.node_name;
        pod.spec.volumes = consumer.spec.volumes.into();
        pod
    }
}

/// Whether a pod that names a claim still needs it.
fn uses_claim(pod: &Pod, claim: &Meta) -> bool {
    let is_shut_down =
        pod.metadata.is_terminating() && pod.metadata.deletion_grace_period_seconds == Some(0);
    let needs_claim = if claim.is_controlled_by(&pod.metadata.uid) {
        // A pod that is shut down does not protect its own ephemeral claim, or foreground deletion
        // of the pod would deadlock.
        !is_shut_down
    } else {
        // Count only explicit PVC references. A recreated pod with an ephemeral volume is waiting
        // for its predecessor's claim to be deleted, and must not block that.
        let mut sources =
            pod.spec.volumes.iter().filter_map(|volume| volume.persistent_volume_claim.as_ref());
        sources.any(|source| source.claim_name == claim.name)
    };
    // An unscheduled pod cannot start with a terminating claim.
    !pod.spec.node_name.is_empty() && needs_claim
}

/// Starts PVC protection. It reconciles a namespace at a time, so that its claims share one pod
/// list request.
pub fn start_claims(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("pvc_protection");
    let needs_sync =
        |claim: &Claim| desired_finalizers(&claim.metadata, PVC_FINALIZER, false).is_some();
    let namespace_key = |namespace: &str| ObjectKey::new(namespace, "");
    let work_queue = Arc::clone(&queue);
    // Check only the new version, or every removed claim would trigger another sync of its
    // namespace.
    context.claims.on_change(move |change| {
        if let Some(claim) = change.new.as_ref().filter(|claim| needs_sync(claim)) {
            work_queue.add(namespace_key(&claim.metadata.namespace));
        }
    });
    let caches = Arc::clone(context);
    let work_queue = Arc::clone(&queue);
    context.pods.on_old_and_new(move |pod| {
        let mut claims =
            pod.pvc_keys().filter_map(|claim| caches.claims.get(&claim.namespace, &claim.name));
        if claims.any(|claim| needs_sync(&claim)) {
            work_queue.add(namespace_key(&pod.metadata.namespace));
        }
    });
    run::controller(context, &queue, "pvc_protection", cancel, reconcile_claims)
}

async fn reconcile_claims(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let mut changes = Vec::new();
    let mut requeue_after = None;
    for claim in context.claims.in_namespace(&key.namespace) {
        let meta = &claim.metadata;
        let in_use = meta.is_terminating()
            && context.pods.with_claim(meta).iter().any(|pod| uses_claim(pod, meta));
        changes.extend(
            desired_finalizers(meta, PVC_FINALIZER, in_use).map(|finalizers| (claim, finalizers)),
        );
    }
    if changes.iter().any(|(claim, _)| claim.metadata.is_terminating()) {
        // Bypass the cache: overlooking a newly scheduled pod would allow its claim, and so its
        // data, to be deleted.
        let pods = context
            .client()
            .list::<ClaimConsumer>(PODS, &key.namespace, &ListParams::default())
            .await?
            .items;
        let pods: Vec<Pod> = pods.into_iter().map(Pod::from).collect();
        let mut consumers: HashMap<ObjectKey, Vec<&Pod>> = HashMap::new();
        pods.iter().for_each(|pod| {
            pod.pvc_keys().for_each(|claim| consumers.entry(claim).or_default().push(pod));
        });
        let change_count = changes.len();
        changes.retain(|(claim, _)| {
            let meta = &claim.metadata;
            !meta.is_terminating()
                || !consumers
                    .get(&meta.key())
                    .is_some_and(|pods| pods.iter().any(|pod| uses_claim(pod, meta)))
        });
        requeue_after = (changes.len() < change_count).then_some(REQUEUE_DELAY);
    }
    let mut result = Ok(requeue_after);
    for batch in changes.chunks(MAX_CONCURRENT_WRITES) {
        let writes = batch.iter().map(|(claim, finalizers)| {
            patch_finalizers(
                &context,
                PERSISTENT_VOLUME_CLAIMS,
                &claim.metadata,
                Some(finalizers.clone()),
            )
        });
        // A failed write does not block the others.
        join_all(writes)
            .await
            .into_iter()
            .filter_map(Result::err)
            .for_each(|error| result = Err(error));
    }
    result
}

/// Starts PV protection.
pub fn start_volumes(
    context: &Arc<VolumeContext>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("pv_protection");
    run::enqueue_changed(&context.volumes, &queue);
    run::controller(context, &queue, "pv_protection", cancel, |context, key| async move {
        let Some(volume) = context.volumes.get("", &key.name) else { return Ok(None) };
        let in_use = volume.phase() == Some(VolumePhase::Bound);
        patch_finalizers(
            &context,
            PERSISTENT_VOLUMES,
            &volume.metadata,
            desired_finalizers(&volume.metadata, PV_FINALIZER, in_use),
        )
        .await
        .map(|()| None)
    })
}

/// Starts VolumeAttributesClass protection.
pub fn start_classes(
    context: &Arc<ClassContext>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("volumeattributesclass_protection");
    run::enqueue_changed(&context.attributes_classes, &queue);
    let work_queue = Arc::clone(&queue);
    context.claims.on_old_and_new(move |claim| {
        claim_attributes_classes(claim).for_each(|class| work_queue.add(ObjectKey::new("", class)));
    });
    let work_queue = Arc::clone(&queue);
    context.volumes.on_old_and_new(move |volume| {
        volume_attributes_class(volume)
            .into_iter()
            .for_each(|class| work_queue.add(ObjectKey::new("", class)));
    });
    run::controller(
        context,
        &queue,
        "volumeattributesclass_protection",
        cancel,
        |context, key| async move {
            let Some(class) = context.attributes_classes.get("", &key.name) else {
                return Ok(None);
            };
            let meta = &class.metadata;
            let in_use = meta.is_terminating()
                && is_class_used(&key.name, &context.claims.list(), &context.volumes.list());
            patch_finalizers(
                &context,
                VOLUME_ATTRIBUTES_CLASSES,
                meta,
                desired_finalizers(meta, VAC_FINALIZER, in_use),
            )
            .await
            .map(|()| None)
        },
    )
}

fn is_class_used(name: &str, claims: &[Arc<Claim>], volumes: &[Arc<Volume>]) -> bool {
    claims.iter().any(|claim| claim_attributes_classes(claim).any(|class| class == name))
        || volumes.iter().any(|volume| volume_attributes_class(volume) == Some(name))
}

/// A claim's requested, current and target VolumeAttributesClasses.
fn claim_attributes_classes(claim: &Claim) -> impl Iterator<Item = &str> {
    let status_classes = [
        "/currentVolumeAttributesClassName",
        "/modifyVolumeStatus/targetVolumeAttributesClassName",
    ];
    let status_classes =
        status_classes.into_iter().filter_map(|pointer| claim.status.pointer(pointer)?.as_str());
    claim
        .spec
        .volume_attributes_class_name
        .as_deref()
        .into_iter()
        .chain(status_classes)
        .filter(|name| !name.is_empty())
}

fn volume_attributes_class(volume: &Volume) -> Option<&str> {
    volume.spec.volume_attributes_class_name.as_deref().filter(|name| !name.is_empty())
}

/// Replaces an object's finalizers. Does nothing if `finalizers` is `None`.
pub async fn patch_finalizers(
    context: &BaseContext,
    key: ResourceKey,
    meta: &Meta,
    finalizers: Option<Vec<String>>,
) -> Result<(), Error> {
    let Some(finalizers) = finalizers else { return Ok(()) };
    let patch = Patch::Merge(json!({
        "metadata": { "resourceVersion": meta.resource_version, "finalizers": finalizers },
    }));
    ignore_not_found(
        context.client().patch::<()>(key, &meta.namespace, &meta.name, None, patch).await,
    )
}

/// Starts the controller that creates PVCs for generic ephemeral volumes.
pub fn start_ephemeral(
    context: &Arc<Context>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("ephemeral_volume");
    let work_queue = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let has_ephemeral_volume =
            |pod: &&Arc<Pod>| pod.spec.volumes.iter().any(|volume| volume.ephemeral.is_some());
        change
            .new
            .iter()
            .filter(has_ephemeral_volume)
            .for_each(|pod| work_queue.add(pod.metadata.key()));
    });
    let caches = Arc::clone(context);
    let work_queue = Arc::clone(&queue);
    // A deleted claim may have to be recreated for its pod, or may have freed a name that a pod
    // needs.
    context.claims.on_change(move |change| {
        if let Some(claim) = change.old.as_ref().filter(|_| change.new.is_none()) {
            caches
                .pods
                .with_claim(&claim.metadata)
                .iter()
                .for_each(|pod| work_queue.add(pod.metadata.key()));
        }
    });
    run::controller(context, &queue, "ephemeral_volume", cancel, reconcile_ephemeral)
}

async fn reconcile_ephemeral(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(pod) =
        context.pods.get(&key.namespace, &key.name).filter(|pod| !pod.metadata.is_terminating())
    else {
        return Ok(None);
    };
    let owner = Owner { key: PODS, meta: &pod.metadata };
    let requested = pod
        .spec
        .volumes
        .iter()
        .filter_map(|volume| Some((volume, &volume.ephemeral.as_ref()?.volume_claim_template)));
    for (volume, template) in requested {
        let name = format!("{}-{}", key.name, volume.name);
        let warn = |cause: String| {
            let message = format!("ephemeral volume {}: {cause}", volume.name);
            context.recorder.for_component("ephemeral_volume").event(
                &owner.reference(),
                EventType::Warning,
                "FailedBinding",
                message,
            );
        };
        if let Some(claim) = context.claims.get(&key.namespace, &name) {
            if !claim.metadata.is_controlled_by(&pod.metadata.uid) {
                warn(format!(
                    "PVC {} was not created for pod {key} (pod is not owner)",
                    claim.metadata.key()
                ));
            }
            continue;
        }
        let body = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {
                "name": name,
                "labels": template["metadata"]["labels"],
                "annotations": template["metadata"]["annotations"],
                "ownerReferences": [owner.controller()],
            },
            "spec": template["spec"],
        });
        match context.client().create::<()>(PERSISTENT_VOLUME_CLAIMS, &key.namespace, &body).await {
            Err(error) if !error.is_already_exists() && !error.is_namespace_terminating() => {
                warn(format!("create PVC {name}: {error}"));
                return Err(error);
            }
            _ => {}
        }
    }
    Ok(None)
}

#[cfg(test)]
mod tests {
    use serde_json::Value;

    use super::*;
    use crate::testing;

    #[test]
    fn finalizer_is_kept_while_object_is_in_use() {
        let mut meta = Meta::default();
        assert_eq!(
            desired_finalizers(&meta, PVC_FINALIZER, false),
            Some(vec![PVC_FINALIZER.to_owned()])
        );
        meta.finalizers = vec!["other".to_owned(), PVC_FINALIZER.to_owned()];
        assert_eq!(desired_finalizers(&meta, PVC_FINALIZER, false), None);
        meta.deletion_timestamp = Some(jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(desired_finalizers(&meta, PVC_FINALIZER, true), None);
        assert_eq!(desired_finalizers(&meta, PVC_FINALIZER, false), Some(vec!["other".to_owned()]));
    }

    #[tokio::test(start_paused = true)]
    async fn claim_stays_protected_for_pod_missing_from_cache() {
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "spec": {},
            "metadata": {
                "name": "c",
                "namespace": "n",
                "finalizers": [PVC_FINALIZER],
                "deletionTimestamp": "2026-01-01T00:00:00Z",
            },
        });
        let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
        let written = async |node: &str| {
            let pod = json!({
                "metadata": {"name": "p", "namespace": "n"},
                "spec": {"nodeName": node, "volumes": volumes},
            });
            let unreadable = json!({
                "metadata": {"name": "q", "namespace": "n"},
                "spec": {"containers": "none"},
            });
            let pods = [(
                "/api/v1/namespaces/n/pods",
                json!({"metadata": {}, "items": [unreadable, pod]}),
            )];
            let claim = [claim.clone()];
            let path = "/api/v1/namespaces/n/persistentvolumeclaims/c";
            testing::count_requests(&[start_claims], claim, pods, Duration::from_secs(1), path)
                .await
        };
        assert_eq!(written("x").await, 0);
        assert_eq!(written("").await, 1);
    }

    #[test]
    fn ephemeral_claim_is_unprotected_once_its_pod_is_shut_down() {
        let pod = |meta: Value, node: &str| {
            let spec = json!({"nodeName": node, "volumes": [{"name": "data", "ephemeral": {}}]});
            serde_json::from_value::<Pod>(json!({"metadata": meta, "spec": spec}))
                .unwrap_or_default()
        };
        let claim = |owner: &str| {
            let owner = json!([{"kind": "Pod", "name": "p", "uid": owner, "controller": true}]);
            serde_json::from_value::<Meta>(json!({"name": "p-data", "ownerReferences": owner}))
                .unwrap_or_default()
        };
        let terminating = |grace: i64| {
            json!({
                "name": "p",
                "uid": "u",
                "deletionTimestamp": "2026-01-01T00:00:00Z",
                "deletionGracePeriodSeconds": grace,
            })
        };
        let cases = [
            (pod(json!({"name": "p", "uid": "u"}), "x"), "u", true),
            (pod(json!({"name": "p", "uid": "u"}), ""), "u", false),
            (pod(terminating(30), "x"), "u", true),
            (pod(terminating(0), "x"), "u", false),
            (pod(json!({"name": "p", "uid": "u"}), "x"), "earlier", false),
        ];
        for (pod, owner, expected) in cases {
            assert_eq!(uses_claim(&pod, &claim(owner)), expected, "{:?} {owner}", pod.metadata);
        }
        let spec = json!({
            "nodeName": "x",
            "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "p-data"}}],
        });
        let guest =
            serde_json::from_value::<Pod>(json!({"metadata": terminating(0), "spec": spec}))
                .unwrap_or_default();
        assert!(
            uses_claim(&guest, &claim("other")),
            "a pod that references another pod's claim by name protects that claim"
        );
    }

    /// A pod with an ephemeral volume, and the claim of an earlier pod with the same name.
    fn recreated_pod() -> [Value; 2] {
        let template = json!({
            "metadata": {"labels": {"a": "b"}, "annotations": {"a": "b"}},
            "spec": {"volumeMode": "Block"},
        });
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "namespace": "n", "uid": "new"},
            "spec": {"volumes": [{"name": "v", "ephemeral": {"volumeClaimTemplate": template}}]},
        });
        let owners = json!([{
            "apiVersion": "v1",
            "kind": "Pod",
            "name": "p",
            "uid": "old",
            "controller": true,
        }]);
        let claim = json!({"apiVersion": "v1", "kind": "PersistentVolumeClaim", "spec": {},
            "metadata": {"name": "p-v", "namespace": "n", "ownerReferences": owners}});
        [pod, claim]
    }

    #[tokio::test(start_paused = true)]
    async fn ephemeral_claim_with_another_owner_records_an_event() {
        let message =
            "ephemeral volume v: PVC n/p-v was not created for pod n/p (pod is not owner)";
        assert!(testing::records_event(&[start_ephemeral], recreated_pod(), message).await);
    }

    #[tokio::test(start_paused = true)]
    async fn recreated_pod_gets_its_claim_after_the_old_one_is_deleted() {
        fn collect(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
            let context = Arc::clone(context);
            Box::pin(async move {
                let options = kontiki_client::DeleteOptions::default();
                assert!(
                    context
                        .client()
                        .delete(PERSISTENT_VOLUME_CLAIMS, "n", "p-v", &options)
                        .await
                        .is_ok()
                );
            })
        }
        const BOTH: &[run::Start<Context>] = &[start_ephemeral, collect];
        let is_owned = |claim: &Value| claim["metadata"]["ownerReferences"][0]["uid"] == "new";
        testing::run_until_object_matches(
            BOTH,
            recreated_pod(),
            [],
            ("v1/persistentvolumeclaims", "n/p-v"),
            is_owned,
        )
        .await;
    }

    #[test]
    fn attributes_class_is_in_use_while_a_claim_or_volume_references_it() {
        let claim =
            |value| vec![Arc::new(serde_json::from_value::<Claim>(value).unwrap_or_default())];
        let volume = |class| {
            vec![Arc::new(
                serde_json::from_value::<Volume>(
                    json!({"spec": {"volumeAttributesClassName": class}}),
                )
                .unwrap_or_default(),
            )]
        };
        let expected = claim(json!({
            "spec": {"volumeAttributesClassName": "fast"},
            "status": {"currentVolumeAttributesClassName": "slow"},
        }));
        assert!(is_class_used("fast", &expected, &[]) && is_class_used("slow", &expected, &[]));
        assert!(is_class_used("fast", &[], &volume("fast")));
        assert!(!is_class_used("fast", &claim(json!({})), &volume("slow")));
    }
}
