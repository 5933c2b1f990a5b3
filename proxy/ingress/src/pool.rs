//! A Service's endpoints, and the pooled connections to each.

use std::{
    io,
    net::{IpAddr, SocketAddr},
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::{Duration, Instant},
};

use ahash::HashMap;
use http::{Request, Response};
use hyper::{
    body::Incoming,
    client::conn::{TrySendError, http1, http2},
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_routes::Protocol;
use parking_lot::{Mutex, RwLock};
use rustls::pki_types::ServerName;
use tokio::net::TcpStream;
use tokio_util::{either::Either, sync::CancellationToken};

use crate::{
    body::Upload,
    connection::{self, BUFFER_BYTES, STREAM_WINDOW, Stream},
    tls,
};

/// Below the 5 s after which many servers close an idle connection, which would race with its next
/// request.
pub const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const IDLE_CONNECTIONS_MAX: usize = 512;
/// How long an endpoint is avoided after a failed connection attempt.
const FAILURE_BACKOFF: Duration = Duration::from_secs(3);
/// All clients share an HTTP/2 connection, so slow ones must not exhaust its window. The streams'
/// windows bound the memory.
const CONNECTION_WINDOW: u32 = 1 << 30;

#[derive(Default)]
pub struct Service {
    endpoints: RwLock<Vec<Arc<Endpoint>>>,
    next: AtomicUsize,
}

pub struct Endpoint {
    pub address: SocketAddr,
    /// Cancelled when the endpoint is removed because its node is unreachable.
    pub node_unreachable: CancellationToken,
    failed_at: Mutex<Option<Instant>>,
    idle: Mutex<Vec<(Connection, Instant)>>,
    /// The HTTP/2 connections without and with TLS.
    multiplexed: tokio::sync::Mutex<[Option<http2::SendRequest<Upload>>; 2]>,
}

pub enum Connection {
    Http1 { sender: http1::SendRequest<Upload>, protocol: Protocol, _task: AbortOnDrop },
    Http2(http2::SendRequest<Upload>),
}

/// Ends a connection's task when dropped. On its own, the task waits forever to flush to a backend
/// that does not read.
pub struct AbortOnDrop(tokio::task::AbortHandle);

impl Drop for AbortOnDrop {
    fn drop(&mut self) {
        self.0.abort();
    }
}

pub fn is_http2(protocol: Protocol) -> bool {
    matches!(protocol, Protocol::Http2 | Protocol::Http2Tls)
}

impl Service {
    /// Endpoints that remain keep their connections.
    pub fn set_endpoints(&self, addresses: &[SocketAddr], unreachable_addresses: &[IpAddr]) {
        let mut endpoints = self.endpoints.write();
        let mut previous: HashMap<_, _> =
            endpoints.drain(..).map(|endpoint| (endpoint.address, endpoint)).collect();
        *endpoints = addresses
            .iter()
            .map(|address| {
                previous.remove(address).unwrap_or_else(|| Arc::new(Endpoint::new(*address)))
            })
            .collect();
        previous
            .values()
            .filter(|endpoint| unreachable_addresses.contains(&endpoint.address.ip()))
            .for_each(|endpoint| endpoint.node_unreachable.cancel());
    }

    /// Selects an endpoint by round robin, preferring those that have not failed recently.
    pub fn pick(&self, excluded: &[SocketAddr]) -> Option<Arc<Endpoint>> {
        let endpoints = self.endpoints.read();
        let (before_cursor, from_cursor) = endpoints
            .split_at(self.next.fetch_add(1, Ordering::Relaxed).checked_rem(endpoints.len())?);
        let mut candidates = from_cursor
            .iter()
            .chain(before_cursor)
            .filter(|endpoint| !excluded.contains(&endpoint.address));
        let healthy = candidates.clone().find(|endpoint| !endpoint.is_failing());
        healthy.or_else(|| candidates.next()).cloned()
    }

    pub fn close_idle_connections(&self) {
        for endpoint in self.endpoints.read().iter() {
            endpoint.idle.lock().retain(|(_, idle_since)| idle_since.elapsed() < IDLE_TIMEOUT);
        }
    }
}

impl Endpoint {
    fn new(address: SocketAddr) -> Self {
        let node_unreachable = CancellationToken::new();
        let multiplexed = tokio::sync::Mutex::default();
        Self {
            address,
            node_unreachable,
            failed_at: Mutex::default(),
            idle: Mutex::default(),
            multiplexed,
        }
    }

    fn is_failing(&self) -> bool {
        self.failed_at.lock().is_some_and(|failed_at| failed_at.elapsed() < FAILURE_BACKOFF)
    }

    /// Takes the most recently used HTTP/1.1 connection.
    pub fn take_idle(&self, protocol: Protocol) -> Option<Connection> {
        let mut idle = self.idle.lock();
        let index = idle.iter().rposition(|(connection, _)| {
            matches!(connection,
                Connection::Http1 {
                    sender,
                    protocol: idle_protocol,
                    ..
                } if *idle_protocol == protocol && sender.is_ready(),
            )
        })?;
        let (connection, idle_since) = idle.remove(index);
        (idle_since.elapsed() < IDLE_TIMEOUT).then_some(connection)
    }

    pub fn release(&self, connection: Connection) {
        if matches!(&connection, Connection::Http1 { sender, .. } if !sender.is_closed()) {
            let mut idle = self.idle.lock();
            if idle.len() == IDLE_CONNECTIONS_MAX {
                idle.remove(0);
            }
            idle.push((connection, Instant::now()));
        }
    }

    /// Opens an HTTP/1.1 connection, or returns the shared HTTP/2 connection.
    pub async fn connect(&self, protocol: Protocol, timeout: Duration) -> io::Result<Connection> {
        let attempt = tokio::time::timeout(
            timeout,
            self.node_unreachable.run_until_cancelled(Box::pin(self.handshake(protocol))),
        )
        .await;
        let result = attempt.ok().flatten().unwrap_or_else(|| Err(io::ErrorKind::TimedOut.into()));
        if let Err(error) = &result
            && !self.is_failing()
        {
            *self.failed_at.lock() = Some(Instant::now());
            tracing::warn!(address = %self.address, %error, "cannot connect to an endpoint");
        }
        result
    }

    async fn handshake(&self, protocol: Protocol) -> io::Result<Connection> {
        if !is_http2(protocol) {
            let stream =
                dial(self.address, (protocol == Protocol::Http1Tls).then_some("http/1.1")).await?;
            let mut builder = http1::Builder::new();
            // Some WebSocket servers compare header names case-sensitively.
            builder.max_buf_size(BUFFER_BYTES as usize).title_case_headers(true);
            let (sender, connection) =
                builder.handshake::<_, Upload>(stream).await.map_err(io::Error::other)?;
            let task = AbortOnDrop(tokio::spawn(connection.with_upgrades()).abort_handle());
            return Ok(Connection::Http1 { sender, protocol, _task: task });
        }
        let mut senders = self.multiplexed.lock().await;
        let is_tls = protocol == Protocol::Http2Tls;
        let slot = &mut senders[usize::from(is_tls)];
        if let Some(sender) = slot.clone().filter(|sender| !sender.is_closed()) {
            return Ok(Connection::Http2(sender));
        }
        let stream = dial(self.address, is_tls.then_some("h2")).await?;
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.max_header_list_size(BUFFER_BYTES).max_send_buf_size(BUFFER_BYTES as usize);
        builder
            .initial_stream_window_size(STREAM_WINDOW)
            .initial_connection_window_size(CONNECTION_WINDOW);
        let (sender, connection) =
            builder.handshake::<_, Upload>(stream).await.map_err(io::Error::other)?;
        tokio::spawn(connection);
        Ok(Connection::Http2(slot.insert(sender).clone()))
    }
}

/// Connects with TLS if there is an ALPN protocol.
async fn dial(address: SocketAddr, alpn: Option<&'static str>) -> io::Result<TokioIo<impl Stream>> {
    let stream = TcpStream::connect(address).await?;
    connection::configure_socket(&stream)?;
    let Some(alpn) = alpn else { return Ok(TokioIo::new(Either::Left(stream))) };
    let handshake =
        Box::pin(tls::connector(alpn)?.connect(ServerName::IpAddress(address.ip().into()), stream));
    Ok(TokioIo::new(Either::Right(Box::new(handshake.await?))))
}

impl Connection {
    /// The error holds the request if no part of it was sent.
    pub async fn send(
        &mut self,
        request: Request<Upload>,
    ) -> Result<Response<Incoming>, Box<TrySendError<Request<Upload>>>> {
        match self {
            Self::Http1 { sender, .. } => sender.try_send_request(request).await.map_err(Box::new),
            Self::Http2(sender) => sender.try_send_request(request).await.map_err(Box::new),
        }
    }
}
