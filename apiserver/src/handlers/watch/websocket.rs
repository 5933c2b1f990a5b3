//! Watches over WebSocket: one event per message, text messages for JSON and binary messages for
//! protobuf.

use bytes::Bytes;
use futures::{SinkExt, StreamExt};
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::BodyDataStream;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use kontiki_api::status::Status;
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        handshake::derive_accept_key,
        protocol::{CloseFrame, frame::coding::CloseCode},
    },
};

use crate::{
    negotiate::{Accepted, Encoding},
    response::{self, Body},
    service::Call,
};

/// A pending WebSocket upgrade.
pub(super) struct WebSocketUpgrade {
    upgrade: OnUpgrade,
    accept_key: HeaderValue,
    protocol: Option<HeaderValue>,
}

/// Parses a WebSocket upgrade request; `None` for a plain request.
///
/// # Errors
/// 400 if the handshake is malformed.
pub(super) fn parse_upgrade(call: &Call) -> Result<Option<WebSocketUpgrade>, Status> {
    let text = |name: header::HeaderName| {
        call.headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default()
    };
    if !text(header::UPGRADE).eq_ignore_ascii_case("websocket") {
        return Ok(None);
    }
    let bad_request = |message: &str| Status::bad_request(message.to_owned());
    let upgrade =
        call.upgrade.lock().take().ok_or_else(|| bad_request("Upgrade request required"))?;
    let key = call
        .headers
        .get(header::SEC_WEBSOCKET_KEY)
        .ok_or_else(|| bad_request("missing Sec-WebSocket-Key"))?;
    let accept_key = HeaderValue::from_str(&derive_accept_key(key.as_bytes()))
        .map_err(|error| bad_request(&error.to_string()))?;
    // Echo the subprotocol if the client offers exactly one. It does not affect the frames.
    let protocol = call.headers.get(header::SEC_WEBSOCKET_PROTOCOL).cloned();
    let protocol = protocol.filter(|value| !value.as_bytes().contains(&b','));
    Ok(Some(WebSocketUpgrade { upgrade, accept_key, protocol }))
}

impl WebSocketUpgrade {
    /// Returns the 101 response and spawns a task that sends frames until the watch ends or the
    /// client disconnects.
    pub(super) fn serve(self, call: &Call, frames: Body, accepted: &Accepted) -> Response<Body> {
        let encoding = accepted.encoding;
        let upgrade = self.upgrade;
        call.spawn_session(async move {
            match upgrade.await {
                Ok(connection) => {
                    send(response::socket::open(TokioIo::new(connection)).await, frames, encoding)
                        .await;
                }
                Err(error) => tracing::debug!(%error, "WebSocket upgrade failed"),
            }
        });
        let mut response = Response::new(response::full(Bytes::new()));
        *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
        let headers = response.headers_mut();
        headers.insert(header::CONNECTION, HeaderValue::from_static("Upgrade"));
        headers.insert(header::UPGRADE, HeaderValue::from_static("websocket"));
        headers.insert(header::SEC_WEBSOCKET_ACCEPT, self.accept_key);
        if let Some(protocol) = self.protocol {
            headers.insert(header::SEC_WEBSOCKET_PROTOCOL, protocol);
        }
        response
    }
}

async fn send<S>(socket: WebSocketStream<S>, frames: Body, encoding: Encoding)
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin,
{
    let (mut sink, mut source) = socket.split();
    let mut frames = BodyDataStream::new(frames);
    loop {
        tokio::select! {
            frame = frames.next() => {
                let Some(Ok(frame)) = frame else { break };
                if sink.send(message(frame, encoding)).await.is_err() {
                    return;
                }
            }
            // Client messages are read only to detect a disconnect.
            incoming = source.next() => if !matches!(incoming, Some(Ok(_))) {
                return;
            }
        }
    }
    // Clients treat a close frame without a code as an abnormal closure.
    let _ = sink
        .send(Message::Close(Some(CloseFrame {
            code: CloseCode::Normal,
            reason: Default::default(),
        })))
        .await;
    let _ = sink.close().await;
}

/// WebSocket messages carry their own length, so a protobuf frame's length prefix is stripped.
fn message(frame: Bytes, encoding: Encoding) -> Message {
    match (encoding, String::from_utf8(frame.to_vec())) {
        (Encoding::Json | Encoding::Yaml, Ok(line)) => Message::text(line),
        _ => Message::binary(frame.slice(4.min(frame.len())..)),
    }
}

#[cfg(test)]
mod tests {
    use tokio_tungstenite::tungstenite::protocol::Role;

    use super::*;

    #[test]
    fn json_is_sent_as_text_and_protobuf_as_unprefixed_binary() {
        assert_eq!(message(Bytes::from_static(b"{}\n"), Encoding::Json), Message::text("{}\n"));
        assert_eq!(
            message(Bytes::from_static(b"\0\0\0\x01x"), Encoding::Protobuf),
            Message::binary("x")
        );
    }

    #[tokio::test]
    async fn frames_are_sent_as_messages_then_socket_closes_normally() {
        let (server_io, client_io) = tokio::io::duplex(1024);
        let (mut sender, frames) = futures::channel::mpsc::channel(4);
        let server = response::socket::open(server_io).await;
        tokio::spawn(send(server, response::stream(frames), Encoding::Json));
        let mut client = WebSocketStream::from_raw_socket(client_io, Role::Client, None).await;
        assert!(sender.send(Bytes::from_static(b"{\"type\":\"ADDED\"}\n")).await.is_ok());
        let first = client.next().await;
        assert!(matches!(
            first,
            Some(Ok(Message::Text(text))) if text.as_str() == "{\"type\":\"ADDED\"}\n",
        ));
        drop(sender);
        let end = client.next().await;
        assert!(
            matches!(end, Some(Ok(Message::Close(Some(frame)))) if frame.code == CloseCode::Normal)
        );
    }
}
