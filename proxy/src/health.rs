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
    http::{self, HttpResponse},
    index::Key,
    lasting_failures,
    status::Status,
};

/// The state that a Service's health check node port reports.
#[derive(Clone)]
pub struct HealthCheck {
    pub service: Key,
    pub local_endpoints: usize,
}
/// Checks by port.
pub type HealthChecks = BTreeMap<u16, HealthCheck>;

/// Builds a health check response: 503 if there are no local endpoints, or if the proxy is behind
/// and its rules may be stale.
#[must_use]
pub fn health_response(check: &HealthCheck, is_up_to_date: bool) -> HttpResponse {
    let HealthCheck { service: (namespace, name), local_endpoints } = check;
    let code = if *local_endpoints > 0 && is_up_to_date {
        StatusCode::OK
    } else {
        StatusCode::SERVICE_UNAVAILABLE
    };
    let body = json!({
        "service": { "namespace": namespace, "name": name },
        "localEndpoints": local_endpoints,
        "serviceProxyHealthy": is_up_to_date,
    });
    let mut response = Response::new(Full::new(Bytes::from(body.to_string())));
    *response.status_mut() = code;
    let headers = response.headers_mut();
    headers.insert(header::CONTENT_TYPE, header::HeaderValue::from_static("application/json"));
    headers.insert(header::X_CONTENT_TYPE_OPTIONS, header::HeaderValue::from_static("nosniff"));
    headers.insert("x-load-balancing-endpoint-weight", header::HeaderValue::from(*local_endpoints));
    response
}

pub struct HealthCheckServer {
    address: IpAddr,
    status: Arc<Status>,
    open: HashMap<u16, OpenPort>,
}

struct OpenPort {
    check: Arc<RwLock<HealthCheck>>,
    cancel: CancellationToken,
}

impl HealthCheckServer {
    /// Ports will be bound on `address`. `status` supplies the proxy's own health.
    #[must_use]
    pub fn new(address: IpAddr, status: Arc<Status>) -> Self {
        Self { address, status, open: HashMap::new() }
    }

    /// Opens, updates and closes ports to match `desired`. Returns whether all of them are open.
    pub async fn set(&mut self, desired: &HealthChecks) -> bool {
        self.open.retain(|port, OpenPort { cancel, .. }| {
            let is_desired = desired.contains_key(port);
            if !is_desired {
                cancel.cancel();
            }
            is_desired
        });
        for (port, check) in desired {
            if let Some(open_port) = self.open.get(port) {
                open_port.check.write().clone_from(check);
                continue;
            }
            let bound = TcpListener::bind(SocketAddr::from((self.address, *port))).await;
            lasting_failures::HEALTH_CHECK_PORT.record(&port.to_string(), &bound);
            match bound {
                Ok(listener) => {
                    let check = Arc::new(RwLock::new(check.clone()));
                    let cancel = CancellationToken::new();
                    let shared = Arc::clone(&check);
                    let status = Arc::clone(&self.status);
                    let on_health = move |_: &str| {
                        health_response(&shared.read(), status.is_up_to_date(Timestamp::now()))
                    };
                    tokio::spawn(http::serve(listener, on_health, cancel.clone()));
                    self.open.insert(*port, OpenPort { check, cancel });
                }
                Err(error) => {
                    tracing::warn!(port, %error, "cannot open a health check node port; retrying");
                }
            }
        }
        desired.keys().all(|port| self.open.contains_key(port))
    }
}

impl Drop for HealthCheckServer {
    fn drop(&mut self) {
        self.open.values().for_each(|port| port.cancel.cancel());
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

    async fn get_healthz(port: u16) -> Option<String> {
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
        let mut ports = HealthCheckServer::new([127, 0, 0, 1].into(), Arc::clone(&status));
        let mut port = 0;
        // Retry, because another process may take the free port first.
        while !ports.open.contains_key(&port) {
            port = std::net::TcpListener::bind("127.0.0.1:0").unwrap().local_addr().unwrap().port();
            ports
                .set(&BTreeMap::from([(
                    port,
                    HealthCheck { service: key.clone(), local_endpoints: 2 },
                )]))
                .await;
        }
        let response = get_healthz(port).await.unwrap();
        assert!(response.starts_with("HTTP/1.1 200"), "{response}");
        assert!(response.contains(r#""localEndpoints":2"#), "{response}");
        status.record_queued(Timestamp::UNIX_EPOCH);
        let response = get_healthz(port).await.unwrap();
        assert!(
            response.starts_with("HTTP/1.1 503")
                && response.contains(r#""serviceProxyHealthy":false"#),
            "{response}"
        );
        status.record_sync(true, Timestamp::now(), Duration::ZERO);
        ports
            .set(&BTreeMap::from([(port, HealthCheck { service: key, local_endpoints: 0 })]))
            .await;
        assert!(get_healthz(port).await.unwrap().starts_with("HTTP/1.1 503"));
        ports.set(&BTreeMap::new()).await;
    }
}
