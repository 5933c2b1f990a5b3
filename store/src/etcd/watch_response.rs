//! Watch responses: events that are encoded once, and the messages that address them to individual watches.

use std::future::Future;

use bytes::{Bytes, BytesMut};
use kontiki_proto::etcdserverpb as pb;
use prometheus_client::metrics::gauge::Gauge;
use prost::Message;
use tokio::sync::mpsc::{self, error::TrySendError};
use tonic::Status;

use super::reply::put_message;
use crate::buffer_pool;
use crate::limits::WATCH_PIECE_BYTES;
use crate::metrics::requests::{Counted, Served};
use crate::watch::{History, Lost, Position};

/// Number of the field of a `WatchResponse` that has its events, the last one.
const EVENTS: u32 = 11;

/// The client is no longer there.
pub(super) struct Gone;

/// Events, as they stand in a response.
pub(super) struct EncodedEvents {
    /// Where a watch is that has heard them.
    pub(super) position: Position,
    bytes: BytesMut,
    /// Where each event ends.
    ends: Vec<usize>,
}

impl EncodedEvents {
    /// Reads what comes after a position.
    pub(super) async fn read(mut position: Position, history: &dyn History, current: i64) -> Result<Self, Lost> {
        let events = position.read(history, current).await?;
        let (mut bytes, mut ends) = (BytesMut::new(), Vec::with_capacity(events.len()));
        for event in &events {
            prost::encoding::message::encode(EVENTS, event, &mut bytes);
            ends.push(bytes.len());
        }
        Ok(Self { position, bytes, ends })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    /// How many events there are.
    pub(super) fn count(&self) -> usize {
        self.ends.len()
    }

    /// The events in parts of no more than so many bytes, but for those that are larger by themselves.
    fn parts(&self, bytes_max: usize) -> impl Iterator<Item = &[u8]> {
        let (mut begin, mut ends) = (0, self.ends.iter().copied().peekable());
        std::iter::from_fn(move || {
            let mut end = ends.next()?;
            while let Some(next) = ends.next_if(|next| next - begin <= bytes_max) {
                end = next;
            }
            let part = &self.bytes[begin..end];
            begin = end;
            Some(part)
        })
    }
}

/// Messages on their way out. They gather until they are worth a piece, or until there is no more to say.
pub(super) struct Outgoing {
    pieces: mpsc::Sender<Result<Bytes, Status>>,
    /// Bytes that a fragment stays below, unless one event alone has more.
    fragment_bytes: usize,
    gathered: Vec<u8>,
    /// Events among them.
    events: i64,
    /// Watches of the stream that keep up, as long as the client takes what they are told.
    pub(super) following: Gauge,
    served: Served,
}

impl Outgoing {
    pub(super) fn new(pieces: mpsc::Sender<Result<Bytes, Status>>, fragment_bytes: usize, served: Served) -> Self {
        Self { pieces, fragment_bytes, gathered: Vec::new(), events: 0, following: Gauge::default(), served }
    }

    /// Until the client goes.
    pub(super) fn closed(&self) -> impl Future<Output = ()> {
        self.pieces.closed()
    }

    /// Ends the stream.
    pub(super) async fn fail(&self, status: Status) {
        drop(self.pieces.send(Err(status)).await);
    }

    /// Says something that has no events.
    pub(super) async fn say(&mut self, response: &pb::WatchResponse) -> Result<(), Gone> {
        self.put(response, &[]).await
    }

    /// Tells a watch of events; in fragments, where it asked for them.
    pub(super) async fn tell(&mut self, head: pb::WatchResponse, told: &EncodedEvents, fragment: bool) -> Result<(), Gone> {
        self.events += i64::try_from(told.count()).unwrap_or(i64::MAX);
        let around = || pb::WatchResponse { fragment: true, ..head.clone() }.encoded_len();
        let bytes_max = if fragment { self.fragment_bytes.saturating_sub(around() + 1) } else { usize::MAX };
        let mut parts = told.parts(bytes_max).peekable();
        while let Some(part) = parts.next() {
            let fragment = parts.peek().is_some();
            self.put(&pb::WatchResponse { fragment, ..head.clone() }, part).await?;
        }
        Ok(())
    }

    async fn put(&mut self, response: &pb::WatchResponse, events: &[u8]) -> Result<(), Gone> {
        put_message(response, events, &mut self.gathered);
        if self.gathered.len() >= WATCH_PIECE_BYTES { self.send().await } else { Ok(()) }
    }

    /// Sends what has gathered, once there is room for it.
    pub(super) async fn send(&mut self) -> Result<(), Gone> {
        if self.gathered.is_empty() {
            return Ok(());
        }
        let piece = buffer_pool::written(std::mem::take(&mut self.gathered));
        let events = std::mem::take(&mut self.events);
        match self.pieces.try_send(Ok(piece)) {
            Ok(()) => Ok(()),
            Err(TrySendError::Closed(_)) => Err(Gone),
            Err(TrySendError::Full(piece)) => {
                let _slow = Counted::many(&self.served.slow_watches, self.following.get());
                let _pending = Counted::many(&self.served.pending_events, events);
                self.pieces.send(piece).await.map_err(|_| Gone)
            }
        }
    }
}
