//! Conversions between the API's messages and serde types.

use prost_types::value::Kind;
use serde::{Serialize, de::DeserializeOwned};
use serde_json::Value;

use super::{Error, proto};

/// The largest integer that a Struct's number holds exactly.
const EXACT_INTEGER_MAX: f64 = (1_u64 << 53) as f64;

/// Names a resource, such as `resource("apps/v1", "deployments", "default")`. An empty namespace
/// means all namespaces, or a cluster-scoped resource.
///
/// A subresource follows the plural: `deployments/scale`.
#[must_use]
pub fn resource(api_version: &str, plural: &str, namespace: &str) -> proto::Resource {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let (resource, subresource) = plural.split_once('/').unwrap_or((plural, ""));
    proto::Resource {
        group: group.to_owned(),
        version: version.to_owned(),
        resource: resource.to_owned(),
        namespace: namespace.to_owned(),
        subresource: subresource.to_owned(),
    }
}

/// Encodes a `serde_json::Value`, a `k8s-openapi` type or any other serializable value as JSON.
pub fn to_object<T: Serialize + ?Sized>(value: &T) -> Result<proto::Object, Error> {
    Ok(proto::Object {
        json: serde_json::to_vec(value).map_err(conversion_error)?.into(),
        ..Default::default()
    })
}

/// Decodes an object in any of the three encodings.
pub fn from_object<T: DeserializeOwned>(object: &proto::Object) -> Result<T, Error> {
    let json = match &object.value {
        Some(value) => serde_json::to_vec(&struct_to_json(value)).map_err(conversion_error)?.into(),
        None if object.protobuf.is_empty() => object.json.clone(),
        None => kontiki_api::protobuf::decode(&object.protobuf)
            .map_err(conversion_error)?
            .to_string()
            .into(),
    };
    serde_json::from_slice(&json).map_err(conversion_error)
}

fn conversion_error(error: impl std::fmt::Display) -> Error {
    Error::Conversion(error.to_string())
}

fn struct_to_json(value: &prost_types::Struct) -> Value {
    Value::Object(
        value.fields.iter().map(|(name, field)| (name.clone(), value_to_json(field))).collect(),
    )
}

fn value_to_json(value: &prost_types::Value) -> Value {
    match &value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::BoolValue(flag)) => (*flag).into(),
        Some(Kind::NumberValue(number))
            if number.fract() == 0.0 && number.abs() <= EXACT_INTEGER_MAX =>
        {
            (*number as i64).into()
        }
        Some(Kind::NumberValue(number)) => (*number).into(),
        Some(Kind::StringValue(text)) => text.as_str().into(),
        Some(Kind::ListValue(list)) => list.values.iter().map(value_to_json).collect(),
        Some(Kind::StructValue(fields)) => struct_to_json(fields),
    }
}
