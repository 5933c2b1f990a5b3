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
pub struct Remainder {
    /// Key prefix of the whole list.
    pub prefix: String,
    /// Inclusive lower bound of the remaining keys.
    pub start: String,
}

struct RetainedSnapshot {
    revision: i64,
    since: Instant,
    snapshot: Snapshot,
    /// Cached `remainingItemCount` values, so that only the first page has to count objects.
    counts: VecDeque<(Remainder, usize)>,
}

/// Snapshots of one resource, oldest first.
#[derive(Default)]
pub(super) struct Pages(VecDeque<RetainedSnapshot>);

impl Pages {
    /// The unexpired snapshot at `revision`.
    pub fn of(&self, revision: i64, now: Instant) -> Option<Snapshot> {
        let kept = self.0.iter().find(|kept| {
            kept.revision == revision && now.duration_since(kept.since) < SNAPSHOT_TTL
        })?;
        Some(kept.snapshot.clone())
    }

    /// The cached number of objects in `rest` at `revision`.
    pub fn counted(&self, revision: i64, rest: &Remainder) -> Option<usize> {
        let kept = self.0.iter().find(|kept| kept.revision == revision)?;
        kept.counts.iter().find(|(known, _)| known == rest).map(|(_, count)| *count)
    }

    /// Retains a snapshot for [`SNAPSHOT_TTL`], evicting the oldest at capacity.
    pub fn keep(
        &mut self,
        revision: i64,
        snapshot: &Snapshot,
        counted: Option<(Remainder, usize)>,
        now: Instant,
    ) {
        self.expire(now);
        // Using a continue token does not extend its life: the snapshot's age counts from the first
        // page.
        if let Some(kept) = self.0.iter_mut().find(|kept| kept.revision == revision) {
            counted.into_iter().for_each(|counted| kept.counts.push_front(counted));
            kept.counts.truncate(COUNTS_MAX);
            return;
        }
        while self.0.len() >= SNAPSHOTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(RetainedSnapshot {
            revision,
            since: now,
            snapshot: snapshot.clone(),
            counts: counted.into_iter().collect(),
        });
    }

    /// Drops expired snapshots, which pin updated and deleted objects in memory.
    pub fn expire(&mut self, now: Instant) {
        self.0.retain(|kept| now.duration_since(kept.since) < SNAPSHOT_TTL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_expire_and_are_bounded_in_number() {
        let begin = Instant::now();
        let mut pages = Pages::default();
        pages.keep(7, &Snapshot::default(), None, begin);
        pages.keep(7, &Snapshot::default(), None, begin + SNAPSHOT_TTL / 2);
        assert!(pages.of(7, begin + SNAPSHOT_TTL / 2).is_some() && pages.of(8, begin).is_none());
        assert!(
            pages.of(7, begin + SNAPSHOT_TTL).is_none(),
            "later pages do not extend the lifetime of the snapshot"
        );
        pages.expire(begin + SNAPSHOT_TTL);
        assert!(pages.0.is_empty());
        (0..100).for_each(|revision| pages.keep(revision, &Snapshot::default(), None, begin));
        assert_eq!(pages.0.len(), SNAPSHOTS_MAX);
        assert!(pages.of(99, begin).is_some());
    }

    #[test]
    fn remaining_counts_are_keyed_by_revision_prefix_and_start() {
        let now = Instant::now();
        let mut pages = Pages::default();
        let rest = |prefix: &str, start: usize| Remainder {
            prefix: prefix.into(),
            start: format!("a/b/{start}"),
        };
        (0..100).for_each(|start| {
            pages.keep(7, &Snapshot::default(), Some((rest("a/", start), 100 - start)), now)
        });
        assert_eq!(
            [99, 98, 0].map(|start| pages.counted(7, &rest("a/", start))),
            [Some(1), Some(2), None]
        );
        assert_eq!(
            (pages.counted(8, &rest("a/", 99)), pages.counted(7, &rest("a/b/", 99))),
            (None, None)
        );
    }
}
