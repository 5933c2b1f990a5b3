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

/// The way to a plugin's socket; an `@` at the beginning stands for a socket without a file. Nothing is connected before the
/// first call. To be called where tokio runs.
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
        // The kernel knows such sockets by a zero in front.
        Some(name) => UnixStream::connect(format!("\0{name}")).await,
        None => UnixStream::connect(path).await,
    }
}

/// The answer to a call, if it comes in time.
///
/// # Errors
/// What the plugin answered instead, or that it took too long.
pub async fn within<T>(deadline: Duration, call: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Status> {
    let late = |_| Err(Status::deadline_exceeded("context deadline exceeded"));
    tokio::time::timeout(deadline, call).await.unwrap_or_else(late).map(Response::into_inner)
}

/// A code as Kubernetes labels and logs it.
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
