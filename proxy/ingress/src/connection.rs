//! Client connections: accepts them, terminates TLS, serves HTTP/1.1 or HTTP/2, and closes those
//! that make no progress.

use std::{
    convert::Infallible,
    io,
    net::IpAddr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering::SeqCst},
    },
    time::Duration,
};

use http::{HeaderValue, Request};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use rustix::net::sockopt;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::{TcpListener, TcpStream},
    sync::{OwnedSemaphorePermit, Semaphore},
    time::{sleep, timeout},
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::{handler, table::Table};

pub const LIMITS: Limits =
    Limits { connections_max: 10_000, client_timeout: Duration::from_secs(60) };
/// Maximum size of a message's headers, and of each buffer.
pub const BUFFER_BYTES: u32 = 64 << 10;
pub const STREAM_WINDOW: u32 = 256 << 10;
pub const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
/// How long a closed listener keeps idle connections. Closing one races with its next request, so
/// busy clients get the time to receive `Connection: close` instead.
pub const CLOSE_DELAY: Duration = Duration::from_secs(2);
const STREAMS_MAX: u32 = 128;
/// Progress checks per client timeout. The TLS handshake and the first request's headers each get
/// one interval.
const CHECKS_PER_TIMEOUT: u32 = 6;
const KEEPALIVE_IDLE_TIME: Duration = Duration::from_secs(15);

#[derive(Clone, Copy)]
pub struct Limits {
    /// Over all ports.
    pub connections_max: u32,
    /// How long a client may be idle, send no part of a body, or read no part of a response.
    pub client_timeout: Duration,
}

/// The state that a listener's connections share.
pub struct Port {
    pub number: u16,
    pub tls: Option<TlsAcceptor>,
    pub table: Arc<Table>,
    pub limits: Limits,
}

/// The state that a connection's requests share.
pub struct Client {
    pub port: Arc<Port>,
    pub address: IpAddr,
    pub address_header: HeaderValue,
    /// Cancelled when the listener is closed.
    pub closing: CancellationToken,
    busy_count: AtomicUsize,
    has_progressed: AtomicBool,
    _permit: OwnedSemaphorePermit,
}

/// Suspends the connection's timeout while a request's own timeouts apply. Dropping it counts as
/// progress.
pub struct BusyGuard(Arc<Client>);

impl BusyGuard {
    pub fn new(client: &Arc<Client>) -> Self {
        client.busy_count.fetch_add(1, SeqCst);
        Self(Arc::clone(client))
    }
}

impl Drop for BusyGuard {
    fn drop(&mut self) {
        self.0.record_progress();
        self.0.busy_count.fetch_sub(1, SeqCst);
    }
}

impl Client {
    pub fn scheme(&self) -> &'static str {
        if self.port.tls.is_some() { "https" } else { "http" }
    }

    pub fn record_progress(&self) {
        self.has_progressed.store(true, SeqCst);
    }

    /// Completes when the client has made no progress in time. Unlike a deadline, the periodic
    /// check costs a request no timer.
    async fn stalled(&self) {
        let mut checks_remaining = 1;
        while checks_remaining > 0 {
            sleep(self.port.limits.client_timeout / CHECKS_PER_TIMEOUT).await;
            checks_remaining =
                if self.busy_count.load(SeqCst) > 0 || self.has_progressed.swap(false, SeqCst) {
                    CHECKS_PER_TIMEOUT
                } else {
                    checks_remaining - 1
                };
        }
    }
}

/// Disables Nagle's algorithm, and enables the detection of dead peers.
pub fn configure_socket(stream: &TcpStream) -> io::Result<()> {
    sockopt::set_socket_keepalive(stream, true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE_TIME)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_IDLE_TIME / 3)?;
    stream.set_nodelay(true)
}

/// Accepts connections until `closing` is cancelled.
pub async fn accept(
    socket: Arc<TcpListener>,
    port: Arc<Port>,
    permits: Arc<Semaphore>,
    closing: CancellationToken,
) {
    while let Some(accepted) = closing.run_until_cancelled(socket.accept()).await {
        let Ok((stream, peer)) = accepted else {
            sleep(ACCEPT_BACKOFF).await;
            continue;
        };
        let address = peer.ip().to_canonical();
        let Ok(address_header) = HeaderValue::try_from(address.to_string()) else { continue };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else { continue };
        let client = Client {
            port: Arc::clone(&port),
            address,
            address_header,
            closing: closing.child_token(),
            busy_count: AtomicUsize::new(0),
            has_progressed: AtomicBool::new(false),
            _permit: permit,
        };
        tokio::spawn(handshake(stream, Arc::new(client)));
    }
}

async fn handshake(stream: TcpStream, client: Arc<Client>) -> io::Result<()> {
    configure_socket(&stream)?;
    if let Some(tls) = client.port.tls.clone() {
        let stream = timeout(
            client.port.limits.client_timeout / CHECKS_PER_TIMEOUT,
            Box::pin(tls.accept(stream)),
        )
        .await??;
        serve(Box::new(stream), client).await;
    } else {
        serve(Box::new(stream), client).await;
    }
    Ok(())
}

/// A TCP or TLS stream.
pub trait Stream: AsyncRead + AsyncWrite + Unpin + Send + 'static {}

impl<T: AsyncRead + AsyncWrite + Unpin + Send + 'static> Stream for T {}

async fn serve(stream: impl Stream, client: Arc<Client>) {
    let mut builder = auto::Builder::new(TokioExecutor::new());
    builder.http1().max_buf_size(BUFFER_BYTES as usize);
    builder.http2().max_header_list_size(BUFFER_BYTES).max_send_buf_size(BUFFER_BYTES as usize);
    builder.http2().max_concurrent_streams(STREAMS_MAX).initial_stream_window_size(STREAM_WINDOW);
    let service_client = Arc::clone(&client);
    let service = service_fn(move |request: Request<Incoming>| {
        let client = Arc::clone(&service_client);
        Box::pin(async move { Ok::<_, Infallible>(handler::handle(request, &client).await) })
    });
    let mut connection =
        Box::pin(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
    let closed = async {
        client.closing.cancelled().await;
        sleep(CLOSE_DELAY).await;
    };
    tokio::select! {
        biased;
        _ = &mut connection => return,
        () = client.stalled() => {}
        () = closed => {}
    }
    connection.as_mut().graceful_shutdown();
    tokio::select! {
        _ = connection => {}
        () = client.stalled() => {}
    }
}
