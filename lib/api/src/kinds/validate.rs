//! Validation that several kinds share, with Kubernetes' messages.

use serde_json::{Value, json};

use super::check::{At, selects};
use crate::{
    field::FieldError,
    internal, names,
    object::{Pointer, text},
    quantity::Quantity,
    selector::LabelSelector,
};

/// What numbers that count something must be.
pub const NOT_NEGATIVE: &str = "must be greater than or equal to 0";
/// What a field says that may not change.
pub const IMMUTABLE: &str = "field is immutable";

/// A number that may not be negative.
pub fn not_negative(object: &Value, pointer: &str, errors: &mut Vec<FieldError>) {
    if let Some(value) = object.at(pointer)
        && value.as_i64().is_some_and(|number| number < 0)
    {
        errors.push(FieldError::invalid(path(pointer), value, NOT_NEGATIVE));
    }
}

/// A field that may not change.
pub fn immutable(new: &Value, old: &Value, pointer: &str, errors: &mut Vec<FieldError>) {
    let (before, after) = (old.at(pointer), new.at(pointer));
    if before != after {
        errors.push(FieldError::invalid(path(pointer), after.unwrap_or(&Value::Null), IMMUTABLE));
    }
}

/// `/spec/replicas` as `spec.replicas`.
#[must_use]
pub fn path(pointer: &str) -> String {
    pointer.trim_start_matches('/').replace('/', ".")
}

/// Labels: keys and values.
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

/// `spec.selector` of a workload: there, not empty, and matching its template's labels.
/// `false` where it is none: then nothing is said of the template.
pub fn workload_selector(object: &Value, errors: &mut Vec<FieldError>) -> bool {
    let selector = At::root(object).get("spec.selector");
    if selector.is_absent() {
        selector.required("", errors);
    } else if !selector.is_label_selector(errors) {
        selector.invalid_selector("invalid label selector", errors);
        return false;
    } else if LabelSelector::from_value(selector.value).is_empty() {
        selector.invalid("empty selector is invalid for deployment", errors);
        return true;
    }
    template_is_selected(&At::root(object).get("spec"), errors);
    true
}

/// A workload's template has the labels that its selector wants; without a selector it never has.
pub fn template_is_selected(spec: &At<'_>, errors: &mut Vec<FieldError>) {
    let labels = spec.get("template.metadata.labels");
    if spec.get("selector").is_absent() || !selects(spec.get("selector").value, labels.value) {
        labels.invalid("`selector` does not match template `labels`", errors);
    }
}

/// A quantity that parses and is not negative.
pub fn quantity(value: &Value, field: &str, errors: &mut Vec<FieldError>) -> Option<Quantity> {
    let written = match value {
        Value::String(text) => text.clone(),
        other => other.to_string(),
    };
    match written.parse::<Quantity>() {
        Ok(quantity) if quantity.is_negative() => {
            errors.push(FieldError::invalid(field, &json!(written), NOT_NEGATIVE));
            None
        }
        Ok(quantity) => Some(quantity),
        Err(error) => {
            errors.push(FieldError::invalid(field, value, error.to_string()));
            None
        }
    }
}

/// A port number.
pub fn port(value: &Value, field: &str, errors: &mut Vec<FieldError>) {
    if !value.as_i64().is_some_and(|port| (1..=65_535).contains(&port)) {
        errors.push(FieldError::invalid(field, value, "must be between 1 and 65535, inclusive"));
    }
}

/// A strategy of a type that there is not, quoted as Kubernetes keeps it.
pub fn unknown_strategy(strategy: &At<'_>, supported: &[&str]) -> FieldError {
    let value = internal::quote("apps.DeploymentStrategy", strategy.value);
    FieldError { value, ..FieldError::not_supported(&strategy.path, &Value::Null, supported) }
}

/// A value out of a list, if it is there.
pub fn one_of(object: &Value, pointer: &str, supported: &[&str], errors: &mut Vec<FieldError>) {
    let value = text(object, pointer);
    if !value.is_empty() && !supported.contains(&value) {
        errors.push(FieldError::not_supported(path(pointer), &json!(value), supported));
    }
}
