//! Watches. Each watch has a position in the history, which the watch's task advances when the
//! consumer has capacity for more events.
//!
//! Takes a [`History`] (recent events in memory, older events on disk) and a request, and returns a
//! bounded stream of responses. A watch pulls events; nothing is pushed to it. A slow consumer
//! therefore just reads later, from disk if necessary, without blocking writers or other watches.
//! [`Position`] and [`resume`] decide where a watch continues and do no I/O; this module does the
//! reading and waiting.
//! Invariant: events arrive in revision order, none is lost or repeated, and a revision is never
//! split.

pub mod parking;
mod position;
mod ranges;
pub mod resume;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use async_trait::async_trait;
use kontiki_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kontiki_proto::mvccpb::Event;
use tokio::sync::{mpsc, watch};

use self::parking::{Parked, Parking};
pub use self::position::{Position, watched_range};
use crate::error::Error;
use crate::limits::WATCH_QUEUE_MAX;
use crate::mvcc::range::KeyRange;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{WatchError as Lost, cancel_response as end, watched_range as watched};

/// The events of a contiguous range of revisions.
#[derive(Debug, Default)]
pub struct Batch {
    /// The events of the watched keys, in order, with their previous values.
    pub events: Vec<Event>,
    /// The first revision that the batch does not cover.
    pub next: i64,
}

/// The reason that a watch cannot continue.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum WatchError {
    /// The watch needs history before this compacted revision.
    Compacted(i64),
    /// The history exists but cannot be read.
    Unreadable(Error),
}

/// The event source of watches.
#[async_trait]
pub trait History: Send + Sync + 'static {
    /// Subscribes to the latest readable revision; changes wake the watches.
    fn revision(&self) -> watch::Receiver<i64>;
    /// Returns the events of `range` from revision `from` up to at most `to`, covering one or more
    /// whole revisions. If `is_live` is set, the watch is live and also gets compacted events that
    /// are still in memory.
    async fn events(
        &self,
        range: &KeyRange,
        from: i64,
        to: i64,
        is_live: bool,
    ) -> Result<Batch, WatchError>;
    /// The registry of parked watches. Without one, every watch wakes on every revision.
    fn parking(&self) -> Option<Arc<Parking>> {
        None
    }

    /// Whether no key in `range` changed in the revisions `(after, to]`. Returns false if that
    /// cannot be determined cheaply.
    fn is_unchanged(&self, _range: &KeyRange, after: i64, to: i64) -> bool {
        after >= to
    }

    /// Builds a response header for `revision`.
    fn header(&self, revision: i64) -> ResponseHeader;
}

/// Spawns a watch's task. It reads events only when the returned channel has capacity.
pub fn start(mut watch: Watch) -> mpsc::Receiver<WatchResponse> {
    let (sender, receiver) = mpsc::channel(WATCH_QUEUE_MAX);
    tokio::spawn(async move {
        loop {
            let ready = tokio::select! {
                ready = watch.ready() => ready,
                () = sender.closed() => return,
            };
            if !ready {
                return;
            }
            let Ok(permit) = sender.reserve().await else { return };
            let Some(response) = watch.read().await else { continue };
            let ended = response.canceled;
            permit.send(response);
            if ended {
                return;
            }
        }
    });
    receiver
}

impl Position {
    /// Parks the watch at this position if it has no unread events.
    ///
    /// # Errors
    /// Returns `watch` if it must continue reading.
    pub fn park<T>(
        &self,
        history: &dyn History,
        parked: &mut Parked<T>,
        id: i64,
        watch: T,
    ) -> Result<(), T> {
        parked.park(id, self.range.clone(), watch, |range, last| {
            self.is_live() && history.is_unchanged(range, self.next - 1, last)
        })
    }

    /// Reads the next batch, up to revision `current`, and returns the matching events.
    pub async fn read(
        &mut self,
        history: &dyn History,
        current: i64,
    ) -> Result<Vec<Event>, WatchError> {
        let batch = history.events(&self.range, self.next, current, self.is_live()).await?;
        Ok(self.advance(batch, current))
    }
}

/// Builds the final response of a watch that cannot continue.
#[must_use]
pub fn cancel_response(
    history: &dyn History,
    watch_id: i64,
    reason: WatchError,
    current: i64,
) -> WatchResponse {
    let (compact_revision, cancel_reason) = match reason {
        // Clients detect compaction by the revision alone, and some treat a cancel reason as a
        // different error.
        WatchError::Compacted(revision) => (revision, String::new()),
        WatchError::Unreadable(error) => (0, error.to_string()),
    };
    WatchResponse {
        header: Some(history.header(current)),
        watch_id,
        canceled: true,
        compact_revision,
        cancel_reason,
        ..Default::default()
    }
}

/// A standalone watch.
pub struct Watch {
    history: Arc<dyn History>,
    watch_id: i64,
    /// Whether to report progress even when there are no events.
    progress_notify: bool,
    position: Position,
    revision: watch::Receiver<i64>,
    /// `None` if the watch wakes on every revision instead of parking.
    parked: Option<Parked<()>>,
}

impl Watch {
    /// Creates a watch at the requested start revision.
    pub fn new(history: Arc<dyn History>, request: &WatchCreateRequest) -> Self {
        let mut revision = history.revision();
        let position = Position::new(request, *revision.borrow_and_update());
        let WatchCreateRequest { watch_id, progress_notify, .. } = *request;
        let parked = history.parking().filter(|_| !progress_notify).map(Parked::new);
        Self { history, watch_id, progress_notify, position, revision, parked }
    }

    /// Waits until there is a revision to read. Returns false if the history has been closed.
    pub async fn ready(&mut self) -> bool {
        // The watch is still parked if the previous call was cancelled.
        if let Some(parked) = &mut self.parked
            && (parked.count() > 0
                || self.position.park(self.history.as_ref(), parked, self.watch_id, ()).is_ok())
        {
            while parked.count() > 0 {
                parked.wait_for_wakeup().await;
                parked
                    .take_woken()
                    .into_iter()
                    .for_each(|(_, (), revision)| self.position.wake_at(revision));
            }
        }
        self.revision.wait_for(|current| !self.position.is_ahead(*current)).await.is_ok()
    }

    /// Reads the next batch once the watch is ready. Returns `None` if there is nothing to send. A
    /// response with `canceled` set is the last.
    pub async fn read(&mut self) -> Option<WatchResponse> {
        let current = *self.revision.borrow_and_update();
        let events = match self.position.read(self.history.as_ref(), current).await {
            Ok(events) => events,
            Err(reason) => {
                return Some(cancel_response(
                    self.history.as_ref(),
                    self.watch_id,
                    reason,
                    current,
                ));
            }
        };
        if events.is_empty() && !self.progress_notify {
            return None;
        }
        let header = Some(self.history.header(self.position.next - 1));
        Some(WatchResponse { header, watch_id: self.watch_id, events, ..Default::default() })
    }
}
