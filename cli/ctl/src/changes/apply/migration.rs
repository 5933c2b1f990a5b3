//! Transfers the fields of a client-side apply to the manager of a server-side apply, as kubectl
//! does. Performs no I/O.

use kontiki_api::{managed::FieldSet, object::meta};
use kontiki_proto::api::PatchType;
use serde_json::{Value, json};

use super::configuration::LAST_APPLIED;
use crate::{changes::three_way::Patch, object::items};

/// Returns the `managedFields` patch that transfers the client-side apply manager's fields to
/// `manager`, or `None` if there is nothing to transfer.
pub fn patch(object: &Value, manager: &str) -> Option<Patch> {
    meta::annotation(object, LAST_APPLIED)?;
    let annotation = FieldSet::from_paths(&[&["metadata", "annotations", LAST_APPLIED]]);
    let mut entries = meta::get(object, "managedFields")?.as_array()?.clone();
    let fields = |entry: &Value| FieldSet::decode(&entry["fieldsV1"]).unwrap_or_default();
    let is_server_side = |entry: &Value| {
        entry["manager"] == manager
            && entry["operation"] == "Apply"
            && entry["subresource"].is_null()
    };
    let server_side_index = entries.iter().position(is_server_side)?;
    let client_side_index = entries.iter().position(|entry| {
        entry["operation"] == "Update"
            && entry["apiVersion"] == entries[server_side_index]["apiVersion"]
            && fields(entry).intersects(&annotation)
    })?;
    let transferred = Some(fields(&entries[client_side_index]).difference(&annotation))
        .filter(|transferred| !transferred.is_empty())?;
    entries[server_side_index]["fieldsV1"] =
        fields(&entries[server_side_index]).union(&transferred).encode();
    // The annotation keeps its owner, so that it outlives the apply and a later client-side apply
    // still works.
    entries[client_side_index]["fieldsV1"] = annotation.encode();
    let body = json!({
        "metadata": {"resourceVersion": meta::resource_version(object), "managedFields": entries},
    });
    Some(Patch { type_: PatchType::MergePatch, body })
}

/// Predicts the result of the server-side apply that follows [`patch`]. That apply removes the
/// fields that only the client-side manager owns.
pub fn without_dropped_fields(object: &Value) -> Value {
    let annotation = FieldSet::from_paths(&[&["metadata", "annotations", LAST_APPLIED]]);
    let mut dropped = FieldSet::default();
    let mut kept = annotation.clone();
    for entry in items(&object["metadata"]["managedFields"]) {
        let fields = FieldSet::decode(&entry["fieldsV1"]).unwrap_or_default();
        if entry["operation"] == "Update" && fields.intersects(&annotation) {
            dropped = dropped.union(&fields);
        } else {
            kept = kept.union(&fields);
        }
    }
    let mut object = object.clone();
    prune(&mut object, &dropped.encode(), &kept.encode());
    object
}

/// Removes the fields that are in `dropped` but not in `kept`, both FieldsV1 sets. Returns whether
/// to keep `value` itself.
fn prune(value: &mut Value, dropped: &Value, kept: &Value) -> bool {
    let Some(elements) = dropped.as_object() else { return true };
    if kept.is_null() && (elements.is_empty() || elements.contains_key(".")) {
        return false;
    }
    match value {
        Value::Object(members) => members.retain(|name, member| {
            let element = format!("f:{name}");
            prune(member, &dropped[&element], &kept[&element])
        }),
        Value::Array(list) => list.retain_mut(|item| {
            elements
                .iter()
                .find(|(element, _)| selects(element, item))
                .is_none_or(|(element, dropped)| prune(item, dropped, &kept[element]))
        }),
        _ => {}
    }
    true
}

/// Whether a FieldsV1 path element, `k:{...}` or `v:...`, refers to the list item `item`.
fn selects(element: &str, item: &Value) -> bool {
    match element.split_once(':').map(|(kind, json)| (kind, serde_json::from_str::<Value>(json))) {
        Some(("k", Ok(Value::Object(keys)))) => keys.iter().all(|(key, value)| item[key] == *value),
        Some(("v", Ok(value))) => *item == value,
        _ => false,
    }
}
