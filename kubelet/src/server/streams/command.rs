//! Negotiates the transport of an exec or attach session, and collects the streams of an SPDY
//! client.

use std::time::Duration;

use http::HeaderMap;
use tokio::sync::mpsc;

use super::{
    Connection, Incoming, MESSAGES_MAX, Outgoing, Remote, STREAM_PROTOCOL, StreamOptions, spdy,
    websocket,
};

/// SPDY subprotocols in order of preference. Before v4 the result is plain text, and v2 cannot
/// resize.
const PROTOCOLS: [&str; 3] = ["v4.channel.k8s.io", "v3.channel.k8s.io", "v2.channel.k8s.io"];
/// How long a client may take to open its streams.
const STREAMS_DEADLINE: Duration = Duration::from_secs(30);

/// The negotiated transport.
pub enum Transport {
    /// WebSocket with its subprotocol.
    WebSocket(websocket::Protocol),
    /// SPDY with its subprotocol.
    Spdy(&'static str),
}

impl Transport {
    /// Negotiates the transport from the request headers. The error is a message for the client.
    pub fn choose(headers: &HeaderMap) -> Result<Self, String> {
        if websocket::key(headers).is_some() {
            return websocket::Protocol::choose(headers).map(Self::WebSocket);
        }
        if !super::upgrades_to(headers, "SPDY/3.1") {
            return Err("Upgrade request required".to_owned());
        }
        let offered = super::offered(headers, STREAM_PROTOCOL);
        let known = PROTOCOLS.into_iter().find(|known| offered.iter().any(|one| one == known));
        known.map(Self::Spdy).ok_or_else(|| {
            format!(
                "unable to upgrade: unable to negotiate protocol: client supports {offered:?}, \
                 server accepts {PROTOCOLS:?}"
            )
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
    pub async fn connect(self, connection: Connection, wanted: StreamOptions) -> Option<Remote> {
        match self {
            Self::WebSocket(protocol) => {
                Some(websocket::connect(connection, protocol, wanted).await)
            }
            Self::Spdy(protocol) => {
                let streams = spdy::serve(connection);
                let opened = tokio::time::timeout(
                    STREAMS_DEADLINE,
                    Streams::collect(streams, protocol, wanted),
                )
                .await;
                opened.ok().flatten().map(|streams| streams.join(protocol))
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
    more: Option<mpsc::Receiver<spdy::Stream>>,
}

impl Streams {
    /// Waits until the client has opened all requested streams.
    async fn collect(
        mut opened: mpsc::Receiver<spdy::Stream>,
        protocol: &str,
        wanted: StreamOptions,
    ) -> Option<Self> {
        let mut streams = Self::default();
        let resizes = wanted.tty && protocol != "v2.channel.k8s.io";
        let expected = [true, wanted.stdin, wanted.stdout, wanted.stderr, resizes]
            .into_iter()
            .filter(|wanted| *wanted)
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
        streams.more = Some(opened);
        Some(streams)
    }

    fn join(self, protocol: &str) -> Remote {
        let (sender, incoming) = mpsc::channel(MESSAGES_MAX);
        let (outgoing, mut receiver) = mpsc::channel(MESSAGES_MAX);
        let Self { error, stdin, stdout, stderr, resize, more } = self;
        if let Some(spdy::Stream { mut contents, sender: back, .. }) = stdin {
            let sender = sender.clone();
            tokio::spawn(async move {
                // Keep the server's side of stdin open, or the client stops sending.
                let _back = back;
                while let Some(chunk) = contents.recv().await {
                    if sender.send(Incoming::Input(chunk)).await.is_err() {
                        return;
                    }
                }
                // The session may have ended.
                let _ = sender.send(Incoming::EndOfInput).await;
            });
        }
        if let Some(spdy::Stream { contents: mut sizes, sender: back, .. }) = resize {
            let sender = sender.clone();
            tokio::spawn(async move {
                let _back = back;
                while let Some(contents) = sizes.recv().await {
                    if let Some(size) = websocket::size(&contents)
                        && sender.send(size).await.is_err()
                    {
                        return;
                    }
                }
            });
        }
        if let Some(mut more) = more {
            // End the session when the client disconnects.
            tokio::spawn(async move {
                tokio::select! {
                    () = sender.closed() => {}
                    () = async { while more.recv().await.is_some() {} } => {}
                }
            });
        }
        let status = protocol == PROTOCOLS[0];
        tokio::spawn(async move {
            while let Some(receiver) = receiver.recv().await {
                let (stream, chunk) = match receiver {
                    Outgoing::Begun => continue,
                    Outgoing::Output(chunk) => (&stdout, chunk),
                    Outgoing::Errors(chunk) => (&stderr, chunk),
                    Outgoing::Result(result) if status => (&error, result.to_string().into()),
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
        let (typed, contents) = mpsc::channel(1);
        let (_, reset) = tokio::sync::oneshot::channel();
        let stdin = spdy::Stream {
            headers: Vec::new(),
            contents,
            sender: spdy::Sender { id: 3, frames },
            reset,
        };
        let mut remote = Streams { stdin: Some(stdin), ..Streams::default() }.join(PROTOCOLS[0]);
        typed.send("one".into()).await.unwrap();
        assert_eq!(remote.incoming.recv().await, Some(Incoming::Input("one".into())));
        assert!(written.try_recv().is_err(), "the server sent a frame on the stdin stream");
        drop(typed);
        assert_eq!(remote.incoming.recv().await, Some(Incoming::EndOfInput));
        assert!(matches!(written.recv().await, Some(spdy::Frame::Data { id: 3, fin: true, .. })));
    }
}
