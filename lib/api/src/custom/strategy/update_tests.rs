//! Tests of validation ratcheting on updates, and of objects that were stored without being
//! validated.
#![allow(clippy::unwrap_used)]

use serde_json::json;

use super::tests::served;
use crate::strategy::Strategy;

#[test]
fn stored_non_string_annotations_are_dropped_and_other_metadata_kept() {
    let strategy = served(json!({"name": "v1", "schema": {"openAPIV3Schema": {"type": "object"}}}));
    let mut object = json!({
        "metadata": {"name": "a", "labels": {"b": "c d"}, "annotations": {"b": 1, "c": "d"}},
    });
    strategy.current().clean_stored(&mut object).unwrap();
    assert_eq!(object, json!({"metadata": {"name": "a", "labels": {"b": "c d"}, "generation": 1}}));
}

#[test]
fn status_update_validates_only_status() {
    let number = json!({"type": "object", "properties": {"n": {"type": "integer", "maximum": 1}}});
    let schema = json!({
        "type": "object",
        "required": ["spec"],
        "properties": {"spec": {"type": "object"}, "status": number},
    });
    let strategy = served(json!({"name": "v1", "schema": {"openAPIV3Schema": schema}}));
    let object = |n: i64| json!({"metadata": {"name": "x"}, "status": {"n": n}});
    let errors = |new: i64| strategy.validate_status_update(&object(new), &object(0));
    assert_eq!(errors(1), [], "what is missing beside it was missing before");
    let expected = "status.n: Invalid value: 2: n in body should be less than or equal to 1";
    assert_eq!(errors(2).iter().map(ToString::to_string).collect::<Vec<_>>(), [expected]);
}

#[test]
fn api_version_is_not_ratcheted() {
    let only = json!({"type": "string", "pattern": "^g/v1$"});
    let schema = json!({"type": "object", "properties": {"apiVersion": only, "a": only}});
    let strategy = served(json!({"name": "v2", "schema": {"openAPIV3Schema": schema}}));
    let object = |size: i64| {
        json!({
            "apiVersion": "g/v2",
            "a": "g/v2",
            "metadata": {"name": "x", "generation": size},
        })
    };
    let errors = strategy.validate_update(&object(2), &object(1));
    assert_eq!(errors.iter().map(|error| error.field.as_str()).collect::<Vec<_>>(), ["apiVersion"]);
}

#[test]
fn reordered_map_list_over_max_items_is_ratcheted() {
    let item = json!({"type": "object", "properties": {"k": {"type": "string"}}});
    let list = |kind: &str| {
        json!({
            "type": "array",
            "maxItems": 1,
            "x-kubernetes-list-type": kind,
            "x-kubernetes-list-map-keys": ["k"],
            "items": item,
        })
    };
    let schema =
        json!({"type": "object", "properties": {"map": list("map"), "whole": list("atomic")}});
    let strategy = served(json!({"name": "v1", "schema": {"openAPIV3Schema": schema}}));
    let object = |field: &str, keys: [&str; 2]| {
        json!({
            "metadata": {"name": "x"},
            (field): keys.map(|key| json!({"k": key})),
        })
    };
    let errors = |field: &str, new: [&str; 2]| {
        strategy.validate_update(&object(field, new), &object(field, ["a", "b"])).len()
    };
    assert_eq!(
        (errors("map", ["b", "a"]), errors("map", ["b", "c"]), errors("whole", ["b", "a"])),
        (0, 1, 1)
    );
}

#[test]
fn stored_object_with_malformed_embedded_resources_is_readable() {
    let inner = json!({
        "type": "object",
        "x-kubernetes-embedded-resource": true,
        "x-kubernetes-preserve-unknown-fields": true,
    });
    let schema =
        json!({"openAPIV3Schema": {"type": "object", "properties": {"e": inner, "f": inner}}});
    let strategy = served(json!({"name": "v1", "schema": schema}));
    let mut object =
        json!({"e": {"kind": 1, "x": 1}, "f": {"metadata": {"name": "a", "labels": {"b": 1}}}});
    strategy.current().clean_stored(&mut object).unwrap();
    assert_eq!(
        (&object["e"], &object["f"]),
        (&json!({"x": 1}), &json!({"metadata": {"name": "a"}}))
    );
}

#[test]
fn only_selectable_fields_have_selector_values() {
    let strategy = served(json!({"name": "v1", "selectableFields": [{"jsonPath": ".spec.color"}]}));
    let object = json!({"spec": {"color": "red", "size": 1}});
    assert_eq!(strategy.current().selectable_value(&object, "spec.color").as_deref(), Some("red"));
    assert_eq!(strategy.current().selectable_value(&object, "spec.size"), None);
}
