//! Counts the keys of a range response as it streams in, because decoding it would cost more than
//! the server spends sending it.

use crate::grpc::HEAD_BYTES;

/// The protobuf tag of `RangeResponse.kvs`.
const KVS: u8 = 2 << 3 | BYTES;
/// The length-delimited wire type.
const BYTES: u8 = 2;

/// Incremental parser of a response's top-level fields.
pub struct KeyCounter {
    /// Number of bytes still to skip.
    skipped: usize,
    /// The varint being read: its field's tag, its value so far and the number of bits read.
    field: Option<(u8, usize, u32)>,
    /// Number of `kvs` entries started so far.
    pub keys: usize,
}

impl KeyCounter {
    pub fn new() -> Self {
        Self { skipped: HEAD_BYTES, field: None, keys: 0 }
    }

    /// Processes the next chunk.
    pub fn feed(&mut self, mut chunk: &[u8]) {
        while let Some((first, rest)) = chunk.split_first() {
            if self.skipped > 0 {
                let skipped = self.skipped.min(chunk.len());
                self.skipped -= skipped;
                chunk = &chunk[skipped..];
                continue;
            }
            chunk = rest;
            self.field = match self.field {
                None => Some((*first, 0, 0)),
                Some((tag, number, bits)) => {
                    let number = number | usize::from(first & 127) << bits;
                    let has_more = first & 128 != 0;
                    if !has_more && tag & 7 == BYTES {
                        self.skipped = number;
                        self.keys += usize::from(tag == KVS);
                    }
                    has_more.then_some((tag, number, bits + 7))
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
        let kv = KeyValue { key: "key".into(), value: vec![KVS; 300].into(), ..Default::default() };
        let answer = RangeResponse {
            header: Some(Default::default()),
            kvs: vec![kv; 7],
            more: true,
            count: 1000,
        };
        let message = [vec![0; HEAD_BYTES], answer.encode_to_vec()].concat();
        for size in [1, 5, 64, 4096] {
            let mut passing = KeyCounter::new();
            message.chunks(size).for_each(|chunk| passing.feed(chunk));
            assert_eq!(passing.keys, 7, "in chunks of {size} bytes");
        }
    }
}
