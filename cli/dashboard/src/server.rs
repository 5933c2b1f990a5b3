//! The HTTP server: static files, and the upgrade to the WebSocket.
//!
//! Invariant: every response has the security headers, and a request that fails [`Access::check`]
//! gets only an error response.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use bytes::Bytes;
use http::{Request, Response, StatusCode, header, response::Builder};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::{net::TcpListener, sync::Semaphore};
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;

use crate::{
    access::{Access, Grant},
    cluster::Cluster,
    socket,
};

/// Maximum number of concurrent HTTP connections, excluding WebSockets.
const CONNECTIONS_MAX: usize = 256;
/// Timeout for reading request headers. It also closes idle connections.
const HEADER_TIMEOUT: Duration = Duration::from_secs(10);
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const TEXT_PLAIN: &str = "text/plain; charset=utf-8";

/// Requires Trusted Types but allows no policy, so the browser rejects every assignment of markup
/// to the DOM.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
                                       img-src 'self'; connect-src 'self'; base-uri 'none'; \
                                       form-action 'none'; frame-ancestors 'none'; \
                                       require-trusted-types-for 'script'; trusted-types 'none'";

struct StaticFile {
    path: &'static str,
    media_type: &'static str,
    content: &'static [u8],
}

const FILES: [StaticFile; 5] = [
    StaticFile {
        path: "/",
        media_type: "text/html; charset=utf-8",
        content: include_bytes!("../web/index.html"),
    },
    StaticFile {
        path: "/icon.svg",
        media_type: "image/svg+xml",
        content: include_bytes!("../web/icon.svg"),
    },
    StaticFile {
        path: "/app.js",
        media_type: "text/javascript; charset=utf-8",
        content: include_bytes!("../web/dist/app.js"),
    },
    StaticFile {
        path: "/app.css",
        media_type: "text/css; charset=utf-8",
        content: include_bytes!("../web/dist/app.css"),
    },
    StaticFile {
        path: "/licenses.txt",
        media_type: TEXT_PLAIN,
        content: include_bytes!("../web/dist/licenses.txt"),
    },
];

type HttpResult = http::Result<Response<Full<Bytes>>>;

/// Accepts connections forever.
pub async fn run(listener: &TcpListener, access: &Arc<Access>, cluster: &Arc<Cluster>) {
    let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(permit) = Arc::clone(&permits).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
            continue;
        };
        drop(stream.set_nodelay(true));
        let access = Arc::clone(access);
        let cluster = Arc::clone(cluster);
        let service =
            service_fn(move |request| std::future::ready(respond(request, &access, &cluster)));
        let mut builder = http1::Builder::new();
        builder.timer(TokioTimer::new()).header_read_timeout(HEADER_TIMEOUT);
        let connection = builder.serve_connection(TokioIo::new(stream), service).with_upgrades();
        tokio::spawn(async move {
            // Ignore connection errors, which affect only this client.
            drop(connection.await);
            drop(permit);
        });
    }
}

fn response_builder(status: StatusCode) -> Builder {
    Response::builder()
        .status(status)
        .header(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::REFERRER_POLICY, "no-referrer")
        .header(header::CACHE_CONTROL, "no-store")
        .header("cross-origin-opener-policy", "same-origin")
        .header("cross-origin-resource-policy", "same-origin")
}

fn error_response(status: StatusCode, text: &str) -> HttpResult {
    response_builder(status)
        .header(header::CONTENT_TYPE, TEXT_PLAIN)
        .body(format!("{text}\n").into())
}

fn respond(request: Request<Incoming>, access: &Access, cluster: &Arc<Cluster>) -> HttpResult {
    let (head, body) = request.into_parts();
    match access.check(&head, Instant::now()) {
        Err(rejection) => error_response(rejection.status, rejection.message),
        Ok(Grant::Launch) => response_builder(StatusCode::SEE_OTHER)
            .header(header::LOCATION, access.url())
            .body(Full::default()),
        Ok(Grant::Socket) => upgrade(Request::from_parts(head, body), Arc::clone(cluster)),
        Ok(Grant::File { set_cookie }) => {
            let Some(StaticFile { media_type, content, .. }) =
                FILES.into_iter().find(|file| file.path == head.uri.path())
            else {
                return error_response(StatusCode::NOT_FOUND, "Not found.");
            };
            let mut builder =
                response_builder(StatusCode::OK).header(header::CONTENT_TYPE, media_type);
            if set_cookie {
                builder = builder.header(header::SET_COOKIE, access.cookie());
            }
            builder.body(content.into())
        }
    }
}

fn upgrade(request: Request<Incoming>, cluster: Arc<Cluster>) -> HttpResult {
    let Some(accept) = request
        .headers()
        .get(header::SEC_WEBSOCKET_KEY)
        .map(|key| derive_accept_key(key.as_bytes()))
    else {
        return error_response(StatusCode::BAD_REQUEST, "Expected a WebSocket handshake.");
    };
    tokio::spawn(async move {
        if let Ok(upgraded) = hyper::upgrade::on(request).await {
            socket::serve(TokioIo::new(upgraded), cluster).await;
        }
    });
    response_builder(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_ACCEPT, accept)
        .body(Full::default())
}
