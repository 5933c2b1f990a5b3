//! Validation that the scale subresource requires regardless of the schema: replica counts are
//! integers and the selector is a string.

use serde_json::Value;

use super::crd::Scale;
use crate::{
    field::FieldError,
    go::{self, go_type},
};

/// Validates the desired replica count.
#[must_use]
pub fn validate_spec(object: &Value, scale: &Scale) -> Vec<FieldError> {
    validate_replicas(object, &scale.spec_replicas).into_iter().collect()
}

/// Validates the observed replica count and the label selector.
#[must_use]
pub fn validate_status(object: &Value, scale: &Scale) -> Vec<FieldError> {
    let selector = match find(object, &scale.label_selector) {
        _ if scale.label_selector.is_empty() => None,
        Ok(None | Some(Value::String(_))) => None,
        Ok(Some(other)) => {
            Some(AccessorError::new(&dotted_path(&scale.label_selector), other, "string"))
        }
        Err(error) => Some(error),
    };
    let selector = selector.map(|error| {
        FieldError::invalid(dotted_path(&scale.label_selector), &"".into(), error.to_string())
    });
    validate_replicas(object, &scale.status_replicas).into_iter().chain(selector).collect()
}

fn validate_replicas(object: &Value, pointer: &str) -> Option<FieldError> {
    let invalid = |value: i64, detail: String| {
        Some(FieldError::invalid(dotted_path(pointer), &value.into(), detail))
    };
    match find(object, pointer).map(|found| found.map(|value| (value, value.as_i64()))) {
        Ok(None) => None,
        Ok(Some((_, Some(count)))) if count < 0 => {
            invalid(count, "should be a non-negative integer".to_owned())
        }
        Ok(Some((_, Some(count)))) if count > i64::from(i32::MAX) => {
            invalid(count, format!("should be less than or equal to {}", i32::MAX))
        }
        Ok(Some((_, Some(_)))) => None,
        Ok(Some((other, None))) => {
            invalid(0, AccessorError::new(&dotted_path(pointer), other, "int64").to_string())
        }
        Err(error) => invalid(0, error.to_string()),
    }
}

/// `/spec/replicas` as `.spec.replicas`.
fn dotted_path(pointer: &str) -> String {
    pointer.replace('/', ".")
}

/// A value of an unexpected type, with the message of Kubernetes' unstructured accessors.
#[derive(Debug, thiserror::Error)]
#[error("{path} accessor error: {value} is of the type {actual_type}, expected {expected_type}")]
struct AccessorError {
    path: String,
    value: String,
    actual_type: &'static str,
    expected_type: &'static str,
}

impl AccessorError {
    fn new(path: &str, value: &Value, expected_type: &'static str) -> Self {
        Self {
            path: path.to_owned(),
            value: go::print(value),
            actual_type: go_type(value),
            expected_type,
        }
    }
}

/// The value at a JSON pointer.
///
/// # Errors
/// An intermediate value is not an object.
fn find<'v>(object: &'v Value, pointer: &str) -> Result<Option<&'v Value>, AccessorError> {
    let mut current = object;
    let mut path = String::new();
    for name in pointer.split('/').skip(1) {
        path = format!("{path}.{name}");
        let next = match current {
            Value::Object(members) => members.get(name),
            Value::Null => None,
            other => return Err(AccessorError::new(&path, other, "map[string]interface{}")),
        };
        let Some(next) = next else { return Ok(None) };
        current = next;
    }
    Ok(Some(current))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn scale_errors_match_kubernetes_messages() {
        let scale = Scale {
            spec_replicas: "/spec/replicas".into(),
            status_replicas: "/status/replicas".into(),
            label_selector: "/status/selector".into(),
        };
        for (object, expected) in [
            (json!({}), vec![]),
            (
                json!({"spec": {"replicas": 3}, "status": {"replicas": 2, "selector": "a=b"}}),
                vec![],
            ),
            (
                json!({"spec": {"replicas": -1}}),
                vec![".spec.replicas: Invalid value: -1: should be a non-negative integer"],
            ),
            (
                json!({"spec": {"replicas": 2_147_483_648_i64}}),
                vec![
                    ".spec.replicas: Invalid value: 2147483648: should be less than or equal to \
                     2147483647",
                ],
            ),
            (
                json!({"spec": {"replicas": "3"}}),
                vec![
                    ".spec.replicas: Invalid value: 0: .spec.replicas accessor error: 3 is of the \
                     type string, expected int64",
                ],
            ),
            (
                json!({"spec": [], "status": {"selector": 1}}),
                vec![
                    ".spec.replicas: Invalid value: 0: .spec.replicas accessor error: [] is of \
                     the type []interface {}, expected map[string]interface{}",
                    ".status.selector: Invalid value: \"\": .status.selector accessor error: 1 is \
                     of the type int64, expected string",
                ],
            ),
        ] {
            let found = [validate_spec(&object, &scale), validate_status(&object, &scale)].concat();
            assert_eq!(
                found.iter().map(ToString::to_string).collect::<Vec<_>>(),
                expected,
                "{object}"
            );
        }
    }
}
