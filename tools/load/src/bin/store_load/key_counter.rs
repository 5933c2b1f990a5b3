//! Counts the keys of a range response as it streams in, because decoding it would cost more than the server spends sending it.

use crate::grpc::HEAD_BYTES;

/// The field of an answer in which a key and its value stand, as protobuf writes it.
const KVS: u8 = 2 << 3 | BYTES;
/// The kind of a field that says how many bytes follow.
const BYTES: u8 = 2;

/// What has passed so far.
pub struct KeyCounter {
    /// Bytes that say nothing here.
    skipped: usize,
    /// The field whose number is being read: its tag, the number so far, and how many bits that has.
    field: Option<(u8, usize, u32)>,
    /// Keys that began.
    pub keys: usize,
}

impl KeyCounter {
    /// An answer that has not begun.
    pub fn new() -> Self {
        Self { skipped: HEAD_BYTES, field: None, keys: 0 }
    }

    /// Takes the next piece.
    pub fn look(&mut self, mut piece: &[u8]) {
        while let Some((first, rest)) = piece.split_first() {
            if self.skipped > 0 {
                let skipped = self.skipped.min(piece.len());
                self.skipped -= skipped;
                piece = &piece[skipped..];
                continue;
            }
            piece = rest;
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
    fn keys_are_counted_however_an_answer_is_cut() {
        let kv = KeyValue { key: "key".into(), value: vec![KVS; 300].into(), ..Default::default() };
        let answer = RangeResponse { header: Some(Default::default()), kvs: vec![kv; 7], more: true, count: 1000 };
        let message = [vec![0; HEAD_BYTES], answer.encode_to_vec()].concat();
        for size in [1, 5, 64, 4096] {
            let mut passing = KeyCounter::new();
            message.chunks(size).for_each(|piece| passing.look(piece));
            assert_eq!(passing.keys, 7, "in pieces of {size} bytes");
        }
    }
}
