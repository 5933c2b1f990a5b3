//! The keys that a transaction deletes, as disjoint intervals, so that a membership test is a
//! single lookup.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::range::{KeyRange, RangeEnd};

/// Non-overlapping intervals, by their first key.
#[derive(Debug, Default)]
pub struct DeletedRanges(BTreeMap<Bytes, End>);

/// An exclusive upper bound. `Unbounded` sorts last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Unbounded,
}

impl DeletedRanges {
    /// Adds an interval and merges it with any that it overlaps.
    pub fn add(&mut self, KeyRange { start, end }: KeyRange) {
        let end = match end {
            // The range of a single key ends at its immediate successor.
            RangeEnd::Single => End::Before([start.as_ref(), b"\0"].concat().into()),
            RangeEnd::Before(end) if end <= start => return,
            RangeEnd::Before(end) => End::Before(end),
            RangeEnd::Unbounded => End::Unbounded,
        };
        self.merge(start, end);
    }

    /// Adds all intervals of `others`.
    pub fn add_all(&mut self, others: Self) {
        others.0.into_iter().for_each(|(start, end)| self.merge(start, end));
    }

    /// Whether a key is removed.
    pub fn contains(&self, key: &Bytes) -> bool {
        self.0.range::<Bytes, _>(..=key).next_back().is_some_and(|(_, end)| end.is_after(key))
    }

    fn merge(&mut self, mut start: Bytes, mut end: End) {
        if let Some((first, previous_end)) = self.0.range::<Bytes, _>(..=&start).next_back()
            && previous_end.is_after(&start)
        {
            start = first.clone();
        }
        while let Some((first, overlapping_end)) = self.0.range::<Bytes, _>(&start..).next()
            && (*first == start || end.is_after(first))
        {
            end = end.max(overlapping_end.clone());
            let first = first.clone();
            self.0.remove(&first);
        }
        self.0.insert(start, end);
    }
}

impl End {
    fn is_after(&self, key: &Bytes) -> bool {
        match self {
            Self::Before(end) => key < end,
            Self::Unbounded => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_intervals_are_merged() {
        let deleted = |ranges: &[(&'static str, &'static str)]| {
            let mut deleted = DeletedRanges::default();
            for (key, end) in ranges {
                deleted.add(KeyRange::new(&(*key).into(), &(*end).into()));
            }
            deleted
        };
        let check = |ranges: &[(&'static str, &'static str)], inside: &str, number: usize| {
            let all = deleted(ranges);
            let found: String = "abcdefgh"
                .chars()
                .filter(|key| all.contains(&Bytes::from(key.to_string())))
                .collect();
            assert_eq!((found.as_str(), all.0.len()), (inside, number), "{ranges:?}");
        };
        check(&[("a", ""), ("a", ""), ("c", "")], "ac", 2);
        check(&[("c", "e"), ("a", "d"), ("g", "")], "abcdg", 2);
        check(&[("b", "h"), ("c", "d")], "bcdefg", 1);
        check(&[("b", "c"), ("d", "e"), ("f", "g"), ("a", "h")], "abcdefg", 1);
        check(&[("f", "\0"), ("g", ""), ("a", "b")], "afgh", 2);
        check(&[("d", "b")], "", 0);
        let mut both = deleted(&[("a", "c")]);
        both.add_all(deleted(&[("b", "e"), ("g", "")]));
        assert_eq!(both.0.len(), 2);
        assert!(both.contains(&"d".into()) && !both.contains(&"e".into()));
    }
}
