//! Counts the keys of a range at a revision without scanning them. This is needed because every
//! page of a paginated list reports how many keys remain.
//!
//! The key space is divided into spans (key ranges with a cached count). A scan that counts many
//! keys splits the spans further and records each span's count; from then on, every key creation
//! and deletion updates its span. Nothing is read at startup, and only ranges that clients count
//! use memory.
//! Invariant: a count is either exact or absent. An absent count falls back to a scan.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Bound;

use bytes::Bytes;

use super::range::{KeyRange, RangeEnd};
use crate::limits::{KEYS_PER_SPAN, SPAN_BOUND_BYTES_MAX, SPAN_DELTAS_MAX, SPANS_BASELINE};

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{CachedCount as Tally, CountingScan as Walk};

/// The spans, indexed by start key. Each span ends where the next span starts, and the first span
/// starts at the empty key.
#[derive(Debug)]
pub struct Counts {
    spans: BTreeMap<Bytes, Span>,
}

/// The cached count of a key range, and the subranges that have no cached count.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct CachedCount {
    /// Number of keys outside `unknown`.
    pub known: usize,
    /// The subranges that must be scanned.
    pub unknown: Vec<KeyRange>,
}

#[derive(Debug, Default)]
struct Span {
    /// `deltas` covers every creation and deletion after this revision.
    since: i64,
    /// The net change in key count per revision, oldest first.
    deltas: VecDeque<(i64, isize)>,
    /// The key count after the last delta, if known.
    latest_count: Option<usize>,
    /// A revision older than `since`, and the key count at that revision. Kept because a paginated
    /// list reads every page at the revision of its first page, however old that revision becomes.
    earlier: Option<(i64, usize)>,
}

impl Span {
    fn unknown(since: i64) -> Self {
        Self { since, ..Self::default() }
    }

    /// A revision after which no key was created or deleted.
    fn last_change(&self) -> i64 {
        self.deltas.back().map_or(self.since, |(revision, _)| *revision)
    }

    fn delta_after(&self, revision: i64) -> Option<isize> {
        let later = self.deltas.iter().rev().take_while(|(changed_at, _)| *changed_at > revision);
        (revision >= self.since).then(|| later.map(|(_, delta)| delta).sum())
    }

    fn count_at(&self, revision: i64) -> Option<usize> {
        match self.delta_after(revision) {
            Some(delta) => self.latest_count?.checked_add_signed(-delta),
            None => {
                self.earlier.filter(|(earlier, _)| *earlier == revision).map(|(_, count)| count)
            }
        }
    }

    fn store_count(&mut self, revision: i64, count: usize) {
        match self.delta_after(revision) {
            Some(delta) => self.latest_count = count.checked_add_signed(delta),
            None => self.earlier = Some((revision, count)),
        }
    }

    fn record_delta(&mut self, revision: i64, delta: isize) {
        self.latest_count =
            self.latest_count.and_then(|latest_count| latest_count.checked_add_signed(delta));
        if let Some((_, sum)) = self.deltas.back_mut().filter(|(last, _)| *last == revision) {
            *sum += delta;
            return;
        }
        if self.deltas.len() == SPAN_DELTAS_MAX
            && let Some((evicted, _)) = self.deltas.pop_front()
        {
            self.since = evicted;
        }
        self.deltas.push_back((revision, delta));
    }
}

impl Counts {
    /// Creates an empty cache for a state at `revision`.
    #[must_use]
    pub fn new(revision: i64) -> Self {
        Self { spans: BTreeMap::from([(Bytes::new(), Span::unknown(revision))]) }
    }

    /// Records that a key was created (1) or deleted (-1). Revisions must be recorded in order,
    /// each in full and after it is stored. Until then, counts and scans at a new revision reflect
    /// the previous revision.
    pub fn record_delta(&mut self, revision: i64, key: &[u8], delta: isize) {
        if let Some(span) = self.span_containing(key) {
            span.record_delta(revision, delta);
        }
    }

    /// Resets the cache if it has too many spans for `keys` keys, which happens after most keys
    /// have been deleted.
    pub fn reset_if_oversized(&mut self, keys: usize) {
        if self.spans.len() > SPANS_BASELINE + keys / KEYS_PER_SPAN {
            *self = Self::new(self.spans.values().map(Span::last_change).max().unwrap_or(0));
        }
    }

    /// Looks up the cached counts for a multi-key range at a revision.
    #[must_use]
    pub fn lookup(&self, range: &KeyRange, revision: i64) -> CachedCount {
        let mut cached = CachedCount::default();
        if range.is_before(&range.start) {
            return cached;
        }
        let mut subrange = (&range.start, self.spans.get(&range.start));
        let mut add =
            |(start, span): (&Bytes, Option<&Span>), end: &dyn Fn() -> RangeEnd| match span
                .and_then(|span| span.count_at(revision))
            {
                Some(count) => cached.known += count,
                None => cached.unknown.push(KeyRange { start: start.clone(), end: end() }),
            };
        for (bound, span) in
            self.spans_after(&range.start).take_while(|(bound, _)| range.contains(bound))
        {
            add(std::mem::replace(&mut subrange, (bound, Some(span))), &|| {
                RangeEnd::Before(bound.clone())
            });
        }
        add((subrange.0, subrange.1.filter(|_| self.span_end(subrange.0) == range.end)), &|| {
            range.end.clone()
        });
        cached
    }

    /// Caches the counts from a scan at `revision`, which must not have been compacted.
    pub fn record_scan(&mut self, scan: &CountingScan, revision: i64) {
        // A concurrent scan has already split this range, possibly at other keys.
        if self
            .spans_after(&scan.range.start)
            .next()
            .is_some_and(|(bound, _)| scan.range.contains(bound))
        {
            return;
        }
        let subranges = scan.subranges();
        if subranges.len() > 1 {
            for (subrange, _) in &subranges {
                self.split_at(&subrange.start);
            }
            if let RangeEnd::Before(end) = &scan.range.end {
                self.split_at(end);
            }
        }
        for (subrange, count) in subranges {
            if self.span_end(&subrange.start) == subrange.end
                && let Some(span) = self.spans.get_mut(&subrange.start)
            {
                span.store_count(revision, count);
            }
        }
    }

    fn split_at(&mut self, key: &[u8]) {
        if key.len() > SPAN_BOUND_BYTES_MAX || self.spans.contains_key(key) {
            return;
        }
        let Some(span) = self.span_containing(key) else { return };
        // Deltas do not record their keys, so they cannot be split between the halves.
        let since = span.last_change();
        *span = Span::unknown(since);
        // Copy the key: a slice of a request would keep the whole request buffer alive.
        self.spans.insert(Bytes::copy_from_slice(key), Span::unknown(since));
    }

    fn span_containing(&mut self, key: &[u8]) -> Option<&mut Span> {
        self.spans
            .range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back()
            .map(|(_, span)| span)
    }

    fn spans_after(&self, key: &[u8]) -> std::collections::btree_map::Range<'_, Bytes, Span> {
        self.spans.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded))
    }

    /// The end of the span that contains `key`.
    fn span_end(&self, key: &[u8]) -> RangeEnd {
        self.spans_after(key)
            .next()
            .map_or(RangeEnd::Unbounded, |(bound, _)| RangeEnd::Before(bound.clone()))
    }
}

/// Counts the keys of a range during a scan and records possible split points.
#[derive(Debug)]
pub struct CountingScan {
    range: KeyRange,
    span_keys: usize,
    count: usize,
    /// Split points: the key after every `span_keys` keys.
    bounds: Vec<Bytes>,
}

impl CountingScan {
    /// Starts a scan. Resulting spans have at least `span_keys` keys and fewer than twice as many.
    /// `span_keys` must be positive.
    #[must_use]
    pub fn new(range: KeyRange, span_keys: usize) -> Self {
        Self { range, span_keys, count: 0, bounds: vec![] }
    }

    /// Counts the next key.
    pub fn add_key(&mut self, key: &[u8]) {
        if self.count == (self.bounds.len() + 1) * self.span_keys {
            self.bounds.push(Bytes::copy_from_slice(key));
        }
        self.count += 1;
    }

    /// Number of keys counted so far.
    #[must_use]
    pub fn count(&self) -> usize {
        self.count
    }

    /// The subranges and their key counts. The last subrange includes the remaining keys.
    fn subranges(&self) -> Vec<(KeyRange, usize)> {
        let bounds = &self.bounds[..(self.count / self.span_keys).saturating_sub(1)];
        let starts = std::iter::once(&self.range.start).chain(bounds).cloned();
        let last = (self.range.end.clone(), self.count - bounds.len() * self.span_keys);
        let ends = bounds
            .iter()
            .map(|bound| (RangeEnd::Before(bound.clone()), self.span_keys))
            .chain([last]);
        starts.zip(ends).map(|(start, (end, count))| (KeyRange { start, end }, count)).collect()
    }
}

#[cfg(test)]
mod tests;
