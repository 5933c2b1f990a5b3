//! Moves the fields of a client-side apply to the manager of a server-side apply, as kubectl does. Pure.

use kontiki_api::{managed::FieldSet, object::meta};
use kontiki_proto::api::PatchType;
use serde_json::{Value, json};

use super::configuration::LAST_APPLIED;
use crate::changes::three_way::Patch;

/// The patch of `managedFields`, if the manager that wrote the last applied configuration owns other fields too.
pub fn patch(object: &Value, manager: &str) -> Option<Patch> {
    meta::annotation(object, LAST_APPLIED)?;
    let annotation = FieldSet::of(&[&["metadata", "annotations", LAST_APPLIED]]);
    let mut entries = meta::get(object, "managedFields")?.as_array()?.clone();
    let fields = |entry: &Value| FieldSet::decode(&entry["fieldsV1"]).unwrap_or_default();
    let is_own = |entry: &Value| entry["manager"] == manager && entry["operation"] == "Apply" && entry["subresource"].is_null();
    let own = entries.iter().position(is_own)?;
    let client_side = entries.iter().position(|entry| {
        entry["operation"] == "Update"
            && entry["apiVersion"] == entries[own]["apiVersion"]
            && fields(entry).intersects(&annotation)
    })?;
    let moved = Some(fields(&entries[client_side]).difference(&annotation)).filter(|moved| !moved.is_empty())?;
    entries[own]["fieldsV1"] = fields(&entries[own]).union(&moved).encode();
    // The annotation keeps its owner, so that it outlives the apply and a later client-side apply still works.
    entries[client_side]["fieldsV1"] = annotation.encode();
    let body = json!({"metadata": {"resourceVersion": meta::resource_version(object), "managedFields": entries}});
    Some(Patch { type_: PatchType::MergePatch, body })
}
