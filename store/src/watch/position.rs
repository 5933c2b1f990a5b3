//! A watch's position in the history. Takes the watch request and batches of history, and returns
//! the events to send. No I/O.
//!
//! A watch that starts at a past revision reads history until it has caught up; from then on it is
//! live, even if it lags again. A watch that has read every revision waits for the next.
//! [`super::resume`] defines how a compaction affects each state.

use kontiki_proto::etcdserverpb::WatchCreateRequest;
use kontiki_proto::etcdserverpb::watch_create_request::FilterType;
use kontiki_proto::mvccpb::{Event, event::EventType};

use super::Batch;
use crate::fault::{self, InjectedBug};
use crate::mvcc::range::KeyRange;

/// Returns a watch's key and range end. Unlike in other requests, an empty key means the smallest
/// key.
#[must_use]
pub fn watched_range(request: &WatchCreateRequest) -> (bytes::Bytes, bytes::Bytes) {
    let first = bytes::Bytes::from_static(b"\0");
    (if request.key.is_empty() { first } else { request.key.clone() }, request.range_end.clone())
}

fn is_skipped_by_injected_bug(event: &Event) -> bool {
    fault::is_injected(InjectedBug::SkippedEvent)
        && event.kv.as_ref().is_some_and(|kv| kv.mod_revision % 7 == 0)
}

/// A watch's key range, filters and next revision. Watches with equal positions receive the same
/// events.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Position {
    pub(super) range: KeyRange,
    /// Event types to filter out.
    filters: Vec<i32>,
    prev_kv: bool,
    /// The first revision that the watch has not read.
    pub next: i64,
    /// Whether the watch is live: it has caught up once, or started at a future revision.
    is_live: bool,
}

impl Position {
    /// The initial position of a watch created at store revision `current`.
    #[must_use]
    pub fn new(request: &WatchCreateRequest, current: i64) -> Self {
        let next = if request.start_revision > 0 { request.start_revision } else { current + 1 };
        let (key, range_end) = watched_range(request);
        Self {
            range: KeyRange::new(&key, &range_end),
            filters: request.filters.clone(),
            prev_kv: request.prev_kv,
            next,
            is_live: next > current,
        }
    }

    /// Whether the watch is live, i.e. has caught up at least once.
    #[must_use]
    pub fn is_live(&self) -> bool {
        self.is_live
    }

    /// Whether the next revision to read is later than the store revision `current`.
    #[must_use]
    pub fn is_ahead(&self, current: i64) -> bool {
        self.next > current
    }

    /// Skips ahead to the revision that woke the watch. Earlier revisions have no events for the
    /// watch.
    pub fn wake_at(&mut self, revision: i64) {
        self.next = self.next.max(
            revision + i64::from(fault::is_injected(InjectedBug::LateWaking) && revision % 7 == 0),
        );
    }

    /// Advances past a batch read at store revision `current`, and returns the events that pass the
    /// watch's filters.
    pub fn advance(&mut self, mut batch: Batch, current: i64) -> Vec<Event> {
        batch.events.retain(|event| !is_skipped_by_injected_bug(event));
        if fault::is_injected(InjectedBug::RepeatedEvent) && batch.next % 7 == 0 {
            batch.events.extend(batch.events.last().cloned());
        }
        self.next = batch.next;
        self.is_live |= batch.next > current;
        let filtered = |event: &Event| {
            let kind = if event.r#type == EventType::Put as i32 {
                FilterType::Noput
            } else {
                FilterType::Nodelete
            };
            self.filters.contains(&(kind as i32))
        };
        batch.events.retain(|event| !filtered(event));
        if !self.prev_kv {
            for event in &mut batch.events {
                event.prev_kv = None;
            }
        }
        batch.events
    }
}
