//! Pod operations for workload controllers: create from a template, adopt, release and delete, with
//! the matching events.

use std::sync::Arc;

use kontiki_api::{
    resources::{PODS, ResourceKey},
    status::Status,
};
use kontiki_client::{
    DeleteOptions, Error, Patch,
    events::{EventType, ObjectReference},
};
use serde::Deserialize;
use serde_json::{Value, json};

use crate::{
    context::BaseContext,
    model::{Labels, Meta, Object, PartialObjectMetadata, Pod, PodPhase},
    run::{ignore_not_found, wait_for_cache},
    shared_informer::SharedInformer,
};

/// Maximum number of pods created or deleted in one sync.
pub const BURST_MAX: usize = 500;

/// An object that is the controller of other objects.
#[derive(Clone, Copy)]
pub struct Owner<'a> {
    pub key: ResourceKey,
    pub meta: &'a Meta,
}

impl Owner<'_> {
    /// A reference to the owner, for events.
    pub fn reference(&self) -> ObjectReference {
        reference(self.meta, self.key)
    }

    /// Records an event on the owner, with its kind's controller as the source.
    pub fn record_event(
        &self,
        context: &BaseContext,
        type_: EventType,
        reason: &str,
        message: impl Into<String>,
    ) {
        let component = match self.key.kind {
            "ReplicaSet" => "replicaset-controller",
            "ReplicationController" => "replication-controller",
            "Deployment" => "deployment-controller",
            "StatefulSet" => "statefulset-controller",
            "DaemonSet" => "daemonset-controller",
            "Job" => "job-controller",
            "CronJob" => "cronjob-controller",
            "Endpoints" => "endpoint-slice-mirroring-controller",
            _ => "kube-controller-manager",
        };
        context.recorder.for_component(component).event(&self.reference(), type_, reason, message);
    }

    /// Whether the owner still exists with the same UID and is not terminating. Bypasses the cache,
    /// which may be stale.
    pub async fn is_live(&self, context: &BaseContext) -> Result<bool, Error> {
        match context
            .client()
            .get::<PartialObjectMetadata>(self.key, &self.meta.namespace, &self.meta.name)
            .await
        {
            Ok(live) => Ok(live.metadata.uid == self.meta.uid && !live.metadata.is_terminating()),
            Err(error) if error.is_not_found() => Ok(false),
            Err(error) => Err(error),
        }
    }

    /// The controller `OwnerReference` to put on dependents.
    pub fn controller(&self) -> Value {
        json!({
            "apiVersion": self.key.api_version(),
            "kind": self.key.kind,
            "name": self.meta.name,
            "uid": self.meta.uid,
            "controller": true,
            "blockOwnerDeletion": true,
        })
    }
}

/// A reference to an object, for events.
pub fn reference(meta: &Meta, key: ResourceKey) -> ObjectReference {
    ObjectReference {
        api_version: key.api_version(),
        kind: key.kind.to_owned(),
        namespace: meta.namespace.clone(),
        name: meta.name.clone(),
        uid: meta.uid.clone(),
        field_path: String::new(),
    }
}

/// The objects that a controller keeps, adopts and releases.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Claim<T> {
    /// Already owned, and matching the selector.
    pub owned: Vec<Arc<T>>,
    /// Orphans that match the selector.
    pub adopt: Vec<Arc<T>>,
    /// Owned, but not matching the selector.
    pub release: Vec<Arc<T>>,
}

/// Classifies a controller's own objects and the orphans in its namespace. A terminating owner
/// adopts and releases nothing.
pub fn claim<T: Object>(
    owner: &Meta,
    candidates: Vec<Arc<T>>,
    selects: impl Fn(&T) -> bool,
) -> Claim<T> {
    let mut claim = Claim { owned: Vec::new(), adopt: Vec::new(), release: Vec::new() };
    for object in candidates {
        let meta = object.metadata();
        match meta.controller() {
            Some(controller) if controller.uid != owner.uid => {}
            Some(_) if selects(&object) => claim.owned.push(object),
            Some(_) if !owner.is_terminating() => claim.release.push(object),
            None if !owner.is_terminating() && !meta.is_terminating() && selects(&object) => {
                claim.adopt.push(object);
            }
            _ => {}
        }
    }
    claim
}

/// Adopts and releases the objects in `claim`. `finalizers` are added to adopted objects and
/// removed from released objects. Returns the objects owned afterwards.
pub async fn adopt_and_release<T: Object>(
    context: &BaseContext,
    owner: Owner<'_>,
    key: ResourceKey,
    claim: Claim<T>,
    finalizers: &[&str],
) -> Result<Vec<Arc<T>>, Error> {
    let client = context.client();
    let mut owned = claim.owned;
    for object in &claim.release {
        let meta = object.metadata();
        let mut metadata = json!({
            "uid": meta.uid,
            "ownerReferences": [{ "$patch": "delete", "uid": owner.meta.uid }],
        });
        if !finalizers.is_empty() {
            metadata["$deleteFromPrimitiveList/finalizers"] = json!(finalizers);
        }
        let patch = Patch::Strategic(json!({ "metadata": metadata }));
        ignore_not_found(client.patch::<()>(key, &meta.namespace, &meta.name, None, patch).await)?;
    }
    if claim.adopt.is_empty() {
        return Ok(owned);
    }
    // A deleted owner must not adopt.
    if !owner.is_live(context).await? {
        // Return an error, because otherwise the caller would create replacements for the orphans.
        let conflict = Status::conflict(
            owner.key.group,
            owner.key.plural,
            &owner.meta.name,
            "it has been deleted",
        );
        return Err(Error::Status(Box::new(conflict)));
    }
    for object in claim.adopt {
        let meta = object.metadata();
        let mut metadata = json!({ "uid": meta.uid, "ownerReferences": [owner.controller()] });
        if !finalizers.is_empty() {
            metadata["finalizers"] = json!(finalizers);
        }
        let patch = Patch::Strategic(json!({ "metadata": metadata }));
        match client.patch::<()>(key, &meta.namespace, &meta.name, None, patch).await {
            Ok(_) => owned.push(object),
            // The orphan was deleted, or recreated with the same name.
            Err(error)
                if error.is_not_found()
                    || error.status().is_some_and(|status| status.code == 422) => {}
            Err(error) => return Err(error),
        }
    }
    Ok(owned)
}

/// Builds a pod from a template, copying the template's labels, annotations and finalizers.
pub fn from_template(template: &Value, owner: Owner<'_>) -> Value {
    let mut pod = json!({
        "apiVersion": "v1",
        "kind": "Pod",
        "metadata": {
            "generateName": format!("{}-", owner.meta.name),
            "ownerReferences": [owner.controller()],
        },
        "spec": template["spec"],
    });
    for field in ["labels", "annotations", "finalizers"] {
        let value = &template["metadata"][field];
        if !value.is_null() {
            pod["metadata"][field] = value.clone();
        }
    }
    pod
}

/// The only part of a create response that is decoded.
#[derive(Deserialize)]
struct CreateResponse {
    metadata: GeneratedName,
}

#[derive(Deserialize)]
struct GeneratedName {
    name: String,
}

/// Creates a pod and waits briefly for it to appear in `cache`. Until then, the creation is tracked
/// as a pending expectation of the owner.
pub async fn create(
    context: &BaseContext,
    cache: &SharedInformer<Pod>,
    owner: Owner<'_>,
    pod: &Value,
) -> Result<(), Error> {
    let namespace = &owner.meta.namespace;
    let pending = context.expectations.expect_create(owner.meta);
    match context.client().create::<CreateResponse>(PODS, namespace, pod).await {
        Ok(created) => {
            pending.confirm();
            let name = created.metadata.name;
            owner.record_event(
                context,
                EventType::Normal,
                "SuccessfulCreate",
                format!("Created pod: {name}"),
            );
            wait_for_cache(|| cache.get(namespace, &name).is_some()).await;
            Ok(())
        }
        Err(error) => {
            if !error.is_namespace_terminating() {
                owner.record_event(
                    context,
                    EventType::Warning,
                    "FailedCreate",
                    format!("Error creating: {error}"),
                );
            }
            Err(error)
        }
    }
}

/// Creates pods in doubling batches (slow start), so that an error that affects all of them costs
/// one request. Returns the number created and the first error.
pub async fn create_all(
    context: &BaseContext,
    cache: &SharedInformer<Pod>,
    owner: Owner<'_>,
    pods: &[Value],
) -> (usize, Result<(), Error>) {
    let mut created_count = 0;
    let mut batch = 1;
    while created_count < pods.len() {
        let chunk = &pods[created_count..pods.len().min(created_count + batch)];
        let results =
            futures::future::join_all(chunk.iter().map(|pod| create(context, cache, owner, pod)))
                .await;
        let succeeded = results.iter().filter(|result| result.is_ok()).count();
        created_count += succeeded;
        if let Some(error) = results.into_iter().find_map(Result::err) {
            return (created_count, Err(error));
        }
        batch *= 2;
    }
    (created_count, Ok(()))
}

/// Deletes a pod and waits briefly for the cache to reflect the deletion.
pub async fn delete(
    context: &BaseContext,
    cache: &SharedInformer<Pod>,
    owner: Owner<'_>,
    pod: &Pod,
) -> Result<(), Error> {
    let meta = &pod.metadata;
    match context
        .client()
        .delete(PODS, &meta.namespace, &meta.name, &DeleteOptions::with_uid(&meta.uid))
        .await
    {
        Ok(()) => {
            let message = format!("Deleted pod: {}", meta.name);
            owner.record_event(context, EventType::Normal, "SuccessfulDelete", message);
        }
        Err(error) if error.is_not_found() || error.is_conflict() => {}
        Err(error) => {
            owner.record_event(
                context,
                EventType::Warning,
                "FailedDelete",
                format!("Error deleting: {error}"),
            );
            return Err(error);
        }
    }
    let is_deleted =
        |cached: &Pod| cached.metadata.is_terminating() || cached.metadata.uid != meta.uid;
    wait_for_cache(|| {
        cache.get(&meta.namespace, &meta.name).is_none_or(|cached| is_deleted(&cached))
    })
    .await;
    Ok(())
}

/// Deletes up to `BURST_MAX` pods concurrently.
pub async fn delete_all(
    context: &BaseContext,
    cache: &SharedInformer<Pod>,
    owner: Owner<'_>,
    pods: &[Arc<Pod>],
) -> Result<(), Error> {
    let deletes = pods.iter().take(BURST_MAX).map(|pod| delete(context, cache, owner, pod));
    futures::future::join_all(deletes).await.into_iter().collect()
}

/// Sorts pods into deletion order: unassigned before assigned, pending before unknown before
/// running, unready before ready, lower deletion cost first, then more replicas on the same node,
/// more recently ready, more restarts, and newer.
pub fn sort_for_deletion(pods: &mut [Arc<Pod>], replicas_on_node: impl Fn(&Pod) -> usize) {
    use std::cmp::Reverse;
    pods.sort_by_cached_key(|pod| {
        let phase = match pod.status.phase {
            PodPhase::Pending | PodPhase::Unset => 0,
            PodPhase::Unknown | PodPhase::Succeeded | PodPhase::Failed => 1,
            PodPhase::Running => 2,
        };
        let cost = pod
            .metadata
            .annotation("controller.kubernetes.io/pod-deletion-cost")
            .parse::<i32>()
            .unwrap_or(0);
        let ready = pod.ready_since();
        let created = pod.metadata.creation_timestamp.unwrap_or_default();
        (
            (!pod.spec.node_name.is_empty(), phase, ready.is_some(), cost),
            (
                Reverse(replicas_on_node(pod)),
                Reverse(ready.unwrap_or_default()),
                Reverse(pod.restarts()),
                Reverse(created),
            ),
            pod.metadata.name.clone(),
        )
    });
}

pub fn template_labels(template: &Value) -> Labels {
    let labels = template["metadata"]["labels"].as_object().into_iter().flatten();
    labels.filter_map(|(key, value)| Some((key.clone(), value.as_str()?.to_owned()))).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn matching_orphans_are_adopted_and_non_matching_pods_released() {
        let pod = |name: &str, owner: Option<&str>, app: &str| -> Arc<Pod> {
            let owners = owner.map(|uid| json!({ "uid": uid, "controller": true }));
            let owners: Vec<_> = owners.into_iter().collect();
            let meta = json!({ "name": name, "ownerReferences": owners, "labels": { "app": app } });
            Arc::new(serde_json::from_value(json!({ "metadata": meta })).unwrap())
        };
        let candidates = || {
            vec![
                pod("own", Some("me"), "web"),
                pod("orphan", None, "web"),
                pod("relabelled", Some("me"), "db"),
                pod("foreign", Some("you"), "web"),
                pod("other", None, "db"),
            ]
        };
        let names = |pods: &[Arc<Pod>]| {
            pods.iter().map(|pod| pod.metadata.name.clone()).collect::<Vec<_>>().join(" ")
        };
        let mut owner = Meta { uid: "me".into(), ..Meta::default() };
        let actual = claim(&owner, candidates(), |pod| pod.metadata.label("app") == "web");
        assert_eq!(
            (names(&actual.owned), names(&actual.adopt), names(&actual.release)),
            ("own".into(), "orphan".into(), "relabelled".into())
        );
        owner.deletion_timestamp = Some(jiff::Timestamp::UNIX_EPOCH);
        let actual = claim(&owner, candidates(), |pod| pod.metadata.label("app") == "web");
        assert_eq!((actual.owned.len(), actual.adopt.len(), actual.release.len()), (1, 0, 0));
    }

    #[test]
    fn deletion_order_ranks_by_assignment_phase_readiness_and_cost() {
        let pod = |name: &str, value: Value| -> Arc<Pod> {
            let mut pod: Pod = serde_json::from_value(value).unwrap();
            pod.metadata.name = name.into();
            Arc::new(pod)
        };
        let ready = json!([{
            "type": "Ready",
            "status": "True",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        }]);
        let costly = json!({"controller.kubernetes.io/pod-deletion-cost": "9"});
        let mut pods = [
            pod(
                "dear",
                json!({
                    "metadata": {"annotations": costly},
                    "spec": {"nodeName": "x"},
                    "status": {"phase": "Running", "conditions": ready},
                }),
            ),
            pod(
                "ready",
                json!({
                    "spec": {"nodeName": "x"},
                    "status": {"phase": "Running", "conditions": ready},
                }),
            ),
            pod("unready", json!({"spec": {"nodeName": "x"}, "status": {"phase": "Running"}})),
            pod("waiting", json!({"spec": {"nodeName": "x"}, "status": {"phase": "Pending"}})),
            pod("unassigned", json!({"status": {"phase": "Pending"}})),
        ];
        sort_for_deletion(&mut pods, |_| 0);
        let names: Vec<_> = pods.iter().map(|pod| pod.metadata.name.as_str()).collect();
        assert_eq!(names, ["unassigned", "waiting", "unready", "ready", "dear"]);
    }
}
