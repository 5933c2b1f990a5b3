//! Calls to plugins: third-party programs on the same machine that serve gRPC on a Unix socket.

use std::{
    path::{Path, PathBuf},
    time::Duration,
};

use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::{
    Code, Response, Status,
    transport::{Channel, Endpoint},
};

/// Creates a channel to a plugin's Unix socket, which connects on the first call. A leading `@`
/// denotes an abstract socket. Must be called within a Tokio runtime.
#[must_use]
pub fn channel(path: &Path) -> Channel {
    let path = path.to_owned();
    let connector = tower::service_fn(move |_| {
        let path = path.clone();
        async move { dial(path).await.map(TokioIo::new) }
    });
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(connector)
}

async fn dial(path: PathBuf) -> std::io::Result<UnixStream> {
    match path.to_str().and_then(|path| path.strip_prefix('@')) {
        // Abstract socket addresses start with a NUL byte.
        Some(name) => UnixStream::connect(format!("\0{name}")).await,
        None => UnixStream::connect(path).await,
    }
}

/// Awaits a gRPC call with a timeout and returns the response message.
///
/// # Errors
/// Returns the plugin's error status, or `DeadlineExceeded` on timeout.
pub async fn within<T>(
    deadline: Duration,
    call: impl Future<Output = Result<Response<T>, Status>>,
) -> Result<T, Status> {
    let late = |_| Err(Status::deadline_exceeded("context deadline exceeded"));
    tokio::time::timeout(deadline, call).await.unwrap_or_else(late).map(Response::into_inner)
}

/// Returns the name of a gRPC status code as used in Kubernetes metric labels and logs.
#[must_use]
pub fn code_name(code: Code) -> String {
    match code {
        Code::Ok => "OK".to_owned(),
        Code::Cancelled => "Canceled".to_owned(),
        code => format!("{code:?}"),
    }
}

/// Alias of [`error_message`].
pub use self::error_message as words;

/// Formats an error as grpc-go does, which is how it appears in Kubernetes events.
#[must_use]
pub fn error_message(status: &Status) -> String {
    format!("rpc error: code = {} desc = {}", code_name(status.code()), status.message())
}
