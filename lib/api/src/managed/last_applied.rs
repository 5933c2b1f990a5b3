//! The annotation in which client-side `kubectl apply` records the last applied configuration.
//!
//! A server-side apply by kubectl takes ownership of the fields that are in the annotation and
//! still have the recorded values. It also keeps the annotation up to date, so that an older
//! kubectl keeps working.

use serde_json::Value;

use super::{
    ObjectSchema,
    compare::compare,
    fields::{FieldSet, to_go_json},
    walk::{check, collect},
};
use crate::object::{Pointer, annotations_fit, meta, text};

const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// Fields from the last client-side apply that still have the recorded values.
pub(super) fn unchanged_fields(
    object_schema: &ObjectSchema<'_>,
    live: &Value,
    api_version: &str,
) -> Option<FieldSet> {
    let applied: Value = serde_json::from_str(meta::annotation(live, ANNOTATION)?).ok()?;
    if text(&applied, "/apiVersion") != api_version || check(object_schema.node, &applied).is_err()
    {
        return None;
    }
    let comparison = compare(object_schema.node, &applied, live);
    let changed = [&comparison.added, &comparison.modified, &comparison.removed];
    Some(changed.into_iter().fold(collect(object_schema.node, &applied), FieldSet::difference))
}

/// Updates an existing annotation to the applied configuration. Removes it if the annotations would
/// exceed the size limit, so that objects too large for client-side apply can use server-side
/// apply.
pub(super) fn update_annotation(object: &mut Value, config: &Value) {
    if meta::annotation(object, ANNOTATION).is_none_or(str::is_empty) {
        return;
    }
    let mut applied = config.clone();
    remove_annotation(&mut applied);
    // `resourceVersion` is a precondition of this request. If it were recorded, the next
    // client-side apply would fail trying to remove it.
    meta::remove(&mut applied, "resourceVersion");
    object["metadata"]["annotations"][ANNOTATION] = format!("{}\n", to_go_json(&applied)).into();
    if !annotations_fit(object) {
        remove_annotation(object);
    }
}

fn remove_annotation(object: &mut Value) {
    if let Some(annotations) = object.at_mut("/metadata/annotations").and_then(Value::as_object_mut)
    {
        annotations.remove(ANNOTATION);
    }
}
