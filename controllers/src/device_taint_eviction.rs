//! The device taint eviction controller: evicts pods that use a device with a `NoExecute` taint
//! once their claim's toleration expires.
//!
//! Reads pods, ResourceClaims and ResourceSlices; sets the `DisruptionTarget` condition on a pod
//! and deletes it.
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#device-taints-and-tolerations>

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::{
    resources::PODS,
    taint::{NO_EXECUTE, Taint},
};
use kontiki_client::{DeleteOptions, events::EventType, reflector::ObjectKey};
use parking_lot::Mutex;
use serde::{Deserialize, Deserializer};
use tokio_util::sync::CancellationToken;

use crate::{
    context::context,
    disruption_target,
    model::{Meta, Pod, objects},
    pod_control::reference,
    resource_claim::{AllocatedDevice, ResourceClaim},
    run::{self, ReconcileResult, ignore_not_found},
};

context!(Context reads resource_slices, resource_claims, pods);

/// Annotation on a claim generated for a pod's extended resources. Users cannot add tolerations to
/// such a claim, so it never causes an eviction.
const EXTENDED_RESOURCE_CLAIM: &str = "resource.kubernetes.io/extended-resource-claim";

/// The fields of a ResourceSlice that eviction needs.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ResourceSlice {
    pub metadata: Meta,
    pub spec: ResourceSliceSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct ResourceSliceSpec {
    pub driver: String,
    pub pool: Pool,
    #[serde(deserialize_with = "with_eviction_taints")]
    devices: Vec<Device>,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Pool {
    pub name: String,
    /// Slices with an older generation are ignored.
    generation: i64,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Device {
    name: String,
    taints: Vec<Taint>,
}

objects!(ResourceSlice);

/// Keeps only devices with `NoExecute` taints, to avoid caching thousands of irrelevant devices.
fn with_eviction_taints<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Vec<Device>, D::Error> {
    let mut devices = Option::<Vec<Device>>::deserialize(deserializer)?.unwrap_or_default();
    devices.iter_mut().for_each(|device| device.taints.retain(|taint| taint.effect == NO_EXECUTE));
    devices.retain(|device| !device.taints.is_empty());
    Ok(devices)
}

/// Returns a device's `NoExecute` taints. `slices` are the ResourceSlices of its pool.
fn device_taints<'a>(device: &AllocatedDevice, slices: &'a [Arc<ResourceSlice>]) -> &'a [Taint] {
    let newest = slices.iter().map(|slice| slice.spec.pool.generation).max();
    let current = slices.iter().filter(|slice| Some(slice.spec.pool.generation) == newest);
    let entry =
        current.flat_map(|slice| &slice.spec.devices).find(|listed| listed.name == device.device);
    entry.map_or(&[], |listed| &listed.taints)
}

/// The time at which `taints` evict the pods that use `device`; `None` if all taints are tolerated
/// indefinitely.
fn taint_eviction_time(
    device: &AllocatedDevice,
    taints: &[Taint],
    now: Timestamp,
) -> Option<Timestamp> {
    let eviction_time_for = |taint: &Taint| {
        let added = taint.time_added.unwrap_or(now);
        let matching = device
            .tolerations
            .iter()
            .filter(|toleration| toleration.effect == NO_EXECUTE && toleration.tolerates(taint));
        let times: Vec<Option<i64>> =
            matching.map(|toleration| toleration.toleration_seconds).collect();
        // A toleration without `tolerationSeconds` takes precedence over time-limited tolerations.
        let seconds =
            times.into_iter().collect::<Option<Vec<i64>>>()?.into_iter().min().unwrap_or(0);
        Some(added.checked_add(SignedDuration::from_secs(seconds.max(0))).unwrap_or(Timestamp::MAX))
    };
    taints.iter().filter_map(eviction_time_for).min()
}

/// Pods with a scheduled eviction, and their UIDs.
type PendingEvictions = Arc<Mutex<HashMap<ObjectKey, String>>>;

/// Starts the device taint eviction controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("device_taint_eviction");
    let consumers = |claim: &ResourceClaim| {
        let namespace = claim.metadata.namespace.clone();
        claim.pods().map(|(name, _)| ObjectKey::new(namespace.clone(), name)).collect::<Vec<_>>()
    };
    let handler_queue = Arc::clone(&queue);
    context.pods.on_change(move |change| {
        let old = change.old.as_ref();
        let new = change.new.as_ref();
        let scheduled = new.filter(|pod| {
            !pod.spec.node_name.is_empty() && pod.resource_claim_keys().next().is_some()
        });
        let is_unchanged = old.is_some_and(|old| {
            new.is_some_and(|new| {
                old.spec.node_name == new.spec.node_name
                    && old.resource_claim_keys().eq(new.resource_claim_keys())
            })
        });
        if scheduled.is_some() && !is_unchanged
            || new.is_none() && old.is_some_and(|old| old.resource_claim_keys().next().is_some())
        {
            handler_queue.add(change.key.clone());
        }
    });
    let handler_queue = Arc::clone(&queue);
    context.resource_claims.on_old_and_new(move |claim| {
        consumers(claim).into_iter().for_each(|pod| handler_queue.add(pod));
    });
    let handler_context = Arc::clone(context);
    let handler_queue = Arc::clone(&queue);
    context.resource_slices.on_change(move |change| {
        let Some(slice) = change.new.as_ref().or(change.old.as_ref()) else { return };
        let driver = &slice.spec.driver;
        let pool = &slice.spec.pool.name;
        let mut slices = handler_context.resource_slices.by_pool(driver, pool);
        slices.extend(change.old.clone());
        if slices.iter().any(|slice| !slice.spec.devices.is_empty()) {
            handler_context
                .resource_claims
                .by_pool(driver, pool)
                .iter()
                .flat_map(|claim| consumers(claim))
                .for_each(|pod| handler_queue.add(pod));
        }
    });
    let context = Arc::clone(context);
    let pending = PendingEvictions::default();
    Box::pin(async move {
        let reconcile = move |key| reconcile(Arc::clone(&context), Arc::clone(&pending), key);
        run::run(queue, "device_taint_eviction", cancel, reconcile).await;
    })
}

/// The earliest eviction time that a claim's devices impose on the pod with this UID.
fn eviction_time(
    context: &Context,
    claim: &ResourceClaim,
    uid: &str,
    now: Timestamp,
) -> Option<Timestamp> {
    let is_consumer = claim.pods().any(|(_, consumer)| consumer == uid);
    if !is_consumer || claim.metadata.annotation(EXTENDED_RESOURCE_CLAIM) == "true" {
        return None;
    }
    let device_eviction_time = |device: &AllocatedDevice| {
        let slices = context.resource_slices.by_pool(&device.driver, &device.pool);
        taint_eviction_time(device, device_taints(device, &slices), now)
    };
    claim.devices().filter_map(device_eviction_time).min()
}

async fn reconcile(
    context: Arc<Context>,
    pending: PendingEvictions,
    key: ObjectKey,
) -> ReconcileResult {
    let is_evictable = |pod: &Arc<Pod>| {
        !pod.spec.node_name.is_empty() && !pod.metadata.is_terminating() && !pod.is_terminal()
    };
    let Some(pod) = context.pods.get(&key.namespace, &key.name).filter(is_evictable) else {
        pending.lock().remove(&key);
        return Ok(None);
    };
    let meta = &pod.metadata;
    let now = Timestamp::now();
    let record_event = |message: &str| {
        let object = reference(meta, PODS);
        context.recorder.for_component("device-taint-eviction-controller").event(
            &object,
            EventType::Normal,
            "DeviceTaintManagerEviction",
            message.to_owned(),
        );
    };
    let claims = pod
        .resource_claim_keys()
        .filter_map(|claim| context.resource_claims.get(&claim.namespace, &claim.name));
    let Some(evict_at) =
        claims.filter_map(|claim| eviction_time(&context, &claim, &meta.uid, now)).min()
    else {
        // Report a cancellation only if an eviction was scheduled.
        let cancelled = pending.lock().remove(&key);
        if cancelled.is_some_and(|uid| uid == meta.uid) {
            record_event("Cancelling deletion");
        }
        return Ok(None);
    };
    if evict_at > now {
        pending.lock().insert(key, meta.uid.clone());
        return Ok(Some(Duration::try_from(evict_at.duration_since(now)).unwrap_or_default()));
    }
    record_event("Marking for deletion");
    let message = "Device Taint manager: deleting due to NoExecute taint";
    disruption_target::mark(&context, &pod, "DeletionByDeviceTaintManager", message).await?;
    ignore_not_found(
        context
            .client()
            .delete(PODS, &key.namespace, &key.name, &DeleteOptions::with_uid(&meta.uid))
            .await,
    )?;
    pending.lock().remove(&key);
    Ok(None)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;
    use crate::testing;

    #[test]
    fn eviction_time_follows_claim_toleration_seconds() {
        let at = |second| Timestamp::from_second(second).unwrap();
        let taint = Taint { time_added: Some(at(100)), ..Taint::new("broken", NO_EXECUTE) };
        let evict_at = |tolerations: Value| {
            let device =
                serde_json::from_value(json!({"device": "d", "tolerations": tolerations})).unwrap();
            super::taint_eviction_time(&device, std::slice::from_ref(&taint), at(500))
        };
        let matching = |seconds: Value| {
            json!({
                "key": "broken",
                "operator": "Exists",
                "effect": NO_EXECUTE,
                "tolerationSeconds": seconds,
            })
        };
        assert_eq!(evict_at(json!([])), Some(at(100)));
        assert_eq!(evict_at(json!([matching(json!(30)), matching(json!(60))])), Some(at(130)));
        assert_eq!(evict_at(json!([matching(json!(30)), matching(Value::Null)])), None);
        assert_eq!(evict_at(json!([matching(json!(i64::MAX))])), Some(Timestamp::MAX));
    }

    #[tokio::test(start_paused = true)]
    async fn pod_using_a_tainted_device_is_marked_for_eviction() {
        let device = json!({"driver": "x.org", "pool": "p", "device": "gpu", "request": "r"});
        let claim = json!({
            "apiVersion": "resource.k8s.io/v1",
            "kind": "ResourceClaim",
            "metadata": {"name": "c", "namespace": "n"},
            "status": {
                "allocation": {"devices": {"results": [device]}},
                "reservedFor": [{"resource": "pods", "name": "p", "uid": "u"}],
            },
        });
        let slice = |name: &str, generation: i64, taints: Value| {
            json!({
                "apiVersion": "resource.k8s.io/v1",
                "kind": "ResourceSlice",
                "metadata": {"name": name},
                "spec": {
                    "driver": "x.org",
                    "pool": {"name": "p", "generation": generation},
                    "devices": [{"name": "gpu", "taints": taints}],
                },
            })
        };
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "namespace": "n", "uid": "u"},
            "spec": {"nodeName": "x", "resourceClaims": [{"name": "c", "resourceClaimName": "c"}]},
        });
        let taints =
            json!([{"key": "broken", "effect": "NoExecute", "timeAdded": "2020-01-01T00:00:00Z"}]);
        let objects = [claim, slice("old", 1, json!([])), slice("new", 2, taints), pod];
        let is_marked = |pod: &Value| {
            pod["status"]["conditions"][0]["reason"] == "DeletionByDeviceTaintManager"
        };
        testing::run_until_object_matches(&[start], objects, [], ("v1/pods", "n/p"), is_marked)
            .await;
    }
}
