//! The canonical encoding of objects, and the splice that turns stored bytes into served bytes
//! without parsing them.

use std::sync::Arc;

use arrayvec::ArrayVec;
use bytes::Bytes;
use serde::{Serialize, de::IgnoredAny};
use serde_json::{Map, Serializer, Value};
use thiserror::Error;

use super::{
    Chunk, Parts, Section, SectionName, Templates,
    depth::DepthTracker,
    meta,
    sections::{Portion, Sections},
    split::split,
};
use crate::status::Status;

const KIND: &[u8] = b"{\"kind\":\"";
const API_VERSION: &[u8] = b",\"apiVersion\":\"";
const METADATA: &[u8] = b",\"metadata\":{";
const VERSION: &[u8] = b"\"resourceVersion\":\"";
/// Initial buffer capacity, which is enough for most objects.
const INITIAL_CAPACITY: usize = 4096;

/// An error from decoding stored bytes.
#[derive(Debug, Error)]
pub enum ObjectError {
    /// The bytes are not a JSON object with metadata.
    #[error("not an object: {0}")]
    Malformed(String),
    /// The object is too large for 32-bit offsets, which is far above any request size limit.
    #[error("object of {0} bytes is too large")]
    TooLarge(usize),
}

/// An object at one resource version, encoded as clients receive it.
///
/// Clones share the bytes. Two stored offsets allow slicing out a list item (without kind and
/// apiVersion) and changing the resource version with a single copy.
#[derive(Clone, Debug)]
pub struct Encoded {
    pub(super) json: Json,
    /// Offset of `"metadata"`.
    pub(super) metadata: u32,
    /// Offset of the resource version, which is `digits` bytes long.
    version: u32,
    digits: u8,
    resource_version: i64,
}

#[derive(Clone, Debug)]
pub(super) enum Json {
    /// With a trailing newline for terminal output.
    Contiguous(Bytes),
    Split(Arc<Sections>),
}

/// Encodes an object for storage: kind, apiVersion and metadata first, and no resource version.
#[must_use]
pub fn stored_bytes(object: &Value) -> Bytes {
    write_object(object, &[], &mut DepthTracker::default())
}

/// Like `stored_bytes`, but enforces the depth limit. Use it before a write.
///
/// # Errors
/// 400 if the object is too deeply nested to be decoded, which would make it impossible to update
/// or delete.
pub fn checked_stored_bytes(object: &Value) -> Result<Bytes, Status> {
    checked_stored_bytes_with(object, &[])
}

/// Like [`checked_stored_bytes`]. `encoded` has the JSON that replaces the values of some top-level
/// or metadata fields, by name.
pub fn checked_stored_bytes_with(
    object: &Value,
    encoded: &[(&str, &[u8])],
) -> Result<Bytes, Status> {
    let mut depth = DepthTracker::default();
    let bytes = write_object(object, encoded, &mut depth);
    depth.check().map(|()| bytes)
}

fn write_object(object: &Value, encoded: &[(&str, &[u8])], depth: &mut DepthTracker) -> Bytes {
    let empty = Map::new();
    let object = object.as_object().unwrap_or(&empty);
    let mut bytes = Vec::with_capacity(INITIAL_CAPACITY);
    bytes.extend_from_slice(b"{\"kind\":");
    write(&mut bytes, object.get("kind").unwrap_or(&Value::String(String::new())), depth);
    bytes.extend_from_slice(b",\"apiVersion\":");
    write(&mut bytes, object.get("apiVersion").unwrap_or(&Value::String(String::new())), depth);
    bytes.extend_from_slice(METADATA);
    let metadata = object.get("metadata").and_then(Value::as_object).unwrap_or(&empty);
    let mut first = true;
    for (name, value) in metadata.iter().filter(|(name, _)| *name != "resourceVersion") {
        if !first {
            bytes.push(b',');
        }
        first = false;
        write_member(&mut bytes, name, value, encoded, depth);
    }
    bytes.push(b'}');
    for (name, value) in object {
        if !matches!(name.as_str(), "kind" | "apiVersion" | "metadata") {
            bytes.push(b',');
            write_member(&mut bytes, name, value, encoded, depth);
        }
    }
    bytes.push(b'}');
    bytes.into()
}

fn write_member(
    bytes: &mut Vec<u8>,
    name: &str,
    value: &Value,
    encoded: &[(&str, &[u8])],
    depth: &mut DepthTracker,
) {
    // Infallible: a `Value` has only string keys and finite numbers, and writes to a `Vec` always
    // succeed.
    let _ = serde_json::to_writer(&mut *bytes, name);
    bytes.push(b':');
    match encoded.iter().find(|(field, _)| *field == name) {
        Some((_, json)) => bytes.extend_from_slice(json),
        None => write(bytes, value, depth),
    }
}

fn write(bytes: &mut Vec<u8>, value: &Value, depth: &mut DepthTracker) {
    let _ = value.serialize(&mut Serializer::with_formatter(bytes, depth));
}

/// Offset of `,"metadata":{`, or `None` if the layout is not canonical.
fn metadata_offset(stored: &[u8]) -> Option<usize> {
    let after_kind = skip_string(stored, 0, KIND)?;
    let after_version = skip_string(stored, after_kind, API_VERSION)?;
    stored.get(after_version..)?.starts_with(METADATA).then_some(after_version)
}

/// Whether the leading string fields of the metadata at `offset` include `resourceVersion`. The
/// server never stores it, but an object repaired manually in the store may have been copied from
/// an API response.
fn has_resource_version(stored: &[u8], mut offset: usize) -> bool {
    while !stored.get(offset..).is_some_and(|rest| rest.starts_with(VERSION)) {
        let value =
            skip_string(stored, offset, b"\"").and_then(|end| skip_string(stored, end, b":\""));
        match value.filter(|end| stored.get(*end) == Some(&b',')) {
            Some(end) => offset = end + 1,
            None => return false,
        }
    }
    true
}

/// Whether the bytes have the canonical prefix with the given API group and version.
#[must_use]
pub fn has_api_version(stored: &[u8], group: &str, version: &str) -> bool {
    let api_version =
        skip_string(stored, 0, KIND).and_then(|end| stored.get(end..)?.strip_prefix(API_VERSION));
    let after_group = if group.is_empty() {
        api_version
    } else {
        api_version
            .and_then(|api_version| api_version.strip_prefix(group.as_bytes())?.strip_prefix(b"/"))
    };
    after_group
        .and_then(|after_group| after_group.strip_prefix(version.as_bytes()))
        .is_some_and(|rest| rest.starts_with(b"\""))
}

/// Skips `prefix`, a string without escapes and its closing quote. Returns the offset after them.
fn skip_string(bytes: &[u8], offset: usize, prefix: &[u8]) -> Option<usize> {
    let rest = bytes.get(offset..)?.strip_prefix(prefix)?;
    let end = rest.iter().position(|byte| matches!(byte, b'"' | b'\\'))?;
    (rest[end] == b'"').then_some(offset + prefix.len() + end + 1)
}

impl Encoded {
    /// Encodes an object that was just written at this revision.
    ///
    /// # Errors
    /// See [`Encoded::from_stored`]; cannot happen to an object within the limits on requests.
    pub fn from_value(object: &Value, resource_version: i64) -> Result<Self, ObjectError> {
        Self::from_stored(&stored_bytes(object), resource_version)
    }

    /// Splices the revision into stored bytes. Non-canonical bytes are decoded and re-encoded
    /// first.
    pub fn from_stored(stored: &[u8], resource_version: i64) -> Result<Self, ObjectError> {
        if u32::try_from(stored.len()).is_err() {
            return Err(ObjectError::TooLarge(stored.len()));
        }
        let canonical = metadata_offset(stored)
            .filter(|offset| !has_resource_version(stored, offset + METADATA.len()));
        if let Some(offset) = canonical {
            return Ok(Self::splice(stored, offset, resource_version));
        }
        let object: Value = serde_json::from_slice(stored)
            .map_err(|error| ObjectError::Malformed(error.to_string()))?;
        if !object.is_object() {
            return Err(ObjectError::Malformed("expected a JSON object".into()));
        }
        let plain = |name: &str| {
            object.get(name).is_none_or(|value| value.as_str().is_some_and(needs_no_escapes))
        };
        if !plain("kind") || !plain("apiVersion") {
            return Err(ObjectError::Malformed("kind or apiVersion is not a valid name".into()));
        }
        let stored = stored_bytes(&object);
        let offset = metadata_offset(&stored)
            .ok_or_else(|| ObjectError::Malformed("metadata is missing".into()))?;
        Ok(Self::splice(&stored, offset, resource_version))
    }

    /// `offset` is where `,"metadata":{` begins; the length was checked to fit 32 bits.
    fn splice(stored: &[u8], offset: usize, resource_version: i64) -> Self {
        let text = resource_version.to_string();
        let cut = offset + METADATA.len();
        let mut bytes = Vec::with_capacity(stored.len() + VERSION.len() + text.len() + 3);
        bytes.extend_from_slice(&stored[..cut]);
        bytes.extend_from_slice(VERSION);
        let version = bytes.len();
        bytes.extend_from_slice(text.as_bytes());
        bytes.push(b'"');
        if stored.get(cut) != Some(&b'}') {
            bytes.push(b',');
        }
        bytes.extend_from_slice(&stored[cut..]);
        bytes.push(b'\n');
        Self {
            json: Json::Contiguous(bytes.into()),
            metadata: offset as u32 + 1,
            version: version as u32,
            digits: text.len() as u8,
            resource_version,
        }
    }

    /// The same object in shared sections, which is how the watch cache holds pods and Events.
    /// `previous` is its last version. `None` if the JSON is invalid or not as the server writes
    /// it.
    pub fn split(&self, templates: &mut Templates, previous: Option<&Self>) -> Option<Self> {
        let version = self.version as usize..self.version as usize + usize::from(self.digits);
        let sections = split(&self.bytes(), version, templates, previous.and_then(Self::sections))?;
        Some(Self { json: Json::Split(Arc::new(sections)), ..*self })
    }

    fn sections(&self) -> Option<&Sections> {
        if let Json::Split(sections) = &self.json { Some(sections) } else { None }
    }

    /// `None` if the object lacks the section or is not [split](Self::split).
    #[must_use]
    pub fn section(&self, name: SectionName) -> Option<&Section> {
        self.sections()?.named[name as usize].as_ref()
    }

    /// Whether a section is known to be equal in both objects.
    #[must_use]
    pub fn shares(&self, other: &Self, name: SectionName) -> bool {
        self.section(name).is_some_and(|section| other.section(name) == Some(section))
    }

    /// Like [`Self::line`], but the other sections of a split object are empty (`{}` or `[]`),
    /// which saves parsing them.
    #[must_use]
    pub fn json_of(&self, included: &[SectionName]) -> Bytes {
        match &self.json {
            Json::Contiguous(line) => line.clone(),
            Json::Split(sections) => {
                let mut line = Vec::with_capacity(self.len() + 1);
                sections.write(&mut line, self.resource_version, Portion::From(0), included);
                line.push(b'\n');
                line.into()
            }
        }
    }

    /// Appends [`Self::bytes`] without allocating them.
    pub fn write_to(&self, out: &mut Vec<u8>) {
        match &self.json {
            Json::Contiguous(line) => out.extend_from_slice(&line[..self.len()]),
            Json::Split(sections) => {
                sections.write(out, self.resource_version, Portion::From(0), &SectionName::ALL);
            }
        }
    }

    /// The object with a trailing newline, as GET returns it.
    #[must_use]
    pub fn line(&self) -> Bytes {
        self.json_of(&SectionName::ALL)
    }

    /// The object without the trailing newline, as embedded in a watch event.
    #[must_use]
    pub fn bytes(&self) -> Bytes {
        let mut bytes = self.line();
        bytes.truncate(self.len());
        bytes
    }

    /// The stored form, without the resource version.
    #[must_use]
    pub fn stored(&self) -> Bytes {
        self.split_around_version(&self.line()).concat().into()
    }

    fn split_around_version<'a>(&self, line: &'a [u8]) -> [&'a [u8]; 2] {
        let end = self.version as usize + usize::from(self.digits) + 1;
        let after = &line[end..self.len()];
        [&line[..self.version as usize - VERSION.len()], after.strip_prefix(b",").unwrap_or(after)]
    }

    /// Returns a copy with another resource version, as needed for a deletion.
    #[must_use]
    pub fn with_resource_version(&self, resource_version: i64) -> Self {
        let start = self.version as usize;
        let text = resource_version.to_string();
        let end = start + usize::from(self.digits);
        let json = match &self.json {
            Json::Contiguous(line) => {
                Json::Contiguous([&line[..start], text.as_bytes(), &line[end..]].concat().into())
            }
            Json::Split(_) => self.json.clone(),
        };
        Self { json, digits: text.len() as u8, resource_version, ..*self }
    }

    /// The store revision at which this object was written.
    #[must_use]
    pub fn resource_version(&self) -> i64 {
        self.resource_version
    }

    /// Decodes the whole object, resource version included.
    #[must_use]
    pub fn value(&self) -> Value {
        // The bytes were valid when they were stored, so null indicates corruption.
        str::from_utf8(&self.line())
            .ok()
            .and_then(|text| serde_json::from_str(text).ok())
            .unwrap_or(Value::Null)
    }

    /// Decodes only the selected fields. Returns null on failure.
    #[must_use]
    pub fn parts(&self, parts: Parts<'_>) -> Value {
        let included: ArrayVec<SectionName, 4> =
            SectionName::ALL.into_iter().filter(|name| parts.reads(*name)).collect();
        parts.decode(&self.json_of(&included)).unwrap_or(Value::Null)
    }

    /// Decodes everything except `managedFields`, whose many small maps are expensive to allocate.
    /// For read-only callers.
    #[must_use]
    pub fn value_without_owners(&self) -> Value {
        self.parts(Parts::AllBut("metadata.managedFields"))
    }

    /// The raw JSON of `metadata`.
    #[must_use]
    pub fn metadata(&self) -> Bytes {
        let Json::Contiguous(line) = &self.json else {
            return Chunk::join(&[Chunk::metadata(self)]);
        };
        // Exclude the leading comma and the opening brace of `METADATA`.
        let start = self.metadata as usize + METADATA.len() - 2;
        let mut values =
            serde_json::Deserializer::from_slice(&line[start..]).into_iter::<IgnoredAny>();
        match values.next() {
            Some(Ok(_)) => line.slice(start..start + values.byte_offset()),
            _ => Bytes::from_static(b"{}"),
        }
    }

    /// Whether `stored` equals this object's stored form.
    #[must_use]
    pub fn is_stored_as(&self, stored: &[u8]) -> bool {
        let line = self.line();
        let [before, after] = self.split_around_version(&line);
        stored.strip_prefix(before) == Some(after)
    }

    /// `GROUP/VERSION`, without decoding anything.
    #[must_use]
    pub fn api_version(&self) -> &str {
        // `apiVersion` is the last string before the metadata.
        let start: &[u8] = match &self.json {
            Json::Contiguous(line) => line,
            Json::Split(sections) => &sections.root.template.text,
        };
        let head = start.get(..self.metadata as usize).unwrap_or_default();
        let text = head.rsplit(|byte| *byte == b'"').nth(1).unwrap_or_default();
        std::str::from_utf8(text).unwrap_or_default()
    }

    /// Decodes only the UID. Empty if the object has none.
    #[must_use]
    pub fn uid(&self) -> String {
        meta::uid(&self.parts(Parts::Only(&[&["metadata.uid"]]))).to_owned()
    }

    /// Size in bytes, excluding the trailing newline.
    #[must_use]
    pub fn len(&self) -> usize {
        match &self.json {
            Json::Contiguous(line) => line.len().saturating_sub(1),
            Json::Split(sections) => sections.len + usize::from(self.digits),
        }
    }

    /// Never true; an object has at least its metadata.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

/// Whether text needs no escapes in JSON.
fn needs_no_escapes(text: &str) -> bool {
    text.bytes().all(|byte| byte >= b' ' && byte != b'"' && byte != b'\\')
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::object::text;
    use serde_json::json;

    fn pod() -> Value {
        json!({"spec": {"nodeName": "a"}, "kind": "Pod", "apiVersion": "v1", "data": 1,
               "metadata": {"name": "web", "resourceVersion": "7", "labels": {"app": "web"}}})
    }

    #[test]
    fn stored_bytes_carry_no_resource_version() {
        let text = String::from_utf8(stored_bytes(&pod()).to_vec()).unwrap();
        assert!(text.starts_with(r#"{"kind":"Pod","apiVersion":"v1","metadata":{"#), "{text}");
        assert!(!text.contains("resourceVersion"));
    }

    #[test]
    fn spliced_bytes_match_parsed_object() {
        for object in [
            pod(),
            json!({"kind": "A", "apiVersion": "b/v1"}),
            json!({"kind": "A", "metadata": {}}),
        ] {
            let encoded = Encoded::from_value(&object, 12).unwrap();
            let mut expected: Value = serde_json::from_slice(&stored_bytes(&object)).unwrap();
            assert_eq!(encoded.stored(), stored_bytes(&object));
            assert_eq!(encoded.api_version(), text(&object, "/apiVersion"));
            expected["metadata"]["resourceVersion"] = "12".into();
            assert_eq!(encoded.value(), expected);
            let reloaded = Encoded::from_stored(&encoded.stored(), 1234).unwrap();
            expected["metadata"]["resourceVersion"] = "1234".into();
            assert_eq!(reloaded.value(), expected);
            let deleted = encoded.with_resource_version(1234);
            assert_eq!(deleted.line(), reloaded.line());
            assert!(
                deleted.is_stored_as(&encoded.stored()) && !deleted.is_stored_as(&encoded.bytes())
            );
            assert_eq!(
                serde_json::from_slice::<Value>(&reloaded.metadata()).unwrap(),
                expected["metadata"]
            );
            let item: Value = serde_json::from_slice(&Chunk::join(&[
                Chunk::text("{"),
                Chunk::object(&reloaded, reloaded.metadata),
            ]))
            .unwrap();
            expected
                .as_object_mut()
                .unwrap()
                .retain(|name, _| name != "kind" && name != "apiVersion");
            assert_eq!(item, expected);
        }
    }

    #[test]
    fn non_canonical_layouts_are_reencoded() {
        let stored = br#"{"metadata":{"name":"x"},"apiVersion":"v1","kind":"Pod"}"#;
        let encoded = Encoded::from_stored(stored, 3).unwrap();
        assert_eq!(encoded.value()["metadata"], json!({"name": "x", "resourceVersion": "3"}));
        for metadata in [
            r#""resourceVersion":"1","name":"x""#,
            r#""name":"x","uid":"u","resourceVersion":"1","labels":{}"#,
        ] {
            let stored = format!(r#"{{"kind":"Pod","apiVersion":"v1","metadata":{{{metadata}}}}}"#);
            let encoded = Encoded::from_stored(stored.as_bytes(), 3).unwrap();
            assert_eq!(encoded.value()["metadata"]["resourceVersion"], "3");
            assert!(
                !String::from_utf8(encoded.stored().to_vec()).unwrap().contains("resourceVersion")
            );
        }
        assert!(Encoded::from_stored(b"[]", 1).is_err());
        assert!(Encoded::from_stored(b"k8s\0", 1).is_err());
    }
}
