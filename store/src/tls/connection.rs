//! Plain and TLS connections over TCP or Unix sockets. Incoming connections are accepted on their own tasks; outgoing ones are
//! opened on first use.

use std::future::Future;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use hyper_util::rt::TokioIo;
use rustls::{ClientConfig, ServerConfig};
use rustls_pki_types::ServerName;
use tokio::io::{AsyncRead, AsyncReadExt, AsyncWrite, ReadBuf};
use tokio::net::{TcpSocket, TcpStream, UnixStream};
use tokio::sync::mpsc;
use tokio_rustls::{TlsAcceptor, TlsConnector};
use tonic::transport::server::Connected;
use tonic::transport::{Channel, Endpoint, Uri};

use super::{ClientFiles, TlsError, TlsFiles, client_config, only_client_config};
use crate::address::{Address, EndpointUrl};
use crate::socket::{Accepted, Listener};

/// Whoever comes has this long to shake hands, as with etcd: where hundreds come at once, the last ones wait for long, and those
/// that are sent away come again.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection that takes longer to open is given up.
const OPENING_TIMEOUT: Duration = Duration::from_secs(5);
/// Bytes that a client's stream may have received unread.
const CLIENT_STREAM_BYTES: u32 = 1 << 20;
/// The most that HTTP/2 can say of a connection's window.
const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
/// Connections that wait to be taken.
const ACCEPTED_MAX: usize = 64;

/// A stream with or without TLS.
pub trait Io: AsyncRead + AsyncWrite + Send + Sync + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Sync + Unpin> Io for T {}

/// A stream that is about to be.
pub type Dialing = Pin<Box<dyn Future<Output = std::io::Result<Box<dyn Io>>> + Send>>;

/// How a stream to a host and port comes to be.
pub trait Dial: Send + Sync + 'static {
    /// Opens one.
    fn dial(&self, host: String, port: u16) -> Dialing;
}

/// Over TCP, from an address of this machine's if one is given.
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
            crate::socket::watch_over(&stream);
            let stream: Box<dyn Io> = Box::new(stream);
            Ok(stream)
        })
    }
}

async fn connect_from(from: IpAddr, host: &str, port: u16) -> std::io::Result<TcpStream> {
    let mut last = std::io::Error::from(std::io::ErrorKind::AddrNotAvailable);
    for address in tokio::net::lookup_host((host, port)).await?.filter(|address| address.is_ipv4() == from.is_ipv4()) {
        let socket = if from.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
        socket.bind(SocketAddr::new(from, 0))?;
        match socket.connect(address).await {
            Ok(stream) => return Ok(stream),
            Err(error) => last = error,
        }
    }
    Err(last)
}

/// An accepted or opened connection.
pub struct Connection {
    io: Box<dyn Io>,
    peer: Option<Arc<str>>,
}

impl Connection {
    /// In the clear.
    #[must_use]
    pub fn clear(io: Box<dyn Io>) -> Self {
        Self { io, peer: None }
    }

    /// The same, from before these bytes were read.
    #[must_use]
    pub(crate) fn after(self, read: &[u8]) -> Self {
        let (before, peer) = (std::io::Cursor::new(read.to_vec()), self.peer);
        let (read, write) = tokio::io::split(self.io);
        Self { io: Box::new(tokio::io::join(before.chain(read), write)), peer }
    }

    /// The common name in the certificate that the other side showed.
    #[must_use]
    pub fn common_name(&self) -> Option<Arc<str>> {
        self.peer.clone()
    }
}

impl Connected for Connection {
    type ConnectInfo = ();
    fn connect_info(&self) {}
}

impl AsyncRead for Connection {
    fn poll_read(mut self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_read(context, buffer)
    }
}

impl AsyncWrite for Connection {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<std::io::Result<usize>> {
        Pin::new(&mut self.io).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
        Pin::new(&mut self.io).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<std::io::Result<()>> {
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

/// Who comes in, and what is asked of them beside a sound certificate.
#[derive(Clone, Copy, Debug)]
pub struct Callers {
    /// `client` or `peer`: the log says of whom a connection was refused.
    pub kind: &'static str,
    /// Whether they are members, whose end should be noticed soon.
    pub are_members: bool,
    /// Whether a certificate that names addresses or hosts must name where its owner comes from.
    pub from_their_address: bool,
    /// Whether those that begin without TLS are served where there is TLS.
    pub may_be_clear: bool,
}

/// The first byte of whoever wants TLS: a record with a handshake.
const HANDSHAKE: u8 = 0x16;

/// One of them, who has not shown a certificate yet.
pub(super) struct Caller {
    pub(super) kind: &'static str,
    /// For the log.
    pub(super) remote: String,
    /// What the certificate has to name.
    pub(super) address: Option<IpAddr>,
}

/// The connections that come in, and the work that accepts them: it holds the socket until `stop`, or until nobody takes them. Each
/// handshake is a task of its own, so that a slow one holds up nobody.
pub fn accept(
    callers: Callers,
    listener: Listener,
    config: Option<Arc<ServerConfig>>,
    stop: tokio_util::sync::CancellationToken,
) -> (mpsc::Receiver<std::io::Result<Connection>>, impl Future<Output = ()> + Send) {
    let (sender, receiver) = mpsc::channel(ACCEPTED_MAX);
    let acceptor = config.map(TlsAcceptor::from);
    let accepting = async move {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = stop.cancelled() => return,
                () = sender.closed() => return,
            };
            let (acceptor, sender) = (acceptor.clone(), sender.clone());
            match accepted {
                Ok(Accepted::Port(stream)) => {
                    // Without it small answers would wait for the other side's acknowledgement.
                    drop(stream.set_nodelay(true));
                    if callers.are_members {
                        crate::socket::watch_over(&stream);
                    }
                    let remote = stream.peer_addr().ok().map(crate::socket::caller);
                    let address = remote.filter(|_| callers.from_their_address).map(|remote| remote.ip());
                    let remote = remote.map(|remote| remote.to_string()).unwrap_or_default();
                    let caller = Caller { kind: callers.kind, remote, address };
                    drop(tokio::spawn(async move {
                        let acceptor = match acceptor {
                            Some(_) if callers.may_be_clear && !wants_tls(&stream).await => None,
                            acceptor => acceptor,
                        };
                        shake_hands(stream, caller, acceptor, sender).await;
                    }));
                }
                Ok(Accepted::File(stream)) => {
                    let caller = Caller { kind: callers.kind, remote: process(&stream), address: None };
                    drop(tokio::spawn(shake_hands(stream, caller, acceptor, sender)));
                }
                // Out of descriptors, or gone already: let others finish first.
                Err(_) => tokio::time::sleep(Duration::from_millis(10)).await,
            }
        }
    };
    (receiver, accepting)
}

/// Whether the other side begins with a handshake. One that says nothing gets to hear what a handshake says of that.
async fn wants_tls(stream: &TcpStream) -> bool {
    let mut first = [0];
    let seen = tokio::time::timeout(HANDSHAKE_TIMEOUT, stream.peek(&mut first)).await;
    !matches!(seen, Ok(Ok(1))) || first == [HANDSHAKE]
}

/// Who is at the other end of a socket's file, which has no address.
fn process(stream: &UnixStream) -> String {
    let Ok(other) = stream.peer_cred() else { return String::new() };
    let process = other.pid().map_or_else(|| "a process".to_owned(), |process| format!("process {process}"));
    format!("{process} of user {}", other.uid())
}

pub(super) async fn shake_hands<S: Io + 'static>(
    stream: S,
    caller: Caller,
    acceptor: Option<TlsAcceptor>,
    sender: mpsc::Sender<std::io::Result<Connection>>,
) {
    let connection = match acceptor {
        None => Connection::clear(Box::new(stream)),
        Some(acceptor) => match tokio::time::timeout(HANDSHAKE_TIMEOUT, prove(stream, caller.address, acceptor)).await {
            Ok(Ok(connection)) => connection,
            Ok(Err(error)) => {
                tracing::warn!(remote_addr = caller.remote, error, "rejected connection on {} endpoint", caller.kind);
                return;
            }
            Err(_) => return,
        },
    };
    drop(sender.send(Ok(connection)).await);
}

/// Lets the other side say who it is.
async fn prove<S: Io + 'static>(stream: S, address: Option<IpAddr>, acceptor: TlsAcceptor) -> Result<Connection, String> {
    let stream = acceptor.accept(stream).await.map_err(|error| super::names::handshake_error(&error))?;
    let shown = stream.get_ref().1.peer_certificates().and_then(<[_]>::first);
    if let Some((certificate, address)) = shown.zip(address) {
        super::names::Bearer::of(certificate).may_come_from(address).await?;
    }
    let peer = shown.and_then(super::names::common_name).map(Arc::from);
    Ok(Connection { io: Box::new(stream), peer })
}

/// Opens connections to peers.
#[derive(Clone)]
pub struct Connector {
    config: Option<Arc<ClientConfig>>,
    dial: Arc<dyn Dial>,
}

impl Connector {
    /// With an identity, or in the clear for tests.
    pub fn new(files: Option<&TlsFiles>) -> Result<Self, TlsError> {
        Self::calling_from(files, None)
    }

    /// The same, from one of this machine's addresses.
    pub fn calling_from(files: Option<&TlsFiles>, address: Option<IpAddr>) -> Result<Self, TlsError> {
        Ok(Self { config: files.map(client_config).transpose()?, dial: Arc::new(Tcp(address)) })
    }

    /// For one who is no member; with TLS.
    pub fn client(files: &ClientFiles) -> Result<Self, TlsError> {
        Ok(Self { config: Some(only_client_config(files)?), dial: Arc::new(Tcp::default()) })
    }

    /// In the clear, over streams of the caller's.
    #[must_use]
    pub fn over(dial: Arc<dyn Dial>) -> Self {
        Self { config: None, dial }
    }

    /// A connection.
    pub async fn connect(&self, url: &str) -> std::io::Result<Connection> {
        let (endpoint, target) = endpoint(url);
        within_time(open(endpoint.uri().clone(), target, self.clone())).await
    }

    /// A channel to a peer that connects when first used, and again when it broke.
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

    /// A channel of a client, who sends no pings: etcd disconnects those who send many. A stream that nobody reads leaves
    /// room for the others.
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
    let target = Target::of(url);
    let address = match &target {
        Target::Port => url.split_once("://").map_or(url, |(_, address)| address).trim_end_matches('/'),
        // What HTTP calls the other side matters to nobody there.
        Target::File { .. } => "localhost",
    };
    // The connector does the TLS itself, so the channel must not ask for it.
    let endpoint = Endpoint::from_shared(format!("http://{address}"));
    (endpoint.unwrap_or_else(|_| Endpoint::from_static("http://0.0.0.0:0")), target)
}

/// What a channel leads to.
#[derive(Clone)]
enum Target {
    /// The host and port that the request names.
    Port,
    /// A socket's file.
    File {
        path: PathBuf,
        /// The name in the certificate that is expected, if there is TLS.
        host: Option<String>,
    },
}

impl Target {
    fn of(url: &str) -> Self {
        let Ok(place) = url.parse::<EndpointUrl>() else { return Self::Port };
        let host = place.tls.then(|| place.host().to_owned());
        match place.address {
            Address::Port(_) => Self::Port,
            Address::File(path) => Self::File { path, host },
        }
    }
}

type Opening = Pin<Box<dyn Future<Output = std::io::Result<TokioIo<Connection>>> + Send>>;

fn tower_connector(
    connector: Connector,
    target: Target,
) -> impl tower::Service<Uri, Response = TokioIo<Connection>, Error = std::io::Error, Future = Opening> + Send + Clone {
    tower::service_fn(move |uri: Uri| -> Opening {
        let (connector, target) = (connector.clone(), target.clone());
        Box::pin(async move { within_time(open(uri, target, connector)).await.map(TokioIo::new) })
    })
}

async fn within_time(opening: impl Future<Output = std::io::Result<Connection>>) -> std::io::Result<Connection> {
    tokio::time::timeout(OPENING_TIMEOUT, opening).await.map_err(std::io::Error::from)?
}

async fn open(uri: Uri, target: Target, connector: Connector) -> std::io::Result<Connection> {
    let (stream, host): (Box<dyn Io>, _) = match target {
        Target::Port => {
            let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            (connector.dial.dial(host.clone(), uri.port_u16().unwrap_or(2380)).await?, Some(host))
        }
        Target::File { path, host } => (Box::new(UnixStream::connect(path).await?), host),
    };
    let Some((config, host)) = connector.config.zip(host) else {
        return Ok(Connection::clear(stream));
    };
    let name = ServerName::try_from(host).map_err(std::io::Error::other)?;
    let stream = TlsConnector::from(config).connect(name, stream).await?;
    Ok(Connection { io: Box::new(stream), peer: None })
}
