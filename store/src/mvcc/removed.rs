//! The keys that a transaction deletes, as disjoint intervals, so that a membership test is a
//! single lookup.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::range::{KeyRange, RangeEnd};

/// Non-overlapping intervals, by their first key.
#[derive(Debug, Default)]
pub struct Removed(BTreeMap<Bytes, End>);

/// An exclusive upper bound. `Never` sorts last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum End {
    Before(Bytes),
    Never,
}

impl Removed {
    /// Adds an interval and merges it with any that it overlaps.
    pub fn add(&mut self, KeyRange { start, end }: KeyRange) {
        let end = match end {
            // The range of a single key ends at its immediate successor.
            RangeEnd::Single => End::Before([start.as_ref(), b"\0"].concat().into()),
            RangeEnd::Before(end) if end <= start => return,
            RangeEnd::Before(end) => End::Before(end),
            RangeEnd::Unbounded => End::Never,
        };
        self.join(start, end);
    }

    /// Adds all intervals of `others`.
    pub fn add_all(&mut self, others: Self) {
        others.0.into_iter().for_each(|(start, end)| self.join(start, end));
    }

    /// Whether a key is removed.
    pub fn contains(&self, key: &Bytes) -> bool {
        self.0.range::<Bytes, _>(..=key).next_back().is_some_and(|(_, end)| end.is_behind(key))
    }

    fn join(&mut self, mut start: Bytes, mut end: End) {
        if let Some((first, before)) = self.0.range::<Bytes, _>(..=&start).next_back()
            && before.is_behind(&start)
        {
            start = first.clone();
        }
        while let Some((first, met)) = self.0.range::<Bytes, _>(&start..).next()
            && (*first == start || end.is_behind(first))
        {
            end = end.max(met.clone());
            let first = first.clone();
            self.0.remove(&first);
        }
        self.0.insert(start, end);
    }
}

impl End {
    fn is_behind(&self, key: &Bytes) -> bool {
        match self {
            Self::Before(end) => key < end,
            Self::Never => true,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_intervals_are_merged() {
        let removed = |ranges: &[(&'static str, &'static str)]| {
            let mut removed = Removed::default();
            for (key, end) in ranges {
                removed.add(KeyRange::new(&(*key).into(), &(*end).into()));
            }
            removed
        };
        let check = |ranges: &[(&'static str, &'static str)], inside: &str, number: usize| {
            let all = removed(ranges);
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
        let mut both = removed(&[("a", "c")]);
        both.add_all(removed(&[("b", "e"), ("g", "")]));
        assert_eq!(both.0.len(), 2);
        assert!(both.contains(&"d".into()) && !both.contains(&"e".into()));
    }
}
