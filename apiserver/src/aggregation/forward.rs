//! Proxies requests to the aggregated API server that serves their group version.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, anyhow, bail};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use hyper::body::{Body as _, Incoming};
use kontiki_api::{registry, status::Status};
use rustls::ClientConfig;
use tokio::time::timeout;

use super::{Backend, Extension, Remote};
use crate::{
    auth::UserInfo,
    outbound::{self, Connections, connections::PoolKey},
    proxy::{
        self,
        passthrough::{self, RequestBody},
    },
    request::RequestInfo,
    response::{self, Body},
    service::{ApiServer, Call},
};

/// Time to wait for a response before checking whether the backend's node is unreachable. An
/// idempotent request on a pooled connection is instead retried on a new connection.
const LIVENESS_INTERVAL: Duration = Duration::from_secs(10);
/// Error message for a backend that became unreachable during a request.
const CONNECTION_LOST: &str = "http2: client connection lost";
/// Prefix of the headers that carry the user's identity.
const USER_HEADER_PREFIX: &str = "x-remote-";

/// Serves a request for an aggregated group version.
pub async fn serve(
    server: &ApiServer,
    call: &Call,
    extension: &Extension,
) -> Result<Response<Body>, Status> {
    match &extension.backend {
        Backend::Metrics => crate::resource_metrics::handle(server, call, extension).await,
        Backend::Remote(remote) => forward(server, call, remote).await,
    }
}

impl ApiServer {
    /// Whether a request is for a known resource. Keeps arbitrary client-supplied names out of
    /// metric labels.
    pub(crate) fn is_known_resource(&self, info: &RequestInfo) -> bool {
        let group = info.group.as_str();
        let version = info.version.as_str();
        let plural = info.resource.as_str();
        let served = registry::find(group, version, plural)
            .or_else(|| self.storage.caches.custom.find(group, version, plural));
        if let Some(resource) = served {
            let subresource = info.subresource.as_str();
            return subresource.is_empty()
                || subresource == "proxy"
                || resource.subresource(subresource).is_some();
        }
        self.aggregator
            .table()
            .find(group, version)
            .is_some_and(|extension| extension.has_resource(plural))
    }

    /// Whether a request is proxied, so that its body and response are streamed.
    #[must_use]
    pub fn is_proxied(&self, info: &RequestInfo) -> bool {
        let remote = |extension: &Extension| matches!(extension.backend, Backend::Remote(_));
        proxy::is_proxied(info)
            || self.aggregator.table().find_by_path(&info.path).is_some_and(remote)
    }
}

async fn forward(
    server: &ApiServer,
    call: &Call,
    remote: &Remote,
) -> Result<Response<Body>, Status> {
    let plain = |code, text: String| Ok(response::text(code, format!("{text}\n")));
    let unavailable = || plain(StatusCode::SERVICE_UNAVAILABLE, "service unavailable".to_owned());
    if !remote.is_available {
        return unavailable();
    }
    let tls = match &remote.tls {
        Ok(tls) => Arc::clone(tls),
        Err(error) => return plain(StatusCode::INTERNAL_SERVER_ERROR, error.to_string()),
    };
    let connections = &server.aggregator.connections;
    let addresses = connections.order_addresses(
        outbound::resolve_addresses(&server.storage, &remote.target).await.unwrap_or_default(),
    );
    if addresses.is_empty() {
        return unavailable();
    }
    let upgrade = call.upgrade.lock().take().filter(|_| passthrough::is_upgrade(&call.headers));
    let mut request = passthrough::backend_request(call, &call.info.path, upgrade.is_some())?;
    let sent = match set_user_headers(request.headers_mut(), &call.user) {
        Ok(()) => send(connections, &addresses, remote, tls, request).await,
        Err(error) => Err(error),
    };
    let backend_response = match sent {
        Ok(backend_response) => backend_response,
        Err(error) => {
            return plain(
                StatusCode::SERVICE_UNAVAILABLE,
                format!("error trying to reach service: {error:#}"),
            );
        }
    };
    if let Some(client_upgrade) =
        upgrade.filter(|_| backend_response.status() == StatusCode::SWITCHING_PROTOCOLS)
    {
        return Ok(passthrough::switch_protocols(call, client_upgrade, backend_response));
    }
    if backend_response.status().is_redirection()
        && backend_response.headers().contains_key(http::header::LOCATION)
    {
        let message = "the backend attempted to redirect this request, which is not permitted";
        return plain(StatusCode::BAD_GATEWAY, message.to_owned());
    }
    let (mut head, body) = backend_response.into_parts();
    passthrough::remove_hop_by_hop_headers(&mut head.headers);
    Ok(Response::from_parts(head, passthrough::body(body)))
}

/// Sends a request to one of `addresses`, over a pooled or new connection.
async fn send(
    connections: &Arc<Connections<RequestBody>>,
    addresses: &[String],
    remote: &Remote,
    tls: Arc<ClientConfig>,
    mut request: Request<RequestBody>,
) -> anyhow::Result<Response<Incoming>> {
    let target = &remote.target;
    request.headers_mut().insert(header::HOST, target.host_header()?);
    let first = addresses.first().map_or("", String::as_str);
    let key = PoolKey::new(first, target, None).with_client_certificate(&tls);
    // Upgrades get a dedicated connection: if one is rejected, bytes that the backend left unread
    // would be parsed as the next request.
    let is_dedicated = request.headers().contains_key(header::CONNECTION);
    if let Some(mut connection) = (!is_dedicated).then(|| connections.take(&key)).flatten() {
        set_forwarded_headers(&mut request, first);
        let retry_request = clone_for_retry(&request);
        let response = connection.sender.try_send_request(request);
        let response = if retry_request.is_some() {
            timeout(LIVENESS_INTERVAL, response).await.ok()
        } else {
            wait_while_reachable(first, response).await
        };
        let response = match response {
            None if retry_request.is_some() => Err((retry_request, anyhow!(CONNECTION_LOST))),
            None => {
                connections.mark_unresponsive(first);
                Err((None, anyhow!(CONNECTION_LOST)))
            }
            // The backend closed the connection. Retry if the request was not sent or is
            // idempotent.
            Some(Err(mut error)) => Err((
                error.take_message().or(retry_request),
                outbound::transport_error(error.error()),
            )),
            Some(Ok(response)) => Ok(response),
        };
        request = match response {
            Ok(response) => {
                connections.release_when_read(key, connection);
                return Ok(response);
            }
            Err((Some(retry), _)) => retry,
            Err((None, error)) => return Err(error),
        };
    }
    let (address, mut connection) = connections.open(addresses, target, Some(tls)).await?;
    set_forwarded_headers(&mut request, &address);
    let response = wait_while_reachable(&address, connection.sender.send_request(request))
        .await
        .context(CONNECTION_LOST)?;
    let response = response.map_err(|error| outbound::transport_error(&error))?;
    if !is_dedicated {
        connections.release_when_read(key.with_address(address), connection);
    }
    Ok(response)
}

/// Waits for a response without a timeout; returns `None` if the backend's node becomes
/// unreachable.
async fn wait_while_reachable<T>(address: &str, response: impl Future<Output = T>) -> Option<T> {
    let mut response = std::pin::pin!(response);
    loop {
        let liveness_check = async {
            tokio::time::sleep(LIVENESS_INTERVAL).await;
            outbound::is_unreachable(address).await
        };
        tokio::select! {
            biased;
            response = &mut response => return Some(response),
            is_unreachable = liveness_check => if is_unreachable { return None },
        }
    }
}

/// Clones a request for a retry if it is read-only and has no body. Excludes upgrades, since an
/// upgraded GET may run a command.
fn clone_for_retry(request: &Request<RequestBody>) -> Option<Request<RequestBody>> {
    let is_read_only = matches!(*request.method(), Method::GET | Method::HEAD)
        && !request.headers().contains_key(header::UPGRADE);
    (is_read_only && request.body().is_end_stream()).then(|| {
        let mut copy = Request::new(passthrough::empty_body());
        copy.method_mut().clone_from(request.method());
        copy.uri_mut().clone_from(request.uri());
        copy.headers_mut().clone_from(request.headers());
        copy
    })
}

/// Sets `X-Forwarded-Uri`, `X-Forwarded-Host` and `X-Forwarded-Proto`.
fn set_forwarded_headers<B>(request: &mut Request<B>, address: &str) {
    let forwarded = [
        ("x-forwarded-uri", request.uri().path().to_owned()),
        ("x-forwarded-host", address.to_owned()),
    ];
    for (name, value) in forwarded.into_iter().chain([("x-forwarded-proto", "https".to_owned())]) {
        if let Ok(value) = HeaderValue::from_str(&value) {
            request.headers_mut().insert(name, value);
        }
    }
}

/// Replaces all `X-Remote-*` headers with the user's identity.
///
/// # Errors
/// A user attribute is not valid in a header. Omitting it would change the identity.
pub fn set_user_headers(headers: &mut HeaderMap, user: &UserInfo) -> anyhow::Result<()> {
    let client_supplied: Vec<HeaderName> = headers
        .keys()
        .filter(|name| name.as_str().starts_with(USER_HEADER_PREFIX))
        .cloned()
        .collect();
    for name in client_supplied {
        headers.remove(name);
    }
    let mut add = |name: &str, value: &str| {
        let (Ok(header), Ok(value)) =
            (HeaderName::from_bytes(name.as_bytes()), HeaderValue::from_bytes(value.as_bytes()))
        else {
            bail!("net/http: invalid header field value for {name:?}");
        };
        headers.append(header, value);
        Ok(())
    };
    add("X-Remote-User", &user.name)?;
    if !user.uid.is_empty() {
        add("X-Remote-Uid", &user.uid)?;
    }
    for group in &user.groups {
        add("X-Remote-Group", group)?;
    }
    for (key, values) in &user.extra {
        let name = format!("X-Remote-Extra-{}", escape_header_key(key));
        values.iter().try_for_each(|value| add(&name, value))?;
    }
    Ok(())
}

/// Percent-encodes a key for use in a header name.
fn escape_header_key(key: &str) -> String {
    let mut text = String::with_capacity(key.len());
    for byte in key.bytes() {
        if byte.is_ascii_alphanumeric() || b"!#$&'*+-.^_`|~".contains(&byte) {
            text.push(char::from(byte));
        } else {
            text.push_str(&format!("%{byte:02X}"));
        }
    }
    text
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_read_only_requests_are_retried() {
        let is_retried = |request: http::request::Builder| {
            clone_for_retry(&request.body(passthrough::empty_body()).unwrap()).is_some()
        };
        assert!(is_retried(Request::get("/a")) && !is_retried(Request::post("/a")));
        assert!(
            !is_retried(Request::get("/a").header("upgrade", "websocket")),
            "an upgraded GET may run a command, so it is not retried"
        );
    }

    #[tokio::test]
    async fn wait_for_response_ends_when_node_is_unreachable() {
        let listen = || std::net::TcpListener::bind("127.0.0.1:0").unwrap();
        let closed = listen().local_addr().unwrap().to_string();
        assert!(
            !outbound::is_unreachable(&closed).await,
            "a server that refuses new connections may still respond"
        );
        let listener = listen();
        let address = listener.local_addr().unwrap().to_string();
        assert!(!outbound::is_unreachable(&address).await);
        // A listener with a full backlog drops connection attempts, like an unreachable host.
        let _queued = std::net::TcpStream::connect(&address).unwrap();
        rustix::net::listen(&listener, 0).unwrap();
        tokio::time::pause();
        assert_eq!(wait_while_reachable(&address, std::future::pending::<()>()).await, None);
        assert_eq!(wait_while_reachable(&address, async { 1 }).await, Some(1));
    }

    #[test]
    fn x_forwarded_headers_are_set() {
        let mut request = Request::get("/apis/g/v1/foos?limit=1")
            .header("x-forwarded-uri", "/else")
            .body(())
            .unwrap();
        set_forwarded_headers(&mut request, "10.0.0.9:443");
        let forwarded = ["uri", "host", "proto"]
            .map(|suffix| request.headers()[format!("x-forwarded-{suffix}")].to_str().unwrap());
        assert_eq!(forwarded, ["/apis/g/v1/foos", "10.0.0.9:443", "https"]);
    }

    #[test]
    fn client_supplied_identity_headers_are_replaced() {
        let mut headers = HeaderMap::new();
        for (name, value) in [("x-remote-user", "root"), ("x-remote-extra-a", "b"), ("x-mine", "1")]
        {
            headers.append(name, HeaderValue::from_static(value));
        }
        let mut user = UserInfo::authenticated("ann", ["dev"]);
        user.uid = "u1".to_owned();
        user.extra.insert("example.com/scopes".to_owned(), vec!["a".to_owned(), "b".to_owned()]);
        set_user_headers(&mut headers, &user).unwrap();
        let values = |name: &str| {
            headers
                .get_all(name)
                .iter()
                .map(|value| value.to_str().unwrap().to_owned())
                .collect::<Vec<_>>()
        };
        assert_eq!(values("x-remote-user"), ["ann"]);
        assert_eq!(values("x-remote-uid"), ["u1"]);
        assert_eq!(values("x-remote-group"), ["dev", "system:authenticated"]);
        assert_eq!(values("x-remote-extra-example.com%2fscopes"), ["a", "b"]);
        assert_eq!((values("x-remote-extra-a").len(), values("x-mine")), (0, vec!["1".to_owned()]));
    }

    #[test]
    fn group_that_is_invalid_in_a_header_is_an_error() {
        let result =
            set_user_headers(&mut HeaderMap::new(), &UserInfo::authenticated("ann", ["a\nb"]));
        assert_eq!(
            result.unwrap_err().to_string(),
            "net/http: invalid header field value for \"X-Remote-Group\""
        );
    }
}
