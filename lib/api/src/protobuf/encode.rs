//! Encodes objects, lists and watch events as Kubernetes protobuf, using the field numbers in the
//! schema table.
//!
//! An object's JSON becomes a message in the envelope that clients expect, a `runtime.Unknown` that
//! names the kind. Fields that are absent from the JSON are not written, and decoders treat them as
//! zero.

use bytes::Bytes;
use serde_json::{Map, Value};

use super::{
    MAGIC,
    transcode::put_members,
    wire::{put_bytes, put_message, put_number, put_tag_and_length},
};
use crate::{
    resources::{PARTIAL_OBJECT_METADATA, PARTIAL_OBJECT_METADATA_LIST},
    schema::{self, Type},
};

const OBJECT_META: &str = "io.k8s.apimachinery.pkg.apis.meta.v1.ObjectMeta";
/// The envelope's trailer: empty `contentEncoding` and `contentType` fields.
const ENVELOPE_SUFFIX: &[u8] = b"\x1a\0\x22\0";

/// An encoded object in its envelope. Clones share the bytes, which have no spare capacity because
/// caches retain them.
#[derive(Clone, Debug)]
pub struct Enveloped {
    bytes: Bytes,
    message_length: usize,
}

impl Enveloped {
    /// Wraps a message in an envelope.
    #[must_use]
    pub fn new(api_version: &str, kind: &str, message: &[u8]) -> Self {
        let bytes = [&envelope_prefix(api_version, kind, message.len()), message, ENVELOPE_SUFFIX]
            .concat()
            .into();
        Self { bytes, message_length: message.len() }
    }

    /// The object with its envelope, as used in GET responses and watch events.
    #[must_use]
    pub fn bytes(&self) -> Bytes {
        self.bytes.clone()
    }

    /// The message without the envelope, as used for list items.
    #[must_use]
    pub fn message(&self) -> Bytes {
        let end = self.bytes.len() - ENVELOPE_SUFFIX.len();
        self.bytes.slice(end - self.message_length..end)
    }
}

/// The envelope's prefix for a message of `length` bytes.
fn envelope_prefix(api_version: &str, kind: &str, length: usize) -> Vec<u8> {
    let mut bytes = Vec::with_capacity(api_version.len() + kind.len() + 24);
    bytes.extend_from_slice(MAGIC);
    put_message(&mut bytes, 1, |bytes| {
        put_bytes(bytes, 1, api_version.as_bytes());
        put_bytes(bytes, 2, kind.as_bytes());
    });
    put_tag_and_length(&mut bytes, 2, length);
    bytes
}

/// Encodes an object from its JSON. Returns `None` if `json` is not a valid JSON object.
#[must_use]
pub fn object(
    api_version: &str,
    kind: &str,
    type_: &'static Type,
    json: &[u8],
) -> Option<Enveloped> {
    Some(Enveloped::new(api_version, kind, &message(type_, json)?))
}

fn message(type_: &'static Type, json: &[u8]) -> Option<Vec<u8>> {
    let mut bytes = Vec::with_capacity(json.len());
    put_members(&mut bytes, type_, str::from_utf8(json).ok()?).ok().map(|()| bytes)
}

/// Encodes a `PartialObjectMetadata` message from JSON metadata. Returns `None` if the input is not
/// a valid JSON object.
#[must_use]
pub fn partial_message(metadata: &[u8]) -> Option<Bytes> {
    let metadata = message(schema::find(OBJECT_META)?, metadata)?;
    let mut prefix = Vec::new();
    put_tag_and_length(&mut prefix, 1, metadata.len());
    Some([prefix, metadata].concat().into())
}

/// Encodes an object or list with its envelope, according to its `kind`. Returns `None` for a kind
/// without a protobuf encoding, such as `Table`.
#[must_use]
pub fn encode_any(object: &Value) -> Option<Bytes> {
    let text = |name: &str| object.get(name).and_then(Value::as_str).unwrap_or_default();
    let version = text("apiVersion");
    let kind = text("kind");
    let encode_message =
        |type_, object: &Value| message(type_, &serde_json::to_vec(object).ok()?).map(Bytes::from);
    let partial = |object: &Value| partial_message(&serde_json::to_vec(&object["metadata"]).ok()?);
    let items = object["items"].as_array().into_iter().flatten();
    let messages: Option<Vec<Bytes>> = match (kind, super::find_type(version, kind)) {
        (PARTIAL_OBJECT_METADATA, _) => {
            return Some(Enveloped::new(version, kind, &partial(object)?).bytes());
        }
        (PARTIAL_OBJECT_METADATA_LIST, _) => items.map(partial).collect(),
        (_, Some(type_)) => {
            return Some(Enveloped::new(version, kind, &encode_message(type_, object)?).bytes());
        }
        // List kinds are not in the schema table.
        (_, None) => {
            let type_ = super::find_type(version, kind.strip_suffix("List")?)?;
            items.map(|item| encode_message(type_, item)).collect()
        }
    };
    Some(list(version, kind, object["metadata"].as_object()?, messages?).concat().into())
}

/// Encodes a list as chunks that share the items' bytes. The first chunk holds the envelope prefix
/// and the list metadata.
#[must_use]
pub fn list(
    api_version: &str,
    kind: &str,
    metadata: &Map<String, Value>,
    items: Vec<Bytes>,
) -> Vec<Bytes> {
    // The tag and length prefixes of all items share one allocation.
    let mut prefixes = Vec::new();
    let mut ends = Vec::with_capacity(items.len());
    for item in &items {
        put_tag_and_length(&mut prefixes, 2, item.len());
        ends.push(prefixes.len());
    }
    let encoded_metadata = list_metadata(metadata);
    let length =
        encoded_metadata.len() + prefixes.len() + items.iter().map(Bytes::len).sum::<usize>();
    let mut chunks = Vec::with_capacity(2 * items.len() + 2);
    chunks.push([envelope_prefix(api_version, kind, length), encoded_metadata].concat().into());
    let prefixes = Bytes::from(prefixes);
    let mut start = 0;
    for (item, end) in items.into_iter().zip(ends) {
        chunks.extend([prefixes.slice(start..end), item]);
        start = end;
    }
    chunks.push(Bytes::from_static(ENVELOPE_SUFFIX));
    chunks
}

fn list_metadata(metadata: &Map<String, Value>) -> Vec<u8> {
    let mut bytes = Vec::new();
    put_message(&mut bytes, 1, |bytes| {
        for (name, number) in [("resourceVersion", 2), ("continue", 3)] {
            if let Some(text) = metadata.get(name).and_then(Value::as_str) {
                put_bytes(bytes, number, text.as_bytes());
            }
        }
        if let Some(count) = metadata.get("remainingItemCount").and_then(Value::as_i64) {
            put_number(bytes, 4, count);
        }
    });
    bytes
}

/// Appends a watch frame: a length prefix, then the event with the enveloped object.
pub fn put_watch_frame(bytes: &mut Vec<u8>, event_type: &str, object: &[u8]) {
    bytes.extend_from_slice(&[0; 4]);
    let start = bytes.len();
    put_bytes(bytes, 1, event_type.as_bytes());
    put_message(bytes, 2, |bytes| put_bytes(bytes, 1, object));
    let length = u32::try_from(bytes.len() - start).unwrap_or(u32::MAX);
    bytes[start - 4..start].copy_from_slice(&length.to_be_bytes());
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::collections::BTreeMap;

    use base64::{Engine, engine::general_purpose::STANDARD};
    use jiff::Timestamp;
    use proptest::prelude::*;
    use serde_json::json;

    use super::*;
    use crate::{
        protobuf::{decode, unions::Union},
        schema::{Field, Scalar, Shape},
    };

    /// Generates canonical JSON values of a shape, nested at most `depth` levels.
    fn any_of(field: &'static Field, shape: &'static Shape, depth: usize) -> BoxedStrategy<Value> {
        match shape {
            Shape::Object(name) => any_object(schema::find(name).unwrap(), depth),
            Shape::List(item) => proptest::collection::vec(any_of(field, item, depth), 1..3)
                .prop_map(Value::from)
                .boxed(),
            Shape::Map(item) => {
                proptest::collection::btree_map("[a-z]{1,3}", any_of(field, item, depth), 1..3)
                    .prop_map(|map| json!(map))
                    .boxed()
            }
            // For union types, generate the schema alternative.
            Shape::Any if Union::from_type_name(field.opaque_type).is_some() => {
                Just(json!({"type": "string"})).boxed()
            }
            Shape::Any => {
                prop_oneof![Just(json!({"a": [1, "x"]})), Just(json!({"b": true}))].boxed()
            }
            Shape::Scalar(scalar) => match scalar {
                Scalar::String => "[a-zäß]{1,5}".prop_map(Value::from).boxed(),
                Scalar::Bytes => proptest::collection::vec(any::<u8>(), 1..5)
                    .prop_map(|raw| json!(STANDARD.encode(raw)))
                    .boxed(),
                Scalar::Time => prop_oneof![Just(0), 1..4_000_000_000_i64]
                    .prop_map(|s| json!(Timestamp::from_second(s).unwrap().to_string()))
                    .boxed(),
                Scalar::MicroTime => (1..4_000_000_000_000_000_i64)
                    .prop_map(|us| {
                        json!(
                            Timestamp::from_microsecond(us)
                                .unwrap()
                                .strftime("%Y-%m-%dT%H:%M:%S.%6fZ")
                                .to_string()
                        )
                    })
                    .boxed(),
                Scalar::Int32 => {
                    any::<i32>().prop_filter("not zero", |n| *n != 0).prop_map(Value::from).boxed()
                }
                Scalar::Int64 => {
                    any::<i64>().prop_filter("not zero", |n| *n != 0).prop_map(Value::from).boxed()
                }
                Scalar::Double => (1..1000_i32).prop_map(|n| json!(f64::from(n) + 0.5)).boxed(),
                Scalar::Boolean => Just(json!(true)).boxed(),
                Scalar::IntOrString => prop_oneof![
                    any::<i32>().prop_map(Value::from),
                    "[a-z%]{1,4}".prop_map(Value::from)
                ]
                .boxed(),
                Scalar::Quantity => (1..1000_u32).prop_map(|n| json!(format!("{n}m"))).boxed(),
            },
        }
    }

    fn any_object(type_: &'static Type, depth: usize) -> BoxedStrategy<Value> {
        if depth == 0 {
            return Just(json!({})).boxed();
        }
        // Only fields with a protobuf number are encoded. Kind and version are in the envelope.
        let fields: Vec<&'static Field> =
            type_.fields.iter().filter(|field| !field.protobuf_numbers.is_empty()).collect();
        let chosen = proptest::sample::subsequence(fields.clone(), 0..=fields.len().min(4));
        let members = chosen.prop_flat_map(move |fields| {
            fields
                .into_iter()
                .map(|field| (Just(field.name.to_owned()), any_of(field, &field.shape, depth - 1)))
                .collect::<Vec<_>>()
        });
        members.prop_map(|members| json!(members.into_iter().collect::<BTreeMap<_, _>>())).boxed()
    }

    fn resources() -> Vec<&'static crate::registry::Resource> {
        crate::registry::all().iter().filter(|resource| resource.is_stored()).collect()
    }

    proptest! {
        #![proptest_config(ProptestConfig::with_cases(400))]
        #[test]
        fn objects_round_trip_through_protobuf(
            (index, object) in (0..resources().len()).prop_flat_map(|index| (Just(index), any_object(resources()[index].type_().unwrap(), 6)))
        ) {
            let resource = resources()[index];
            let mut object = object;
            object["kind"] = json!(resource.key.kind);
            object["apiVersion"] = json!(resource.key.api_version());
            let read = decode(&encode_any(&object).unwrap()).unwrap();
            prop_assert_eq!(read, object);
        }
    }

    #[test]
    fn list_chunks_concatenate_to_an_enveloped_list() {
        let metadata = json!({"resourceVersion": "9", "continue": "t", "remainingItemCount": 3});
        let chunks = list(
            "v1",
            "KList",
            metadata.as_object().unwrap(),
            [&b"one"[..], b"other"].map(Bytes::from_static).into(),
        );
        let message = b"\x0a\x08\x12\x019\x1a\x01t\x20\x03\x12\x03one\x12\x05other";
        assert_eq!(
            chunks.concat(),
            [&b"k8s\0\x0a\x0b\x0a\x02v1\x12\x05KList\x12\x16"[..], message, b"\x1a\0\x22\0"]
                .concat()
        );
    }

    #[test]
    fn enveloped_object_exposes_its_inner_message() {
        let type_ = crate::registry::find("", "v1", "configmaps").unwrap().type_().unwrap();
        let object = object(
            "v1",
            "ConfigMap",
            type_,
            br#"{"kind":"ConfigMap","metadata":{"name":"x"},"unknown":[1]}"#,
        )
        .unwrap();
        assert_eq!(object.message(), &b"\x0a\x03\x0a\x01x"[..]);
        assert_eq!(
            decode(&object.bytes()).unwrap(),
            json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "x"}})
        );
        assert_eq!(partial_message(br#"{"name":"x"}"#).unwrap(), object.message());
    }

    #[test]
    fn watch_frame_is_length_prefixed() {
        let mut bytes = b"before".to_vec();
        put_watch_frame(&mut bytes, "ADDED", b"object");
        let frame = bytes.strip_prefix(b"before").unwrap();
        assert_eq!(&frame[..4], [0, 0, 0, u8::try_from(frame.len() - 4).unwrap()]);
        assert_eq!(&frame[4..], b"\x0a\x05ADDED\x12\x08\x0a\x06object");
    }
}
