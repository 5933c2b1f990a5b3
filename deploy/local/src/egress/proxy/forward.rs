//! Handles one proxy request: a `CONNECT` tunnel, or a plain HTTP request with an absolute URL.

use std::{sync::Arc, time::Duration};

use anyhow::{Result, anyhow, ensure};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, Uri, Version, header};
use http_body_util::{Either, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use tokio::{io::copy_bidirectional_with_sizes, sync::OwnedSemaphorePermit, time::timeout};

use super::{
    dial::{self, Stream},
    environment::{ParentProxy, ProxyEnvironment, Scheme, Target},
};
use crate::egress::destination::Networks;

/// Timeout for name resolution, connecting and the parent proxy's handshake combined.
const DIAL_TIMEOUT: Duration = Duration::from_secs(25);
const TUNNEL_BUFFER_BYTES: usize = 64 * 1024;
/// Headers that apply to one connection and are not forwarded (RFC 9110, section 7.6.1).
const HOP_BY_HOP: [&str; 8] = [
    "connection",
    "keep-alive",
    "proxy-authenticate",
    "proxy-authorization",
    "proxy-connection",
    "te",
    "transfer-encoding",
    "upgrade",
];

type Body = Either<Incoming, Full<Bytes>>;

/// Forwards the requests of authenticated clients.
pub struct Forwarder {
    pub environment: ProxyEnvironment,
    pub networks: Networks,
}

impl Forwarder {
    /// A tunnel holds `permit` until it closes.
    pub async fn respond(
        &self,
        request: Request<Incoming>,
        permit: Arc<OwnedSemaphorePermit>,
    ) -> Response<Body> {
        let is_tunnel = request.method() == Method::CONNECT;
        let Some(target) = parse_target(request.uri(), is_tunnel) else {
            return error_response(
                StatusCode::BAD_REQUEST,
                "expected CONNECT host:port or an absolute http:// URL",
            );
        };
        if !target.is_host_alias()
            && target.address().is_some_and(|address| self.networks.contains(address))
        {
            return error_response(
                StatusCode::FORBIDDEN,
                &format!("{target} is inside the cluster and is reached without the proxy"),
            );
        }
        let parent = self.environment.parent(&target, is_tunnel);
        let result = if is_tunnel {
            tunnel(request, &target, parent, permit).await
        } else {
            send(request, &target, parent).await
        };
        result.unwrap_or_else(|error| {
            let route = parent
                .map_or_else(|| "from the host".to_owned(), |parent| format!("through {parent}"));
            let cause = format!("cannot reach {target} {route}: {error:#}");
            // Also log the cause, because HTTP clients discard the response body of a failed
            // CONNECT.
            tracing::warn!("{cause}");
            error_response(StatusCode::BAD_GATEWAY, &cause)
        })
    }
}

/// An error response with `cause` as its plain-text body.
pub fn error_response(status: StatusCode, cause: &str) -> Response<Body> {
    let mut response = Response::new(Either::Right(Full::from(format!("{cause}\n"))));
    *response.status_mut() = status;
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain; charset=utf-8"));
    response
}

fn parse_target(uri: &Uri, is_tunnel: bool) -> Option<Target> {
    let port = if is_tunnel {
        uri.port_u16()?
    } else {
        (uri.scheme_str()? == "http").then(|| uri.port_u16().unwrap_or(80))?
    };
    Some(Target::new(uri.host()?, port)).filter(|target| !target.host.is_empty())
}

async fn with_dial_timeout(
    dial: impl Future<Output = Result<Box<dyn Stream>>>,
) -> Result<Box<dyn Stream>> {
    timeout(DIAL_TIMEOUT, Box::pin(dial))
        .await
        .map_err(|_| anyhow!("no connection within {DIAL_TIMEOUT:?}"))?
}

async fn tunnel(
    request: Request<Incoming>,
    target: &Target,
    parent: Option<&ParentProxy>,
    permit: Arc<OwnedSemaphorePermit>,
) -> Result<Response<Body>> {
    let mut server = with_dial_timeout(dial::connect(target, parent)).await?;
    tokio::spawn(async move {
        if let Ok(client) = hyper::upgrade::on(request).await {
            // Either side may end the connection with a reset.
            let _ = copy_bidirectional_with_sizes(
                &mut TokioIo::new(client),
                &mut server,
                TUNNEL_BUFFER_BYTES,
                TUNNEL_BUFFER_BYTES,
            )
            .await;
        }
        drop(permit);
    });
    Ok(Response::new(Either::Right(Full::default())))
}

async fn send(
    mut request: Request<Incoming>,
    target: &Target,
    parent: Option<&ParentProxy>,
) -> Result<Response<Body>> {
    remove_hop_by_hop(request.headers_mut());
    *request.version_mut() = Version::HTTP_11;
    let host = HeaderValue::try_from(target.to_string())?;
    request.headers_mut().entry(header::HOST).or_insert(host);
    let stream = if let Some(parent) = parent.filter(|parent| parent.scheme != Scheme::Socks5) {
        request
            .headers_mut()
            .extend(parent.authorization().map(|value| (header::PROXY_AUTHORIZATION, value)));
        with_dial_timeout(dial::connect_to_parent(parent)).await?
    } else {
        *request.uri_mut() =
            request.uri().path_and_query().cloned().map(Uri::from).unwrap_or_default();
        with_dial_timeout(dial::connect(target, parent)).await?
    };
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    // The connection task ends when the response body is complete or the client disconnects.
    tokio::spawn(connection);
    let mut response = sender.send_request(request).await?;
    ensure!(
        response.status() != StatusCode::PROXY_AUTHENTICATION_REQUIRED,
        "the proxy responded with {}",
        response.status()
    );
    remove_hop_by_hop(response.headers_mut());
    Ok(response.map(Either::Left))
}

fn remove_hop_by_hop(headers: &mut HeaderMap) {
    let connection_options = headers
        .get_all(header::CONNECTION)
        .iter()
        .filter_map(|value| value.to_str().ok())
        .flat_map(|list| list.split(','));
    let names: Vec<String> =
        connection_options.chain(HOP_BY_HOP).map(|name| name.trim().to_owned()).collect();
    for name in names {
        headers.remove(name);
    }
}

#[cfg(test)]
mod tests;
