//! Pool of idle outbound connections, kept because a TLS handshake costs more than most requests.
//!
//! Sends a request to one of a server's endpoints and returns the response. If the server has
//! closed the pooled connection, the request is retried on a new connection.

use std::{collections::HashMap, sync::Arc, time::Duration};

use anyhow::anyhow;
use bytes::Bytes;
use futures::FutureExt;
use http::Request;
use http_body_util::{BodyExt, Full, Limited};
use hyper::client::conn::http1::SendRequest;
use parking_lot::Mutex;
use rustls::ClientConfig;
use tokio::time::{Instant, timeout_at};

use super::{
    BufferedResponse, ConfigError, Identity, RESPONSE_BYTES_MAX, Target, connect,
    endpoints::Endpoints, transport_error,
};

/// Maximum idle connections per server, as in Kubernetes.
const IDLE_PER_SERVER_MAX: usize = 25;
/// Idle timeout. Most servers close idle connections after 90 seconds.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum connection age, because the certificate used in the handshake may have become invalid.
const AGE_MAX: Duration = Duration::from_secs(300);

/// Pool key: the peer and the TLS settings of a connection.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub struct PoolKey {
    address: String,
    host: String,
    ca_bundle: Vec<u8>,
    insecure: bool,
    /// The client certificate presented to the server.
    client_certificate: Vec<u8>,
}

impl PoolKey {
    /// The pool key for one of a target's addresses.
    #[must_use]
    pub fn new(address: &str, target: &Target, identity: Option<&Identity>) -> Self {
        let host = target.host.clone();
        let ca_bundle = target.ca_bundle.clone();
        let certificate = identity.map(|identity| identity.certificate.clone()).unwrap_or_default();
        Self {
            address: address.to_owned(),
            host,
            ca_bundle,
            insecure: target.insecure,
            client_certificate: certificate,
        }
    }

    /// Sets the client certificate to the one that `tls` presents at this time, so that a renewal
    /// ends the reuse of connections.
    #[must_use]
    pub fn with_client_certificate(self, tls: &ClientConfig) -> Self {
        let identity = tls.client_auth_cert_resolver.resolve(&[], &[]);
        let leaf = identity.as_ref().and_then(|identity| identity.cert.first());
        Self { client_certificate: leaf.map(|leaf| leaf.to_vec()).unwrap_or_default(), ..self }
    }

    /// The key for another address of the same target.
    #[must_use]
    pub fn with_address(self, address: String) -> Self {
        Self { address, ..self }
    }
}

/// An open HTTP/1.1 connection, which serves one request at a time.
pub struct Connection<Body> {
    pub sender: SendRequest<Body>,
    opened_at: Instant,
    /// When the connection became idle.
    idle_since: Instant,
}

/// A connection pool for requests with the body type `Body`.
pub struct Connections<Body = Full<Bytes>> {
    idle: Mutex<HashMap<PoolKey, Vec<Connection<Body>>>>,
    endpoints: Endpoints,
}

impl<Body> Default for Connections<Body> {
    fn default() -> Self {
        Self { idle: Mutex::default(), endpoints: Endpoints::default() }
    }
}

impl<Body> std::fmt::Debug for Connections<Body> {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter
            .debug_struct("Connections")
            .field("endpoints", &self.endpoints)
            .finish_non_exhaustive()
    }
}

impl<Body> Connections<Body>
where
    Body: hyper::body::Body<Data = Bytes> + Send + 'static,
    Body::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    /// Shuffles the addresses and moves recently unresponsive ones to the end.
    pub fn order_addresses(&self, addresses: Vec<String>) -> Vec<String> {
        self.endpoints.order_addresses(addresses)
    }

    /// Takes an idle connection from the pool, discarding expired ones.
    pub fn take(&self, key: &PoolKey) -> Option<Connection<Body>> {
        let mut idle = self.idle.lock();
        let open = idle.get_mut(key)?;
        open.retain(|open| {
            open.idle_since.elapsed() < IDLE_TIMEOUT
                && open.opened_at.elapsed() < AGE_MAX
                && !open.sender.is_closed()
        });
        open.pop()
    }

    /// Connects to one of `addresses` and returns that address with the connection.
    pub async fn open(
        &self,
        addresses: &[String],
        target: &Target,
        config: Option<Arc<ClientConfig>>,
    ) -> anyhow::Result<(String, Connection<Body>)> {
        let attempt = |address: String| {
            let config = config.clone();
            async move { connect(&address, target, config).await }.boxed()
        };
        let (address, sender) = self.endpoints.connect(addresses, attempt).await?;
        Ok((address, Connection { sender, opened_at: Instant::now(), idle_since: Instant::now() }))
    }

    /// Marks an address as unresponsive, so that it is tried last, and drops its idle connections.
    pub fn mark_unresponsive(&self, address: &str) {
        self.endpoints.mark_unresponsive(address);
        self.idle.lock().retain(|other, _| other.address != address);
    }

    /// Returns a connection to the pool, and evicts servers whose connections have all timed out.
    fn release(&self, key: PoolKey, open: Connection<Body>) {
        let mut idle = self.idle.lock();
        idle.retain(|_, open| {
            open.last().is_some_and(|open| open.idle_since.elapsed() < IDLE_TIMEOUT)
        });
        let pooled = idle.entry(key).or_default();
        if pooled.len() < IDLE_PER_SERVER_MAX {
            pooled.push(Connection { idle_since: Instant::now(), ..open });
        }
    }

    /// Returns a connection to the pool once its response body has been fully read.
    pub fn release_when_read(self: &Arc<Self>, key: PoolKey, mut connection: Connection<Body>) {
        let connections = Arc::clone(self);
        tokio::spawn(async move {
            if connection.sender.ready().await.is_ok() {
                connections.release(key, connection);
            }
        });
    }
}

/// A failed request.
enum Failure {
    /// The server closed the connection before responding.
    Closed(anyhow::Error),
    Other(anyhow::Error),
}

impl Connections {
    /// Sends a request to one of `addresses`, reusing an idle connection if possible. `config`
    /// builds the TLS configuration when a new connection is needed.
    pub(super) async fn send(
        &self,
        addresses: Vec<String>,
        target: &Target,
        identity: Option<&Identity>,
        config: impl FnOnce() -> Result<Option<Arc<ClientConfig>>, ConfigError>,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> anyhow::Result<BufferedResponse> {
        let addresses = self.order_addresses(addresses);
        let first = PoolKey::new(addresses.first().map_or("", String::as_str), target, identity);
        if let Some(connection) = self.take(&first) {
            match self.exchange(first, connection, request.clone(), deadline).await {
                Err(Failure::Closed(_)) => {}
                Err(Failure::Other(error)) => return Err(error),
                Ok(response) => return Ok(response),
            }
        }
        let (address, connection) = self.open(&addresses, target, config()?).await?;
        let response = self
            .exchange(PoolKey::new(&address, target, identity), connection, request, deadline)
            .await;
        response.map_err(|(Failure::Closed(error) | Failure::Other(error))| error)
    }

    /// Sends a request, reads the response and returns the connection to the pool.
    async fn exchange(
        &self,
        key: PoolKey,
        mut connection: Connection<Full<Bytes>>,
        request: Request<Full<Bytes>>,
        deadline: Instant,
    ) -> Result<BufferedResponse, Failure> {
        let Ok(response) = timeout_at(deadline, exchange(&mut connection.sender, request)).await
        else {
            self.mark_unresponsive(&key.address);
            return Err(Failure::Other(anyhow!("context deadline exceeded")));
        };
        let response = response?;
        self.release(key, connection);
        Ok(response)
    }
}

async fn exchange(
    sender: &mut SendRequest<Full<Bytes>>,
    request: Request<Full<Bytes>>,
) -> Result<BufferedResponse, Failure> {
    let ended = |error: hyper::Error| Failure::Closed(transport_error(&error));
    sender.ready().await.map_err(ended)?;
    let response = sender.send_request(request).await;
    let response = response.map_err(|error| {
        if error.is_parse() { Failure::Other(anyhow::Error::msg(error)) } else { ended(error) }
    })?;
    let (head, body) = response.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX)
        .collect()
        .await
        .map_err(|error| Failure::Other(anyhow::Error::msg(error)))?;
    Ok(BufferedResponse { code: head.status, headers: head.headers, body: body.to_bytes() })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicUsize, Ordering};

    use http::{Response, StatusCode};
    use hyper::{body::Incoming, server::conn::http1, service::service_fn};
    use hyper_util::rt::TokioIo;
    use tokio::net::TcpListener;

    use super::*;
    use crate::testing::eventually;

    /// Starts a server that counts connections and closes each after `responses_max` responses.
    async fn server(responses_max: usize) -> (String, Arc<AtomicUsize>) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let count = Arc::new(AtomicUsize::new(0));
        let connections = Arc::clone(&count);
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                connections.fetch_add(1, Ordering::SeqCst);
                let served = AtomicUsize::new(0);
                let response = service_fn(move |_: Request<Incoming>| {
                    let is_last = served.fetch_add(1, Ordering::SeqCst) + 1 >= responses_max;
                    let response = if is_last {
                        Response::builder().header("connection", "close")
                    } else {
                        Response::builder()
                    };
                    async move { response.body(Full::new(Bytes::from_static(b"yes"))) }
                });
                tokio::spawn(
                    http1::Builder::new().serve_connection(TokioIo::new(stream), response),
                );
            }
        });
        (address, count)
    }

    async fn send(
        connections: &Connections,
        addresses: Vec<String>,
        timeout: Duration,
    ) -> anyhow::Result<BufferedResponse> {
        let target = Target::from_client_config(&serde_json::json!({"url": "http://x"})).unwrap();
        let request = Request::post("/").header("host", "x").body(Full::default()).unwrap();
        connections
            .send(addresses, &target, None, || Ok(None), request, Instant::now() + timeout)
            .await
    }

    #[tokio::test]
    async fn connection_is_reused_until_the_server_closes_it() {
        for (responses_max, expected) in [(usize::MAX, 1), (1, 4), (2, 2)] {
            let (address, count) = server(responses_max).await;
            let connections = Connections::default();
            for _ in 0..4 {
                let response = send(&connections, vec![address.clone()], Duration::from_secs(60))
                    .await
                    .unwrap();
                assert_eq!(
                    (response.code, response.body.as_ref()),
                    (StatusCode::OK, b"yes".as_slice())
                );
            }
            assert_eq!(
                count.load(Ordering::SeqCst),
                expected,
                "{responses_max} responses per connection"
            );
        }
    }

    #[tokio::test]
    async fn address_that_timed_out_is_tried_last() {
        let unresponsive = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let (responsive, _) = server(usize::MAX).await;
        let unresponsive = unresponsive.local_addr().unwrap().to_string();
        let connections = Connections::default();
        let error = send(&connections, vec![unresponsive.clone()], Duration::from_millis(100))
            .await
            .err()
            .unwrap();
        assert_eq!(format!("{error:#}"), "context deadline exceeded");
        for _ in 0..20 {
            assert!(
                send(
                    &connections,
                    vec![unresponsive.clone(), responsive.clone()],
                    Duration::from_secs(60)
                )
                .await
                .is_ok()
            );
        }
    }

    #[tokio::test]
    async fn connection_returns_to_pool_after_response_is_read() {
        let (address, count) = server(usize::MAX).await;
        let connections = Arc::new(Connections::default());
        let target = Target::from_client_config(&serde_json::json!({"url": "http://x"})).unwrap();
        let key = PoolKey::new(&address, &target, None);
        let (_, mut open) = connections.open(&[address], &target, None).await.unwrap();
        for _ in 0..3 {
            let request =
                Request::post("/").header("host", "x").body(Full::<Bytes>::default()).unwrap();
            let response = open.sender.send_request(request).await.unwrap();
            connections.release_when_read(key.clone(), open);
            response.into_body().collect().await.unwrap();
            open = eventually(async || connections.take(&key)).await;
        }
        assert_eq!(count.load(Ordering::SeqCst), 1);
    }
}
