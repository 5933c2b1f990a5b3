//! Computes the three-way patch of kubectl's client-side apply. Performs no I/O.
//!
//! The patch sets every field of the `modified` configuration that differs in the `current` object,
//! and removes every field that is in the `original` configuration but not in `modified`. All other
//! fields are unchanged.
//!
//! <https://kubernetes.io/docs/tasks/manage-kubernetes-objects/declarative-config/#how-apply-calculates-differences-and-merges-changes>

use std::collections::{HashMap, HashSet};

use kontiki_api::{
    registry,
    schema::{self, Field, Shape, Type},
};
use kontiki_proto::api::PatchType;
use serde_json::{Map, Value, json};

use crate::object::{items, text};

/// A patch and its format.
#[derive(Clone, Debug, PartialEq)]
pub struct Patch {
    /// The format of `body`.
    pub type_: PatchType,
    pub body: Value,
}

impl Patch {
    /// Whether a merge patch has no fields.
    pub fn is_empty(&self) -> bool {
        self.body.as_object().is_some_and(Map::is_empty)
    }
}

/// The schema of a built-in object; `None` for a custom resource.
pub fn schema_of(object: &Value) -> Option<&'static Type> {
    registry::find_kind(text(&object["apiVersion"]), text(&object["kind"]))?.type_()
}

/// A strategic merge patch for a built-in kind, and a JSON merge patch for any other. `original`
/// may be null.
pub fn patch(original: &Value, modified: &Value, current: &Value) -> Patch {
    let schema = schema_of(modified);
    let type_ =
        if schema.is_some() { PatchType::StrategicMergePatch } else { PatchType::MergePatch };
    Patch { type_, body: diff_maps(Versions { original, modified, current }, schema, false).into() }
}

/// The JSON merge patch from `current` to `modified`. It replaces changed lists as a whole.
pub fn merge_patch(current: &Value, modified: &Value) -> Patch {
    Patch {
        type_: PatchType::MergePatch,
        body: diff_maps(Versions { original: current, modified, current }, None, false).into(),
    }
}

/// The values at the same path in the three objects; null where absent.
#[derive(Clone, Copy)]
struct Versions<'a> {
    original: &'a Value,
    modified: &'a Value,
    current: &'a Value,
}

fn members(map: &Value) -> impl Iterator<Item = (&String, &Value)> {
    map.as_object().into_iter().flatten()
}

fn has_strategy(field: Option<&Field>, strategy: &str) -> bool {
    field
        .is_some_and(|field| field.patch_strategy.split(',').any(|candidate| candidate == strategy))
}

/// The type of a field's value, or of its items.
fn nested_type(shape: &Shape) -> Option<&'static Type> {
    match shape {
        Shape::Object(name) => schema::find(name),
        Shape::List(item) => nested_type(item),
        Shape::Scalar(_) | Shape::Map(_) | Shape::Any => None,
    }
}

/// Computes the patch for a map. With `retain_keys`, the map is a union type, and the patch also
/// clears server-defaulted members.
fn diff_maps(
    map: Versions<'_>,
    schema: Option<&'static Type>,
    retain_keys: bool,
) -> Map<String, Value> {
    let mut patch = Map::new();
    for (key, modified) in members(map.modified) {
        let member =
            Versions { original: &map.original[key], modified, current: &map.current[key] };
        let field = schema.and_then(|schema| schema.field(key));
        match (modified, member.current, field) {
            (Value::Null, Value::Null, None)
                if map.original.get(key).is_some_and(Value::is_null) => {}
            (Value::Object(_), Value::Object(_), _) if !has_strategy(field, "replace") => {
                let schema = field.and_then(|field| nested_type(&field.shape));
                let changes = diff_maps(member, schema, has_strategy(field, "retainKeys"));
                if !changes.is_empty() {
                    patch.insert(key.clone(), changes.into());
                }
            }
            (Value::Array(_), Value::Array(_), Some(field)) if field.merges() => {
                match field.merge_key {
                    Some(merge_key) => diff_keyed_lists(member, field, merge_key, &mut patch),
                    None => diff_scalar_lists(member, key, &mut patch),
                }
            }
            _ if !modified.is_null() && modified == member.current => {}
            _ => drop(patch.insert(key.clone(), modified.clone())),
        }
    }
    let is_dropped = |key: &String| map.modified.get(key).is_none();
    patch.extend(
        members(map.original)
            .filter(|(key, _)| is_dropped(key))
            .map(|(key, _)| (key.clone(), Value::Null)),
    );
    if retain_keys && (!patch.is_empty() || members(map.current).any(|(key, _)| is_dropped(key))) {
        let retained: Vec<&String> = members(map.modified)
            .filter(|(_, value)| !value.is_null())
            .map(|(key, _)| key)
            .collect();
        if !retained.is_empty() {
            patch.insert("$retainKeys".to_owned(), json!(retained));
        }
    }
    patch
}

/// The items of a list by their merge key, in order.
fn group_by_merge_key<'a>(list: &'a Value, merge_key: &str) -> HashMap<&'a Value, Vec<&'a Value>> {
    let mut groups = HashMap::<_, Vec<_>>::new();
    for item in items(list) {
        groups.entry(&item[merge_key]).or_default().push(item);
    }
    groups
}

fn diff_keyed_lists(
    list: Versions<'_>,
    field: &Field,
    merge_key: &str,
    patch: &mut Map<String, Value>,
) {
    let [original, modified, current] = [list.original, list.modified, list.current]
        .map(|list| group_by_merge_key(list, merge_key));
    let schema = nested_type(&field.shape);
    let retain_keys = has_strategy(Some(field), "retainKeys");
    let mut changes = Vec::new();
    let mut occurrences = HashMap::<_, usize>::new();
    for item in items(list.modified) {
        let key = &item[merge_key];
        let occurrence = *occurrences.entry(key).and_modify(|count| *count += 1).or_default();
        let [original, current] =
            [&original, &current].map(|groups| groups.get(key)?.get(occurrence).copied());
        let Some(current) = current else {
            changes.push(item.clone());
            continue;
        };
        let versions =
            Versions { original: original.unwrap_or(&Value::Null), modified: item, current };
        let mut change = diff_maps(versions, schema, retain_keys);
        if !change.is_empty() {
            change.insert(merge_key.to_owned(), key.clone());
            changes.push(change.into());
        }
    }
    let dropped = items(list.original)
        .iter()
        .map(|item| &item[merge_key])
        .filter(|key| !modified.contains_key(key));
    changes.extend(dropped.map(|key| json!({"$patch": "delete", merge_key: key})));
    let order = |list: &Value| -> Value {
        items(list).iter().map(|item| json!({merge_key: item[merge_key]})).collect()
    };
    if changes.is_empty() && order(list.modified) == order(list.current) {
        return;
    }
    // Replace the whole list if a merge key is ambiguous, as with two ports that differ only in
    // protocol.
    if modified.iter().any(|(key, modified_items)| {
        modified_items.len() > 1 || current.get(key).is_some_and(|live| live.len() > 1)
    }) {
        let is_foreign = |item: &&Value| {
            !modified.contains_key(&item[merge_key]) && !original.contains_key(&item[merge_key])
        };
        let kept = items(list.modified).iter().chain(items(list.current).iter().filter(is_foreign));
        patch.insert(
            field.name.to_owned(),
            kept.cloned().chain([json!({"$patch": "replace"})]).collect(),
        );
        return;
    }
    if !changes.is_empty() {
        patch.insert(field.name.to_owned(), changes.into());
    }
    if !modified.is_empty() {
        patch.insert(format!("$setElementOrder/{}", field.name), order(list.modified));
    }
}

fn diff_scalar_lists(list: Versions<'_>, name: &str, patch: &mut Map<String, Value>) {
    let difference = |left: &Value, right: &Value| -> Vec<Value> {
        let right: HashSet<&Value> = items(right).iter().collect();
        items(left).iter().filter(|item| !right.contains(item)).cloned().collect()
    };
    let added = difference(list.modified, list.current);
    let dropped = difference(list.original, list.modified);
    if !items(list.modified).is_empty() && (!dropped.is_empty() || list.modified != list.current) {
        patch.insert(format!("$setElementOrder/{name}"), list.modified.clone());
    }
    for (key, values) in
        [(name.to_owned(), added), (format!("$deleteFromPrimitiveList/{name}"), dropped)]
    {
        if !values.is_empty() {
            patch.insert(key, values.into());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The `spec` of a built-in object after the patch.
    fn merge(kind: &str, [original, modified, current]: [Value; 3]) -> Value {
        let api_version = if kind == "Deployment" { "apps/v1" } else { "v1" };
        let object = |spec: Value| json!({"apiVersion": api_version, "kind": kind, "spec": spec});
        let current = object(current);
        let patch = patch(&object(original), &object(modified), &current);
        kontiki_api::patch::strategic_merge(
            current.clone(),
            patch.body,
            schema_of(&current).unwrap(),
        )
        .unwrap()["spec"]
            .take()
    }

    #[test]
    fn patch_removes_dropped_fields_and_keeps_unmanaged_fields() {
        let original = json!({
            "hostname": "a",
            "containers": [{"name": "a", "image": "1", "tty": true}, {"name": "b"}],
        });
        let modified = json!({"containers": [{"name": "c"}, {"name": "a", "image": "2"}]});
        let current = json!({
            "hostname": "edited",
            "nodeName": "n",
            "containers": [
                {"name": "a", "image": "edited", "tty": true, "workingDir": "/"},
                {"name": "b"},
                {"name": "sidecar"},
            ],
        });
        let containers = json!([
            {"name": "c"},
            {"name": "a", "image": "2", "workingDir": "/"},
            {"name": "sidecar"},
        ]);
        assert_eq!(
            merge("Pod", [original, modified, current]),
            json!({"nodeName": "n", "containers": containers})
        );
    }

    #[test]
    fn retain_keys_clears_defaulted_union_members() {
        let modified = json!({"strategy": {"type": "Recreate"}});
        let current =
            json!({"strategy": {"type": "RollingUpdate", "rollingUpdate": {"maxSurge": "25%"}}});
        assert_eq!(merge("Deployment", [json!({}), modified.clone(), current]), modified);
    }

    #[test]
    fn ports_differing_only_in_protocol_are_added_and_removed() {
        let tcp = json!({"ports": [{"port": 53, "protocol": "TCP"}]});
        let both =
            json!({"ports": [{"port": 53, "protocol": "TCP"}, {"port": 53, "protocol": "UDP"}]});
        assert_eq!(merge("Service", [tcp.clone(), both.clone(), tcp.clone()]), both);
        assert_eq!(merge("Service", [both.clone(), tcp.clone(), both]), tcp);
    }

    #[test]
    fn patch_keeps_finalizers_added_by_other_clients() {
        let object = |finalizers: Value| {
            json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"finalizers": finalizers},
            })
        };
        let current = object(json!(["a", "b", "foreign"]));
        let patch = patch(&object(json!(["a", "b"])), &object(json!(["b", "c"])), &current);
        let merged = kontiki_api::patch::strategic_merge(
            current.clone(),
            patch.body,
            schema_of(&current).unwrap(),
        )
        .unwrap();
        assert_eq!(merged, object(json!(["b", "c", "foreign"])));
    }

    #[test]
    fn a_custom_resource_gets_a_merge_patch() {
        let object = |spec: Value| {
            json!({
                "apiVersion": "apps.example.com/v1",
                "kind": "Deployment",
                "spec": spec,
            })
        };
        let original = object(json!({"a": 1, "list": [1]}));
        let modified = object(json!({"b": 2, "list": [2]}));
        let actual =
            patch(&original, &modified, &object(json!({"a": 1, "b": 2, "c": 3, "list": [1]})));
        assert_eq!(
            actual,
            Patch { type_: PatchType::MergePatch, body: json!({"spec": {"a": null, "list": [2]}}) }
        );
        assert!(patch(&modified, &modified, &modified).is_empty());
    }
}
