//! CEL type declarations for the fields of a kind.

use std::collections::BTreeMap;

use kontiki_cel::{Type, TypeProvider, TypeTable, escape};

use crate::{
    custom::declare::declare,
    registry::Resource,
    schema::{self, Scalar, Shape},
};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";

/// Returns the CEL type of a resource's objects and adds the nested types to `table`. `None` if
/// there is no usable schema.
pub fn resource_type(resource: &Resource, table: &mut TypeTable) -> Option<Type> {
    let Some(served) = resource.strategy.custom() else {
        return resource.type_().map(|type_| built_in_type(type_, table));
    };
    let name = format!("{}.{}", resource.key.api_version(), resource.key.kind);
    let type_ = declare(served.version().schema()?, &name, true, table)?;
    // CRD validation rules can access only two metadata fields, but admission policies can access
    // all of them.
    let metadata = fields(schema::find(OBJECT_META)?, table);
    table.insert(format!("{name}.metadata"), metadata);
    Some(type_)
}

fn built_in_type(type_: &'static schema::Type, table: &mut TypeTable) -> Type {
    if !table.contains(type_.name) {
        // Insert a placeholder first, because some types are recursive.
        table.insert(type_.name, BTreeMap::new());
        let fields = fields(type_, table);
        table.insert(type_.name, fields);
    }
    Type::object(type_.name)
}

fn fields(type_: &'static schema::Type, table: &mut TypeTable) -> BTreeMap<String, Type> {
    let accessible =
        type_.fields.iter().filter_map(|field| Some((escape(field.name)?, &field.shape)));
    accessible.map(|(name, shape)| (name, shape_type(shape, table))).collect()
}

fn shape_type(shape: &'static Shape, table: &mut TypeTable) -> Type {
    match shape {
        Shape::Any => Type::Dyn,
        Shape::Object(name) => {
            schema::find(name).map_or(Type::Dyn, |type_| built_in_type(type_, table))
        }
        Shape::List(item) => Type::list(shape_type(item, table)),
        Shape::Map(value) => Type::map(shape_type(value, table)),
        Shape::Scalar(scalar) => match scalar {
            Scalar::String => Type::String,
            Scalar::Bytes => Type::Bytes,
            Scalar::Time | Scalar::MicroTime => Type::Timestamp,
            Scalar::Int32 | Scalar::Int64 => Type::Int,
            Scalar::Double => Type::Double,
            Scalar::Boolean => Type::Bool,
            Scalar::IntOrString | Scalar::Quantity => Type::Dyn,
        },
    }
}
