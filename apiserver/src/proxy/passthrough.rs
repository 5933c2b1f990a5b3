//! Forwarding logic shared by all proxied backends: header filtering, bodies and connection
//! upgrades.

use bytes::Bytes;
use http::{HeaderMap, HeaderName, HeaderValue, Request, Response, StatusCode, Uri, header};
use http_body_util::{BodyExt, Empty, Full, combinators::UnsyncBoxBody};
use hyper::body::Incoming;
use hyper_util::rt::TokioIo;
use kontiki_api::status::Status;

use crate::{
    auth::streams::Ending,
    response::{self, Body, BodyError},
    service::Call,
};

/// Headers that apply to a single connection and are not forwarded.
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "trailer",
    "transfer-encoding",
];
/// The body of a request to the backend.
pub type RequestBody = UnsyncBoxBody<Bytes, BodyError>;

/// Whether the request is a connection upgrade.
pub fn is_upgrade(headers: &HeaderMap) -> bool {
    let connection =
        headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    connection
        .flat_map(|value| value.split(','))
        .any(|token| token.trim().eq_ignore_ascii_case("upgrade"))
}

/// Builds the request to send to the backend.
pub fn backend_request(
    call: &Call,
    path: &str,
    upgrading: bool,
) -> Result<Request<RequestBody>, Status> {
    let info = &call.info;
    let path = if path.is_empty() { "/" } else { path };
    let text = if info.raw_query.is_empty() {
        path.to_owned()
    } else {
        format!("{path}?{}", info.raw_query)
    };
    let uri: Uri =
        text.parse().map_err(|_| Status::bad_request(format!("invalid path {text:?}")))?;
    let body = match call.unread_body.lock().take() {
        Some(body) if !upgrading => {
            body.map_err(|error| Box::new(error) as BodyError).boxed_unsync()
        }
        _ if call.body.is_empty() => empty_body(),
        _ => Full::new(call.body.clone()).map_err(|never| match never {}).boxed_unsync(),
    };
    // The response cannot end an upload while the client does not read it.
    let body = match call.lifetime.clone() {
        Some(lifetime) => lifetime.limit(body, Ending::Abort),
        None => body,
    };
    let mut request = Request::new(body);
    *request.method_mut() = info.method.clone();
    *request.uri_mut() = uri;
    let connection_specific = connection_headers(&call.headers);
    for (name, value) in &call.headers {
        let is_hop_by_hop =
            HOP_BY_HOP.contains(&name.as_str()) || connection_specific.contains(name);
        // Strip the caller's credentials, so that the backend cannot reuse them.
        let is_credential =
            *name == header::AUTHORIZATION || name.as_str().starts_with("impersonate-");
        let upgrade = upgrading && (*name == header::CONNECTION || *name == header::UPGRADE);
        if upgrade || (!is_hop_by_hop && !is_credential && *name != header::UPGRADE) {
            request.headers_mut().append(name.clone(), value.clone());
        }
    }
    join_cookies(request.headers_mut());
    if !request.headers().contains_key(header::HOST)
        && let Ok(host) = HeaderValue::from_str(&info.authority)
    {
        request.headers_mut().insert(header::HOST, host);
    }
    if let Some(address) = &call.peer {
        let previous = call.headers.get("x-forwarded-for").and_then(|value| value.to_str().ok());
        let joined = previous
            .map_or_else(|| address.to_string(), |previous| format!("{previous}, {address}"));
        if let Ok(value) = HeaderValue::from_str(&joined) {
            request.headers_mut().insert("x-forwarded-for", value);
        }
    }
    Ok(request)
}

/// HTTP/2 allows one header per cookie, but an HTTP/1.1 backend expects a single `Cookie` header.
fn join_cookies(headers: &mut HeaderMap) {
    let cookies: Vec<&[u8]> =
        headers.get_all(header::COOKIE).iter().map(HeaderValue::as_bytes).collect();
    if cookies.len() > 1
        && let Ok(joined) = HeaderValue::from_bytes(&cookies.join(b"; ".as_slice()))
    {
        headers.insert(header::COOKIE, joined);
    }
}

/// An empty request body.
pub fn empty_body() -> RequestBody {
    Empty::new().map_err(|never| match never {}).boxed_unsync()
}

/// Returns the headers listed in `Connection`, which are also hop-by-hop.
fn connection_headers(headers: &HeaderMap) -> Vec<HeaderName> {
    let values = headers.get_all(header::CONNECTION).iter().filter_map(|value| value.to_str().ok());
    values
        .flat_map(|value| value.split(','))
        .filter_map(|token| token.trim().parse().ok())
        .collect()
}

/// Removes hop-by-hop headers from a backend response.
pub fn remove_hop_by_hop_headers(headers: &mut HeaderMap) {
    for name in connection_headers(headers) {
        headers.remove(name);
    }
    for name in HOP_BY_HOP {
        headers.remove(name);
    }
}

/// Streams a backend's response body to the client.
pub fn body(body: Incoming) -> Body {
    body.map_err(|error| Box::new(error) as BodyError).boxed_unsync()
}

/// Relays between the upgraded client and backend connections, and returns the 101 response.
#[must_use]
pub fn switch_protocols(
    call: &Call,
    client: hyper::upgrade::OnUpgrade,
    mut backend_response: Response<Incoming>,
) -> Response<Body> {
    let backend = hyper::upgrade::on(&mut backend_response);
    call.spawn_session(relay(client, backend));
    let mut response = Response::new(response::full(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = backend_response.headers().clone();
    response
}

async fn relay(client: hyper::upgrade::OnUpgrade, backend: hyper::upgrade::OnUpgrade) {
    match tokio::try_join!(client, backend) {
        Ok((client, backend)) => {
            // Errors are ignored: either side may close the session abruptly.
            let _ = tokio::io::copy_bidirectional(
                &mut TokioIo::new(client),
                &mut TokioIo::new(backend),
            )
            .await;
        }
        Err(error) => tracing::debug!(%error, "cannot upgrade the proxied connection"),
    }
}
