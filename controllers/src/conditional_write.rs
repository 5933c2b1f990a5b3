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
pub fn differ(have: &Value, want: &Value) -> bool {
    match (have, want) {
        (Value::Object(have), Value::Object(want)) => {
            let fields = have.keys().chain(want.keys());
            fields.into_iter().any(|name| {
                differ(
                    have.get(name).unwrap_or(&Value::Null),
                    want.get(name).unwrap_or(&Value::Null),
                )
            })
        }
        (Value::Array(have), Value::Array(want)) => {
            have.len() != want.len() || have.iter().zip(want).any(|(have, want)| differ(have, want))
        }
        (have, want) => have != want && !(is_zero_value(have) && is_zero_value(want)),
    }
}

/// Whether any top-level field of `want` differs in `have`. Other fields belong to other writers
/// and are ignored.
pub fn differs(have: &Value, want: &Value) -> bool {
    let fields = want.as_object().into_iter().flatten();
    fields.into_iter().any(|(name, value)| differ(&have[name], value))
}

/// Merge-patches the status if it differs; null removes a field.
pub async fn write_status(
    context: &BaseContext,
    key: ResourceKey,
    meta: &Meta,
    have: &Value,
    want: &Value,
) -> Result<(), Error> {
    write_status_returning::<()>(context, key, meta, have, want).await.map(drop)
}

/// Like [`write_status`], but returns the updated object, or `None` if nothing changed or the
/// object is gone.
pub async fn write_status_returning<T: DeserializeOwned>(
    context: &BaseContext,
    key: ResourceKey,
    meta: &Meta,
    have: &Value,
    want: &Value,
) -> Result<Option<T>, Error> {
    if !differs(have, want) {
        return Ok(None);
    }
    let patch = json!({
        "metadata": { "uid": meta.uid, "resourceVersion": meta.resource_version },
        "status": want,
    });
    let written = context
        .client()
        .patch(key, &meta.namespace, &meta.name, Some("status"), Patch::Merge(patch))
        .await;
    match written {
        Ok(object) => Ok(Some(object)),
        Err(error) => ignore_not_found(Err(error)).map(|()| None),
    }
}

/// Delete options with preconditions on the observed UID and resourceVersion.
pub fn only_version(uid: &str, version: &str) -> DeleteOptions {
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
        for (have, want, wanted) in cases {
            assert_eq!(differs(&have, &want), wanted, "{have} {want}");
        }
    }
}
