//! Managed fields of the `scale` subresource. Ownership of its `spec.replicas` mirrors ownership of
//! the parent object's replicas field.

use serde_json::Value;

use super::{
    entries::{self, Entry},
    fields::{FieldSet, PathElement},
};
use crate::object::meta;

const SCALE_VERSION: &str = "autoscaling/v1";

fn path_elements(path: &str) -> Vec<PathElement<'_>> {
    path.split('.').map(PathElement::Field).collect()
}

fn single_field_set(path: &str) -> FieldSet {
    let mut set = FieldSet::default();
    set.insert(&path_elements(path));
    set
}

/// Copies the managers of the object's replicas field to its `Scale`. `path` locates the field,
/// such as `spec.replicas`.
pub fn to_scale(object: &Value, path: &str, scale: &mut Value) {
    let owners = entries::from_stored_object(object)
        .into_iter()
        .filter(|entry| entry.fields.has(&path_elements(path)));
    let owners = owners.map(|entry| Entry {
        api_version: SCALE_VERSION.into(),
        fields: single_field_set("spec.replicas"),
        ..entry
    });
    entries::set(scale, owners.collect());
}

/// Copies ownership of the replicas field from an updated `Scale` back to the parent object.
pub fn from_scale(scale: &Value, object: &mut Value, path: &str, api_version: &str) {
    let mut scale_owners = entries::from_stored_object(scale);
    scale_owners.retain(|entry| entry.fields.has(&path_elements("spec.replicas")));
    let mut owners: Vec<Entry> = Vec::new();
    for mut entry in entries::from_stored_object(object) {
        if entry.fields.has(&path_elements(path)) {
            let as_scale = Entry { api_version: SCALE_VERSION.into(), ..entry.clone() };
            match scale_owners.iter().position(|owner| owner.is_same_manager(&as_scale)) {
                Some(index) => {
                    scale_owners.remove(index);
                }
                None => {
                    entry.fields =
                        std::mem::take(&mut entry.fields).difference(&single_field_set(path));
                }
            }
        }
        owners.push(entry);
    }
    let new_owners = scale_owners.into_iter().map(|entry| Entry {
        api_version: api_version.into(),
        fields: single_field_set(path),
        ..entry
    });
    owners.extend(new_owners);
    meta::remove(object, "managedFields");
    entries::set(object, owners);
}
