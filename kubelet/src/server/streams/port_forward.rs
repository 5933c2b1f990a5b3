//! Port forwarding: each client connection is a pair of SPDY streams, one for data and one for an
//! error.
//!
//! kubectl 1.31 and later tunnel SPDY in WebSocket messages; earlier versions upgrade the
//! connection to SPDY. Other clients use plain WebSocket and list the ports in the request
//! ([`port_channels`]).

use std::{collections::HashMap, io, sync::Arc, time::Duration};

use anyhow::anyhow;
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, Request, Response, StatusCode, header};
use hyper::body::Incoming as RequestBody;
use hyper_util::rt::TokioIo;
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    sync::{mpsc, oneshot},
};

use super::{
    CHUNK_BYTES, STREAM_PROTOCOL, UpgradeError, port_channels, spdy, switching_protocols, websocket,
};
use crate::{
    runtime::{PortStream, RuntimeService},
    server::{Body, Query, text},
};

const PROTOCOL: &str = "portforward.k8s.io";
const TUNNELED: &str = "SPDY/3.1+portforward.k8s.io";
/// Limit on streams waiting for the other stream of their pair.
const PENDING_MAX: usize = 256;
/// How long a pod may keep sending after the client half-closes. A limit is needed because, after
/// the half-close, kubectl cannot signal that it has stopped reading. containerd waits one second.
const HALF_CLOSE_TIMEOUT: Duration = Duration::from_secs(60);

/// A pod whose ports are forwarded.
#[derive(Clone)]
pub struct Target {
    pub runtime: Arc<dyn RuntimeService>,
    /// The sandbox's ID.
    pub sandbox: String,
    /// The pod's name.
    pub pod: String,
    /// UID of the pod.
    pub uid: String,
}

/// How a client forwards ports.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Transport {
    Spdy,
    /// SPDY tunneled in WebSocket messages.
    Tunnel,
    /// WebSocket channels for the listed ports.
    Channels(websocket::Protocol, Vec<u16>),
}

impl Transport {
    /// Negotiates the transport from the request.
    fn choose(headers: &HeaderMap, query: &Query) -> Result<Self, UpgradeError> {
        if websocket::key(headers).is_some() {
            let offered = super::offered(headers, header::SEC_WEBSOCKET_PROTOCOL);
            if offered.iter().any(|offer| offer == TUNNELED) {
                return Ok(Self::Tunnel);
            }
            return Ok(Self::Channels(
                websocket::Protocol::for_port_forward(&offered)?,
                port_channels::parse_ports(&query.get_all("port"))?,
            ));
        }
        if !super::upgrades_to(headers, "SPDY/3.1") {
            return Err(UpgradeError::NotAnUpgrade);
        }
        let offered = super::offered(headers, header::HeaderName::from_static(STREAM_PROTOCOL));
        let common = offered.iter().any(|offer| offer == PROTOCOL);
        common.then_some(Self::Spdy).ok_or_else(|| UpgradeError::NoCommonSpdyProtocol {
            offered,
            accepted: format!("[{PROTOCOL}]"),
        })
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Spdy => PROTOCOL,
            Self::Tunnel => TUNNELED,
            Self::Channels(protocol, _) => protocol.name,
        }
    }
}

/// Upgrades the connection and forwards ports over it.
pub fn serve(target: Target, query: &Query, mut request: Request<RequestBody>) -> Response<Body> {
    let transport = match Transport::choose(request.headers(), query) {
        Ok(transport) => transport,
        Err(error) => return text(StatusCode::BAD_REQUEST, error.to_string()),
    };
    let upgrade = hyper::upgrade::on(&mut request);
    let response = switching_protocols(request.headers(), transport.name());
    tokio::spawn(async move {
        let upgraded = match upgrade.await {
            Ok(upgraded) => TokioIo::new(upgraded),
            Err(error) => return tracing::debug!(%error, "cannot establish a port-forward session"),
        };
        match transport {
            Transport::Spdy => forward(target, spdy::serve(upgraded)).await,
            Transport::Tunnel => {
                forward(target, spdy::serve(websocket::tunnel(upgraded).await)).await;
            }
            Transport::Channels(protocol, ports) => {
                port_channels::forward(target, upgraded, protocol, ports).await;
            }
        }
    });
    response
}

/// Pairs streams up, and connects each pair to the pod.
async fn forward(target: Target, mut streams: mpsc::Receiver<spdy::Stream>) {
    let mut pending: HashMap<String, spdy::Stream> = HashMap::new();
    while let Some(stream) = streams.recv().await {
        let request_id = stream.header("requestid").to_owned();
        let Some(other) = pending.remove(&request_id) else {
            if pending.len() < PENDING_MAX {
                pending.insert(request_id, stream);
            }
            continue;
        };
        let (data, error) =
            if stream.header("streamtype") == "data" { (stream, other) } else { (other, stream) };
        let target = target.clone();
        tokio::spawn(async move {
            let port = data.header("port").to_owned();
            let spdy::Stream { contents, sender, reset, .. } = data;
            let forwarding = target.forward_port(&port, contents, Output::Stream(sender));
            if let Some(Err(cause)) = unless_reset(forwarding, reset).await {
                // The client may have disconnected.
                error.sender.send(Bytes::from(format!("{cause:#}"))).await;
            }
        });
    }
}

/// Awaits `work`, or returns `None` if the client resets the stream first.
async fn unless_reset<T>(work: impl Future<Output = T>, reset: oneshot::Receiver<()>) -> Option<T> {
    tokio::select! {
        output = work => Some(output),
        Ok(()) = reset => None,
    }
}

/// The destination for data from the pod.
pub(super) enum Output {
    /// An SPDY stream.
    Stream(spdy::Sender),
    /// A WebSocket channel.
    Channel(u8, mpsc::Sender<(u8, Bytes)>),
}

impl Output {
    /// Returns false if the client has disconnected.
    async fn send(&self, chunk: Bytes) -> bool {
        match self {
            Self::Stream(sender) => sender.send(chunk).await,
            Self::Channel(channel, sender) => sender.send((*channel, chunk)).await.is_ok(),
        }
    }
}

impl Target {
    /// Connects to a port of the pod and relays data in both directions.
    pub(super) async fn forward_port(
        &self,
        port: &str,
        contents: mpsc::Receiver<Bytes>,
        output: Output,
    ) -> anyhow::Result<()> {
        let forward_error = |reason: String| {
            anyhow!("error forwarding port {port} to pod {}, uid {}: {reason}", self.pod, self.uid)
        };
        let port_number: u16 =
            port.parse().map_err(|_| forward_error(format!("{port:?} is not a valid port")))?;
        let connection = self
            .runtime
            .connect(&self.sandbox, port_number)
            .await
            .map_err(|error| forward_error(error.to_string()))?;
        copy(connection, contents, output).await.map_err(|error| forward_error(error.to_string()))
    }
}

/// Copies in both directions until EOF from the pod. A client that half-closes still receives data
/// for up to `HALF_CLOSE_TIMEOUT`. A client that keeps its side open, as kubectl does, waits for
/// both streams to close.
async fn copy(
    connection: impl PortStream,
    mut contents: mpsc::Receiver<Bytes>,
    output: Output,
) -> io::Result<()> {
    let (mut reader, mut writer) = tokio::io::split(connection);
    let to_pod = async {
        while let Some(chunk) = contents.recv().await {
            if writer.write_all(&chunk).await.is_err() {
                break;
            }
        }
        // The pod may have closed the connection already.
        let _ = writer.shutdown().await;
        tokio::time::sleep(HALF_CLOSE_TIMEOUT).await;
    };
    let from_pod = async {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(CHUNK_BYTES);
            match reader.read_buf(&mut buffer).await {
                Ok(1..) if output.send(buffer.split().freeze()).await => {}
                Err(error) if error.kind() == io::ErrorKind::Other => break Err(error),
                _ => break Ok(()),
            }
        }
    };
    tokio::select! {
        () = to_pod => Ok(()),
        result = from_pod => result,
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use tokio::net::{TcpListener, TcpStream};

    use super::*;
    use crate::server::query;

    /// When its local connection is aborted, kubectl resets the data stream and waits for the error
    /// stream to close.
    #[tokio::test]
    async fn stream_reset_closes_connection_to_pod() {
        let pod = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = TcpStream::connect(pod.local_addr().unwrap()).await.unwrap();
        let (mut pod, _) = pod.accept().await.unwrap();
        let (frames, mut written) = mpsc::channel(1);
        let (_typed, contents) = mpsc::channel(1);
        let (reset_sender, reset) = oneshot::channel();
        let copied = copy(connection, contents, Output::Stream(spdy::Sender { id: 1, frames }));
        let client = async {
            written.recv().await.unwrap();
            reset_sender.send(()).unwrap();
            while written.recv().await.is_some() {}
        };
        // An endless download.
        let download = async { while pod.write_all(&[0; 1024]).await.is_ok() {} };
        let all = async { tokio::join!(unless_reset(copied, reset), client, download) };
        assert!(
            tokio::time::timeout(Duration::from_secs(20), all).await.is_ok(),
            "the connection to the pod was not closed"
        );
    }

    #[tokio::test(start_paused = true)]
    async fn half_closed_client_receives_data_until_timeout() {
        let pod = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let connection = TcpStream::connect(pod.local_addr().unwrap()).await.unwrap();
        let (mut pod, _) = pod.accept().await.unwrap();
        let (frames, mut written) = mpsc::channel(1);
        let (_, contents) = mpsc::channel(1);
        let copied = copy(connection, contents, Output::Stream(spdy::Sender { id: 1, frames }));
        let client = async { while written.recv().await.is_some() {} };
        let serve = async {
            assert!(pod.read_u8().await.is_err(), "the pod receives EOF");
            let mut seconds = 0;
            while pod.write_all(b"more").await.is_ok()
                && seconds < 10 * HALF_CLOSE_TIMEOUT.as_secs()
            {
                tokio::time::sleep(Duration::from_secs(1)).await;
                seconds += 1;
            }
            seconds
        };
        let (_, _, seconds) = tokio::join!(copied, client, serve);
        assert!(
            (HALF_CLOSE_TIMEOUT.as_secs()..2 * HALF_CLOSE_TIMEOUT.as_secs()).contains(&seconds),
            "{seconds}"
        );
    }

    #[test]
    fn negotiation_supports_spdy_tunnel_and_websocket_channels() {
        let ports = query(&[("port", "80,81"), ("port", "8080")]);
        let mut headers = HeaderMap::new();
        headers.insert("upgrade", "SPDY/3.1".parse().unwrap());
        headers.insert(STREAM_PROTOCOL, PROTOCOL.parse().unwrap());
        assert_eq!(Transport::choose(&headers, &ports), Ok(Transport::Spdy));
        headers.insert("upgrade", "websocket".parse().unwrap());
        headers.insert("sec-websocket-key", "a".parse().unwrap());
        headers.insert("sec-websocket-protocol", TUNNELED.parse().unwrap());
        assert_eq!(Transport::choose(&headers, &ports), Ok(Transport::Tunnel));
        headers.insert("sec-websocket-protocol", "v4.channel.k8s.io".parse().unwrap());
        let channels = Transport::choose(&headers, &ports).unwrap();
        assert!(
            matches!(&channels, Transport::Channels(_, ports) if ports == &[80, 81, 8080]),
            "{channels:?}"
        );
        assert_eq!(channels.name(), "v4.channel.k8s.io");
        assert_eq!(
            Transport::choose(&headers, &query(&[])).unwrap_err().to_string(),
            "query parameter \"port\" is required"
        );
    }
}
