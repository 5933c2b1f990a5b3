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
use crate::limits::{KEYS_FOR_A_SPAN, SPAN_BOUND_BYTES_MAX, SPAN_STEPS_MAX, SPANS_ALWAYS};

/// The spans, indexed by start key. Each span ends where the next span starts, and the first span
/// starts at the empty key.
#[derive(Debug)]
pub struct Counts {
    spans: BTreeMap<Bytes, Span>,
}

/// The cached count of a key range, and the subranges that have no cached count.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Tally {
    /// Number of keys outside `unknown`.
    pub known: usize,
    /// The subranges that must be scanned.
    pub unknown: Vec<KeyRange>,
}

#[derive(Debug, Default)]
struct Span {
    /// `steps` covers every creation and deletion after this revision.
    since: i64,
    /// The net change in key count per revision, oldest first.
    steps: VecDeque<(i64, isize)>,
    /// The key count after the last step, if known.
    now: Option<usize>,
    /// A revision older than `since`, and the key count at that revision. Kept because a paginated
    /// list reads every page at the revision of its first page, however old that revision becomes.
    earlier: Option<(i64, usize)>,
}

impl Span {
    fn unknown(since: i64) -> Self {
        Self { since, ..Self::default() }
    }

    /// A revision after which no key was created or deleted.
    fn changed(&self) -> i64 {
        self.steps.back().map_or(self.since, |(revision, _)| *revision)
    }

    fn growth_after(&self, revision: i64) -> Option<isize> {
        let later = self.steps.iter().rev().take_while(|(step, _)| *step > revision);
        (revision >= self.since).then(|| later.map(|(_, growth)| growth).sum())
    }

    fn at(&self, revision: i64) -> Option<usize> {
        match self.growth_after(revision) {
            Some(growth) => self.now?.checked_add_signed(-growth),
            None => {
                self.earlier.filter(|(earlier, _)| *earlier == revision).map(|(_, count)| count)
            }
        }
    }

    fn learn(&mut self, revision: i64, count: usize) {
        match self.growth_after(revision) {
            Some(growth) => self.now = count.checked_add_signed(growth),
            None => self.earlier = Some((revision, count)),
        }
    }

    fn note(&mut self, revision: i64, growth: isize) {
        self.now = self.now.and_then(|now| now.checked_add_signed(growth));
        if let Some((_, sum)) = self.steps.back_mut().filter(|(last, _)| *last == revision) {
            *sum += growth;
            return;
        }
        if self.steps.len() == SPAN_STEPS_MAX
            && let Some((forgotten, _)) = self.steps.pop_front()
        {
            self.since = forgotten;
        }
        self.steps.push_back((revision, growth));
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
    pub fn note(&mut self, revision: i64, key: &[u8], growth: isize) {
        if let Some(span) = self.holding(key) {
            span.note(revision, growth);
        }
    }

    /// Resets the cache if it has too many spans for `keys` keys, which happens after most keys
    /// have been deleted.
    pub fn bound(&mut self, keys: usize) {
        if self.spans.len() > SPANS_ALWAYS + keys / KEYS_FOR_A_SPAN {
            *self = Self::new(self.spans.values().map(Span::changed).max().unwrap_or(0));
        }
    }

    /// Looks up the cached counts for a multi-key range at a revision.
    #[must_use]
    pub fn tally(&self, range: &KeyRange, revision: i64) -> Tally {
        let mut tally = Tally::default();
        if range.is_before(&range.start) {
            return tally;
        }
        let mut part = (&range.start, self.spans.get(&range.start));
        let mut add =
            |(start, span): (&Bytes, Option<&Span>), end: &dyn Fn() -> RangeEnd| match span
                .and_then(|span| span.at(revision))
            {
                Some(count) => tally.known += count,
                None => tally.unknown.push(KeyRange { start: start.clone(), end: end() }),
            };
        for (bound, span) in
            self.behind(&range.start).take_while(|(bound, _)| range.contains(bound))
        {
            add(std::mem::replace(&mut part, (bound, Some(span))), &|| {
                RangeEnd::Before(bound.clone())
            });
        }
        add((part.0, part.1.filter(|_| self.end(part.0) == range.end)), &|| range.end.clone());
        tally
    }

    /// Caches the counts from a scan at `revision`, which must not have been compacted.
    pub fn learn(&mut self, walk: &Walk, revision: i64) {
        // A concurrent scan has already split this range, possibly at other keys.
        if self
            .behind(&walk.range.start)
            .next()
            .is_some_and(|(bound, _)| walk.range.contains(bound))
        {
            return;
        }
        let parts = walk.parts();
        if parts.len() > 1 {
            for (part, _) in &parts {
                self.divide(&part.start);
            }
            if let RangeEnd::Before(end) = &walk.range.end {
                self.divide(end);
            }
        }
        for (part, count) in parts {
            if self.end(&part.start) == part.end
                && let Some(span) = self.spans.get_mut(&part.start)
            {
                span.learn(revision, count);
            }
        }
    }

    fn divide(&mut self, at: &[u8]) {
        if at.len() > SPAN_BOUND_BYTES_MAX || self.spans.contains_key(at) {
            return;
        }
        let Some(whole) = self.holding(at) else { return };
        // Steps do not record their keys, so they cannot be split between the halves.
        let since = whole.changed();
        *whole = Span::unknown(since);
        // Copy the key: a slice of a request would keep the whole request buffer alive.
        self.spans.insert(Bytes::copy_from_slice(at), Span::unknown(since));
    }

    fn holding(&mut self, key: &[u8]) -> Option<&mut Span> {
        self.spans
            .range_mut::<[u8], _>((Bound::Unbounded, Bound::Included(key)))
            .next_back()
            .map(|(_, span)| span)
    }

    fn behind(&self, key: &[u8]) -> std::collections::btree_map::Range<'_, Bytes, Span> {
        self.spans.range::<[u8], _>((Bound::Excluded(key), Bound::Unbounded))
    }

    /// The end of the span that contains `key`.
    fn end(&self, key: &[u8]) -> RangeEnd {
        self.behind(key)
            .next()
            .map_or(RangeEnd::Unbounded, |(bound, _)| RangeEnd::Before(bound.clone()))
    }
}

/// Counts the keys of a range during a scan and records possible split points.
#[derive(Debug)]
pub struct Walk {
    range: KeyRange,
    span_keys: usize,
    count: usize,
    /// Split points: the key after every `span_keys` keys.
    bounds: Vec<Bytes>,
}

impl Walk {
    /// Starts a scan. Resulting spans have at least `span_keys` keys and fewer than twice as many.
    /// `span_keys` must be positive.
    #[must_use]
    pub fn new(range: KeyRange, span_keys: usize) -> Self {
        Self { range, span_keys, count: 0, bounds: vec![] }
    }

    /// Counts the next key.
    pub fn pass(&mut self, key: &[u8]) {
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
    fn parts(&self) -> Vec<(KeyRange, usize)> {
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
