//! The annotation in which client-side `kubectl apply` records the last applied configuration.
//!
//! A server-side apply by kubectl takes ownership of the fields that are in the annotation and still have the recorded values. It
//! also keeps the annotation up to date, so that an older kubectl keeps working.

use serde_json::Value;

use super::{
    Owned,
    compare::compare,
    fields::{FieldSet, spelled},
    walk::{check, collect},
};
use crate::object::{Pointer, annotations_fit, meta, text};

const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Fields that were applied by the client and have not changed since.
pub(super) fn unchanged(owned: &Owned<'_>, live: &Value, api_version: &str) -> Option<FieldSet> {
    let applied: Value = serde_json::from_str(meta::annotation(live, ANNOTATION)?).ok()?;
    if text(&applied, "/apiVersion") != api_version || check(owned.node, &applied).is_err() {
        return None;
    }
    let since = compare(owned.node, &applied, live);
    let changed = [&since.added, &since.modified, &since.removed];
    Some(changed.into_iter().fold(collect(owned.node, &applied), FieldSet::difference))
}

/// Sets the annotation, where there is one, to what was applied. It goes where that is too long: the way out for objects
/// that have outgrown client-side apply.
pub(super) fn follow(object: &mut Value, config: &Value) {
    if meta::annotation(object, ANNOTATION).is_none_or(str::is_empty) {
        return;
    }
    let mut applied = config.clone();
    forget(&mut applied);
    // It is a precondition of this request, and kubectl would fail to remove it in its next client-side apply.
    meta::remove(&mut applied, "resourceVersion");
    object["metadata"]["annotations"][ANNOTATION] = format!("{}\n", spelled(&applied)).into();
    if !annotations_fit(object) {
        forget(object);
    }
}

fn forget(object: &mut Value) {
    if let Some(annotations) = object.at_mut("/metadata/annotations").and_then(Value::as_object_mut) {
        annotations.remove(ANNOTATION);
    }
}
