//! An API client with one multiplexed HTTP/2 connection. If the connection fails, the client fails
//! over to another server.
//!
//! The client records the latency or the error of every request. The caller decides whether to
//! retry.

use std::{
    fmt,
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use h2::{Ping, PingPong, RecvStream, client::SendRequest};
use http::{Method, Request, Uri, header};
use kontiki_backoff::{Backoff, Exponential};
use kontiki_client::grpc::Config;
use rustls::{
    ClientConfig, RootCertStore,
    client::{ResolvesClientCert, Resumption},
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use serde_json::Value;
use tokio::{net::TcpStream, sync::Mutex, task::AbortHandle, time::timeout};
use tokio_rustls::TlsConnector;
use tokio_util::io::InspectReader;

use crate::stats::{SharedStats, Verb};

/// The agent's HTTP/2 keep-alive interval.
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// The API server's default `--request-timeout`.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// HTTP/2 flow-control windows. A node's window is small, to bound the data that thousands of
/// connections can buffer.
const NODE_WINDOW: u32 = 256 << 10;
const ADMIN_WINDOW: u32 = 8 << 20;

/// The servers and trust roots that all clients share.
pub struct Cluster {
    servers: Vec<Server>,
    roots: Arc<RootCertStore>,
    stats: SharedStats,
}

struct Server {
    host: String,
    port: u16,
    name: ServerName<'static>,
    /// The URL without a trailing slash.
    base_url: String,
}

pub struct Client {
    cluster: Arc<Cluster>,
    tls: TlsConnector,
    authorization: Option<String>,
    window: u32,
    state: Mutex<State>,
}

struct State {
    /// Index of the connected server or, while disconnected, of the next server to try.
    server: usize,
    connection: Option<Connection>,
}

struct Connection {
    sender: SendRequest<Bytes>,
    task: AbortHandle,
}

/// One API request.
pub struct Call {
    pub verb: Verb,
    /// The name in the report, such as `pods/status`.
    pub resource: &'static str,
    pub path: String,
    pub body: Bytes,
    /// By default JSON, or for a patch a strategic merge patch.
    pub media_type: &'static str,
    pub timeout: Duration,
}

#[derive(Debug)]
pub enum Error {
    /// A response other than 2xx, with the message of its Status.
    Status(u16, String),
    Transport(String),
    Timeout,
}

/// Starts an exponential backoff with the given bounds.
pub const fn backoff_millis(initial: u64, max: u64) -> Backoff {
    Exponential::new(Duration::from_millis(initial), Duration::from_millis(max)).start()
}

/// Sleeps for the backoff's next delay, stretched by a random factor from 1 to 2 as in client-go.
pub async fn sleep_with_jitter(backoff: &mut Backoff) {
    let delay = backoff.next_delay().mul_f64(rand::random_range(1.0..2.0));
    tokio::time::sleep(delay).await;
}

impl Call {
    pub fn new(verb: Verb, resource: &'static str, path: impl Into<String>) -> Self {
        let media_type = if verb == Verb::Patch {
            "application/strategic-merge-patch+json"
        } else {
            "application/json"
        };
        Self {
            verb,
            resource,
            path: path.into(),
            body: Bytes::new(),
            media_type,
            timeout: REQUEST_TIMEOUT,
        }
    }

    pub fn body(self, body: &Value) -> Self {
        Self { body: body.to_string().into(), ..self }
    }
}

impl fmt::Display for Error {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Status(code, message) => write!(formatter, "{code}: {message}"),
            Self::Transport(message) => formatter.write_str(message),
            Self::Timeout => formatter.write_str("timed out"),
        }
    }
}

impl std::error::Error for Error {}

impl From<h2::Error> for Error {
    fn from(error: h2::Error) -> Self {
        Self::Transport(error.to_string())
    }
}

impl Server {
    fn parse(url: &str, tls_server_name: &str) -> Result<Self> {
        let uri = url.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https"));
        let uri = uri.with_context(|| format!("server {url:?}: expected https://HOST:PORT"))?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let name = if tls_server_name.is_empty() { host.as_str() } else { tls_server_name };
        let name =
            ServerName::try_from(name.to_owned()).with_context(|| format!("server {url:?}"))?;
        Ok(Self {
            host,
            port: uri.port_u16().unwrap_or(443),
            name,
            base_url: url.trim_end_matches('/').to_owned(),
        })
    }
}

impl Cluster {
    /// `servers` replaces the kubeconfig's server unless it is empty.
    pub fn new(config: &Config, servers: &[String], stats: SharedStats) -> Result<Arc<Self>> {
        let servers = if servers.is_empty() { &config.servers } else { servers };
        let servers = servers
            .iter()
            .map(|url| Server::parse(url, &config.tls_server_name))
            .collect::<Result<_>>()?;
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(
            CertificateDer::pem_slice_iter(config.ca_pem.as_bytes()).flatten(),
        );
        ensure!(!roots.is_empty(), "the kubeconfig has no CA certificate");
        Ok(Arc::new(Self { servers, roots: Arc::new(roots), stats }))
    }

    pub fn server_count(&self) -> usize {
        self.servers.len()
    }

    /// Picks a random server other than `failed`, so that the failed server's clients spread over
    /// the remaining servers.
    fn other_server(&self, failed: usize) -> usize {
        let count = self.servers.len();
        (failed + rand::random_range(1..count.max(2))) % count
    }
}

impl Client {
    /// A client with the kubeconfig's credentials.
    pub fn admin(cluster: &Arc<Cluster>, config: &Config) -> Result<Self> {
        ensure!(
            config.impersonation.user.is_empty(),
            "a kubeconfig that impersonates a user is not supported"
        );
        let token = match &config.token_file {
            Some(path) => {
                std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))?
            }
            None => config.token.clone(),
        };
        let authorization = (!token.is_empty()).then(|| format!("Bearer {}", token.trim()));
        Ok(Self {
            authorization,
            window: ADMIN_WINDOW,
            ..Self::new(cluster, config.identity.clone(), 0)?
        })
    }

    /// A node's client. Consecutive values of `index` start on different servers.
    pub fn new(
        cluster: &Arc<Cluster>,
        identity: Option<Arc<dyn ResolvesClientCert>>,
        index: usize,
    ) -> Result<Self> {
        let builder =
            ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
                .with_safe_default_protocol_versions()?
                .with_root_certificates(Arc::clone(&cluster.roots));
        let mut tls = match identity {
            Some(identity) => builder.with_client_cert_resolver(identity),
            None => builder.with_no_client_auth(),
        };
        // Disable TLS session resumption, so that every reconnect needs a full handshake, as with a
        // kubelet.
        tls.resumption = Resumption::disabled();
        tls.alpn_protocols = vec![b"h2".to_vec()];
        let state = Mutex::new(State { server: index % cluster.servers.len(), connection: None });
        Ok(Self {
            cluster: Arc::clone(cluster),
            tls: Arc::new(tls).into(),
            authorization: None,
            window: NODE_WINDOW,
            state,
        })
    }

    pub fn stats(&self) -> &SharedStats {
        &self.cluster.stats
    }

    /// Sends a request and returns the response body.
    pub async fn send(&self, call: &Call) -> Result<Vec<u8>, Error> {
        let mut body = Vec::new();
        self.stream(call, |chunk| body.extend_from_slice(chunk)).await?;
        Ok(body)
    }

    /// Sends a request and passes the response body to `on_chunk` without buffering it.
    pub async fn stream(&self, call: &Call, on_chunk: impl FnMut(&[u8])) -> Result<(), Error> {
        self.measure(call, Box::pin(async { read(self.exchange(call).await?, on_chunk).await }))
            .await
    }

    /// Starts a watch and returns its body.
    pub async fn open(&self, call: &Call) -> Result<RecvStream, Error> {
        self.measure(call, Box::pin(self.exchange(call))).await
    }

    /// Sends a request until it succeeds or fails permanently. Creating an existing object and
    /// deleting a missing one succeed with an empty body, because an earlier attempt may have been
    /// applied.
    pub async fn retry(&self, call: &Call, retry_timeout: Duration) -> Result<Vec<u8>> {
        let started_at = Instant::now();
        let mut backoff = backoff_millis(100, 2000);
        loop {
            let error = match (self.send(call).await, call.verb) {
                (Ok(body), _) => return Ok(body),
                (Err(Error::Status(409, _)), Verb::Post)
                | (Err(Error::Status(404, _)), Verb::Delete) => return Ok(Vec::new()),
                (Err(error), _) => error,
            };
            let is_permanent =
                matches!(error, Error::Status(code, _) if code < 500 && code != 409 && code != 429);
            if is_permanent || started_at.elapsed() >= retry_timeout {
                return Err(anyhow!("{:?} {}: {error}", call.verb, call.path));
            }
            sleep_with_jitter(&mut backoff).await;
        }
    }

    /// Awaits `request` with the call's timeout and records its latency or error. Callers box
    /// `request` to keep the task of an idle watch small.
    async fn measure<T>(
        &self,
        call: &Call,
        request: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let started_at = Instant::now();
        let result = timeout(call.timeout, request).await.unwrap_or(Err(Error::Timeout));
        // Drop the connection after a timeout, as the kubelet does after a failed heartbeat: the
        // server may have died without closing it.
        if matches!(result, Err(Error::Timeout))
            && let Ok(mut state) = self.state.try_lock()
        {
            self.disconnect(&mut state);
        }
        let mut stats = self.stats().lock();
        if !matches!(result, Err(Error::Transport(_))) {
            stats
                .requests
                .entry((call.resource, call.verb))
                .or_default()
                .latency
                .record(started_at.elapsed());
        }
        if let Err(error) = &result {
            stats.record_error(call.resource, call.verb, error);
        }
        result
    }

    async fn exchange(&self, call: &Call) -> Result<RecvStream, Error> {
        let (mut sender, server) = self.sender().await?;
        let method = match call.verb {
            Verb::Get | Verb::List | Verb::Watch => Method::GET,
            Verb::Post => Method::POST,
            Verb::Patch => Method::PATCH,
            Verb::Delete => Method::DELETE,
        };
        let mut request =
            Request::builder().method(method).uri(format!("{}{}", server.base_url, call.path));
        request = request
            .header(header::USER_AGENT, "scale-load")
            .header(header::ACCEPT, "application/json");
        if !call.body.is_empty() {
            request = request
                .header(header::CONTENT_TYPE, call.media_type)
                .header(header::CONTENT_LENGTH, call.body.len());
        }
        if let Some(authorization) = &self.authorization {
            request = request.header(header::AUTHORIZATION, authorization);
        }
        let request = request.body(()).map_err(|error| Error::Transport(error.to_string()))?;
        let (response, mut upload) = sender.send_request(request, call.body.is_empty())?;
        if !call.body.is_empty() {
            upload.send_data(call.body.clone(), true)?;
        }
        let (head, body) = response.await?.into_parts();
        if head.status.is_success() {
            return Ok(body);
        }
        let mut bytes = Vec::new();
        read(body, |chunk| bytes.extend_from_slice(chunk)).await?;
        let status: Value = serde_json::from_slice(&bytes).unwrap_or_default();
        let message = status["message"]
            .as_str()
            .map_or_else(|| String::from_utf8_lossy(&bytes).trim().to_owned(), str::to_owned);
        Err(Error::Status(head.status.as_u16(), message))
    }

    /// Returns the connection, or makes one attempt to connect.
    async fn sender(&self) -> Result<(SendRequest<Bytes>, &Server), Error> {
        let mut state = self.state.lock().await;
        // `ready` on a new clone returns at once. It fails after an I/O error or a GOAWAY.
        if let Some(connection) = &state.connection
            && !connection.task.is_finished()
            && let Ok(sender) = connection.sender.clone().ready().await
        {
            return Ok((sender, &self.cluster.servers[state.server]));
        }
        self.disconnect(&mut state);
        let index = state.server;
        let server = &self.cluster.servers[index];
        // Select the next server before connecting, so that a cancelled attempt also fails over.
        state.server = self.cluster.other_server(index);
        let connected = timeout(CONNECT_TIMEOUT, Box::pin(self.connect(server))).await;
        let connection = connected.unwrap_or_else(|_| Err(anyhow!("timed out")));
        let connection = connection.map_err(|error| {
            Error::Transport(format!("connect to {}: {error}", server.base_url))
        })?;
        let sender = connection.sender.clone();
        *state = State { server: index, connection: Some(connection) };
        Ok((sender, server))
    }

    fn disconnect(&self, state: &mut State) {
        if state.connection.take().is_some() {
            state.server = self.cluster.other_server(state.server);
        }
    }

    async fn connect(&self, server: &Server) -> Result<Connection> {
        let tcp = TcpStream::connect((server.host.as_str(), server.port)).await?;
        tcp.set_nodelay(true)?;
        let tls = self.tls.connect(server.name.clone(), tcp).await?;
        ensure!(tls.get_ref().1.alpn_protocol().is_some(), "the server does not support HTTP/2");
        let mut builder = h2::client::Builder::new();
        builder
            .initial_window_size(self.window)
            .initial_connection_window_size(2 * self.window)
            .enable_push(false);
        // A backlog of small watch events must not close the connection.
        builder.data_frame_budget(64 << 20);
        let last_read = Arc::new(parking_lot::Mutex::new(Instant::now()));
        let shared = Arc::clone(&last_read);
        let tls = InspectReader::new(tls, move |_: &[u8]| *shared.lock() = Instant::now());
        let (sender, mut connection) = builder.handshake(tls).await?;
        let pings = connection.ping_pong().context("the connection cannot send pings")?;
        let task = tokio::spawn(async move {
            tokio::select! {
                _ = connection => {}
                _ = keep_alive(pings, &last_read) => {}
            }
        });
        Ok(Connection { sender, task: task.abort_handle() })
    }
}

/// Pings the server whenever it has been silent for [`KEEP_ALIVE_INTERVAL`].
async fn keep_alive(
    mut pings: PingPong,
    last_read: &parking_lot::Mutex<Instant>,
) -> Result<(), h2::Error> {
    loop {
        let idle = last_read.lock().elapsed();
        match KEEP_ALIVE_INTERVAL.checked_sub(idle) {
            Some(remaining) => tokio::time::sleep(remaining).await,
            None => _ = pings.ping(Ping::opaque()).await?,
        }
    }
}

impl Drop for Connection {
    fn drop(&mut self) {
        self.task.abort();
    }
}

/// The next chunk of a response body, or `None` at its end.
pub async fn next_chunk(body: &mut RecvStream) -> Result<Option<Bytes>, Error> {
    let Some(chunk) = body.data().await.transpose()? else { return Ok(None) };
    body.flow_control().release_capacity(chunk.len())?;
    Ok(Some(chunk))
}

async fn read(mut body: RecvStream, mut on_chunk: impl FnMut(&[u8])) -> Result<(), Error> {
    while let Some(chunk) = next_chunk(&mut body).await? {
        on_chunk(&chunk);
    }
    Ok(())
}
