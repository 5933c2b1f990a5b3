//! Snapshots retained for paginated lists, so that later pages see the objects as they were when
//! the list began.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::snapshot::Snapshot;

/// Maximum snapshots retained per resource. Other revisions are read from the store's history.
const SNAPSHOTS_MAX: usize = 8;
/// Maximum remaining-item counts cached per snapshot.
const COUNTS_MAX: usize = 32;
/// How long a snapshot is retained.
pub(super) const SNAPSHOT_TTL: Duration = Duration::from_secs(75);

/// The unread key range of a paginated list.
#[derive(Debug, PartialEq, Eq)]
pub struct RemainingRange {
    /// Key prefix of the whole list.
    pub prefix: String,
    /// Inclusive lower bound of the remaining keys.
    pub start: String,
}

struct RetainedSnapshot {
    revision: i64,
    retained_at: Instant,
    snapshot: Snapshot,
    /// Cached `remainingItemCount` values, so that only the first page has to count objects.
    counts: VecDeque<(RemainingRange, usize)>,
}

/// Snapshots of one resource, oldest first.
#[derive(Default)]
pub(super) struct RetainedSnapshots(VecDeque<RetainedSnapshot>);

impl RetainedSnapshots {
    /// The unexpired snapshot at `revision`.
    pub fn get(&self, revision: i64, now: Instant) -> Option<Snapshot> {
        let retained = self.0.iter().find(|retained| {
            retained.revision == revision && now.duration_since(retained.retained_at) < SNAPSHOT_TTL
        })?;
        Some(retained.snapshot.clone())
    }

    /// The cached number of objects in `remainder` at `revision`.
    pub fn remaining_count(&self, revision: i64, remainder: &RemainingRange) -> Option<usize> {
        let retained = self.0.iter().find(|retained| retained.revision == revision)?;
        retained.counts.iter().find(|(key, _)| key == remainder).map(|(_, count)| *count)
    }

    /// Retains a snapshot for [`SNAPSHOT_TTL`], evicting the oldest at capacity.
    pub fn retain(
        &mut self,
        revision: i64,
        snapshot: &Snapshot,
        remaining_count: Option<(RemainingRange, usize)>,
        now: Instant,
    ) {
        self.expire(now);
        // Using a continue token does not extend its life: the snapshot's age counts from the first
        // page.
        if let Some(retained) = self.0.iter_mut().find(|retained| retained.revision == revision) {
            remaining_count
                .into_iter()
                .for_each(|remaining_count| retained.counts.push_front(remaining_count));
            retained.counts.truncate(COUNTS_MAX);
            return;
        }
        while self.0.len() >= SNAPSHOTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(RetainedSnapshot {
            revision,
            retained_at: now,
            snapshot: snapshot.clone(),
            counts: remaining_count.into_iter().collect(),
        });
    }

    /// Drops expired snapshots, which pin updated and deleted objects in memory.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|retained| now.duration_since(retained.retained_at) < SNAPSHOT_TTL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_expire_and_are_bounded_in_number() {
        let start = Instant::now();
        let mut pages = RetainedSnapshots::default();
        pages.retain(7, &Snapshot::default(), None, start);
        pages.retain(7, &Snapshot::default(), None, start + SNAPSHOT_TTL / 2);
        assert!(pages.get(7, start + SNAPSHOT_TTL / 2).is_some() && pages.get(8, start).is_none());
        assert!(
            pages.get(7, start + SNAPSHOT_TTL).is_none(),
            "later pages do not extend the lifetime of the snapshot"
        );
        pages.expire(start + SNAPSHOT_TTL);
        assert!(pages.0.is_empty());
        (0..100).for_each(|revision| pages.retain(revision, &Snapshot::default(), None, start));
        assert_eq!(pages.0.len(), SNAPSHOTS_MAX);
        assert!(pages.get(99, start).is_some());
    }

    #[test]
    fn remaining_counts_are_keyed_by_revision_prefix_and_start() {
        let now = Instant::now();
        let mut pages = RetainedSnapshots::default();
        let remainder = |prefix: &str, start: usize| RemainingRange {
            prefix: prefix.into(),
            start: format!("a/b/{start}"),
        };
        (0..100).for_each(|start| {
            pages.retain(7, &Snapshot::default(), Some((remainder("a/", start), 100 - start)), now);
        });
        assert_eq!(
            [99, 98, 0].map(|start| pages.remaining_count(7, &remainder("a/", start))),
            [Some(1), Some(2), None]
        );
        assert_eq!(
            (
                pages.remaining_count(8, &remainder("a/", 99)),
                pages.remaining_count(7, &remainder("a/b/", 99))
            ),
            (None, None)
        );
    }
}
