//! WebSocket transport: handshakes, the channels of exec sessions, and byte streams tunnelled in
//! messages (KEP-4006).
//!
//! Each exec message begins with its channel number: 0 stdin, 1 stdout, 2 stderr, 3 the result, 4
//! the terminal size; 255 (version 5) closes the channel that it names. Before version 4 the result
//! is plain text. The base64 variants send text messages.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::{BufMut, Bytes, BytesMut};
use futures::{SinkExt, StreamExt};
use http::{HeaderMap, header};
use serde::Deserialize;
use tokio::{
    io::{AsyncRead, AsyncReadExt, AsyncWrite, AsyncWriteExt},
    sync::{mpsc, oneshot},
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, Role, WebSocketConfig, frame::coding::CloseCode},
    },
};

use super::{
    Connection, Incoming, LINGER, MESSAGES_MAX, Outgoing, Remote, StreamOptions, UpgradeError,
    queue,
};

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const STATUS: u8 = 3;
const RESIZE: u8 = 4;
const CLOSE: u8 = 255;
/// Buffer size of a tunnel's duplex stream.
const TUNNEL_BYTES: usize = 64 * 1024;
/// Maximum message size, which also bounds the write buffer for a client that pings but never
/// reads. The Python client sends a whole file as one message.
const MESSAGE_BYTES_MAX: usize = 16 << 20;

/// A WebSocket subprotocol, which defines the encoding of channels and results.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Protocol {
    /// The `Sec-WebSocket-Protocol` value.
    pub name: &'static str,
    /// Uses base64 text messages instead of binary ones.
    is_base64: bool,
    /// Sends the result as a Status instead of plain text.
    sends_status: bool,
}

const fn protocol(name: &'static str, base64: bool, status: bool) -> Protocol {
    Protocol { name, is_base64: base64, sends_status: status }
}

/// In order of preference.
const PROTOCOLS: [Protocol; 5] = [
    protocol("v5.channel.k8s.io", false, true),
    protocol("v4.channel.k8s.io", false, true),
    protocol("v4.base64.channel.k8s.io", true, true),
    protocol("channel.k8s.io", false, false),
    protocol("base64.channel.k8s.io", true, false),
];
/// Used when the client offers no subprotocol.
const NONE: Protocol = protocol("", false, false);

impl Protocol {
    /// Selects the most preferred subprotocol that the client offers.
    pub fn choose(headers: &HeaderMap) -> Result<Self, UpgradeError> {
        let offered = super::offered(headers, header::SEC_WEBSOCKET_PROTOCOL);
        if offered.is_empty() {
            return Ok(NONE);
        }
        let supported = PROTOCOLS
            .into_iter()
            .find(|supported| offered.iter().any(|offer| offer == supported.name));
        supported.ok_or(UpgradeError::NoCommonWebSocketProtocol { offered })
    }

    /// Selects a subprotocol for port forwarding, which supports only the two v4 variants.
    pub fn for_port_forward(offered: &[String]) -> Result<Self, UpgradeError> {
        let [_, binary, base64, ..] = PROTOCOLS;
        let selected = [binary, base64]
            .into_iter()
            .find(|selected| offered.iter().any(|offer| offer == selected.name));
        let none = || UpgradeError::NoCommonWebSocketProtocol { offered: offered.to_vec() };
        if offered.is_empty() { Ok(NONE) } else { selected.ok_or_else(none) }
    }

    /// Encodes a message for a channel.
    pub fn encode(self, channel: u8, contents: &[u8]) -> Message {
        if self.is_base64 {
            return Message::text(format!(
                "{}{}",
                char::from(b'0'.saturating_add(channel)),
                STANDARD.encode(contents)
            ));
        }
        let mut bytes = BytesMut::with_capacity(contents.len() + 1);
        bytes.put_u8(channel);
        bytes.put_slice(contents);
        Message::Binary(bytes.freeze())
    }

    fn encode_outgoing(self, item: &Outgoing) -> Option<Message> {
        match item {
            Outgoing::Started => None,
            Outgoing::Stdout(chunk) => Some(self.encode(STDOUT, chunk)),
            Outgoing::Stderr(chunk) => Some(self.encode(STDERR, chunk)),
            Outgoing::Result(status) if self.sends_status => {
                Some(self.encode(STATUS, status.to_string().as_bytes()))
            }
            Outgoing::Result(status) if status["status"] == "Success" => None,
            Outgoing::Result(status) => {
                Some(self.encode(STATUS, status["message"].as_str().unwrap_or_default().as_bytes()))
            }
        }
    }

    /// Decodes a message into its channel and payload.
    pub fn decode(self, message: Message) -> Option<(u8, Bytes)> {
        match message {
            Message::Binary(bytes) if !self.is_base64 => Some((*bytes.first()?, bytes.slice(1..))),
            Message::Text(text) if self.is_base64 => {
                let (channel, contents) = text.as_str().split_at_checked(1)?;
                Some((
                    channel.as_bytes().first()?.checked_sub(b'0')?,
                    STANDARD.decode(contents).ok()?.into(),
                ))
            }
            _ => None,
        }
    }

    fn decode_incoming(self, message: Message) -> Option<Incoming> {
        let (channel, contents) = self.decode(message)?;
        to_incoming(channel, contents)
    }
}

fn to_incoming(channel: u8, contents: Bytes) -> Option<Incoming> {
    match channel {
        STDIN if !contents.is_empty() => Some(Incoming::Stdin(contents)),
        RESIZE => parse_resize(&contents),
        CLOSE if contents.first() == Some(&STDIN) => Some(Incoming::StdinClosed),
        _ => None,
    }
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TerminalSize {
    width: u16,
    height: u16,
}

/// Parses a terminal resize message.
pub fn parse_resize(contents: &[u8]) -> Option<Incoming> {
    let TerminalSize { width, height } = serde_json::from_slice(contents).ok()?;
    Some(Incoming::Resize(width, height))
}

/// The `Sec-WebSocket-Key`, if the request is a WebSocket upgrade.
pub fn key(headers: &HeaderMap) -> Option<String> {
    let key = headers.get(header::SEC_WEBSOCKET_KEY)?.to_str().ok()?;
    super::upgrades_to(headers, "websocket").then(|| key.to_owned())
}

/// The `Sec-WebSocket-Accept` value for a key.
pub fn accept(key: &str) -> String {
    derive_accept_key(key.as_bytes())
}

/// A close frame with the normal status code. Clients treat any other close as a failure.
pub fn close_frame() -> Message {
    Message::Close(Some(CloseFrame { code: CloseCode::Normal, reason: Default::default() }))
}

/// Wraps an upgraded connection as a server-side WebSocket.
pub async fn accept_socket<S: AsyncRead + AsyncWrite + Unpin>(connection: S) -> WebSocketStream<S> {
    let max_bytes = Some(MESSAGE_BYTES_MAX);
    let config = WebSocketConfig::default()
        .max_frame_size(max_bytes)
        .max_message_size(max_bytes)
        .max_write_buffer_size(MESSAGE_BYTES_MAX);
    WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await
}

/// Starts the reader and writer tasks for an exec or attach client.
pub async fn connect<S>(connection: S, protocol: Protocol, options: StreamOptions) -> Remote
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let socket = accept_socket(connection).await;
    let (mut sink, mut source) = socket.split();
    let (sender, incoming) = mpsc::channel(MESSAGES_MAX);
    let (outgoing, mut receiver) = mpsc::channel::<Outgoing>(MESSAGES_MAX);
    let (drained_sender, drained) = oneshot::channel::<()>();
    tokio::spawn(async move {
        let read = async {
            while let Some(Ok(message)) = source.next().await {
                if matches!(message, Message::Close(_)) {
                    return;
                }
                // The session may have ended.
                let _ = match protocol.decode_incoming(message) {
                    Some(Incoming::Stdin(contents)) => {
                        queue(&contents, &sender, Incoming::Stdin).await
                    }
                    Some(other) => sender.send(other).await.is_ok(),
                    None => continue,
                };
            }
        };
        let linger = async {
            // Completes when the writer task drops the sender.
            let _ = drained.await;
            tokio::time::sleep(LINGER).await;
        };
        tokio::select! {
            () = read => {}
            () = linger => {}
        }
    });
    tokio::spawn(async move {
        let _drained_sender = drained_sender;
        let mut open = true;
        while let (true, Some(item)) = (open, receiver.recv().await) {
            let message = match item {
                // An empty message signals that the session has started.
                Outgoing::Started => {
                    Some(protocol.encode(if options.stdout { STDOUT } else { STATUS }, b""))
                }
                item => protocol.encode_outgoing(&item),
            };
            if let Some(message) = message {
                open = sink.send(message).await.is_ok();
            }
        }
        // The client may have disconnected.
        let _ = sink.send(close_frame()).await;
        let _ = sink.close().await;
    });
    Remote { incoming, outgoing }
}

/// Exposes a WebSocket's binary messages as a byte stream.
pub async fn tunnel(connection: Connection) -> tokio::io::DuplexStream {
    let socket = accept_socket(connection).await;
    let (mut sink, mut source) = socket.split();
    let (local_io, remote_io) = tokio::io::duplex(TUNNEL_BYTES);
    let (mut reader, mut writer) = tokio::io::split(remote_io);
    tokio::spawn(async move {
        while let Some(Ok(message)) = source.next().await {
            match message {
                Message::Binary(bytes) if writer.write_all(&bytes).await.is_err() => return,
                Message::Close(_) => break,
                _ => {}
            }
        }
        // The reader may have been dropped.
        let _ = writer.shutdown().await;
    });
    tokio::spawn(async move {
        let mut buffer = BytesMut::new();
        loop {
            buffer.reserve(TUNNEL_BYTES / 2);
            match reader.read_buf(&mut buffer).await {
                Ok(1..) if sink.send(Message::Binary(buffer.split().freeze())).await.is_ok() => {}
                _ => break,
            }
        }
        // The client may have disconnected.
        let _ = sink.send(close_frame()).await;
        let _ = sink.close().await;
    });
    local_io
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[tokio::test]
    async fn client_that_keeps_sending_receives_result_and_close() {
        let (local_io, remote_io) = tokio::io::duplex(1024);
        let mut client = WebSocketStream::from_raw_socket(remote_io, Role::Client, None).await;
        let remote = connect(local_io, PROTOCOLS[0], StreamOptions::default()).await;
        remote.outgoing.send(Outgoing::Result(json!({"status": "Success"}))).await.unwrap();
        drop(remote);
        // More than the pipe's buffer holds.
        for _ in 0..64 {
            client.send(Message::binary(vec![STDIN; 256])).await.unwrap();
        }
        assert_eq!(client.next().await.unwrap().unwrap().into_data()[0], STATUS);
        assert!(matches!(client.next().await.unwrap().unwrap(), Message::Close(_)));
    }

    #[tokio::test(start_paused = true)]
    async fn unread_stdin_applies_backpressure() {
        let (local_io, remote_io) = tokio::io::duplex(64 * 1024);
        let mut client = WebSocketStream::from_raw_socket(remote_io, Role::Client, None).await;
        let mut remote = connect(local_io, PROTOCOLS[0], StreamOptions::default()).await;
        let flood = async {
            for _ in 0..4 {
                client.send(Message::binary(vec![STDIN; 1 + (1 << 20)])).await.unwrap();
            }
        };
        assert!(
            tokio::time::timeout(LINGER, flood).await.is_err(),
            "all input was accepted without backpressure"
        );
        let mut count = 0;
        while count < 1 << 20 {
            let Some(Incoming::Stdin(chunk)) = remote.incoming.recv().await else {
                panic!("input is lost")
            };
            count += chunk.len();
        }
        assert_eq!(count, 1 << 20);
    }

    fn chosen(offer: &str) -> Result<&'static str, UpgradeError> {
        let mut headers = HeaderMap::new();
        headers.insert(header::SEC_WEBSOCKET_PROTOCOL, offer.parse().unwrap());
        Protocol::choose(&headers).map(|protocol| protocol.name)
    }

    #[test]
    fn most_preferred_common_subprotocol_is_chosen() {
        assert_eq!(chosen("v4.channel.k8s.io, v5.channel.k8s.io").unwrap(), "v5.channel.k8s.io");
        assert_eq!(chosen("channel.k8s.io").unwrap(), "channel.k8s.io");
        assert!(chosen("v9.channel.k8s.io").is_err());
        assert_eq!(Protocol::choose(&HeaderMap::new()).unwrap(), NONE);
    }

    #[test]
    fn messages_are_encoded_and_decoded_per_subprotocol() {
        let success = Outgoing::Result(json!({"status": "Success"}));
        let failed = Outgoing::Result(json!({"status": "Failure", "message": "no"}));
        let [v5, _, _, old, old_base64] = PROTOCOLS;
        assert_eq!(v5.encode_outgoing(&success).unwrap().into_data()[0], STATUS);
        assert!(
            old.encode_outgoing(&success).is_none(),
            "pre-v4 clients treat any result message as a failure"
        );
        assert_eq!(old.encode_outgoing(&failed).unwrap().into_data(), "\u{3}no");
        assert_eq!(
            old_base64.encode_outgoing(&Outgoing::Stdout("hi".into())).unwrap(),
            Message::text("1aGk=")
        );
        assert_eq!(
            old_base64.decode_incoming(Message::text("0aGk=")),
            Some(Incoming::Stdin("hi".into()))
        );
        let size = Message::binary(b"\x04{\"Width\":80,\"Height\":24}".to_vec());
        assert_eq!(v5.decode_incoming(size), Some(Incoming::Resize(80, 24)));
        assert_eq!(
            v5.decode_incoming(Message::binary(b"\xff\x00".to_vec())),
            Some(Incoming::StdinClosed)
        );
        assert_eq!(v5.decode_incoming(Message::binary(Vec::new())), None);
    }

    #[tokio::test]
    async fn message_is_accepted_up_to_size_limit() {
        for (more, taken) in [(0_u8, Some(MESSAGE_BYTES_MAX)), (1, None)] {
            // One message in two frames, with all-zero masks.
            let head = [
                vec![0x02, 0xff],
                u64::try_from(MESSAGE_BYTES_MAX).unwrap().to_be_bytes().to_vec(),
                vec![0; 4],
            ]
            .concat();
            let last = vec![0x80, 0x80 | more, 0, 0, 0, 0];
            let data: Vec<u8> =
                [head, vec![0; MESSAGE_BYTES_MAX], last, vec![0; usize::from(more)]].concat();
            let mut socket =
                accept_socket(tokio::io::join(data.as_slice(), tokio::io::sink())).await;
            assert_eq!(socket.next().await.unwrap().ok().map(|message| message.len()), taken);
        }
    }
}
