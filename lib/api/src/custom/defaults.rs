//! Defaults in a structural schema: validating them, and applying them to objects.
//!
//! <https://kubernetes.io/docs/tasks/extend-kubernetes/custom-resources/custom-resource-definitions/#defaulting>

use kontiki_cel::Budget;
use serde_json::{Value, json};

use super::{
    decode, embedded, prune, rules,
    schema::{Additional, Schema},
    validate,
    validation_result::prefix_path,
};
use crate::field::FieldError;

/// The implicit fields of every resource. Defaults under them may contain fields that the schema
/// does not declare.
const IMPLICIT_FIELDS: [&str; 3] = ["apiVersion", "kind", "metadata"];

/// Applies defaults to absent fields and non-nullable nulls, including within defaulted values.
pub fn apply(value: &mut Value, schema: &Schema) {
    match value {
        Value::Object(map) => {
            for (name, field) in &schema.properties {
                let Some(default) = &field.default else { continue };
                match map.get(name) {
                    None => {}
                    Some(Value::Null) if !field.nullable => {}
                    Some(_) => continue,
                }
                map.insert(name.clone(), default.clone());
            }
            for (name, inner) in map.iter_mut() {
                let Some(field) = schema.member(name) else { continue };
                if inner.is_null()
                    && !field.nullable
                    && let Some(default) = &field.default
                {
                    *inner = default.clone();
                }
                apply(inner, field);
            }
        }
        Value::Array(items) => {
            let Some(schema) = &schema.items else { return };
            for item in items.iter_mut() {
                if item.is_null()
                    && !schema.nullable
                    && let Some(default) = &schema.default
                {
                    *item = default.clone();
                }
                apply(item, schema);
            }
        }
        _ => {}
    }
}

/// Prunes unknown fields and invalid metadata from the defaults of a root schema. CRD validation
/// does not reject all such defaults.
pub fn clean(root: &mut Schema) {
    clean_recursively(root, true, None);
}

/// `metadata_path` is the path from the enclosing `metadata` field, if any.
fn clean_recursively(schema: &mut Schema, is_resource: bool, metadata_path: Option<&[&str]>) {
    if let Some(mut default) = schema.default.take() {
        schema.default = if let Some(path) = metadata_path {
            clean_in_metadata(default, path)
        } else {
            prune::prune(&mut default, schema, is_resource, None);
            decode::clean_embedded(&mut default, schema);
            Some(default)
        };
    }
    for (name, field) in &mut schema.properties {
        let path = match metadata_path {
            Some(path) => Some([path, &[name.as_str()]].concat()),
            None => (is_resource && name == "metadata").then(Vec::new),
        };
        clean_recursively(field, field.embedded_resource, path.as_deref());
    }
    // Lists and maps inside metadata are skipped: their item defaults need no cleaning.
    if metadata_path.is_none() {
        if let Some(items) = &mut schema.items {
            clean_recursively(items, items.embedded_resource, None);
        }
        if let Additional::Schema(values) = &mut schema.additional {
            clean_recursively(values, values.embedded_resource, None);
        }
    }
}

/// Normalizes the default of `metadata` or of a field in it; `None` if it is not valid in
/// ObjectMeta.
fn clean_in_metadata(default: Value, path: &[&str]) -> Option<Value> {
    let metadata = path.iter().rev().fold(default, |inner, name| json!({ *name: inner }));
    let mut object = json!({ "metadata": metadata });
    decode::clean_embedded(&mut object, &Schema { embedded_resource: true, ..Schema::default() });
    path.iter()
        .try_fold(object.get_mut("metadata")?, |outer, name| outer.get_mut(*name))
        .map(Value::take)
}

/// Validates each default in a root schema against its own schema. All CEL rules share one
/// per-object budget, and the remaining defaults are skipped once it is exhausted.
pub fn check(path: &str, root: &Schema, errors: &mut Vec<FieldError>) {
    let mut validator = DefaultsValidator { errors, budget: Budget::new(Budget::PER_OBJECT) };
    if root.default.is_some() {
        validator.check_recursively(
            path,
            &Schema { embedded_resource: true, ..root.clone() },
            true,
            false,
        );
    } else {
        validator.check_recursively(path, root, true, false);
    }
}

struct DefaultsValidator<'a> {
    errors: &'a mut Vec<FieldError>,
    budget: Budget,
}

impl DefaultsValidator<'_> {
    fn check_recursively(
        &mut self,
        path: &str,
        schema: &Schema,
        is_resource: bool,
        is_implicit: bool,
    ) {
        if let Some(default) = schema.default.as_ref().filter(|_| !self.budget.is_exhausted()) {
            self.check_default(&format!("{path}.default"), default, schema, is_implicit);
        }
        for (name, field) in &schema.properties {
            let is_implicit =
                is_implicit || is_resource && IMPLICIT_FIELDS.contains(&name.as_str());
            self.check_recursively(
                &format!("{path}.properties[{name}]"),
                field,
                field.embedded_resource,
                is_implicit,
            );
        }
        if let Some(items) = &schema.items {
            self.check_recursively(
                &format!("{path}.items"),
                items,
                items.embedded_resource,
                is_implicit,
            );
        }
        if let Additional::Schema(values) = &schema.additional {
            self.check_recursively(
                &format!("{path}.additionalProperties"),
                values,
                values.embedded_resource,
                is_implicit,
            );
        }
    }

    fn check_default(&mut self, path: &str, default: &Value, schema: &Schema, is_implicit: bool) {
        let mut pruned = default.clone();
        prune::prune(&mut pruned, schema, schema.embedded_resource, None);
        if pruned != *default && !is_implicit {
            self.errors.push(FieldError::invalid(path, default, "must not have unknown fields"));
        }
        let mut errors = embedded::validate_embedded(default, schema);
        if errors.is_empty() {
            errors = validate::validate(default, None, schema);
        }
        if errors.is_empty()
            && let (Some(rules), compile_errors) = rules::compile(schema, path)
            && compile_errors.is_empty()
        {
            // Evaluate transition rules with the default as `oldSelf`.
            errors = rules.validate_with_budget(default, Some(default), &mut self.budget);
            if errors.is_empty() {
                errors = rules.validate_with_budget(default, None, &mut self.budget);
            }
        }
        self.errors.extend(
            errors
                .into_iter()
                .map(|error| FieldError { field: prefix_path(path, &error.field), ..error }),
        );
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn defaults_are_validated_against_their_schema() {
        let embedded = |default: Value| {
            json!({
                "type": "object",
                "x-kubernetes-embedded-resource": true,
                "x-kubernetes-preserve-unknown-fields": true,
                "default": default,
            })
        };
        let with_rule = json!({
            "type": "string",
            "default": "b",
            "x-kubernetes-validations": [{"rule": "self == 'a'"}],
        });
        let immutable = json!({
            "type": "string",
            "default": "b",
            "x-kubernetes-validations": [{"rule": "self == oldSelf"}],
        });
        for (schema, expected) in [
            (json!({"type": "integer", "default": 1}), None),
            (
                json!({"type": "integer", "default": "x"}),
                Some(": Invalid value: \"string\":  in body must be of type integer: \"string\""),
            ),
            (
                json!({"type": "object", "default": {"x": 1}}),
                Some(": Invalid value: {\"x\":1}: must not have unknown fields"),
            ),
            (embedded(json!({"apiVersion": "v1", "kind": "Pod"})), None),
            (embedded(json!({"kind": "Pod"})), Some(".apiVersion: Required value")),
            (with_rule, Some(": Invalid value: \"b\": failed rule: self == 'a'")),
            (immutable, None),
        ] {
            let mut errors = Vec::new();
            check(
                "s",
                &Schema::parse(&json!({"type": "object", "properties": {"a": schema}})),
                &mut errors,
            );
            let errors: Vec<String> = errors.iter().map(ToString::to_string).collect();
            let expected = expected.map(|expected| format!("s.properties[a].default{expected}"));
            assert_eq!(errors, expected.into_iter().collect::<Vec<_>>(), "{schema}");
        }
    }

    #[test]
    fn rules_of_all_defaults_share_a_budget() {
        let costly = "lists.range(200).all(x, lists.range(200).all(y, x + y >= 0))";
        let field = json!({
            "type": "string",
            "default": "a",
            "x-kubernetes-validations": [{"rule": costly}],
        });
        let fields: serde_json::Map<String, Value> =
            (0..100).map(|number| (format!("f{number}"), field.clone())).collect();
        let mut errors = Vec::new();
        check("s", &Schema::parse(&json!({"type": "object", "properties": fields})), &mut errors);
        let messages: Vec<String> = errors.iter().map(ToString::to_string).collect();
        assert!(
            messages.len() == 1 && messages[0].contains("running out of cost budget"),
            "{messages:?}"
        );
    }

    #[test]
    fn unknown_metadata_is_pruned_from_embedded_resource_defaults() {
        let text = |default: &str| json!({"type": "string", "default": default});
        let object =
            json!({"apiVersion": "v1", "kind": "Foo", "metadata": {"name": "Bar", "unknown": "x"}});
        let inner = |description: &str, input: Value| {
            let mut schema = json!({"type": "object", "x-kubernetes-embedded-resource": true});
            schema[description] = input;
            schema
        };
        let metadata =
            json!({"type": "object", "properties": {"name": text("Bar"), "unknown": text("x")}});
        let mut schema = Schema::parse(&json!({
            "type": "object",
            "properties": {
                "fields": inner(
                    "properties",
                    json!({"apiVersion": text("v1"), "kind": text("Foo"), "metadata": metadata}),
                ),
                "metadatas": inner(
                    "properties",
                    json!({"metadata": {"type": "object", "default": object["metadata"]}}),
                ),
                "objects": inner("default", object.clone()),
                "around": {
                    "type": "object",
                    "properties": {"e": inner("title", json!("an object"))},
                    "default": {"e": object},
                },
            },
        }));
        clean(&mut schema);
        let mut value =
            json!({"fields": {"metadata": {}}, "metadatas": {"kind": "Foo", "apiVersion": "v1"}});
        apply(&mut value, &schema);
        let expected = json!({"apiVersion": "v1", "kind": "Foo", "metadata": {"name": "Bar"}});
        assert_eq!(
            value,
            json!({
                "fields": expected,
                "metadatas": expected,
                "objects": expected,
                "around": {"e": expected},
            })
        );
    }

    #[test]
    fn absent_fields_are_filled_in_at_every_depth() {
        let schema = Schema::parse(&json!({
            "type": "object",
            "properties": {
                "a": {
                    "type": "object",
                    "default": {},
                    "properties": {"b": {"type": "integer", "default": 1}},
                },
                "c": {"type": "string", "default": "x"},
                "n": {"type": "string", "nullable": true, "default": "y"},
                "l": {
                    "type": "array",
                    "items": {
                        "type": "object",
                        "properties": {"p": {"type": "string", "default": "TCP"}},
                    },
                },
                "o": {"type": "object", "properties": {"q": {"type": "string", "default": "z"}}},
                "m": {
                    "type": "object",
                    "additionalProperties": {
                        "type": "object",
                        "default": {},
                        "properties": {"r": {"type": "boolean", "default": true}},
                    },
                },
            },
        }));
        let mut value = json!({"c": null, "n": null, "l": [{}, {"p": "UDP"}], "m": {"k": null}});
        apply(&mut value, &schema);
        assert_eq!(
            value,
            json!({
                "a": {"b": 1},
                "c": "x",
                "n": null,
                "l": [{"p": "TCP"}, {"p": "UDP"}],
                "m": {"k": {"r": true}},
            })
        );
    }
}
