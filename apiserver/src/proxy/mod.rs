//! The `proxy` subresources: requests to pods, Services and nodes that are proxied through the API
//! server.
//!
//! A request under `.../proxy` is forwarded to the pod, a Service endpoint or the node. Bodies
//! stream in both directions; an upgraded connection is relayed byte for byte.
//! Only addresses taken from API objects are dialled: a request path cannot direct the server
//! anywhere else.
//! <https://kubernetes.io/docs/tasks/access-application-cluster/access-cluster-services/>

mod connect;
mod html;
pub(crate) mod passthrough;
mod rewrite;
mod target;

use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderMap, HeaderValue, Method, Response, StatusCode, header};
use http_body_util::BodyExt;
use hyper::body::Incoming;
use kontiki_api::{
    registry::Resource,
    resources::{NODES, PODS, SERVICES},
    status::Status,
};

use self::rewrite::LinkRewriter;
use crate::{
    request::RequestInfo,
    response::{self, Body},
    service::{ApiServer, Call},
};

/// HTTP methods that are proxied.
const METHODS: [Method; 7] = [
    Method::GET,
    Method::POST,
    Method::PUT,
    Method::PATCH,
    Method::DELETE,
    Method::HEAD,
    Method::OPTIONS,
];
/// CORS headers stripped from backend responses: only the API server sets the CORS policy.
const CORS_HEADERS: [&str; 6] = [
    "access-control-allow-credentials",
    "access-control-allow-headers",
    "access-control-allow-methods",
    "access-control-allow-origin",
    "access-control-expose-headers",
    "access-control-max-age",
];
/// Largest page that is buffered for link rewriting. Larger pages are forwarded unchanged.
const PAGE_BYTES_MAX: usize = 8 << 20;

/// Whether this is a `proxy` request, whose body is streamed to the backend.
#[must_use]
pub fn is_proxied(info: &RequestInfo) -> bool {
    info.is_resource && info.subresource == "proxy" && info.group.is_empty()
}

/// Returns the part of the path after `proxy`.
#[must_use]
pub fn backend_path(path: &str) -> &str {
    rewrite::split(path).map_or("", |path| path.rest)
}

/// Handles a request for the `proxy` subresource.
pub async fn serve(
    server: &ApiServer,
    call: &Call,
    resource: &Resource,
) -> Result<Response<Body>, Status> {
    if !METHODS.contains(&call.info.method) {
        return Err(Status::method_not_allowed());
    }
    let info = &call.info;
    let target = match resource.key {
        PODS => target::pod(server, &info.namespace, &info.name).await?,
        SERVICES => target::service(server, &info.namespace, &info.name).await?,
        NODES => target::node(server, &info.name).await?,
        _ => return Err(Status::no_such_path()),
    };
    let path = rewrite::split(&info.path).ok_or_else(Status::no_such_path)?;
    let upgrade = call.upgrade.lock().take().filter(|_| passthrough::is_upgrade(&call.headers));
    if upgrade.is_none()
        && path.rest.is_empty()
        && matches!(info.method, Method::GET | Method::HEAD)
    {
        return redirect(&info.path, &info.raw_query);
    }
    let rewriter = LinkRewriter::new(call, path.prefix, &target);
    let mut request = passthrough::backend_request(call, path.rest, upgrade.is_some())?;
    if upgrade.is_none() {
        rewriter.set_forwarded_headers(request.headers_mut(), path.rest);
    }
    let unreachable = |error: anyhow::Error| {
        Status::service_unavailable(format!("error trying to reach service: {error:#}"))
    };
    let backend_response = connect::send(server, &target, request).await.map_err(unreachable)?;
    match upgrade {
        Some(client_upgrade) if backend_response.status() == StatusCode::SWITCHING_PROTOCOLS => {
            Ok(passthrough::switch_protocols(call, client_upgrade, backend_response))
        }
        Some(_) if backend_response.status().as_u16() < 400 => {
            let code = backend_response.status().as_u16();
            Err(Status::internal_error(format!("invalid upgrade response: status code {code}")))
        }
        _ => convert_response(backend_response, &rewriter).await,
    }
}

/// Redirects a path that ends in `proxy` to the same path with a trailing slash.
fn redirect(path: &str, query: &str) -> Result<Response<Body>, Status> {
    let location = if query.is_empty() { format!("{path}/") } else { format!("{path}/?{query}") };
    let location =
        HeaderValue::from_str(&location).map_err(|error| Status::bad_request(error.to_string()))?;
    let mut response = Response::new(response::full(Bytes::new()));
    *response.status_mut() = StatusCode::MOVED_PERMANENTLY;
    response.headers_mut().insert(header::LOCATION, location);
    Ok(response)
}

/// Converts the backend's response for the client: filters headers and rewrites links.
async fn convert_response(
    backend_response: Response<Incoming>,
    rewriter: &LinkRewriter,
) -> Result<Response<Body>, Status> {
    let (mut head, body) = backend_response.into_parts();
    passthrough::remove_hop_by_hop_headers(&mut head.headers);
    for name in CORS_HEADERS {
        head.headers.remove(name);
    }
    if let Some(location) = head.headers.get(header::LOCATION) {
        let location = location
            .to_str()
            .map_err(|_| Status::internal_error("error trying to parse Location header"))?;
        if let Ok(location) = HeaderValue::from_str(&rewriter.rewrite(location)) {
            head.headers.insert(header::LOCATION, location);
        }
        return Ok(Response::from_parts(head, passthrough::body(body)));
    }
    if !is_plain_html(&head.headers) {
        return Ok(Response::from_parts(head, passthrough::body(body)));
    }
    let (buffered, rest) =
        read_page(body).await.map_err(|error| Status::internal_error(error.to_string()))?;
    head.headers.remove(header::CONTENT_LENGTH);
    let body = match rest {
        None => {
            response::full(Bytes::from(html::rewrite(&buffered, |link| rewriter.rewrite(link))))
        }
        Some(rest) => {
            let frames = futures::stream::once(async { Ok(http_body::Frame::data(buffered)) })
                .chain(http_body_util::BodyStream::new(passthrough::body(rest)));
            http_body_util::StreamBody::new(frames).boxed_unsync()
        }
    };
    Ok(Response::from_parts(head, body))
}

fn is_plain_html(headers: &HeaderMap) -> bool {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok()).unwrap_or_default();
    let media_type = text(header::CONTENT_TYPE).split(';').next().unwrap_or_default().trim();
    media_type == "text/html" && text(header::CONTENT_ENCODING).is_empty()
}

/// Buffers a page. Also returns the unread remainder if the body exceeds `PAGE_BYTES_MAX`.
async fn read_page(mut body: Incoming) -> Result<(Bytes, Option<Incoming>), hyper::Error> {
    let mut buffered = Vec::new();
    while let Some(frame) = body.frame().await {
        if let Some(data) = frame?.data_ref() {
            buffered.extend_from_slice(data);
        }
        if buffered.len() > PAGE_BYTES_MAX {
            return Ok((Bytes::from(buffered), Some(body)));
        }
    }
    Ok((Bytes::from(buffered), None))
}

#[cfg(test)]
mod tests;
