//! Requests on connections that stay open, with the behaviour of stock clients.
//!
//! A connection is replaced only when the peer closes or resets it, or the kernel gives it up. A
//! request's timeout never closes one, and no keepalive is sent. An HTTP/1.1 or TCP connection
//! therefore waits for its response, and the requests behind it time out. A gRPC call is cancelled,
//! and the next one uses the same connection.

use std::{
    io::ErrorKind,
    net::SocketAddr,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use http::{HeaderMap, Uri, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use kontiki_backoff::{Backoff, Exponential};
use percent_encoding::percent_decode;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::TcpStream,
    sync::{Mutex, OwnedMutexGuard},
    time::{Instant, timeout},
};

use super::{hash_body, origin_form};
use crate::chaos::custom::scenario::{Exchange, GRPC_HEALTH_CHECK};

/// <https://github.com/grpc/grpc/blob/master/doc/connection-backoff.md>
const GRPC_BACKOFF: Exponential = Exponential {
    initial: Duration::from_secs(1),
    max: Duration::from_secs(120),
    growth_percent: 160,
};
const GRPC_CONNECT_TIMEOUT: Duration = Duration::from_secs(20);
/// A frame with an empty, uncompressed message.
const GRPC_EMPTY_MESSAGE: &[u8] = &[0; 5];
/// A frame with the `HealthCheckResponse` whose status is `SERVING`.
const GRPC_SERVING: &[u8] = &[0, 0, 0, 0, 2, 0x08, 0x01];
/// The limit on a gRPC or TCP response. It is gRPC's default.
const RESPONSE_BYTES_MAX: usize = 4 << 20;

/// The connections of one probe, which its requests use in turn.
pub struct Pool {
    peer: Arc<Peer>,
    slots: Vec<Arc<Mutex<Slot>>>,
    next_slot: AtomicUsize,
}

/// Counts over all connections of a pool.
#[derive(Default)]
pub struct Counters {
    /// Connections that were established.
    pub opened: AtomicUsize,
    /// Requests that found their connection open.
    pub reused: AtomicUsize,
}

struct Peer {
    uri: Uri,
    address: SocketAddr,
    exchange: Exchange,
    counters: Arc<Counters>,
}

struct Slot {
    connection: Option<Connection>,
    backoff: Backoff,
    /// After a failed attempt to connect, a gRPC channel fails its calls until this time.
    retry_at: Option<Instant>,
}

enum Connection {
    Http(http1::SendRequest<String>),
    Grpc(http2::SendRequest<Full<Bytes>>),
    Tcp(TcpStream),
}

/// The result of the part of a request that has its connection to itself.
enum Progress {
    /// The hash of the response.
    Done(u64),
    /// The connection is open, and takes concurrent calls.
    Multiplexed(http2::SendRequest<Full<Bytes>>),
}

impl Pool {
    pub fn new(
        uri: Uri,
        address: SocketAddr,
        exchange: Exchange,
        connections: usize,
        counters: Arc<Counters>,
    ) -> Self {
        let slot = || Slot { connection: None, backoff: GRPC_BACKOFF.start(), retry_at: None };
        Self {
            peer: Arc::new(Peer { uri, address, exchange, counters }),
            slots: (0..connections).map(|_| Arc::new(Mutex::new(slot()))).collect(),
            next_slot: AtomicUsize::new(0),
        }
    }

    /// Sends one request. Dropping the future leaves its connection open.
    pub async fn send(&self) -> Result<u64> {
        let index = self.next_slot.fetch_add(1, Ordering::Relaxed) % self.slots.len();
        let slot = Arc::clone(&self.slots[index]).lock_owned().await;
        // The task outlives the request's timeout. The lock allows one for each connection.
        match tokio::spawn(Arc::clone(&self.peer).use_slot(slot)).await?? {
            Progress::Done(hash) => Ok(hash),
            Progress::Multiplexed(sender) => call(sender, &self.peer.uri).await.map(|()| 0),
        }
    }
}

impl Peer {
    async fn use_slot(self: Arc<Self>, mut slot: OwnedMutexGuard<Slot>) -> Result<Progress> {
        if let Some(connection) = &mut slot.connection
            && connection.is_open().await
        {
            self.counters.reused.fetch_add(1, Ordering::Relaxed);
        } else {
            slot.connection = None;
            slot.connection = Some(self.connect(&mut slot).await?);
            self.counters.opened.fetch_add(1, Ordering::Relaxed);
        }
        match (&mut slot.connection, &self.exchange) {
            (Some(Connection::Http(sender)), _) => {
                let request = origin_form(http::Request::get(&self.uri).body(String::new())?)?;
                hash_body(sender.send_request(request).await?).await.map(Progress::Done)
            }
            (Some(Connection::Grpc(sender)), _) => Ok(Progress::Multiplexed(sender.clone())),
            (Some(Connection::Tcp(stream)), Exchange::Tcp { send, expect }) => {
                let result = exchange(stream, send.as_bytes(), expect.as_bytes()).await;
                result.inspect_err(|_| slot.connection = None).map(|()| Progress::Done(0))
            }
            _ => bail!("the connection has another protocol"),
        }
    }

    async fn connect(&self, slot: &mut Slot) -> Result<Connection> {
        match self.exchange {
            Exchange::Tcp { .. } => Ok(Connection::Tcp(self.open_stream().await?)),
            Exchange::Http => {
                let stream = TokioIo::new(self.open_stream().await?);
                let (sender, connection) = http1::handshake(stream).await?;
                tokio::spawn(connection);
                Ok(Connection::Http(sender))
            }
            Exchange::Grpc => self.connect_channel(slot).await,
        }
    }

    async fn connect_channel(&self, slot: &mut Slot) -> Result<Connection> {
        let now = Instant::now();
        ensure!(slot.retry_at.is_none_or(|time| time <= now), "the channel waits to reconnect");
        slot.retry_at = Some(now + slot.backoff.next_delay().mul_f64(rand::random_range(0.8..1.2)));
        let stream =
            timeout(GRPC_CONNECT_TIMEOUT, self.open_stream()).await.context("connect")??;
        let (sender, connection) =
            http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await?;
        tokio::spawn(connection);
        slot.retry_at = None;
        slot.backoff.reset();
        Ok(Connection::Grpc(sender))
    }

    async fn open_stream(&self) -> Result<TcpStream> {
        let stream = TcpStream::connect(self.address).await.context("connect")?;
        stream.set_nodelay(true)?;
        Ok(stream)
    }
}

impl Connection {
    /// As in a connection pool, a connection that was closed while idle fails no request.
    async fn is_open(&mut self) -> bool {
        match self {
            Self::Http(sender) => sender.ready().await.is_ok(),
            Self::Grpc(sender) => !sender.is_closed(),
            Self::Tcp(stream) => discard_input(stream),
        }
    }
}

/// Reads what is left of the previous response. Returns whether the stream is still open.
fn discard_input(stream: &TcpStream) -> bool {
    let mut buffer = [0; 4096];
    for _ in 0..RESPONSE_BYTES_MAX / buffer.len() {
        match stream.try_read(&mut buffer) {
            Ok(0) => return false,
            Ok(_) => {}
            Err(error) => return error.kind() == ErrorKind::WouldBlock,
        }
    }
    true
}

/// Sends `request`, and waits without a timeout until `expected` arrives.
async fn exchange(stream: &mut TcpStream, request: &[u8], expected: &[u8]) -> Result<()> {
    stream.write_all(request).await?;
    let mut response = Vec::new();
    loop {
        let unsearched = response.len().saturating_sub(expected.len());
        ensure!(stream.read_buf(&mut response).await? > 0, "the server closed the connection");
        if response[unsearched..].windows(expected.len()).any(|window| window == expected) {
            return Ok(());
        }
        ensure!(response.len() <= RESPONSE_BYTES_MAX, "the response lacks the expected text");
    }
}

/// Calls a unary method with an empty message.
async fn call(mut sender: http2::SendRequest<Full<Bytes>>, method: &Uri) -> Result<()> {
    let request = http::Request::post(method)
        .header(header::CONTENT_TYPE, "application/grpc")
        .header(header::TE, "trailers")
        .body(Full::new(Bytes::from_static(GRPC_EMPTY_MESSAGE)))?;
    let (head, body) = sender.send_request(request).await?.into_parts();
    ensure!(head.status.is_success(), "{}", head.status);
    let body = Limited::new(body, RESPONSE_BYTES_MAX).collect().await;
    let body = body.map_err(anyhow::Error::from_boxed)?;
    // A response without a message has its status in the headers.
    check_status(body.trailers().unwrap_or(&head.headers))?;
    ensure!(
        method.path() != GRPC_HEALTH_CHECK || body.to_bytes() == GRPC_SERVING,
        "the health check's status is not SERVING"
    );
    Ok(())
}

fn check_status(trailers: &HeaderMap) -> Result<()> {
    let text = |name: &str| {
        trailers.get(name).map(|value| percent_decode(value.as_bytes()).decode_utf8_lossy())
    };
    let status = text("grpc-status").context("the response has no gRPC status")?;
    ensure!(status == "0", "gRPC status {status}: {}", text("grpc-message").unwrap_or_default());
    Ok(())
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use hyper::{body::Incoming, server, service::service_fn};
    use tokio::{net::TcpListener, sync::mpsc};

    use super::*;

    struct Fixture {
        pool: Pool,
        listener: TcpListener,
        counters: Arc<Counters>,
    }

    async fn fixture(exchange: Exchange) -> Fixture {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let uri = format!("http://web{GRPC_HEALTH_CHECK}").parse().unwrap();
        let counters = Arc::<Counters>::default();
        let address = listener.local_addr().unwrap();
        let pool = Pool::new(uri, address, exchange, 1, Arc::clone(&counters));
        Fixture { pool, listener, counters }
    }

    async fn receive(stream: &mut TcpStream) {
        assert!(stream.read(&mut [0; 1024]).await.unwrap() > 0);
    }

    /// Sends a request, and gives it up once `event` has happened.
    async fn abandon<T>(pool: &Pool, event: impl Future<Output = T>) -> T {
        tokio::select! {
            result = pool.send() => panic!("the request ended with {result:?}"),
            value = event => value,
        }
    }

    async fn assert_reconnects_only_after_a_reset(exchange: Exchange, response: &[u8]) {
        let Fixture { pool, listener, counters } = fixture(exchange).await;
        let accept = async || {
            let (mut stream, _) = listener.accept().await.unwrap();
            receive(&mut stream).await;
            stream
        };
        let mut stream = abandon(&pool, accept()).await;
        stream.write_all(response).await.unwrap();
        let respond = async {
            receive(&mut stream).await;
            stream.write_all(response).await.unwrap();
        };
        tokio::join!(pool.send(), respond).0.unwrap();
        assert_eq!(counters.opened.load(Ordering::Relaxed), 1);

        abandon(&pool, receive(&mut stream)).await;
        socket2::SockRef::from(&stream).set_linger(Some(Duration::ZERO)).unwrap();
        drop(stream);
        let respond = async {
            let mut stream = accept().await;
            stream.write_all(response).await.unwrap();
            stream
        };
        tokio::join!(pool.send(), respond).0.unwrap();
        assert_eq!(counters.opened.load(Ordering::Relaxed), 2);
    }

    #[tokio::test]
    async fn tcp_connection_survives_a_timeout_and_is_replaced_after_a_reset() {
        let exchange = Exchange::Tcp { send: "PING\r\n".to_owned(), expect: "PONG".to_owned() };
        assert_reconnects_only_after_a_reset(exchange, b"+PONG\r\n").await;
    }

    #[tokio::test]
    async fn http_connection_survives_a_timeout_and_is_replaced_after_a_reset() {
        let response = b"HTTP/1.1 200 OK\r\ncontent-length: 2\r\n\r\nok";
        assert_reconnects_only_after_a_reset(Exchange::Http, response).await;
    }

    #[tokio::test]
    async fn grpc_channel_keeps_its_connection_after_a_cancelled_or_failed_call() {
        let Fixture { pool, listener, counters } = fixture(Exchange::Grpc).await;
        let (ignored, mut ignored_calls) = mpsc::channel(1);
        let calls = Arc::new(AtomicUsize::new(0));
        let service = service_fn(move |_: http::Request<Incoming>| {
            let ordinal = calls.fetch_add(1, Ordering::Relaxed);
            let ignored = ignored.clone();
            async move {
                if ordinal == 0 {
                    ignored.send(()).await.unwrap();
                    std::future::pending::<()>().await;
                }
                let message =
                    if ordinal == 1 { &[0, 0, 0, 0, 2, 0x08, 0x02] } else { GRPC_SERVING };
                let mut trailers = HeaderMap::new();
                trailers.insert("grpc-status", 0.into());
                let body = Full::new(Bytes::from_static(message))
                    .with_trailers(std::future::ready(Some(Ok(trailers))));
                Ok::<_, Infallible>(http::Response::new(body))
            }
        });
        tokio::spawn(async move {
            let stream = TokioIo::new(listener.accept().await.unwrap().0);
            let server = server::conn::http2::Builder::new(TokioExecutor::new());
            server.serve_connection(stream, service).await
        });
        abandon(&pool, ignored_calls.recv()).await;
        assert!(pool.send().await.unwrap_err().to_string().contains("not SERVING"));
        pool.send().await.unwrap();
        assert_eq!(counters.opened.load(Ordering::Relaxed), 1);
    }
}
