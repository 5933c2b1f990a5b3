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
const ACCEPT_RETRY: Duration = Duration::from_millis(100);
const TEXT: &str = "text/plain; charset=utf-8";

/// Requires Trusted Types but allows no policy, so the browser rejects every assignment of markup
/// to the DOM.
const CONTENT_SECURITY_POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; \
                                       img-src 'self'; connect-src 'self'; base-uri 'none'; \
                                       form-action 'none'; frame-ancestors 'none'; \
                                       require-trusted-types-for 'script'; trusted-types 'none'";

/// Path, media type and content.
const FILES: [(&str, &str, &[u8]); 5] = [
    ("/", "text/html; charset=utf-8", include_bytes!("../web/index.html")),
    ("/icon.svg", "image/svg+xml", include_bytes!("../web/icon.svg")),
    ("/app.js", "text/javascript; charset=utf-8", include_bytes!("../web/dist/app.js")),
    ("/app.css", "text/css; charset=utf-8", include_bytes!("../web/dist/app.css")),
    ("/licenses.txt", TEXT, include_bytes!("../web/dist/licenses.txt")),
];

type HttpResult = http::Result<Response<Full<Bytes>>>;

/// Accepts connections forever.
pub async fn run(listener: &TcpListener, access: &Arc<Access>, cluster: &Arc<Cluster>) {
    let slots = Arc::new(Semaphore::new(CONNECTIONS_MAX));
    while let Ok(slot) = Arc::clone(&slots).acquire_owned().await {
        let Ok((stream, _)) = listener.accept().await else {
            tokio::time::sleep(ACCEPT_RETRY).await;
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
            drop(slot);
        });
    }
}

fn response(status: StatusCode) -> Builder {
    Response::builder()
        .status(status)
        .header(header::CONTENT_SECURITY_POLICY, CONTENT_SECURITY_POLICY)
        .header(header::X_CONTENT_TYPE_OPTIONS, "nosniff")
        .header(header::REFERRER_POLICY, "no-referrer")
        .header(header::CACHE_CONTROL, "no-store")
        .header("cross-origin-opener-policy", "same-origin")
        .header("cross-origin-resource-policy", "same-origin")
}

fn refuse(status: StatusCode, text: &str) -> HttpResult {
    response(status).header(header::CONTENT_TYPE, TEXT).body(format!("{text}\n").into())
}

fn respond(request: Request<Incoming>, access: &Access, cluster: &Arc<Cluster>) -> HttpResult {
    let (head, body) = request.into_parts();
    match access.check(&head, Instant::now()) {
        Err((status, text)) => refuse(status, text),
        Ok(Grant::Launch) => response(StatusCode::SEE_OTHER)
            .header(header::LOCATION, access.url())
            .body(Full::default()),
        Ok(Grant::Socket) => upgrade(Request::from_parts(head, body), Arc::clone(cluster)),
        Ok(Grant::File { set_cookie }) => {
            let Some((_, media_type, content)) =
                FILES.into_iter().find(|(path, ..)| *path == head.uri.path())
            else {
                return refuse(StatusCode::NOT_FOUND, "Not found.");
            };
            let mut builder = response(StatusCode::OK).header(header::CONTENT_TYPE, media_type);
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
        return refuse(StatusCode::BAD_REQUEST, "Expected a WebSocket handshake.");
    };
    tokio::spawn(async move {
        if let Ok(upgraded) = hyper::upgrade::on(request).await {
            socket::serve(TokioIo::new(upgraded), cluster).await;
        }
    });
    response(StatusCode::SWITCHING_PROTOCOLS)
        .header(header::CONNECTION, "upgrade")
        .header(header::UPGRADE, "websocket")
        .header(header::SEC_WEBSOCKET_ACCEPT, accept)
        .body(Full::default())
}
