//! The key range of a request: a single key, an interval, or all keys from a given key on.

use bytes::Bytes;

/// A key range, which etcd expresses as `key` and `range_end`.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct KeyRange {
    /// First key.
    pub start: Bytes,
    /// The upper bound.
    pub end: RangeEnd,
}

/// The end of a [`KeyRange`].
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum RangeEnd {
    /// Only the first key itself.
    Single,
    /// Up to this key, exclusive.
    Before(Bytes),
    /// No upper bound.
    Unbounded,
}

impl KeyRange {
    /// Follows etcd's convention: an empty `range_end` means a single key, and a single zero byte
    /// means no upper bound.
    #[must_use]
    pub fn new(key: &Bytes, range_end: &Bytes) -> Self {
        let end = match range_end.as_ref() {
            [] => RangeEnd::Single,
            [0] => RangeEnd::Unbounded,
            _ => RangeEnd::Before(range_end.clone()),
        };
        Self { start: key.clone(), end }
    }

    /// Whether the range contains `key`.
    #[must_use]
    pub fn contains(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Single => key == self.start,
            RangeEnd::Before(end) => key >= self.start.as_ref() && key < end.as_ref(),
            RangeEnd::Unbounded => key >= self.start.as_ref(),
        }
    }

    /// Whether `key` is past the end of the range, so that an ascending scan can stop.
    #[must_use]
    pub fn is_before(&self, key: &[u8]) -> bool {
        match &self.end {
            RangeEnd::Single => key > self.start.as_ref(),
            RangeEnd::Before(end) => key >= end.as_ref(),
            RangeEnd::Unbounded => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(key: &'static str, end: &'static str, inside: &[&str], outside: &[&str]) {
        let range =
            KeyRange::new(&Bytes::from_static(key.as_bytes()), &Bytes::from_static(end.as_bytes()));
        for key in inside {
            assert!(range.contains(key.as_bytes()), "{range:?} should contain {key}");
        }
        for key in outside {
            assert!(!range.contains(key.as_bytes()), "{range:?} should not contain {key}");
        }
    }

    #[test]
    fn key_ranges_use_etcd_range_end_semantics() {
        check("a", "", &["a"], &["b", "aa", ""]);
        check("a", "c", &["a", "b", "bzz"], &["c", "A", ""]);
        check("b", "\0", &["b", "c", "zz"], &["a", "az"]);
        check("c", "a", &[], &["a", "b", "c"]);
    }
}
