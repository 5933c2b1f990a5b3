//! Status validation that many kinds share: consistent counts, and conditions.

use std::collections::BTreeSet;

use serde_json::{Value, json};

use crate::{
    check::{At, Errors},
    names,
};

const REASON_BYTES_MAX: usize = 1024;
const MESSAGE_BYTES_MAX: usize = 32 * 1024;
const INVALID_REASON_DETAIL: &str = "a condition reason must start with alphabetic character, \
                                     optionally followed by a string of alphanumeric characters or \
                                     '_,:', and must end with an alphanumeric character or '_' \
                                     (e.g. 'my_name',  or 'MY_NAME',  or 'MyName',  or \
                                     'ReasonA,ReasonB',  or 'ReasonA:ReasonB', regex used for \
                                     validation is '[A-Za-z]([A-Za-z0-9_,:]*[A-Za-z0-9_])?')";

/// Validates replica counts: `counts` must be non-negative, and `subset_counts` must not exceed
/// `replicas`.
pub(super) fn check_replicas(
    status: &At<'_>,
    counts: &[&str],
    subset_counts: &[&str],
    errors: &mut Errors,
) {
    counts.iter().for_each(|field| status.get(field).not_negative(errors));
    let number = |field: &str| status.get(field).number().unwrap_or(0);
    for field in subset_counts.iter().filter(|field| number(field) > number("replicas")) {
        status.get(field).invalid_value(
            &json!(number(field)),
            "cannot be greater than status.replicas",
            errors,
        );
    }
    if number("availableReplicas") > number("readyReplicas") {
        let available = status.get("availableReplicas");
        available.invalid_value(
            &json!(number("availableReplicas")),
            "cannot be greater than readyReplicas",
            errors,
        );
    }
}

/// Rejects a decrease of `status.collisionCount`.
pub(super) fn check_collision_count(new: &Value, old: &Value, errors: &mut Errors) {
    let count = |object: &Value| object["status"]["collisionCount"].as_i64();
    if count(new) < count(old) {
        let new_count = json!(count(new).unwrap_or(0));
        At::root(new).get("status.collisionCount").invalid_value(
            &new_count,
            "cannot be decremented",
            errors,
        );
    }
}

/// Checks only that condition types are set and unique.
pub(super) fn check_condition_types(conditions: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for type_ in conditions.elements().map(|condition| condition.get("type")) {
        if !seen.insert(type_.text()) {
            type_.duplicate(errors);
        }
        if type_.is_empty() {
            type_.required("", errors);
        }
    }
}

/// Validates standard `metav1.Condition` entries, which need a unique type, a status, a transition
/// time and a reason.
pub(super) fn check_conditions(conditions: &At<'_>, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for condition in conditions.elements() {
        let [type_, reason, message] =
            ["type", "reason", "message"].map(|field| condition.get(field));
        if !seen.insert(type_.text()) {
            type_.duplicate(errors);
        }
        type_.validate_with(names::qualified_name, errors);
        condition.get("status").string_one_of(&["False", "True", "Unknown"], errors);
        let generation = condition.get("observedGeneration");
        if generation.number().is_some_and(|number| number < 0) {
            generation.invalid("must be greater than or equal to zero", errors);
        }
        if condition.get("lastTransitionTime").is_empty() {
            condition.get("lastTransitionTime").required("", errors);
        }
        if reason.is_empty() {
            reason.required("", errors);
        } else if !is_valid_reason(reason.text()) {
            reason.invalid(INVALID_REASON_DETAIL, errors);
        }
        reason.max_bytes(REASON_BYTES_MAX, errors);
        message.max_bytes(MESSAGE_BYTES_MAX, errors);
    }
}

fn is_valid_reason(text: &str) -> bool {
    let is_allowed_byte = |byte: u8| byte.is_ascii_alphanumeric() || b"_,:".contains(&byte);
    text.starts_with(|first: char| first.is_ascii_alphabetic())
        && text.bytes().all(is_allowed_byte)
        && !text.ends_with([',', ':'])
}

#[cfg(test)]
mod tests {
    use super::*;

    fn texts(status: &Value, check: impl Fn(&At<'_>, &mut Errors)) -> Vec<String> {
        let mut errors = Vec::new();
        check(&At::new(status, "status"), &mut errors);
        errors.iter().map(ToString::to_string).collect()
    }

    #[test]
    fn replica_counts_cannot_exceed_total_replicas() {
        let check = |status: &At<'_>, errors: &mut Errors| {
            check_replicas(status, &["replicas"], &["readyReplicas"], errors);
        };
        assert_eq!(
            texts(&json!({"replicas": 2, "readyReplicas": 2, "availableReplicas": 1}), check),
            Vec::<String>::new()
        );
        let invalid = texts(&json!({"replicas": 1, "readyReplicas": 2}), check);
        assert_eq!(
            invalid,
            ["status.readyReplicas: Invalid value: 2: cannot be greater than status.replicas"]
        );
    }

    #[test]
    fn condition_requires_valid_status_time_and_reason() {
        let valid = json!({
            "type": "Ready",
            "status": "True",
            "reason": "All,Good",
            "lastTransitionTime": "2026-01-01T00:00:00Z",
        });
        assert_eq!(texts(&json!([valid]), check_conditions), Vec::<String>::new());
        let invalid = texts(
            &json!([{"type": "Ready", "status": "Yes", "reason": "all good"}]),
            check_conditions,
        );
        assert_eq!(invalid.len(), 3, "{invalid:?}");
    }
}
