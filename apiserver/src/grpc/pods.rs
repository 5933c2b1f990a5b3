//! `Logs`, `Exec` and `Attach`, and the kubelet connection helpers that `PortForward` also uses.
//!
//! The API server is the kubelet's client here. Exec and attach use the WebSocket protocol
//! `v5.channel.k8s.io`, in which the first byte of a message is its channel. Nothing is queued:
//! each side is read only as fast as the other side accepts data.

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use futures::{
    SinkExt, Stream, StreamExt, TryStreamExt,
    stream::{SplitSink, SplitStream},
};
use http::{HeaderValue, Method, header};
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use kontiki_api::status::Status;
use kontiki_proto::api::{
    self as pb, exec_request::Message as Input, exec_response::Message as Output,
};
use tokio_tungstenite::{
    WebSocketStream,
    tungstenite::{
        Message,
        protocol::{Role, WebSocketConfig},
    },
};
use tokio_util::task::AbortOnDropHandle;

use super::{
    caller::{self, Caller},
    operation::Operation,
    reply::{self, Reply},
    requests::Requests,
    status,
};
use crate::response::Body;

const STDIN: u8 = 0;
const STDOUT: u8 = 1;
const STDERR: u8 = 2;
const RESULT: u8 = 3;
const RESIZE: u8 = 4;
/// Marks a close message; the next byte is the channel to close.
const CLOSE: u8 = 255;
/// Size of the chunks in which input is sent to a kubelet.
pub(super) const CHUNK_BYTES: usize = 32 << 10;
/// Maximum size of a message from a kubelet, which normally writes chunks of [`CHUNK_BYTES`].
pub(super) const KUBELET_MESSAGE_BYTES_MAX: usize = 1 << 20;

pub(super) type Connection = TokioIo<Upgraded>;
type Socket = WebSocketStream<Connection>;

pub(super) fn subresource(namespace: String, subresource: &str) -> Result<pb::Resource, Status> {
    if namespace.is_empty() {
        return Err(Status::bad_request("namespace is required"));
    }
    let version = "v1".to_owned();
    let resource = "pods".to_owned();
    Ok(pb::Resource {
        group: String::new(),
        version,
        resource,
        namespace,
        subresource: subresource.to_owned(),
    })
}

pub(super) async fn logs(caller: &Caller, request: pb::LogsRequest) -> Result<Reply, Status> {
    let resource = subresource(request.namespace, "log")?;
    let operation = Operation::stream(Method::GET, &resource, &request.pod)?
        .parameter("container", &request.container)
        .flag("follow", request.follow)
        .flag("previous", request.previous)
        .flag("timestamps", request.timestamps)
        .integer_parameter("tailLines", request.tail_lines)
        .integer_parameter("sinceSeconds", request.since_seconds)
        .parameter("sinceTime", &request.since_time)
        .integer_parameter("limitBytes", request.limit_bytes);
    let body = caller.send(operation).await?.into_body();
    let chunks = futures::stream::try_unfold(body, |mut body| async move {
        let chunk = caller::next_chunk(&mut body).await?;
        Ok::<_, Status>(chunk.map(|chunk| (chunk, body)))
    });
    Ok(Reply::until_shutdown(
        caller.server(),
        chunks.map_ok(|data| reply::frame(&pb::LogsResponse { data })),
    ))
}

/// Sends an upgrade request and returns the connection to the kubelet. The audit event completes
/// when the body is dropped.
pub(super) async fn connect(
    caller: &Caller,
    request: Operation,
) -> Result<(Connection, Body), Status> {
    let request = request.header(header::CONNECTION, HeaderValue::from_static("Upgrade"));
    let (mut head, body) = caller.send(request).await?.into_parts();
    let upgrade = head
        .extensions
        .remove::<OnUpgrade>()
        .ok_or_else(|| Status::internal_error("the connection was not upgraded"))?;
    Ok((TokioIo::new(upgrade.await.map_err(disconnected)?), body))
}

pub(super) fn disconnected(cause: impl std::fmt::Display) -> Status {
    Status::service_unavailable(format!("lost the connection to the kubelet: {cause}"))
}

/// Relays both directions of a session until `output` ends. `input` runs in its own task, so that
/// it makes progress even if the client is not reading. An error from `input` ends the call.
pub(super) fn relay(
    caller: &Caller,
    audit_guard: Body,
    input: impl Future<Output = Result<(), Status>> + Send + 'static,
    output: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
) -> Reply {
    let state = (output.boxed(), Some(AbortOnDropHandle::new(tokio::spawn(input))), audit_guard);
    let messages = futures::stream::try_unfold(
        state,
        |(mut output, mut input, audit_guard)| async move {
            let message = loop {
                let Some(task) = &mut input else { break output.next().await };
                tokio::select! {
                    biased;
                    joined = task => joined.map_err(|error| Status::internal_error(error.to_string()))??,
                    message = output.next() => break message,
                }
                input = None;
            };
            Ok::<_, Status>(
                message.transpose()?.map(|message| (message, (output, input, audit_guard))),
            )
        },
    );
    Reply::until_shutdown(caller.server(), messages)
}

/// Serves `Exec` or `Attach`. `kind` is the subresource: `exec` or `attach`.
pub(super) async fn session(
    caller: &Caller,
    mut requests: Requests,
    kind: &'static str,
) -> Result<Reply, Status> {
    let Some(Input::Start(start)) = requests.first::<pb::ExecRequest>().await?.message else {
        return Err(Status::bad_request("the first message must be start"));
    };
    if kind == "attach" && !start.command.is_empty() {
        return Err(Status::bad_request("attach does not take a command"));
    }
    let resource = subresource(start.namespace, kind)?;
    let key = HeaderValue::try_from(STANDARD.encode(rand::random::<[u8; 16]>()));
    let operation = Operation::stream(Method::POST, &resource, &start.pod)?;
    let operation = start
        .command
        .iter()
        .fold(operation, |operation, argument| operation.append_parameter("command", argument));
    let operation = operation
        .parameter("container", &start.container)
        .flag("stdin", start.stdin)
        .flag("stdout", true)
        .flag("stderr", !start.tty)
        .flag("tty", start.tty)
        .header(header::UPGRADE, HeaderValue::from_static("websocket"))
        .header(header::SEC_WEBSOCKET_VERSION, HeaderValue::from_static("13"))
        .header(
            header::SEC_WEBSOCKET_KEY,
            key.map_err(|error| Status::internal_error(error.to_string()))?,
        )
        .header(header::SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("v5.channel.k8s.io"));
    let (connection, audit_guard) = connect(caller, operation).await?;
    let limit = Some(KUBELET_MESSAGE_BYTES_MAX);
    let config = WebSocketConfig::default()
        .max_frame_size(limit)
        .max_message_size(limit)
        .max_write_buffer_size(16 << 20);
    let (sink, source) =
        WebSocketStream::from_raw_socket(connection, Role::Client, Some(config)).await.split();
    let output = futures::stream::try_unfold(Some(source), |source| async move {
        let Some(mut source) = source else { return Ok(None) };
        let message = next_output(&mut source).await?;
        let source = (!matches!(message, Output::ExitCode(_))).then_some(source);
        Ok::<_, Status>(Some((reply::frame(&pb::ExecResponse { message: Some(message) }), source)))
    });
    Ok(relay(caller, audit_guard, send_input(requests, sink, start.stdin), output))
}

async fn send_input(
    mut requests: Requests,
    mut sink: SplitSink<Socket, Message>,
    mut is_stdin_open: bool,
) -> Result<(), Status> {
    loop {
        let request = requests.next::<pb::ExecRequest>().await?;
        let is_last = request.is_none();
        let (channel, data) = match request
            .map_or(Some(Input::CloseStdin(true)), |request| request.message)
        {
            Some(Input::Stdin(data)) if is_stdin_open || data.is_empty() => (STDIN, data),
            Some(Input::Stdin(_)) => {
                return Err(Status::bad_request("stdin was not requested in start, or is closed"));
            }
            Some(Input::CloseStdin(true)) if is_stdin_open => {
                is_stdin_open = false;
                (CLOSE, Bytes::from_static(&[STDIN]))
            }
            Some(Input::CloseStdin(_)) => (CLOSE, Bytes::new()),
            Some(Input::Resize(size)) => (RESIZE, terminal_size(size)?),
            Some(Input::Start(_)) | None => {
                return Err(Status::bad_request("expected stdin, close_stdin or resize"));
            }
        };
        for chunk in data.chunks(CHUNK_BYTES) {
            // Ignore write errors: the output side returns the exit code if it has arrived, and
            // otherwise reports the lost connection.
            if sink.send(Message::binary([&[channel][..], chunk].concat())).await.is_err() {
                return Ok(());
            }
        }
        if is_last {
            return Ok(());
        }
    }
}

fn terminal_size(pb::TerminalSize { width, height }: pb::TerminalSize) -> Result<Bytes, Status> {
    if width.max(height) > u16::MAX.into() {
        return Err(Status::bad_request(format!("invalid terminal size {width}x{height}")));
    }
    Ok(format!(r#"{{"Width":{width},"Height":{height}}}"#).into())
}

async fn next_output(source: &mut SplitStream<Socket>) -> Result<Output, Status> {
    loop {
        let message = source
            .next()
            .await
            .ok_or_else(|| disconnected("the session ended without an exit code"))?;
        let Message::Binary(bytes) = message.map_err(disconnected)? else { continue };
        match bytes[..] {
            [STDOUT, _, ..] => return Ok(Output::Stdout(bytes.slice(1..))),
            [STDERR, _, ..] => return Ok(Output::Stderr(bytes.slice(1..))),
            [RESULT, _, ..] => return exit_code(&bytes[1..]).map(Output::ExitCode),
            _ => {}
        }
    }
}

/// Extracts the exit code from the Status that the kubelet sends at the end of a session.
fn exit_code(result: &[u8]) -> Result<i32, Status> {
    let result: Status = serde_json::from_slice(result).map_err(status::malformed)?;
    if result.status == "Success" {
        return Ok(0);
    }
    let mut causes = result.details.iter().flat_map(|details| &details.causes);
    let code = causes
        .find(|cause| cause.reason == "ExitCode")
        .and_then(|cause| cause.message.parse().ok());
    code.ok_or_else(|| Status {
        details: result.details,
        ..Status::failure(500, "InternalError", result.message)
    })
}
