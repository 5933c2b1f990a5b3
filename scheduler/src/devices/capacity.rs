//! Consumable capacity: how much a claim consumes of a device that several claims can share. Pure.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#consumable-capacity>

use std::collections::BTreeMap;

use kontiki_api::quantity::Quantity;

use crate::model::devices::{Capacity, Device, ExactDeviceRequest, Range, RequestPolicy};

/// Quantities by capacity name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Returns zero for an invalid quantity.
pub fn parse_quantity(text: &str) -> Quantity {
    text.parse().unwrap_or_default()
}

/// Returns the capacity that a request consumes: requested amounts rounded up to a valid value, and
/// defaults for the rest. `None` if the device lacks a requested capacity or its request policy
/// rejects the amount.
pub fn consumed_capacity(device: &Device, request: &ExactDeviceRequest) -> Option<Amounts> {
    let requested = &request.capacity.requests;
    if requested.keys().any(|name| !device.capacity.contains_key(name)) {
        return None;
    }
    let consume = |(name, capacity): (&String, &Capacity)| {
        let amount =
            consumed_amount(capacity, requested.get(name).map(|text| parse_quantity(text)));
        let is_allowed =
            capacity.request_policy.as_ref().is_none_or(|policy| policy_allows(policy, amount));
        is_allowed.then(|| (name.clone(), amount))
    };
    device.capacity.iter().map(consume).collect()
}

fn consumed_amount(capacity: &Capacity, requested: Option<Quantity>) -> Quantity {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        return parse_quantity(
            policy.and_then(|policy| policy.default.as_deref()).unwrap_or(&capacity.value),
        );
    };
    let Some(policy) = policy else { return requested };
    match &policy.valid_range {
        Some(range) => round_up(range, requested),
        None => policy
            .valid_values
            .iter()
            .map(|text| parse_quantity(text))
            .find(|valid| requested <= *valid)
            .unwrap_or(requested),
    }
}

/// Rounds an amount up to `min + n * step`.
fn round_up(range: &Range, requested: Quantity) -> Quantity {
    let min = parse_quantity(&range.min);
    if requested < min {
        return min;
    }
    match range.step.as_deref().map(|step| parse_quantity(step).milli()) {
        Some(step) if step > 0 => {
            let excess = (requested - min).milli();
            Quantity::from_milli(min.milli() + excess + (step - excess % step) % step)
        }
        _ => requested,
    }
}

fn policy_allows(policy: &RequestPolicy, amount: Quantity) -> bool {
    if policy.default.as_deref().is_some_and(|default| parse_quantity(default) == amount) {
        return true;
    }
    match &policy.valid_range {
        Some(range) => {
            range.max.as_deref().is_none_or(|max| amount <= parse_quantity(max))
                && round_up(range, amount) == amount
        }
        None => {
            policy.valid_values.is_empty()
                || policy.valid_values.iter().any(|valid| parse_quantity(valid) == amount)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn consumed(policy: Value, requested: Option<&str>) -> Option<String> {
        let device =
            json!({ "capacity": { "memory": { "value": "40Gi", "requestPolicy": policy } } });
        let requests = requested.map_or(json!({}), |requested| json!({ "memory": requested }));
        let device: Device = serde_json::from_value(device).unwrap_or_default();
        let request: ExactDeviceRequest =
            serde_json::from_value(json!({ "capacity": { "requests": requests } }))
                .unwrap_or_default();
        consumed_capacity(&device, &request).map(|amounts| amounts["memory"].to_binary())
    }

    #[test]
    fn consumed_capacity_follows_the_request_policy() {
        let range = json!({
            "default": "1Gi",
            "validRange": { "min": "2Gi", "max": "8Gi", "step": "2Gi" },
        });
        let values = json!({ "default": "5Gi", "validValues": ["5Gi", "10Gi"] });
        for (policy, requested, amount) in [
            (&Value::Null, None, Some("40Gi")),
            (&Value::Null, Some("3Gi"), Some("3Gi")),
            (&range, None, Some("1Gi")),
            (&range, Some("1Gi"), Some("2Gi")),
            (&range, Some("5Gi"), Some("6Gi")),
            (&range, Some("9Gi"), None),
            (&values, Some("6Gi"), Some("10Gi")),
            (&values, Some("11Gi"), None),
        ] {
            assert_eq!(
                consumed(policy.clone(), requested).as_deref(),
                amount,
                "{policy} {requested:?}"
            );
        }
        let request: ExactDeviceRequest =
            serde_json::from_value(json!({ "capacity": { "requests": { "cores": "1" } } }))
                .unwrap_or_default();
        assert_eq!(
            consumed_capacity(&Device::default(), &request),
            None,
            "the device has no cores"
        );
    }
}
