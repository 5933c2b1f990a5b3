//! Writes device allocations to ResourceClaims, and waits for devices that must be prepared for a
//! node. Also creates the claim for a pod's extended resources, and deletes it if the pod is not
//! bound.

use serde::{Deserialize, de::IgnoredAny};
use std::{sync::Arc, time::Duration};

use jiff::Timestamp;
use kontiki_api::{
    object::Metadata,
    resources::{PODS, RESOURCE_CLAIMS},
};
use kontiki_client::{Client, DeleteOptions, Error, ListParams, Patch};
use serde_json::{Value, json};
use tokio::sync::{Mutex, MutexGuard};

use super::bind::{BindError, POLL_BACKOFF};
use crate::{
    devices::{
        binding_conditions::{BindingConditionError, ClaimConditions},
        result::{ClaimAllocation, GeneratedClaim, Plan},
    },
    model::{
        EXTENDED_RESOURCE_CLAIM, Meta, Pod,
        devices::{Consumer, ResourceClaim},
    },
};

/// Protects an allocated claim from deletion.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Timeout for a claim's binding conditions.
const BINDING_CONDITIONS_TIMEOUT: Duration = Duration::from_secs(600);

/// The fields of a ResourceClaim that a write of its status depends on.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StoredClaim {
    metadata: Metadata,
    status: StoredClaimStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct StoredClaimStatus {
    allocation: Option<IgnoredAny>,
    #[serde(deserialize_with = "crate::model::list")]
    reserved_for: Vec<Consumer>,
}

/// Striped locks that serialize writes to each claim. Hundreds of pods may share a claim, and all
/// but one of their concurrent patches would conflict and be recomputed.
#[derive(Default)]
pub struct ClaimLocks([Mutex<()>; 32]);

impl ClaimLocks {
    async fn lock(&self, claim: &ResourceClaim) -> MutexGuard<'_, ()> {
        let hash: usize = claim.metadata.uid.bytes().map(usize::from).sum();
        self.0[hash % self.0.len()].lock().await
    }
}

/// The metadata of claims, as returned by the write of their allocation.
pub type WrittenClaims = parking_lot::Mutex<Vec<Meta>>;

/// Allocates and reserves a pod's claims. Returns the claims with binding conditions to wait for.
pub async fn allocate(
    client: &Client,
    pod: &Pod,
    plan: &Plan,
    locks: &ClaimLocks,
    written_claims: &WrittenClaims,
) -> Result<Vec<Arc<ResourceClaim>>, BindError> {
    let consumer =
        json!({ "resource": PODS.plural, "name": pod.metadata.name, "uid": pod.metadata.uid });
    for ClaimAllocation { claim, allocation, .. } in &plan.allocate {
        let _guard = locks.lock(claim).await;
        let meta = &claim.metadata;
        // The finalizer keeps the claim until it is deallocated.
        let finalizers = json!({ "metadata": { "uid": meta.uid, "finalizers": [FINALIZER] } });
        let stored: StoredClaim = client
            .patch(RESOURCE_CLAIMS, &meta.namespace, &meta.name, None, Patch::Strategic(finalizers))
            .await?;
        if stored.status.allocation.is_some() {
            return Err(BindError::ClaimChanged(format!("{}/{}", meta.namespace, meta.name)));
        }
        let written = write_allocation(client, &stored, allocation, &consumer).await?;
        written_claims.lock().push(written.metadata);
    }
    for claim in &plan.reserve {
        let _guard = locks.lock(claim).await;
        let meta = &claim.metadata;
        let patch = Patch::Strategic(
            json!({ "metadata": { "uid": meta.uid }, "status": { "reservedFor": [consumer] } }),
        );
        let stored: StoredClaim = client
            .patch(RESOURCE_CLAIMS, &meta.namespace, &meta.name, Some("status"), patch)
            .await?;
        if stored.status.allocation.is_none() {
            return Err(BindError::ClaimChanged(format!("{}/{}", meta.namespace, meta.name)));
        }
    }
    let mut with_conditions = plan.with_binding_conditions.clone();
    if let Some(generated) = &plan.create {
        let claim = create_extended_claim(client, pod, generated, &consumer).await?;
        with_conditions
            .extend(Some(Arc::new(claim)).filter(|_| generated.has_binding_conditions()));
    }
    Ok(with_conditions)
}

/// Writes a claim's `allocation` and `reservedFor`, and returns the updated claim.
async fn write_allocation(
    client: &Client,
    claim: &StoredClaim,
    allocation: &Value,
    consumer: &Value,
) -> Result<ResourceClaim, Error> {
    let meta = &claim.metadata;
    let status =
        json!({ "allocation": stamp_allocation(allocation.clone()), "reservedFor": [consumer] });
    let patch = Patch::Merge(
        json!({ "metadata": { "resourceVersion": meta.resource_version }, "status": status }),
    );
    client.patch(RESOURCE_CLAIMS, &meta.namespace, &meta.name, Some("status"), patch).await
}

/// Creates and allocates a pod's extended resource claim, and records it in the pod's status.
async fn create_extended_claim(
    client: &Client,
    pod: &Pod,
    generated: &GeneratedClaim,
    consumer: &Value,
) -> Result<ResourceClaim, Error> {
    let meta = &pod.metadata;
    let owner = json!({
        "apiVersion": "v1",
        "kind": PODS.kind,
        "name": meta.name,
        "uid": meta.uid,
        "controller": true,
    });
    let body = json!({
        "apiVersion": RESOURCE_CLAIMS.api_version(),
        "kind": RESOURCE_CLAIMS.kind,
        "metadata": {
            "generateName": format!("{}-extended-resources-", meta.name),
            "annotations": { EXTENDED_RESOURCE_CLAIM: "true" },
            "finalizers": [FINALIZER],
            "ownerReferences": [owner],
        },
        "spec": { "devices": { "requests": generated.requests } },
    });
    let claim: StoredClaim = client.create(RESOURCE_CLAIMS, &meta.namespace, &body).await?;
    let claim = write_allocation(client, &claim, &generated.allocation, consumer).await?;
    let claim_status =
        json!({ "resourceClaimName": claim.metadata.name, "requestMappings": generated.mappings });
    set_extended_claim_status(client, pod, &claim_status).await?;
    Ok(claim)
}

async fn set_extended_claim_status(client: &Client, pod: &Pod, claim: &Value) -> Result<(), Error> {
    let meta = &pod.metadata;
    let patch = json!({
        "metadata": { "uid": meta.uid },
        "status": { "extendedResourceClaimStatus": claim },
    });
    client
        .patch::<Value>(PODS, &meta.namespace, &meta.name, Some("status"), Patch::Merge(patch))
        .await
        .map(drop)
}

/// Deletes the extended resource claims of an unbound pod, because the next attempt may pick other
/// devices.
pub async fn delete_extended_claims(client: &Client, pod: &Pod) -> Result<(), Error> {
    let meta = &pod.metadata;
    let current: Pod = client.get(PODS, &meta.namespace, &meta.name).await?;
    if current.metadata.uid != meta.uid || !current.spec.node_name.is_empty() {
        // A deleted pod's claim is garbage collected, and a bound pod needs its claim.
        return Ok(());
    }
    let claims = client
        .list::<ResourceClaim>(RESOURCE_CLAIMS, &meta.namespace, &ListParams::default())
        .await?;
    for claim in
        claims.items.iter().filter(|claim| claim.extended_resource_owner() == Some(&meta.uid))
    {
        let name = &claim.metadata.name;
        let uid = &claim.metadata.uid;
        let patch = json!({
            "metadata": { "uid": uid, "$deleteFromPrimitiveList/finalizers": [FINALIZER] },
        });
        client
            .patch::<Value>(RESOURCE_CLAIMS, &meta.namespace, name, None, Patch::Strategic(patch))
            .await?;
        client
            .delete(RESOURCE_CLAIMS, &meta.namespace, name, &DeleteOptions::with_uid(uid))
            .await?;
    }
    set_extended_claim_status(client, pod, &Value::Null).await
}

/// Adds the non-deterministic fields: the allocation timestamp and a unique ID for each share.
fn stamp_allocation(mut allocation: Value) -> Value {
    allocation["allocationTimestamp"] = json!(kontiki_api::object::meta::time(Timestamp::now()));
    let results = allocation["devices"]["results"].as_array_mut().into_iter().flatten();
    for result in results.filter(|result| result["shareID"].is_string()) {
        result["shareID"] = json!(uuid::Uuid::new_v4().to_string());
    }
    allocation
}

/// Waits for the claims' binding conditions. On failure or timeout, releases all the pod's claims,
/// so that the next attempt can pick other devices on any node.
pub async fn wait_for_binding_conditions(
    client: &Client,
    pod: &Pod,
    claims: &[Arc<ResourceClaim>],
) -> Result<(), BindError> {
    for claim in claims {
        let result = tokio::time::timeout(
            BINDING_CONDITIONS_TIMEOUT,
            poll_binding_conditions(client, claim),
        )
        .await;
        let failure = match result {
            Ok(Ok(())) => continue,
            Ok(Err(BindError::BindingConditions(failure))) => failure,
            Ok(Err(error)) => return Err(error),
            Err(_) => BindingConditionError::TimedOut { claim: claim.metadata.name.clone() },
        };
        for name in pod.device_claims.iter().flatten() {
            release(client, pod, name).await?;
        }
        return Err(BindError::BindingConditions(failure));
    }
    Ok(())
}

/// Releases a pod's claims on a best-effort basis. A leftover allocation is released later if it
/// blocks scheduling.
pub async fn release_all(client: &Client, pod: &Pod) {
    for name in pod.device_claims.iter().flatten() {
        if let Err(error) = release(client, pod, name).await {
            tracing::debug!(
                pod = pod.metadata.name,
                claim = name,
                %error,
                "cannot release the claim's devices",
            );
        }
    }
}

/// Removes an unbound pod from a claim's `reservedFor`, and deallocates the claim if no other
/// consumer remains.
pub async fn release(client: &Client, pod: &Pod, claim: &str) -> Result<(), Error> {
    let namespace = &pod.metadata.namespace;
    let stored: StoredClaim = client.get(RESOURCE_CLAIMS, namespace, claim).await?;
    let mut others = stored.status.reserved_for;
    others.retain(|consumer| consumer.uid != pod.metadata.uid);
    let status = match others.is_empty() {
        true => json!({ "allocation": null, "reservedFor": null, "devices": null }),
        false => json!({ "reservedFor": others }),
    };
    let patch = json!({
        "metadata": { "resourceVersion": stored.metadata.resource_version },
        "status": status,
    });
    client
        .patch::<Value>(RESOURCE_CLAIMS, namespace, claim, Some("status"), Patch::Merge(patch))
        .await
        .map(drop)
}

async fn poll_binding_conditions(client: &Client, claim: &ResourceClaim) -> Result<(), BindError> {
    let mut backoff = POLL_BACKOFF.start();
    loop {
        let conditions: ClaimConditions =
            client.get(RESOURCE_CLAIMS, &claim.metadata.namespace, &claim.metadata.name).await?;
        if conditions.are_met().map_err(BindError::BindingConditions)? {
            return Ok(());
        }
        tokio::time::sleep(backoff.next_delay().mul_f64(rand::random_range(0.5..1.0))).await;
    }
}
