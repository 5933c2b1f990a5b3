//! Client for a runtime's streaming server, which serves exec, attach and port forwarding.
//!
//! It uses SPDY, the only protocol in which every runtime supports closing stdin. The kubelet's
//! server terminates the API client's protocol itself, so the protocols available to clients do not
//! depend on the runtime's version.

use std::{io, time::Duration};

use anyhow::{Context, Result, bail, ensure};
use bytes::Bytes;
use futures::stream;
use http::{Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use k8s_openapi::apimachinery::pkg::apis::meta::v1::Status;
use serde_json::json;
use tokio::{
    io::AsyncReadExt,
    net::TcpStream,
    sync::{mpsc, oneshot},
};
use tokio_util::io::StreamReader;

use super::failed;
use crate::{
    runtime::{ExecSession, PortStream, RuntimeError},
    server::spdy::{self, ClientStream},
};

/// Deadline for connecting and opening the streams.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(30);
/// Maximum size of an error message from the streaming server.
const MESSAGE_BYTES_MAX: usize = 64 << 10;
/// Size of a chunk of forwarded data.
const CHUNK_BYTES: usize = 32 << 10;

/// Connects to a URL that the runtime returned, and opens one stream for each list of headers.
async fn open(
    url: &str,
    protocol: &str,
    streams: Vec<spdy::Headers>,
) -> Result<(spdy::Client, Vec<ClientStream>)> {
    let open = async {
        // The path is a credential, so errors do not include it.
        let uri: Uri = url.parse().context("the URL is invalid")?;
        ensure!(
            uri.scheme_str() == Some("http"),
            "only http is supported: disable TLS streaming in the runtime"
        );
        let authority = uri.authority().context("the URL has no host")?;
        let socket = TcpStream::connect(format!(
            "{}:{}",
            authority.host(),
            authority.port_u16().unwrap_or(80)
        ))
        .await?;
        socket.set_nodelay(true)?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(socket)).await?;
        tokio::spawn(connection.with_upgrades());
        let request = Request::post(uri.path_and_query().map_or("/", |path| path.as_str()))
            .header(header::HOST, authority.as_str())
            .header(header::CONNECTION, "Upgrade")
            .header(header::UPGRADE, "SPDY/3.1")
            .header("x-stream-protocol-version", protocol);
        let response = sender.send_request(request.body(Empty::<Bytes>::new())?).await?;
        let status = response.status();
        if status != StatusCode::SWITCHING_PROTOCOLS {
            let body = Limited::new(response.into_body(), MESSAGE_BYTES_MAX)
                .collect()
                .await
                .map(|body| body.to_bytes());
            bail!("{status}: {}", String::from_utf8_lossy(&body.unwrap_or_default()).trim());
        }
        Ok(spdy::Client::open(TokioIo::new(hyper::upgrade::on(response).await?), streams).await?)
    };
    let opened = tokio::time::timeout(CONNECT_TIMEOUT, open)
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()));
    opened.context("connect to the runtime's streaming server")
}

fn headers(pairs: &[(&str, &str)]) -> spdy::Headers {
    pairs.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())).collect()
}

/// Reads an error stream to its end.
async fn read_message(stream: &mut mpsc::Receiver<Bytes>) -> Vec<u8> {
    let mut message = Vec::new();
    while let Some(chunk) = stream.recv().await {
        message.extend_from_slice(&chunk);
        message.truncate(MESSAGE_BYTES_MAX);
    }
    message
}

/// Opens an exec or attach session. Dropping the session closes the connection.
pub(super) async fn command(url: &str, has_stdin: bool, tty: bool) -> Result<ExecSession> {
    let kinds = ["error", "stdout", if tty { "resize" } else { "stderr" }]
        .into_iter()
        .chain(has_stdin.then_some("stdin"));
    let (client, streams) = open(
        url,
        "v4.channel.k8s.io",
        kinds.map(|kind| headers(&[("streamtype", kind)])).collect(),
    )
    .await?;
    let mut streams = streams.into_iter();
    let (Some(mut error), Some(stdout), Some(third)) =
        (streams.next(), streams.next(), streams.next())
    else {
        bail!("the streaming server opened too few streams");
    };
    let stdin = streams.next().map(|stream| forward(stream.sender, std::convert::identity));
    let (stderr, resize) = if tty {
        let encode = |(columns, rows): (u16, u16)| {
            Bytes::from(format!("{}\n", json!({ "Width": columns, "Height": rows })))
        };
        (mpsc::channel(1).1, Some(forward(third.sender, encode)))
    } else {
        (third.contents, None)
    };
    let (mut exited, exit) = oneshot::channel();
    tokio::spawn(async move {
        let _connection = client;
        let message = tokio::select! {
            message = read_message(&mut error.contents) => message,
            () = exited.closed() => return,
        };
        // The session may have been dropped.
        let _ = exited.send(exit_code(&message));
    });
    Ok(ExecSession {
        stdin,
        stdout: stdout.contents,
        stderr,
        resize,
        exit,
        ends_on_stdin_close: false,
    })
}

/// Returns a channel whose items are encoded and sent to `stream`. The stream ends when the channel
/// is dropped.
fn forward<T: Send + 'static>(stream: spdy::Sender, encode: fn(T) -> Bytes) -> mpsc::Sender<T> {
    let (sender, mut receiver) = mpsc::channel(1);
    tokio::spawn(async move {
        while let Some(item) = receiver.recv().await {
            if !stream.send(encode(item)).await {
                break;
            }
        }
    });
    sender
}

/// Decodes the Status with which a session ends.
fn exit_code(message: &[u8]) -> Result<i32, RuntimeError> {
    let status: Status = serde_json::from_slice(message)
        .map_err(|_| failed("exec", "the connection to the container runtime was lost"))?;
    if status.status.as_deref() == Some("Success") {
        return Ok(0);
    }
    let causes = status.details.and_then(|details| details.causes).unwrap_or_default();
    let cause = causes.iter().find(|cause| cause.reason.as_deref() == Some("ExitCode"));
    cause.and_then(|cause| cause.message.as_ref()?.parse().ok()).ok_or_else(|| {
        // Strip these prefixes, because the kubelet's server adds them again.
        let prefixes = ["Internal error occurred: ", "error executing command in container: "];
        let message = status.message.as_deref().unwrap_or_default();
        failed(
            "exec",
            prefixes
                .iter()
                .fold(message, |message, prefix| message.strip_prefix(prefix).unwrap_or(message)),
        )
    })
}

/// Opens a connection to a port of a pod. If the runtime cannot connect, reading fails with
/// [`io::ErrorKind::Other`].
pub(super) async fn port(url: &str, port: u16) -> Result<Box<dyn PortStream>> {
    let port = port.to_string();
    let kinds = ["error", "data"]
        .map(|kind| headers(&[("streamtype", kind), ("port", &port), ("requestid", "0")]));
    let (client, streams) = open(url, "portforward.k8s.io", kinds.into()).await?;
    let Ok([error, data]) = <[ClientStream; 2]>::try_from(streams) else {
        bail!("the streaming server opened too few streams")
    };
    let ClientStream { contents, sender } = data;
    let (writer, mut written) = tokio::io::duplex(CHUNK_BYTES);
    tokio::spawn(async move {
        let mut buffer = vec![0; CHUNK_BYTES];
        while let Ok(length @ 1..) = written.read(&mut buffer).await {
            if !sender.send(Bytes::copy_from_slice(&buffer[..length])).await {
                break;
            }
        }
    });
    let chunks =
        stream::unfold((client, contents, error), |(client, mut contents, mut error)| async move {
            let chunk = match contents.recv().await {
                Some(chunk) => Ok(chunk),
                None => {
                    let message = Some(read_message(&mut error.contents).await)
                        .filter(|message| !message.is_empty())?;
                    Err(io::Error::other(String::from_utf8_lossy(&message).into_owned()))
                }
            };
            Some((chunk, (client, contents, error)))
        });
    Ok(Box::new(tokio::io::join(
        StreamReader::new(Box::pin(futures::StreamExt::fuse(chunks))),
        writer,
    )))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exit_code_is_decoded_from_status_and_missing_status_is_an_error() {
        let decode = |status: serde_json::Value| {
            exit_code(status.to_string().as_bytes()).map_err(|error| error.to_string())
        };
        assert_eq!(decode(json!({ "status": "Success" })), Ok(0));
        assert_eq!(
            decode(json!({ "details": { "causes": [{ "reason": "ExitCode", "message": "3" }] } })),
            Ok(3)
        );
        let message = "Internal error occurred: error executing command in container: no such file";
        assert_eq!(
            decode(json!({ "status": "Failure", "message": message })),
            Err("exec: no such file".to_owned())
        );
        assert!(exit_code(b"").is_err());
    }
}
