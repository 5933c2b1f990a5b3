//! A map from key ranges to values that finds all ranges containing a given key. No I/O.
//!
//! A range is indexed by the common prefix of all of its keys. Nearly every watch is on a single
//! key or a prefix, which is then its own common prefix. A lookup visits only the prefixes of the
//! key, so it examines few ranges that do not match.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::mvcc::range::{KeyRange, RangeEnd};

/// Handle for removing an inserted range.
pub struct RangeHandle {
    prefix: Bytes,
    id: u64,
}

/// Key ranges and their values, indexed by common prefix.
pub struct Ranges<T> {
    by_prefix: BTreeMap<Bytes, BTreeMap<u64, (KeyRange, T)>>,
    last_id: u64,
}

impl<T> Default for Ranges<T> {
    fn default() -> Self {
        Self { by_prefix: BTreeMap::new(), last_id: 0 }
    }
}

impl<T> Ranges<T> {
    /// Whether the map has no ranges.
    pub fn is_empty(&self) -> bool {
        self.by_prefix.is_empty()
    }

    /// Inserts a range and returns its handle. Duplicates are allowed.
    pub fn insert(&mut self, range: KeyRange, value: T) -> RangeHandle {
        self.last_id += 1;
        let handle = RangeHandle { prefix: common_prefix(&range), id: self.last_id };
        self.by_prefix.entry(handle.prefix.clone()).or_default().insert(handle.id, (range, value));
        handle
    }

    /// Removes a range, if it is still present.
    pub fn remove(&mut self, handle: &RangeHandle) {
        let Some(ranges) = self.by_prefix.get_mut(&handle.prefix) else { return };
        ranges.remove(&handle.id);
        if ranges.is_empty() {
            self.by_prefix.remove(&handle.prefix);
        }
    }

    /// Removes all ranges and returns their values.
    pub fn take_all(&mut self) -> Vec<T> {
        std::mem::take(&mut self.by_prefix)
            .into_values()
            .flat_map(BTreeMap::into_values)
            .map(|(_, value)| value)
            .collect()
    }

    /// Removes the ranges that contain `key` and returns their values.
    pub fn take_containing(&mut self, key: &[u8]) -> Vec<T> {
        let mut taken = Vec::new();
        let mut upper_bound = Some(key);
        while let Some(bound) = upper_bound {
            let up_to = (Bound::Unbounded, Bound::Included(bound));
            let Some((prefix, ranges)) = self.by_prefix.range_mut::<[u8], _>(up_to).next_back()
            else {
                break;
            };
            let common = common_length(prefix, key);
            if common < prefix.len() {
                // Any smaller prefix that matches the key is also a prefix of this one.
                upper_bound = Some(&key[..common]);
                continue;
            }
            taken.extend(
                ranges
                    .extract_if(.., |_, (range, _)| range.contains(key))
                    .map(|(_, (_, value))| value),
            );
            if ranges.is_empty() {
                self.by_prefix.remove(&key[..common]);
            }
            upper_bound = common.checked_sub(1).map(|shorter| &key[..shorter]);
        }
        taken
    }
}

fn common_length(left: &[u8], right: &[u8]) -> usize {
    left.iter().zip(right).take_while(|(left, right)| left == right).count()
}

/// The common prefix of all keys in a range.
fn common_prefix(range: &KeyRange) -> Bytes {
    let start = &range.start;
    match &range.end {
        RangeEnd::Single => start.clone(),
        RangeEnd::Unbounded => Bytes::new(),
        RangeEnd::Before(end) => {
            let common = common_length(start, end);
            // Clients encode the end of a prefix range as the prefix with its last byte
            // incremented.
            let is_next = start
                .get(common)
                .and_then(|byte| byte.checked_add(1))
                .is_some_and(|next| end[common..] == [next]);
            start.slice(..common + usize::from(is_next))
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Bytes> {
        prop::collection::vec(prop::sample::select(vec![0, 1, 2, 254, 255]), 0..4)
            .prop_map(Bytes::from)
    }

    #[test]
    fn prefix_range_is_indexed_by_its_prefix() {
        assert_eq!(
            common_prefix(&KeyRange::new(&"/registry/pods/".into(), &"/registry/pods0".into())),
            "/registry/pods/"
        );
    }

    proptest! {
        #[test]
        fn take_containing_removes_exactly_the_matching_ranges(
            intervals in prop::collection::vec((key(), key(), prop::bool::weighted(0.2)), 0..60),
            keys in prop::collection::vec(key(), 0..20),
        ) {
            let mut ranges = Ranges::default();
            let mut model = Vec::new();
            for (id, (start, end, is_removed)) in intervals.iter().enumerate() {
                let handle = ranges.insert(KeyRange::new(start, end), id);
                if *is_removed {
                    ranges.remove(&handle);
                } else {
                    model.push((KeyRange::new(start, end), id));
                }
            }
            for key in keys {
                let mut taken = ranges.take_containing(&key);
                taken.sort_unstable();
                let expected = model.extract_if(.., |(range, _)| range.contains(&key)).map(|(_, id)| id);
                prop_assert_eq!(taken, expected.collect::<Vec<_>>());
            }
            prop_assert_eq!(
                (ranges.is_empty(), ranges.take_all().len()),
                (model.is_empty(), model.len()),
            );
        }
    }
}
