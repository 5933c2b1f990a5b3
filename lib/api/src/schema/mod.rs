//! The schema table: every type of the served kinds, with its fields, their shapes and how lists
//! merge.
//!
//! The data describes Kubernetes v1.36 and is stored in the `kubernetes-1.36` directory, with one
//! file per package and one line per field. It is parsed on first use into a compact static table
//! that drives unknown-field checks, pruning, strategic merge, protobuf and OpenAPI. This is the
//! only place where the types are defined.

use std::sync::LazyLock;

use ahash::HashMap;
use serde_json::{Value, json};

use crate::resources::ResourceKey;

macro_rules! tables {
    ($($package:literal)*) => { &[$(include_str!(concat!("kubernetes-1.36/", $package, ".txt"))),*] };
}

const TABLES: &[&str] = tables!(
    "admissionregistration" "apiextensions" "apiregistration" "apps" "authentication" "authorization" "autoscaling"
    "batch" "certificates" "coordination" "core" "discovery" "events" "flowcontrol" "meta" "networking" "node"
    "policy" "rbac" "resource" "scheduling" "storage"
);

/// Shape of a value.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Shape {
    Scalar(Scalar),
    /// An object of the named type.
    Object(&'static str),
    List(Box<Shape>),
    /// A map with string keys.
    Map(Box<Shape>),
    /// An opaque value of any shape.
    Any,
}

/// A value without fields.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scalar {
    String,
    /// Base64-encoded in JSON.
    Bytes,
    /// RFC 3339 time.
    Time,
    /// RFC 3339 time with microseconds.
    MicroTime,
    Int32,
    Int64,
    Double,
    Boolean,
    IntOrString,
    /// A string or a number in JSON.
    Quantity,
}

/// One field of a type.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Field {
    /// Name in JSON.
    pub name: &'static str,
    pub shape: Shape,
    /// Whether the field is required in OpenAPI.
    pub required: bool,
    /// Key by which a strategic patch finds list items.
    pub merge_key: Option<&'static str>,
    /// `x-kubernetes-patch-strategy`, such as `merge` or `merge,retainKeys`.
    pub patch_strategy: &'static str,
    /// `x-kubernetes-list-type`: `atomic`, `set`, `map` or empty.
    pub list_type: &'static str,
    /// `x-kubernetes-list-map-keys`.
    pub list_keys: Vec<&'static str>,
    /// `x-kubernetes-map-type`: `atomic` or empty.
    pub map_type: &'static str,
    /// Default as JSON text; empty for none.
    pub default: &'static str,
    /// Comma-separated enum values of a string, or of the items of a list or map, with `_` for
    /// spaces. Empty if unrestricted.
    enum_list: &'static str,
    /// Protobuf field number, or a path of numbers through messages that JSON inlines. Empty if the
    /// field has none.
    pub protobuf_numbers: Vec<u32>,
    /// Whether the Go field is a pointer, so that zero differs from unset.
    pub is_pointer: bool,
    /// Whether Kubernetes serializes the scalar even if it is zero.
    pub always_serialized: bool,
    /// Whether the Go field is a struct held by value, which is serialized even if unset.
    pub by_value: bool,
    /// Whether Kubernetes serializes an unset list, map or struct as null.
    pub serializes_null: bool,
    /// Whether v1.36 drops the field because its feature gate is disabled by default.
    pub is_gated_off: bool,
    /// Name in OpenAPI of the type behind [`Shape::Any`]; empty for other shapes.
    pub opaque_type: &'static str,
}

impl Field {
    /// Returns the `JSONSchemaProps` type if this is a union field of a CRD schema. Such a field
    /// holds either a schema or an alternative, which is a list of schemas, a boolean or a list of
    /// strings.
    #[must_use]
    pub fn union_schema_type(&self) -> Option<&'static Type> {
        const SCHEMA: &str =
            "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
        self.opaque_type
            .strip_prefix(SCHEMA)
            .filter(|alternative| !alternative.is_empty())
            .and_then(|_| find(SCHEMA))
    }

    /// Returns the enum values of a string, or of the items of a list or map. Empty if
    /// unrestricted.
    #[must_use]
    pub fn enum_values(&self) -> Vec<String> {
        if self.enum_list.is_empty() {
            Vec::new()
        } else {
            self.enum_list.split(',').map(|value| value.replace('_', " ")).collect()
        }
    }

    /// Returns the client-visible default. Falls back to an empty value for a string or struct that
    /// Kubernetes always serializes.
    #[must_use]
    pub fn default_value(&self) -> Option<Value> {
        let is_string = self.always_serialized && self.shape == Shape::Scalar(Scalar::String);
        let empty = || if self.by_value { Some(json!({})) } else { is_string.then(|| json!("")) };
        serde_json::from_str(self.default).ok().or_else(empty)
    }

    /// Whether a strategic patch merges the list instead of replacing it.
    #[must_use]
    pub fn merges(&self) -> bool {
        self.patch_strategy.split(',').any(|strategy| strategy == "merge")
    }
}

/// An object type in the schema table.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Type {
    /// Full name, such as `io.k8s.api.core.v1.Pod`.
    pub name: &'static str,
    short_name: &'static str,
    /// Fields, sorted by name.
    pub fields: Vec<Field>,
    /// Indexes into `fields`, by field name.
    field_indexes: HashMap<&'static str, usize>,
    /// Indexes of the fields that Kubernetes always serializes.
    always_serialized: Vec<usize>,
    /// `x-kubernetes-map-type` of the type itself.
    pub map_type: &'static str,
}

impl Type {
    /// Returns the index of a field in `fields`, which is always below 128.
    #[must_use]
    pub fn field_index(&self, name: &str) -> Option<usize> {
        self.field_indexes.get(name).copied()
    }

    #[must_use]
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.field_index(name).map(|index| &self.fields[index])
    }

    /// Fields that Kubernetes always serializes.
    pub fn always_serialized_fields(&self) -> impl Iterator<Item = &Field> {
        self.always_serialized.iter().map(|index| &self.fields[*index])
    }

    /// Name without the package.
    #[must_use]
    pub fn short_name(&self) -> &'static str {
        self.short_name
    }
}

static SCHEMA: LazyLock<HashMap<&'static str, Type>> =
    LazyLock::new(|| TABLES.iter().flat_map(|table| parse(table)).collect());

/// Looks up a type by its full name.
#[must_use]
pub fn find(name: &str) -> Option<&'static Type> {
    SCHEMA.get(name)
}

pub fn all() -> impl Iterator<Item = &'static Type> {
    SCHEMA.values()
}

/// Full name of the type of a resource's objects.
#[must_use]
pub fn type_name(group: &str, version: &str, kind: &str) -> String {
    let package = match group {
        "" => "api.core",
        "apiextensions.k8s.io" => "apiextensions-apiserver.pkg.apis.apiextensions",
        "apiregistration.k8s.io" => "kube-aggregator.pkg.apis.apiregistration",
        other => {
            return format!(
                "io.k8s.api.{}.{version}.{kind}",
                other.split('.').next().unwrap_or(other)
            );
        }
    };
    format!("io.k8s.{package}.{version}.{kind}")
}

/// Type of a resource's objects.
#[must_use]
pub fn find_by_key(key: &ResourceKey) -> Option<&'static Type> {
    find(&type_name(key.group, key.version, key.kind))
}

fn parse(table: &'static str) -> impl Iterator<Item = (&'static str, Type)> {
    let mut types: Vec<Type> = Vec::new();
    for line in table.lines() {
        let mut tokens = line.split_ascii_whitespace();
        let (Some(first), Some(second)) = (tokens.next(), tokens.next()) else { continue };
        if !line.starts_with(' ') {
            let map_type = tokens.find_map(|flag| flag.strip_prefix("map=")).unwrap_or_default();
            types.push(Type {
                name: second,
                short_name: second.rsplit('.').next().unwrap_or(second),
                fields: Vec::new(),
                field_indexes: HashMap::default(),
                always_serialized: Vec::new(),
                map_type,
            });
        } else if let Some(owner) = types.last_mut() {
            owner.fields.push(parse_field(first, second, tokens));
        }
    }
    for owner in &mut types {
        owner.fields.sort_by_key(|field| field.name);
        owner.fields.shrink_to_fit();
        owner.field_indexes =
            owner.fields.iter().enumerate().map(|(index, field)| (field.name, index)).collect();
        owner.always_serialized = (0..owner.fields.len())
            .filter(|index| owner.fields[*index].always_serialized)
            .collect();
    }
    types.into_iter().map(|owner| (owner.name, owner))
}

fn parse_field(
    name: &'static str,
    shape: &'static str,
    flags: impl Iterator<Item = &'static str>,
) -> Field {
    let mut field = Field {
        name,
        shape: parse_shape(shape),
        required: false,
        merge_key: None,
        patch_strategy: "",
        list_type: "",
        list_keys: Vec::new(),
        map_type: "",
        default: "",
        enum_list: "",
        protobuf_numbers: Vec::new(),
        is_pointer: false,
        always_serialized: false,
        by_value: false,
        serializes_null: false,
        is_gated_off: false,
        opaque_type: shape.split_once("any:").map_or("", |(_, name)| name),
    };
    for flag in flags {
        match flag.split_once('=') {
            None if flag == "always" => field.always_serialized = true,
            None if flag == "closed" => field.is_gated_off = true,
            None if flag == "gang" => field.is_gated_off = !crate::gates::gang_scheduling(),
            None if flag == "value" => field.by_value = true,
            None if flag == "null" => field.serializes_null = true,
            None => field.required = true,
            Some(("key", value)) => field.merge_key = Some(value),
            Some(("patch", value)) => field.patch_strategy = value,
            Some(("list", value)) => field.list_type = value,
            Some(("keys", value)) => field.list_keys = value.split(',').collect(),
            Some(("map", value)) => field.map_type = value,
            Some(("n", value)) => {
                field.protobuf_numbers =
                    value.split('.').filter_map(|number| number.parse().ok()).collect();
            }
            Some(("pointer", _)) => field.is_pointer = true,
            Some(("enum", value)) => field.enum_list = value,
            Some((_, value)) => field.default = value,
        }
    }
    field
}

fn parse_shape(text: &'static str) -> Shape {
    if let Some(item) = text.strip_prefix("[]") {
        return Shape::List(Box::new(parse_shape(item)));
    }
    if let Some(item) = text.strip_prefix("{}") {
        return Shape::Map(Box::new(parse_shape(item)));
    }
    if text.starts_with("any:") {
        return Shape::Any;
    }
    Shape::Scalar(match text {
        "string" => Scalar::String,
        "bytes" => Scalar::Bytes,
        "time" => Scalar::Time,
        "microtime" => Scalar::MicroTime,
        "int32" => Scalar::Int32,
        "int64" => Scalar::Int64,
        "double" => Scalar::Double,
        "boolean" => Scalar::Boolean,
        "intorstring" => Scalar::IntOrString,
        "quantity" => Scalar::Quantity,
        name => return Shape::Object(name),
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::resources;

    #[test]
    fn every_resource_has_a_type_and_all_references_resolve() {
        for key in resources::ALL {
            assert!(find_by_key(key).is_some(), "{key:?}");
        }
        fn check(shape: &Shape) {
            match shape {
                Shape::Object(name) => assert!(find(name).is_some(), "{name}"),
                Shape::List(item) | Shape::Map(item) => check(item),
                Shape::Scalar(_) | Shape::Any => {}
            }
        }
        for owner in all() {
            assert!(owner.fields.len() <= 128, "{}", owner.name);
            owner.fields.iter().for_each(|field| check(&field.shape));
        }
    }

    #[test]
    fn merge_keys_match_kubernetes() {
        let spec = find("io.k8s.api.core.v1.PodSpec").unwrap();
        assert_eq!(spec.field("containers").unwrap().merge_key, Some("name"));
        let container = find("io.k8s.api.core.v1.Container").unwrap();
        let ports = container.field("ports").unwrap();
        assert_eq!(
            (ports.merge_key, ports.list_keys.as_slice()),
            (Some("containerPort"), ["containerPort", "protocol"].as_slice())
        );
        assert!(spec.field("tolerations").is_some_and(|field| !field.merges()));
    }
}
