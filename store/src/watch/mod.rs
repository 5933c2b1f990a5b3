//! Watches. Each has a position in the history, which its own task advances when the consumer has capacity for more events.
//!
//! Takes a [`History`] (recent events in memory, older ones on disk) and a request, and returns a bounded stream of responses.
//! A watch pulls events; nothing is pushed to it. A slow consumer therefore just reads later, from disk if necessary, and blocks
//! no one else. [`Position`] and [`resume`] decide where a watch continues and do no I/O; this file reads and waits.
//! Invariant: events arrive in revision order, none is lost or repeated, and a revision is never split.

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
pub use self::position::{Position, watched};
use crate::error::Error;
use crate::limits::WATCH_QUEUE_MAX;
use crate::mvcc::range::KeyRange;

/// A piece of history.
#[derive(Debug, Default)]
pub struct Batch {
    /// The events of the wanted keys, in order, with their previous values.
    pub events: Vec<Event>,
    /// The first revision that the batch does not cover.
    pub next: i64,
}

/// Why a watch cannot go on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lost {
    /// History before this revision is gone, and the watch is not past it.
    Compacted(i64),
    /// History is there, and cannot be read.
    Unreadable(Error),
}

/// Where watches read from.
#[async_trait]
pub trait History: Send + Sync + 'static {
    /// The last revision that may be read; changes wake the watches.
    fn revision(&self) -> watch::Receiver<i64>;
    /// Events of `range` from revision `from` on up to at most `to`; whole revisions only, at least
    /// one. Whoever `follows` has read everything before `from` as it came, and gets what is still in memory though it was
    /// compacted meanwhile.
    async fn events(&self, range: &KeyRange, from: i64, to: i64, follows: bool) -> Result<Batch, Lost>;
    /// Where watches wait for their keys; without it each looks at every revision.
    fn parking(&self) -> Option<Arc<Parking>> {
        None
    }

    /// Whether nothing of an interval has changed after one revision and up to another, as far as that is known at once.
    fn is_unchanged(&self, _range: &KeyRange, after: i64, to: i64) -> bool {
        after >= to
    }

    /// A response's header at a revision.
    fn header(&self, revision: i64) -> ResponseHeader;
}

/// Lets a watch run. Nothing is read before there is room for it.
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
            let Ok(room) = sender.reserve().await else { return };
            let Some(response) = watch.read().await else { continue };
            let ended = response.canceled;
            room.send(response);
            if ended {
                return;
            }
        }
    });
    receiver
}

impl Position {
    /// Parks the watch that is here, if it has heard all that there is for it.
    ///
    /// # Errors
    /// It has to read on: it comes back.
    pub fn park<T>(&self, history: &dyn History, parked: &mut Parked<T>, id: i64, watch: T) -> Result<(), T> {
        parked
            .park(id, self.range.clone(), watch, |range, last| self.follows() && history.is_unchanged(range, self.next - 1, last))
    }

    /// Reads on, as far as `current`: wanted events, if there are any.
    pub async fn read(&mut self, history: &dyn History, current: i64) -> Result<Vec<Event>, Lost> {
        let batch = history.events(&self.range, self.next, current, self.follows()).await?;
        Ok(self.advance(batch, current))
    }
}

/// The last response of a watch.
#[must_use]
pub fn end(history: &dyn History, watch_id: i64, lost: Lost, current: i64) -> WatchResponse {
    let (compact_revision, cancel_reason) = match lost {
        // Clients know it by the revision alone, and some of them take a reason for another error.
        Lost::Compacted(revision) => (revision, String::new()),
        Lost::Unreadable(error) => (0, error.to_string()),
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

/// One watch by itself.
pub struct Watch {
    history: Arc<dyn History>,
    watch_id: i64,
    /// It wants to know how far it has come, where there are no events too.
    progress_notify: bool,
    position: Position,
    revision: watch::Receiver<i64>,
    /// Where it waits, unless it wants to hear of every revision.
    parked: Option<Parked<()>>,
}

impl Watch {
    /// One that begins where it was asked to.
    pub fn new(history: Arc<dyn History>, request: &WatchCreateRequest) -> Self {
        let mut revision = history.revision();
        let position = Position::new(request, *revision.borrow_and_update());
        let WatchCreateRequest { watch_id, progress_notify, .. } = *request;
        let parked = history.parking().filter(|_| !progress_notify).map(Parked::new);
        Self { history, watch_id, progress_notify, position, revision, parked }
    }

    /// Waits until there is something to read; tells whether there ever will be.
    pub async fn ready(&mut self) -> bool {
        // It is parked still where the last wait was given up.
        if let Some(parked) = &mut self.parked
            && (parked.count() > 0 || self.position.park(self.history.as_ref(), parked, self.watch_id, ()).is_ok())
        {
            while parked.count() > 0 {
                parked.stirred().await;
                parked.take_woken().into_iter().for_each(|(_, (), revision)| self.position.wake_at(revision));
            }
        }
        self.revision.wait_for(|current| !self.position.is_ahead(*current)).await.is_ok()
    }

    /// Reads on, once it is ready. If there is anything to say it is in the response; after one that is canceled comes
    /// nothing more.
    pub async fn read(&mut self) -> Option<WatchResponse> {
        let current = *self.revision.borrow_and_update();
        let events = match self.position.read(self.history.as_ref(), current).await {
            Ok(events) => events,
            Err(lost) => return Some(end(self.history.as_ref(), self.watch_id, lost, current)),
        };
        if events.is_empty() && !self.progress_notify {
            return None;
        }
        let header = Some(self.history.header(self.position.next - 1));
        Some(WatchResponse { header, watch_id: self.watch_id, events, ..Default::default() })
    }
}
