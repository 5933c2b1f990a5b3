//! Binding conditions: a driver sets them on a claim's status once a device is ready for its node.

use serde::Deserialize;

use crate::model::{condition::ConditionStatus, devices::DeviceId, list};

#[derive(Debug, thiserror::Error)]
pub enum BindingConditionError {
    #[error(
        "device binding failed: {}/{}/{}: {condition}",
        device.driver,
        device.pool,
        device.device
    )]
    Failed { device: DeviceId, condition: String },
    #[error("device binding timeout: claim={claim}")]
    TimedOut { claim: String },
}

/// The required and the reported conditions of a ResourceClaim's devices.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ClaimConditions {
    status: ClaimStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ClaimStatus {
    allocation: Option<Allocation>,
    #[serde(deserialize_with = "list")]
    devices: Vec<DeviceStatus>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Allocation {
    devices: DeviceAllocation,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DeviceAllocation {
    #[serde(deserialize_with = "list")]
    results: Vec<AllocationResult>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct AllocationResult {
    #[serde(flatten)]
    id: DeviceId,
    #[serde(rename = "shareID")]
    share_id: Option<String>,
    #[serde(deserialize_with = "list")]
    binding_conditions: Vec<String>,
    #[serde(deserialize_with = "list")]
    binding_failure_conditions: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DeviceStatus {
    #[serde(flatten)]
    id: DeviceId,
    #[serde(rename = "shareID")]
    share_id: Option<String>,
    #[serde(deserialize_with = "list")]
    conditions: Vec<DeviceCondition>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct DeviceCondition {
    r#type: String,
    status: ConditionStatus,
}

impl ClaimConditions {
    /// Whether all binding conditions of the claim's devices are true.
    ///
    /// # Errors
    /// A binding failure condition is true.
    pub fn are_met(&self) -> Result<bool, BindingConditionError> {
        let mut are_met = true;
        for result in
            self.status.allocation.iter().flat_map(|allocation| &allocation.devices.results)
        {
            let status = self
                .status
                .devices
                .iter()
                .find(|status| status.id == result.id && status.share_id == result.share_id);
            let conditions = status.map_or(&[][..], |status| &status.conditions);
            let is_true = |name: &String| {
                conditions.iter().any(|condition| {
                    condition.r#type == *name && condition.status == ConditionStatus::True
                })
            };
            if let Some(condition) =
                result.binding_failure_conditions.iter().find(|name| is_true(name))
            {
                return Err(BindingConditionError::Failed {
                    device: result.id.clone(),
                    condition: condition.clone(),
                });
            }
            are_met &= result.binding_conditions.iter().all(is_true);
        }
        Ok(are_met)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn device_readiness_follows_binding_conditions() {
        let result = json!({
            "driver": "d",
            "pool": "p",
            "device": "x",
            "bindingConditions": ["Attached"],
            "bindingFailureConditions": ["Broken"],
        });
        let claim = |conditions: &[&str]| {
            let conditions: Vec<Value> =
                conditions.iter().map(|name| json!({"type": name, "status": "True"})).collect();
            let devices =
                json!([{"driver": "d", "pool": "p", "device": "x", "conditions": conditions}]);
            json!({
                "status": {"allocation": {"devices": {"results": [result]}}, "devices": devices},
            })
        };
        let are_ready = |claim: &Value| {
            ClaimConditions::deserialize(claim)
                .unwrap()
                .are_met()
                .map_err(|error| error.to_string())
        };
        assert_eq!(are_ready(&claim(&[])), Ok(false));
        assert_eq!(are_ready(&claim(&["Attached"])), Ok(true));
        assert_eq!(
            are_ready(&claim(&["Attached", "Broken"])),
            Err("device binding failed: d/p/x: Broken".to_owned())
        );
    }
}
