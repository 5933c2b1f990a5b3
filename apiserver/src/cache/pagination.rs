//! Snapshots retained for paginated lists, so that later pages see the objects as they were when the list began.

use std::{
    collections::VecDeque,
    time::{Duration, Instant},
};

use super::snapshot::Snapshot;

/// Snapshots that are kept of a resource; what is not kept comes from the store's history.
const SNAPSHOTS_MAX: usize = 8;
/// Pages of a snapshot of which it is kept how much follows them.
const COUNTS_MAX: usize = 32;
/// How long one is kept.
pub(super) const KEPT: Duration = Duration::from_secs(75);

/// What is left of a list: the objects under a prefix, from a key on.
#[derive(Debug, PartialEq, Eq)]
pub struct Remainder {
    /// What all keys of the list begin with.
    pub prefix: String,
    /// The least of those that are left.
    pub start: String,
}

struct Kept {
    revision: i64,
    since: Instant,
    snapshot: Snapshot,
    /// Each page says how many objects follow it: the first counts them, and the others need not.
    counts: VecDeque<(Remainder, usize)>,
}

/// Snapshots of one resource, oldest first.
#[derive(Default)]
pub(super) struct Pages(VecDeque<Kept>);

impl Pages {
    /// The one of a revision.
    pub fn of(&self, revision: i64, now: Instant) -> Option<Snapshot> {
        let kept = self.0.iter().find(|kept| kept.revision == revision && now.duration_since(kept.since) < KEPT)?;
        Some(kept.snapshot.clone())
    }

    /// How many objects a rest of it has, if that is known.
    pub fn counted(&self, revision: i64, rest: &Remainder) -> Option<usize> {
        let kept = self.0.iter().find(|kept| kept.revision == revision)?;
        kept.counts.iter().find(|(known, _)| known == rest).map(|(_, count)| *count)
    }

    /// Keeps one for a while.
    pub fn keep(&mut self, revision: i64, snapshot: &Snapshot, counted: Option<(Remainder, usize)>, now: Instant) {
        self.let_go(now);
        // A token does not live for ever by being used: the snapshot is as old as the list.
        if let Some(kept) = self.0.iter_mut().find(|kept| kept.revision == revision) {
            counted.into_iter().for_each(|counted| kept.counts.push_front(counted));
            kept.counts.truncate(COUNTS_MAX);
            return;
        }
        while self.0.len() >= SNAPSHOTS_MAX {
            self.0.pop_front();
        }
        self.0.push_back(Kept { revision, since: now, snapshot: snapshot.clone(), counts: counted.into_iter().collect() });
    }

    /// Lets those go whose time is over: each holds objects that have changed or are gone.
    pub fn let_go(&mut self, now: Instant) {
        self.0.retain(|kept| now.duration_since(kept.since) < KEPT);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_snapshot_is_kept_for_its_time_and_no_longer() {
        let (begin, mut pages) = (Instant::now(), Pages::default());
        pages.keep(7, &Snapshot::default(), None, begin);
        pages.keep(7, &Snapshot::default(), None, begin + KEPT / 2);
        assert!(pages.of(7, begin + KEPT / 2).is_some() && pages.of(8, begin).is_none());
        assert!(pages.of(7, begin + KEPT).is_none(), "it is as old as its list");
        pages.let_go(begin + KEPT);
        assert!(pages.0.is_empty());
        (0..100).for_each(|revision| pages.keep(revision, &Snapshot::default(), None, begin));
        assert_eq!(pages.0.len(), SNAPSHOTS_MAX);
        assert!(pages.of(99, begin).is_some());
    }

    #[test]
    fn a_count_is_that_of_its_revision_its_prefix_and_its_start() {
        let (now, mut pages) = (Instant::now(), Pages::default());
        let rest = |prefix: &str, start: usize| Remainder { prefix: prefix.into(), start: format!("a/b/{start}") };
        (0..100).for_each(|start| pages.keep(7, &Snapshot::default(), Some((rest("a/", start), 100 - start)), now));
        assert_eq!([99, 98, 0].map(|start| pages.counted(7, &rest("a/", start))), [Some(1), Some(2), None]);
        assert_eq!((pages.counted(8, &rest("a/", 99)), pages.counted(7, &rest("a/b/", 99))), (None, None));
    }
}
