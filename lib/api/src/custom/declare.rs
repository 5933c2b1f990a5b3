//! CEL type declarations derived from structural schemas.
//!
//! Returns the type of a schema and a table of its nested object types. Fields that an expression
//! cannot name, and fields that the schema does not describe, are omitted.

use std::collections::BTreeMap;

use kontiki_cel::{ListType, Type, TypeTable, escape};

use super::schema::{Additional, Schema};

/// The CEL type of a schema; `None` if it is not exposed to CEL. Object types are added to `table`
/// under names prefixed with `name`.
pub fn declare(
    schema: &Schema,
    name: &str,
    is_resource: bool,
    table: &mut TypeTable,
) -> Option<Type> {
    if schema.int_or_string {
        return Some(Type::Dyn);
    }
    Some(match schema.type_.as_str() {
        "object" => return object(schema, name, is_resource, table),
        "array" => {
            let items = schema.items.as_ref()?;
            let item = declare(items, &format!("{name}.@items"), items.embedded_resource, table)?;
            Type::List(item.into(), list_type(schema))
        }
        "string" => match schema.constraints.format.as_str() {
            "byte" => Type::Bytes,
            "date-time" | "date" => Type::Timestamp,
            "duration" => Type::Duration,
            _ => Type::String,
        },
        "boolean" => Type::Bool,
        "number" => Type::Double,
        "integer" => Type::Int,
        _ => return None,
    })
}

fn list_type(schema: &Schema) -> ListType {
    match schema.list_type.as_str() {
        "set" => ListType::Set,
        "map" => ListType::Map(schema.list_map_keys.as_slice().into()),
        _ => ListType::Atomic,
    }
}

fn object(schema: &Schema, name: &str, is_resource: bool, table: &mut TypeTable) -> Option<Type> {
    let is_resource = is_resource || schema.embedded_resource;
    if let Additional::Schema(values) = &schema.additional {
        return declare(values, &format!("{name}.@values"), values.embedded_resource, table)
            .map(Type::map);
    }
    let mut fields: BTreeMap<String, Type> = BTreeMap::new();
    for (property, field) in &schema.properties {
        // A property that its parent's rules cannot access may still have its own rules.
        let type_ = declare(field, &format!("{name}.{property}"), field.embedded_resource, table);
        fields.extend(escape(property).zip(type_));
    }
    if is_resource {
        let metadata = format!("{name}.metadata");
        let names = ["name", "generateName"].map(|field| (field.to_owned(), Type::String));
        table.insert(metadata.clone(), BTreeMap::from(names));
        fields.insert("kind".into(), Type::String);
        fields.insert("apiVersion".into(), Type::String);
        fields.insert("metadata".into(), Type::object(&metadata));
    }
    table.insert(name, fields);
    Some(Type::object(name))
}

#[cfg(test)]
mod tests {
    use super::*;
    use kontiki_cel::TypeProvider;
    use serde_json::json;

    #[test]
    fn cel_types_are_derived_from_schema() {
        let schema = Schema::parse(&json!({
            "type": "object",
            "properties": {
                "spec": {
                    "type": "object",
                    "properties": {
                        "a-b": {"type": "integer"},
                        "t": {"type": "string", "format": "date-time"},
                        "l": {
                            "type": "array",
                            "items": {"type": "object", "properties": {"x": {"type": "boolean"}}},
                        },
                        "m": {"type": "object", "additionalProperties": {"type": "number"}},
                        "i": {"x-kubernetes-int-or-string": true},
                        "any": {"type": "object", "x-kubernetes-preserve-unknown-fields": true},
                        "unseen": {"x-kubernetes-preserve-unknown-fields": true},
                        "list": {
                            "type": "array",
                            "items": {"x-kubernetes-preserve-unknown-fields": true},
                        },
                    },
                },
            },
        }));
        let mut table = TypeTable::default();
        assert_eq!(declare(&schema, "self", true, &mut table), Some(Type::object("self")));
        for (field, expected) in [
            ("a__dash__b", Type::Int),
            ("t", Type::Timestamp),
            ("l", Type::list(Type::object("self.spec.l.@items"))),
            ("m", Type::map(Type::Double)),
            ("i", Type::Dyn),
            ("any", Type::object("self.spec.any")),
        ] {
            assert_eq!(table.field("self.spec", field), Some(expected), "{field}");
        }
        for hidden in ["unseen", "list", "nothing"] {
            assert_eq!(table.field("self.spec", hidden), None, "{hidden}");
        }
        assert_eq!(table.field("self.metadata", "name"), Some(Type::String));
        assert_eq!(table.field("self.metadata", "labels"), None);
    }
}
