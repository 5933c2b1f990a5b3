//! Finds the desired replica counts of the workloads that own a budget's pods.

use std::{collections::BTreeMap, sync::Arc};

use kontiki_api::resources::DEPLOYMENTS;

use crate::{
    discovery,
    disruption::Context,
    model::{Meta, OwnerReference, Pod},
    scale,
};

/// The desired replica count of the workload that owns a pod.
#[derive(Clone, Debug)]
pub struct WorkloadScale {
    pub uid: String,
    pub replicas: i64,
}

/// Why a workload's replica count is unknown. The messages are upstream's.
#[derive(Clone, Debug, thiserror::Error)]
pub enum ScaleError {
    #[error("found no controllers for pod {0:?}")]
    NoController(String),
    #[error("{kind}.{api_version} does not implement the scale subresource")]
    NotScalable { kind: String, api_version: String },
    #[error(transparent)]
    Request(Arc<kontiki_client::Error>),
}

/// `Ok(None)` for a pod without a controller.
pub type ScaleResult = Result<Option<WorkloadScale>, ScaleError>;

/// Whether an informer caches the owner's kind.
fn has_informer(owner: &OwnerReference) -> bool {
    matches!(
        (owner.api_version.as_str(), owner.kind.as_str()),
        ("apps/v1", "ReplicaSet" | "StatefulSet") | ("v1", "ReplicationController")
    )
}

/// Reads the scale subresource of each uncached workload once. Returns the results by UID.
pub async fn read_uncached_scales(
    context: &Context,
    pods: &[Arc<Pod>],
) -> BTreeMap<String, ScaleResult> {
    let owners =
        pods.iter().filter_map(|pod| Some((&pod.metadata.namespace, pod.metadata.controller()?)));
    let uncached: BTreeMap<_, _> = owners
        .filter(|(_, owner)| !has_informer(owner))
        .map(|(namespace, owner)| (&owner.uid, (namespace, owner)))
        .collect();
    let mut scales = BTreeMap::new();
    for (uid, (namespace, owner)) in uncached {
        let request = async {
            let resource =
                discovery::resolve_kind(context.client(), &owner.api_version, &owner.kind).await?;
            scale::read(context.client(), resource, namespace, &owner.name).await
        };
        let result = match request.await {
            Ok(scale) => Ok((scale.metadata.uid == *uid)
                .then(|| WorkloadScale { uid: uid.clone(), replicas: scale.spec.replicas })),
            Err(error) if error.is_not_found() => Err(ScaleError::NotScalable {
                kind: owner.kind.clone(),
                api_version: owner.api_version.clone(),
            }),
            Err(error) => Err(ScaleError::Request(Arc::new(error))),
        };
        // One failure makes the total unknown, so stop there.
        let succeeded = result.is_ok();
        scales.insert(uid.clone(), result);
        if !succeeded {
            break;
        }
    }
    scales
}

/// The replica count of a pod's workload. `uncached` is the result of `read_uncached_scales`.
pub fn workload_scale(
    context: &Context,
    uncached: &BTreeMap<String, ScaleResult>,
    pod: &Pod,
) -> ScaleResult {
    let Some(owner) = pod.metadata.controller() else { return Ok(None) };
    let scale = if has_informer(owner) {
        cached_scale(context, &pod.metadata.namespace, owner)
    } else {
        // `read_uncached_scales` stops at its first error, so use that error for a missing entry.
        uncached
            .get(&owner.uid)
            .or_else(|| uncached.values().find(|result| result.is_err()))
            .cloned()
            .unwrap_or(Ok(None))?
    };
    // Ignoring a missing workload would count its pods as healthy but not as expected, allowing too
    // many disruptions.
    scale.map(Some).ok_or_else(|| ScaleError::NoController(pod.metadata.name.clone()))
}

/// The scale of a cached workload; `None` if it was deleted, even if recreated under the same name.
fn cached_scale(
    context: &Context,
    namespace: &str,
    owner: &OwnerReference,
) -> Option<WorkloadScale> {
    let scale_if_owner = |meta: &Meta, replicas: i64| {
        (meta.uid == owner.uid).then(|| WorkloadScale { uid: meta.uid.clone(), replicas })
    };
    match owner.kind.as_str() {
        "ReplicaSet" => {
            let set = context.replica_sets.get(namespace, &owner.name)?;
            let result = scale_if_owner(&set.metadata, set.spec.replicas)?;
            let deployment_owner =
                set.metadata.controller().filter(|owner| owner.kind == DEPLOYMENTS.kind);
            let deployment_owner = deployment_owner.and_then(|owner| {
                context
                    .deployments
                    .get(namespace, &owner.name)
                    .filter(|deployment| deployment.metadata.uid == owner.uid)
            });
            Some(deployment_owner.map_or(result, |deployment| WorkloadScale {
                uid: deployment.metadata.uid.clone(),
                replicas: deployment.spec.replicas,
            }))
        }
        "ReplicationController" => {
            let controller = context.replication_controllers.get(namespace, &owner.name)?;
            scale_if_owner(&controller.0.metadata, controller.0.spec.replicas)
        }
        _ => {
            let set = context.stateful_sets.get(namespace, &owner.name)?;
            scale_if_owner(&set.metadata, set.spec.replicas)
        }
    }
}
