//! The location of each log entry, built by applying the log's writes in order. No I/O.
//!
//! Invariant: the entries are contiguous, and no entry is at or below the purged position.

use std::collections::VecDeque;

use super::device::Record;
use super::frame::{EntryLocation, Item};

/// The untruncated entries of one segment: the first index, and each entry's offset and length.
#[derive(Debug, Default)]
struct SegmentEntries {
    first: u64,
    locations: Vec<Extent>,
}

/// The bytes of one record within its segment.
#[derive(Debug)]
struct Extent {
    offset: u32,
    length: u32,
}

impl SegmentEntries {
    fn next(&self) -> u64 {
        self.first + self.locations.len() as u64
    }
}

/// The entry locations of each segment, oldest first, and the latest vote, committed and purged
/// records.
#[derive(Debug, Default)]
pub struct Index {
    segments: VecDeque<SegmentEntries>,
    /// Number of the oldest segment.
    oldest: u64,
    purged_upto: Option<u64>,
    /// The latest vote record.
    pub vote: Option<Vec<u8>>,
    /// The last entry known to be committed.
    pub committed: Option<Vec<u8>>,
    /// The last purged entry.
    pub purged: Option<Vec<u8>>,
}

/// A segment's sequence number and an entry's location in it.
pub type SegmentLocation = (u64, EntryLocation);

impl Index {
    /// Creates an empty index whose first segment is `oldest`.
    #[must_use]
    pub fn new(oldest: u64) -> Self {
        Self { segments: VecDeque::from([SegmentEntries::default()]), oldest, ..Self::default() }
    }

    /// Starts a new segment, to which subsequent entries belong.
    pub fn next_segment(&mut self) {
        self.segments.push_back(SegmentEntries::default());
    }

    /// Indexes a frame item of the newest segment. `None` if it would leave a gap.
    pub fn add_item(&mut self, item: Item) -> Option<()> {
        match item {
            Item::SegmentHeader(_) => Some(()),
            Item::Entry(location) => self.add_entry(location),
            Item::Record(record) => {
                self.apply_record(record);
                Some(())
            }
        }
    }

    /// Indexes an entry of the newest segment, discarding existing entries with the same or a
    /// higher index. Returns `None` if the entry would leave a gap.
    pub fn add_entry(&mut self, location: EntryLocation) -> Option<()> {
        let next = self.next();
        if next.is_some_and(|next| location.index < next) {
            self.truncate(location.index);
        }
        if self.next().is_some_and(|next| location.index > next) {
            return None;
        }
        let entries = self.segments.back_mut()?;
        if entries.locations.is_empty() {
            entries.first = location.index;
        }
        entries.locations.push(Extent { offset: location.offset, length: location.length });
        Some(())
    }

    /// Applies a record other than an entry.
    pub fn apply_record(&mut self, record: Record) {
        match record {
            Record::Entry(..) => {}
            Record::Vote(vote) => self.vote = Some(vote),
            Record::Committed(position) => self.committed = Some(position),
            Record::Truncated(from) => self.truncate(from),
            Record::Purged(upto, position) => {
                self.purged = Some(position);
                self.purged_upto = Some(upto);
                if self.next().is_some_and(|next| next <= upto + 1) {
                    self.segments.iter_mut().for_each(|entries| entries.locations.clear());
                }
            }
        }
    }

    /// The latest vote, purged and committed records, for the first frame of a new segment.
    #[must_use]
    pub fn header_records(&self) -> Vec<Record> {
        let vote = self.vote.clone().map(Record::Vote);
        let purged = self
            .purged_upto
            .zip(self.purged.clone())
            .map(|(upto, position)| Record::Purged(upto, position));
        let committed = self.committed.clone().map(Record::Committed);
        [vote, purged, committed].into_iter().flatten().collect()
    }

    /// The index after the last entry; `None` if there are no entries.
    fn next(&self) -> Option<u64> {
        self.segments
            .iter()
            .rev()
            .find(|entries| !entries.locations.is_empty())
            .map(SegmentEntries::next)
    }

    fn truncate(&mut self, from: u64) {
        for entries in
            self.segments.iter_mut().rev().filter(|entries| !entries.locations.is_empty())
        {
            if entries.next() <= from {
                return;
            }
            let kept = usize::try_from(from.saturating_sub(entries.first)).unwrap_or(usize::MAX);
            entries.locations.truncate(kept);
        }
    }

    /// The last entry.
    #[must_use]
    pub fn last(&self) -> Option<SegmentLocation> {
        let next = self.next()?;
        self.range(next - 1, next).into_iter().next()
    }

    /// Locates the entries in `start..end`.
    #[must_use]
    pub fn range(&self, start: u64, end: u64) -> Vec<SegmentLocation> {
        let start = start.max(self.purged_upto.map_or(0, |upto| upto + 1));
        let mut located = Vec::new();
        for (segment, entries) in (self.oldest..).zip(&self.segments) {
            let from = start.max(entries.first);
            let to = end.min(entries.next());
            for index in from..to.max(from) {
                let Some(Extent { offset, length }) = usize::try_from(index - entries.first)
                    .ok()
                    .and_then(|position| entries.locations.get(position))
                else {
                    break;
                };
                located.push((segment, EntryLocation { index, offset: *offset, length: *length }));
            }
        }
        located
    }

    /// Drops the leading segments that have no live entries, but never the newest. Returns their
    /// sequence numbers.
    pub fn drop_obsolete(&mut self) -> Vec<u64> {
        let upto = self.purged_upto;
        let mut dropped = Vec::new();
        while self.segments.len() > 1
            && self.segments.front().is_some_and(|entries| {
                entries.locations.is_empty() || upto.is_some_and(|upto| entries.next() <= upto + 1)
            })
        {
            self.segments.pop_front();
            dropped.push(self.oldest);
            self.oldest += 1;
        }
        dropped
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn location(index: u64) -> EntryLocation {
        EntryLocation { index, offset: u32::try_from(index).unwrap() * 10, length: 5 }
    }

    /// Segments 3, 4 and 5 with the entries 10 to 13, 14 to 16 and 17.
    fn index() -> Index {
        let mut index = Index::new(3);
        (10..14).for_each(|entry| index.add_entry(location(entry)).unwrap());
        index.next_segment();
        (14..17).for_each(|entry| index.add_entry(location(entry)).unwrap());
        index.next_segment();
        index.add_entry(location(17)).unwrap();
        index
    }

    fn locate(index: &Index, start: u64, end: u64) -> Vec<(u64, u64)> {
        index
            .range(start, end)
            .into_iter()
            .map(|(segment, location)| (segment, location.index))
            .collect()
    }

    #[test]
    fn entries_are_found_in_their_segments() {
        let index = index();
        assert_eq!(locate(&index, 12, 15), [(3, 12), (3, 13), (4, 14)]);
        assert_eq!(locate(&index, 16, u64::MAX), [(4, 16), (5, 17)]);
        assert_eq!(index.last(), Some((5, location(17))));
        assert!(locate(&index, 18, 30).is_empty() && locate(&index, 0, 10).is_empty());
    }

    #[test]
    fn truncated_entries_are_removed_and_can_be_rewritten() {
        let mut index = index();
        index.apply_record(Record::Truncated(13));
        assert_eq!(index.last(), Some((3, location(12))));
        index.add_entry(location(13)).unwrap();
        assert_eq!(locate(&index, 12, 20), [(3, 12), (5, 13)]);
        index.add_entry(location(12)).unwrap();
        assert_eq!(
            locate(&index, 11, 20),
            [(3, 11), (5, 12)],
            "rewriting an entry discards all later entries"
        );
        assert_eq!(index.add_entry(location(14)), None, "13 is missing");
    }

    #[test]
    fn fully_purged_segments_are_dropped() {
        let mut index = index();
        index.apply_record(Record::Purged(15, b"p".to_vec()));
        assert_eq!(index.drop_obsolete(), [3]);
        assert_eq!(locate(&index, 0, 20), [(4, 16), (5, 17)]);
        index.apply_record(Record::Purged(16, b"p".to_vec()));
        assert_eq!(index.drop_obsolete(), [4]);
        assert_eq!(index.drop_obsolete(), [0; 0], "the newest segment is kept");
        index.apply_record(Record::Purged(40, b"p".to_vec()));
        assert_eq!(index.last(), None);
        index.add_entry(location(41)).unwrap();
        assert_eq!(locate(&index, 0, 50), [(5, 41)], "the index restarts after a snapshot");
    }
}
