//! Counts the keys of a range response as it streams in, because decoding it would cost more than
//! the server spends sending it.

use crate::grpc::PREFIX_BYTES;

/// The protobuf tag of `RangeResponse.kvs`.
const KVS_TAG: u8 = 2 << 3 | LENGTH_DELIMITED;
/// The length-delimited wire type.
const LENGTH_DELIMITED: u8 = 2;

/// Incremental parser of a response's top-level fields.
pub struct KeyCounter {
    /// Number of bytes still to skip.
    bytes_to_skip: usize,
    varint: Option<PartialVarint>,
    /// Number of `kvs` entries started so far.
    pub keys: usize,
}

/// The varint that follows a tag, as far as it has been read.
#[derive(Clone, Copy)]
struct PartialVarint {
    tag: u8,
    value: usize,
    bits: u32,
}

impl KeyCounter {
    pub fn new() -> Self {
        Self { bytes_to_skip: PREFIX_BYTES, varint: None, keys: 0 }
    }

    /// Processes the next chunk.
    pub fn feed(&mut self, mut chunk: &[u8]) {
        while let Some((first, rest)) = chunk.split_first() {
            if self.bytes_to_skip > 0 {
                let bytes_to_skip = self.bytes_to_skip.min(chunk.len());
                self.bytes_to_skip -= bytes_to_skip;
                chunk = &chunk[bytes_to_skip..];
                continue;
            }
            chunk = rest;
            self.varint = match self.varint {
                None => Some(PartialVarint { tag: *first, value: 0, bits: 0 }),
                Some(PartialVarint { tag, value, bits }) => {
                    let value = value | usize::from(first & 127) << bits;
                    let has_more = first & 128 != 0;
                    if !has_more && tag & 7 == LENGTH_DELIMITED {
                        self.bytes_to_skip = value;
                        self.keys += usize::from(tag == KVS_TAG);
                    }
                    has_more.then_some(PartialVarint { tag, value, bits: bits + 7 })
                }
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::{etcdserverpb::RangeResponse, mvccpb::KeyValue};
    use prost::Message;

    use super::*;

    #[test]
    fn keys_are_counted_for_any_chunk_size() {
        let kv =
            KeyValue { key: "key".into(), value: vec![KVS_TAG; 300].into(), ..Default::default() };
        let response = RangeResponse {
            header: Some(Default::default()),
            kvs: vec![kv; 7],
            more: true,
            count: 1000,
        };
        let message = [vec![0; PREFIX_BYTES], response.encode_to_vec()].concat();
        for size in [1, 5, 64, 4096] {
            let mut counter = KeyCounter::new();
            message.chunks(size).for_each(|chunk| counter.feed(chunk));
            assert_eq!(counter.keys, 7, "in chunks of {size} bytes");
        }
    }
}
