//! Tracks the progress of a stream's watches and decides when one progress notification can be sent
//! for all of them.
//!
//! Watch positions are updated as events and notifications are queued on the stream. A client's
//! progress request stays pending until there is a revision that can be reported.
//! Invariant: the reported revision is not lower than any revision already sent on the stream, and
//! no watch has undelivered events at or below the reported revision.

use std::collections::BTreeMap;

/// The progress of one watch.
#[derive(Debug)]
struct WatchProgress {
    /// All events up to this revision have been queued on the stream.
    position: i64,
    /// The last revision sent to the watch, in an event or a progress notification.
    last_sent: i64,
}

/// The progress of all watches on one stream.
#[derive(Debug, Default)]
pub(super) struct Progress {
    watches: BTreeMap<i64, WatchProgress>,
    /// The store's revision at the time of the pending progress request, if any.
    requested: Option<i64>,
}

impl Progress {
    /// Registers a watch that starts after revision `position`. The client may have received that
    /// revision from another member, so no lower revision may be reported.
    pub(super) fn register(&mut self, id: i64, position: i64) {
        self.watches.insert(id, WatchProgress { position, last_sent: position });
    }

    /// Unregisters a watch.
    pub(super) fn unregister(&mut self, id: i64) {
        self.watches.remove(&id);
    }

    /// Records that revisions up to `revision` are being sent to a watch.
    pub(super) fn record_sent(&mut self, id: i64, revision: i64) {
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.last_sent = watch.last_sent.max(revision);
        }
    }

    /// Records that a watch has no undelivered events up to `revision`.
    pub(super) fn advance(&mut self, id: i64, revision: i64) {
        if let Some(watch) = self.watches.get_mut(&id) {
            watch.position = watch.position.max(revision);
        }
    }

    /// Records a progress request made at store revision `current`.
    pub(super) fn request(&mut self, current: i64) {
        self.requested.get_or_insert(current);
    }

    /// Whether a progress request is pending.
    pub(super) fn is_requested(&self) -> bool {
        self.requested.is_some()
    }

    /// The revision to report for the pending request, once the watches have caught up. Never
    /// exceeds the store's revision, `current`.
    pub(super) fn take_reportable(&mut self, current: i64) -> Option<i64> {
        let requested = self.requested?;
        let slowest = self
            .watches
            .values()
            .map(|watch| watch.position)
            .min()
            .map_or(current, |slowest| slowest.min(current));
        let last_revision =
            self.watches.values().map(|watch| watch.last_sent).max().unwrap_or_default();
        if slowest < last_revision.max(requested) {
            return None;
        }
        self.requested = None;
        for watch in self.watches.values_mut() {
            watch.last_sent = watch.last_sent.max(slowest);
        }
        Some(slowest)
    }
}

#[cfg(test)]
mod tests {
    use super::Progress;

    fn requested_at(current: i64) -> Progress {
        let mut progress = Progress::default();
        progress.request(current);
        progress
    }

    #[test]
    fn progress_reports_revision_of_slowest_watch() {
        let mut progress = requested_at(20);
        progress.register(1, 10);
        progress.register(2, 10);
        progress.advance(2, 30);
        assert_eq!(
            progress.take_reportable(30),
            None,
            "watch 1 has not reached the revision of the progress request"
        );
        progress.advance(1, 25);
        assert_eq!(progress.take_reportable(30), Some(25));
        assert_eq!(progress.take_reportable(30), None, "each progress request gets one response");
    }

    #[test]
    fn progress_is_never_below_an_event_already_sent() {
        let mut progress = requested_at(10);
        progress.register(1, 10);
        progress.register(2, 10);
        progress.record_sent(1, 12);
        progress.advance(1, 12);
        assert_eq!(
            progress.take_reportable(12),
            None,
            "watch 2 may have undelivered events at revisions 11 and 12"
        );
        progress.advance(2, 12);
        assert_eq!(
            progress.take_reportable(12),
            Some(12),
            "progress is reported once watch 2 has caught up"
        );
    }

    #[test]
    fn watch_from_past_revision_does_not_regress_progress() {
        let mut progress = requested_at(50);
        progress.register(1, 50);
        assert_eq!(progress.take_reportable(50), Some(50));
        progress.register(2, 5);
        progress.request(50);
        assert_eq!(progress.take_reportable(50), None);
        progress.unregister(2);
        assert_eq!(progress.take_reportable(50), Some(50));
    }

    #[test]
    fn progress_waits_for_remaining_fragments() {
        let mut progress = requested_at(7);
        progress.register(1, 7);
        progress.record_sent(1, 9);
        assert_eq!(progress.take_reportable(9), None);
        progress.advance(1, 9);
        assert_eq!(progress.take_reportable(9), Some(9));
    }

    #[test]
    fn progress_waits_until_member_reaches_watch_start() {
        let mut progress = requested_at(50);
        progress.register(1, 99);
        assert_eq!(
            [50, 98, 99].map(|current| progress.take_reportable(current)),
            [None, None, Some(99)]
        );
    }
}
