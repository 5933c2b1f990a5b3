//! Failover between equivalent API servers: which one gets a request, and when to move to the next.
//!
//! The caller supplies the request and a function that sends it to an address. Invariant: a server
//! that does not respond, or responds with 5xx or 429, is tried again only after all the others.

use std::{
    future::Future,
    sync::{
        Arc,
        atomic::{AtomicUsize, Ordering},
    },
    time::Duration,
};

use bytes::Bytes;
use http::{Request, Response, StatusCode, Uri, request::Parts, uri::PathAndQuery};
use parking_lot::RwLock;

use crate::error::Error;

/// Timeout for the response headers.
const RESPONSE_HEADER_TIMEOUT: Duration = Duration::from_secs(35);
/// After this long without a response, new requests go to the next server. The slow request itself
/// keeps waiting.
const FAILOVER_AFTER: Duration = Duration::from_secs(5);

/// The API server addresses, and the index of the current server.
pub struct Servers {
    addresses: RwLock<Arc<[Uri]>>,
    current: AtomicUsize,
}

/// A request that got no response.
pub struct SendError {
    /// Whether the server may have received the request.
    pub was_sent: bool,
    /// The transport error's message.
    pub message: String,
}

impl Servers {
    /// Parses a non-empty list of `https://HOST:PORT` URLs.
    pub fn parse(addresses: &[String]) -> Result<Self, Error> {
        let parse = |address: &String| {
            let parsed =
                address.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https"));
            parsed.ok_or_else(|| {
                Error::Configuration(format!("server {address:?}: expected https://HOST:PORT"))
            })
        };
        let addresses = addresses.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            return Err(Error::Configuration("no API server is configured".into()));
        }
        Ok(Self { addresses: RwLock::new(addresses.into()), current: AtomicUsize::new(0) })
    }

    /// Replaces the address list with `other`'s. Keeps the current server if it is in the new list.
    pub fn replace(&self, other: Self) {
        let mut addresses = self.addresses.write();
        let new = other.addresses.into_inner();
        if *addresses != new {
            let current = &addresses[self.current.load(Ordering::Relaxed) % addresses.len()];
            self.current.store(
                new.iter().position(|address| address == current).unwrap_or(0),
                Ordering::Relaxed,
            );
            *addresses = new;
        }
    }

    /// Advances to the first server whose host is not dead. Returns true if there is at least one
    /// dead and one live server.
    pub fn skip_dead(&self, is_dead: impl Fn(&str) -> bool) -> bool {
        let addresses = self.addresses.read();
        let current = self.current.load(Ordering::Relaxed);
        let is_dead = |server: &Uri| server.host().is_some_and(&is_dead);
        let next = (current..current + addresses.len())
            .find(|server| !is_dead(&addresses[server % addresses.len()]));
        self.current.store(next.unwrap_or(current), Ordering::Relaxed);
        next.is_some() && addresses.iter().any(is_dead)
    }

    /// Tries the servers in turn until one responds. A write that a server may have received is
    /// never resent. A read also fails over on 503, which a server returns while it has no quorum.
    pub async fn send_with_failover<B, F>(
        &self,
        head: &Parts,
        body: &Bytes,
        send: impl Fn(Request<Bytes>) -> F,
    ) -> Result<Response<B>, Error>
    where
        F: Future<Output = Result<Response<B>, SendError>>,
    {
        let method = head.method.to_string();
        let path = head.uri.path().to_owned();
        let mut server = self.current.load(Ordering::Relaxed);
        let addresses = Arc::clone(&self.addresses.read());
        let last = server + addresses.len() - 1;
        loop {
            let attempt = match with_path(&addresses[server % addresses.len()], &head.uri) {
                Ok(uri) => build_request(head, uri, body),
                Err(error) => {
                    return Err(Error::Transport { method, path, message: error.to_string() });
                }
            };
            let Some(result) = self.wait_for_response(server, send(attempt)).await else {
                return Err(Error::Timeout { method, path, deadline: RESPONSE_HEADER_TIMEOUT });
            };
            match result {
                Ok(response) if !is_unavailable(response.status()) => return Ok(response),
                Ok(response) => {
                    self.advance_past(server);
                    if server == last
                        || !head.method.is_safe()
                        || response.status() != StatusCode::SERVICE_UNAVAILABLE
                    {
                        return Ok(response);
                    }
                }
                Err(SendError { was_sent, message }) => {
                    self.advance_past(server);
                    if server == last || was_sent && !head.method.is_safe() {
                        return Err(Error::Transport { method, path, message });
                    }
                }
            }
            server += 1;
        }
    }

    async fn wait_for_response<T>(
        &self,
        server: usize,
        response: impl Future<Output = T>,
    ) -> Option<T> {
        tokio::pin!(response);
        if let Ok(response) = tokio::time::timeout(FAILOVER_AFTER, &mut response).await {
            return Some(response);
        }
        self.advance_past(server);
        tokio::time::timeout(RESPONSE_HEADER_TIMEOUT - FAILOVER_AFTER, response).await.ok()
    }

    /// Makes the next server current, unless a concurrent request has already done so.
    fn advance_past(&self, server: usize) {
        let _ =
            self.current.compare_exchange(server, server + 1, Ordering::Relaxed, Ordering::Relaxed);
    }
}

fn with_path(server: &Uri, path: &Uri) -> Result<Uri, http::Error> {
    let mut parts = server.clone().into_parts();
    parts.path_and_query =
        Some(path.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/")));
    Uri::from_parts(parts).map_err(http::Error::from)
}

fn build_request(head: &Parts, uri: Uri, body: &Bytes) -> Request<Bytes> {
    let mut attempt = Request::new(body.clone());
    *attempt.method_mut() = head.method.clone();
    *attempt.uri_mut() = uri;
    *attempt.headers_mut() = head.headers.clone();
    attempt
}

/// Whether to fail over: the server may have no quorum, be starting or be overloaded.
fn is_unavailable(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;

    /// Sends a request to fake servers whose host names select their behaviour. Returns the status
    /// code.
    async fn request_status(servers: &Servers, method: Method) -> Result<u16, Error> {
        let (head, body) = Request::builder()
            .method(method)
            .uri("/api/v1/nodes?limit=1")
            .body(Bytes::new())
            .unwrap()
            .into_parts();
        let send = |request: Request<Bytes>| async move {
            assert_eq!(request.uri().path_and_query().unwrap(), "/api/v1/nodes?limit=1");
            let status = match request.uri().host().unwrap() {
                "silent" => return std::future::pending().await,
                "broken" => return Err(SendError { was_sent: true, message: "reset".to_owned() }),
                "gone" => {
                    return Err(SendError { was_sent: false, message: "refused".to_owned() });
                }
                "lost" => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::OK,
            };
            let mut response = Response::new(());
            *response.status_mut() = status;
            Ok(response)
        };
        servers
            .send_with_failover(&head, &body, send)
            .await
            .map(|response| response.status().as_u16())
    }

    fn servers(names: &[&str]) -> Servers {
        Servers::parse(&names.iter().map(|name| format!("https://{name}:6443")).collect::<Vec<_>>())
            .unwrap()
    }

    #[test]
    fn invalid_server_urls_are_rejected() {
        for address in ["10.0.0.1:6443", "http://10.0.0.1:6443", "https://", "/", ""] {
            let message = Servers::parse(&[address.to_owned()])
                .err()
                .map(|error| error.to_string())
                .unwrap_or_default();
            assert!(message.contains("https://HOST:PORT"), "{address:?}: {message}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn unresponsive_server_is_skipped_after_caller_times_out() {
        let servers = servers(&["silent", "well"]);
        let timed_out =
            tokio::time::timeout(Duration::from_secs(30), request_status(&servers, Method::GET))
                .await;
        assert!(timed_out.is_err());
        assert_eq!(request_status(&servers, Method::POST).await.unwrap(), 200);
    }

    #[tokio::test]
    async fn status_503_triggers_failover() {
        assert_eq!(
            request_status(&servers(&["lost", "well"]), Method::GET).await.unwrap(),
            200,
            "a read is retried on the next server"
        );
        let servers = servers(&["lost", "well"]);
        assert_eq!(
            request_status(&servers, Method::PATCH).await.unwrap(),
            503,
            "a write returns the 503 without a retry"
        );
        assert_eq!(request_status(&servers, Method::PATCH).await.unwrap(), 200);
    }

    #[tokio::test]
    async fn write_that_may_have_been_received_is_not_resent() {
        assert_eq!(request_status(&servers(&["gone", "well"]), Method::POST).await.unwrap(), 200);
        assert!(
            request_status(&servers(&["broken", "well"]), Method::POST)
                .await
                .unwrap_err()
                .to_string()
                .contains("reset")
        );
        assert_eq!(
            request_status(&servers(&["broken", "lost", "gone", "well"]), Method::GET)
                .await
                .unwrap(),
            200
        );
        assert_eq!(request_status(&servers(&["lost", "lost"]), Method::GET).await.unwrap(), 503);
    }
}
