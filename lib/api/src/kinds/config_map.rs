//! The strategy for ConfigMap objects.

use jiff::Timestamp;
use serde_json::{Value, json};

use super::common::{AGE, NAME, age, column, name};
use crate::{
    check::validate::IMMUTABLE,
    field::FieldError,
    names,
    strategy::{Column, Strategy},
};

/// Maximum total size of all values.
pub(super) const BYTES_MAX: usize = 1 << 20;
const COLUMNS: &[Column] = &[NAME, column("Data", "string", 0, "Number of keys."), AGE];

pub struct ConfigMapStrategy;

impl Strategy for ConfigMapStrategy {
    fn validate(&self, object: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        for field in ["data", "binaryData"] {
            validate_keys(object, field, &mut errors);
        }
        let duplicate_keys = object["data"]
            .as_object()
            .into_iter()
            .flatten()
            .filter(|(key, _)| object["binaryData"].get(key).is_some());
        errors.extend(duplicate_keys.map(|(key, _)| {
            FieldError::invalid(
                format!("data[{key}]"),
                &json!(key),
                "duplicate of key present in binaryData",
            )
        }));
        let data = object["data"]
            .as_object()
            .into_iter()
            .flatten()
            .filter_map(|(_, value)| value.as_str());
        if data.map(str::len).sum::<usize>() + decoded_bytes(object, "binaryData") > BYTES_MAX {
            // The error applies to the whole object, so Kubernetes reports an empty field path.
            errors.push(FieldError::too_long("[]", BYTES_MAX));
        }
        errors
    }

    fn validate_update(&self, new: &Value, old: &Value) -> Vec<FieldError> {
        let mut errors = Vec::new();
        if old["immutable"] == json!(true) {
            if new["immutable"] != json!(true) {
                errors.push(FieldError::forbidden(
                    "immutable",
                    "field is immutable when `immutable` is set",
                ));
            }
            for field in ["data", "binaryData"] {
                if new.get(field) != old.get(field) {
                    errors.push(FieldError::forbidden(
                        field,
                        format!("{IMMUTABLE} when `immutable` is set"),
                    ));
                }
            }
        }
        errors.extend(self.validate(new));
        errors
    }

    fn columns(&self) -> &'static [Column] {
        COLUMNS
    }

    fn cells(&self, object: &Value, now: Timestamp) -> Vec<Value> {
        vec![name(object), json!(count_keys(object, &["data", "binaryData"])), age(object, now)]
    }
}

/// Number of keys in several maps.
pub(super) fn count_keys(object: &Value, fields: &[&str]) -> usize {
    fields.iter().map(|field| object[*field].as_object().map_or(0, serde_json::Map::len)).sum()
}

/// Total decoded size of the base64 values in a map.
pub(super) fn decoded_bytes(object: &Value, field: &str) -> usize {
    let values =
        object[field].as_object().into_iter().flatten().filter_map(|(_, value)| value.as_str());
    values
        .map(|text| {
            (text.len() / 4 * 3)
                .saturating_sub(text.bytes().rev().take_while(|byte| *byte == b'=').count())
        })
        .sum()
}

/// Checks that the keys of the map in `field` are valid ConfigMap keys.
pub(super) fn validate_keys(object: &Value, field: &str, errors: &mut Vec<FieldError>) {
    for (key, _) in object[field].as_object().into_iter().flatten() {
        errors.extend(
            names::config_map_key(key)
                .into_iter()
                .map(|reason| FieldError::invalid(format!("{field}[{key}]"), &json!(key), reason)),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn total_size_is_limited_to_one_mebibyte() {
        // Four base64 characters encode three bytes.
        let map = |text: usize, base64_chars: usize| {
            json!({
                "data": {"a": "x".repeat(text)},
                "binaryData": {"b": "A".repeat(base64_chars)},
            })
        };
        assert_eq!(ConfigMapStrategy.validate(&map(BYTES_MAX - 3000, 4000)), vec![]);
        let actual = ConfigMapStrategy.validate(&map(BYTES_MAX - 2999, 4000));
        assert_eq!(actual[0].to_string(), "[]: Too long: may not be more than 1048576 bytes");
    }
}
