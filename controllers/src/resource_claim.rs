//! The ResourceClaim controllers: create claims for pods from templates, and deallocate a claim
//! when its last pod has finished.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use std::{collections::BTreeSet, sync::Arc};

use futures::future::BoxFuture;
use kontiki_api::{
    resources::{PODS, RESOURCE_CLAIM_TEMPLATES, RESOURCE_CLAIMS},
    taint::Toleration,
};
use kontiki_client::{DeleteOptions, Error, Patch, events::EventType, reflector::ObjectKey};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    indexers::owned,
    model::{Meta, PartialObjectMetadata, Pod},
    pod_control::Owner,
    run::{self, ReconcileResult, ignore_not_found, wait_for_cache},
};

context!(Context reads resource_claims, pods);

/// Protects an allocated claim from deletion.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Annotation on a generated claim that names its entry in the pod's `spec.resourceClaims`.
const POD_CLAIM_NAME_ANNOTATION: &str = "resource.kubernetes.io/pod-claim-name";
/// Maximum length of the `generateName` prefix, to which five random characters are appended.
const NAME_MAX: usize = 57;

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ResourceClaim {
    pub metadata: Meta,
    pub status: ClaimStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimStatus {
    /// `None` until devices are allocated.
    pub allocation: Option<Allocation>,
    /// The consumers that may use the devices.
    reserved_for: Vec<Consumer>,
}

/// The API's `AllocationResult`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Allocation {
    pub devices: DeviceAllocation,
}

/// The API's `DeviceAllocationResult`.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct DeviceAllocation {
    pub results: Vec<AllocatedDevice>,
}

/// A device allocated to a claim.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct AllocatedDevice {
    pub driver: String,
    pub pool: String,
    /// The device's name within its pool.
    pub device: String,
    /// Tolerations for device taints.
    pub tolerations: Vec<Toleration>,
}

impl ResourceClaim {
    pub fn devices(&self) -> impl Iterator<Item = &AllocatedDevice> {
        self.status.allocation.iter().flat_map(|allocation| &allocation.devices.results)
    }

    /// Names and UIDs of the pods that the claim is reserved for.
    pub fn pods(&self) -> impl Iterator<Item = (&str, &str)> {
        let pods =
            self.status.reserved_for.iter().filter(|consumer| consumer.resource == PODS.plural);
        pods.map(|consumer| (consumer.name.as_str(), consumer.uid.as_str()))
    }
}

/// An entry of `status.reservedFor`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Consumer {
    #[serde(skip_serializing_if = "String::is_empty")]
    api_group: String,
    resource: String,
    name: String,
    uid: String,
}

crate::model::objects!(ResourceClaim);

/// The changes to apply to a claim.
#[derive(Debug, Default, PartialEq, Eq)]
struct ClaimPlan {
    /// The new `reservedFor`, if it changes.
    consumers: Option<Vec<Consumer>>,
    /// Whether to clear the allocation.
    should_deallocate: bool,
    /// Whether to remove the finalizer.
    should_remove_finalizer: bool,
    /// Whether to delete the claim, because the pod that it was generated for has finished.
    should_delete: bool,
}

/// Whether a pod has terminated, or was deleted before being scheduled.
fn is_pod_done(pod: &Pod) -> bool {
    pod.is_terminal() || (pod.metadata.is_terminating() && pod.spec.node_name.is_empty())
}

/// Plans the changes to a claim. `done_pods` holds the UIDs of finished pods.
fn plan_claim(claim: &ResourceClaim, done_pods: &BTreeSet<String>) -> ClaimPlan {
    let meta = &claim.metadata;
    let status = &claim.status;
    let consumers: Vec<Consumer> = status
        .reserved_for
        .iter()
        .filter(|consumer| consumer.resource != PODS.plural || !done_pods.contains(&consumer.uid))
        .cloned()
        .collect();
    let consumers_changed = consumers.len() < status.reserved_for.len();
    let is_unused = consumers.is_empty();
    let is_released =
        meta.has_finalizer(FINALIZER) && is_unused && (consumers_changed || meta.is_terminating());
    let owner_pod = meta.controller().filter(|owner| owner.kind == PODS.kind);
    ClaimPlan {
        consumers: consumers_changed.then_some(consumers),
        should_deallocate: is_released && status.allocation.is_some(),
        should_remove_finalizer: is_released,
        should_delete: is_unused
            && !meta.is_terminating()
            && owner_pod.is_some_and(|owner| done_pods.contains(&owner.uid)),
    }
}

/// Starts the controller that deallocates claims.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("resource_claim");
    run::enqueue_changed(&context.resource_claims, &queue);
    let handler_queue = Arc::clone(&queue);
    context.pods.on_old_and_new(move |pod| {
        pod.resource_claim_keys().for_each(|claim| handler_queue.add(claim));
    });
    run::controller(context, &queue, "resource_claim", cancel, reconcile)
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(claim) = context.resource_claims.get(&key.namespace, &key.name) else {
        return Ok(None);
    };
    let owner = claim.metadata.controller().filter(|owner| owner.kind == PODS.kind);
    let pods = claim
        .status
        .reserved_for
        .iter()
        .filter(|consumer| consumer.resource == PODS.plural)
        .map(|consumer| (&consumer.name, &consumer.uid, true));
    let mut done_pods = BTreeSet::new();
    for (name, uid, is_consumer) in pods.chain(owner.map(|owner| (&owner.name, &owner.uid, false)))
    {
        if check_pod_done(&context, &key.namespace, name, uid, is_consumer).await? {
            done_pods.insert(uid.clone());
        }
    }
    let plan = plan_claim(&claim, &done_pods);
    let mut version = claim.metadata.resource_version.clone();
    if plan.consumers.is_some() || plan.should_deallocate {
        let mut status = json!({});
        if let Some(consumers) = &plan.consumers {
            status["reservedFor"] = json!(consumers);
        }
        if plan.should_deallocate {
            status["allocation"] = Value::Null;
        }
        let patch =
            Patch::Merge(json!({ "metadata": { "resourceVersion": version }, "status": status }));
        let changed: PartialObjectMetadata = context
            .client()
            .patch(RESOURCE_CLAIMS, &key.namespace, &key.name, Some("status"), patch)
            .await?;
        version = changed.metadata.resource_version;
    }
    if plan.should_remove_finalizer {
        let finalizers: Vec<_> =
            claim.metadata.finalizers.iter().filter(|name| *name != FINALIZER).collect();
        let patch = Patch::Merge(
            json!({ "metadata": { "resourceVersion": version, "finalizers": finalizers } }),
        );
        ignore_not_found(
            context
                .client()
                .patch::<()>(RESOURCE_CLAIMS, &key.namespace, &key.name, None, patch)
                .await,
        )?;
    }
    if plan.should_delete {
        let options = DeleteOptions::with_uid(&claim.metadata.uid);
        ignore_not_found(
            context.client().delete(RESOURCE_CLAIMS, &key.namespace, &key.name, &options).await,
        )?;
    }
    Ok(None)
}

/// Whether a pod has finished or is gone. Queries the API server on a cache miss or UID mismatch,
/// because the pod may be newer than the cache.
async fn check_pod_done(
    context: &Context,
    namespace: &str,
    name: &str,
    uid: &str,
    is_consumer: bool,
) -> Result<bool, Error> {
    match context.pods.get(namespace, name) {
        Some(pod) if pod.metadata.uid == uid => return Ok(is_pod_done(&pod)),
        // The garbage collector deletes claims whose owning pod is gone.
        None if !is_consumer => return Ok(false),
        _ => {}
    }
    match context.client().get::<Pod>(PODS, namespace, name).await {
        Ok(pod) => Ok(pod.metadata.uid != uid || is_pod_done(&pod)),
        Err(error) if error.is_not_found() => Ok(true),
        Err(error) => Err(error),
    }
}

/// Starts the controller that creates claims from templates.
pub fn start_templates(
    context: &Arc<Context>,
    cancel: CancellationToken,
) -> BoxFuture<'static, ()> {
    let queue = run::queue("resource_claim_template");
    let handler_queue = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        change
            .new
            .iter()
            .filter(|pod| !pod.spec.resource_claims.is_empty())
            .for_each(|pod| handler_queue.add(pod.metadata.key()));
    });
    let handler_context = Arc::clone(context);
    let handler_queue = Arc::clone(&queue);
    context.resource_claims.on_change(move |change| {
        affected_pods(&handler_context, change.old.as_deref(), change.new.as_deref())
            .into_iter()
            .for_each(|pod| handler_queue.add(pod));
    });
    run::controller(context, &queue, "resource_claim_template", cancel, reconcile_pod)
}

/// The pods to enqueue when a claim changes, so that a deleted claim is recreated and a newly
/// allocated claim is reserved for its bound pods.
fn affected_pods(
    context: &Context,
    old: Option<&ResourceClaim>,
    new: Option<&ResourceClaim>,
) -> Vec<ObjectKey> {
    let has_devices = |claim: Option<&ResourceClaim>| {
        claim.is_some_and(|claim| claim.status.allocation.is_some())
    };
    let is_changed = new.is_none() || (has_devices(new) && !has_devices(old));
    let Some(meta) = new.or(old).filter(|_| is_changed).map(|claim| &claim.metadata) else {
        return Vec::new();
    };
    match meta.controller().filter(|owner| owner.kind == PODS.kind) {
        Some(owner) => vec![ObjectKey::new(meta.namespace.clone(), owner.name.clone())],
        None if new.is_none() => Vec::new(),
        None => {
            let key = meta.key();
            let pods = context.pods.in_namespace(&meta.namespace);
            let uses = |pod: &&Arc<Pod>| {
                !pod.spec.node_name.is_empty()
                    && pod.resource_claim_keys().any(|claim| claim == key)
            };
            pods.iter().filter(uses).map(|pod| pod.metadata.key()).collect()
        }
    }
}

async fn reconcile_pod(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let cached = context.pods.get(&key.namespace, &key.name);
    let Some(pod) = cached.filter(|pod| !pod.metadata.is_terminating() && !is_pod_done(pod)) else {
        return Ok(None);
    };
    let mut generated = Vec::new();
    for claim in &pod.spec.resource_claims {
        let Some(template) = &claim.resource_claim_template_name else { continue };
        match ensure_claim(&context, &pod, &claim.name, template).await {
            Ok(name) => generated
                .extend(name.map(|name| json!({ "name": claim.name, "resourceClaimName": name }))),
            Err(error) => {
                let message = format!("PodResourceClaim {}: {error}", claim.name);
                let owner = Owner { key: PODS, meta: &pod.metadata };
                context.recorder.for_component("resource_claim").event(
                    &owner.reference(),
                    EventType::Warning,
                    "FailedResourceClaimCreation",
                    message,
                );
                return Err(error);
            }
        }
    }
    if !generated.is_empty() {
        let patch = json!({
            "metadata": { "uid": pod.metadata.uid },
            "status": { "resourceClaimStatuses": generated },
        });
        let patched = context.client().patch::<()>(
            PODS,
            &key.namespace,
            &key.name,
            Some("status"),
            Patch::Strategic(patch),
        );
        ignore_not_found(patched.await)?;
    }
    if !pod.spec.node_name.is_empty() {
        reserve(&context, &pod).await?;
    }
    Ok(None)
}

/// Finds or creates a pod's generated claim and returns its name; `None` if the pod's status needs
/// no update.
async fn ensure_claim(
    context: &Context,
    pod: &Pod,
    claim: &str,
    template: &str,
) -> Result<Option<String>, Error> {
    let namespace = &pod.metadata.namespace;
    if let Some(entry) = pod.status.resource_claim_statuses.iter().find(|entry| entry.name == claim)
    {
        let Some(name) = &entry.resource_claim_name else { return Ok(None) };
        if context.resource_claims.get(namespace, name).is_some() {
            return Ok(None);
        }
        match context.client().get::<ResourceClaim>(RESOURCE_CLAIMS, namespace, name).await {
            Err(error) if error.is_not_found() => {}
            other => return other.map(|_| None),
        }
    }
    // Reuse a claim that was created but not recorded in the pod's status.
    let is_for_claim = |existing: &&Arc<ResourceClaim>| {
        existing
            .metadata
            .annotations
            .get(POD_CLAIM_NAME_ANNOTATION)
            .is_some_and(|name| name == claim)
    };
    if let Some(existing) = owned(&context.resource_claims, &pod.metadata).iter().find(is_for_claim)
    {
        return Ok(Some(existing.metadata.name.clone()));
    }
    let template: Value =
        context.client().get(RESOURCE_CLAIM_TEMPLATES, namespace, template).await?;
    let created: ResourceClaim = context
        .client()
        .create(RESOURCE_CLAIMS, namespace, &build_claim(pod, claim, &template))
        .await?;
    let name = created.metadata.name;
    wait_for_cache(|| context.resource_claims.get(namespace, &name).is_some()).await;
    Ok(Some(name))
}

fn build_claim(pod: &Pod, claim: &str, template: &Value) -> Value {
    let metadata = &template["spec"]["metadata"];
    let mut annotations = metadata["annotations"].as_object().cloned().unwrap_or_default();
    annotations.insert(POD_CLAIM_NAME_ANNOTATION.to_owned(), json!(claim));
    let mut owner = Owner { key: PODS, meta: &pod.metadata }.controller();
    if let Some(owner) = owner.as_object_mut() {
        owner.remove("blockOwnerDeletion");
    }
    json!({
        "apiVersion": RESOURCE_CLAIMS.api_version(),
        "kind": RESOURCE_CLAIMS.kind,
        "metadata": {
            "generateName": name_prefix(&pod.metadata.name, claim),
            "labels": metadata["labels"],
            "annotations": annotations,
            "ownerReferences": [owner],
        },
        "spec": template["spec"]["spec"],
    })
}

/// The `generateName` prefix of a generated claim. Long pod and claim names are truncated
/// proportionally.
fn name_prefix(pod: &str, claim: &str) -> String {
    let full_name = format!("{pod}-{claim}-");
    if full_name.len() <= NAME_MAX {
        return full_name;
    }
    // Names of pods and claims are ASCII.
    let shorten = |name: &str, length: usize| name[..name.len() * NAME_MAX / length].to_owned();
    let first = shorten(pod, full_name.len());
    format!("{first}-{}", shorten(claim, full_name.len()))
}

/// Reserves claims for a pod that was bound without the scheduler.
async fn reserve(context: &Context, pod: &Pod) -> Result<(), Error> {
    for key in pod.resource_claim_keys() {
        let Some(claim) = context.resource_claims.get(&key.namespace, &key.name) else { continue };
        let is_reserved =
            claim.status.reserved_for.iter().any(|consumer| consumer.uid == pod.metadata.uid);
        if claim.status.allocation.is_none() || is_reserved {
            continue;
        }
        let name = pod.metadata.name.clone();
        let uid = pod.metadata.uid.clone();
        let reservation =
            Consumer { resource: PODS.plural.to_owned(), name, uid, ..Consumer::default() };
        let consumers: Vec<_> = claim.status.reserved_for.iter().chain([&reservation]).collect();
        let version = &claim.metadata.resource_version;
        let patch = json!({
            "metadata": { "resourceVersion": version },
            "status": { "reservedFor": consumers },
        });
        context
            .client()
            .patch::<()>(
                RESOURCE_CLAIMS,
                &key.namespace,
                &key.name,
                Some("status"),
                Patch::Merge(patch),
            )
            .await?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::testing;

    fn pod(uid: &str) -> Value {
        json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "namespace": "n", "uid": uid},
            "spec": {
                "nodeName": "a",
                "resourceClaims": [{"name": "gpu", "resourceClaimName": "c"}],
            },
        })
    }

    fn stored(status: &Value) -> Value {
        json!({
            "apiVersion": "resource.k8s.io/v1",
            "kind": "ResourceClaim",
            "metadata": {"name": "c", "namespace": "n"},
            "spec": {},
            "status": status,
        })
    }

    #[tokio::test(start_paused = true)]
    async fn recreated_pod_keeps_reservation_while_cache_is_stale() {
        let is_unreserved = async |live_uid: &str| {
            let claim =
                stored(&json!({"reservedFor": [{"resource": "pods", "name": "p", "uid": "new"}]}));
            let now = [("/api/v1/namespaces/n/pods/p", pod(live_uid))];
            let path = "/apis/resource.k8s.io/v1/namespaces/n/resourceclaims/c/status";
            testing::count_requests(
                &[start],
                [pod("old"), claim],
                now,
                std::time::Duration::from_secs(1),
                path,
            )
            .await
                > 0
        };
        assert!(!is_unreserved("new").await);
        assert!(is_unreserved("newer").await);
    }

    #[tokio::test(start_paused = true)]
    async fn newly_allocated_claim_is_reserved_for_already_bound_pod() {
        fn allocate(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
            let context = Arc::clone(context);
            Box::pin(async move {
                let results =
                    json!([{"request": "r", "driver": "x.org", "pool": "a", "device": "d"}]);
                let patch = Patch::Merge(
                    json!({"status": {"allocation": {"devices": {"results": results}}}}),
                );
                assert!(
                    context
                        .client()
                        .patch::<Value>(RESOURCE_CLAIMS, "n", "c", Some("status"), patch)
                        .await
                        .is_ok()
                );
            })
        }
        const BOTH: &[run::Start<Context>] = &[start_templates, allocate];
        let is_reserved = |claim: &Value| claim["status"]["reservedFor"][0]["uid"] == "u";
        let claims = ("resource.k8s.io/v1/resourceclaims", "n/c");
        testing::run_until_object_matches(
            BOTH,
            [pod("u"), stored(&json!({}))],
            [],
            claims,
            is_reserved,
        )
        .await;
    }

    fn claim(consumers: &[&str], owner: Option<&str>, is_deleted: bool) -> ResourceClaim {
        let consumers: Vec<_> = consumers
            .iter()
            .map(|uid| json!({"resource": "pods", "name": uid, "uid": uid}))
            .collect();
        let owners: Vec<_> = owner
            .iter()
            .map(|uid| json!({"kind": "Pod", "uid": uid, "controller": true}))
            .collect();
        let deleted = is_deleted.then_some("2026-01-01T00:00:00Z");
        let metadata = json!({
            "finalizers": [FINALIZER],
            "ownerReferences": owners,
            "deletionTimestamp": deleted,
        });
        serde_json::from_value(
            json!({"metadata": metadata, "status": {"allocation": {}, "reservedFor": consumers}}),
        )
        .unwrap()
    }

    #[test]
    fn claim_is_deallocated_when_its_last_pod_finishes() {
        let done_pods =
            |uids: &[&str]| uids.iter().map(|uid| (*uid).to_owned()).collect::<BTreeSet<_>>();
        let shared = plan_claim(&claim(&["1", "2"], None, false), &done_pods(&["1"]));
        assert_eq!(shared.consumers.as_ref().map(Vec::len), Some(1));
        assert!(!shared.should_deallocate && !shared.should_remove_finalizer);
        let last = plan_claim(&claim(&["1"], None, false), &done_pods(&["1"]));
        assert!(last.should_deallocate && last.should_remove_finalizer && !last.should_delete);
        assert!(plan_claim(&claim(&["1"], Some("1"), false), &done_pods(&["1"])).should_delete);
        let unused = plan_claim(&claim(&[], None, false), &done_pods(&[]));
        assert_eq!(
            unused,
            ClaimPlan::default(),
            "a claim without consumers keeps its allocation, because a driver may have allocated \
             it in advance"
        );
        assert!(
            plan_claim(&claim(&[], None, true), &done_pods(&[])).should_remove_finalizer,
            "no other component would remove the finalizer"
        );
    }

    #[test]
    fn generated_name_combines_pod_and_claim_names() {
        assert_eq!(name_prefix("web", "gpu"), "web-gpu-");
        let pod = "p".repeat(63);
        let claim = "c".repeat(63);
        let name = name_prefix(&pod, &claim);
        assert!(name.len() <= NAME_MAX && name.contains("p-c"), "{name}");
    }
}
