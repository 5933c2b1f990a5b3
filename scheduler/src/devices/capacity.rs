//! Consumable capacity: how much a claim consumes of a device that several claims can share. Pure.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/#consumable-capacity>

use std::collections::BTreeMap;

use kontiki_api::quantity::Quantity;

use crate::model::devices::{Capacity, Device, ExactRequest, Range, RequestPolicy};

/// Quantities by capacity name.
pub type Amounts = BTreeMap<String, Quantity>;

/// Parses a quantity. Returns zero if it is invalid.
pub fn read(text: &str) -> Quantity {
    text.parse().unwrap_or_default()
}

/// Returns the capacity that a request consumes: requested amounts rounded up to a valid value, and
/// defaults for the rest. `None` if the device lacks a requested capacity or its request policy
/// rejects the amount.
pub fn taken(device: &Device, request: &ExactRequest) -> Option<Amounts> {
    let requested = &request.capacity.requests;
    if requested.keys().any(|name| !device.capacity.contains_key(name)) {
        return None;
    }
    let one = |(name, capacity): (&String, &Capacity)| {
        let amount = amount(capacity, requested.get(name).map(|text| read(text)));
        let is_given =
            capacity.request_policy.as_ref().is_none_or(|policy| policy_allows(policy, amount));
        is_given.then(|| (name.clone(), amount))
    };
    device.capacity.iter().map(one).collect()
}

fn amount(capacity: &Capacity, requested: Option<Quantity>) -> Quantity {
    let policy = capacity.request_policy.as_ref();
    let Some(requested) = requested else {
        return read(
            policy.and_then(|policy| policy.default.as_deref()).unwrap_or(&capacity.value),
        );
    };
    let Some(policy) = policy else { return requested };
    match &policy.valid_range {
        Some(range) => next_in(range, requested),
        None => policy
            .valid_values
            .iter()
            .map(|text| read(text))
            .find(|valid| requested <= *valid)
            .unwrap_or(requested),
    }
}

/// Rounds an amount up to `min + n * step`.
fn next_in(range: &Range, requested: Quantity) -> Quantity {
    let least = read(&range.min);
    if requested < least {
        return least;
    }
    match range.step.as_deref().map(|step| read(step).milli()) {
        Some(step) if step > 0 => {
            let above = (requested - least).milli();
            Quantity::from_milli(least.milli() + above + (step - above % step) % step)
        }
        _ => requested,
    }
}

fn policy_allows(policy: &RequestPolicy, amount: Quantity) -> bool {
    if policy.default.as_deref().is_some_and(|default| read(default) == amount) {
        return true;
    }
    match &policy.valid_range {
        Some(range) => {
            range.max.as_deref().is_none_or(|most| amount <= read(most))
                && next_in(range, amount) == amount
        }
        None => {
            policy.valid_values.is_empty()
                || policy.valid_values.iter().any(|valid| read(valid) == amount)
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn take(policy: Value, requested: Option<&str>) -> Option<String> {
        let device =
            json!({ "capacity": { "memory": { "value": "40Gi", "requestPolicy": policy } } });
        let requests = requested.map_or(json!({}), |requested| json!({ "memory": requested }));
        let device: Device = serde_json::from_value(device).unwrap_or_default();
        let request: ExactRequest =
            serde_json::from_value(json!({ "capacity": { "requests": requests } }))
                .unwrap_or_default();
        taken(&device, &request).map(|amounts| amounts["memory"].to_binary())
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
                take(policy.clone(), requested).as_deref(),
                amount,
                "{policy} {requested:?}"
            );
        }
        let request: ExactRequest =
            serde_json::from_value(json!({ "capacity": { "requests": { "cores": "1" } } }))
                .unwrap_or_default();
        assert_eq!(taken(&Device::default(), &request), None, "the device has no cores");
    }
}
