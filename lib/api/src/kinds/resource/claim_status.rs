//! Validation of a ResourceClaim's status: the allocation, the reservations and the per-device
//! status that drivers report.

use std::{collections::BTreeSet, net::IpAddr};

use serde_json::{Value, json};

use super::{
    claim::{RequestNames, check_reference, check_references, request_names},
    device::{
        check_binding_conditions, check_configuration, check_device_name, check_list,
        check_parameters, check_unique_list,
    },
};
use crate::{
    check::{At, Errors},
    cidr::Cidr,
    field::FieldError,
    kinds::{common::items, pod::check_node_selector, status::check_conditions},
    object::meta,
};

/// Maximum number of consumers in `reservedFor`.
const RESERVED_FOR_MAX: usize = 256;
const RESULTS_MAX: usize = 32;
/// Limit on claim and class configurations combined.
const CONFIGURATIONS_MAX: usize = 64;
const CONDITIONS_MAX: usize = 8;
const ADDRESSES_MAX: usize = 16;
const INTERFACE_BYTES_MAX: usize = 256;
const HARDWARE_ADDRESS_BYTES_MAX: usize = 128;
const UUID_BYTES: usize = 36;
/// The fields that identify an allocated device, with their Go names for error messages.
const DEVICE_ID_FIELDS: [(&str, &str); 4] =
    [("driver", "Driver"), ("pool", "Pool"), ("device", "Device"), ("shareID", "ShareID")];

fn device_id<'a>(device: &At<'a>) -> [&'a str; 4] {
    DEVICE_ID_FIELDS.map(|(field, _)| device.get(field).text())
}

fn format_device_id(device: &At<'_>) -> String {
    let fields = DEVICE_ID_FIELDS
        .iter()
        .map(|(field, go_name)| format!("{go_name:?}:{}", json!(device.get(field).text())));
    format!("{{{}}}", fields.collect::<Vec<_>>().join(","))
}

/// Drops the `status.devices` entries of deallocated devices, so that the deallocating client need
/// not clear driver-reported status.
pub(super) fn drop_deallocated_devices(new: &mut Value, old: &Value) {
    let allocated = |claim: &Value| -> BTreeSet<[String; 4]> {
        let results = At::root(claim).get("status.allocation.devices").items("results");
        results.map(|result| device_id(&result).map(str::to_owned)).collect()
    };
    let new_devices = allocated(new);
    let old_devices = allocated(old);
    let is_deallocated = |device: &Value| {
        let device = device_id(&At::root(device)).map(str::to_owned);
        old_devices.contains(&device) && !new_devices.contains(&device)
    };
    let Some(status) = new.get_mut("status").and_then(Value::as_object_mut) else { return };
    if let Some(devices) = status.get_mut("devices").and_then(Value::as_array_mut) {
        devices.retain(|device| !is_deallocated(device));
        if devices.is_empty() {
            status.remove("devices");
        }
    }
}

/// Validates a status update. An existing allocation can be cleared but not modified.
pub(super) fn check(new: &Value, old: &Value, errors: &mut Errors) {
    let status = At::root(new).get("status");
    let allocation = status.get("allocation");
    let consumers = status.get("reservedFor");
    check_unique_list(&consumers, RESERVED_FOR_MAX, "uid", errors, |consumer, errors| {
        consumer.require_fields(&["resource", "name", "uid"], errors);
    });
    check_devices(&status.get("devices"), &allocation, errors);
    if !consumers.is_empty() && allocation.is_absent() {
        consumers.forbidden("may not be specified when `allocated` is not set", errors);
    } else if meta::is_deleting(new)
        && consumers
            .elements()
            .any(|consumer| !items(old, "/status/reservedFor").any(|old| old == consumer.value))
    {
        let detail = "new entries may not be added while `deallocationRequested` or \
                      `deletionTimestamp` are set";
        consumers.forbidden(detail, errors);
    }
    let old_allocation = &old["status"]["allocation"];
    if allocation.is_set() && !old_allocation.is_null() {
        return allocation.immutable(&At::new(old_allocation, ""), errors);
    }
    check_allocation(&allocation, &request_names(&At::root(new).get("spec.devices")), errors);
}

fn check_allocation(allocation: &At<'_>, names: &RequestNames<'_>, errors: &mut Errors) {
    check_list(&allocation.get("devices.results"), RESULTS_MAX, errors, |result, errors| {
        check_reference(&result.get("request"), names, errors);
        check_device_name(result, errors);
        check_binding_conditions(result, errors);
        check_share_id(&result.get("shareID"), errors);
    });
    check_list(
        &allocation.get("devices.config"),
        CONFIGURATIONS_MAX,
        errors,
        |configuration, errors| {
            configuration.get("source").required_one_of(&["FromClaim", "FromClass"], errors);
            check_references(&configuration.get("requests"), names, errors);
            check_configuration(configuration, errors);
        },
    );
    let nodes = allocation.get("nodeSelector");
    if nodes.is_set() {
        check_node_selector(&nodes, errors);
    }
}

/// Validates `status.devices`. Each entry must refer to a distinct allocated device.
fn check_devices(devices: &At<'_>, allocation: &At<'_>, errors: &mut Errors) {
    let allocated: BTreeSet<_> =
        allocation.items("devices.results").map(|result| device_id(&result)).collect();
    let mut seen = BTreeSet::new();
    for device in devices.elements() {
        check_device_name(&device, errors);
        check_share_id(&device.get("shareID"), errors);
        if !allocated.contains(&device_id(&device)) {
            let detail = "must be an allocated device in the claim";
            errors.push(FieldError {
                value: format_device_id(&device),
                ..FieldError::invalid(&device.path, &Value::Null, detail)
            });
        }
        device.get("conditions").max_items(CONDITIONS_MAX, errors);
        check_conditions(&device.get("conditions"), errors);
        let data = device.get("data");
        if data.is_set() {
            check_parameters(&data, errors);
        }
        check_network(&device.get("networkData"), errors);
        if !seen.insert(device_id(&device)) {
            errors.push(FieldError {
                value: format_device_id(&device),
                ..FieldError::duplicate(&device.path, &Value::Null)
            });
        }
    }
}

/// Validates a `shareID`, the UUID of one allocation of a shared device.
fn check_share_id(share: &At<'_>, errors: &mut Errors) {
    const NORMALIZED_FORM_DETAIL: &str = "uid must be in RFC 4122 normalized form, \
                        `xxxxxxxx-xxxx-xxxx-xxxx-xxxxxxxxxxxx` with lowercase hexadecimal \
                        characters";
    let text = share.text();
    let is_well_formed = text.split('-').map(str::len).eq([8, 4, 4, 4, 12])
        && text.bytes().all(|byte| byte == b'-' || byte.is_ascii_hexdigit());
    if share.is_absent() {
        return;
    }
    if text.len() != UUID_BYTES {
        share.invalid(format!("error validating uid: invalid UUID length: {}", text.len()), errors);
    } else if !is_well_formed {
        share.invalid("error validating uid: invalid UUID format", errors);
    } else if text.bytes().any(|byte| byte.is_ascii_uppercase()) {
        share.invalid(NORMALIZED_FORM_DETAIL, errors);
    }
}

fn check_network(network: &At<'_>, errors: &mut Errors) {
    network.get("interfaceName").max_bytes(INTERFACE_BYTES_MAX, errors);
    network.get("hardwareAddress").max_bytes(HARDWARE_ADDRESS_BYTES_MAX, errors);
    check_unique_list(&network.get("ips"), ADDRESSES_MAX, "", errors, |address, errors| {
        let parts =
            address.text().split_once('/').filter(|_| Cidr::parse(address.text()).is_some());
        let Some((Ok(ip), Ok(length))) =
            parts.map(|(ip, length)| (ip.parse::<IpAddr>(), length.parse::<u8>()))
        else {
            return address.invalid(
                "must be a valid address in CIDR form, (e.g. 10.9.8.7/24 or 2001:db8::1/64)",
                errors,
            );
        };
        let canonical = format!("{ip}/{length}");
        if canonical != address.text() {
            address.invalid(format!("must be in canonical form ({canonical:?})"), errors);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    fn status_errors(change: impl FnOnce(&mut Value)) -> Vec<String> {
        let device = json!({"driver": "gpu.example.com", "pool": "p", "device": "d"});
        let mut result = device.clone();
        result["request"] = json!("r");
        let old = json!({
            "spec": {"devices": {"requests": [{"name": "r"}]}},
            "status": {"allocation": {"devices": {"results": [result]}}},
        });
        let mut new = old.clone();
        new["status"]["devices"] = json!([device]);
        change(&mut new["status"]);
        let mut errors = Vec::new();
        check(&new, &old, &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn deallocation_drops_device_status() {
        let device = |name: &str| json!({"driver": "gpu.example.com", "pool": "p", "device": name});
        let claim = |results: Value, devices: Value| {
            json!({
                "status": {"allocation": {"devices": {"results": results}}, "devices": devices},
            })
        };
        let old = claim(json!([device("a"), device("b")]), json!([device("a"), device("b")]));
        for (results, left) in
            [(json!([]), Value::Null), (json!([device("b")]), json!([device("b")]))]
        {
            let mut new = claim(results, old["status"]["devices"].clone());
            drop_deallocated_devices(&mut new, &old);
            assert_eq!(new["status"].get("devices").cloned().unwrap_or_default(), left);
        }
    }

    #[test]
    fn terminating_claim_rejects_new_reservations() {
        let consumer = |uid: &str| json!({"resource": "pods", "name": "a", "uid": uid});
        let claim = |consumers: Value| {
            json!({
                "metadata": {"deletionTimestamp": "2026-01-01T00:00:00Z"},
                "status": {"allocation": {}, "reservedFor": consumers},
            })
        };
        let mut errors = Vec::new();
        check(
            &claim(json!([consumer("a")])),
            &claim(json!([consumer("a"), consumer("b")])),
            &mut errors,
        );
        assert_eq!(errors, vec![]);
        check(
            &claim(json!([consumer("a"), consumer("c")])),
            &claim(json!([consumer("a")])),
            &mut errors,
        );
        assert_eq!(errors[0].field, "status.reservedFor");
    }

    #[test]
    fn device_status_must_be_unique_and_refer_to_allocated_devices() {
        assert_eq!(status_errors(|_| {}), Vec::<String>::new());
        let other = r#"{"Driver":"gpu.example.com","Pool":"p","Device":"e","ShareID":""}"#;
        assert_eq!(
            status_errors(|status| status["devices"][0]["device"] = json!("e")),
            [format!(
                "status.devices[0]: Invalid value: {other}: must be an allocated device in the \
                 claim"
            )]
        );
        let twice = status_errors(|status| {
            let device = status["devices"][0].clone();
            status["devices"] = json!([device, device]);
        });
        assert!(
            twice.len() == 1 && twice[0].starts_with("status.devices[1]: Duplicate value: "),
            "{twice:?}"
        );
        let addresses = status_errors(|status| {
            status["devices"][0]["networkData"] =
                json!({"ips": ["10.0.0.1/24", "10.0.0.1", "2001:DB8::1/64"]});
        });
        assert_eq!(addresses.len(), 2, "{addresses:?}");
    }
}
