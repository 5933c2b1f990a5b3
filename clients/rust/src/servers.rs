//! Failover between equivalent API servers: which one gets a request, and when to move to the next.
//!
//! The caller supplies the request and a function that sends it to an address. Invariant: a server that does not respond, or
//! responds with 5xx or 429, is tried again only after all the others.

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

/// How long the head of an answer may take before the server is given up.
const HEAD_DEADLINE: Duration = Duration::from_secs(35);
/// After this long without an answer further requests go to the next server; some answers take longer, so that this one waits on.
const PATIENCE: Duration = Duration::from_secs(5);

/// Addresses of servers.
pub struct Servers {
    addresses: RwLock<Arc<[Uri]>>,
    current: AtomicUsize,
}

/// Why a server gave no answer.
pub struct Unanswered {
    /// Whether it may have got the request.
    pub was_sent: bool,
    /// What went wrong.
    pub message: String,
}

impl Servers {
    /// Reads the addresses.
    pub fn parse(addresses: &[String]) -> Result<Self, Error> {
        let parse = |address: &String| {
            let parsed = address.parse::<Uri>().ok().filter(|uri| uri.scheme_str() == Some("https"));
            parsed.ok_or_else(|| Error::Configuration(format!("server {address:?}: expected https://HOST:PORT")))
        };
        let addresses = addresses.iter().map(parse).collect::<Result<Vec<_>, _>>()?;
        if addresses.is_empty() {
            return Err(Error::Configuration("no API server is configured".into()));
        }
        Ok(Self { addresses: RwLock::new(addresses.into()), current: AtomicUsize::new(0) })
    }

    /// Takes over the addresses of `other`. The current server stays current if it is among them.
    pub fn replace(&self, other: Self) {
        let (mut addresses, new) = (self.addresses.write(), other.addresses.into_inner());
        if *addresses != new {
            let current = &addresses[self.current.load(Ordering::Relaxed) % addresses.len()];
            self.current.store(new.iter().position(|address| address == current).unwrap_or(0), Ordering::Relaxed);
            *addresses = new;
        }
    }

    /// Moves on from the current server while `is_dead` holds for its host. Returns whether some servers are dead and others are not.
    pub fn skip(&self, is_dead: impl Fn(&str) -> bool) -> bool {
        let (addresses, current) = (self.addresses.read(), self.current.load(Ordering::Relaxed));
        let is_dead = |server: &Uri| server.host().is_some_and(&is_dead);
        let next = (current..current + addresses.len()).find(|server| !is_dead(&addresses[server % addresses.len()]));
        self.current.store(next.unwrap_or(current), Ordering::Relaxed);
        next.is_some() && addresses.iter().any(is_dead)
    }

    /// Sends a request to one server after the other until one answers. Who may have got it is asked to write something only once;
    /// one that has lost the others says 503 until it finds them, and the next one can read.
    pub async fn ask<B, F>(&self, head: &Parts, body: &Bytes, send: impl Fn(Request<Bytes>) -> F) -> Result<Response<B>, Error>
    where
        F: Future<Output = Result<Response<B>, Unanswered>>,
    {
        let (method, path) = (head.method.to_string(), head.uri.path().to_owned());
        let mut server = self.current.load(Ordering::Relaxed);
        let addresses = Arc::clone(&self.addresses.read());
        let last = server + addresses.len() - 1;
        loop {
            let attempt = match with_path(&addresses[server % addresses.len()], &head.uri) {
                Ok(uri) => attempt(head, uri, body),
                Err(error) => return Err(Error::Transport { method, path, message: error.to_string() }),
            };
            let Some(answer) = self.wait(server, send(attempt)).await else {
                return Err(Error::Timeout { method, path, deadline: HEAD_DEADLINE });
            };
            match answer {
                Ok(response) if !is_unavailable(response.status()) => return Ok(response),
                Ok(response) => {
                    self.pass_over(server);
                    if server == last || !head.method.is_safe() || response.status() != StatusCode::SERVICE_UNAVAILABLE {
                        return Ok(response);
                    }
                }
                Err(Unanswered { was_sent, message }) => {
                    self.pass_over(server);
                    if server == last || was_sent && !head.method.is_safe() {
                        return Err(Error::Transport { method, path, message });
                    }
                }
            }
            server += 1;
        }
    }

    async fn wait<T>(&self, server: usize, answer: impl Future<Output = T>) -> Option<T> {
        tokio::pin!(answer);
        if let Ok(answer) = tokio::time::timeout(PATIENCE, &mut answer).await {
            return Some(answer);
        }
        self.pass_over(server);
        tokio::time::timeout(HEAD_DEADLINE - PATIENCE, answer).await.ok()
    }

    /// Whatever comes next begins with the next server, unless somebody else has seen to it.
    fn pass_over(&self, server: usize) {
        let _ = self.current.compare_exchange(server, server + 1, Ordering::Relaxed, Ordering::Relaxed);
    }
}

fn with_path(server: &Uri, path: &Uri) -> Result<Uri, http::Error> {
    let mut parts = server.clone().into_parts();
    parts.path_and_query = Some(path.path_and_query().cloned().unwrap_or(PathAndQuery::from_static("/")));
    Uri::from_parts(parts).map_err(http::Error::from)
}

fn attempt(head: &Parts, uri: Uri, body: &Bytes) -> Request<Bytes> {
    let mut attempt = Request::new(body.clone());
    *attempt.method_mut() = head.method.clone();
    *attempt.uri_mut() = uri;
    *attempt.headers_mut() = head.headers.clone();
    attempt
}

/// Whether another server may do better: this one does not find the others, has only begun, or has too much to do.
fn is_unavailable(status: StatusCode) -> bool {
    status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;

    use super::*;

    /// Asks servers whose names say what they do; the answer's status, or why there is none.
    async fn ask(servers: &Servers, method: Method) -> Result<u16, Error> {
        let (head, body) =
            Request::builder().method(method).uri("/api/v1/nodes?limit=1").body(Bytes::new()).unwrap().into_parts();
        let send = |request: Request<Bytes>| async move {
            assert_eq!(request.uri().path_and_query().unwrap(), "/api/v1/nodes?limit=1");
            let status = match request.uri().host().unwrap() {
                "silent" => return std::future::pending().await,
                "broken" => return Err(Unanswered { was_sent: true, message: "reset".to_owned() }),
                "gone" => return Err(Unanswered { was_sent: false, message: "refused".to_owned() }),
                "lost" => StatusCode::SERVICE_UNAVAILABLE,
                _ => StatusCode::OK,
            };
            let mut response = Response::new(());
            *response.status_mut() = status;
            Ok(response)
        };
        servers.ask(&head, &body, send).await.map(|response| response.status().as_u16())
    }

    fn servers(names: &[&str]) -> Servers {
        Servers::parse(&names.iter().map(|name| format!("https://{name}:6443")).collect::<Vec<_>>()).unwrap()
    }

    #[test]
    fn an_address_that_leads_nowhere_is_refused_at_once() {
        for address in ["10.0.0.1:6443", "http://10.0.0.1:6443", "https://", "/", ""] {
            let refused = Servers::parse(&[address.to_owned()]).err().map(|error| error.to_string()).unwrap_or_default();
            assert!(refused.contains("https://HOST:PORT"), "{address:?}: {refused}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn who_gives_up_on_a_silent_server_finds_another_one() {
        let servers = servers(&["silent", "well"]);
        let given_up = tokio::time::timeout(Duration::from_secs(30), ask(&servers, Method::GET)).await;
        assert!(given_up.is_err());
        assert_eq!(ask(&servers, Method::POST).await.unwrap(), 200);
    }

    #[tokio::test]
    async fn a_server_that_has_lost_the_others_loses_its_clients() {
        assert_eq!(ask(&servers(&["lost", "well"]), Method::GET).await.unwrap(), 200, "a read goes on to the next one");
        let servers = servers(&["lost", "well"]);
        assert_eq!(ask(&servers, Method::PATCH).await.unwrap(), 503, "what is written is told");
        assert_eq!(ask(&servers, Method::PATCH).await.unwrap(), 200);
    }

    #[tokio::test]
    async fn what_may_have_been_written_is_not_sent_again() {
        assert_eq!(ask(&servers(&["gone", "well"]), Method::POST).await.unwrap(), 200);
        assert!(ask(&servers(&["broken", "well"]), Method::POST).await.unwrap_err().to_string().contains("reset"));
        assert_eq!(ask(&servers(&["broken", "lost", "gone", "well"]), Method::GET).await.unwrap(), 200);
        assert_eq!(ask(&servers(&["lost", "lost"]), Method::GET).await.unwrap(), 503);
    }
}
