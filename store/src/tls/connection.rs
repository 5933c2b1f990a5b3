//! Plain and TLS connections over TCP or Unix sockets. Incoming connections are accepted on their
//! own tasks; outgoing ones are opened on first use.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use kontiki_host::reload::Reloading;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};

use super::config::{ClientTls, Server, ServerTls, client_tls, member_tls};
use super::monitor::Monitor;
use super::{ClientFiles, TlsError, TlsFiles};
use crate::address::{Address, EndpointUrl};
use crate::socket::{Accepted, Listener};

/// TLS handshake timeout for incoming connections, as in etcd. In a burst of hundreds of
/// connections, the last handshakes wait a long time, and a shorter timeout would only cause
/// retries.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for establishing an outgoing connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// HTTP/2 receive window of a client's stream.
const CLIENT_STREAM_BYTES: u32 = 1 << 20;
/// The largest flow control window that HTTP/2 allows.
const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
/// Capacity of the queue of accepted connections.
const ACCEPTED_MAX: usize = 64;

/// A stream with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Io for T {}

/// A future that resolves to a connected stream.
pub type Dialing = Pin<Box<dyn Future<Output = std::io::Result<Box<dyn Io>>> + Send>>;

/// A transport for outgoing connections.
pub trait Dial: Send + Sync + 'static {
    /// Connects to `host:port`.
    fn dial(&self, host: String, port: u16) -> Dialing;
}

/// Dials over TCP, optionally from a given source address.
#[derive(Default)]
struct Tcp(Option<IpAddr>);

impl Dial for Tcp {
    fn dial(&self, host: String, port: u16) -> Dialing {
        let from = self.0;
        Box::pin(async move {
            let stream = match from {
                None => TcpStream::connect((host.as_str(), port)).await?,
                Some(from) => connect_from(from, &host, port).await?,
            };
            stream.set_nodelay(true)?;
            crate::socket::enable_keepalive(&stream);
            let stream: Box<dyn Io> = Box::new(stream);
            Ok(stream)
        })
    }
}

async fn connect_from(from: IpAddr, host: &str, port: u16) -> std::io::Result<TcpStream> {
    let mut last_error = std::io::Error::from(std::io::ErrorKind::AddrNotAvailable);
    for address in tokio::net::lookup_host((host, port))
        .await?
        .filter(|address| address.is_ipv4() == from.is_ipv4())
    {
        let socket = if from.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind(SocketAddr::new(from, 0))?;
        match socket.connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last_error = error,
        }
    }
    Err(last_error)
}

/// An accepted or opened connection.
pub struct Connection {
    io: Box<dyn Io>,
    common_name: Option<Arc<str>>,
    monitor: Monitor,
}

impl Connection {
    /// Wraps a plaintext stream.
    #[must_use]
    pub fn plaintext(io: Box<dyn Io>) -> Self {
        Self { io, common_name: None, monitor: Monitor::default() }
    }

    /// Pushes back bytes that were already read, so that they are read again.
    #[must_use]
    pub(crate) fn with_prefix(self, read: &[u8]) -> Self {
        let prefix = std::io::Cursor::new(read.to_vec());
        let common_name = self.common_name;
        let (read, write) = tokio::io::split(self.io);
        Self {
            io: Box::new(tokio::io::join(prefix.chain(read), write)),
            common_name,
            monitor: self.monitor,
        }
    }

    /// Whether this side's certificate or CAs have changed since the handshake, so that new
    /// requests need a new connection.
    pub(crate) fn is_outdated(&self) -> bool {
        self.monitor.is_outdated()
    }

    /// The common name of the client's certificate, on an accepted TLS connection.
    #[must_use]
    pub fn common_name(&self) -> Option<Arc<str>> {
        self.common_name.clone()
    }
}

impl Connected for Connection {
    type ConnectInfo = ();
    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_shutdown(context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[std::io::IoSlice<'_>],
    ) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.io).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.io.is_write_vectored()
    }
}

/// A listener's policy for incoming connections, in addition to certificate verification.
#[derive(Clone, Copy, Debug)]
pub struct AcceptPolicy {
    /// `client` or `peer`, for logging rejected connections.
    pub kind: &'static str,
    /// Whether connections are from members, and need TCP keepalive to detect failures quickly.
    pub are_members: bool,
    /// Whether a certificate's IP or DNS SANs, if any, must match the remote address.
    pub from_their_address: bool,
    /// Whether a TLS listener also accepts plaintext connections.
    pub may_be_clear: bool,
}

/// The first byte of a TLS connection: the handshake record type.
const HANDSHAKE: u8 = 0x16;

/// The remote end of a connection, before the TLS handshake.
pub(super) struct RemoteEnd {
    pub(super) kind: &'static str,
    /// Description of the remote end, for logging.
    pub(super) remote: String,
    /// The address that the certificate's SANs must match.
    pub(super) address: Option<IpAddr>,
}

/// Returns a channel of incoming connections and the accept loop, which holds the socket until
/// `stop` is cancelled or the receiver is dropped. Each handshake runs on its own task, so that a
/// slow one does not block the others.
pub fn accept(
    policy: AcceptPolicy,
    listener: Listener,
    config: Option<Arc<ServerConfig>>,
    stop: tokio_util::sync::CancellationToken,
) -> (mpsc::Receiver<std::io::Result<Connection>>, impl Future<Output = ()> + Send) {
    let fixed = config.map(|config| Arc::new(Reloading::fixed(Server { config, verifier: None })));
    accept_reloading(policy, listener, fixed, stop)
}

/// Like [`accept`], but follows the CA file, for handshakes and for open connections.
pub(crate) fn accept_reloading(
    policy: AcceptPolicy,
    listener: Listener,
    acceptor: Option<ServerTls>,
    stop: tokio_util::sync::CancellationToken,
) -> (mpsc::Receiver<std::io::Result<Connection>>, impl Future<Output = ()> + Send) {
    let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
    let accept_loop = async move {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = stop.cancelled() => return,
                () = sender.closed() => return,
            };
            let acceptor = acceptor.clone();
            let sender = sender.clone();
            match accepted {
                Ok(Accepted::Port(stream)) => {
                    // Nagle's algorithm would delay small responses until the previous ACK.
                    drop(stream.set_nodelay(true));
                    if policy.are_members {
                        crate::socket::enable_keepalive(&stream);
                    }
                    let remote = stream.peer_addr().ok().map(crate::socket::canonical_address);
                    let address =
                        remote.filter(|_| policy.from_their_address).map(|remote| remote.ip());
                    let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
                    let remote_end = RemoteEnd { kind: policy.kind, remote, address };
                    drop(tokio::spawn(async move {
                        let acceptor = match acceptor {
                            Some(_) if policy.may_be_clear && !starts_with_tls(&stream).await => {
                                None
                            }
                            acceptor => acceptor,
                        };
                        handshake(stream, remote_end, acceptor, sender).await;
                    }));
                }
                Ok(Accepted::File(stream)) => {
                    let remote_end = RemoteEnd {
                        kind: policy.kind,
                        remote: describe_unix_peer(&stream),
                        address: None,
                    };
                    drop(tokio::spawn(handshake(stream, remote_end, acceptor, sender)));
                }
                // Out of file descriptors, or the connection was aborted: back off.
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    (receiver, accept_loop)
}

/// Whether the connection starts with a TLS handshake. Also true if no data arrives, so that the
/// handshake handles the failure.
async fn starts_with_tls(stream: &TcpStream) -> bool {
    let mut first = [0];
    let peeked = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await;
    !matches!(peeked, Ok(Ok(1))) || first == [HANDSHAKE]
}

/// Describes the remote end of a Unix socket by PID and UID, since it has no address.
fn describe_unix_peer(stream: &UnixStream) -> String {
    let Ok(credentials) = stream.peer_cred() else { return String::new() };
    let process = credentials
        .pid()
        .map_or_else(|| "a process".to_owned(), |process| format!("process {process}"));
    format!("{process} of user {}", credentials.uid())
}

pub(super) async fn handshake<S: Io + 'static>(
    stream: S,
    remote_end: RemoteEnd,
    acceptor: Option<ServerTls>,
    sender: mpsc::Sender<std::io::Result<Connection>>,
) {
    let connection = match acceptor {
        None => Connection::plaintext(Box::new(stream)),
        Some(acceptor) => match tokio::time::timeout(
            HANDSHAKE_TIMEOUT,
            accept_tls(stream, remote_end.address, acceptor),
        )
        .await
        {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => {
                tracing::warn!(
                    remote_addr = remote_end.remote,
                    error = format!("{error:#}"),
                    "rejected connection on {} endpoint",
                    remote_end.kind
                );
                return;
            }
            Err(_) => return,
        },
    };
    drop(sender.send(Ok(connection)).await);
}

/// Performs the TLS handshake and checks the client certificate against `address`, if set.
async fn accept_tls<S: Io + 'static>(
    stream: S,
    address: Option<IpAddr>,
    tls: ServerTls,
) -> anyhow::Result<Connection> {
    let config = tls.current();
    let acceptor = TlsAcceptor::from(config.config.clone());
    let stream = acceptor
        .accept(stream)
        .await
        .map_err(|error| anyhow::Error::msg(super::names::handshake_error(&error)))?;
    let client_certificate = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if let Some((certificate, address)) = client_certificate.zip(address) {
        super::names::SubjectAltNames::from_certificate(certificate).check_address(address).await?;
    }
    let common_name = client_certificate.and_then(super::names::common_name).map(Arc::from);
    let (io, monitor) =
        Monitor::start(tls, config, stream.into(), |server, leaf, intermediates, time| {
            server.verifier.as_ref().is_none_or(|verifier| {
                verifier.verify_client_cert(leaf, intermediates, time).is_ok()
            })
        });
    Ok(Connection { io, common_name, monitor })
}

/// Opens connections to peers.
#[derive(Clone)]
pub struct Connector {
    config: Option<ClientTls>,
    dial: Arc<dyn Dial>,
}

impl Connector {
    /// Creates a connector that uses TLS if `files` is set, and plaintext (for tests) otherwise.
    pub fn new(files: Option<&TlsFiles>) -> Result<Self, TlsError> {
        Self::with_source_address(files, None)
    }

    /// Like [`Self::new`], with an optional source address.
    pub fn with_source_address(
        files: Option<&TlsFiles>,
        address: Option<IpAddr>,
    ) -> Result<Self, TlsError> {
        Ok(Self { config: files.map(member_tls).transpose()?, dial: Arc::new(Tcp(address)) })
    }

    /// Creates a TLS connector for a client that is not a member.
    pub fn client(files: &ClientFiles) -> Result<Self, TlsError> {
        Ok(Self { config: Some(client_tls(files)?), dial: Arc::new(Tcp::default()) })
    }

    /// Creates a plaintext connector over a custom transport.
    #[must_use]
    pub fn with_transport(dial: Arc<dyn Dial>) -> Self {
        Self { config: None, dial }
    }

    /// The TLS configuration. It is another `Arc` once the certificate or the CAs have changed.
    pub(crate) fn tls_config(&self) -> Option<Arc<ClientConfig>> {
        self.config.as_ref().map(|tls| tls.recent().config.clone())
    }

    /// Opens a connection to `url`, with a timeout.
    pub async fn connect(&self, url: &str) -> std::io::Result<Connection> {
        let (endpoint, target) = endpoint(url);
        with_connect_timeout(open(endpoint.uri().clone(), target, self.clone())).await
    }

    /// Returns a gRPC channel to a peer that connects lazily and reconnects after failures.
    #[must_use]
    pub fn channel(&self, url: &str) -> Channel {
        let (endpoint, target) = endpoint(url);
        endpoint
            .http2_keep_alive_interval(Duration::from_secs(1))
            .keep_alive_timeout(Duration::from_secs(1))
            .keep_alive_while_idle(true)
            .initial_stream_window_size(4 << 20)
            .initial_connection_window_size(8 << 20)
            .connect_with_connector_lazy(tower_connector(self.clone(), target))
    }

    /// Returns a gRPC channel for a client. It sends no pings, because etcd disconnects clients
    /// that send too many. The connection window is large enough that an unread stream does not
    /// stall the others.
    #[must_use]
    pub fn client_channel(&self, url: &str) -> Channel {
        let (endpoint, target) = endpoint(url);
        endpoint
            .initial_stream_window_size(CLIENT_STREAM_BYTES)
            .initial_connection_window_size(WINDOW_BYTES_MAX)
            .connect_with_connector_lazy(tower_connector(self.clone(), target))
    }
}

fn endpoint(url: &str) -> (Endpoint, Target) {
    let target = Target::from_url(url);
    let address = match &target {
        Target::Port => {
            url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/')
        }
        // The HTTP authority is irrelevant on a Unix socket.
        Target::File { .. } => "localhost",
    };
    // The connector handles TLS itself, so the channel must use the `http` scheme.
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    (endpoint.unwrap_or_else(|_| Endpoint::from_static("http://0.0.0.0:0")), target)
}

/// The destination of a channel.
#[derive(Clone)]
enum Target {
    /// The TCP host and port in the request's URI.
    Port,
    /// A Unix socket.
    File {
        path: PathBuf,
        /// The expected server name, if TLS is used.
        host: Option<String>,
    },
}

impl Target {
    fn from_url(url: &str) -> Self {
        let Ok(parsed) = url.parse::<EndpointUrl>() else { return Self::Port };
        let host = parsed.tls.then(|| parsed.host().to_owned());
        match parsed.address {
            Address::Port(_) => Self::Port,
            Address::File(path) => Self::File { path, host },
        }
    }
}

type ConnectFuture = Pin<Box<dyn Future<Output = std::io::Result<TokioIo<Connection>>> + Send>>;

fn tower_connector(
    connector: Connector,
    target: Target,
) -> impl tower::Service<
    Uri,
    Response = TokioIo<Connection>,
    Error = std::io::Error,
    Future = ConnectFuture,
> + Send
+ Clone {
    tower::service_fn(move |uri: Uri| -> ConnectFuture {
        let connector = connector.clone();
        let target = target.clone();
        Box::pin(async move {
            with_connect_timeout(open(uri, target, connector)).await.map(TokioIo::new)
        })
    })
}

async fn with_connect_timeout(
    connecting: impl Future<Output = std::io::Result<Connection>>,
) -> std::io::Result<Connection> {
    tokio::time::timeout(CONNECT_TIMEOUT, connecting).await.map_err(std::io::Error::from)?
}

async fn open(uri: Uri, target: Target, connector: Connector) -> std::io::Result<Connection> {
    let (stream, host): (Box<dyn Io>, _) = match target {
        Target::Port => {
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            (connector.dial.dial(host.clone(), uri.port_u16().unwrap_or(2380)).await?, Some(host))
        }
        Target::File { path, host } => (Box::new(UnixStream::connect(path).await?), host),
    };
    let Some((tls, host)) = connector.config.zip(host) else {
        return Ok(Connection::plaintext(stream));
    };
    let name = ServerName::try_from(host).map_err(std::io::Error::other)?;
    let config = tls.current();
    let stream = TlsConnector::from(config.config.clone()).connect(name.clone(), stream).await?;
    let (io, monitor) =
        Monitor::start(tls, config, stream.into(), move |client, leaf, intermediates, time| {
            client.verifier.verify_server_cert(leaf, intermediates, &name, &[], time).is_ok()
        });
    Ok(Connection { io, common_name: None, monitor })
}
