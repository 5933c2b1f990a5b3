//! Watches: a position in history for each, moved forward by a task of its own when there is room for what it reads.
//!
//! In comes a [`History`] (recent events in memory, older ones from disk) and a request; out comes a
//! bounded stream of responses. A watch pulls; nothing is pushed to it. So a slow consumer merely
//! reads later, from disk if it must, and holds up nobody.
//! Invariant: events arrive in revision order, none lost or repeated, a revision never split.

pub mod parking;
mod ranges;

use std::sync::Arc;

use async_trait::async_trait;
use kontiki_proto::etcdserverpb::watch_create_request::FilterType;
use kontiki_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use kontiki_proto::mvccpb::{Event, event::EventType};
use tokio::sync::{mpsc, watch};

use self::parking::{Parked, Parking};
use crate::error::Error;
use crate::fault::{self, Mistake};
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

impl Batch {
    /// The same for whoever begins there: what was before the compacted revision is gone, even while somebody still has it.
    #[must_use]
    pub fn without_compacted(mut self, compacted: i64) -> Self {
        let is_oldest = |event: &&mut Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= compacted);
        self.events.iter_mut().take_while(is_oldest).for_each(|event| event.prev_kv = None);
        self
    }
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

/// The keys that a watch wants. Unlike elsewhere, an empty key is the first of all keys.
#[must_use]
pub fn watched(request: &WatchCreateRequest) -> (bytes::Bytes, bytes::Bytes) {
    let first = bytes::Bytes::from_static(b"\0");
    (if request.key.is_empty() { first } else { request.key.clone() }, request.range_end.clone())
}

fn is_left_out(event: &Event) -> bool {
    fault::makes(Mistake::SkippedEvent) && event.kv.as_ref().is_some_and(|kv| kv.mod_revision % 7 == 0)
}

/// What a watch wants, and how far it has come. Watches of which this is the same read the same.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct Position {
    range: KeyRange,
    /// Kinds of events that it does not want.
    filters: Vec<i32>,
    prev_kv: bool,
    /// The first revision that it has not read.
    pub next: i64,
    /// It has once read everything that there was, or began with what was to come.
    follows: bool,
}

impl Position {
    /// The beginning of a watch, where the last revision is `current`.
    #[must_use]
    pub fn new(request: &WatchCreateRequest, current: i64) -> Self {
        let next = if request.start_revision > 0 { request.start_revision } else { current + 1 };
        let (key, range_end) = watched(request);
        Self {
            range: KeyRange::new(&key, &range_end),
            filters: request.filters.clone(),
            prev_kv: request.prev_kv,
            next,
            follows: next > current,
        }
    }

    /// Whether it has once read all that there was.
    #[must_use]
    pub fn follows(&self) -> bool {
        self.follows
    }

    /// Parks the watch that is here, if it has heard all that there is for it.
    ///
    /// # Errors
    /// It has to read on: it comes back.
    pub fn park<T>(&self, history: &dyn History, parked: &mut Parked<T>, id: i64, watch: T) -> Result<(), T> {
        parked.park(id, self.range.clone(), watch, |range, last| self.follows && history.is_unchanged(range, self.next - 1, last))
    }

    /// Goes on to the revision for which it was woken: there was nothing for it before.
    pub fn wake_at(&mut self, revision: i64) {
        self.next = self.next.max(revision + i64::from(fault::makes(Mistake::LateWaking) && revision % 7 == 0));
    }

    /// Reads on, as far as `current`: wanted events, if there are any.
    pub async fn read(&mut self, history: &dyn History, current: i64) -> Result<Vec<Event>, Lost> {
        let mut batch = history.events(&self.range, self.next, current, self.follows).await?;
        batch.events.retain(|event| !is_left_out(event));
        if fault::makes(Mistake::RepeatedEvent) && batch.next % 7 == 0 {
            batch.events.extend(batch.events.last().cloned());
        }
        self.next = batch.next;
        self.follows |= batch.next > current;
        let filtered = |event: &Event| {
            let kind = if event.r#type == EventType::Put as i32 { FilterType::Noput } else { FilterType::Nodelete };
            self.filters.contains(&(kind as i32))
        };
        batch.events.retain(|event| !filtered(event));
        if !self.prev_kv {
            for event in &mut batch.events {
                event.prev_kv = None;
            }
        }
        Ok(batch.events)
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
        let next = self.position.next;
        self.revision.wait_for(|current| *current >= next).await.is_ok()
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
