//! Adapts a structural schema for field management, which gives custom resources server-side apply.

use serde_json::Value;

use super::schema::{Additional, Schema};
use crate::{
    managed::shape::{Kind, ListShape, ListType, Node, ObjectShape, Scalar},
    schema,
};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// A root schema, extended with the implicit `kind`, `apiVersion` and `metadata`.
pub struct Root<'s>(pub &'s Schema);

impl ObjectShape for Root<'_> {
    fn field(&self, name: &str) -> Option<Node<'_>> {
        implicit_field(name).or_else(|| self.0.field(name))
    }

    fn member(&self) -> Option<Node<'_>> {
        ObjectShape::member(self.0)
    }
}

/// The nodes of the fields that every resource has implicitly.
fn implicit_field(name: &str) -> Option<Node<'static>> {
    match name {
        "metadata" => schema::find(OBJECT_META).map(Node::for_type),
        "kind" | "apiVersion" => Some(Node { kind: Kind::Scalar(Scalar::String), atomic: false }),
        _ => None,
    }
}

/// Converts a schema to a field management node.
#[must_use]
pub fn node(schema: &Schema) -> Node<'_> {
    if schema.int_or_string {
        return Node { kind: Kind::Scalar(Scalar::Any), atomic: false };
    }
    let kind = match schema.type_.as_str() {
        "object" => Kind::Object(schema),
        "array" => Kind::List(schema),
        "string" => Kind::Scalar(Scalar::String),
        "integer" | "number" => Kind::Scalar(Scalar::Number),
        "boolean" => Kind::Scalar(Scalar::Boolean),
        _ => Kind::Any,
    };
    Node { kind, atomic: schema.map_type == "atomic" }
}

impl ObjectShape for Schema {
    fn field(&self, name: &str) -> Option<Node<'_>> {
        let implicit = if self.embedded_resource { implicit_field(name) } else { None };
        implicit.or_else(|| self.properties.get(name).map(node))
    }

    fn member(&self) -> Option<Node<'_>> {
        match &self.additional {
            Additional::Schema(values) => Some(node(values)),
            Additional::Any(true) => Some(Node::ANY),
            // Apply accepts any field in an object without declared properties. Unknown fields are
            // pruned afterwards.
            Additional::Unset => {
                (self.apply_preserves_unknown || self.properties.is_empty()).then_some(Node::ANY)
            }
            Additional::Any(false) => None,
        }
    }
}

impl ListShape for Schema {
    fn list_type(&self) -> ListType {
        match self.list_type.as_str() {
            "set" => ListType::Set,
            "map" => ListType::Map,
            _ => ListType::Atomic,
        }
    }

    fn item(&self) -> Node<'_> {
        self.items.as_deref().map_or(Node::ANY, node)
    }

    fn keys(&self) -> Vec<&str> {
        let mut keys: Vec<&str> = self.list_map_keys.iter().map(String::as_str).collect();
        keys.sort_unstable();
        keys
    }

    fn key_default(&self, key: &str) -> Option<Value> {
        self.items.as_ref()?.properties.get(key)?.default.clone()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn apply_accepts_unknown_fields_in_open_or_empty_schemas() {
        let typed = json!({"type": "object", "properties": {"x": {"type": "string"}}});
        let open = json!({
            "type": "object",
            "x-kubernetes-preserve-unknown-fields": true,
            "properties": {"inner": typed},
        });
        let schema = json!({
            "type": "object",
            "properties": {"open": open, "typed": typed, "empty": {"type": "object"}},
        });
        let schema = Schema::parse(&schema);
        let allows_additional = |schema: &Schema| ObjectShape::member(schema).is_some();
        assert!(
            allows_additional(&schema.properties["open"])
                && allows_additional(&schema.properties["open"].properties["inner"])
        );
        assert!(
            allows_additional(&schema.properties["empty"])
                && !allows_additional(&schema.properties["typed"])
        );
    }

    #[test]
    fn embedded_resource_has_implicit_type_and_metadata_fields() {
        let template = json!({
            "type": "object",
            "x-kubernetes-embedded-resource": true,
            "x-kubernetes-preserve-unknown-fields": true,
        });
        let schema = json!({
            "type": "object",
            "properties": {"template": template, "plain": {"type": "object"}},
        });
        let schema = Schema::parse(&schema);
        let has = |field: &str, inner: &str| match schema.field(field).unwrap().kind {
            Kind::Object(shape) => shape.field(inner).is_some(),
            _ => false,
        };
        assert!(
            ["kind", "apiVersion", "metadata"]
                .into_iter()
                .all(|inner| has("template", inner) && !has("plain", inner))
        );
    }
}
