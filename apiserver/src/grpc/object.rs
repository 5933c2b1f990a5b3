//! The encodings of an `Object` message: JSON, Kubernetes protobuf, and `google.protobuf.Struct`.

use bytes::Bytes;
use http::HeaderValue;
use kontiki_api::{protobuf, status::Status};
use kontiki_proto::api::{Encoding, Object};
use prost_types::{ListValue, Struct, value::Kind};
use serde_json::{Map, Number, Value};

use super::status;

pub(super) const JSON: &str = "application/json";

/// The object of a request, as a REST body.
pub(super) struct Payload {
    /// Protobuf for [`Encoding::Protobuf`], otherwise JSON.
    pub body: Bytes,
    /// The encoding in which the client sent it.
    pub encoding: Encoding,
}

impl Payload {
    pub fn new(object: Option<Object>) -> Result<Self, Status> {
        let Object { json, protobuf, value } = object.unwrap_or_default();
        match (json.is_empty(), protobuf.is_empty(), value) {
            (false, true, None) => Ok(Self { body: json, encoding: Encoding::Json }),
            (true, false, None) => Ok(Self { body: protobuf, encoding: Encoding::Protobuf }),
            (true, true, Some(value)) => {
                let value = prost_types::Value { kind: Some(Kind::StructValue(value)) };
                Ok(Self { body: to_json(value)?, encoding: Encoding::Value })
            }
            _ => Err(Status::bad_request(
                "exactly one of object.json, object.protobuf and object.value is required",
            )),
        }
    }

    pub fn media_type(&self) -> &'static str {
        if self.encoding == Encoding::Protobuf { protobuf::MEDIA_TYPE } else { JSON }
    }
}

/// The encoding that a request's `encoding` field selects.
pub(super) fn encoding(field: i32, default: Encoding) -> Result<Encoding, Status> {
    match Encoding::try_from(field) {
        Ok(Encoding::Default) => Ok(default),
        Ok(encoding) => Ok(encoding),
        Err(_) => Err(Status::bad_request(format!("unknown encoding {field}"))),
    }
}

/// The `Accept` header for an encoding.
pub(super) fn accept(encoding: Encoding) -> HeaderValue {
    let protobuf = "application/vnd.kubernetes.protobuf, application/json";
    HeaderValue::from_static(if encoding == Encoding::Protobuf { protobuf } else { JSON })
}

/// Wraps an object that a handler has encoded. Only a Struct requires decoding it.
pub(super) fn from_rest(body: Bytes, encoding: Encoding) -> Result<Object, Status> {
    Ok(match encoding {
        _ if protobuf::is_protobuf(&body) => Object { protobuf: body, ..Object::default() },
        Encoding::Value => Object {
            value: Some(to_struct(serde_json::from_slice(&body).map_err(status::malformed)?)),
            ..Object::default()
        },
        _ => Object { json: body, ..Object::default() },
    })
}

/// Wraps an object from a response that is always JSON, such as a Table.
pub(super) fn from_json(json: Bytes, encoding: Encoding) -> Result<Object, Status> {
    if encoding == Encoding::Protobuf
        && let Some(protobuf) =
            protobuf::encode::encode_any(&serde_json::from_slice(&json).map_err(status::malformed)?)
    {
        return Ok(Object { protobuf, ..Object::default() });
    }
    from_rest(json, encoding)
}

/// Encodes a protobuf Value as JSON.
pub(super) fn to_json(value: prost_types::Value) -> Result<Bytes, Status> {
    Ok(from_value(value)?.to_string().into())
}

fn from_value(value: prost_types::Value) -> Result<Value, Status> {
    Ok(match value.kind {
        None | Some(Kind::NullValue(_)) => Value::Null,
        Some(Kind::BoolValue(flag)) => flag.into(),
        Some(Kind::StringValue(text)) => text.into(),
        // A Struct has only doubles, but integer fields reject `3.0`.
        Some(Kind::NumberValue(number))
            if number.fract() == 0.0 && number.abs() < i64::MAX as f64 =>
        {
            (number as i64).into()
        }
        Some(Kind::NumberValue(number)) => Number::from_f64(number)
            .ok_or_else(|| Status::bad_request(format!("{number} is not a valid JSON number")))?
            .into(),
        Some(Kind::ListValue(list)) => {
            Value::Array(list.values.into_iter().map(from_value).collect::<Result<_, _>>()?)
        }
        Some(Kind::StructValue(object)) => {
            let members = object
                .fields
                .into_iter()
                .map(|(name, value)| from_value(value).map(|value| (name, value)));
            Value::Object(members.collect::<Result<_, _>>()?)
        }
    })
}

fn to_struct(members: Map<String, Value>) -> Struct {
    Struct { fields: members.into_iter().map(|(name, value)| (name, to_value(value))).collect() }
}

fn to_value(value: Value) -> prost_types::Value {
    let kind = match value {
        Value::Null => Kind::NullValue(0),
        Value::Bool(flag) => Kind::BoolValue(flag),
        Value::Number(number) => Kind::NumberValue(number.as_f64().unwrap_or_default()),
        Value::String(text) => Kind::StringValue(text),
        Value::Array(items) => {
            Kind::ListValue(ListValue { values: items.into_iter().map(to_value).collect() })
        }
        Value::Object(members) => Kind::StructValue(to_struct(members)),
    };
    prost_types::Value { kind: Some(kind) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn json_round_trips_through_protobuf_struct() {
        let json = r#"{"a":[1,-2,2.5,9007199254740992,true,null,"é"],"b":{"c":{}}}"#;
        let object = from_rest(Bytes::from_static(json.as_bytes()), Encoding::Value).unwrap();
        assert_eq!(Payload::new(Some(object)).unwrap().body, json);
    }

    #[test]
    fn non_finite_numbers_and_missing_or_multiple_encodings_are_rejected() {
        for number in [f64::NAN, f64::INFINITY] {
            assert_eq!(
                to_json(prost_types::Value { kind: Some(Kind::NumberValue(number)) })
                    .unwrap_err()
                    .code,
                400
            );
        }
        let both =
            Object { json: "{}".into(), value: Some(Struct::default()), ..Object::default() };
        assert!(Payload::new(None).is_err() && Payload::new(Some(both)).is_err());
    }
}
