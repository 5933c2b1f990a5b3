//! Type checks and canonical forms of scalar values.

use base64::{
    Engine,
    alphabet::STANDARD,
    engine::{GeneralPurpose, GeneralPurposeConfig},
    prelude::BASE64_STANDARD,
};
use kontiki_cel::Instant;
use serde_json::{Map, Value};

use super::{
    TimeError,
    mismatch::{go_json_type, go_json_type_with_number},
};
use crate::schema::{self, Scalar, Shape};

pub(super) enum ScalarError {
    /// The wrong JSON type.
    Mismatch(Value),
    /// A malformed value, with the complete error message.
    Malformed(String),
}

pub(super) fn convert(scalar: Scalar, value: Value) -> Result<Value, ScalarError> {
    match (scalar, &value) {
        (Scalar::String, Value::String(_))
        | (Scalar::Boolean, Value::Bool(_))
        | (Scalar::Double, Value::Number(_)) => Ok(value),
        (Scalar::Int32, Value::Number(number)) => match number.as_i64() {
            Some(number) if i32::try_from(number).is_ok() => Ok(value),
            _ => Err(ScalarError::Mismatch(value)),
        },
        (Scalar::Int64, Value::Number(number)) if number.is_i64() => Ok(value),
        (Scalar::IntOrString, Value::String(_)) => Ok(value),
        (Scalar::IntOrString, Value::Number(number))
            if number.as_i64().is_some_and(|number| i32::try_from(number).is_ok()) =>
        {
            Ok(value)
        }
        (Scalar::IntOrString, other) => {
            let actual = go_json_type_with_number(other, &Shape::Scalar(Scalar::Int32));
            Err(ScalarError::Malformed(format!(
                "json: cannot unmarshal {actual} into Go value of type int32"
            )))
        }
        // A numeric quantity is normalized to a string.
        (Scalar::Quantity, Value::Number(number)) => quantity(&number.to_string()),
        (Scalar::Quantity, Value::String(text)) => quantity(text),
        (Scalar::Quantity, _) => quantity("?"),
        (Scalar::Bytes, Value::String(text)) => match BASE64_STANDARD.decode(text) {
            Ok(_) => Ok(value),
            Err(_) => canonical_base64(text),
        },
        (Scalar::Time | Scalar::MicroTime, Value::String(text)) => {
            normalize_time(text, scalar == Scalar::MicroTime)
                .map(Value::String)
                .map_err(|error| ScalarError::Malformed(error.to_string()))
        }
        (Scalar::Time | Scalar::MicroTime, other) => Err(ScalarError::Malformed(format!(
            "json: cannot unmarshal {} into Go value of type string",
            go_json_type(other)
        ))),
        _ => Err(ScalarError::Mismatch(value)),
    }
}

pub(super) fn quantity(text: &str) -> Result<Value, ScalarError> {
    match crate::quantity::to_canonical_string(text) {
        Ok(text) => Ok(text.into()),
        Err(error) => Err(ScalarError::Malformed(error.to_string())),
    }
}

/// Decodes base64 as Go does, allowing line breaks and non-zero trailing bits.
#[must_use]
pub fn decode_base64(text: &str) -> Option<Vec<u8>> {
    let lenient = GeneralPurpose::new(
        &STANDARD,
        GeneralPurposeConfig::new().with_decode_allow_trailing_bits(true),
    );
    lenient.decode(text.replace(['\r', '\n'], "")).ok()
}

fn canonical_base64(text: &str) -> Result<Value, ScalarError> {
    match decode_base64(text) {
        Some(bytes) => Ok(BASE64_STANDARD.encode(bytes).into()),
        None => Err(ScalarError::Malformed(format!(
            "illegal base64 data at input byte {}",
            illegal_byte_offset(text.as_bytes())
        ))),
    }
}

/// The offset that Go reports for invalid base64: an invalid character, or an incomplete group of
/// four.
fn illegal_byte_offset(text: &[u8]) -> usize {
    let is_break = |offset: usize| matches!(text.get(offset), Some(b'\r' | b'\n'));
    let mut offset = 0;
    let mut group_length = 0;
    while let Some(character) = text.get(offset) {
        match character {
            b'\r' | b'\n' => {}
            b'A'..=b'Z' | b'a'..=b'z' | b'0'..=b'9' | b'+' | b'/' => {
                group_length = (group_length + 1) % 4;
            }
            b'=' if group_length >= 2 => {
                offset += 1;
                offset += (offset..text.len()).take_while(|offset| is_break(*offset)).count();
                return match text.get(offset) {
                    Some(b'=') if group_length == 2 => offset + 1,
                    Some(_) if group_length == 2 => offset - 1,
                    _ => offset,
                };
            }
            _ => return offset,
        }
        offset += 1;
    }
    offset - group_length
}

/// Parses an RFC 3339 time and normalizes it to UTC, in whole seconds or, with `micro`, in
/// microseconds.
///
/// # Errors
/// The time is invalid. The message matches Go's.
pub fn normalize_time(text: &str, micro: bool) -> Result<String, TimeError> {
    let layout =
        if micro { "2006-01-02T15:04:05.000000Z07:00" } else { "2006-01-02T15:04:05Z07:00" };
    let mismatch = |rest: &str, element| TimeError::LayoutMismatch {
        text: text.to_owned(),
        layout,
        rest: rest.to_owned(),
        element,
    };
    let Some((time, _)) = Instant::parse(text) else {
        if let Some((time, rest)) = text.split_once('Z')
            && Instant::parse(&format!("{time}Z")).is_some()
        {
            return Err(TimeError::ExtraText { text: text.to_owned(), rest: rest.to_owned() });
        }
        return Err(mismatch(text, "2006"));
    };
    if text.as_bytes().get(10) != Some(&b'T') {
        let rest = text.get(10..).unwrap_or_default();
        return Err(mismatch(rest, "T"));
    }
    if !(0..=9999).contains(&time.utc().year()) {
        // Such a time could be stored but not parsed again.
        return Err(TimeError::YearOutOfRange { text: text.to_owned() });
    }
    let format = if micro { "%Y-%m-%dT%H:%M:%S.%6fZ" } else { "%Y-%m-%dT%H:%M:%SZ" };
    Ok(time.utc().strftime(format).to_string())
}

/// Whether a scalar is the zero value of its Go type.
pub(crate) fn is_zero(value: &Value) -> bool {
    match value {
        Value::String(text) => text.is_empty(),
        Value::Number(number) => number.as_f64() == Some(0.0),
        Value::Bool(value) => !value,
        _ => false,
    }
}

/// The Go zero value of a shape, which replaces a null in a list or map.
pub(super) fn zero_value(shape: &Shape) -> Value {
    match shape {
        Shape::Scalar(Scalar::Int32 | Scalar::Int64 | Scalar::Double | Scalar::IntOrString) => {
            0.into()
        }
        Shape::Scalar(Scalar::Boolean) => false.into(),
        Shape::Scalar(Scalar::Quantity) => "0".into(),
        Shape::Scalar(Scalar::String | Scalar::Bytes) => "".into(),
        Shape::Scalar(Scalar::Time | Scalar::MicroTime) | Shape::Any => Value::Null,
        Shape::Map(_) => Value::Object(Map::new()),
        Shape::Object(name) => {
            let fields =
                schema::find(name).into_iter().flat_map(schema::Type::always_serialized_fields);
            Value::Object(
                fields.map(|field| (field.name.to_owned(), zero_value(&field.shape))).collect(),
            )
        }
        Shape::List(_) => Value::Array(Vec::new()),
    }
}
