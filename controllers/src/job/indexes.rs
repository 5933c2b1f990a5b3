//! Sets of completion indexes in the format of a Job's status: `1,3-5,7`. No I/O.

use std::{collections::BTreeMap, fmt};

/// A set of indexes, stored as inclusive ranges. Adjacent ranges are merged, so memory use depends
/// only on the number of ranges.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Indexes(BTreeMap<i64, i64>);

impl Indexes {
    /// Parses a set, skipping malformed entries and indexes at or above `completions`.
    pub fn parse(text: &str, completions: i64) -> Self {
        let mut set = Self::default();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            if let (Ok(first), Ok(last)) = (first.parse::<i64>(), last.parse::<i64>()) {
                set.add(first.max(0), last.min(completions - 1));
            }
        }
        set
    }

    fn add(&mut self, mut first: i64, mut last: i64) {
        if first > last {
            return;
        }
        // Merge overlapping and adjacent ranges.
        let overlapping: Vec<_> = self
            .0
            .range(..=last + 1)
            .rev()
            .take_while(|(_, end)| **end + 1 >= first)
            .map(|(start, end)| (*start, *end))
            .collect();
        for (start, end) in overlapping {
            self.0.remove(&start);
            first = first.min(start);
            last = last.max(end);
        }
        self.0.insert(first, last);
    }

    pub fn contains(&self, index: i64) -> bool {
        self.0.range(..=index).next_back().is_some_and(|(_, last)| index <= *last)
    }

    pub fn insert(&mut self, index: i64) {
        self.add(index, index);
    }

    /// Number of indexes.
    pub fn len(&self) -> i64 {
        self.0.iter().map(|(first, last)| last - first + 1).sum()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// The size of the intersection.
    pub fn intersection_len(&self, other: &Self) -> i64 {
        let overlap = |(first, last): (&i64, &i64)| -> i64 {
            let overlapping = other.0.range(..=*last).rev().take_while(|(_, end)| **end >= *first);
            overlapping.map(|(start, end)| *last.min(end) - *first.max(start) + 1).sum()
        };
        self.0.iter().map(overlap).sum()
    }

    /// Indexes below `completions` that are not in the set, in ascending order.
    pub fn missing(&self, completions: i64) -> impl Iterator<Item = i64> {
        let ends = self.0.values().map(|last| last + 1);
        let starts = self.0.keys().copied().chain([completions]);
        let gaps = std::iter::once(0).chain(ends).zip(starts);
        gaps.flat_map(move |(from, to)| from..to.min(completions))
    }
}

impl FromIterator<i64> for Indexes {
    fn from_iter<I: IntoIterator<Item = i64>>(indexes: I) -> Self {
        let mut set = Self::default();
        indexes.into_iter().for_each(|index| set.insert(index));
        set
    }
}

impl fmt::Display for Indexes {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, (first, last)) in self.0.iter().enumerate() {
            formatter.write_str(if position > 0 { "," } else { "" })?;
            match last - first {
                0 => write!(formatter, "{first}")?,
                1 => write!(formatter, "{first},{last}")?,
                _ => write!(formatter, "{first}-{last}")?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn three_or_more_consecutive_indexes_format_as_range() {
        let cases = [
            ("", ""),
            ("0", "0"),
            ("0,1", "0,1"),
            ("0-1", "0,1"),
            ("1,2,3,5", "1-3,5"),
            ("3-9", "3-6"),
            ("x,2", "2"),
            ("7", ""),
        ];
        for (text, expected) in cases {
            assert_eq!(Indexes::parse(text, 7).to_string(), expected, "{text}");
        }
        assert_eq!(Indexes::parse("0-3,7", 9).intersection_len(&Indexes::parse("2-5,7,8", 9)), 3);
        assert_eq!(Indexes::parse("1,3-4", 9).missing(7).collect::<Vec<_>>(), [0, 2, 5, 6]);
        assert_eq!(Indexes::parse("0-1999999999", 2_000_000_000).len(), 2_000_000_000);
    }
}
