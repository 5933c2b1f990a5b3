//! Validation shared by ResourceClaims, DeviceClasses and ResourceSlices: attribute names, taints,
//! configuration and conditions.
//!
//! <https://kubernetes.io/docs/concepts/scheduling-eviction/dynamic-resource-allocation/>

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    field::FieldError,
    kinds::volume,
    names,
};

const IDENTIFIER_BYTES_MAX: usize = 32;
const PARAMETERS_BYTES_MAX: usize = 10 * 1024;
const POOL_BYTES_MAX: usize = 253;
const CONDITIONS_MAX: usize = 4;
const EFFECTS: &[&str] = &["NoExecute", "NoSchedule", "None"];

/// Validates each item, or reports only `TooMany` if the list exceeds `limit`.
pub(super) fn check_list(
    list: &At<'_>,
    limit: usize,
    errors: &mut Errors,
    check: impl Fn(&At<'_>, &mut Errors),
) {
    if list.len() > limit {
        return list.max_items(limit, errors);
    }
    list.elements().for_each(|item| check(&item, errors));
}

/// Like [`check_list`], and also rejects duplicates of the field `key`, or of the whole item if
/// `key` is empty.
pub(super) fn check_unique_list(
    list: &At<'_>,
    limit: usize,
    key: &str,
    errors: &mut Errors,
    check: impl Fn(&At<'_>, &mut Errors),
) {
    check_list(list, limit, errors, check);
    if list.len() > limit {
        return;
    }
    let mut seen = BTreeSet::new();
    for item in list.elements() {
        let name = if key.is_empty() { item.clone() } else { item.get(key) };
        if !seen.insert(name.text()) {
            name.with_path(item.path).duplicate(errors);
        }
    }
}

/// Validates a pool name: DNS subdomains separated by slashes.
pub(super) fn check_pool(pool: &At<'_>, errors: &mut Errors) {
    if pool.must_be_set(errors) {
        pool.max_bytes(POOL_BYTES_MAX, errors);
        for reason in pool.text().split('/').flat_map(names::dns_subdomain) {
            pool.invalid(reason, errors);
        }
    }
}

/// Validates the driver, pool and device names that identify a device.
pub(super) fn check_device_name(device: &At<'_>, errors: &mut Errors) {
    volume::sources::check_driver(&device.get("driver"), errors);
    check_pool(&device.get("pool"), errors);
    device.get("device").validate_with(names::dns_label, errors);
}

/// Validates an attribute or capacity name: a C identifier with an optional domain prefix.
pub(super) fn check_attribute_name(name: &str, at: &At<'_>, errors: &mut Errors) {
    let (domain, identifier) = match name.split('/').collect::<Vec<_>>()[..] {
        [identifier] => (None, identifier),
        [domain, identifier] => (Some(domain), identifier),
        _ => return,
    };
    match domain {
        Some("") => at.invalid_value(&json!(""), "the domain must not be empty", errors),
        Some(domain) => volume::sources::check_driver(&At::new(&json!(domain), &at.path), errors),
        None => {}
    }
    if domain.is_some() && identifier.is_empty() {
        return at.invalid_value(&json!(""), "the name must not be empty", errors);
    }
    if identifier.len() > IDENTIFIER_BYTES_MAX {
        errors.push(FieldError::too_long(&at.path, IDENTIFIER_BYTES_MAX));
    }
    names::c_identifier(identifier)
        .into_iter()
        .for_each(|reason| at.invalid_value(&json!(identifier), reason, errors));
}

/// Like [`check_attribute_name`], but requires the domain prefix.
pub(super) fn check_fully_qualified_name(at: &At<'_>, errors: &mut Errors) {
    check_attribute_name(at.text(), at, errors);
    if !at.text().contains('/') {
        at.invalid_string(
            "a fully qualified name must be a domain and a name separated by a slash",
            errors,
        );
    }
}

pub(super) fn check_taint(taint: &At<'_>, errors: &mut Errors) {
    taint.get("key").validate_with(names::qualified_name, errors);
    taint.get("value").validate_if_non_empty(names::label_value, errors);
    taint.get("effect").required_one_of(EFFECTS, errors);
}

pub(super) fn check_toleration(toleration: &At<'_>, errors: &mut Errors) {
    let [operator, value, effect] =
        ["operator", "value", "effect"].map(|field| toleration.get(field));
    toleration.get("key").validate_if_non_empty(names::qualified_name, errors);
    match operator.text() {
        "Exists" if !value.is_empty() => {
            value.invalid("must be empty for operator `Exists`", errors);
        }
        "Exists" => {}
        "Equal" => value.validate_if_non_empty(names::label_value, errors),
        _ => operator.required_one_of(&["Equal", "Exists"], errors),
    }
    if !effect.is_empty() {
        effect.one_of(EFFECTS, errors);
    }
}

/// Validates an opaque driver configuration.
pub(super) fn check_configuration(configuration: &At<'_>, errors: &mut Errors) {
    let opaque = configuration.get("opaque");
    if opaque.is_absent() {
        return opaque.required("", errors);
    }
    volume::sources::check_driver(&opaque.get("driver"), errors);
    check_parameters(&opaque.get("parameters"), errors);
}

/// Requires opaque driver data to be a JSON object within the size limit.
pub(super) fn check_parameters(parameters: &At<'_>, errors: &mut Errors) {
    match parameters.value {
        Value::Null => parameters.required("", errors),
        value if value.to_string().len() > PARAMETERS_BYTES_MAX => {
            errors.push(FieldError::too_long(&parameters.path, PARAMETERS_BYTES_MAX));
        }
        Value::Object(_) => {}
        _ => parameters.invalid_value(
            &json!("<value omitted>"),
            "must be a valid JSON object",
            errors,
        ),
    }
}

/// Validates `bindingConditions`, which delay a pod's binding, and `bindingFailureConditions`,
/// which abort it.
pub(super) fn check_binding_conditions(device: &At<'_>, errors: &mut Errors) {
    let [binding_conditions, failure_conditions] =
        ["bindingConditions", "bindingFailureConditions"].map(|field| device.get(field));
    for list in [&binding_conditions, &failure_conditions] {
        check_list(list, CONDITIONS_MAX, errors, |condition, errors| {
            condition.validate_with(names::qualified_name, errors);
        });
    }
    let mut seen = BTreeSet::new();
    binding_conditions
        .elements()
        .filter(|condition| !seen.insert(condition.text()))
        .for_each(|condition| condition.duplicate(errors));
    let mut failures = BTreeSet::new();
    for condition in failure_conditions.elements() {
        if !failures.insert(condition.text()) {
            condition.duplicate(errors);
        }
        if seen.contains(condition.text()) {
            condition.invalid(
                "bindingFailureConditions must not overlap with bindingConditions",
                errors,
            );
        }
    }
    match (binding_conditions.is_empty(), failure_conditions.is_empty()) {
        (true, false) => binding_conditions
            .invalid("bindingConditions are required to use bindingFailureConditions", errors),
        (false, true) => failure_conditions
            .invalid("bindingFailureConditions are required to use bindingConditions", errors),
        _ => {}
    }
}
