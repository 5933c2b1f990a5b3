//! Serves HTTP on one connection until it is closed, upgraded to a session, or idle for too long.

use std::{
    convert::Infallible,
    pin::Pin,
    task::{Context, Poll},
    time::Duration,
};

use anyhow::anyhow;
use bytes::Bytes;
use http::{Request, Response};
use hyper::{
    body::{Frame, Incoming, SizeHint},
    service::service_fn,
};
use hyper_util::rt::{TokioExecutor, TokioIo};
use rustix::net::sockopt;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
    sync::watch,
};

use super::Body;

/// Connections without a request for this long are closed, as in Kubernetes' kubelet.
const IDLE_TIMEOUT: Duration = Duration::from_secs(90);
const KEEPALIVE_IDLE: Duration = Duration::from_secs(15);
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(15);
const KEEPALIVE_PROBES: u32 = 9;

/// Enables `TCP_NODELAY` for small responses, and keepalive to detect dead clients: a peer that
/// loses power never closes its connection.
pub fn prepare(stream: &TcpStream) -> std::io::Result<()> {
    stream.set_nodelay(true)?;
    sockopt::set_tcp_keepidle(stream, KEEPALIVE_IDLE)?;
    sockopt::set_tcp_keepintvl(stream, KEEPALIVE_INTERVAL)?;
    sockopt::set_tcp_keepcnt(stream, KEEPALIVE_PROBES)?;
    Ok(sockopt::set_socket_keepalive(stream, true)?)
}

/// Guard that counts a request as in flight until its response is fully sent.
struct InFlight(watch::Sender<usize>);

impl InFlight {
    fn start(count: &watch::Sender<usize>) -> Self {
        count.send_modify(|count| *count += 1);
        Self(count.clone())
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        self.0.send_modify(|count| *count -= 1);
    }
}

/// A response body that holds its request's in-flight guard.
struct GuardedBody {
    body: Body,
    _in_flight: InFlight,
}

impl hyper::body::Body for GuardedBody {
    type Data = Bytes;
    type Error = std::io::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<std::io::Result<Frame<Bytes>>>> {
        Pin::new(&mut self.body).poll_frame(context)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Serves a connection, with `handler` as the request handler.
pub async fn serve<S, F>(stream: S, handler: impl Fn(Request<Incoming>) -> F) -> anyhow::Result<()>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    F: Future<Output = Response<Body>> + Send + 'static,
{
    let count = watch::Sender::new(0);
    let service = service_fn(|request| {
        let in_flight = InFlight::start(&count);
        let response = handler(request);
        async move {
            Ok::<_, Infallible>(
                response.await.map(|body| GuardedBody { body, _in_flight: in_flight }),
            )
        }
    });
    let builder = hyper_util::server::conn::auto::Builder::new(TokioExecutor::new());
    tokio::select! {
        served = builder.serve_connection_with_upgrades(TokioIo::new(stream), service) => served.map_err(|error| anyhow!(error)),
        () = wait_until_idle(count.subscribe()) => Ok(()),
    }
}

/// Returns once no request has been in flight for `IDLE_TIMEOUT`.
async fn wait_until_idle(mut count: watch::Receiver<usize>) {
    loop {
        let is_idle = *count.borrow_and_update() == 0;
        // The sender lives as long as the connection.
        let changed = count.changed();
        if !is_idle {
            let _ = changed.await;
        } else if tokio::time::timeout(IDLE_TIMEOUT, changed).await.is_err() {
            return;
        }
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::StatusCode;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;
    use crate::server::text;

    /// Sends `request` and returns everything received until the connection closes. Panics after an
    /// hour.
    async fn exchange(request: &[u8]) -> String {
        let (server_io, mut client_io) = tokio::io::duplex(4096);
        let slow = |_| async {
            tokio::time::sleep(10 * IDLE_TIMEOUT).await;
            text(StatusCode::OK, "late")
        };
        let client = async {
            client_io.write_all(request).await.unwrap();
            let mut received = String::new();
            client_io.read_to_string(&mut received).await.unwrap();
            received
        };
        let both = async { tokio::join!(serve(server_io, slow), client).1 };
        tokio::time::timeout(Duration::from_secs(3600), both).await.unwrap()
    }

    #[tokio::test(start_paused = true)]
    async fn idle_connection_is_closed_but_slow_request_completes() {
        assert_eq!(exchange(b"").await, "");
        assert_eq!(exchange(b"GET / HTTP/1.1\r\nhost:").await, "");
        assert!(exchange(b"GET / HTTP/1.1\r\nhost: a\r\n\r\n").await.ends_with("late"));
    }
}
