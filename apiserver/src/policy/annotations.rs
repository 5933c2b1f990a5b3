//! Audit annotations of admission policies.

use std::collections::BTreeMap;

use anyhow::anyhow;
use kontiki_cel::{Budget, Value as CelValue};
use serde_json::Value;

use super::expression::Scope;
use crate::admission::Request;

/// Values are truncated to this many bytes.
const VALUE_BYTES_MAX: usize = 10 * 1024;

/// Annotations by `POLICY/KEY`. Bindings with different parameters may produce several values for
/// one key.
#[derive(Debug, Default)]
pub struct Annotations(BTreeMap<String, Vec<String>>);

/// A policy's evaluated `auditAnnotations`.
#[derive(Default)]
pub struct AnnotationResults {
    /// Keys and values, up to the first error.
    pub entries: Vec<(String, String)>,
    pub error: Option<anyhow::Error>,
}

/// Evaluates a policy's `auditAnnotations` for one parameter object. Stops at the first error.
/// If `ignores_failures` is set, evaluation errors are
/// skipped, but a result other than string or null still fails. Has no side effects.
pub fn evaluate_annotations(
    policy: &Value,
    scope: &Scope<'_>,
    ignores_failures: bool,
) -> AnnotationResults {
    let mut entries = Vec::new();
    for annotation in policy["spec"]["auditAnnotations"].as_array().into_iter().flatten() {
        let text = |field: &str| annotation[field].as_str().unwrap_or_default();
        let value = scope.evaluate(text("valueExpression"), &mut Budget::new(Budget::PER_CALL));
        match value.map(|value| annotation_value(text("valueExpression"), &value)) {
            Ok(Ok(value)) => entries.extend(value.map(|value| (text("key").to_owned(), value))),
            Err(_) if ignores_failures => {}
            Ok(Err(error)) | Err(error) => {
                return AnnotationResults { entries, error: Some(error) };
            }
        }
    }
    AnnotationResults { entries, error: None }
}

impl Annotations {
    /// Adds a policy's annotations, skipping duplicate values.
    pub fn add(&mut self, policy: &str, entries: Vec<(String, String)>) {
        for (key, text) in entries {
            let values = self.0.entry(format!("{policy}/{key}")).or_default();
            if !values.contains(&text) {
                values.push(text);
            }
        }
    }

    /// Adds the annotations to the request's audit event.
    pub fn publish(self, request: &Request<'_>) {
        for (key, values) in self.0 {
            request.annotate(key, values.join(", "));
        }
    }
}

/// Converts an expression's result to an annotation value; `None` for null or a blank string.
fn annotation_value(expression: &str, value: &CelValue) -> anyhow::Result<Option<String>> {
    match value {
        CelValue::String(text) => {
            let text = text.trim();
            Ok(Some(text[..text.floor_char_boundary(VALUE_BYTES_MAX)].to_owned())
                .filter(|text| !text.is_empty()))
        }
        CelValue::Null => Ok(None),
        other => Err(anyhow!(
            "valueExpression '{expression}' resulted in unsupported return type: {}. Return type \
             must be either string or null.",
            other.type_name()
        )),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn annotation_value_must_be_string_or_null() {
        let convert = |value: Value| {
            annotation_value("e", &crate::webhook::conditions::dynamic(&value))
                .map_err(|error| format!("{error:#}"))
        };
        assert_eq!(convert(json!(" high ")), Ok(Some("high".to_owned())));
        assert_eq!((convert(json!("  ")), convert(Value::Null)), (Ok(None), Ok(None)));
        assert_eq!(
            convert(json!("é".repeat(VALUE_BYTES_MAX))).map(|text| text.map(|text| text.len())),
            Ok(Some(VALUE_BYTES_MAX))
        );
        let message = "valueExpression 'e' resulted in unsupported return type: int. Return type \
                       must be either string or null.";
        assert_eq!(convert(json!(1)), Err(message.to_owned()));
    }
}
