//! Type mismatch messages. Kubernetes has two decoders with different messages, and users search
//! for both.

use serde_json::Value;

use super::DecodeError;
use crate::schema::{Scalar, Shape};

/// Embedded Go structs, whose names appear in the paths of Kubernetes' decoder errors: outer type,
/// embedded type, and its fields.
const EMBEDDED_STRUCTS: [(&str, &str, Fields); 4] = [
    ("Volume", "VolumeSource", Fields::AllExcept(&["name"])),
    ("EphemeralContainer", "EphemeralContainerCommon", Fields::AllExcept(&["targetContainerName"])),
    ("Probe", "ProbeHandler", Fields::Only(&["exec", "httpGet", "tcpSocket", "grpc"])),
    (
        "PersistentVolumeSpec",
        "PersistentVolumeSource",
        Fields::AllExcept(&[
            "accessModes",
            "capacity",
            "claimRef",
            "mountOptions",
            "nodeAffinity",
            "persistentVolumeReclaimPolicy",
            "storageClassName",
            "volumeAttributesClassName",
            "volumeMode",
        ]),
    ),
];

enum Fields {
    Only(&'static [&'static str]),
    AllExcept(&'static [&'static str]),
}

/// The embedded struct that contains a field, if any.
pub(super) fn embedded_struct(owner: &str, field: &str) -> Option<&'static str> {
    let (_, name, fields) = EMBEDDED_STRUCTS.iter().find(|(outer, ..)| *outer == owner)?;
    let is_embedded = match fields {
        Fields::Only(fields) => fields.contains(&field),
        Fields::AllExcept(fields) => !fields.contains(&field),
    };
    is_embedded.then_some(*name)
}

/// The error message for a body that is not a JSON object.
#[must_use]
pub fn not_an_object(value: &Value) -> String {
    not_an_object_error(value).to_string()
}

pub(crate) fn not_an_object_error(value: &Value) -> DecodeError {
    const TYPE_META: &str = r#"struct { APIVersion string "json:\"apiVersion,omitempty\""; Kind string "json:\"kind,omitempty\"" }"#;
    DecodeError::WrongType { json_type: go_json_type(value), go_type: TYPE_META }
}

/// The name of a value's JSON type in Go's decoder errors.
pub(crate) fn go_json_type(value: &Value) -> String {
    match value {
        Value::Null => "null".to_owned(),
        Value::Bool(_) => "bool".to_owned(),
        Value::Number(_) => "number".to_owned(),
        Value::String(_) => "string".to_owned(),
        Value::Array(_) => "array".to_owned(),
        Value::Object(_) => "object".to_owned(),
    }
}

/// Like [`go_json_type`], but includes the number if it is fractional or out of range for an
/// integer field.
pub(super) fn go_json_type_with_number(value: &Value, shape: &Shape) -> String {
    match (value, shape) {
        (Value::Number(number), Shape::Scalar(Scalar::Int32 | Scalar::Int64)) => {
            format!("number {number}")
        }
        _ => go_json_type(value),
    }
}

/// The Go type name of a field. Two list fields of CRD schemas need special names.
pub(super) fn go_type_of_field(field: Option<&&str>, shape: &Shape) -> String {
    match (field, shape) {
        (Some(&"x-kubernetes-validations"), Shape::List(_)) => "v1.ValidationRules".to_owned(),
        (Some(&"enum"), Shape::List(_)) => "[]v1.JSON".to_owned(),
        _ => go_type(shape),
    }
}

fn go_type(shape: &Shape) -> String {
    match shape {
        Shape::Object(name) => {
            let mut parts = name.rsplit('.');
            let kind = parts.next().unwrap_or_default();
            format!("{}.{kind}", parts.next().unwrap_or_default())
        }
        Shape::List(item) => format!("[]{}", go_type(item)),
        Shape::Map(item) => format!("map[string]{}", go_type(item)),
        Shape::Any => "interface {}".to_owned(),
        Shape::Scalar(scalar) => match scalar {
            Scalar::String => "string",
            Scalar::Bytes => "[]uint8",
            Scalar::Time => "v1.Time",
            Scalar::MicroTime => "v1.MicroTime",
            Scalar::Int32 => "int32",
            Scalar::Int64 => "int64",
            Scalar::Double => "float64",
            Scalar::Boolean => "bool",
            Scalar::IntOrString => "intstr.IntOrString",
            Scalar::Quantity => "resource.Quantity",
        }
        .to_owned(),
    }
}

pub(super) fn converter_mismatch(actual: &Value, shape: &Shape) -> String {
    let kind = match actual {
        Value::Null => "invalid",
        Value::Bool(_) => "bool",
        Value::Number(number) if number.is_f64() => "float64",
        Value::Number(_) => "int64",
        Value::String(_) => "string",
        Value::Array(_) => "slice",
        Value::Object(_) => "map",
    };
    match shape {
        Shape::Object(_) => format!("cannot restore struct from: {kind}"),
        Shape::List(_) | Shape::Scalar(Scalar::Bytes) => {
            format!("cannot restore slice from {kind}")
        }
        Shape::Map(_) => format!("cannot restore map from {kind}"),
        Shape::Scalar(_) | Shape::Any => match (actual, shape) {
            (Value::Number(_), Shape::Scalar(Scalar::String | Scalar::Int32 | Scalar::Int64)) => {
                format!("cannot convert {kind} to {}", go_type(shape))
            }
            _ => format!("unrecognized type: {}", go_type(shape)),
        },
    }
}
