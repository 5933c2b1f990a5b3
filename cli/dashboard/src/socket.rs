//! Multiplexes a page's requests on one WebSocket, because a browser opens only six HTTP/1.1
//! connections to a host.
//!
//! The page sends `{"id": 1, "request": {...}}` to start a [`Request`], and `{"id": 1}` to cancel
//! it. The server sends binary messages: the ID (four bytes, big-endian), a type byte and a
//! payload. Any number of [`DATA`] messages precede one [`END`].

use std::{collections::HashMap, sync::Arc};

use anyhow::{Result, anyhow};
use futures::{SinkExt, StreamExt};
use kontiki_api::status::Status;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    sync::mpsc,
    task::{AbortHandle, JoinSet},
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        protocol::{Role, WebSocketConfig},
    },
};

use crate::{cluster::Cluster, request::Request};

/// A chunk of the response.
const DATA: u8 = 0;
/// The payload is empty after a success, and otherwise `{"code": 403, "message": "..."}`.
const END: u8 = 1;
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Maximum number of in-flight requests per socket.
const REQUESTS_MAX: usize = 128;
/// Capacity of the outgoing message queue. A full queue applies backpressure to reads from the API
/// server.
const QUEUE_CAPACITY: usize = 64;

#[derive(Deserialize)]
struct Envelope {
    id: u32,
    /// Parsed separately, so that an invalid request fails without closing the socket.
    request: Option<Value>,
}

/// Sends the response to one request.
pub struct Output {
    id: u32,
    queue: mpsc::Sender<Message>,
}

impl Output {
    /// Sends a chunk of the response, waiting while the queue is full.
    pub async fn write(&self, chunk: &[u8]) -> Result<()> {
        self.send(DATA, chunk).await
    }

    async fn send(&self, kind: u8, payload: &[u8]) -> Result<()> {
        let message = Message::binary([&self.id.to_be_bytes()[..], &[kind], payload].concat());
        self.queue.send(message).await.map_err(|_| anyhow!("the page has disconnected"))
    }

    async fn finish(self, result: Result<()>) {
        let payload =
            result.err().map(|error| error_payload(&error).to_string()).unwrap_or_default();
        // Fails only if the page has disconnected.
        drop(self.send(END, payload.as_bytes()).await);
    }
}

/// Builds the error payload, with the API server's status code, or 502 for any other failure.
fn error_payload(error: &anyhow::Error) -> Value {
    let client_status =
        error.downcast_ref::<kontiki_client::Error>().and_then(kontiki_client::Error::status);
    let code =
        client_status.or_else(|| error.downcast_ref::<Status>()).map_or(502, |status| status.code);
    json!({ "code": code, "message": format!("{error:#}") })
}

async fn run(request: Value, cluster: &Arc<Cluster>, output: &Output) -> Result<()> {
    let request = Request::deserialize(request)
        .map_err(|error| Status::bad_request(format!("invalid request: {error}")))?;
    Box::pin(request.run(cluster, output)).await
}

/// Serves a socket until it closes or breaks the protocol, and then cancels its requests.
pub async fn serve(connection: impl AsyncRead + AsyncWrite + Unpin, cluster: Arc<Cluster>) {
    let config = WebSocketConfig::default()
        .max_message_size(Some(MESSAGE_BYTES_MAX))
        .max_frame_size(Some(MESSAGE_BYTES_MAX));
    let (mut sink, mut source) =
        WebSocketStream::from_raw_socket(connection, Role::Server, Some(config)).await.split();
    let (queue, mut queued) = mpsc::channel(QUEUE_CAPACITY);
    let write = async {
        while let Some(message) = queued.recv().await {
            if sink.send(message).await.is_err() {
                break;
            }
        }
    };
    let read = async {
        let mut tasks = JoinSet::new();
        let mut running = HashMap::<u32, AbortHandle>::new();
        while let Some(Ok(message)) = source.next().await {
            let Message::Text(text) = message else { continue };
            let Ok(Envelope { id, request }) = serde_json::from_str(text.as_str()) else { break };
            if let Some(task) = running.remove(&id) {
                task.abort();
            }
            while tasks.try_join_next().is_some() {}
            running.retain(|_, task| !task.is_finished());
            let Some(request) = request else { continue };
            let cluster = Arc::clone(&cluster);
            let output = Output { id, queue: queue.clone() };
            if running.len() >= REQUESTS_MAX {
                output
                    .finish(Err(
                        Status::too_many_requests("too many requests in progress", 1).into()
                    ))
                    .await;
                continue;
            }
            let task = tasks.spawn(async move {
                let result = run(request, &cluster, &output).await;
                output.finish(result).await;
            });
            running.insert(id, task);
        }
    };
    tokio::select! {
        () = write => {}
        () = read => {}
    }
}
