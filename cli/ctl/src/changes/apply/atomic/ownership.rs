//! Uses `managedFields` to distinguish writes by other clients from writes by Kubernetes
//! controllers, and computes the field ownership to restore. Performs no I/O.

use kontiki_api::{managed::FieldSet, object::meta};
use serde_json::Value;

use crate::object::{items, text};

/// The field managers of the built-in components.
const SYSTEM_MANAGERS: [&str; 4] =
    ["kube-controller-manager", "kube-scheduler", "kubelet", "kube-apiserver"];

pub fn entries(object: &Value) -> &[Value] {
    items(&object["metadata"]["managedFields"])
}

fn decode_fields(entry: &Value) -> FieldSet {
    FieldSet::decode(&entry["fieldsV1"]).unwrap_or_default()
}

fn is_same_manager(left: &Value, right: &Value) -> bool {
    ["manager", "operation", "subresource"].iter().all(|key| left[key] == right[key])
        && (left["operation"] == "Apply" || left["apiVersion"] == right["apiVersion"])
}

/// The fields that the field manager of `entry` owns in `object`.
fn owned_fields(object: &Value, entry: &Value) -> FieldSet {
    entries(object)
        .iter()
        .find(|other| is_same_manager(entry, other))
        .map(decode_fields)
        .unwrap_or_default()
}

fn is_system(entry: &Value) -> bool {
    SYSTEM_MANAGERS.contains(&text(&entry["manager"]))
}

/// The `managedFields` entries of users and operators, excluding built-in components and the status
/// subresource.
pub fn client_entries(object: &Value) -> impl Iterator<Item = &Value> {
    entries(object).iter().filter(|entry| !is_system(entry) && entry["subresource"] != "status")
}

/// The object without the fields that the server maintains.
pub fn without_server_fields(object: &Value) -> Value {
    let mut content = object.clone();
    for field in ["resourceVersion", "generation", "managedFields"] {
        meta::remove(&mut content, field);
    }
    content.as_object_mut().and_then(|members| members.remove("status"));
    content
}

/// Whether `superset` has every value of `subset`.
pub fn contains(superset: &Value, subset: &Value) -> bool {
    match subset {
        Value::Null => true,
        Value::Object(members) => {
            members.iter().all(|(key, member)| contains(&superset[key], member))
        }
        Value::Array(list) => {
            list.len() == items(superset).len()
                && items(superset)
                    .iter()
                    .zip(list)
                    .all(|(superset, subset)| contains(superset, subset))
        }
        _ => superset == subset,
    }
}

/// Whether a client has changed the object since `earlier`. Ignores finalizers, and fields added or
/// replicas scaled by controllers.
pub fn is_changed_by_client(earlier: &Value, live: &Value) -> bool {
    let mut expected = without_server_fields(earlier);
    meta::remove(&mut expected, "finalizers");
    if entries(live).iter().any(|entry| is_system(entry) && entry["subresource"] == "scale") {
        expected["spec"]["replicas"] = Value::Null;
    }
    !contains(live, &expected) || has_client_gained_fields(earlier, live)
}

/// Whether a client owns a field, other than a finalizer, that it did not own `earlier`.
pub fn has_client_gained_fields(earlier: &Value, live: &Value) -> bool {
    let finalizers = FieldSet::from_paths(&[&["metadata", "finalizers"]]);
    client_entries(live).any(|entry| {
        !decode_fields(entry)
            .difference(&owned_fields(earlier, entry))
            .without(&finalizers)
            .is_empty()
    })
}

/// Whether another field manager has become a co-owner of one of `manager`'s fields since
/// `earlier`. This happens when it applies the same value, which leaves the object's content
/// unchanged.
pub fn is_shared_since(earlier: &Value, live: &Value, manager: &str) -> bool {
    let manager_entries = || client_entries(live).filter(|entry| entry["manager"] == manager);
    client_entries(live).filter(|entry| entry["manager"] != manager).any(|entry| {
        let gained = decode_fields(entry).difference(&owned_fields(earlier, entry));
        manager_entries().any(|manager_entry| decode_fields(manager_entry).intersects(&gained))
    })
}

/// Returns the `managedFields` entries of `base`, with the ownership changes between `from` and
/// `to` applied.
pub fn rebase(base: &Value, from: &Value, to: &Value) -> Vec<Value> {
    let added = entries(to)
        .iter()
        .filter(|entry| !entries(base).iter().any(|existing| is_same_manager(entry, existing)));
    let rebase = |entry: &Value| {
        let from = owned_fields(from, entry);
        let to = owned_fields(to, entry);
        let fields = owned_fields(base, entry)
            .difference(&from.clone().difference(&to))
            .union(&to.difference(&from));
        let mut entry = entry.clone();
        entry["fieldsV1"] = Some(fields).filter(|fields| !fields.is_empty())?.encode();
        Some(entry)
    };
    entries(base).iter().chain(added).filter_map(rebase).collect()
}
