//! Watch responses: events that are encoded once, and the messages that address them to individual
//! watches.

use std::future::Future;

use bytes::{Bytes, BytesMut};
use kontiki_proto::etcdserverpb as pb;
use prometheus_client::metrics::gauge::Gauge;
use prost::Message;
use tokio::sync::mpsc::{self, error::TrySendError};
use tonic::Status;

use super::reply::put_message;
use crate::buffer_pool;
use crate::limits::WATCH_CHUNK_BYTES;
use crate::metrics::requests::{GaugeGuard, RequestMetrics};
use crate::watch::{History, Position, WatchError};

/// Field number of `WatchResponse.events`, the message's last field.
const EVENTS: u32 = 11;

/// The client has disconnected.
pub(super) struct Disconnected;

/// Events encoded as the `events` field of a response.
pub(super) struct EncodedEvents {
    /// A watch's position after these events.
    pub(super) position: Position,
    bytes: BytesMut,
    /// The end offset of each event in `bytes`.
    ends: Vec<usize>,
}

impl EncodedEvents {
    /// Reads and encodes the next batch of events from `position`.
    pub(super) async fn read(
        mut position: Position,
        history: &dyn History,
        current: i64,
    ) -> Result<Self, WatchError> {
        let events = position.read(history, current).await?;
        let mut bytes = BytesMut::new();
        let mut ends = Vec::with_capacity(events.len());
        for event in &events {
            prost::encoding::message::encode(EVENTS, event, &mut bytes);
            ends.push(bytes.len());
        }
        Ok(Self { position, bytes, ends })
    }

    pub(super) fn is_empty(&self) -> bool {
        self.ends.is_empty()
    }

    pub(super) fn count(&self) -> usize {
        self.ends.len()
    }

    /// Splits the events into fragments of at most `bytes_max` bytes. A larger event gets a
    /// fragment of its own.
    fn fragments(&self, bytes_max: usize) -> impl Iterator<Item = &[u8]> {
        let mut start = 0;
        let mut ends = self.ends.iter().copied().peekable();
        std::iter::from_fn(move || {
            let mut end = ends.next()?;
            while let Some(next) = ends.next_if(|next| next - start <= bytes_max) {
                end = next;
            }
            let bytes = &self.bytes[start..end];
            start = end;
            Some(bytes)
        })
    }
}

/// Buffers outgoing messages until they fill a chunk or `send` is called.
pub(super) struct Outgoing {
    chunks: mpsc::Sender<Result<Bytes, Status>>,
    /// Exclusive size limit of a fragment, unless a single event is larger.
    fragment_bytes: usize,
    buffer: Vec<u8>,
    /// Number of events in `buffer`.
    events: i64,
    /// Number of the stream's synced watches. They count as slow while the client applies
    /// backpressure.
    pub(super) synced_watches: Gauge,
    metrics: RequestMetrics,
}

impl Outgoing {
    pub(super) fn new(
        chunks: mpsc::Sender<Result<Bytes, Status>>,
        fragment_bytes: usize,
        metrics: RequestMetrics,
    ) -> Self {
        Self {
            chunks,
            fragment_bytes,
            buffer: Vec::new(),
            events: 0,
            synced_watches: Gauge::default(),
            metrics,
        }
    }

    /// Completes when the client disconnects.
    pub(super) fn closed(&self) -> impl Future<Output = ()> {
        self.chunks.closed()
    }

    /// Ends the stream with an error.
    pub(super) async fn fail(&self, status: Status) {
        drop(self.chunks.send(Err(status)).await);
    }

    /// Queues a response without events.
    pub(super) async fn push_response(
        &mut self,
        response: &pb::WatchResponse,
    ) -> Result<(), Disconnected> {
        self.put(response, &[]).await
    }

    /// Queues events for a watch, split into fragments if `fragment` is set.
    pub(super) async fn push_events(
        &mut self,
        head: pb::WatchResponse,
        events: &EncodedEvents,
        fragment: bool,
    ) -> Result<(), Disconnected> {
        self.events += i64::try_from(events.count()).unwrap_or(i64::MAX);
        let envelope_bytes = || pb::WatchResponse { fragment: true, ..head.clone() }.encoded_len();
        let bytes_max = if fragment {
            self.fragment_bytes.saturating_sub(envelope_bytes() + 1)
        } else {
            usize::MAX
        };
        let mut fragments = events.fragments(bytes_max).peekable();
        while let Some(bytes) = fragments.next() {
            let fragment = fragments.peek().is_some();
            self.put(&pb::WatchResponse { fragment, ..head.clone() }, bytes).await?;
        }
        Ok(())
    }

    async fn put(
        &mut self,
        response: &pb::WatchResponse,
        events: &[u8],
    ) -> Result<(), Disconnected> {
        put_message(response, events, &mut self.buffer);
        if self.buffer.len() >= WATCH_CHUNK_BYTES { self.send().await } else { Ok(()) }
    }

    /// Sends the buffered messages, waiting for channel capacity if necessary.
    pub(super) async fn send(&mut self) -> Result<(), Disconnected> {
        if self.buffer.is_empty() {
            return Ok(());
        }
        let chunk = buffer_pool::into_bytes(std::mem::take(&mut self.buffer));
        let events = std::mem::take(&mut self.events);
        match self.chunks.try_send(Ok(chunk)) {
            Ok(()) => Ok(()),
            Err(TrySendError::Closed(_)) => Err(Disconnected),
            Err(TrySendError::Full(chunk)) => {
                let _slow =
                    GaugeGuard::with_count(&self.metrics.slow_watches, self.synced_watches.get());
                let _pending = GaugeGuard::with_count(&self.metrics.pending_events, events);
                self.chunks.send(chunk).await.map_err(|_| Disconnected)
            }
        }
    }
}
