//! Heartbeats to one peer. The caller waits for a response only until the next heartbeat is due.
//! The connection and any handshake in progress must survive that timeout. Otherwise every
//! heartbeat would restart the handshake, and a slightly slow peer would never be reached.

use std::collections::VecDeque;
use std::io::Error as IoError;
use std::time::Instant;

use futures::future::BoxFuture;
use futures::{SinkExt, StreamExt};
use kontiki_proto::kontiki::store::v1 as pb;
use prometheus_client::metrics::histogram::Histogram;
use tokio_util::task::AbortOnDropHandle;

use super::{FramedConnection, Purpose, closed_error};
use crate::raft::network::Network;

/// Number of heartbeats without a response after which the connection is considered lost. A
/// handshake takes three round trips, and each may last up to two heartbeat intervals.
const MISSED_MAX: u32 = 6;

type DialResult = Result<FramedConnection<pb::AppendResponse>, IoError>;
/// A connection attempt.
type DialFuture = BoxFuture<'static, DialResult>;

/// The heartbeat connection to a peer. Cancelling a heartbeat aborts neither the handshake nor the
/// connection.
#[derive(Default)]
pub struct Heartbeats {
    dialing: Option<AbortOnDropHandle<DialResult>>,
    connection: Option<FramedConnection<pb::AppendResponse>>,
    /// Send times of the heartbeats with outstanding responses.
    sent_at: VecDeque<Instant>,
    /// Number of heartbeats attempted since the last response.
    missed: u32,
}

impl Heartbeats {
    /// Sends a heartbeat and waits for its response.
    pub async fn send(
        &mut self,
        network: &Network,
        member: u64,
        url: &str,
        request: pb::AppendRequest,
    ) -> Result<pb::AppendResponse, IoError> {
        let dial = || -> DialFuture {
            let network = network.clone();
            let url = url.to_owned();
            Box::pin(async move { super::dial(&network, member, &url, Purpose::Appends).await })
        };
        self.send_with(dial, request, &network.counters_or_create(member).round_trip).await
    }

    /// Like `send`, but dials with `dial`. Records each response's latency in `round_trip`.
    async fn send_with(
        &mut self,
        dial: impl Fn() -> DialFuture,
        request: pb::AppendRequest,
        round_trip: &Histogram,
    ) -> Result<pb::AppendResponse, IoError> {
        if self.missed >= MISSED_MAX
            || self.connection.as_ref().is_some_and(|connection| connection.get_ref().is_outdated())
        {
            *self = Self::default();
        }
        self.missed += 1;
        let was_open = self.connection.is_some();
        let response = match self.exchange(&dial, request.clone(), round_trip).await {
            // A reused connection may have been closed even though the peer is up, so retry on a
            // new one.
            Err(_) if was_open => {
                *self = Self::default();
                self.exchange(&dial, request, round_trip).await
            }
            response => response,
        };
        // The peer closes the connection after a rejection.
        use pb::append_response::Result::{Partial, Success};
        if !response.as_ref().is_ok_and(|response| matches!(response.result(), Success | Partial)) {
            *self = Self::default();
        }
        response
    }

    async fn exchange(
        &mut self,
        dial: impl Fn() -> DialFuture,
        request: pb::AppendRequest,
        round_trip: &Histogram,
    ) -> Result<pb::AppendResponse, IoError> {
        let connection = match &mut self.connection {
            Some(connection) => connection,
            None => {
                let dialed = self
                    .dialing
                    .get_or_insert_with(|| AbortOnDropHandle::new(tokio::spawn(dial())))
                    .await;
                self.dialing = None;
                self.connection.insert(dialed.map_err(IoError::other)??)
            }
        };
        connection.feed(request).await?;
        self.sent_at.push_back(Instant::now());
        SinkExt::<pb::AppendRequest>::flush(connection).await?;
        loop {
            let response = connection.next().await.ok_or_else(closed_error)??;
            self.missed = 0;
            if let Some(sent_at) = self.sent_at.pop_front() {
                round_trip.observe(sent_at.elapsed().as_secs_f64());
            }
            // Skip the responses to earlier, cancelled heartbeats.
            if self.sent_at.is_empty() {
                return Ok(response);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering};
    use std::time::Duration;

    use pb::append_response::Result::Success;
    use tokio::time::{Instant, sleep, sleep_until, timeout};

    use super::*;
    use crate::metrics::peers::Peers;
    use crate::raft::framed::{MessageCodec, RemotePeer, framed};
    use crate::tls::Connection;

    const INTERVAL: Duration = Duration::from_millis(50);

    /// A fake peer with fixed handshake and response latencies that counts its connections. It
    /// echoes each heartbeat's previous log ID.
    struct Peer {
        handshake: Duration,
        round_trip: Duration,
        dials: Arc<AtomicUsize>,
    }

    impl Peer {
        fn new(handshake: Duration, round_trip: Duration) -> Self {
            Self { handshake, round_trip, dials: Arc::default() }
        }

        fn dial(&self) -> DialFuture {
            let handshake = self.handshake;
            let round_trip = self.round_trip;
            self.dials.fetch_add(1, Ordering::Relaxed);
            Box::pin(async move {
                sleep(handshake).await;
                let (local, remote) = tokio::io::duplex(1 << 16);
                tokio::spawn(respond(remote, round_trip));
                Ok(framed(Connection::plaintext(Box::new(local)), remote_peer()))
            })
        }
    }

    fn remote_peer() -> RemotePeer {
        RemotePeer::Known(Peers::default().of(1))
    }

    /// Responds to each request after `round_trip`, independently of earlier responses.
    async fn respond(connection: tokio::io::DuplexStream, round_trip: Duration) {
        let (read, write) = tokio::io::split(connection);
        let mut requests = tokio_util::codec::FramedRead::new(
            read,
            MessageCodec::<pb::AppendRequest>::new(remote_peer()),
        );
        let mut responses = tokio_util::codec::FramedWrite::new(
            write,
            MessageCodec::<pb::AppendRequest>::new(remote_peer()),
        );
        let (due, mut next) = tokio::sync::mpsc::channel(64);
        tokio::spawn(async move {
            while let Some((at, log_id)) = next.recv().await {
                sleep_until(at).await;
                responses
                    .send(pb::AppendResponse { result: Success as i32, log_id, vote: None })
                    .await
                    .unwrap();
            }
        });
        while let Some(Ok(request)) = requests.next().await {
            due.send((Instant::now() + round_trip, request.previous)).await.unwrap();
        }
    }

    /// Sends `count` heartbeats, one per interval. Returns the index in each response, or `None` on
    /// timeout.
    async fn send_heartbeats(peer: &Peer, count: u64) -> Vec<Option<u64>> {
        let mut heartbeats = Heartbeats::default();
        let counters = Peers::default().of(1);
        let mut received = vec![];
        for index in 0..count {
            let previous = Some(pb::LogId { index, ..Default::default() });
            let request = pb::AppendRequest { previous, ..Default::default() };
            let next = Instant::now() + INTERVAL;
            let response = timeout(
                INTERVAL,
                heartbeats.send_with(|| peer.dial(), request, &counters.round_trip),
            )
            .await;
            received.push(response.ok().map(|response| response.unwrap().log_id.unwrap().index));
            sleep_until(next).await;
        }
        received
    }

    #[tokio::test(start_paused = true)]
    async fn handshake_may_outlast_the_heartbeat_interval() {
        let peer = Peer::new(3 * INTERVAL - Duration::from_millis(20), Duration::from_millis(10));
        assert_eq!(send_heartbeats(&peer, 5).await, [None, None, Some(2), Some(3), Some(4)]);
        assert_eq!(peer.dials.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn late_response_is_not_matched_to_the_next_heartbeat() {
        let peer = Peer::new(INTERVAL / 2, INTERVAL * 3 / 4);
        assert_eq!(send_heartbeats(&peer, 3).await, [None, Some(1), Some(2)]);
        assert_eq!(peer.dials.load(Ordering::Relaxed), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_peer_is_redialed() {
        let peer = Peer::new(Duration::ZERO, Duration::from_secs(3600));
        assert_eq!(
            send_heartbeats(&peer, u64::from(2 * MISSED_MAX) + 1).await,
            vec![None; 2 * MISSED_MAX as usize + 1]
        );
        assert_eq!(peer.dials.load(Ordering::Relaxed), 3);
    }
}
