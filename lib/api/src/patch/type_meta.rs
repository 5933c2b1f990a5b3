//! Checks that a patch does not change the `apiVersion` or `kind` of an object.

use serde_json::Value;

use super::invalid_patch_error;
use crate::{
    field::FieldError,
    object::{meta, restore_field},
    resources::{self, ResourceKey},
    status::Status,
};

/// The scheme name that appears in kube-apiserver's error messages.
const SCHEME: &str = "pkg/api/legacyscheme/scheme.go:30";

fn type_meta(object: &Value) -> [&str; 2] {
    ["apiVersion", "kind"].map(|field| object[field].as_str().unwrap_or_default())
}

/// Discards changes that a strategic merge patch made to `apiVersion` or `kind`.
pub(super) fn restore(patched: &mut Value, object: &Value) {
    ["apiVersion", "kind"].into_iter().for_each(|field| restore_field(patched, object, field));
}

/// Checks the type of a built-in object after a JSON or merge patch. A removed `kind` is restored.
///
/// # Errors
/// 400 if `apiVersion` is missing, 422 if the kind or version changed.
pub(super) fn check(patched: &mut Value, object: &Value) -> Result<(), Status> {
    if !patched.is_object() {
        // The decoder reports this error later.
        return Ok(());
    }
    check_shape(patched)?;
    if patched["kind"].as_str().unwrap_or_default().is_empty() {
        restore_field(patched, object, "kind");
    }
    let [version, kind] = type_meta(patched);
    let [old_version, old_kind] = type_meta(object);
    if version.is_empty() && !old_version.is_empty() {
        // If `apiVersion` is missing, Kubernetes decodes an object without a name, so its error is
        // about the name rather than the version.
        return Err(missing_name_error(meta::name(object)));
    }
    if (version, kind) == (old_version, old_kind) {
        return Ok(());
    }
    let package = |version: &str| match version.split_once('/') {
        Some((group, _)) => group.split('.').next().unwrap_or(group).to_owned(),
        None => "core".to_owned(),
    };
    let is_match = |key: &&ResourceKey| key.kind == kind && key.api_version() == version;
    let reason = match resources::ALL.iter().find(is_match) {
        Some(key) => format!(
            "converting ({}.{kind}) to ({}.{old_kind}): unknown conversion",
            key.version,
            package(old_version)
        ),
        None => {
            format!("no kind {kind:?} is registered for version {version:?} in scheme {SCHEME:?}")
        }
    };
    Err(invalid_patch_error(&patched.to_string(), reason))
}

/// Like `check`, for a custom resource.
///
/// # Errors
/// 422 if the kind or version is missing or changed.
pub(crate) fn check_custom(patched: &Value, object: &Value) -> Result<(), Status> {
    check_shape(patched)?;
    for (field, display_name) in [("apiVersion", "apiVersion"), ("kind", "Kind")] {
        if patched[field].as_str().unwrap_or_default().is_empty() {
            let patched = patched.to_string();
            return Err(invalid_patch_error(
                &patched,
                format!("Object '{display_name}' is missing in '{patched}'"),
            ));
        }
    }
    let [version, kind] = type_meta(patched);
    let [old_version, old_kind] = type_meta(object);
    let mut errors = Vec::new();
    for (field, found, old) in [("kind", kind, old_kind), ("apiVersion", version, old_version)] {
        if found != old {
            errors.push(FieldError::invalid(field, &found.into(), format!("must be {old}")));
        }
    }
    let group = version.split_once('/').map_or("", |(group, _)| group);
    if errors.is_empty() {
        Ok(())
    } else {
        Err(Status::invalid(group, kind, meta::name(object), &errors))
    }
}

fn check_shape(patched: &Value) -> Result<(), Status> {
    for field in ["apiVersion", "kind"] {
        let found = match &patched[field] {
            Value::Null | Value::String(_) => continue,
            Value::Bool(_) => "bool",
            Value::Number(_) => "number",
            Value::Array(_) => "array",
            Value::Object(_) => "object",
        };
        let reason =
            format!("json: cannot unmarshal {found} into Go struct field .{field} of type string");
        return Err(invalid_patch_error(
            &patched.to_string(),
            format!("couldn't get version/kind; json parse error: {reason}"),
        ));
    }
    Ok(())
}

/// The 400 error for an object without a name, where `name` comes from the request URL.
#[must_use]
pub fn missing_name_error(name: &str) -> Status {
    Status::bad_request(format!(
        "the name of the object ({name} based on URL) was undeterminable: name must be provided"
    ))
}
