//! Validation of ResourceSlices: the devices that a driver publishes for one node or for several.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{
    capacity,
    device::{
        check_attribute_name, check_binding_conditions, check_list, check_pool, check_taint,
        check_unique_list,
    },
};
use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::{common::items_mut, pod::check_node_selector, volume},
    names,
    object::meta::time,
};

const DEVICES_MAX: usize = 128;
/// The lower device limit that applies if any device has taints, counters or list attributes.
const ADVANCED_DEVICES_MAX: usize = 64;
const TAINTS_MAX: usize = 16;
const COUNTER_SETS_MAX: usize = 8;
const COUNTERS_MAX: usize = 32;
/// Maximum number of counter sets that one device can consume from.
const CONSUMED_SETS_MAX: usize = 2;
/// Limit on a device's attributes and capacities combined.
const ATTRIBUTES_MAX: usize = 32;
const VALUE_BYTES_MAX: usize = 64;
const LIST_ATTRIBUTE_FIELDS: [&str; 4] = ["bools", "ints", "strings", "versions"];

pub(super) fn check(object: &Value, errors: &mut Errors) {
    let spec = At::root(object).get("spec");
    volume::sources::check_driver(&spec.get("driver"), errors);
    let pool = spec.get("pool");
    check_pool(&pool.get("name"), errors);
    if pool.get("resourceSliceCount").number().unwrap_or(0) <= 0 {
        let count = pool.get("resourceSliceCount");
        count.invalid_value(
            &json!(count.number().unwrap_or(0)),
            "must be greater than zero",
            errors,
        );
    }
    if pool.get("generation").number().is_some_and(|number| number < 0) {
        pool.get("generation").invalid("must be greater than or equal to zero", errors);
    }
    check_node_selection(&spec, errors);
    let devices = spec.get("devices");
    let counters = spec.get("sharedCounters");
    if devices.is_set() && counters.is_set() {
        spec.invalid_value(
            &json!(""),
            "only one of `sharedCounters` or `devices` is allowed",
            errors,
        );
    }
    let per_device = *spec.get("perDeviceNodeSelection").value == json!(true);
    let limit = if devices.elements().any(|device| uses_advanced_features(&device)) {
        ADVANCED_DEVICES_MAX
    } else {
        DEVICES_MAX
    };
    check_unique_list(&devices, limit, "name", errors, |device, errors| {
        check_device(device, per_device, errors);
    });
    check_unique_list(&counters, COUNTER_SETS_MAX, "name", errors, |set, errors| {
        check_counters(set, "name", errors);
    });
}

/// Sets `timeAdded` on device taints that lack it.
pub(super) fn set_taint_timestamps(slice: &mut Value, now: Timestamp) {
    for device in items_mut(slice, "/spec/devices") {
        for taint in items_mut(device, "/taints").filter_map(Value::as_object_mut) {
            taint.entry("timeAdded").or_insert_with(|| time(now).into());
        }
    }
}

fn uses_advanced_features(device: &At<'_>) -> bool {
    let has_lists = device.entries("attributes").any(|(_, attribute)| {
        LIST_ATTRIBUTE_FIELDS.iter().any(|list| attribute.get(list).is_set())
    });
    has_lists || !device.get("taints").is_empty() || !device.get("consumesCounters").is_empty()
}

/// Validates the node selection fields and returns the names of those that are set.
/// `empty_name_detail` is the error for an empty `nodeName`.
fn node_selection_fields(
    parent: &At<'_>,
    empty_name_detail: &str,
    errors: &mut Errors,
) -> Vec<&'static str> {
    let mut set_fields = Vec::new();
    let [node, selector] = ["nodeName", "nodeSelector"].map(|field| parent.get(field));
    if node.is_set() && node.is_empty() {
        node.invalid(empty_name_detail, errors);
    } else if node.is_set() {
        set_fields.push("`nodeName`");
        node.validate_if_non_empty(names::dns_subdomain, errors);
    }
    if selector.is_set() {
        set_fields.push("`nodeSelector`");
        check_node_selector(&selector, errors);
    }
    for (field, name) in
        [("allNodes", "`allNodes`"), ("perDeviceNodeSelection", "`perDeviceNodeSelection`")]
    {
        match parent.get(field).value {
            Value::Bool(true) => set_fields.push(name),
            Value::Bool(false) => {
                parent.get(field).invalid("must be either unset or set to true", errors);
            }
            _ => {}
        }
    }
    set_fields
}

fn check_node_selection(spec: &At<'_>, errors: &mut Errors) {
    const EXACTLY_ONE_DETAIL: &str = "exactly one of `nodeName`, `nodeSelector`, `allNodes`, \
                       `perDeviceNodeSelection` is required";
    let set_fields =
        node_selection_fields(spec, "must be either unset or set to a non-empty string", errors);
    let terms = spec.get("nodeSelector.nodeSelectorTerms");
    if spec.get("nodeSelector").is_set() && terms.len() != 1 {
        terms.invalid("must have exactly one node selector term", errors);
    }
    match set_fields.len() {
        0 => spec.required(EXACTLY_ONE_DETAIL, errors),
        1 => {}
        _ => {
            spec.invalid_value(
                &json!(format!("{{{}}}", set_fields.join(", "))),
                format!("{EXACTLY_ONE_DETAIL}, but multiple fields are set"),
                errors,
            );
        }
    }
}

fn check_device(device: &At<'_>, per_device: bool, errors: &mut Errors) {
    device.get("name").validate_with(names::dns_label, errors);
    let attributes = device.get("attributes");
    let capacities = device.get("capacity");
    let count = attributes.len() + capacities.len();
    if count > ATTRIBUTES_MAX {
        let detail = format!(
            "the total number of attributes and capacities must not exceed {ATTRIBUTES_MAX}"
        );
        device.invalid_value(&json!(count), detail, errors);
    }
    for (name, attribute) in device.entries("attributes") {
        check_attribute_name(name, &attributes, errors);
        check_attribute(&attribute, errors);
    }
    for (name, amount) in device.entries("capacity") {
        check_attribute_name(name, &capacities, errors);
        capacity::check(
            &amount,
            *device.get("allowMultipleAllocations").value == json!(true),
            errors,
        );
    }
    check_list(&device.get("taints"), TAINTS_MAX, errors, check_taint);
    check_unique_list(
        &device.get("consumesCounters"),
        CONSUMED_SETS_MAX,
        "counterSet",
        errors,
        |set, errors| {
            check_counters(set, "counterSet", errors);
        },
    );
    check_device_node_selection(device, per_device, errors);
    check_binding_conditions(device, errors);
}

fn check_device_node_selection(device: &At<'_>, per_device: bool, errors: &mut Errors) {
    const EXACTLY_ONE_DETAIL: &str = "exactly one of `nodeName`, `nodeSelector`, or `allNodes` is \
                                      required when `perDeviceNodeSelection` is set to true in the \
                                      ResourceSlice spec";
    if !per_device {
        if ["nodeName", "nodeSelector", "allNodes"].iter().any(|field| device.get(field).is_set()) {
            let detail = "`nodeName`, `nodeSelector` and `allNodes` can only be set if \
                          `perDeviceNodeSelection` is set to true in the ResourceSlice spec";
            device.invalid_value(&Value::Null, detail, errors);
        }
        return;
    }
    let set_fields = node_selection_fields(device, "must not be empty", errors);
    match set_fields.len() {
        0 => device.required(EXACTLY_ONE_DETAIL, errors),
        1 => {}
        _ => device.invalid_value(
            &json!(format!("{{{}}}", set_fields.join(", "))),
            EXACTLY_ONE_DETAIL,
            errors,
        ),
    }
}

fn check_attribute(attribute: &At<'_>, errors: &mut Errors) {
    for text in [attribute.get("string")].into_iter().chain(attribute.items("strings")) {
        text.max_bytes(VALUE_BYTES_MAX, errors);
    }
    for version in
        [attribute.get("version")].into_iter().filter(At::is_set).chain(attribute.items("versions"))
    {
        if !kontiki_cel::is_semver(version.text()) {
            version.invalid("must be a string compatible with semver.org spec 2.0.0", errors);
        }
        version.max_bytes(VALUE_BYTES_MAX, errors);
    }
    let set_values = ["bool", "int", "string", "version"]
        .into_iter()
        .chain(LIST_ATTRIBUTE_FIELDS)
        .filter(|field| attribute.get(field).is_set());
    match set_values.count() {
        1 => {}
        0 => attribute.invalid_value(&json!(""), "exactly one value must be specified", errors),
        _ => attribute.invalid("exactly one value must be specified", errors),
    }
}

/// Validates a counter set or a device's counter consumption. `name` is the field that holds the
/// set's name.
fn check_counters(set: &At<'_>, name: &str, errors: &mut Errors) {
    set.get(name).require_valid_name(names::dns_label, errors);
    let counters = set.get("counters");
    if counters.is_empty() {
        return counters.required("", errors);
    }
    if counters.len() > COUNTERS_MAX {
        return counters.max_items(COUNTERS_MAX, errors);
    }
    for (counter, _) in set.entries("counters") {
        let reasons = names::dns_label(counter).into_iter();
        errors.extend(
            reasons.map(|reason| FieldError::invalid(&counters.path, &json!(counter), reason)),
        );
    }
}

/// Rejects changes to the pool name, driver and node name.
pub(super) fn check_update(new: &Value, old: &Value, errors: &mut Errors) {
    for field in ["spec.pool.name", "spec.driver", "spec.nodeName"] {
        At::root(new).get(field).immutable(&At::root(old).get(field), errors);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn device_names_attributes_and_taints_are_validated() {
        let first_error = |devices: Value| {
            let pool = json!({"name": "n", "resourceSliceCount": 1});
            let slice = json!({
                "spec": {
                    "driver": "gpu.example.com",
                    "nodeName": "n",
                    "pool": pool,
                    "devices": devices,
                },
            });
            let mut errors = Vec::new();
            check(&slice, &mut errors);
            errors.first().map(ToString::to_string).unwrap_or_default()
        };
        let at = "spec.devices[0]";
        for (device, error) in [
            (json!({"name": "a", "attributes": {"model": {"string": "x"}}}), String::new()),
            (
                json!({"name": "a", "attributes": {"model": {}}}),
                format!(
                    "{at}.attributes[model]: Invalid value: \"\": exactly one value must be \
                     specified"
                ),
            ),
            (
                json!({"name": "a", "taints": [{"key": "broken"}]}),
                format!("{at}.taints[0].effect: Required value"),
            ),
            (
                json!({"name": "a", "attributes": {"v": {"version": "1"}}}),
                format!(
                    "{at}.attributes[v].version: Invalid value: \"1\": must be a string \
                     compatible with semver.org spec 2.0.0"
                ),
            ),
        ] {
            assert_eq!(first_error(json!([device])), error);
        }
        let twice = first_error(json!([{"name": "a"}, {"name": "a"}]));
        assert_eq!(twice, "spec.devices[1]: Duplicate value: \"a\"");
    }
}
