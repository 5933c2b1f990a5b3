//! Negotiates the transport of an exec or attach session, and collects the streams of an SPDY
//! client.

use std::time::Duration;

use http::HeaderMap;
use tokio::sync::mpsc;

use super::{
    Connection, Incoming, MESSAGES_MAX, Outgoing, Remote, STREAM_PROTOCOL, StreamOptions,
    UpgradeError, spdy, websocket,
};

/// SPDY subprotocols in order of preference. Before v4 the result is plain text, and v2 cannot
/// resize.
const PROTOCOLS: [&str; 3] = ["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io"];
/// How long a client may take to open its streams.
const STREAM_CREATION_TIMEOUT: Duration = Duration::from_secs(30);

/// The negotiated transport.
pub enum Transport {
    /// WebSocket with its subprotocol.
    WebSocket(websocket::Protocol),
    /// SPDY with its subprotocol.
    Spdy(&'static str),
}

impl Transport {
    /// Negotiates the transport from the request headers.
    pub fn choose(headers: &HeaderMap) -> Result<Self, UpgradeError> {
        if websocket::key(headers).is_some() {
            return websocket::Protocol::choose(headers).map(Self::WebSocket);
        }
        if !super::upgrades_to(headers, "SPDY/3.1") {
            return Err(UpgradeError::NotAnUpgrade);
        }
        let offered = super::offered(headers, STREAM_PROTOCOL);
        let supported =
            PROTOCOLS.into_iter().find(|supported| offered.iter().any(|offer| offer == supported));
        supported.map(Self::Spdy).ok_or_else(|| UpgradeError::NoCommonSpdyProtocol {
            offered,
            accepted: format!("{PROTOCOLS:?}"),
        })
    }

    /// The subprotocol name for the handshake response.
    pub fn name(&self) -> &'static str {
        match self {
            Self::WebSocket(protocol) => protocol.name,
            Self::Spdy(protocol) => protocol,
        }
    }

    /// Sets up the transport and waits for the client to open its streams.
    pub async fn connect(self, connection: Connection, options: StreamOptions) -> Option<Remote> {
        match self {
            Self::WebSocket(protocol) => {
                Some(websocket::connect(connection, protocol, options).await)
            }
            Self::Spdy(protocol) => {
                let streams = spdy::serve(connection);
                let opened = tokio::time::timeout(
                    STREAM_CREATION_TIMEOUT,
                    Streams::collect(streams, protocol, options),
                )
                .await;
                opened.ok().flatten().map(|streams| streams.into_remote(protocol))
            }
        }
    }
}

/// The streams of one command.
#[derive(Default)]
struct Streams {
    error: Option<spdy::Stream>,
    stdin: Option<spdy::Stream>,
    stdout: Option<spdy::Stream>,
    stderr: Option<spdy::Stream>,
    resize: Option<spdy::Stream>,
    stream_receiver: Option<mpsc::Receiver<spdy::Stream>>,
}

impl Streams {
    /// Waits until the client has opened all requested streams.
    async fn collect(
        mut opened: mpsc::Receiver<spdy::Stream>,
        protocol: &str,
        options: StreamOptions,
    ) -> Option<Self> {
        let mut streams = Self::default();
        let resizes = options.tty && protocol != "v2.channel.k8s.io";
        let expected = [true, options.stdin, options.stdout, options.stderr, resizes]
            .into_iter()
            .filter(|is_requested| *is_requested)
            .count();
        for _ in 0..expected {
            let stream = opened.recv().await?;
            let slot = match stream.header("streamtype") {
                "error" => &mut streams.error,
                "stdin" => &mut streams.stdin,
                "stdout" => &mut streams.stdout,
                "stderr" => &mut streams.stderr,
                "resize" => &mut streams.resize,
                _ => return None,
            };
            *slot = Some(stream);
        }
        // The connection stays open only while this receiver exists.
        streams.stream_receiver = Some(opened);
        Some(streams)
    }

    fn into_remote(self, protocol: &str) -> Remote {
        let (sender, incoming) = mpsc::channel(MESSAGES_MAX);
        let (outgoing, mut receiver) = mpsc::channel(MESSAGES_MAX);
        let Self { error, stdin, stdout, stderr, resize, stream_receiver } = self;
        if let Some(spdy::Stream { mut contents, sender: reply_sender, .. }) = stdin {
            let sender = sender.clone();
            tokio::spawn(async move {
                // Keep the server's side of stdin open, or the client stops sending.
                let _reply_sender = reply_sender;
                while let Some(chunk) = contents.recv().await {
                    if sender.send(Incoming::Stdin(chunk)).await.is_err() {
                        return;
                    }
                }
                // The session may have ended.
                let _ = sender.send(Incoming::StdinClosed).await;
            });
        }
        if let Some(spdy::Stream { contents: mut sizes, sender: reply_sender, .. }) = resize {
            let sender = sender.clone();
            tokio::spawn(async move {
                let _reply_sender = reply_sender;
                while let Some(contents) = sizes.recv().await {
                    if let Some(size) = websocket::parse_resize(&contents)
                        && sender.send(size).await.is_err()
                    {
                        return;
                    }
                }
            });
        }
        if let Some(mut stream_receiver) = stream_receiver {
            // End the session when the client disconnects.
            tokio::spawn(async move {
                tokio::select! {
                    () = sender.closed() => {}
                    () = async { while stream_receiver.recv().await.is_some() {} } => {}
                }
            });
        }
        let sends_status = protocol == PROTOCOLS[0];
        tokio::spawn(async move {
            while let Some(message) = receiver.recv().await {
                let (stream, chunk) = match message {
                    Outgoing::Started => continue,
                    Outgoing::Stdout(chunk) => (&stdout, chunk),
                    Outgoing::Stderr(chunk) => (&stderr, chunk),
                    Outgoing::Result(result) if sends_status => (&error, result.to_string().into()),
                    Outgoing::Result(result) if result["status"] == "Success" => continue,
                    Outgoing::Result(result) => {
                        (&error, result["message"].as_str().unwrap_or_default().to_owned().into())
                    }
                };
                if let Some(stream) = stream
                    && !stream.sender.send(chunk).await
                {
                    return;
                }
            }
        });
        Remote { incoming, outgoing }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn transport_is_negotiated_from_headers() {
        let mut headers = HeaderMap::new();
        assert!(Transport::choose(&headers).is_err());
        headers.insert("upgrade", "SPDY/3.1".parse().unwrap());
        headers.append(STREAM_PROTOCOL, "v4.channel.k8s.io".parse().unwrap());
        headers.append(STREAM_PROTOCOL, "v3.channel.k8s.io".parse().unwrap());
        assert_eq!(Transport::choose(&headers).unwrap().name(), "v4.channel.k8s.io");
        headers.insert(STREAM_PROTOCOL, "v1.other".parse().unwrap());
        assert!(Transport::choose(&headers).is_err());
    }

    /// kubectl stops sending once the server closes its side of stdin.
    #[tokio::test]
    async fn stdin_stream_stays_open_while_client_sends() {
        let (frames, mut written) = mpsc::channel(MESSAGES_MAX);
        let (stdin_sender, contents) = mpsc::channel(1);
        let (_, reset) = tokio::sync::oneshot::channel();
        let stdin = spdy::Stream {
            headers: Vec::new(),
            contents,
            sender: spdy::Sender { id: 3, frames },
            reset,
        };
        let mut remote =
            Streams { stdin: Some(stdin), ..Streams::default() }.into_remote(PROTOCOLS[0]);
        stdin_sender.send("one".into()).await.unwrap();
        assert_eq!(remote.incoming.recv().await, Some(Incoming::Stdin("one".into())));
        assert!(written.try_recv().is_err(), "the server sent a frame on the stdin stream");
        drop(stdin_sender);
        assert_eq!(remote.incoming.recv().await, Some(Incoming::StdinClosed));
        assert!(matches!(written.recv().await, Some(spdy::Frame::Data { id: 3, fin: true, .. })));
    }
}
