//! Patches: applies a request body to a stored object to produce the object to store.
//!
//! Takes the object, its type, and the body and media type of a PATCH request. Returns the patched
//! object without unknown fields, together with any warnings, or the Status that rejects the patch.
//! The functions are pure; the caller reapplies a patch if the object changed concurrently.
//!
//! JSON patch is RFC 6902, merge patch is RFC 7386, and strategic merge patch is specific to
//! Kubernetes.
//!
//! <https://kubernetes.io/docs/tasks/manage-kubernetes-objects/update-api-object-kubectl-patch/>

mod json;
mod json_errors;
mod merge;
mod strategic;
mod type_meta;
mod warnings;

use serde_json::Value;

use crate::{
    decode::{
        DecodeError, Dialect, FieldValidation, go_json_type, go_syntax_error, parse_with,
        strict_error, walk_changes,
    },
    field::FieldError,
    go, managed,
    schema::Type,
    status::Status,
};

pub use crate::go::go_type;
pub use json::{JsonPatchError, json_patch, json_patch_if_tests_pass};
pub use strategic::strategic_merge;
pub(crate) use type_meta::check_custom;
pub use type_meta::missing_name_error;
pub(crate) use warnings::strict_errors;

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
/// 400 if the patch is malformed, 422 if it cannot be applied or the result does not decode as
/// `type_`.
pub fn apply(
    patch_type: PatchType,
    object: &Value,
    body: &[u8],
    type_: &'static Type,
    validation: FieldValidation,
) -> Result<Patched, Status> {
    let (mut patched, mut errors, dialect) = match patch_type {
        PatchType::Json => {
            (json_patch(object, body)?, strict_errors(patch_type, body, validation), Dialect::Json)
        }
        PatchType::Merge => {
            let (patched, duplicates) = merge_patch(object, body)?;
            (patched, duplicates, Dialect::Json)
        }
        PatchType::Strategic => {
            let (patch, duplicates) =
                parse_object(body).map_err(|error| Status::bad_request(error.to_string()))?;
            (strategic_merge(object.clone(), patch, type_)?, duplicates, Dialect::Converter)
        }
    };
    if patch_type != PatchType::Strategic {
        type_meta::check(&mut patched, object)?;
    }
    let (mut patched, problems) = walk_changes(patched, object, type_, dialect);
    // The error for a strategic merge patch quotes the patch, and the others quote the patched
    // object. Both are recomputed here.
    let invalid_patch = |error: String| match patch_type {
        PatchType::Strategic => {
            invalid_patch_error(&go::print(&parse_object(body).unwrap_or_default().0), error)
        }
        PatchType::Json | PatchType::Merge => match apply_untyped(patch_type, object, body) {
            Ok(patched) => invalid_patch_error(&patched.to_string(), error),
            Err(status) => status,
        },
    };
    if let Some(error) = problems.error {
        return Err(invalid_patch(error));
    }
    if patch_type == PatchType::Strategic {
        type_meta::restore(&mut patched, object);
    }
    errors.extend(problems.strict_errors);
    match validation {
        FieldValidation::Strict if !errors.is_empty() => Err(invalid_patch(strict_error(&errors))),
        FieldValidation::Warn => Ok(Patched { object: patched, warnings: errors }),
        FieldValidation::Strict | FieldValidation::Ignore => {
            Ok(Patched { object: patched, warnings: Vec::new() })
        }
    }
}

/// Normalizes the result of a server-side apply and drops the fields that its type does not store.
pub fn clean(
    object: Value,
    live: Option<&Value>,
    type_: &'static Type,
    config: &Value,
) -> Result<Value, Status> {
    let (object, problems) =
        walk_changes(object, live.unwrap_or(&Value::Null), type_, Dialect::Converter);
    match problems.error {
        Some(error) => Err(managed::undecodable_result_error(config, &error)),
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
        PatchType::Merge => Ok(merge_patch(object, body)?.0),
        _ => Err(unsupported_for_custom()),
    }
}

/// Returns the patched object, and a warning for each duplicate field of the patch.
fn merge_patch(object: &Value, body: &[u8]) -> Result<(Value, Vec<String>), Status> {
    let (patch, duplicates) = parse_object(body)
        .map_err(|error| Status::bad_request(format!("error decoding patch: {error}")))?;
    let mut patched = object.clone();
    merge::merge(&mut patched, patch);
    Ok((patched, duplicates))
}

/// The 415 error for a patch type that custom resources do not support. Strategic merge patch needs
/// merge metadata that CRDs lack.
#[must_use]
pub fn unsupported_for_custom() -> Status {
    Status::unsupported_media_type(&[
        "application/json-patch+json",
        "application/merge-patch+json",
        "application/apply-patch+yaml",
    ])
}

/// The 422 error for a patch whose result does not decode as the kind.
pub(crate) fn invalid_patch_error(quoted_value: &str, error: String) -> Status {
    Status::invalid("", "", "", &[FieldError::invalid("patch", &quoted_value.into(), error)])
}

fn parse_object(body: &[u8]) -> Result<(Value, Vec<String>), DecodeError> {
    let (patch, duplicates) = parse_with(body, true)
        .map_err(|error| DecodeError::Syntax(go_syntax_error(&error, body)))?;
    if !patch.is_object() {
        return Err(DecodeError::WrongType {
            json_type: go_json_type(&patch),
            go_type: "map[string]interface {}",
        });
    }
    Ok((patch, duplicates))
}

#[cfg(test)]
mod tests;
