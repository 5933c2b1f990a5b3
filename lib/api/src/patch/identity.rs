//! Checks that a patch does not change the `apiVersion` or `kind` of an object.

use serde_json::Value;

use super::refuse;
use crate::{
    field::FieldError,
    object::{keep, meta},
    resources::{self, ResourceKey},
    status::Status,
};

/// The scheme name that appears in kube-apiserver's error messages.
const SCHEME: &str = "pkg/api/legacyscheme/scheme.go:30";

fn type_of(object: &Value) -> [&str; 2] {
    ["apiVersion", "kind"].map(|field| object[field].as_str().unwrap_or_default())
}

/// Discards changes that a strategic merge patch made to `apiVersion` or `kind`.
pub(super) fn restore(patched: &mut Value, object: &Value) {
    ["apiVersion", "kind"].into_iter().for_each(|field| keep(patched, object, field));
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
        keep(patched, object, "kind");
    }
    let [version, kind] = type_of(patched);
    let [own_version, own_kind] = type_of(object);
    if version.is_empty() && !own_version.is_empty() {
        // If `apiVersion` is missing, Kubernetes decodes an object without a name, so its error is
        // about the name rather than the version.
        return Err(nameless(meta::name(object)));
    }
    if (version, kind) == (own_version, own_kind) {
        return Ok(());
    }
    let package = |version: &str| match version.split_once('/') {
        Some((group, _)) => group.split('.').next().unwrap_or(group).to_owned(),
        None => "core".to_owned(),
    };
    let is_known = |key: &&ResourceKey| key.kind == kind && key.api_version() == version;
    let why = match resources::ALL.iter().find(is_known) {
        Some(key) => format!(
            "converting ({}.{kind}) to ({}.{own_kind}): unknown conversion",
            key.version,
            package(own_version)
        ),
        None => {
            format!("no kind {kind:?} is registered for version {version:?} in scheme {SCHEME:?}")
        }
    };
    Err(refuse(&patched.to_string(), why))
}

/// Like `check`, for a custom resource.
///
/// # Errors
/// 422 if the kind or version is missing or changed.
pub(crate) fn check_custom(patched: &Value, object: &Value) -> Result<(), Status> {
    check_shape(patched)?;
    for (field, shown) in [("apiVersion", "apiVersion"), ("kind", "Kind")] {
        if patched[field].as_str().unwrap_or_default().is_empty() {
            let patched = patched.to_string();
            return Err(refuse(&patched, format!("Object '{shown}' is missing in '{patched}'")));
        }
    }
    let [version, kind] = type_of(patched);
    let [own_version, own_kind] = type_of(object);
    let mut errors = Vec::new();
    for (field, found, own) in [("kind", kind, own_kind), ("apiVersion", version, own_version)] {
        if found != own {
            errors.push(FieldError::invalid(field, &found.into(), format!("must be {own}")));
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
        let why =
            format!("json: cannot unmarshal {found} into Go struct field .{field} of type string");
        return Err(refuse(
            &patched.to_string(),
            format!("couldn't get version/kind; json parse error: {why}"),
        ));
    }
    Ok(())
}

/// The 400 error for an object without a name, where `name` comes from the request URL.
#[must_use]
pub fn nameless(name: &str) -> Status {
    Status::bad_request(format!(
        "the name of the object ({name} based on URL) was undeterminable: name must be provided"
    ))
}
