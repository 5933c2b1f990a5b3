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
pub type Size = Result<Option<WorkloadScale>, ScaleError>;

/// Whether an informer caches the owner's kind.
fn has_informer(owner: &OwnerReference) -> bool {
    matches!(
        (owner.api_version.as_str(), owner.kind.as_str()),
        ("apps/v1", "ReplicaSet" | "StatefulSet") | ("v1", "ReplicationController")
    )
}

/// Reads the scale subresource of each uncached workload once. Returns the results by UID.
pub async fn other_sizes(context: &Context, pods: &[Arc<Pod>]) -> BTreeMap<String, Size> {
    let owners =
        pods.iter().filter_map(|pod| Some((&pod.metadata.namespace, pod.metadata.controller()?)));
    let others: BTreeMap<_, _> = owners
        .filter(|(_, owner)| !has_informer(owner))
        .map(|(namespace, owner)| (&owner.uid, (namespace, owner)))
        .collect();
    let mut sizes = BTreeMap::new();
    for (uid, (namespace, owner)) in others {
        let found = async {
            let resource =
                discovery::of_kind(context.client(), &owner.api_version, &owner.kind).await?;
            scale::read(context.client(), resource, namespace, &owner.name).await
        };
        let size = match found.await {
            Ok(scale) => Ok((scale.metadata.uid == *uid)
                .then(|| WorkloadScale { uid: uid.clone(), replicas: scale.spec.replicas })),
            Err(error) if error.is_not_found() => Err(ScaleError::NotScalable {
                kind: owner.kind.clone(),
                api_version: owner.api_version.clone(),
            }),
            Err(error) => Err(ScaleError::Request(Arc::new(error))),
        };
        // One failure makes the total unknown, so stop there.
        let is_known = size.is_ok();
        sizes.insert(uid.clone(), size);
        if !is_known {
            break;
        }
    }
    sizes
}

/// The replica count of a pod's workload. `others` is the result of `other_sizes`.
pub fn size(context: &Context, others: &BTreeMap<String, Size>, pod: &Pod) -> Size {
    let Some(owner) = pod.metadata.controller() else { return Ok(None) };
    let found = if has_informer(owner) {
        cached_size(context, &pod.metadata.namespace, owner)
    } else {
        // `other_sizes` stops at its first error, so use that error for a missing entry.
        others
            .get(&owner.uid)
            .or_else(|| others.values().find(|size| size.is_err()))
            .cloned()
            .unwrap_or(Ok(None))?
    };
    // Ignoring a missing workload would count its pods as healthy but not as expected, allowing too
    // many disruptions.
    found.map(Some).ok_or_else(|| ScaleError::NoController(pod.metadata.name.clone()))
}

/// The scale of a cached workload; `None` if it was deleted, even if recreated under
/// the same name.
fn cached_size(
    context: &Context,
    namespace: &str,
    owner: &OwnerReference,
) -> Option<WorkloadScale> {
    let own = |meta: &Meta, replicas: i64| {
        (meta.uid == owner.uid).then(|| WorkloadScale { uid: meta.uid.clone(), replicas })
    };
    match owner.kind.as_str() {
        "ReplicaSet" => {
            let set = context.replica_sets.get(namespace, &owner.name)?;
            let size = own(&set.metadata, set.spec.replicas)?;
            let above = set.metadata.controller().filter(|owner| owner.kind == DEPLOYMENTS.kind);
            let above = above.and_then(|owner| {
                context
                    .deployments
                    .get(namespace, &owner.name)
                    .filter(|deployment| deployment.metadata.uid == owner.uid)
            });
            Some(above.map_or(size, |deployment| WorkloadScale {
                uid: deployment.metadata.uid.clone(),
                replicas: deployment.spec.replicas,
            }))
        }
        "ReplicationController" => {
            let one = context.replication_controllers.get(namespace, &owner.name)?;
            own(&one.0.metadata, one.0.spec.replicas)
        }
        _ => {
            let set = context.stateful_sets.get(namespace, &owner.name)?;
            own(&set.metadata, set.spec.replicas)
        }
    }
}
