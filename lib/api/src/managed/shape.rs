//! The view of a type that field management needs: which values are granular, and how their parts
//! are identified.
//!
//! The traversals in this directory access a schema only through [`Node`]. The schema table of the
//! built-in kinds is one implementation, and a custom resource's structural schema is another. A
//! schema implements [`ObjectShape`] and [`ListShape`].

use std::{borrow::Cow, collections::BTreeMap};

use serde_json::Value;

use super::{
    error::ListKeyError,
    fields::{PathElement, to_go_json},
};
use crate::schema::{self, Field, Shape, Type};

/// The type of a scalar value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    String,
    /// An integer or a float.
    Number,
    Boolean,
    /// Any scalar, as for IntOrString and Quantity.
    Any,
}

/// The type of a schema node.
#[derive(Clone, Copy)]
pub enum Kind<'s> {
    Scalar(Scalar),
    /// A struct or a map.
    Object(&'s dyn ObjectShape),
    List(&'s dyn ListShape),
    /// Schemaless: object members are schemaless too, and lists are atomic.
    Any,
}

/// The schema of one value.
#[derive(Clone, Copy)]
pub struct Node<'s> {
    pub kind: Kind<'s>,
    /// Whether the value is owned as a whole: `x-kubernetes-map-type: atomic`.
    pub atomic: bool,
}

/// The schema of an object with declared fields, additional properties, or both.
pub trait ObjectShape {
    /// The schema of a declared field.
    fn field(&self, name: &str) -> Option<Node<'_>>;
    /// The schema of additional properties, or `None` if they are not allowed.
    fn member(&self) -> Option<Node<'_>>;
}

/// How list items are identified: `x-kubernetes-list-type`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ListType {
    /// Items have no identity. The list is owned and replaced as a whole.
    Atomic,
    /// Items are identified by value.
    Set,
    /// Items are identified by the fields in [`ListShape::keys`].
    Map,
}

/// The schema of a list.
pub trait ListShape {
    fn list_type(&self) -> ListType;
    /// The schema of the items.
    fn item(&self) -> Node<'_>;
    /// Names of the key fields, sorted.
    fn keys(&self) -> Vec<&str>;
    /// Default of a key field.
    fn key_default(&self, key: &str) -> Option<Value>;
}

impl<'s> Node<'s> {
    /// A schemaless node.
    pub const ANY: Node<'static> = Node { kind: Kind::Any, atomic: false };

    /// The node of an object of a built-in type.
    #[must_use]
    pub fn for_type(type_: &'static Type) -> Node<'static> {
        Node { kind: Kind::Object(type_), atomic: type_.map_type == "atomic" }
    }

    /// The schema of a field or map entry, or `None` if the schema does not allow it.
    pub(super) fn member(self, name: &str) -> Option<Self> {
        match self.kind {
            Kind::Object(shape) => shape.field(name).or_else(|| shape.member()),
            Kind::Any => Some(Node { kind: Kind::Any, atomic: self.atomic }),
            Kind::Scalar(_) | Kind::List(_) => None,
        }
    }

    /// Whether `name` is a declared field, as opposed to a map key.
    pub(super) fn is_field(self, name: &str) -> bool {
        matches!(self.kind, Kind::Object(shape) if shape.field(name).is_some())
    }

    /// The list's schema, if its items are owned individually.
    pub(super) fn granular_list(self) -> Option<&'s dyn ListShape> {
        match self.kind {
            Kind::List(shape) if !self.atomic && shape.list_type() != ListType::Atomic => {
                Some(shape)
            }
            _ => None,
        }
    }

    /// Whether the object's members are owned individually.
    pub(super) fn is_granular_object(self) -> bool {
        !self.atomic && matches!(self.kind, Kind::Object(_) | Kind::Any)
    }
}

/// Returns the path element that identifies an item in its list.
///
/// # Errors
/// The item has no valid key. The message matches Kubernetes'.
pub(super) fn item_element(
    list: &dyn ListShape,
    item: &Value,
) -> Result<PathElement<'static>, ListKeyError> {
    if list.list_type() == ListType::Set {
        return match item {
            Value::Object(_) => Err(ListKeyError::MapInSet),
            Value::Array(_) => Err(ListKeyError::ListInSet),
            Value::Null => Err(ListKeyError::NullInSet),
            scalar => Ok(PathElement::Item(format!("v:{}", to_go_json(scalar)))),
        };
    }
    let members = match item {
        Value::Object(members) => members,
        Value::Null => {
            return Err(ListKeyError::NullInMapList);
        }
        _ => return Err(ListKeyError::NonMapInMapList),
    };
    let keys = list.keys();
    let value = |key: &str| {
        members.get(key).map(Cow::Borrowed).or_else(|| list.key_default(key).map(Cow::Owned))
    };
    let key_values: BTreeMap<&str, Cow<'_, Value>> =
        keys.iter().filter_map(|key| Some((*key, value(key)?))).collect();
    if key_values.is_empty() {
        let names: Vec<String> = keys.iter().map(|key| format!("{key:?}")).collect();
        return Err(ListKeyError::MissingKeys(names.join(" ")));
    }
    Ok(PathElement::Item(["k:", &to_go_json(&key_values)].concat()))
}

impl ObjectShape for Type {
    fn field(&self, name: &str) -> Option<Node<'_>> {
        self.field(name).map(field_node)
    }

    fn member(&self) -> Option<Node<'_>> {
        None
    }
}

/// A map, whose values all have the same shape.
impl ObjectShape for Shape {
    fn field(&self, _name: &str) -> Option<Node<'_>> {
        None
    }

    fn member(&self) -> Option<Node<'_>> {
        if let Shape::Map(item) = self { Some(shape_node(item)) } else { None }
    }
}

impl ListShape for Field {
    fn list_type(&self) -> ListType {
        match self.list_type {
            "set" => ListType::Set,
            "map" => ListType::Map,
            _ => ListType::Atomic,
        }
    }

    fn item(&self) -> Node<'_> {
        if let Shape::List(item) = &self.shape { shape_node(item) } else { Node::ANY }
    }

    fn keys(&self) -> Vec<&str> {
        let mut keys: Vec<&str> = self.list_keys.clone();
        keys.sort_unstable();
        keys
    }

    fn key_default(&self, key: &str) -> Option<Value> {
        let Shape::List(item) = &self.shape else { return None };
        let Shape::Object(name) = item.as_ref() else { return None };
        schema::find(name)?.field(key)?.default_value()
    }
}

/// A list nested directly in a list or map is atomic.
impl ListShape for Shape {
    fn list_type(&self) -> ListType {
        ListType::Atomic
    }

    fn item(&self) -> Node<'_> {
        if let Shape::List(item) = self { shape_node(item) } else { Node::ANY }
    }

    fn keys(&self) -> Vec<&str> {
        Vec::new()
    }

    fn key_default(&self, _key: &str) -> Option<Value> {
        None
    }
}

fn field_node(field: &Field) -> Node<'_> {
    if matches!(field.shape, Shape::List(_)) {
        return Node { kind: Kind::List(field), atomic: false };
    }
    let node = shape_node(&field.shape);
    let atomic = match field.map_type {
        "atomic" => true,
        "granular" => false,
        // Schemaless fields are atomic by default.
        _ => node.atomic || field.shape == Shape::Any,
    };
    Node { atomic, ..node }
}

fn shape_node(shape: &Shape) -> Node<'_> {
    let kind = match shape {
        Shape::Object(name) => return schema::find(name).map_or(Node::ANY, Node::for_type),
        Shape::Map(_) => Kind::Object(shape),
        Shape::List(_) => Kind::List(shape),
        Shape::Any => Kind::Any,
        Shape::Scalar(scalar) => Kind::Scalar(match scalar {
            schema::Scalar::Int32 | schema::Scalar::Int64 | schema::Scalar::Double => {
                Scalar::Number
            }
            schema::Scalar::Boolean => Scalar::Boolean,
            schema::Scalar::IntOrString | schema::Scalar::Quantity => Scalar::Any,
            schema::Scalar::String
            | schema::Scalar::Bytes
            | schema::Scalar::Time
            | schema::Scalar::MicroTime => Scalar::String,
        }),
    };
    Node { kind, atomic: false }
}
