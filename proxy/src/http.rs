//! A small HTTP server for infrequent requests: health checks and metrics.

use std::{
    convert::Infallible,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    sync::Arc,
    time::Duration,
};

use ::http::{HeaderValue, Request, Response, StatusCode, header};
use bytes::Bytes;
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use prometheus_client::registry::Registry;
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::connections::{self, Limits};

/// Timeout for reading the request headers.
const HEAD_DEADLINE: Duration = Duration::from_secs(5);
/// Limits on concurrent connections per port.
const CONNECTIONS_MAX: Limits = Limits { all: 64, each: 16 };

/// Returns the wildcard address that covers all of a node's IP families.
#[must_use]
pub fn wildcard_address(addresses: &[IpAddr]) -> IpAddr {
    if addresses.iter().any(IpAddr::is_ipv6) {
        Ipv6Addr::UNSPECIFIED.into()
    } else {
        Ipv4Addr::UNSPECIFIED.into()
    }
}

/// An HTTP response.
pub type Answer = Response<Full<Bytes>>;

/// Serves requests until `cancel` fires. `answer` maps a path to its response.
pub async fn serve(
    listener: TcpListener,
    answer: impl Fn(&str) -> Answer + Send + Sync + 'static,
    cancel: CancellationToken,
) {
    let answer = Arc::new(answer);
    let converse = move |stream: TcpStream, _| {
        let answer = Arc::clone(&answer);
        async move {
            let service = service_fn(move |request: Request<Incoming>| {
                let answer = answer(request.uri().path());
                async move { Ok::<_, Infallible>(answer) }
            });
            let mut builder = http1::Builder::new();
            builder.timer(TokioTimer::new()).header_read_timeout(HEAD_DEADLINE).keep_alive(false);
            if let Err(error) = builder.serve_connection(TokioIo::new(stream), service).await {
                tracing::debug!(%error, "HTTP connection failed");
            }
        }
    };
    connections::serve(listener, CONNECTIONS_MAX, converse, Duration::ZERO, cancel).await;
}

/// Handles `/metrics` in the Prometheus text format. Other paths get 404.
#[must_use]
pub fn metrics(path: &str, registry: &Registry) -> Answer {
    let (code, text) = match path {
        "/metrics" => kontiki_metrics::text(registry)
            .map_or((StatusCode::INTERNAL_SERVER_ERROR, String::new()), |text| {
                (StatusCode::OK, text)
            }),
        _ => (StatusCode::NOT_FOUND, String::new()),
    };
    let mut answer = Response::new(Full::new(Bytes::from(text)));
    *answer.status_mut() = code;
    answer
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static(kontiki_metrics::MEDIA_TYPE));
    answer
}
