//! Custom resources in OpenAPI documents.
//!
//! Renders the schema of a served version as OpenAPI v2 or v3. v2 cannot express everything that a
//! CRD can, and kubectl misinterprets partly expressed constraints, so those are omitted.

use serde_json::{Map, Value, json};

use super::describe;
use crate::custom::strategy::ServedVersion;

/// The OpenAPI definition name, such as `com.example.v1.Foo` for the group `example.com`.
#[must_use]
pub fn type_name(group: &str, version: &str, kind: &str) -> String {
    let mut parts: Vec<&str> = group.split('.').collect();
    parts.reverse();
    format!("{}.{version}.{kind}", parts.join("."))
}

/// The OpenAPI schema of a served version. `reference` is the `$ref` to ObjectMeta.
#[must_use]
pub fn schema(served: &ServedVersion, reference: &Value, v2: bool) -> Value {
    let version = served.version();
    let crd = &served.crd;
    let preserves = |schema: &Value| schema["x-kubernetes-preserve-unknown-fields"] == true;
    let mut schema = match version.raw_schema() {
        // Declare no properties at all. If only some were declared, kubectl would reject every
        // other field.
        Value::Null => json!({ "type": "object" }),
        raw if v2 && (preserves(&raw) || crd.preserve_unknown_fields) => {
            json!({ "type": "object" })
        }
        mut schema => {
            if v2 {
                reduce_to_v2(&mut schema);
            } else {
                expand_int_or_string(&mut schema);
            }
            add_embedded_resource_fields(&mut schema, reference, v2);
            let name = |text: &str| json!({ "type": "string", "description": text });
            add_property(&mut schema, "apiVersion", name(describe::API_VERSION));
            add_property(&mut schema, "kind", name(describe::KIND));
            let mut metadata = reference.clone();
            metadata["description"] = json!(describe::METADATA);
            add_property(&mut schema, "metadata", metadata);
            schema
        }
    };
    let kind = json!({
        "group": crd.group,
        "version": version.name,
        "kind": crd.names.kind,
    });
    schema["x-kubernetes-group-version-kind"] = json!([kind]);
    add_selectable_fields(served, &mut schema);
    schema
}

/// Adds `x-kubernetes-selectable-fields` to the schema of a version's object or list.
pub fn add_selectable_fields(served: &ServedVersion, schema: &mut Value) {
    let version = served.version();
    if !version.selectable_fields.is_empty() {
        let fields = version.selectable_fields.iter().map(|(path, _)| json!({ "fieldPath": path }));
        schema["x-kubernetes-selectable-fields"] = fields.collect();
    }
}

fn add_property(schema: &mut Value, name: &str, property: Value) {
    if !schema["properties"].is_object() {
        schema["properties"] = json!({});
    }
    schema["properties"][name] = property;
}

/// Invokes `call` on each direct child schema.
fn for_each_child(schema: &mut Map<String, Value>, mut call: impl FnMut(&mut Value)) {
    if let Some(properties) = schema.get_mut("properties").and_then(Value::as_object_mut) {
        properties.values_mut().for_each(&mut call);
    }
    for field in ["items", "additionalProperties"] {
        if let Some(inner) = schema.get_mut(field).filter(|inner| inner.is_object()) {
            call(inner);
        }
    }
}

/// Removes the constructs that OpenAPI v2 cannot express.
fn reduce_to_v2(schema: &mut Value) {
    let Some(map) = schema.as_object_mut() else { return };
    for field in ["allOf", "anyOf", "oneOf", "not", "default"] {
        map.remove(field);
    }
    if map.get("nullable") == Some(&json!(true)) {
        for field in ["type", "nullable", "items", "properties"] {
            map.remove(field);
        }
    }
    let preserves = map.get("x-kubernetes-preserve-unknown-fields") == Some(&json!(true));
    if preserves {
        map.remove("items");
        map.remove("properties");
    }
    let is = |type_: &str| map.get("type").is_some_and(|found| found == type_);
    if is("array") && !map.contains_key("items") || is("object") && preserves {
        map.remove("type");
    }
    // kubectl treats a null as a missing field.
    if map.get("additionalProperties").is_some_and(|values| values["nullable"] == true) {
        map.remove("required");
    }
    let nullable: Vec<String> = map
        .get("properties")
        .and_then(Value::as_object)
        .into_iter()
        .flatten()
        .filter(|(_, property)| property["nullable"] == true)
        .map(|(name, _)| name.clone())
        .collect();
    if let Some(required) = map.get_mut("required").and_then(Value::as_array_mut) {
        required.retain(|name| !nullable.iter().any(|nullable| name == nullable.as_str()));
        if required.is_empty() {
            map.remove("required");
        }
    }
    for_each_child(map, reduce_to_v2);
}

/// Adds a standard `anyOf` for `x-kubernetes-int-or-string`, for tools that do not support the
/// extension.
fn expand_int_or_string(schema: &mut Value) {
    let Some(map) = schema.as_object_mut() else { return };
    for_each_child(map, expand_int_or_string);
    if map.get("x-kubernetes-int-or-string") != Some(&json!(true)) {
        return;
    }
    let int_or_string = json!([{ "type": "integer" }, { "type": "string" }]);
    if schema.get("anyOf") == Some(&int_or_string)
        || schema.pointer("/allOf/0/anyOf") == Some(&int_or_string)
    {
        return;
    }
    if schema.get("anyOf").is_none() {
        schema["anyOf"] = int_or_string;
        return;
    }
    let others = schema["allOf"].as_array().cloned().unwrap_or_default();
    schema["allOf"] = std::iter::once(json!({ "anyOf": int_or_string })).chain(others).collect();
}

/// Adds `apiVersion`, `kind` and `metadata` to the schemas of embedded resources.
fn add_embedded_resource_fields(schema: &mut Value, reference: &Value, v2: bool) {
    let Some(map) = schema.as_object_mut() else { return };
    for_each_child(map, |inner| add_embedded_resource_fields(inner, reference, v2));
    let is = |field: &str| map.get(field) == Some(&json!(true));
    if !is("x-kubernetes-embedded-resource") || v2 && is("x-kubernetes-preserve-unknown-fields") {
        return;
    }
    for name in ["apiVersion", "kind"] {
        add_property(schema, name, json!({ "type": "string" }));
    }
    add_property(schema, "metadata", reference.clone());
    let mut required = schema["required"].as_array().cloned().unwrap_or_default();
    for name in ["kind", "apiVersion"] {
        if !required.iter().any(|existing| existing == name) {
            required.push(name.into());
        }
    }
    schema["required"] = required.into();
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::custom::crd::Crd;
    use std::sync::Arc;

    fn served(schema: Value) -> ServedVersion {
        let crd = Crd::parse(&json!({"spec": {"group": "example.com", "names": {"kind": "Foo"},
            "versions": [{"name": "v1", "schema": {"openAPIV3Schema": schema}}]}}));
        ServedVersion::new(&Arc::new(crd), 0).unwrap()
    }

    #[test]
    fn openapi_v2_omits_unsupported_constructs() {
        let raw = json!({
            "type": "object",
            "properties": {
                "a": {
                    "x-kubernetes-int-or-string": true,
                    "anyOf": [{"type": "integer"}, {"type": "string"}],
                },
                "b": {
                    "type": "object",
                    "x-kubernetes-preserve-unknown-fields": true,
                    "properties": {"c": {"type": "string"}},
                },
                "n": {"type": "string", "nullable": true},
            },
            "required": ["a", "n"],
        });
        let reference = json!({"$ref": "m"});
        let v2 = schema(&served(raw.clone()), &reference, true);
        assert_eq!(v2["properties"]["a"], json!({"x-kubernetes-int-or-string": true}));
        assert_eq!(v2["properties"]["b"], json!({"x-kubernetes-preserve-unknown-fields": true}));
        assert_eq!((&v2["properties"]["n"], &v2["required"]), (&json!({}), &json!(["a"])));
        assert_eq!(v2["properties"]["metadata"]["$ref"], reference["$ref"]);
        let v3 = schema(&served(raw.clone()), &reference, false);
        assert_eq!(v3["properties"]["b"], raw["properties"]["b"]);
        let open = json!({
            "type": "object",
            "x-kubernetes-preserve-unknown-fields": true,
            "properties": {"spec": {"type": "object"}},
        });
        assert_eq!(schema(&served(open), &reference, true).get("properties"), None);
        assert_eq!(type_name("stable.example.com", "v1", "Foo"), "com.example.stable.v1.Foo");
    }

    #[test]
    fn openapi_v2_omits_defaults_and_required_nullable_fields() {
        let raw = json!({
            "type": "object",
            "properties": {
                "default": {"type": "integer", "default": 1},
                "m": {
                    "type": "object",
                    "required": ["k"],
                    "additionalProperties": {"type": "string", "nullable": true},
                },
            },
        });
        let v2 = schema(&served(raw), &json!({"$ref": "m"}), true);
        assert_eq!(v2["properties"]["default"], json!({"type": "integer"}));
        assert_eq!(v2["properties"]["m"], json!({"type": "object", "additionalProperties": {}}));
    }

    #[test]
    fn openapi_v3_adds_int_or_string_any_of_once() {
        let int_or_string = json!([{"type": "integer"}, {"type": "string"}]);
        let raw = json!({"type": "object", "properties": {
            "bare": {"x-kubernetes-int-or-string": true},
            "said": {"x-kubernetes-int-or-string": true, "allOf": [{"anyOf": int_or_string}]},
            "other": {"x-kubernetes-int-or-string": true, "anyOf": [{"minimum": 1}]}}});
        let v3 = schema(&served(raw.clone()), &json!({"$ref": "m"}), false);
        assert_eq!(v3["properties"]["bare"]["anyOf"], int_or_string);
        assert_eq!(v3["properties"]["said"], raw["properties"]["said"]);
        assert_eq!(v3["properties"]["other"]["allOf"], json!([{"anyOf": int_or_string}]));
    }
}
