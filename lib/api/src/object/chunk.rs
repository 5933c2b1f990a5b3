//! The chunks of a list response. They refer to cached objects, so a list takes little memory until
//! it is sent.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::{Map, Value};

use super::{
    Encoded, SectionName,
    encoded::Json,
    sections::{Portion, Sections},
};

/// Chunks up to this size are identified by content, larger ones by address.
const SHORT_BYTES_MAX: usize = 32;

#[derive(Clone, Debug)]
pub struct Chunk(Source);

#[derive(Clone, Debug)]
enum Source {
    Bytes(Bytes),
    /// With the resource version.
    Split(Arc<Sections>, i64, Portion),
}

/// See [`Chunk::identity`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct ChunkIdentity<'a>(IdentityKey<'a>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
enum IdentityKey<'a> {
    Content(&'a [u8]),
    Allocation { address: usize, len: usize, resource_version: i64 },
}

impl From<Bytes> for Chunk {
    fn from(bytes: Bytes) -> Self {
        Self(Source::Bytes(bytes))
    }
}

impl Chunk {
    pub(crate) fn text(text: &'static str) -> Self {
        Bytes::from_static(text.as_bytes()).into()
    }

    /// An object's JSON from `start`, which is before the metadata.
    pub(crate) fn object(object: &Encoded, start: u32) -> Self {
        match &object.json {
            Json::Contiguous(line) => line.slice(start as usize..object.len()).into(),
            Json::Split(sections) => Self(Source::Split(
                Arc::clone(sections),
                object.resource_version(),
                Portion::From(start),
            )),
        }
    }

    pub(crate) fn metadata(object: &Encoded) -> Self {
        match &object.json {
            Json::Contiguous(_) => object.metadata().into(),
            Json::Split(sections) => Self(Source::Split(
                Arc::clone(sections),
                object.resource_version(),
                Portion::Metadata,
            )),
        }
    }

    /// Size in bytes.
    #[must_use]
    pub fn size(&self) -> usize {
        match &self.0 {
            Source::Bytes(bytes) => bytes.len(),
            Source::Split(sections, version, portion) => {
                sections.size(*portion) + itoa::Buffer::new().format(*version).len()
            }
        }
    }

    /// Equal only for chunks with equal bytes, provided that both are still allocated.
    #[must_use]
    pub fn identity(&self) -> ChunkIdentity<'_> {
        ChunkIdentity(match &self.0 {
            Source::Bytes(bytes) if bytes.len() <= SHORT_BYTES_MAX => IdentityKey::Content(bytes),
            Source::Bytes(bytes) => IdentityKey::Allocation {
                address: bytes.as_ptr().addr(),
                len: bytes.len(),
                resource_version: 0,
            },
            Source::Split(sections, version, _) => IdentityKey::Allocation {
                address: Arc::as_ptr(sections).addr(),
                len: self.size(),
                resource_version: *version,
            },
        })
    }

    /// The bytes of consecutive chunks. A single chunk of contiguous bytes is not copied.
    #[must_use]
    pub fn join(chunks: &[Self]) -> Bytes {
        if let [Self(Source::Bytes(bytes))] = chunks {
            return bytes.clone();
        }
        let mut joined = Vec::with_capacity(chunks.iter().map(Self::size).sum());
        for chunk in chunks {
            match &chunk.0 {
                Source::Bytes(bytes) => joined.extend_from_slice(bytes),
                Source::Split(sections, version, portion) => {
                    sections.write(&mut joined, *version, *portion, &SectionName::ALL);
                }
            }
        }
        joined.into()
    }
}

/// Returns a LIST response body as chunks that share the cached bytes.
///
/// `continue_` and `remaining` go into the list metadata if they are set. `with_kind` keeps kind
/// and apiVersion in each item, as custom resources require.
pub fn list_chunks<'a>(
    api_version: &str,
    list_kind: &str,
    with_kind: bool,
    resource_version: i64,
    continue_: Option<&str>,
    remaining: Option<i64>,
    items: impl Iterator<Item = &'a Encoded>,
) -> impl Iterator<Item = Chunk> {
    let mut metadata = Map::new();
    metadata.insert("resourceVersion".into(), resource_version.to_string().into());
    if let Some(token) = continue_ {
        metadata.insert("continue".into(), token.into());
    }
    if let Some(count) = remaining {
        metadata.insert("remainingItemCount".into(), count.into());
    }
    let head = format!(
        "{{\"kind\":{},\"apiVersion\":{},\"metadata\":{},\"items\":[",
        Value::from(list_kind),
        Value::from(api_version),
        Value::Object(metadata)
    );
    let items = items.enumerate().flat_map(move |(index, item)| {
        [
            Chunk::text(if index == 0 { "{" } else { ",{" }),
            Chunk::object(item, if with_kind { 1 } else { item.metadata }),
        ]
    });
    std::iter::once(Chunk::from(Bytes::from(head))).chain(items).chain([Chunk::text("]}\n")])
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::object::Templates;

    fn contiguous_and_split() -> [Encoded; 2] {
        let metadata = json!({"name": "web", "managedFields": [{"time": "now"}]});
        let pod = json!({
            "kind": "Pod",
            "apiVersion": "v1",
            "metadata": metadata,
            "spec": {"nodeName": "a"},
        });
        let contiguous = Encoded::from_value(&pod, 12).unwrap();
        let split = contiguous.split(&mut Templates::default(), None).unwrap();
        [contiguous, split]
    }

    #[test]
    fn chunks_of_a_split_object_equal_those_of_the_whole() {
        let [contiguous, split] = contiguous_and_split().map(|pod| {
            let chunks =
                [Chunk::object(&pod, 0), Chunk::object(&pod, pod.metadata), Chunk::metadata(&pod)];
            chunks.map(|chunk| (chunk.size(), Chunk::join(&[chunk])))
        });
        assert_eq!(split, contiguous);
    }

    #[test]
    fn list_chunks_form_a_valid_json_list() {
        let pods = contiguous_and_split();
        for count in 0..=2 {
            let body = list_chunks(
                "v1",
                "PodList",
                count == 1,
                9,
                Some("token"),
                Some(4),
                pods[..count].iter(),
            );
            let list: Value =
                serde_json::from_slice(&Chunk::join(&body.collect::<Vec<_>>())).unwrap();
            assert_eq!(list["items"].as_array().unwrap().len(), count);
            assert!(
                list["items"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .all(|item| item.get("kind").is_some() == (count == 1))
            );
            assert_eq!(
                list["metadata"],
                json!({"resourceVersion": "9", "continue": "token", "remainingItemCount": 4})
            );
        }
    }
}
