//! Health check node ports for load balancers: for each Service with
//! `externalTrafficPolicy: Local`, a port that reports whether this node has endpoints.
//!
//! <https://kubernetes.io/docs/tasks/access-application-cluster/create-external-load-balancer/>

use std::{
    collections::{BTreeMap, HashMap},
    net::{IpAddr, SocketAddr},
    sync::Arc,
};

use ::http::{Response, StatusCode, header};
use bytes::Bytes;
use http_body_util::Full;
use jiff::Timestamp;
use parking_lot::RwLock;
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::{
    http::{self, Answer},
    index::Key,
    status::Status,
};

/// A health-checked Service and its number of local endpoints.
pub type Check = (Key, usize);
/// Checks by port.
pub type Checks = BTreeMap<u16, Check>;

/// Builds a health check response: 503 if there are no local endpoints, or if the proxy is behind
/// and its rules may be stale.
#[must_use]
pub fn answer((key, endpoints): &Check, keeps_up: bool) -> Answer {
    let code =
        if *endpoints > 0 && keeps_up { StatusCode::OK } else { StatusCode::SERVICE_UNAVAILABLE };
    let body = json!({
        "service": { "namespace": key.0, "name": key.1 },
        "localEndpoints": endpoints,
        "serviceProxyHealthy": keeps_up,
    });
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, header::HeaderValue::from_static("nosniff"));
    headers.insert("x-load-balancing-endpoint-weight", header::HeaderValue::from(*endpoints));
    response
}

/// The health check listeners.
pub struct Ports {
    address: IpAddr,
    status: Arc<Status>,
    open: HashMap<u16, (Arc<RwLock<Check>>, CancellationToken)>,
}

impl Ports {
    /// Ports will be bound on `address`. `status` supplies the proxy's own health.
    #[must_use]
    pub fn new(address: IpAddr, status: Arc<Status>) -> Self {
        Self { address, status, open: HashMap::new() }
    }

    /// Opens, updates and closes ports to match `wanted`. Returns whether all of them are open.
    pub async fn set(&mut self, wanted: &Checks) -> bool {
        self.open.retain(|port, (_, cancel)| {
            let kept = wanted.contains_key(port);
            if !kept {
                cancel.cancel();
            }
            kept
        });
        for (port, check) in wanted {
            if let Some((known, _)) = self.open.get(port) {
                known.write().clone_from(check);
                continue;
            }
            match TcpListener::bind(SocketAddr::from((self.address, *port))).await {
                Ok(listener) => {
                    let check = Arc::new(RwLock::new(check.clone()));
                    let cancel = CancellationToken::new();
                    let shared = Arc::clone(&check);
                    let status = Arc::clone(&self.status);
                    let on_health =
                        move |_: &str| answer(&shared.read(), status.keeps_up(Timestamp::now()));
                    tokio::spawn(http::serve(listener, on_health, cancel.clone()));
                    self.open.insert(*port, (check, cancel));
                }
                Err(error) => {
                    tracing::warn!(port, %error, "cannot open a health check node port; retrying");
                }
            }
        }
        wanted.keys().all(|port| self.open.contains_key(port))
    }
}

impl Drop for Ports {
    fn drop(&mut self) {
        self.open.values().for_each(|(_, cancel)| cancel.cancel());
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use tokio::{
        io::{AsyncReadExt, AsyncWriteExt},
        net::TcpStream,
    };

    use super::*;

    async fn ask(port: u16) -> Option<String> {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.ok()?;
        stream.write_all(b"GET /healthz HTTP/1.1\r\nHost: x\r\n\r\n").await.ok()?;
        let mut text = String::new();
        stream.read_to_string(&mut text).await.ok()?;
        Some(text)
    }

    #[tokio::test]
    async fn health_check_port_reports_local_endpoints_and_proxy_health() {
        let key = ("n".to_owned(), "web".to_owned());
        let status = Arc::new(Status::default());
        let mut ports = Ports::new([127, 0, 0, 1].into(), Arc::clone(&status));
        let mut port = 0;
        // Retry, because another process may take the free port first.
        while !ports.open.contains_key(&port) {
            port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            ports.set(&BTreeMap::from([(port, (key.clone(), 2))])).await;
        }
        let found = ask(port).await.unwrap();
        assert!(found.starts_with("HTTP/1.1 200"), "{found}");
        assert!(found.contains(r#""localEndpoints":2"#), "{found}");
        status.queued(Timestamp::UNIX_EPOCH);
        let found = ask(port).await.unwrap();
        assert!(
            found.starts_with("HTTP/1.1 503") && found.contains(r#""serviceProxyHealthy":false"#),
            "{found}"
        );
        status.synced(true, Timestamp::now(), Duration::ZERO);
        ports.set(&BTreeMap::from([(port, (key, 0))])).await;
        assert!(ask(port).await.unwrap().starts_with("HTTP/1.1 503"));
        ports.set(&BTreeMap::new()).await;
    }
}
