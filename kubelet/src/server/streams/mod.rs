//! Streaming sessions: exec, attach and port forwarding.
//!
//! A request upgrades its connection to WebSocket or SPDY/3.1. A transport decodes the client's
//! messages into [`Incoming`] and encodes [`Outgoing`] for the client; the session itself ([`run`])
//! is independent of the transport.

mod command;
mod port_channels;
pub mod port_forward;
pub mod spdy;
mod websocket;

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use http::{HeaderMap, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Empty};
use hyper::{body::Incoming as RequestBody, upgrade::Upgraded};
use hyper_util::rt::TokioIo;
use serde_json::{Value, json};
use tokio::sync::mpsc;

use super::{Body, Query, text};
use crate::runtime::{ExecSession, RuntimeError};

/// Capacity of the message queues.
const MESSAGES_MAX: usize = 16;
/// Maximum size of a queued message.
const CHUNK_BYTES: usize = 32 * 1024;
/// How long client data is read and discarded after the final message. Closing a socket with unread
/// data resets the connection, which can lose that message.
const LINGER: Duration = Duration::from_secs(10);
/// The header that negotiates the SPDY subprotocol.
const STREAM_PROTOCOL: &str = "x-stream-protocol-version";

/// Why a request cannot be upgraded to a session. The text is sent to the client.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
enum UpgradeError {
    #[error("Upgrade request required")]
    NotAnUpgrade,
    #[error(
        "unable to upgrade: unable to negotiate protocol: client supports {offered:?}, server \
         accepts {accepted}"
    )]
    NoCommonSpdyProtocol { offered: Vec<String>, accepted: String },
    #[error("unable to upgrade: no common protocol of {offered:?}")]
    NoCommonWebSocketProtocol { offered: Vec<String> },
    #[error("query parameter \"port\" is required")]
    MissingPort,
    #[error("port {0:?} must be > 0")]
    ZeroPort(String),
    #[error("unable to parse {0:?} as a port")]
    InvalidPort(String),
    #[error("at most {max} ports can be forwarded at once")]
    TooManyPorts { max: usize },
}

/// A message from the client.
#[derive(Debug, PartialEq, Eq)]
enum Incoming {
    /// Data for stdin.
    Stdin(Bytes),
    /// The client closed stdin.
    StdinClosed,
    /// Terminal resize: columns, rows.
    Resize(u16, u16),
}

/// A message to the client.
#[derive(Debug)]
enum Outgoing {
    /// The session has started.
    Started,
    /// Standard output, or the terminal.
    Stdout(Bytes),
    /// Standard error.
    Stderr(Bytes),
    /// The final Status.
    Result(Value),
}

/// The channels to a session's client. Dropping both closes the connection gracefully.
struct Remote {
    incoming: mpsc::Receiver<Incoming>,
    outgoing: mpsc::Sender<Outgoing>,
}

/// The streams requested by the client.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamOptions {
    pub stdin: bool,
    pub stdout: bool,
    /// Always false with a TTY.
    pub stderr: bool,
    pub tty: bool,
}

impl StreamOptions {
    pub(super) fn from_query(query: &Query) -> Self {
        let tty = query.is_true(&["tty"]);
        Self {
            stdin: query.is_true(&["input", "stdin"]),
            stdout: query.is_true(&["output", "stdout"]),
            stderr: query.is_true(&["error", "stderr"]) && !tty,
            tty,
        }
    }
}

/// Starts the session after the connection is upgraded.
pub type StartSession =
    Box<dyn FnOnce() -> BoxFuture<'static, Result<ExecSession, RuntimeError>> + Send>;

/// Upgrades the connection and runs a session on it.
pub fn serve(
    options: StreamOptions,
    mut request: Request<RequestBody>,
    start: StartSession,
) -> Response<Body> {
    let transport = match command::Transport::choose(request.headers()) {
        Ok(transport) => transport,
        Err(error) => return text(StatusCode::BAD_REQUEST, error.to_string()),
    };
    let upgrade = hyper::upgrade::on(&mut request);
    let response = switching_protocols(request.headers(), transport.name());
    tokio::spawn(async move {
        let upgraded = match upgrade.await {
            Ok(upgraded) => TokioIo::new(upgraded),
            Err(error) => return tracing::debug!(%error, "cannot establish a session"),
        };
        let Some(remote) = transport.connect(upgraded, options).await else { return };
        let started = start().await;
        // Send `Started` only after starting the session, because kubectl logs errors for data that
        // arrives before it has created its streams. A send error means that the client has
        // disconnected.
        let _ = remote.outgoing.send(Outgoing::Started).await;
        match started {
            Ok(session) => run(remote, session).await,
            Err(error) => {
                let _ = remote.outgoing.send(Outgoing::Result(failure_status(&error))).await;
            }
        }
    });
    response
}

type Connection = TokioIo<Upgraded>;

/// Queues received data; returns false if the receiver was dropped. Copies it into small chunks,
/// because queues are bounded by message count and a message or its backing buffer may be many
/// megabytes.
async fn queue<T>(contents: &[u8], to: &mpsc::Sender<T>, message: fn(Bytes) -> T) -> bool {
    for chunk in contents.chunks(CHUNK_BYTES) {
        if to.send(message(Bytes::copy_from_slice(chunk))).await.is_err() {
            return false;
        }
    }
    true
}

/// The protocols that a client offers in a header.
fn offered(headers: &HeaderMap, name: impl header::AsHeaderName) -> Vec<String> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|list| list.split(',').map(|offer| offer.trim().to_owned())).collect()
}

fn upgrades_to(headers: &HeaderMap, protocol: &str) -> bool {
    headers
        .get(header::UPGRADE)
        .and_then(|value| value.to_str().ok())
        .is_some_and(|value| value.eq_ignore_ascii_case(protocol))
}

/// Builds the 101 Switching Protocols response.
fn switching_protocols(headers: &HeaderMap, protocol: &str) -> Response<Body> {
    let mut response = Response::new(Empty::new().map_err(|never| match never {}).boxed_unsync());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let mut values = vec![(header::CONNECTION, "Upgrade".to_owned())];
    if let Some(key) = websocket::key(headers) {
        values.push((header::UPGRADE, "websocket".to_owned()));
        values.push((header::SEC_WEBSOCKET_ACCEPT, websocket::accept(&key)));
        if !protocol.is_empty() {
            values.push((header::SEC_WEBSOCKET_PROTOCOL, protocol.to_owned()));
        }
    } else {
        values.push((header::UPGRADE, "SPDY/3.1".to_owned()));
        values.push((header::HeaderName::from_static(STREAM_PROTOCOL), protocol.to_owned()));
    }
    for (name, value) in values {
        if let Ok(value) = value.parse() {
            response.headers_mut().insert(name, value);
        }
    }
    response
}

/// The result as a Status.
fn exit_status(exit: Result<i32, RuntimeError>) -> Value {
    match exit {
        Ok(0) => json!({ "metadata": {}, "status": "Success" }),
        Ok(code) => json!({
            "metadata": {},
            "status": "Failure",
            "message": format!("command terminated with non-zero exit code: exit status {code}"),
            "reason": "NonZeroExitCode",
            "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
        }),
        Err(error) => failure_status(&error),
    }
}

fn failure_status(error: &RuntimeError) -> Value {
    let message = match error {
        RuntimeError::Failed { message, .. } => message.clone(),
        other => other.to_string(),
    };
    json!({
        "metadata": {},
        "status": "Failure",
        "message": format!(
            "Internal error occurred: error executing command in container: {message}"
        ),
        "reason": "InternalError",
        "details": { "causes": [{ "message": message }] },
        "code": 500,
    })
}

/// Relays between a client and a session until the session ends or the client disconnects.
async fn run(remote: Remote, session: ExecSession) {
    let Remote { mut incoming, outgoing } = remote;
    let ExecSession { mut stdin, mut stdout, mut stderr, resize, exit, ends_on_stdin_close } =
        session;
    let input = async {
        while let Some(received) = incoming.recv().await {
            match received {
                Incoming::Stdin(chunk) => {
                    if let Some(sender) = &stdin
                        && sender.send(chunk).await.is_err()
                    {
                        stdin = None;
                    }
                }
                Incoming::StdinClosed => {
                    stdin = None;
                    if ends_on_stdin_close {
                        // The client may have disconnected.
                        let _ = outgoing.send(Outgoing::Result(exit_status(Ok(0)))).await;
                        return;
                    }
                }
                Incoming::Resize(columns, rows) => {
                    if let Some(resize) = &resize {
                        // The session may have ended.
                        let _ = resize.send((columns, rows)).await;
                    }
                }
            }
        }
    };
    let output = async {
        let mut out_open = true;
        let mut err_open = true;
        while out_open || err_open {
            let message = tokio::select! {
                chunk = stdout.recv(), if out_open => chunk.map(Outgoing::Stdout).ok_or(&mut out_open),
                chunk = stderr.recv(), if err_open => chunk.map(Outgoing::Stderr).ok_or(&mut err_open),
            };
            match message {
                Ok(message) => {
                    if outgoing.send(message).await.is_err() {
                        return;
                    }
                }
                Err(open) => *open = false,
            }
        }
        let exit = exit.await.unwrap_or_else(|_| {
            Err(RuntimeError::NotFound("the command's exit status".to_owned()))
        });
        // The client may have disconnected.
        let _ = outgoing.send(Outgoing::Result(exit_status(exit))).await;
    };
    // A client that closes stdin still reads output: `input` completes only on disconnect, or with
    // `ends_on_stdin_close`.
    tokio::select! {
        () = output => {}
        () = input => {}
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn exit_code_is_reported_as_status_cause() {
        assert_eq!(exit_status(Ok(0))["status"], "Success");
        let failed = exit_status(Ok(3));
        assert_eq!(failed["details"]["causes"][0]["message"], "3");
        assert_eq!(failed["reason"], "NonZeroExitCode");
    }

    #[tokio::test]
    async fn session_relays_input_and_output_then_sends_result() {
        let (client, incoming) = mpsc::channel(4);
        let (outgoing, mut receiver) = mpsc::channel(4);
        let (stdin, mut stdin_sender) = mpsc::channel(4);
        let (output, stdout) = mpsc::channel(4);
        let (_, stderr) = mpsc::channel(1);
        let (ended, exit) = tokio::sync::oneshot::channel();
        let session = ExecSession {
            stdin: Some(stdin),
            stdout,
            stderr,
            resize: None,
            exit,
            ends_on_stdin_close: false,
        };
        let session = tokio::spawn(run(Remote { incoming, outgoing }, session));
        client.send(Incoming::Stdin(Bytes::from_static(b"hello"))).await.unwrap();
        client.send(Incoming::StdinClosed).await.unwrap();
        assert_eq!(stdin_sender.recv().await.unwrap(), "hello");
        assert_eq!(stdin_sender.recv().await, None);
        output.send(Bytes::from_static(b"out")).await.unwrap();
        drop(output);
        ended.send(Ok(0)).unwrap();
        assert!(matches!(receiver.recv().await, Some(Outgoing::Stdout(chunk)) if chunk == "out"));
        assert!(matches!(
            receiver.recv().await,
            Some(Outgoing::Result(status)) if status["status"] == "Success",
        ));
        session.await.unwrap();
    }

    #[tokio::test]
    async fn closing_stdin_detaches_from_running_container() {
        let (client, incoming) = mpsc::channel(4);
        let (outgoing, mut receiver) = mpsc::channel(4);
        let (stdin, mut stdin_sender) = mpsc::channel(4);
        let (_output, stdout) = mpsc::channel(1);
        let (_errors, stderr) = mpsc::channel(1);
        let (_ended, exit) = tokio::sync::oneshot::channel();
        let session = ExecSession {
            stdin: Some(stdin),
            stdout,
            stderr,
            resize: None,
            exit,
            ends_on_stdin_close: true,
        };
        client.send(Incoming::Stdin(Bytes::from_static(b"hello"))).await.unwrap();
        client.send(Incoming::StdinClosed).await.unwrap();
        run(Remote { incoming, outgoing }, session).await;
        assert_eq!(stdin_sender.recv().await.unwrap(), "hello");
        assert!(matches!(
            receiver.recv().await,
            Some(Outgoing::Result(status)) if status["status"] == "Success",
        ));
    }
}
