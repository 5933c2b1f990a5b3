//! Pruning: removes fields that a schema does not declare and nulls that it does not allow.
//!
//! Returns the pruned object and the paths of the removed fields.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#field-pruning>

use serde_json::Value;

use super::schema::{Additional, Schema};
use crate::path::Path;

/// Limit on reported unknown fields.
const UNKNOWN_MAX: usize = 100;

/// Prunes a value. With `is_resource`, `kind`, `apiVersion` and `metadata` are kept regardless of
/// the schema. `unknown`, if given, collects the paths of the removed fields.
pub fn prune(
    value: &mut Value,
    schema: &Schema,
    is_resource: bool,
    unknown: Option<&mut Vec<String>>,
) {
    Pruner { unknown }.prune_value(value, Some(schema), &Path::ROOT, is_resource, false);
}

struct Pruner<'a> {
    unknown: Option<&'a mut Vec<String>>,
}

impl Pruner<'_> {
    /// An object without a schema loses all its fields. `preserve_unknown` is set for the items of
    /// a list that preserves unknown fields.
    fn prune_value(
        &mut self,
        value: &mut Value,
        schema: Option<&Schema>,
        path: &Path<'_>,
        is_resource: bool,
        preserve_unknown: bool,
    ) {
        let preserve_unknown =
            preserve_unknown || schema.is_some_and(|schema| schema.preserve_unknown_fields);
        let is_embedded = |child_schema: Option<&Schema>| {
            child_schema.is_some_and(|child_schema| child_schema.embedded_resource)
        };
        match value {
            Value::Object(map) => map.retain(|name, inner| {
                if is_resource && matches!(name.as_str(), "kind" | "apiVersion" | "metadata") {
                    return true;
                }
                let child_schema = schema.and_then(|schema| field_schema(schema, name));
                let path = Path::Field(path, name);
                match child_schema {
                    Some(child_schema) => self.prune_value(
                        inner,
                        child_schema,
                        &path,
                        is_embedded(child_schema),
                        false,
                    ),
                    None if preserve_unknown => {}
                    None => self.record_unknown(&path),
                }
                child_schema.is_some() || preserve_unknown
            }),
            Value::Array(items) => {
                let child_schema = schema.and_then(|schema| schema.items.as_deref());
                if child_schema.is_none() && preserve_unknown {
                    return;
                }
                for (index, item) in items.iter_mut().enumerate() {
                    self.prune_value(
                        item,
                        child_schema,
                        &Path::Index(path, index),
                        is_embedded(child_schema),
                        preserve_unknown,
                    );
                }
            }
            _ => {}
        }
    }

    fn record_unknown(&mut self, path: &Path<'_>) {
        if let Some(unknown) = self.unknown.as_mut().filter(|unknown| unknown.len() < UNKNOWN_MAX) {
            unknown.push(path.to_string());
        }
    }
}

/// A field's schema: `Some(None)` if the field is allowed but has no schema, `None` if it is
/// unknown.
fn field_schema<'s>(schema: &'s Schema, name: &str) -> Option<Option<&'s Schema>> {
    match (schema.properties.get(name), &schema.additional) {
        (Some(field), _) => Some(Some(field)),
        (None, Additional::Schema(values)) => Some(Some(values)),
        (None, Additional::Any(_)) => Some(None),
        (None, Additional::Unset) => None,
    }
}

/// Removes nulls from non-nullable fields. Nulls in fields that have a default are kept, because
/// defaulting replaces them later.
pub fn prune_nulls(value: &mut Value, schema: &Schema) {
    match value {
        Value::Object(map) => {
            map.retain(|name, value| {
                let Some(child_schema) = schema.member(name) else { return true };
                !value.is_null() || child_schema.nullable || child_schema.default.is_some()
            });
            for (name, value) in map.iter_mut() {
                if let Some(child_schema) = schema.member(name) {
                    prune_nulls(value, child_schema);
                }
            }
        }
        Value::Array(items) => {
            if let Some(schema) = &schema.items {
                items.iter_mut().for_each(|item| prune_nulls(item, schema));
            }
        }
        _ => {}
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    fn check(schema: Value, mut value: Value, expected: Value, unknown: &[&str]) {
        let mut found = Vec::new();
        prune(&mut value, &Schema::parse(&schema), true, Some(&mut found));
        assert_eq!(value, expected, "{schema}");
        assert_eq!(found, unknown);
    }

    #[test]
    fn unknown_fields_are_pruned() {
        let list = json!({
            "type": "array",
            "items": {"type": "object", "properties": {"x": {"type": "string"}}},
        });
        check(
            json!({
                "type": "object",
                "properties": {"a": {"type": "object", "properties": {"l": list}}},
            }),
            json!({
                "kind": "K",
                "metadata": {"z": 1},
                "b": 1,
                "a": {"l": [{"x": "", "y": 1}], "m": 1},
            }),
            json!({"kind": "K", "metadata": {"z": 1}, "a": {"l": [{"x": ""}]}}),
            &["a.l[0].y", "a.m", "b"],
        );
        check(
            json!({
                "type": "object",
                "x-kubernetes-preserve-unknown-fields": true,
                "properties": {"a": {"type": "object", "properties": {"c": {"type": "string"}}}},
            }),
            json!({"b": {"any": 1}, "a": {"c": "", "d": 1}}),
            json!({"b": {"any": 1}, "a": {"c": ""}}),
            &["a.d"],
        );
        check(
            json!({
                "type": "object",
                "properties": {"m": {"type": "object", "additionalProperties": {"type": "object"}}},
            }),
            json!({"m": {"k": {"x": 1}}}),
            json!({"m": {"k": {}}}),
            &["m.k.x"],
        );
        check(
            json!({
                "type": "object",
                "properties": {
                    "m": {"type": "object", "additionalProperties": true},
                    "s": {"type": "string"},
                },
            }),
            json!({"m": {"k": {"x": 1}, "t": "x"}, "s": [{"y": 1}]}),
            json!({"m": {"k": {}, "t": "x"}, "s": [{}]}),
            &["m.k.x", "s[0].y"],
        );
        check(
            json!({
                "type": "object",
                "properties": {
                    "e": {
                        "type": "object",
                        "x-kubernetes-embedded-resource": true,
                        "properties": {"spec": {"type": "object"}},
                    },
                },
            }),
            json!({
                "e": {
                    "kind": "Pod",
                    "apiVersion": "v1",
                    "metadata": {"name": "x"},
                    "spec": {"a": 1},
                    "status": 1,
                },
            }),
            json!({
                "e": {"kind": "Pod", "apiVersion": "v1", "metadata": {"name": "x"}, "spec": {}},
            }),
            &["e.spec.a", "e.status"],
        );
    }

    #[test]
    fn nulls_are_pruned_unless_nullable_or_defaulted() {
        let schema = Schema::parse(&json!({
            "type": "object",
            "properties": {
                "a": {"type": "string"},
                "b": {"type": "string", "nullable": true},
                "d": {"type": "string", "default": "x"},
                "any": {"x-kubernetes-preserve-unknown-fields": true},
            },
        }));
        let mut value = json!({"a": null, "b": null, "c": null, "d": null, "any": null});
        prune_nulls(&mut value, &schema);
        assert_eq!(value, json!({"b": null, "c": null, "d": null}));
    }
}
