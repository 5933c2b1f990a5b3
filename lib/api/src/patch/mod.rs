//! Patches: applies a request body to a stored object to produce the object to store.
//!
//! Takes the object, its type, and the body and media type of a PATCH request. Returns the patched object without unknown fields,
//! together with any warnings, or the Status that rejects the patch. The functions are pure; the caller reapplies a patch if the
//! object changed concurrently.
//!
//! JSON patch is RFC 6902, merge patch is RFC 7386, and strategic merge patch is specific to Kubernetes.
//!
//! <https://kubernetes.io/docs/tasks/manage-kubernetes-objects/update-api-object-kubectl-patch/>

mod identity;
mod json;
mod merge;
mod reason;
mod strategic;
mod warnings;

use serde_json::Value;

use crate::decode::{Dialect, FieldValidation, go_syntax_error, strict_error, walk_changes};
use crate::field::FieldError;
use crate::schema::Type;
use crate::status::Status;
use crate::{go, managed};

pub use crate::go::go_type;
pub(crate) use identity::check_custom;
pub use identity::nameless;
pub use json::{JsonPatchError, json_patch, json_patch_if_tests_hold};
pub use strategic::strategic_merge;
pub(crate) use warnings::notes;

/// The patch format, determined by the request's media type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PatchType {
    /// `application/json-patch+json`.
    Json,
    /// `application/merge-patch+json`.
    Merge,
    /// `application/strategic-merge-patch+json`.
    Strategic,
}

impl PatchType {
    /// Parses a media type, ignoring parameters. Returns `None` if it is not one of these formats.
    #[must_use]
    pub fn from_media_type(text: &str) -> Option<Self> {
        match text.split(';').next().unwrap_or_default().trim() {
            "application/json-patch+json" => Some(Self::Json),
            "application/merge-patch+json" => Some(Self::Merge),
            "application/strategic-merge-patch+json" => Some(Self::Strategic),
            _ => None,
        }
    }
}

/// The result of applying a patch.
#[derive(Clone, Debug, PartialEq)]
pub struct Patched {
    pub object: Value,
    /// Messages for `Warning:` headers.
    pub warnings: Vec<String>,
}

/// Applies a patch to a built-in object.
///
/// # Errors
/// 400 if the patch is malformed, 422 if it cannot be applied or the result does not decode as `type_`.
pub fn apply(
    patch_type: PatchType,
    object: &Value,
    body: &[u8],
    type_: &'static Type,
    validation: FieldValidation,
) -> Result<Patched, Status> {
    let (patched, shown, dialect) = match patch_type {
        PatchType::Json | PatchType::Merge => {
            let mut patched = apply_untyped(patch_type, object, body)?;
            identity::check(&mut patched, object)?;
            (patched, None, Dialect::Json)
        }
        PatchType::Strategic => {
            let patch: Value =
                serde_json::from_slice(body).map_err(|error| Status::bad_request(go_syntax_error(&error, body)))?;
            require_object(&patch).map_err(Status::bad_request)?;
            let patched = strategic_merge(object.clone(), patch.clone(), type_)?;
            (patched, Some(patch), Dialect::Converter)
        }
    };
    let (mut patched, findings) = walk_changes(patched, object, type_, dialect);
    // The error for a strategic merge patch quotes the patch. The errors for other patch types quote the patched object, which is
    // recomputed here.
    let refused = |error: String| match &shown {
        Some(patch) => refuse(&go::print(patch), error),
        None => match apply_untyped(patch_type, object, body) {
            Ok(patched) => refuse(&patched.to_string(), error),
            Err(status) => status,
        },
    };
    if let Some(error) = findings.error {
        return Err(refused(error));
    }
    if patch_type == PatchType::Strategic {
        identity::restore(&mut patched, object);
    }
    let strict = [notes(patch_type, body, validation), findings.strict].concat();
    match validation {
        FieldValidation::Strict if !strict.is_empty() => Err(refused(strict_error(&strict))),
        FieldValidation::Warn => Ok(Patched { object: patched, warnings: strict }),
        FieldValidation::Strict | FieldValidation::Ignore => Ok(Patched { object: patched, warnings: Vec::new() }),
    }
}

/// Normalizes the result of a server-side apply and drops the fields that its type does not store.
pub fn clean(object: Value, live: Option<&Value>, type_: &'static Type, config: &Value) -> Result<Value, Status> {
    let (object, findings) = walk_changes(object, live.unwrap_or(&Value::Null), type_, Dialect::Converter);
    match findings.error {
        Some(error) => Err(managed::refuse_result(config, &error)),
        None => Ok(object),
    }
}

/// Applies a JSON or merge patch without a schema. Unknown fields are not pruned.
///
/// # Errors
/// 400 if the patch is malformed, 415 for a strategic merge patch, 422 if it cannot be applied.
pub fn apply_untyped(patch_type: PatchType, object: &Value, body: &[u8]) -> Result<Value, Status> {
    match patch_type {
        PatchType::Json => Ok(json_patch(object, body)?),
        PatchType::Merge => {
            let patch: Value = serde_json::from_slice(body)
                .map_err(|error| Status::bad_request(format!("error decoding patch: {}", go_syntax_error(&error, body))))?;
            require_object(&patch).map_err(|error| Status::bad_request(format!("error decoding patch: {error}")))?;
            let mut patched = object.clone();
            merge::merge(&mut patched, patch);
            Ok(patched)
        }
        _ => Err(unsupported_for_custom()),
    }
}

/// The 415 error for a patch type that custom resources do not support. Strategic merge patch needs merge metadata that CRDs
/// lack.
#[must_use]
pub fn unsupported_for_custom() -> Status {
    Status::unsupported_media_type(&[
        "application/json-patch+json",
        "application/merge-patch+json",
        "application/apply-patch+yaml",
    ])
}

/// The 422 error for a patch whose result does not decode as the kind.
pub(crate) fn refuse(shown: &str, error: String) -> Status {
    Status::invalid("", "", "", &[FieldError::invalid("patch", &shown.into(), error)])
}

fn require_object(patch: &Value) -> Result<(), String> {
    let kind = match patch {
        Value::Object(_) => return Ok(()),
        Value::Null => return Err("json: cannot unmarshal null into Go value of type map[string]interface {}".to_owned()),
        Value::Array(_) => "array",
        Value::String(_) => "string",
        Value::Bool(_) => "bool",
        Value::Number(_) => "number",
    };
    Err(format!("json: cannot unmarshal {kind} into Go value of type map[string]interface {{}}"))
}

#[cfg(test)]
mod tests;
