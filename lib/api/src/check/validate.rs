//! Validation that several kinds share, with Kubernetes' messages.

use serde_json::{Value, json};

use super::{At, selector_matches};
use crate::{
    field::FieldError,
    internal, names,
    object::{Pointer, text},
    quantity::Quantity,
    selector::LabelSelector,
};

/// Error detail for a negative value.
pub const NOT_NEGATIVE: &str = "must be greater than or equal to 0";
/// Error detail for a change to an immutable field.
pub const IMMUTABLE: &str = "field is immutable";

/// Rejects a negative number at `pointer`.
pub fn not_negative(object: &Value, pointer: &str, errors: &mut Vec<FieldError>) {
    if let Some(value) = object.at(pointer)
        && value.as_i64().is_some_and(|number| number < 0)
    {
        errors.push(FieldError::invalid(path(pointer), value, NOT_NEGATIVE));
    }
}

/// Rejects a change to the value at `pointer`.
pub fn immutable(new: &Value, old: &Value, pointer: &str, errors: &mut Vec<FieldError>) {
    let old_value = old.at(pointer);
    let new_value = new.at(pointer);
    if old_value != new_value {
        errors.push(FieldError::invalid(
            path(pointer),
            new_value.unwrap_or(&Value::Null),
            IMMUTABLE,
        ));
    }
}

/// Converts a JSON pointer to a field path: `/spec/replicas` becomes `spec.replicas`.
#[must_use]
pub fn path(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

/// Validates label keys and values.
pub fn labels(labels: Option<&Value>, field: &str, errors: &mut Vec<FieldError>) {
    for (key, value) in labels.and_then(Value::as_object).into_iter().flatten() {
        for reason in names::qualified_name(key) {
            errors.push(FieldError::invalid(field, &json!(key), reason));
        }
        for reason in names::label_value(value.as_str().unwrap_or_default()) {
            errors.push(FieldError::invalid(field, value, reason));
        }
    }
}

/// Requires a workload's `spec.selector` to be non-empty and to match the template's labels.
/// Returns `false` if the selector is malformed, in which case the caller skips template
/// validation.
pub fn workload_selector(object: &Value, errors: &mut Vec<FieldError>) -> bool {
    let selector = At::root(object).get("spec.selector");
    if selector.is_absent() {
        selector.required("", errors);
    } else if !selector.check_label_selector(errors) {
        selector.invalid_selector("invalid label selector", errors);
        return false;
    } else if LabelSelector::from_value(selector.value).is_empty() {
        selector.invalid("empty selector is invalid for deployment", errors);
        return true;
    }
    selector_matches_template(&At::root(object).get("spec"), errors);
    true
}

/// Requires a workload's selector to match its template's labels. A missing selector matches
/// nothing.
pub fn selector_matches_template(spec: &At<'_>, errors: &mut Vec<FieldError>) {
    let labels = spec.get("template.metadata.labels");
    if spec.get("selector").is_absent()
        || !selector_matches(spec.get("selector").value, labels.value)
    {
        labels.invalid("`selector` does not match template `labels`", errors);
    }
}

/// Parses a non-negative quantity, or records an error and returns `None`.
pub fn quantity(value: &Value, field: &str, errors: &mut Vec<FieldError>) -> Option<Quantity> {
    let serialized = match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    match serialized.parse::<Quantity>() {
        Ok(quantity) if quantity.is_negative() => {
            errors.push(FieldError::invalid(field, &json!(serialized), NOT_NEGATIVE));
            None
        }
        Ok(quantity) => Some(quantity),
        Err(error) => {
            errors.push(FieldError::invalid(field, value, error.to_string()));
            None
        }
    }
}

/// Requires a port number from 1 to 65535.
pub fn port(value: &Value, field: &str, errors: &mut Vec<FieldError>) {
    if !value.as_i64().is_some_and(|port| (1..=65_535).contains(&port)) {
        errors.push(FieldError::invalid(field, value, "must be between 1 and 65535, inclusive"));
    }
}

/// The error for an unsupported update strategy type. The value is printed as Kubernetes' internal
/// type.
pub fn unknown_strategy(strategy: &At<'_>, supported: &[&str]) -> FieldError {
    let value = internal::format_value("apps.DeploymentStrategy", strategy.value);
    FieldError { value, ..FieldError::not_supported(&strategy.path, &Value::Null, supported) }
}

/// Requires the string at `pointer`, if it is not empty, to be one of `supported`.
pub fn one_of(object: &Value, pointer: &str, supported: &[&str], errors: &mut Vec<FieldError>) {
    let value = text(object, pointer);
    if !value.is_empty() && !supported.contains(&value) {
        errors.push(FieldError::not_supported(path(pointer), &json!(value), supported));
    }
}
