//! Renders the types of the schema table as JSON schemas.

use std::collections::{BTreeSet, HashMap};
use std::sync::LazyLock;

use serde_json::{Map, Value, json};

use super::custom;
use super::describe;
use crate::registry::{self, Resource};
use crate::schema::{self, Field, Scalar, Shape, Type};

const META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1";

/// The OpenAPI version to generate.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum OpenApiVersion {
    /// Swagger 2.0.
    V2,
    /// OpenAPI 3.0.
    V3,
}

impl OpenApiVersion {
    /// A `$ref` to the named type.
    pub(super) fn reference(self, name: &str) -> Value {
        match self {
            Self::V2 => json!({ "$ref": format!("#/definitions/{name}") }),
            Self::V3 => json!({ "$ref": format!("#/components/schemas/{name}") }),
        }
    }

    /// A reference that allows sibling keywords. OpenAPI v3 ignores siblings of `$ref`, so it needs
    /// an `allOf` wrapper.
    fn extensible_reference(self, name: &str) -> Value {
        match self {
            Self::V2 => self.reference(name),
            Self::V3 => json!({ "allOf": [self.reference(name)] }),
        }
    }
}

/// The schema name of a resource's list type.
pub(super) fn list_type_name(resource: &Resource) -> String {
    if resource.strategy.custom().is_some() {
        return custom::type_name(resource.key.group, resource.key.version, &resource.list_kind());
    }
    schema::type_name(resource.key.group, resource.key.version, &resource.list_kind())
}

/// The schema name of a resource's object type.
pub(super) fn type_name(resource: &Resource) -> Option<String> {
    if resource.strategy.custom().is_some() {
        return Some(custom::type_name(
            resource.key.group,
            resource.key.version,
            resource.key.kind,
        ));
    }
    resource.type_().map(|type_| type_.name.to_owned())
}

/// The schema name of a `meta/v1` type.
pub(super) fn meta_type_name(kind: &str) -> String {
    format!("{META}.{kind}")
}

/// Builds the schemas of these resources' request and response types, and of all types that they
/// reference.
pub(super) fn build(
    resources: &[&Resource],
    openapi_version: OpenApiVersion,
) -> Map<String, Value> {
    let mut kinds: Vec<(&'static Type, Value)> = Vec::new();
    let mut schemas = Map::new();
    for resource in resources {
        let key = resource.key;
        let group_version = (key.group, key.version);
        kinds.extend(
            resource.type_().map(|type_| (type_, group_version_kind(group_version, key.kind))),
        );
        if let Some(served) = resource.strategy.custom()
            && let Some(name) = type_name(resource)
        {
            let metadata = openapi_version.extensible_reference(&meta_type_name("ObjectMeta"));
            schemas.insert(
                name,
                custom::schema(&served, &metadata, openapi_version == OpenApiVersion::V2),
            );
        }
        for subresource in resource.subresources {
            let kind = group_version_kind(
                subresource.group_version.unwrap_or(group_version),
                subresource.kind,
            );
            kinds.extend(subresource.type_(&key).map(|type_| (type_, kind)));
        }
        if resource.verbs.contains(&"list") {
            schemas.insert(list_type_name(resource), list_schema(resource, openapi_version));
        }
        if resource.verbs.contains(&"delete") {
            kinds.extend(deletion_kinds(group_version));
        }
        if resource.verbs.contains(&"patch") {
            let text = "A patch to an object, in the format given by its media type.";
            schemas
                .insert(meta_type_name("Patch"), json!({ "type": "object", "description": text }));
        }
    }
    let mut pending: Vec<&'static str> = kinds.iter().map(|(type_, _)| type_.name).collect();
    if !schemas.is_empty() {
        let shared = ["ListMeta", "ObjectMeta"].map(|kind| schema::find(&meta_type_name(kind)));
        pending.extend(shared.into_iter().flatten().map(|type_| type_.name));
    }
    let mut seen = BTreeSet::new();
    while let Some(name) = pending.pop() {
        if !seen.insert(name) {
            continue;
        }
        let Some(type_) = schema::find(name) else { continue };
        for field in &type_.fields {
            collect(&field.shape, field.opaque_type, openapi_version, &mut pending, &mut schemas);
        }
        let mut schema = type_schema(type_, openapi_version);
        let mut group_version_kinds: Vec<&Value> = kinds
            .iter()
            .filter(|(candidate, _)| candidate.name == name)
            .map(|(_, kind)| kind)
            .collect();
        group_version_kinds.dedup();
        let registered_gvk = GVK_BY_TYPE.get(name);
        if group_version_kinds.is_empty() {
            group_version_kinds.extend(registered_gvk);
        }
        if !group_version_kinds.is_empty() {
            schema["x-kubernetes-group-version-kind"] = json!(group_version_kinds);
        }
        schemas.insert(name.to_owned(), schema);
    }
    schemas
}

/// The GVK of each top-level type, by type name, for types referenced from another group's
/// document.
static GVK_BY_TYPE: LazyLock<HashMap<&'static str, Value>> = LazyLock::new(|| {
    let kind = |resource: &'static Resource| {
        let key = resource.key;
        Some((resource.type_()?.name, group_version_kind((key.group, key.version), key.kind)))
    };
    registry::all().iter().filter_map(kind).collect()
});

/// The request and response types of a delete, `DeleteOptions` and `Status`, with their GVKs.
fn deletion_kinds(group_version: (&str, &str)) -> Vec<(&'static Type, Value)> {
    let status = schema::find(&meta_type_name("Status"))
        .map(|type_| (type_, group_version_kind(("", "v1"), "Status")));
    let options = schema::find(&meta_type_name("DeleteOptions"));
    let options = options.map(|type_| (type_, group_version_kind(group_version, "DeleteOptions")));
    status.into_iter().chain(options).collect()
}

pub(super) fn group_version_kind((group, version): (&str, &str), kind: &str) -> Value {
    json!({ "group": group, "version": version, "kind": kind })
}

/// Queues the struct types that a shape references in `pending`, and adds opaque types directly to
/// `schemas`.
fn collect(
    shape: &Shape,
    opaque_type: &str,
    openapi_version: OpenApiVersion,
    pending: &mut Vec<&'static str>,
    schemas: &mut Map<String, Value>,
) {
    match shape {
        Shape::Object(name) => pending.push(name),
        Shape::List(item) | Shape::Map(item) => {
            collect(item, opaque_type, openapi_version, pending, schemas);
        }
        Shape::Scalar(_) | Shape::Any => {
            if let Some((name, schema)) = opaque_schema(shape, opaque_type, openapi_version) {
                schemas.entry(name).or_insert(schema);
            }
        }
    }
}

/// The name and schema of a named type without fields, such as Time or Quantity. `opaque_type` is
/// the type name for `Shape::Any`.
fn opaque_schema(
    shape: &Shape,
    opaque_type: &str,
    openapi_version: OpenApiVersion,
) -> Option<(String, Value)> {
    let one_of = |format: Option<&str>, types: [&str; 2]| {
        let mut schema = match openapi_version {
            OpenApiVersion::V3 => json!({ "oneOf": types.map(|type_| json!({ "type": type_ })) }),
            // OpenAPI v2 has no `oneOf`, so these types are declared as strings.
            OpenApiVersion::V2 => json!({ "type": "string" }),
        };
        if let Some(format) = format {
            schema["format"] = format.into();
        }
        schema
    };
    Some(match shape {
        // Values in CRD schemas can have any type. Other schemaless values, such as RawExtension,
        // are objects.
        Shape::Any if opaque_type.contains(".apiextensions.") => {
            (opaque_type.to_owned(), json!({}))
        }
        Shape::Any => (opaque_type.to_owned(), json!({ "type": "object" })),
        Shape::Scalar(Scalar::Time) => {
            (meta_type_name("Time"), json!({ "type": "string", "format": "date-time" }))
        }
        Shape::Scalar(Scalar::MicroTime) => {
            (meta_type_name("MicroTime"), json!({ "type": "string", "format": "date-time" }))
        }
        Shape::Scalar(Scalar::Quantity) => (
            "io.k8s.apimachinery.pkg.api.resource.Quantity".to_owned(),
            one_of(None, ["string", "number"]),
        ),
        Shape::Scalar(Scalar::IntOrString) => (
            "io.k8s.apimachinery.pkg.util.intstr.IntOrString".to_owned(),
            one_of(Some("int-or-string"), ["integer", "string"]),
        ),
        _ => return None,
    })
}

fn type_schema(type_: &Type, openapi_version: OpenApiVersion) -> Value {
    let mut schema = json!({ "type": "object" });
    if let Some(text) = describe::type_(type_) {
        schema["description"] = text.into();
    }
    if !type_.fields.is_empty() {
        let properties: Map<_, _> = type_
            .fields
            .iter()
            .map(|field| (field.name.to_owned(), property(type_, field, openapi_version)))
            .collect();
        schema["properties"] = Value::Object(properties);
    }
    let required: Vec<_> =
        type_.fields.iter().filter(|field| field.required).map(|field| field.name).collect();
    if !required.is_empty() {
        schema["required"] = json!(required);
    }
    if !type_.map_type.is_empty() {
        schema["x-kubernetes-map-type"] = type_.map_type.into();
    }
    schema
}

fn property(type_: &Type, field: &Field, openapi_version: OpenApiVersion) -> Value {
    let mut property = shape_schema(&field.shape, field.opaque_type, openapi_version, true);
    if let Some(text) = describe::field(type_, field) {
        property["description"] = text.into();
    }
    let extensions = [
        ("x-kubernetes-patch-merge-key", field.merge_key.unwrap_or_default()),
        ("x-kubernetes-patch-strategy", field.patch_strategy),
        ("x-kubernetes-list-type", field.list_type),
        ("x-kubernetes-map-type", field.map_type),
    ];
    for (name, value) in extensions.into_iter().filter(|(_, value)| !value.is_empty()) {
        property[name] = value.into();
    }
    if !field.list_keys.is_empty() {
        property["x-kubernetes-list-map-keys"] = json!(field.list_keys);
    }
    // Kubernetes omits defaults from its OpenAPI v2 document.
    if openapi_version == OpenApiVersion::V3
        && let Some(default) = field.default_value()
    {
        property["default"] = default;
    }
    let enum_values = field.enum_values();
    if !enum_values.is_empty() {
        let text = match field.shape {
            Shape::List(_) => &mut property["items"],
            Shape::Map(_) => &mut property["additionalProperties"],
            _ => &mut property,
        };
        text["enum"] = json!(enum_values);
    }
    property
}

/// `extended` indicates that the caller will add sibling keywords.
fn shape_schema(
    shape: &Shape,
    opaque_type: &str,
    openapi_version: OpenApiVersion,
    extended: bool,
) -> Value {
    let reference = |name: &str| {
        if extended {
            openapi_version.extensible_reference(name)
        } else {
            openapi_version.reference(name)
        }
    };
    if let Some((name, _)) = opaque_schema(shape, opaque_type, openapi_version) {
        return reference(&name);
    }
    match shape {
        Shape::Object(name) => reference(name),
        Shape::List(item) => {
            json!({
                "type": "array",
                "items": shape_schema(item, opaque_type, openapi_version, false),
            })
        }
        Shape::Map(item) => {
            json!({
                "type": "object",
                "additionalProperties": shape_schema(item, opaque_type, openapi_version, false),
            })
        }
        Shape::Any => json!({ "type": "object" }),
        Shape::Scalar(scalar) => match scalar {
            Scalar::Bytes => json!({ "type": "string", "format": "byte" }),
            Scalar::Int32 => json!({ "type": "integer", "format": "int32" }),
            Scalar::Int64 => json!({ "type": "integer", "format": "int64" }),
            Scalar::Double => json!({ "type": "number", "format": "double" }),
            Scalar::Boolean => json!({ "type": "boolean" }),
            _ => json!({ "type": "string" }),
        },
    }
}

fn list_schema(resource: &Resource, openapi_version: OpenApiVersion) -> Value {
    let key = resource.key;
    let item = openapi_version.reference(&type_name(resource).unwrap_or_default());
    let mut metadata = openapi_version.extensible_reference(&meta_type_name("ListMeta"));
    if openapi_version == OpenApiVersion::V3 {
        metadata["default"] = json!({});
    }
    let mut list = json!({
        "type": "object",
        "description": format!("List of objects of kind {}.", key.kind),
        "required": ["items"],
        "properties": {
            "apiVersion": { "type": "string", "description": describe::API_VERSION },
            "kind": { "type": "string", "description": describe::KIND },
            "metadata": metadata,
            "items": { "type": "array", "items": item, "description": "The objects." },
        },
        "x-kubernetes-group-version-kind": [
            group_version_kind((key.group, key.version), &resource.list_kind()),
        ],
    });
    if let Some(served) = resource.strategy.custom() {
        custom::add_selectable_fields(&served, &mut list);
    }
    list
}
