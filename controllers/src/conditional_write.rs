//! Status updates and deletes that apply only to the observed resourceVersion. An unchanged status
//! is not written.

use kontiki_api::resources::ResourceKey;
use kontiki_client::{DeleteOptions, Error, Patch, params::Preconditions};
use serde::de::DeserializeOwned;
use serde_json::{Value, json};

use crate::{context::BaseContext, model::Meta, run::ignore_not_found};

fn is_zero_value(value: &Value) -> bool {
    match value {
        Value::Null => true,
        Value::Bool(value) => !value,
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::String(text) => text.is_empty(),
        Value::Array(list) => list.is_empty(),
        Value::Object(fields) => fields.values().all(is_zero_value),
    }
}

/// Whether two values differ, treating absent, empty and zero values as equal.
pub fn values_differ(current: &Value, desired: &Value) -> bool {
    match (current, desired) {
        (Value::Object(current), Value::Object(desired)) => {
            let fields = current.keys().chain(desired.keys());
            fields.into_iter().any(|name| {
                values_differ(
                    current.get(name).unwrap_or(&Value::Null),
                    desired.get(name).unwrap_or(&Value::Null),
                )
            })
        }
        (Value::Array(current), Value::Array(desired)) => {
            current.len() != desired.len()
                || current
                    .iter()
                    .zip(desired)
                    .any(|(current, desired)| values_differ(current, desired))
        }
        (current, desired) => {
            current != desired && !(is_zero_value(current) && is_zero_value(desired))
        }
    }
}

/// Whether any top-level field of `desired` differs in `current`. Other fields belong to other
/// writers and are ignored.
pub fn status_differs(current: &Value, desired: &Value) -> bool {
    let fields = desired.as_object().into_iter().flatten();
    fields.into_iter().any(|(name, value)| values_differ(&current[name], value))
}

/// Merge-patches the status if it differs; null removes a field.
pub async fn write_status(
    context: &BaseContext,
    key: ResourceKey,
    meta: &Meta,
    current: &Value,
    desired: &Value,
) -> Result<(), Error> {
    write_status_returning::<()>(context, key, meta, current, desired).await.map(drop)
}

/// Like [`write_status`], but returns the updated object, or `None` if nothing changed or the
/// object is gone.
pub async fn write_status_returning<T: DeserializeOwned>(
    context: &BaseContext,
    key: ResourceKey,
    meta: &Meta,
    current: &Value,
    desired: &Value,
) -> Result<Option<T>, Error> {
    if !status_differs(current, desired) {
        return Ok(None);
    }
    let patch = json!({
        "metadata": { "uid": meta.uid, "resourceVersion": meta.resource_version },
        "status": desired,
    });
    let result = context
        .client()
        .patch(key, &meta.namespace, &meta.name, Some("status"), Patch::Merge(patch))
        .await;
    match result {
        Ok(object) => Ok(Some(object)),
        Err(error) => ignore_not_found(Err(error)).map(|()| None),
    }
}

/// Delete options with preconditions on the observed UID and resourceVersion.
pub fn delete_options_for_version(uid: &str, version: &str) -> DeleteOptions {
    let preconditions =
        Preconditions { uid: Some(uid.to_owned()), resource_version: Some(version.to_owned()) };
    DeleteOptions { preconditions: Some(preconditions), ..DeleteOptions::default() }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn differs_ignores_unlisted_fields_and_zero_values() {
        let cases = [
            (json!({"a": 1, "theirs": 2}), json!({"a": 1}), false),
            (json!({"a": 1}), json!({"a": 2}), true),
            (json!({}), json!({"a": 0, "b": null, "c": [], "d": {"e": null}}), false),
            (json!({"c": [{"type": "x", "at": null}]}), json!({"c": [{"type": "x"}]}), false),
            (json!({"c": [{"type": "x"}]}), json!({"c": []}), true),
            (json!({"d": {"e": [1], "f": [2]}}), json!({"d": {"e": [1]}}), true),
            (Value::Null, json!({"a": 1}), true),
        ];
        for (current, desired, expected) in cases {
            assert_eq!(status_differs(&current, &desired), expected, "{current} {desired}");
        }
    }
}
