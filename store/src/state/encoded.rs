//! Encodes range responses in wire format while the keys are read, so that no key or value is
//! copied twice.

use bytes::BufMut;
use kontiki_proto::etcdserverpb as pb;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

use super::keys::Version;
use crate::buffer_pool;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{
    FIRST_CHUNK_BYTES as FIRST_BYTES, ResponseEncoder as Answer, encode_header as head,
};

/// Capacity of the first chunk. A long response is a list of chunks, so that growing it never
/// copies.
pub const FIRST_CHUNK_BYTES: usize = 1024;
/// Protobuf field numbers of `RangeResponse`.
const HEADER: u32 = 1;
const KVS: u32 = 2;
const MORE: u32 = 3;
const COUNT: u32 = 4;

/// Encodes the header of a `RangeResponse` after `prefix_bytes` reserved bytes.
#[must_use]
pub fn encode_header(prefix_bytes: usize, header: &pb::ResponseHeader) -> Vec<u8> {
    let mut first = Vec::with_capacity(FIRST_CHUNK_BYTES);
    first.put_bytes(0, prefix_bytes);
    prost::encoding::message::encode(HEADER, header, &mut first);
    first
}

/// Incremental encoder of a `RangeResponse`.
pub struct ResponseEncoder {
    chunks: Vec<Vec<u8>>,
    last: Vec<u8>,
}

impl ResponseEncoder {
    /// Creates an encoder that appends to `first`.
    #[must_use]
    pub fn new(first: Vec<u8>) -> Self {
        Self { chunks: Vec::new(), last: first }
    }

    /// Appends a key-value pair. Keys must be added in order.
    pub fn add(&mut self, kv: &Version<'_>) {
        let length = length(kv);
        let needed = length + 2 * encoded_len_varint(u64::MAX);
        if self.last.capacity() - self.last.len() < needed {
            let next = if needed > buffer_pool::BUFFER_BYTES {
                Vec::with_capacity(needed)
            } else {
                buffer_pool::take()
            };
            let full = std::mem::replace(&mut self.last, next);
            // Some clients treat empty frames as an attack and close the connection after 100 of
            // them.
            self.chunks.extend((!full.is_empty()).then_some(full));
        }
        encode_key(KVS, WireType::LengthDelimited, &mut self.last);
        encode_varint(length as u64, &mut self.last);
        encode(kv, &mut self.last);
    }

    /// Appends the `more` and `count` fields and returns the response's chunks.
    #[must_use]
    pub fn finish(mut self, more: bool, count: i64) -> Vec<Vec<u8>> {
        if more {
            prost::encoding::bool::encode(MORE, &more, &mut self.last);
        }
        if count != 0 {
            prost::encoding::int64::encode(COUNT, &count, &mut self.last);
        }
        self.chunks.push(self.last);
        self.chunks
    }
}

enum Field<'a> {
    Bytes(&'a [u8]),
    Number(i64),
}

/// The fields of a `KeyValue`, in field number order.
fn fields<'a>(kv: &Version<'a>) -> [Field<'a>; 6] {
    let Version { key, create_revision, mod_revision, version, value, lease } = *kv;
    let [create_revision, mod_revision, version, lease] =
        [create_revision, mod_revision, version, lease].map(Field::Number);
    [Field::Bytes(key), create_revision, mod_revision, version, Field::Bytes(value), lease]
}

/// Encoded length of a `KeyValue`. Empty and zero fields are omitted; each tag takes one byte.
fn length(kv: &Version<'_>) -> usize {
    let length = |field| match field {
        Field::Bytes([]) | Field::Number(0) => 0,
        Field::Bytes(bytes) => 1 + encoded_len_varint(bytes.len() as u64) + bytes.len(),
        Field::Number(number) => 1 + encoded_len_varint(number.cast_unsigned()),
    };
    fields(kv).into_iter().map(length).sum()
}

fn encode(kv: &Version<'_>, output: &mut Vec<u8>) {
    for (tag, field) in (1..).zip(fields(kv)) {
        match field {
            Field::Bytes([]) | Field::Number(0) => {}
            Field::Bytes(bytes) => {
                encode_key(tag, WireType::LengthDelimited, output);
                encode_varint(bytes.len() as u64, output);
                output.put_slice(bytes);
            }
            Field::Number(value) => prost::encoding::int64::encode(tag, &value, output),
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use bytes::Bytes;
    use kontiki_proto::mvccpb::KeyValue;
    use prost::Message;

    use super::*;

    #[test]
    fn chunked_encoding_matches_prost_encoding() {
        let long = [b'v'; 3000];
        let versions = (0..200_i64).map(|number| Version {
            key: b"key",
            create_revision: number,
            mod_revision: i64::MAX - number,
            version: number % 3,
            value: &long[..usize::try_from(number).unwrap() * 15],
            lease: -(number % 2),
        });
        let header = pb::ResponseHeader { revision: 7, ..Default::default() };
        let mut encoder = ResponseEncoder::new(encode_header(5, &header));
        let mut large = ResponseEncoder::new(Vec::with_capacity(1));
        large.add(&Version {
            key: b"key",
            create_revision: 1,
            mod_revision: 1,
            version: 1,
            value: &long,
            lease: 0,
        });
        assert!(large.finish(false, 1).iter().all(|chunk| !chunk.is_empty()), "no chunk is empty");
        let mut expected = pb::RangeResponse {
            header: Some(header),
            more: true,
            count: 300,
            ..Default::default()
        };
        for version in versions {
            encoder.add(&version);
            expected.kvs.push(KeyValue {
                key: Bytes::from_static(b"key"),
                create_revision: version.create_revision,
                mod_revision: version.mod_revision,
                version: version.version,
                value: Bytes::copy_from_slice(version.value),
                lease: version.lease,
            });
        }
        let chunks = encoder.finish(true, 300);
        assert!(chunks.len() > 3, "{} pieces", chunks.len());
        assert_eq!(chunks.concat()[5..], expected.encode_to_vec());
    }
}
