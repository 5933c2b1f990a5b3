//! Union types in a CRD schema. JSON distinguishes the two alternatives by the value's type, while
//! protobuf has a separate field for each.

use serde_json::{Map, Value};

use super::{FieldReader, ProtobufError, WireValue, decode_message, transcode, wire};
use crate::schema::{self, Type};

const SCHEMA: &str = "io.k8s.apiextensions-apiserver.pkg.apis.apiextensions.v1.JSONSchemaProps";
/// Field number of the first alternative: the boolean in `JSONSchemaPropsOrBool`, otherwise the
/// schema.
const FIRST: u32 = 1;
const SECOND: u32 = 2;

/// The non-schema alternative of a union type.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Union {
    /// `JSONSchemaPropsOrBool`.
    Bool,
    /// `JSONSchemaPropsOrArray`.
    Schemas,
    /// `JSONSchemaPropsOrStringArray`.
    Strings,
}

impl Union {
    /// Identifies a union by the name of a type that the schema table treats as opaque.
    pub(super) fn from_type_name(type_name: &str) -> Option<Self> {
        match type_name.rsplit('.').next()? {
            "JSONSchemaPropsOrBool" => Some(Self::Bool),
            "JSONSchemaPropsOrArray" => Some(Self::Schemas),
            "JSONSchemaPropsOrStringArray" => Some(Self::Strings),
            _ => None,
        }
    }

    pub(super) fn decode(self, bytes: &[u8], depth: usize) -> Result<Value, ProtobufError> {
        let mut reader = FieldReader(bytes);
        let mut schema = None;
        let mut flag = false;
        let mut list = Vec::new();
        while let Some((number, wire)) = reader.next()? {
            match (self, number, wire) {
                (Self::Bool, FIRST, WireValue::Number(number)) => flag = number != 0,
                (Self::Bool, SECOND, WireValue::Bytes(bytes)) => {
                    schema = Some(decode_schema(bytes, depth)?);
                }
                (Self::Schemas | Self::Strings, FIRST, WireValue::Bytes(bytes)) => {
                    schema = Some(decode_schema(bytes, depth)?);
                }
                (Self::Schemas, SECOND, WireValue::Bytes(bytes)) => {
                    list.push(decode_schema(bytes, depth)?);
                }
                (Self::Strings, SECOND, WireValue::Bytes(bytes)) => {
                    list.push(super::text(bytes)?.into());
                }
                _ => {}
            }
        }
        Ok(match (schema, self) {
            (Some(schema), _) => schema,
            (None, Self::Bool) => flag.into(),
            (None, _) => list.into(),
        })
    }

    pub(super) fn encode(self, bytes: &mut Vec<u8>, value: &Value) -> serde_json::Result<()> {
        match (self, value) {
            (Self::Bool, Value::Object(_)) => encode_schema(bytes, SECOND, value)?,
            (_, Value::Object(_)) => encode_schema(bytes, FIRST, value)?,
            (Self::Bool, flag) => wire::put_number(bytes, FIRST, (flag == true).into()),
            (Self::Schemas, list) => {
                items(list).iter().try_for_each(|schema| encode_schema(bytes, SECOND, schema))?;
            }
            (Self::Strings, list) => {
                items(list).iter().for_each(|text| {
                    wire::put_bytes(bytes, SECOND, text.as_str().unwrap_or_default().as_bytes());
                });
            }
        }
        Ok(())
    }
}

fn items(list: &Value) -> &[Value] {
    list.as_array().map_or(&[], Vec::as_slice)
}

fn schema_type() -> Option<&'static Type> {
    schema::find(SCHEMA)
}

fn decode_schema(bytes: &[u8], depth: usize) -> Result<Value, ProtobufError> {
    let type_ = schema_type().ok_or_else(|| ProtobufError::Illegal("a schema".to_owned()))?;
    let mut object = Map::new();
    decode_message(type_, &[], bytes, &mut object, depth + 1)?;
    Ok(object.into())
}

fn encode_schema(bytes: &mut Vec<u8>, number: u32, schema: &Value) -> serde_json::Result<()> {
    let Some(type_) = schema_type().filter(|_| schema.is_object()) else { return Ok(()) };
    wire::put_message(bytes, number, |bytes| {
        transcode::put_members(bytes, type_, &schema.to_string())
    })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use crate::protobuf::{decode, encode};

    #[test]
    fn crd_schema_unions_round_trip() {
        let schema = json!({
            "type": "object",
            "additionalProperties": {"type": "string"},
            "properties": {
                "a": {"additionalProperties": false, "default": 0, "items": {"type": "string"}},
                "b": {
                    "items": [{"type": "string"}],
                    "enum": ["x", 1, {"y": null}],
                    "default": {"z": []},
                },
            },
            "dependencies": {"d": ["e", "f"], "g": {"type": "integer"}},
        });
        let crd = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": "x"},
            "spec": {
                "group": "g",
                "versions": [{
                    "name": "v1",
                    "served": true,
                    "storage": true,
                    "schema": {"openAPIV3Schema": schema},
                }],
            },
        });
        let read = decode(&encode::encode_any(&crd).unwrap()).unwrap();
        assert_eq!(read["spec"]["versions"][0]["schema"], crd["spec"]["versions"][0]["schema"]);
    }
}
