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
        result::{ClaimAllocation, Made, Plan},
    },
    model::{
        EXTENDED_RESOURCE_CLAIM, Meta, Pod,
        devices::{Consumer, ResourceClaim},
    },
};

/// Protects an allocated claim from deletion.
const FINALIZER: &str = "resource.kubernetes.io/delete-protection";
/// Timeout for a claim's binding conditions.
const READY_DEADLINE: Duration = Duration::from_secs(600);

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
    async fn of(&self, claim: &ResourceClaim) -> MutexGuard<'_, ()> {
        let number: usize = claim.metadata.uid.bytes().map(usize::from).sum();
        self.0[number % self.0.len()].lock().await
    }
}

/// The metadata of claims, as returned by the write of their allocation.
pub type Given = parking_lot::Mutex<Vec<Meta>>;

/// Allocates and reserves a pod's claims. Returns the claims with binding conditions to wait for.
pub async fn allocate(
    client: &Client,
    pod: &Pod,
    plan: &Plan,
    turns: &ClaimLocks,
    given: &Given,
) -> Result<Vec<Arc<ResourceClaim>>, BindError> {
    let user =
        json!({ "resource": PODS.plural, "name": pod.metadata.name, "uid": pod.metadata.uid });
    for ClaimAllocation { claim, allocation, .. } in &plan.allocate {
        let _turn = turns.of(claim).await;
        let meta = &claim.metadata;
        // The finalizer keeps the claim until it is deallocated.
        let finalizers = json!({ "metadata": { "uid": meta.uid, "finalizers": [FINALIZER] } });
        let stored: StoredClaim = client
            .patch(RESOURCE_CLAIMS, &meta.namespace, &meta.name, None, Patch::Strategic(finalizers))
            .await?;
        if stored.status.allocation.is_some() {
            return Err(BindError::Devices(format!("{}/{}", meta.namespace, meta.name)));
        }
        let written = write_allocation(client, &stored, allocation, &user).await?;
        given.lock().push(written.metadata);
    }
    for claim in &plan.share {
        let _turn = turns.of(claim).await;
        let meta = &claim.metadata;
        let patch = Patch::Strategic(
            json!({ "metadata": { "uid": meta.uid }, "status": { "reservedFor": [user] } }),
        );
        let stored: StoredClaim = client
            .patch(RESOURCE_CLAIMS, &meta.namespace, &meta.name, Some("status"), patch)
            .await?;
        if stored.status.allocation.is_none() {
            return Err(BindError::Devices(format!("{}/{}", meta.namespace, meta.name)));
        }
    }
    let mut prepare = plan.prepare.clone();
    if let Some(made) = &plan.make {
        let claim = make(client, pod, made, &user).await?;
        prepare.extend(Some(Arc::new(claim)).filter(|_| made.waits()));
    }
    Ok(prepare)
}

/// Writes a claim's `allocation` and `reservedFor`, and returns the updated claim.
async fn write_allocation(
    client: &Client,
    claim: &StoredClaim,
    allocation: &Value,
    user: &Value,
) -> Result<ResourceClaim, Error> {
    let meta = &claim.metadata;
    let status = json!({ "allocation": complete(allocation.clone()), "reservedFor": [user] });
    let patch = Patch::Merge(
        json!({ "metadata": { "resourceVersion": meta.resource_version }, "status": status }),
    );
    client.patch(RESOURCE_CLAIMS, &meta.namespace, &meta.name, Some("status"), patch).await
}

/// Creates and allocates a pod's extended resource claim, and records it in the pod's status.
async fn make(
    client: &Client,
    pod: &Pod,
    made: &Made,
    user: &Value,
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
        "spec": { "devices": { "requests": made.requests } },
    });
    let claim: StoredClaim = client.create(RESOURCE_CLAIMS, &meta.namespace, &body).await?;
    let claim = write_allocation(client, &claim, &made.allocation, user).await?;
    let claim_status =
        json!({ "resourceClaimName": claim.metadata.name, "requestMappings": made.mappings });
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
pub async fn withdraw(client: &Client, pod: &Pod) -> Result<(), Error> {
    let meta = &pod.metadata;
    let now: Pod = client.get(PODS, &meta.namespace, &meta.name).await?;
    if now.metadata.uid != meta.uid || !now.spec.node_name.is_empty() {
        // A deleted pod's claim is garbage collected, and a bound pod needs its claim.
        return Ok(());
    }
    let claims = client
        .list::<ResourceClaim>(RESOURCE_CLAIMS, &meta.namespace, &ListParams::default())
        .await?;
    for claim in claims.items.iter().filter(|claim| claim.extended_for() == Some(&meta.uid)) {
        let name = &claim.metadata.name;
        let uid = &claim.metadata.uid;
        let unprotected = json!({
            "metadata": { "uid": uid, "$deleteFromPrimitiveList/finalizers": [FINALIZER] },
        });
        client
            .patch::<Value>(
                RESOURCE_CLAIMS,
                &meta.namespace,
                name,
                None,
                Patch::Strategic(unprotected),
            )
            .await?;
        client
            .delete(RESOURCE_CLAIMS, &meta.namespace, name, &DeleteOptions::with_uid(uid))
            .await?;
    }
    set_extended_claim_status(client, pod, &Value::Null).await
}

/// Adds the non-deterministic fields: the allocation timestamp and a unique ID for each share.
fn complete(mut allocation: Value) -> Value {
    allocation["allocationTimestamp"] = json!(kontiki_api::object::meta::time(Timestamp::now()));
    let results = allocation["devices"]["results"].as_array_mut().into_iter().flatten();
    for result in results.filter(|result| result["shareID"].is_string()) {
        result["shareID"] = json!(uuid::Uuid::new_v4().to_string());
    }
    allocation
}

/// Waits for the claims' binding conditions. On failure or timeout, releases all the pod's claims,
/// so that the next attempt can pick other devices on any node.
pub async fn ready(
    client: &Client,
    pod: &Pod,
    claims: &[Arc<ResourceClaim>],
) -> Result<(), BindError> {
    for claim in claims {
        let waited = tokio::time::timeout(READY_DEADLINE, until_ready(client, claim)).await;
        let why = match waited {
            Ok(Ok(())) => continue,
            Ok(Err(BindError::Preparation(why))) => why,
            Ok(Err(error)) => return Err(error),
            Err(_) => BindingConditionError::TimedOut { claim: claim.metadata.name.clone() },
        };
        for name in pod.device_claims.iter().flatten() {
            release(client, pod, name).await?;
        }
        return Err(BindError::Preparation(why));
    }
    Ok(())
}

/// Releases a pod's claims on a best-effort basis. A leftover allocation is released later if it
/// blocks scheduling.
pub async fn give_back(client: &Client, pod: &Pod) {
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

async fn until_ready(client: &Client, claim: &ResourceClaim) -> Result<(), BindError> {
    let mut backoff = POLL_BACKOFF.start();
    loop {
        let conditions: ClaimConditions =
            client.get(RESOURCE_CLAIMS, &claim.metadata.namespace, &claim.metadata.name).await?;
        if conditions.are_met().map_err(BindError::Preparation)? {
            return Ok(());
        }
        tokio::time::sleep(backoff.next_delay().mul_f64(rand::random_range(0.5..1.0))).await;
    }
}
