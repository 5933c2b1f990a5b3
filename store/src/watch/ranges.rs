//! A map from key ranges to values that finds all ranges containing a given key. No I/O.
//!
//! A range is indexed by its stem, the common prefix of all of its keys. Nearly every watch is on a
//! single key or a prefix, in which case the stem is that key or prefix. A lookup visits only the
//! stems that are prefixes of the key, so it examines few ranges that do not match.

use std::collections::BTreeMap;
use std::ops::Bound;

use bytes::Bytes;

use crate::mvcc::range::{KeyRange, RangeEnd};

/// Handle for removing an inserted range.
pub struct Place {
    stem: Bytes,
    number: u64,
}

/// Key ranges and their values, indexed by stem.
pub struct Ranges<T> {
    by_stem: BTreeMap<Bytes, BTreeMap<u64, (KeyRange, T)>>,
    count: u64,
}

impl<T> Default for Ranges<T> {
    fn default() -> Self {
        Self { by_stem: BTreeMap::new(), count: 0 }
    }
}

impl<T> Ranges<T> {
    /// Whether the map has no ranges.
    pub fn is_empty(&self) -> bool {
        self.by_stem.is_empty()
    }

    /// Inserts a range and returns its handle. Duplicates are allowed.
    pub fn insert(&mut self, range: KeyRange, value: T) -> Place {
        self.count += 1;
        let place = Place { stem: stem(&range), number: self.count };
        self.by_stem.entry(place.stem.clone()).or_default().insert(place.number, (range, value));
        place
    }

    /// Removes a range, if it is still present.
    pub fn remove(&mut self, place: &Place) {
        let Some(ranges) = self.by_stem.get_mut(&place.stem) else { return };
        ranges.remove(&place.number);
        if ranges.is_empty() {
            self.by_stem.remove(&place.stem);
        }
    }

    /// Removes all ranges and returns their values.
    pub fn take_all(&mut self) -> Vec<T> {
        std::mem::take(&mut self.by_stem)
            .into_values()
            .flat_map(BTreeMap::into_values)
            .map(|(_, value)| value)
            .collect()
    }

    /// Removes the ranges that contain `key` and returns their values.
    pub fn take_containing(&mut self, key: &[u8]) -> Vec<T> {
        let mut taken = Vec::new();
        let mut longest = Some(key);
        while let Some(beginning) = longest {
            let up_to = (Bound::Unbounded, Bound::Included(beginning));
            let Some((stem, ranges)) = self.by_stem.range_mut::<[u8], _>(up_to).next_back() else {
                break;
            };
            let common = common_length(stem, key);
            if common < stem.len() {
                // Any smaller stem that is a prefix of the key is also a prefix of this stem.
                longest = Some(&key[..common]);
                continue;
            }
            taken.extend(
                ranges
                    .extract_if(.., |_, (range, _)| range.contains(key))
                    .map(|(_, (_, value))| value),
            );
            if ranges.is_empty() {
                self.by_stem.remove(&key[..common]);
            }
            longest = common.checked_sub(1).map(|shorter| &key[..shorter]);
        }
        taken
    }
}

fn common_length(one: &[u8], other: &[u8]) -> usize {
    one.iter().zip(other).take_while(|(one, other)| one == other).count()
}

/// The common prefix of all keys in a range.
fn stem(range: &KeyRange) -> Bytes {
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
            stem(&KeyRange::new(&"/registry/pods/".into(), &"/registry/pods0".into())),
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
            for (number, (start, end, is_removed)) in intervals.iter().enumerate() {
                let place = ranges.insert(KeyRange::new(start, end), number);
                if *is_removed {
                    ranges.remove(&place);
                } else {
                    model.push((KeyRange::new(start, end), number));
                }
            }
            for key in keys {
                let mut taken = ranges.take_containing(&key);
                taken.sort_unstable();
                let expected = model.extract_if(.., |(range, _)| range.contains(&key)).map(|(_, number)| number);
                prop_assert_eq!(taken, expected.collect::<Vec<_>>());
            }
            prop_assert_eq!(
                (ranges.is_empty(), ranges.take_all().len()),
                (model.is_empty(), model.len()),
            );
        }
    }
}
