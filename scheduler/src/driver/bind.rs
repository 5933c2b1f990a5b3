//! Binding: first volumes, then devices (`claims.rs`), then the node. Each step is a separate
//! transaction, and many pods are bound concurrently.

use crate::devices::binding_conditions::BindingConditionError;
use kontiki_backoff::Exponential;
use std::{sync::Arc, time::Duration};

use kontiki_api::resources::{NODES, PODS, ResourceKey};
use kontiki_client::{Client, Error, Patch};
use serde_json::json;

use crate::{
    model::{
        Node, Pod,
        storage::{Claim, SELECTED_NODE, Volume},
    },
    plugins::volume_binding::Plan,
};

/// How long a pod waits for its volumes.
const VOLUME_BINDING_TIMEOUT: Duration = Duration::from_secs(600);
/// The delays between two polls of a claim.
pub const POLL_BACKOFF: Exponential =
    Exponential::new(Duration::from_millis(100), Duration::from_secs(2));

const CLAIMS: ResourceKey = ResourceKey {
    group: "",
    version: "v1",
    plural: "persistentvolumeclaims",
    kind: "PersistentVolumeClaim",
    namespaced: true,
};
const VOLUMES: ResourceKey = ResourceKey {
    group: "",
    version: "v1",
    plural: "persistentvolumes",
    kind: "PersistentVolume",
    namespaced: false,
};

/// Why a pod was not bound.
#[derive(Debug, thiserror::Error)]
pub enum BindError {
    /// A request failed.
    #[error(transparent)]
    Api(#[from] Error),
    /// The provisioner removed the PVC's `selected-node` annotation.
    #[error("provisioning failed for PVC \"{0}\"")]
    Provisioning(String),
    /// The PV's node affinity does not match the node.
    #[error(
        "pv {volume:?} node affinity doesn't match node {node:?}: no matching NodeSelectorTerms"
    )]
    NodeAffinityConflict { volume: String, node: String },
    /// The ResourceClaim was allocated or deallocated concurrently.
    #[error("ResourceClaim {0} has changed")]
    ClaimChanged(String),
    /// A device's binding conditions failed or timed out.
    #[error(transparent)]
    BindingConditions(BindingConditionError),
    /// The binding was cancelled while waiting, for example by preemption.
    #[error("context canceled")]
    Cancelled,
    /// The pod's gang cannot be bound.
    #[error(transparent)]
    Gang(GangError),
    /// The node was deleted during the binding.
    #[error("failed to get node {0:?}: node {0:?} not found")]
    NodeNotFound(String),
    /// Waiting for the PVCs to be bound timed out.
    #[error("timed out waiting for the condition")]
    VolumesTimedOut,
}

/// Why no pod of a gang is bound.
#[derive(Clone, Debug, thiserror::Error)]
pub enum GangError {
    #[error("another pod of the gang was removed, or lacks a volume or a device")]
    Incomplete,
    #[error("cannot write the PodGroup's status: {0}")]
    StatusWrite(Arc<Error>),
}

impl BindError {
    /// Whether the error is an API Conflict or NotFound, as returned for a pod that is already
    /// bound or deleted.
    pub fn is_conflict_or_not_found(&self) -> bool {
        matches!(self, Self::Api(error) if error.is_conflict() || error.is_not_found())
    }
}

/// Starts a volume plan: pre-binds existing PVs and annotates PVCs for provisioning.
pub async fn request_volumes(client: &Client, node: &str, plan: &Plan) -> Result<(), BindError> {
    for (claim, volume) in &plan.bind {
        set_claim_ref(client, claim, volume).await?;
    }
    for claim in &plan.provision {
        let meta = &claim.metadata;
        let patch =
            json!({ "metadata": { "uid": meta.uid, "annotations": { SELECTED_NODE: node } } });
        client.patch::<()>(CLAIMS, &meta.namespace, &meta.name, None, Patch::Merge(patch)).await?;
    }
    Ok(())
}

/// Waits until all PVCs of a plan are bound to PVs that the node can access.
pub async fn wait_for_volumes(client: &Client, node: &str, plan: &Plan) -> Result<(), BindError> {
    let claims: Vec<&Claim> = plan
        .bind
        .iter()
        .map(|(claim, _)| &**claim)
        .chain(plan.provision.iter().map(|claim| &**claim))
        .collect();
    let wait = async {
        for claim in claims {
            let volume = wait_until_bound(client, claim, node, plan).await?;
            check_node_affinity(client, &volume, node).await?;
        }
        Ok(())
    };
    tokio::time::timeout(VOLUME_BINDING_TIMEOUT, wait)
        .await
        .unwrap_or(Err(BindError::VolumesTimedOut))
}

/// Sets a PV's `claimRef`. The PV controller completes the binding.
async fn set_claim_ref(client: &Client, claim: &Claim, volume: &Volume) -> Result<(), BindError> {
    let meta = &claim.metadata;
    let mut patch = json!({
        "metadata": { "uid": volume.metadata.uid, "resourceVersion": volume.resource_version },
        "spec": {
            "claimRef": {
                "apiVersion": "v1",
                "kind": CLAIMS.kind,
                "namespace": meta.namespace,
                "name": meta.name,
                "uid": meta.uid,
            },
        },
    });
    if !volume.belongs_to(claim) {
        patch["metadata"]["annotations"] = json!({ "pv.kubernetes.io/bound-by-controller": "yes" });
    }
    client.patch::<()>(VOLUMES, "", &volume.metadata.name, None, Patch::Merge(patch)).await?;
    Ok(())
}

/// Checks the PV's node affinity. A pod bound to a node that cannot access its volume would never
/// start.
async fn check_node_affinity(client: &Client, volume: &str, node: &str) -> Result<(), BindError> {
    let volume: Volume = client.get(VOLUMES, "", volume).await?;
    if volume.node_affinity.is_none() {
        return Ok(());
    }
    let node_object: Node = client.get(NODES, "", node).await?;
    if volume.is_accessible_from(node, &node_object.metadata.labels) {
        return Ok(());
    }
    Err(BindError::NodeAffinityConflict { volume: volume.metadata.name, node: node.to_owned() })
}

/// Waits until a PVC is bound and returns the PV's name.
async fn wait_until_bound(
    client: &Client,
    claim: &Claim,
    node: &str,
    plan: &Plan,
) -> Result<String, BindError> {
    let namespace = &claim.metadata.namespace;
    let name = &claim.metadata.name;
    let provisioned = plan.provision.iter().any(|other| other.metadata.uid == claim.metadata.uid);
    let mut backoff = POLL_BACKOFF.start();
    loop {
        let current: Claim = client.get(CLAIMS, namespace, name).await?;
        if current.is_bound() {
            return Ok(current.volume_name);
        }
        // The provisioner removes the `selected-node` annotation if it cannot provision for that
        // node.
        if provisioned && current.selected_node() != Some(node) {
            return Err(BindError::Provisioning(name.clone()));
        }
        tokio::time::sleep(backoff.next_delay().mul_f64(rand::random_range(0.5..1.0))).await;
    }
}

/// Binds a pod to a node.
pub async fn bind_pod(client: &Client, pod: &Arc<Pod>, node: &str) -> Result<(), BindError> {
    let meta = &pod.metadata;
    let binding = json!({
        "apiVersion": "v1",
        "kind": "Binding",
        "metadata": { "name": meta.name, "namespace": meta.namespace, "uid": meta.uid },
        "target": { "apiVersion": "v1", "kind": "Node", "name": node },
    });
    client.create_subresource::<()>(PODS, &meta.namespace, &meta.name, "binding", &binding).await?;
    Ok(())
}
