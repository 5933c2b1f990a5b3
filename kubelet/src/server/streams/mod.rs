//! Streaming sessions: exec, attach and port forwarding.
//!
//! A request upgrades its connection to WebSocket or SPDY/3.1. A transport decodes the client's messages into [`Incoming`] and
//! encodes [`Outgoing`] for the client; the session itself ([`run`]) is independent of the transport.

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

/// Messages that wait for a slow side.
const MESSAGES_MAX: usize = 16;
/// Bytes in each of them.
const PIECE_BYTES: usize = 32 * 1024;
/// How long a client may go on talking after the last word to it. All of that is read and thrown away: a connection that is
/// closed with something unread in it is torn, and the last words may be lost.
const LINGER: Duration = Duration::from_secs(10);
/// Protocol that a SPDY client and this server agree on.
const STREAM_PROTOCOL: &str = "x-stream-protocol-version";

/// What a client says.
#[derive(Debug, PartialEq, Eq)]
enum Incoming {
    /// For standard input.
    Input(Bytes),
    /// No more of it.
    EndOfInput,
    /// The terminal has this size now: columns, rows.
    Size(u16, u16),
}

/// What a client is told.
#[derive(Debug)]
enum Outgoing {
    /// The session has come about.
    Begun,
    /// Standard output, or the terminal.
    Output(Bytes),
    /// Standard error.
    Errors(Bytes),
    /// How it ended, as a Status.
    Result(Value),
}

/// The client of a session. Dropping both ends the connection in an orderly way.
struct Remote {
    incoming: mpsc::Receiver<Incoming>,
    outgoing: mpsc::Sender<Outgoing>,
}

/// The streams that a client wants.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StreamOptions {
    /// Standard input.
    pub stdin: bool,
    /// Standard output.
    pub stdout: bool,
    /// Standard error; never with a terminal.
    pub stderr: bool,
    /// A terminal.
    pub tty: bool,
}

impl StreamOptions {
    pub(super) fn of(query: &Query) -> Self {
        let tty = query.is(&["tty"]);
        Self {
            stdin: query.is(&["input", "stdin"]),
            stdout: query.is(&["output", "stdout"]),
            stderr: query.is(&["error", "stderr"]) && !tty,
            tty,
        }
    }
}

/// What begins when the connection has been taken over.
pub type Begin = Box<dyn FnOnce() -> BoxFuture<'static, Result<ExecSession, RuntimeError>> + Send>;

/// Takes a connection over for a session.
pub fn answer(wanted: StreamOptions, mut request: Request<RequestBody>, begin: Begin) -> Response<Body> {
    let transport = match command::Transport::choose(request.headers()) {
        Ok(transport) => transport,
        Err(refusal) => return text(StatusCode::BAD_REQUEST, refusal),
    };
    let upgrade = hyper::upgrade::on(&mut request);
    let response = switch(request.headers(), transport.name());
    tokio::spawn(async move {
        let upgraded = match upgrade.await {
            Ok(upgraded) => TokioIo::new(upgraded),
            Err(error) => return tracing::debug!(%error, "cannot establish a session"),
        };
        let Some(remote) = transport.connect(upgraded, wanted).await else { return };
        let begun = begin().await;
        // Whoever asked may have gone. Not earlier: kubectl complains of what comes before it has made its streams.
        let _ = remote.outgoing.send(Outgoing::Begun).await;
        match begun {
            Ok(session) => run(remote, session).await,
            Err(error) => {
                let _ = remote.outgoing.send(Outgoing::Result(failure(&error))).await;
            }
        }
    });
    response
}

/// A connection that was taken over.
type Connection = TokioIo<Upgraded>;

/// Queues what a client has sent; false once nobody listens. Queues count messages, and a client's may be of many megabytes
/// or lie in a buffer that is: what waits are small copies.
async fn queue<T>(contents: &[u8], to: &mpsc::Sender<T>, message: fn(Bytes) -> T) -> bool {
    for piece in contents.chunks(PIECE_BYTES) {
        if to.send(message(Bytes::copy_from_slice(piece))).await.is_err() {
            return false;
        }
    }
    true
}

/// The protocols that a client offers in a header.
fn offered(headers: &HeaderMap, name: impl header::AsHeaderName) -> Vec<String> {
    let values = headers.get_all(name).into_iter().filter_map(|value| value.to_str().ok());
    values.flat_map(|list| list.split(',').map(|one| one.trim().to_owned())).collect()
}

fn upgrades_to(headers: &HeaderMap, protocol: &str) -> bool {
    headers.get(header::UPGRADE).and_then(|value| value.to_str().ok()).is_some_and(|value| value.eq_ignore_ascii_case(protocol))
}

/// The answer that lets a connection go to another protocol.
fn switch(headers: &HeaderMap, protocol: &str) -> Response<Body> {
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
fn result(exit: Result<i32, RuntimeError>) -> Value {
    match exit {
        Ok(0) => json!({ "metadata": {}, "status": "Success" }),
        Ok(code) => json!({
            "metadata": {},
            "status": "Failure",
            "message": format!("command terminated with non-zero exit code: exit status {code}"),
            "reason": "NonZeroExitCode",
            "details": { "causes": [{ "reason": "ExitCode", "message": code.to_string() }] },
        }),
        Err(error) => failure(&error),
    }
}

fn failure(error: &RuntimeError) -> Value {
    let message = match error {
        RuntimeError::Failed { message, .. } => message.clone(),
        other => other.to_string(),
    };
    json!({
        "metadata": {},
        "status": "Failure",
        "message": format!("Internal error occurred: error executing command in container: {message}"),
        "reason": "InternalError",
        "details": { "causes": [{ "message": message }] },
        "code": 500,
    })
}

/// Joins a client and a session until the session ends or the client has gone.
async fn run(remote: Remote, session: ExecSession) {
    let Remote { mut incoming, outgoing } = remote;
    let ExecSession { mut stdin, mut stdout, mut stderr, resize, exit, ends_with_input } = session;
    let input = async {
        while let Some(said) = incoming.recv().await {
            match said {
                Incoming::Input(piece) => {
                    if let Some(sender) = &stdin
                        && sender.send(piece).await.is_err()
                    {
                        stdin = None;
                    }
                }
                Incoming::EndOfInput => {
                    stdin = None;
                    if ends_with_input {
                        // Whoever asked may have gone.
                        let _ = outgoing.send(Outgoing::Result(result(Ok(0)))).await;
                        return;
                    }
                }
                Incoming::Size(columns, rows) => {
                    if let Some(resize) = &resize {
                        // A session that has ended has no size.
                        let _ = resize.send((columns, rows)).await;
                    }
                }
            }
        }
    };
    let output = async {
        let (mut out_open, mut err_open) = (true, true);
        while out_open || err_open {
            let message = tokio::select! {
                piece = stdout.recv(), if out_open => piece.map(Outgoing::Output).ok_or(&mut out_open),
                piece = stderr.recv(), if err_open => piece.map(Outgoing::Errors).ok_or(&mut err_open),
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
        let exit = exit.await.unwrap_or_else(|_| Err(RuntimeError::NotFound("the command's exit status".to_owned())));
        // Whoever asked may have gone.
        let _ = outgoing.send(Outgoing::Result(result(exit))).await;
    };
    // The client's end of sending is not its end of listening; only a closed connection ends the session.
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
    fn an_exit_code_travels_as_a_cause() {
        assert_eq!(result(Ok(0))["status"], "Success");
        let failed = result(Ok(3));
        assert_eq!(failed["details"]["causes"][0]["message"], "3");
        assert_eq!(failed["reason"], "NonZeroExitCode");
    }

    #[tokio::test]
    async fn input_goes_in_output_comes_out_and_the_result_last() {
        let (client, incoming) = mpsc::channel(4);
        let (outgoing, mut told) = mpsc::channel(4);
        let (stdin, mut typed) = mpsc::channel(4);
        let (output, stdout) = mpsc::channel(4);
        let (_, stderr) = mpsc::channel(1);
        let (ended, exit) = tokio::sync::oneshot::channel();
        let session = ExecSession { stdin: Some(stdin), stdout, stderr, resize: None, exit, ends_with_input: false };
        let session = tokio::spawn(run(Remote { incoming, outgoing }, session));
        client.send(Incoming::Input(Bytes::from_static(b"hello"))).await.unwrap();
        client.send(Incoming::EndOfInput).await.unwrap();
        assert_eq!(typed.recv().await.unwrap(), "hello");
        assert_eq!(typed.recv().await, None);
        output.send(Bytes::from_static(b"out")).await.unwrap();
        drop(output);
        ended.send(Ok(0)).unwrap();
        assert!(matches!(told.recv().await, Some(Outgoing::Output(piece)) if piece == "out"));
        assert!(matches!(told.recv().await, Some(Outgoing::Result(status)) if status["status"] == "Success"));
        session.await.unwrap();
    }

    #[tokio::test]
    async fn a_client_that_has_said_everything_leaves_a_container_that_goes_on() {
        let (client, incoming) = mpsc::channel(4);
        let (outgoing, mut told) = mpsc::channel(4);
        let ((stdin, mut typed), (_output, stdout), (_errors, stderr)) = (mpsc::channel(4), mpsc::channel(1), mpsc::channel(1));
        let (_ended, exit) = tokio::sync::oneshot::channel();
        let session = ExecSession { stdin: Some(stdin), stdout, stderr, resize: None, exit, ends_with_input: true };
        client.send(Incoming::Input(Bytes::from_static(b"hello"))).await.unwrap();
        client.send(Incoming::EndOfInput).await.unwrap();
        run(Remote { incoming, outgoing }, session).await;
        assert_eq!(typed.recv().await.unwrap(), "hello");
        assert!(matches!(told.recv().await, Some(Outgoing::Result(status)) if status["status"] == "Success"));
    }
}
