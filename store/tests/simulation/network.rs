//! The simulated network: streams between members that deliver bytes after a delay, or never.
//!
//! Each stream preserves order, as TCP does; different streams can overtake each other. A link that
//! is cut in one direction holds its bytes until it is restored, without notifying either side.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{Error as IoError, ErrorKind};
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::Duration;

use bytes::{Buf, Bytes};
use kontiki_store::tls::{Connection, Dial, Dialing, Io};
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::mpsc;

use crate::entropy::mix;
use crate::forgery::{Forgery, Side, Tap};
use crate::trace::Trace;

/// Capacity of a member's accept queue.
const ACCEPTED_MAX: usize = 64;
/// Time until a connection attempt over a cut link fails.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(60);

/// One-way network delay.
#[derive(Clone, Copy, Debug)]
pub struct Latency {
    /// Minimum delay.
    pub min_ms: u64,
    /// Maximum additional jitter.
    pub jitter_ms: u64,
}

pub struct Network {
    seed: u64,
    latency: Latency,
    trace: Arc<Trace>,
    inner: Mutex<Inner>,
    forgery: OnceLock<Forgery>,
}

#[derive(Default)]
struct Inner {
    listeners: BTreeMap<usize, mpsc::Sender<std::io::Result<Connection>>>,
    pipes: BTreeMap<u64, Arc<Pipe>>,
    next: u64,
    cut: BTreeSet<(usize, usize)>,
}

impl Network {
    /// Creates a network with no members attached.
    pub fn new(seed: u64, latency: Latency, trace: Arc<Trace>) -> Arc<Self> {
        Arc::new(Self { seed, latency, trace, inner: Mutex::default(), forgery: OnceLock::new() })
    }

    /// Enables tampering on all subsequently opened connections.
    pub fn forge(&self, forgery: Forgery) {
        self.forgery.get_or_init(|| forgery);
    }

    /// Attaches a member and returns its incoming connections.
    pub fn join(&self, member: usize) -> mpsc::Receiver<std::io::Result<Connection>> {
        let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
        self.inner.lock().listeners.insert(member, sender);
        receiver
    }

    /// Detaches a member. Its peers receive connection resets over links that are not cut.
    pub fn leave(&self, member: usize) {
        let mut inner = self.inner.lock();
        inner.listeners.remove(&member);
        let pipes: Vec<_> = inner.pipes.values().cloned().collect();
        let due = self.trace.now_ms() + self.latency.min_ms;
        for pipe in pipes.iter().filter(|pipe| pipe.from == member) {
            pipe.flow.lock().in_flight.push_back((due, Segment::Reset));
        }
    }

    /// Cuts or restores one direction of a link.
    pub fn set_cut(&self, from: usize, to: usize, cut: bool) {
        let mut inner = self.inner.lock();
        if cut {
            inner.cut.insert((from, to))
        } else {
            inner.cut.remove(&(from, to))
        };
    }

    /// Restores all links.
    pub fn heal(&self) {
        self.inner.lock().cut.clear();
    }

    /// Breaks all connections between two members.
    pub fn reset(&self, first: usize, second: usize) {
        let now = self.trace.now_ms();
        for pipe in self.inner.lock().pipes.values() {
            if [(first, second), (second, first)].contains(&(pipe.from, pipe.to)) {
                pipe.flow.lock().in_flight.push_back((now, Segment::Reset));
            }
        }
    }

    /// Delays a link's in-flight bytes by `by_ms`, then delivers one chunk per millisecond. Other
    /// streams overtake them.
    pub fn delay(&self, from: usize, to: usize, by_ms: u64) {
        for pipe in self.busy_pipes(from, to) {
            pipe.flow
                .lock()
                .in_flight
                .iter_mut()
                .zip(self.trace.now_ms() + by_ms..)
                .for_each(|((due, _), later)| *due = later);
        }
    }

    /// Counts a link's streams that have delayed bytes in flight and still have a reader.
    pub fn delayed_streams(&self, from: usize, to: usize) -> usize {
        let latest_due = self.trace.now_ms() + self.latency.min_ms + self.latency.jitter_ms;
        let is_late = |flow: &Flow| {
            !flow.abandoned && flow.in_flight.front().is_some_and(|(due, _)| *due > latest_due)
        };
        self.busy_pipes(from, to).iter().filter(|pipe| is_late(&pipe.flow.lock())).count()
    }

    fn busy_pipes(&self, from: usize, to: usize) -> Vec<Arc<Pipe>> {
        let has_bytes = |pipe: &Pipe| {
            matches!(pipe.flow.lock().in_flight.front(), Some((_, Segment::Bytes(_))))
        };
        self.inner
            .lock()
            .pipes
            .values()
            .filter(|pipe| (pipe.from, pipe.to) == (from, to) && has_bytes(pipe))
            .cloned()
            .collect()
    }

    /// Delivers all data that is due.
    pub fn deliver(&self) {
        let now = self.trace.now_ms();
        let inner = &mut *self.inner.lock();
        inner.pipes.retain(|number, pipe| {
            let is_connected = !inner.cut.contains(&(pipe.from, pipe.to));
            if is_connected && pipe.flow.lock().deliver(now) {
                self.trace.log(format_args!("net {}>{} stream {number}", pipe.from, pipe.to));
            }
            !pipe.flow.lock().is_closed()
        });
    }

    fn connect(self: &Arc<Self>, from: usize, to: usize) -> std::io::Result<Box<dyn Io>> {
        let inner = &mut *self.inner.lock();
        let listener = inner.listeners.get(&to).cloned().ok_or(ErrorKind::ConnectionRefused)?;
        let mut pipe = |from, to| {
            let pipe = Arc::new(Pipe {
                number: inner.next,
                from,
                to,
                network: self.clone(),
                flow: Mutex::default(),
            });
            inner.pipes.insert(inner.next, pipe.clone());
            inner.next += 1;
            pipe
        };
        let outbound = pipe(from, to);
        let inbound = pipe(to, from);
        self.trace.log(format_args!("net {from}>{to} connects"));
        let tap = self.forgery.get().copied().map(Tap::new);
        let accepted = Stream {
            reads: outbound.clone(),
            writes: inbound.clone(),
            side: Side::Acceptor,
            tap: tap.clone(),
        };
        listener
            .try_send(Ok(Connection::plaintext(Box::new(accepted))))
            .map_err(|_| ErrorKind::ConnectionRefused)?;
        Ok(Box::new(Stream { reads: inbound, writes: outbound, side: Side::Dialer, tap }))
    }

    /// The arrival time of data sent now. The jitter is a hash rather than a draw from a shared
    /// random generator, so that the number of chunks in a message does not affect the rest of the
    /// run.
    fn due(&self, pipe: u64) -> u64 {
        let now = self.trace.now_ms();
        let jitter = mix(mix(self.seed, pipe), now) % (self.latency.jitter_ms + 1);
        now + self.latency.min_ms + jitter
    }
}

/// Opens a member's outgoing connections on the simulated network.
pub struct Dialer {
    pub network: Arc<Network>,
    /// Index of the dialing member.
    pub member: usize,
}

/// A member's host name on the simulated network.
pub fn host(member: usize) -> String {
    format!("member-{member}")
}

impl Dial for Dialer {
    fn dial(&self, host: String, _port: u16) -> Dialing {
        let network = self.network.clone();
        let from = self.member;
        Box::pin(async move {
            let to = host
                .rsplit_once('-')
                .and_then(|(_, number)| number.parse().ok())
                .ok_or(ErrorKind::NotFound)?;
            tokio::time::sleep(Duration::from_millis(2 * network.latency.min_ms)).await;
            let cut = |from, to| network.inner.lock().cut.contains(&(from, to));
            if cut(from, to) || cut(to, from) {
                tokio::time::sleep(CONNECT_TIMEOUT).await;
                return Err(ErrorKind::TimedOut.into());
            }
            network.connect(from, to)
        })
    }
}

/// One direction of a stream.
struct Pipe {
    number: u64,
    from: usize,
    to: usize,
    network: Arc<Network>,
    flow: Mutex<Flow>,
}

enum Segment {
    Bytes(Bytes),
    End,
    Reset,
}

#[derive(Default)]
struct Flow {
    in_flight: VecDeque<(u64, Segment)>,
    arrived: VecDeque<Bytes>,
    reader: Option<Waker>,
    ended: bool,
    reset: bool,
    /// Whether the reading end has been dropped.
    abandoned: bool,
}

impl Flow {
    fn deliver(&mut self, now: u64) -> bool {
        let mut delivered = false;
        while self.in_flight.front().is_some_and(|(due, _)| *due <= now) {
            match self.in_flight.pop_front() {
                Some((_, Segment::Bytes(bytes))) => self.arrived.push_back(bytes),
                Some((_, Segment::End)) => self.ended = true,
                Some((_, Segment::Reset)) => self.reset = true,
                None => {}
            }
            delivered = true;
        }
        if delivered && let Some(reader) = self.reader.take() {
            reader.wake();
        }
        delivered
    }

    fn is_closed(&self) -> bool {
        self.abandoned && (self.ended || self.reset)
    }
}

/// One side of a connection.
struct Stream {
    reads: Arc<Pipe>,
    writes: Arc<Pipe>,
    side: Side,
    tap: Option<Arc<Mutex<Tap>>>,
}

impl AsyncRead for Stream {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        let mut flow = self.reads.flow.lock();
        if flow.reset {
            return Poll::Ready(Err(ErrorKind::ConnectionReset.into()));
        }
        while buffer.remaining() > 0
            && let Some(bytes) = flow.arrived.front_mut()
        {
            let length = bytes.len().min(buffer.remaining());
            buffer.put_slice(&bytes[..length]);
            bytes.advance(length);
            if bytes.is_empty() {
                flow.arrived.pop_front();
            }
        }
        if !buffer.filled().is_empty() || flow.ended {
            return Poll::Ready(Ok(()));
        }
        flow.reader = Some(context.waker().clone());
        Poll::Pending
    }
}

impl AsyncWrite for Stream {
    fn poll_write(
        self: Pin<&mut Self>,
        _: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        if self.reads.flow.lock().reset {
            return Poll::Ready(Err(IoError::from(ErrorKind::BrokenPipe)));
        }
        let mut sent = Bytes::copy_from_slice(bytes);
        if let Some(tap) = &self.tap {
            sent = tap.lock().intercept(self.side, sent);
        }
        self.writes.push(Segment::Bytes(sent));
        Poll::Ready(Ok(bytes.len()))
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        self.writes.push(Segment::End);
        Poll::Ready(Ok(()))
    }
}

impl Pipe {
    fn push(&self, segment: Segment) {
        let due = self.network.due(self.number);
        let mut flow = self.flow.lock();
        let due = flow.in_flight.back().map_or(due, |(last, _)| due.max(*last));
        flow.in_flight.push_back((due, segment));
    }
}

impl Drop for Stream {
    fn drop(&mut self) {
        self.reads.flow.lock().abandoned = true;
        self.writes.push(Segment::End);
    }
}
