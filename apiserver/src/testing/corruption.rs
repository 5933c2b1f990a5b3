//! Corrupts valid input for fuzz tests: flips bits, removes chunks, inserts copied chunks or random
//! bytes, and truncates.

use proptest::{
    collection::vec, prelude::*, sample::Index, strategy::ValueTree, test_runner::TestRunner,
};

/// Maximum length of a removed or inserted chunk.
const CHUNK_BYTES_MAX: usize = 24;

/// Returns `count` deterministic copies with one to three corruptions each. All differ from
/// `valid`.
pub fn corrupted_copies(valid: &[u8], count: usize) -> Vec<Vec<u8>> {
    let corruptions = vec((0..8_u8, any::<Index>(), any::<Index>(), any::<u8>()), 1..4);
    let mut runner = TestRunner::deterministic();
    let copy = || {
        let mut bytes = valid.to_vec();
        for (kind, at, from, byte) in corruptions.new_tree(&mut runner).unwrap().current() {
            let at = at.index(bytes.len() + 1);
            let length = 1 + usize::from(byte) % CHUNK_BYTES_MAX;
            let mut rest = bytes.split_off(at);
            match (kind, rest.first().copied()) {
                (0..=2, Some(first)) => rest[0] = first ^ (1 << (byte % 8)),
                (3, _) => rest = rest.split_off(length.min(rest.len())),
                (4 | 5, _) => bytes.extend(valid.iter().skip(from.index(valid.len())).take(length)),
                (6, _) => rest.clear(),
                _ => bytes.push(byte),
            }
            bytes.append(&mut rest);
        }
        bytes
    };
    std::iter::repeat_with(copy).filter(|bytes| bytes.as_slice() != valid).take(count).collect()
}
