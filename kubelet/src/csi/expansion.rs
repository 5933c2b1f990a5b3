//! Node-side volume expansion: grows the file system when the PVC reports a pending resize or is
//! smaller than its volume.
//!
//! <https://kubernetes.io/docs/concepts/storage/persistent-volumes/#expanding-persistent-volumes-claims>

use std::collections::BTreeMap;

use anyhow::{Result, anyhow};
use jiff::Timestamp;
use k8s_openapi::{
    api::core::v1::{PersistentVolume, PersistentVolumeClaim, PersistentVolumeClaimCondition},
    apimachinery::pkg::api::resource::Quantity as QuantityText,
};
use kontiki_api::{quantity::Quantity, resources::PERSISTENT_VOLUME_CLAIMS};
use kontiki_client::{Client, Patch};
use kontiki_proto::{
    csi::{CapacityRange, NodeExpandVolumeRequest, node_service_capability::rpc},
    plugin,
};
use serde_json::{Value, json};
use tonic::Code;

use super::{Csi, driver::is_non_final, mount::MountOperation, path_string};

/// PVC condition: node-side expansion is pending.
const PENDING: &str = "FileSystemResizePending";
/// PVC condition: node-side expansion failed.
const FAILED: &str = "NodeResizeError";
/// All resize conditions. They are removed when the expansion completes.
const CONDITIONS: [&str; 4] = [PENDING, FAILED, "Resizing", "ControllerResizeError"];

/// A pending node-side expansion of a PVC.
#[derive(Clone, Debug, PartialEq)]
pub struct PendingExpansion {
    pub namespace: String,
    /// The PVC's name.
    pub claim: String,
    /// The target size, as a quantity.
    pub capacity: String,
    /// The PVC's current conditions.
    pub conditions: Vec<PersistentVolumeClaimCondition>,
}

/// Returns the pending expansion of a PVC, if any. Always `None` for a read-only mount
/// (`read_only`), because a read-only file system cannot be expanded.
pub fn pending_expansion_of(
    claim: &PersistentVolumeClaim,
    volume: &PersistentVolume,
    read_only: bool,
) -> Option<PendingExpansion> {
    let status = claim.status.as_ref().filter(|_| !read_only)?;
    let conditions = status.conditions.as_deref().unwrap_or_default();
    let storage = |list: &Option<BTreeMap<String, QuantityText>>| {
        Some(list.as_ref()?.get("storage")?.0.clone())
    };
    let capacity = storage(&volume.spec.as_ref()?.capacity)?;
    let allocated = storage(&status.allocated_resources);
    let is_larger = || {
        let current = storage(&status.capacity)?.parse::<Quantity>().ok()?;
        Some(current < capacity.parse().ok()?)
    };
    let is_requested = match status
        .allocated_resource_statuses
        .as_ref()
        .and_then(|statuses| statuses.get("storage"))
    {
        Some(resize_status) => {
            resize_status == "NodeResizePending" || resize_status == "NodeResizeInProgress"
        }
        // No controller records the resize status, so compare the sizes.
        None if allocated.is_none() => is_larger() == Some(true),
        None => conditions
            .iter()
            .any(|condition| condition.type_ == PENDING && condition.status == "True"),
    };
    is_requested.then(|| PendingExpansion {
        namespace: claim.metadata.namespace.clone().unwrap_or_default(),
        claim: claim.metadata.name.clone().unwrap_or_default(),
        capacity: allocated.unwrap_or(capacity),
        conditions: conditions.to_vec(),
    })
}

impl PendingExpansion {
    /// Records the completed expansion in the PVC's status.
    pub async fn finish(&self, client: &Client) -> Result<()> {
        self.patch_status(client, self.success_patch()).await
    }

    /// Records a failure in the PVC's status. An infeasible expansion is not retried until a
    /// different size is requested.
    pub async fn fail(&self, client: &Client, error: &str, is_infeasible: bool) -> Result<()> {
        match self.failure_patch(error, is_infeasible, Timestamp::now()) {
            Some(status) => self.patch_status(client, status).await,
            None => Ok(()),
        }
    }

    fn success_patch(&self) -> Value {
        let is_other = |condition: &&PersistentVolumeClaimCondition| {
            !CONDITIONS.contains(&condition.type_.as_str())
        };
        let conditions: Vec<_> = self.conditions.iter().filter(is_other).collect();
        json!({
            "capacity": { "storage": self.capacity },
            "conditions": conditions,
            "allocatedResourceStatuses": null,
        })
    }

    /// The status patch for a failure, or `None` if the PVC already reports it.
    fn failure_patch(&self, error: &str, is_infeasible: bool, now: Timestamp) -> Option<Value> {
        let message = format!("failed to expand pvc with {error}");
        let is_reported = |condition: &PersistentVolumeClaimCondition| {
            condition.type_ == FAILED && condition.message.as_ref() == Some(&message)
        };
        if !is_infeasible && self.conditions.iter().any(is_reported) {
            return None;
        }
        let since = now.strftime("%Y-%m-%dT%H:%M:%SZ").to_string();
        let failed = json!({
            "type": FAILED,
            "status": "True",
            "lastTransitionTime": since,
            "message": message,
        });
        let others = self.conditions.iter().filter(|condition| condition.type_ != FAILED);
        let conditions: Vec<_> = others.map(|condition| json!(condition)).chain([failed]).collect();
        let mut status = json!({ "conditions": conditions });
        if is_infeasible {
            status["allocatedResourceStatuses"] = json!({"storage": "NodeResizeInfeasible"});
        }
        Some(status)
    }

    async fn patch_status(&self, client: &Client, status: Value) -> Result<()> {
        let patch = Patch::Merge(json!({ "status": status }));
        let result = client
            .patch::<Value>(
                PERSISTENT_VOLUME_CLAIMS,
                &self.namespace,
                &self.claim,
                Some("status"),
                patch,
            )
            .await;
        Ok(result.map(drop)?)
    }
}

impl Csi {
    /// Expands the file system and records the outcome in the PVC's status.
    pub(super) async fn expand(
        &self,
        operation: &MountOperation<'_>,
        expansion: &PendingExpansion,
    ) -> Result<()> {
        if operation.driver.supports(rpc::Type::ExpandVolume) {
            let required_bytes = expansion
                .capacity
                .parse::<Quantity>()
                .map(|quantity| quantity.value())
                .unwrap_or_default();
            let request = NodeExpandVolumeRequest {
                volume_id: operation.volume_spec.handle.clone(),
                volume_path: path_string(&operation.target),
                capacity_range: Some(CapacityRange { required_bytes, limit_bytes: 0 }),
                staging_target_path: operation.staging_path.clone(),
                volume_capability: Some(operation.capability.clone()),
                secrets: self.secret(operation.volume_spec.expand_secret.as_ref()).await?,
            };
            if let Err(status) = operation.driver.expand(request).await {
                let error = format!(
                    "Expander.NodeExpand failed to expand the volume : {}",
                    plugin::error_message(&status)
                );
                let is_infeasible = matches!(
                    status.code(),
                    Code::InvalidArgument | Code::OutOfRange | Code::NotFound
                );
                if !is_non_final(&status) {
                    expansion.fail(&self.client, &error, is_infeasible).await?;
                }
                // A driver without online expansion must not block the mount.
                return if status.code() == Code::FailedPrecondition {
                    Ok(())
                } else {
                    Err(anyhow!(error))
                };
            }
        }
        expansion.finish(&self.client).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn pending_expansion(status: Value) -> Option<PendingExpansion> {
        let volume =
            serde_json::from_value(json!({"spec": {"capacity": {"storage": "2Gi"}}})).unwrap();
        let claim = json!({"metadata": {"name": "c", "namespace": "n"}, "status": status});
        let claim = serde_json::from_value(claim).unwrap();
        assert_eq!(
            pending_expansion_of(&claim, &volume, true),
            None,
            "a read-only volume is not expanded"
        );
        pending_expansion_of(&claim, &volume, false)
    }

    #[test]
    fn pending_expansion_is_detected_from_pvc_status() {
        assert_eq!(
            pending_expansion(json!({"phase": "Bound", "capacity": {"storage": "2Gi"}})),
            None
        );
        assert_eq!(
            pending_expansion(json!({"capacity": {"storage": "1Gi"}})).unwrap().capacity,
            "2Gi"
        );
        let with = |resize_status: &str| {
            let capacity = json!({"storage": "1Gi"});
            let allocated = json!({"storage": "1500Mi"});
            let statuses = json!({"storage": resize_status});
            pending_expansion(json!({
                "capacity": capacity,
                "allocatedResources": allocated,
                "allocatedResourceStatuses": statuses,
            }))
        };
        assert_eq!(
            (with("ControllerResizeInProgress"), with("NodeResizeInfeasible")),
            (None, None)
        );
        let expansion = with("NodeResizePending").unwrap();
        assert_eq!((expansion.claim.as_str(), expansion.capacity.as_str()), ("c", "1500Mi"));
    }

    #[test]
    fn expansion_outcome_is_recorded_in_pvc_status() {
        let conditions =
            json!([{"type": PENDING, "status": "True"}, {"type": "Other", "status": "True"}]);
        let mut expansion =
            pending_expansion(json!({"capacity": {"storage": "1Gi"}, "conditions": conditions}))
                .unwrap();
        let kinds = |status: &Value| -> Vec<String> {
            let conditions = status["conditions"].as_array().unwrap();
            conditions
                .iter()
                .map(|condition| condition["type"].as_str().unwrap().to_owned())
                .collect()
        };
        assert_eq!(kinds(&expansion.success_patch()), ["Other"]);
        let failed = expansion.failure_patch("no", false, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(kinds(&failed), [PENDING, "Other", FAILED]);
        assert_eq!(failed.get("allocatedResourceStatuses"), None);
        expansion.conditions = serde_json::from_value(failed["conditions"].clone()).unwrap();
        assert_eq!(
            expansion.failure_patch("no", false, Timestamp::UNIX_EPOCH),
            None,
            "an unchanged failure is not reported again"
        );
        let never = expansion.failure_patch("no", true, Timestamp::UNIX_EPOCH).unwrap();
        assert_eq!(never["allocatedResourceStatuses"]["storage"], "NodeResizeInfeasible");
    }
}
