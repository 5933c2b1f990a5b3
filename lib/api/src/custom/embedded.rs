//! Validation of embedded resources (`x-kubernetes-embedded-resource`): each needs an `apiVersion`,
//! a `kind` and valid metadata.

use serde_json::{Map, Value};

use super::{schema::Schema, validation_result::ERRORS_MAX};
use crate::{
    field::FieldError,
    names,
    object::{self, meta},
    path::Path,
};

/// Validates the `apiVersion`, `kind` and metadata of every embedded resource.
#[must_use]
pub fn validate_embedded(value: &Value, schema: &Schema) -> Vec<FieldError> {
    let mut errors = Vec::new();
    visit(value, schema, &Path::ROOT, &mut errors);
    errors.truncate(ERRORS_MAX);
    errors
}

fn visit(value: &Value, schema: &Schema, path: &Path<'_>, errors: &mut Vec<FieldError>) {
    match value {
        Value::Object(map) => {
            if schema.embedded_resource {
                check(value, map, path, errors);
            }
            for (name, value) in map {
                if let Some(field) = schema.member(name) {
                    visit(value, field, &schema.child_path(path, name), errors);
                }
            }
        }
        Value::Array(items) => {
            let Some(schema) = &schema.items else { return };
            for (index, item) in items.iter().enumerate() {
                visit(item, schema, &Path::Index(path, index), errors);
            }
        }
        _ => {}
    }
}

fn check(
    object: &Value,
    fields: &Map<String, Value>,
    path: &Path<'_>,
    errors: &mut Vec<FieldError>,
) {
    for name in ["apiVersion", "kind"] {
        let field = &Path::Field(path, name);
        let field_error = match fields.get(name) {
            None => Some(FieldError::required(field, "")),
            Some(Value::String(text)) => type_meta_error(name, text)
                .map(|reason| FieldError::invalid(field, &text.as_str().into(), reason)),
            Some(other) => Some(FieldError::invalid(field, other, "must be a string")),
        };
        errors.extend(field_error);
    }
    let mut metadata_errors = Vec::new();
    let name = meta::name(object);
    if !name.is_empty() {
        metadata_errors.extend(
            names::path_segment(name)
                .into_iter()
                .map(|reason| FieldError::invalid("metadata.name", &name.into(), reason)),
        );
    }
    object::validate_maps(object, &mut metadata_errors);
    errors.extend(
        metadata_errors.into_iter().map(|error| FieldError {
            field: Path::Field(path, &error.field).to_string(),
            ..error
        }),
    );
}

fn type_meta_error(field: &str, text: &str) -> Option<String> {
    if text.is_empty() {
        return Some("must not be empty".to_owned());
    }
    if field == "apiVersion" {
        return (text.matches('/').count() > 1)
            .then(|| format!("unexpected GroupVersion string: {text}"));
    }
    let reasons = names::dns_1035_label(&text.to_lowercase());
    (!reasons.is_empty())
        .then(|| format!("may have mixed case, but should otherwise match: {}", reasons.join(",")))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn embedded_resource_requires_valid_type_and_metadata() {
        let schema = Schema::parse(&json!({
            "type": "object",
            "properties": {
                "template": {
                    "type": "object",
                    "x-kubernetes-embedded-resource": true,
                    "x-kubernetes-preserve-unknown-fields": true,
                },
            },
        }));
        let errors_for = |template: Value| -> Vec<String> {
            validate_embedded(&json!({ "template": template }), &schema)
                .iter()
                .map(ToString::to_string)
                .collect()
        };
        assert!(
            errors_for(json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "a"}}))
                .is_empty()
        );
        assert_eq!(errors_for(json!({"kind": "Pod"})), ["template.apiVersion: Required value"]);
        assert_eq!(
            errors_for(json!({"apiVersion": "a/b/c", "kind": "", "metadata": {"name": "a/b"}})),
            [
                "template.apiVersion: Invalid value: \"a/b/c\": unexpected GroupVersion string: \
                 a/b/c",
                "template.kind: Invalid value: \"\": must not be empty",
                "template.metadata.name: Invalid value: \"a/b\": may not contain '/'",
            ]
        );
    }
}
