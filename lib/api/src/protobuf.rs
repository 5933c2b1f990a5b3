//! Decodes Kubernetes' protobuf encoding of objects into JSON.
//!
//! The input begins with `k8s\0` and holds a `runtime.Unknown`, whose type meta names the kind and
//! whose raw bytes are the object. Fields are identified by the numbers in the schema table. Values
//! that a JSON encoder would omit (zero values of non-pointer fields) are omitted here too. The
//! input is untrusted: lengths are checked before use, and nesting depth is limited.

use base64::{Engine, engine::general_purpose::STANDARD};
use jiff::SignedDuration;
use kontiki_cel::Instant;
use serde_json::{Map, Value, json};

use crate::{
    decode::is_zero,
    schema::{self, Field, Scalar, Shape, Type},
};

pub mod encode;
mod transcode;
mod unions;
mod wire;

use wire::{FieldReader, WireValue};

pub const MEDIA_TYPE: &str = "application/vnd.kubernetes.protobuf";
const MAGIC: &[u8] = b"k8s\0";
/// Maximum message nesting depth.
const DEPTH_MAX: usize = 64;

/// An error from decoding a protobuf object.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum ProtobufError {
    /// The input is empty.
    #[error("empty data")]
    Empty,
    /// The magic prefix is missing.
    #[error("provided data does not appear to be a protobuf message, expected prefix 6b 38 73 00")]
    Magic,
    /// The input ends inside a field, or a length exceeds the remaining bytes.
    #[error("unexpected end of the protobuf message")]
    Truncated,
    /// A value is invalid for its field.
    #[error("illegal protobuf value for {0}")]
    Illegal(String),
    /// The kind is not served.
    #[error("no kind {1:?} is registered for version {0:?}")]
    Kind(String, String),
}

fn text(bytes: &[u8]) -> Result<String, ProtobufError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| ProtobufError::Illegal("text".to_owned()))
}

/// Whether the bytes start with the Kubernetes protobuf magic prefix.
#[must_use]
pub fn is_protobuf(bytes: &[u8]) -> bool {
    bytes.starts_with(MAGIC)
}

/// Decodes an object of a served kind into JSON.
pub fn decode(bytes: &[u8]) -> Result<Value, ProtobufError> {
    decode_stored(bytes, |_, _| None)
}

/// Like `decode`, for stored objects. `find_removed_type` resolves the types of removed API
/// versions by version and kind.
pub fn decode_stored(
    bytes: &[u8],
    find_removed_type: impl Fn(&str, &str) -> Option<&'static Type>,
) -> Result<Value, ProtobufError> {
    let unknown = bytes.strip_prefix(MAGIC).ok_or(if bytes.is_empty() {
        ProtobufError::Empty
    } else {
        ProtobufError::Magic
    })?;
    let type_meta = FieldReader::find_bytes(unknown, 1)?;
    let api_version = text(FieldReader::find_bytes(type_meta, 1)?)?;
    let kind = text(FieldReader::find_bytes(type_meta, 2)?)?;
    let raw = FieldReader::find_bytes(unknown, 2)?;
    let type_ = find_type(&api_version, &kind)
        .or_else(|| find_removed_type(&api_version, &kind))
        .ok_or_else(|| ProtobufError::Kind(api_version.clone(), kind.clone()))?;
    let mut object = Map::new();
    object.insert("kind".to_owned(), kind.into());
    object.insert("apiVersion".to_owned(), api_version.into());
    decode_message(type_, &[], raw, &mut object, 0)?;
    Ok(Value::Object(object))
}

/// Looks up a kind's type. Falls back to `meta/v1`, whose request option types are shared by all
/// groups.
fn find_type(api_version: &str, kind: &str) -> Option<&'static Type> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let in_group = schema::find(&schema::type_name(group, version, kind));
    in_group.or_else(|| schema::find(&format!("io.k8s.apimachinery.pkg.apis.meta.v1.{kind}")))
}

/// Decodes a message into `object`. `outer_numbers` holds the field numbers of the enclosing
/// messages that are inlined in JSON.
fn decode_message(
    type_: &Type,
    outer_numbers: &[u32],
    bytes: &[u8],
    object: &mut Map<String, Value>,
    depth: usize,
) -> Result<(), ProtobufError> {
    if depth > DEPTH_MAX {
        return Err(ProtobufError::Illegal("nesting".to_owned()));
    }
    let mut reader = FieldReader(bytes);
    while let Some((number, wire)) = reader.next()? {
        let has_number = |field: &&Field| {
            field.protobuf_numbers.get(outer_numbers.len()) == Some(&number)
                && field
                    .protobuf_numbers
                    .iter()
                    .zip(outer_numbers)
                    .all(|(in_group, outer)| in_group == outer)
        };
        let Some(field) = type_.fields.iter().find(has_number) else { continue };
        if field.protobuf_numbers.len() == outer_numbers.len() + 1 {
            decode_field(field, &wire, object, depth)?;
        } else if let WireValue::Bytes(inner) = wire {
            decode_message(
                type_,
                &field.protobuf_numbers[..=outer_numbers.len()],
                inner,
                object,
                depth + 1,
            )?;
        }
    }
    Ok(())
}

fn decode_field(
    field: &Field,
    wire: &WireValue<'_>,
    object: &mut Map<String, Value>,
    depth: usize,
) -> Result<(), ProtobufError> {
    let illegal = || ProtobufError::Illegal(field.name.to_owned());
    match &field.shape {
        Shape::List(item) => {
            let value = decode_field_value(field, item, wire, depth)?.ok_or_else(illegal)?;
            let list = object.entry(field.name).or_insert_with(|| json!([]));
            list.as_array_mut().ok_or_else(illegal)?.push(value);
        }
        Shape::Map(item) => {
            let WireValue::Bytes(entry) = wire else { return Err(illegal()) };
            let key = text(FieldReader::find_bytes(entry, 1)?)?;
            let bytes = FieldReader::find_bytes(entry, 2)?;
            let value = match item.as_ref() {
                // A protobuf map value cannot be repeated, so the list is wrapped in a message.
                Shape::List(inner) => decode_wrapped_list(inner, bytes, depth)?,
                other => decode_field_value(field, other, &WireValue::Bytes(bytes), depth)?
                    .unwrap_or_else(|| json!("")),
            };
            let map = object.entry(field.name).or_insert_with(|| json!({}));
            map.as_object_mut().ok_or_else(illegal)?.insert(key, value);
        }
        shape => {
            if let Some(value) = decode_field_value(field, shape, wire, depth)?
                && (field.is_pointer
                    || field.always_serialized
                    || field.shape == Shape::Any
                    || !is_zero(&value))
            {
                object.insert(field.name.to_owned(), value);
            }
        }
    }
    Ok(())
}

fn decode_wrapped_list(item: &Shape, bytes: &[u8], depth: usize) -> Result<Value, ProtobufError> {
    let mut reader = FieldReader(bytes);
    let mut list = Vec::new();
    while let Some((number, wire)) = reader.next()? {
        if number == 1 {
            list.extend(decode_value(item, &wire, depth)?);
        }
    }
    Ok(Value::Array(list))
}

/// Decodes a field's value or one of its items, including the union types of CRD schemas.
fn decode_field_value(
    field: &Field,
    shape: &Shape,
    wire: &WireValue<'_>,
    depth: usize,
) -> Result<Option<Value>, ProtobufError> {
    match (shape, wire) {
        (Shape::Any, WireValue::Bytes(bytes))
            if let Some(alternative) = unions::Union::from_type_name(field.opaque_type) =>
        {
            alternative.decode(bytes, depth).map(Some)
        }
        _ => decode_value(shape, wire, depth),
    }
}

/// Decodes one value. Returns `None` for an unset time or an empty RawExtension.
fn decode_value(
    shape: &Shape,
    wire: &WireValue<'_>,
    depth: usize,
) -> Result<Option<Value>, ProtobufError> {
    let illegal = |description: &str| ProtobufError::Illegal(description.to_owned());
    Ok(Some(match (shape, wire) {
        (Shape::Object(name), WireValue::Bytes(bytes)) => {
            let type_ = schema::find(name).ok_or_else(|| illegal(name))?;
            let mut object = Map::new();
            decode_message(type_, &[], bytes, &mut object, depth + 1)?;
            Value::Object(object)
        }
        // RawExtension: field 1 holds JSON.
        (Shape::Any, WireValue::Bytes(bytes)) => {
            let raw = FieldReader::find_bytes(bytes, 1)?;
            if raw.is_empty() {
                return Ok(None);
            }
            serde_json::from_slice(raw).map_err(|_| illegal("an extension"))?
        }
        (Shape::Scalar(Scalar::String), WireValue::Bytes(bytes)) => text(bytes)?.into(),
        (Shape::Scalar(Scalar::Bytes), WireValue::Bytes(bytes)) => STANDARD.encode(bytes).into(),
        (Shape::Scalar(Scalar::Quantity), WireValue::Bytes(bytes)) => {
            text(FieldReader::find_bytes(bytes, 1)?)?.into()
        }
        (Shape::Scalar(Scalar::IntOrString), WireValue::Bytes(bytes)) => {
            decode_int_or_string(bytes)?
        }
        (Shape::Scalar(scalar @ (Scalar::Time | Scalar::MicroTime)), WireValue::Bytes(bytes)) => {
            return decode_time(*scalar, bytes);
        }
        // Negative int32 values are sign-extended to 64 bits on the wire.
        (Shape::Scalar(Scalar::Int32 | Scalar::Int64), WireValue::Number(number)) => {
            json!(number.cast_signed())
        }
        (Shape::Scalar(Scalar::Boolean), WireValue::Number(number)) => json!(*number != 0),
        (Shape::Scalar(Scalar::Double), WireValue::Number(number)) => {
            json!(f64::from_bits(*number))
        }
        _ => return Err(illegal("a field")),
    }))
}

fn decode_int_or_string(bytes: &[u8]) -> Result<Value, ProtobufError> {
    let mut reader = FieldReader(bytes);
    let mut is_string = false;
    let mut number = 0_i64;
    let mut string = String::new();
    while let Some((field, wire)) = reader.next()? {
        match (field, wire) {
            (1, WireValue::Number(kind)) => is_string = kind == 1,
            (2, WireValue::Number(value)) => number = value.cast_signed(),
            (3, WireValue::Bytes(bytes)) => string = text(bytes)?,
            _ => {}
        }
    }
    Ok(if is_string { string.into() } else { json!(number) })
}

fn decode_time(scalar: Scalar, bytes: &[u8]) -> Result<Option<Value>, ProtobufError> {
    let mut reader = FieldReader(bytes);
    let mut seconds = 0_i64;
    let mut nanoseconds = 0_i32;
    while let Some((field, wire)) = reader.next()? {
        match (field, wire) {
            (1, WireValue::Number(value)) => seconds = value.cast_signed(),
            (2, WireValue::Number(value)) => {
                nanoseconds = i32::try_from(value.cast_signed()).unwrap_or(0);
            }
            _ => {}
        }
    }
    // Go writes both fields of the epoch, so only an empty message is an unset time. Its zero time
    // is the start of year 1.
    if bytes.is_empty() || seconds <= -62_135_596_800 {
        return Ok(None);
    }
    let instant = Instant::from_second(seconds)
        .and_then(|time| time.checked_add(SignedDuration::from_nanos(nanoseconds.into())));
    let instant = instant.ok_or_else(|| ProtobufError::Illegal("a time".to_owned()))?.utc();
    let format =
        if scalar == Scalar::MicroTime { "%Y-%m-%dT%H:%M:%S.%6fZ" } else { "%Y-%m-%dT%H:%M:%SZ" };
    Ok(Some(instant.strftime(format).to_string().into()))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use proptest::prelude::*;

    use super::*;

    fn bytes(number: u8, contents: &[u8]) -> Vec<u8> {
        [&[number << 3 | 2, u8::try_from(contents.len()).unwrap()], contents].concat()
    }

    fn envelope(api_version: &str, kind: &str, raw: &[u8]) -> Vec<u8> {
        let type_meta = [bytes(1, api_version.as_bytes()), bytes(2, kind.as_bytes())].concat();
        [MAGIC.to_vec(), bytes(1, &type_meta), bytes(2, raw)].concat()
    }

    #[test]
    fn config_map_is_decoded() {
        let metadata = bytes(1, &[bytes(1, b"settings"), bytes(8, b"")].concat());
        let entry = bytes(2, &[bytes(1, b"color"), bytes(2, b"blue")].concat());
        let object = decode(&envelope("v1", "ConfigMap", &[metadata, entry].concat())).unwrap();
        let expected = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "settings"},
            "data": {"color": "blue"},
        });
        assert_eq!(object, expected);
    }

    #[test]
    fn embedded_messages_are_inlined_in_json() {
        // The volume source is an embedded message in field 2, and its field 2 is emptyDir.
        let volume = [bytes(1, b"tmp"), bytes(2, &bytes(2, b""))].concat();
        let object = decode(&envelope("v1", "Pod", &bytes(2, &bytes(1, &volume)))).unwrap();
        assert_eq!(object["spec"]["volumes"], json!([{"name": "tmp", "emptyDir": {}}]));
    }

    #[test]
    fn zero_values_are_kept_for_pointer_fields_only() {
        // Deployment.spec is field 2; replicas is 1, paused is 7.
        let object =
            decode(&envelope("apps/v1", "Deployment", &bytes(2, &[1 << 3, 0, 7 << 3, 0]))).unwrap();
        assert_eq!(object["spec"], json!({"replicas": 0}));
        // strategy.rollingUpdate.maxUnavailable, as Go encodes a zero IntOrString.
        let none = bytes(1, &[1 << 3, 0, 2 << 3, 0, 3 << 3 | 2, 0]);
        let strategy = bytes(4, &bytes(2, &none));
        let object = decode(&envelope("apps/v1", "Deployment", &bytes(2, &strategy))).unwrap();
        assert_eq!(object["spec"]["strategy"]["rollingUpdate"], json!({"maxUnavailable": 0}));
    }

    #[test]
    fn epoch_is_a_time_and_an_empty_message_is_not() {
        let epoch = [1 << 3, 0, 2 << 3, 0];
        // A Lease's creationTimestamp is a Time; acquireTime (3) and renewTime (4) are MicroTimes.
        let metadata = bytes(1, &bytes(8, &epoch));
        let spec = bytes(2, &[bytes(3, &epoch), bytes(4, b"")].concat());
        let object =
            decode(&envelope("coordination.k8s.io/v1", "Lease", &[metadata, spec].concat()))
                .unwrap();
        assert_eq!(object["metadata"], json!({"creationTimestamp": "1970-01-01T00:00:00Z"}));
        assert_eq!(object["spec"], json!({"acquireTime": "1970-01-01T00:00:00.000000Z"}));
    }

    #[test]
    fn bad_magic_unknown_kind_and_truncated_input_are_rejected() {
        assert_eq!(decode(b"{}"), Err(ProtobufError::Magic));
        assert_eq!(
            decode(&envelope("v1", "Nothing", b"")),
            Err(ProtobufError::Kind("v1".into(), "Nothing".into()))
        );
        assert_eq!(decode(b"k8s\0\x0a\xff"), Err(ProtobufError::Truncated));
    }

    proptest! {
        #[test]
        fn decode_does_not_panic_on_arbitrary_bytes(raw in proptest::collection::vec(any::<u8>(), 0..200)) {
            let short = &raw[..raw.len().min(100)];
            let _ = decode(&envelope("v1", "Pod", short));
            let _ = decode(&raw);
        }
    }
}
