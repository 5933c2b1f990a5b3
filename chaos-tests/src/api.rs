//! A small HTTPS client of the Kubernetes API that uses the admin certificate. It never retries,
//! and every call has a deadline.

use std::{sync::Arc, time::Duration};

use anyhow::{Context, Result, bail};
use http::{Method, Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::body::{Bytes, Incoming};
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioExecutor,
};
use rustls::pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};
use serde_json::Value;

use crate::{cluster::Cluster, history::Event};

/// Timeout applied separately to receiving the response headers and the body.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// A watch that receives nothing for this long is resumed from its last version.
const WATCH_IDLE_TIMEOUT: Duration = Duration::from_secs(12);

/// An API client. Cheap to clone.
#[derive(Clone)]
pub struct Api {
    client: Client<HttpsConnector<HttpConnector>, Full<Bytes>>,
    base_url: String,
}

/// An error response from the API.
#[derive(Debug)]
pub struct StatusError {
    /// HTTP status code.
    pub code: u16,
    /// The Status message, or the raw body if the response has no Status message.
    pub message: String,
}

impl std::fmt::Display for StatusError {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(formatter, "{}: {}", self.code, self.message)
    }
}

impl std::error::Error for StatusError {}

impl Api {
    /// Creates a client for a cluster. Idle connections are dropped quickly, so that calls after a
    /// fault reach a live server.
    pub fn new(cluster: &Cluster) -> Result<Self> {
        let pki = cluster.state().join(&cluster.name).join("pki");
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_file_iter(pki.join("ca.crt"))? {
            roots.add(certificate?)?;
        }
        let chain =
            CertificateDer::pem_file_iter(pki.join("admin.crt"))?.collect::<Result<Vec<_>, _>>()?;
        let key = PrivateKeyDer::from_pem_file(pki.join("admin.key"))?;
        let config = rustls::ClientConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ))
        .with_safe_default_protocol_versions()?
        .with_root_certificates(roots)
        .with_client_auth_cert(chain, key)?;
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(config)
            .https_only()
            .enable_http1()
            .build();
        let client = Client::builder(TokioExecutor::new())
            .pool_idle_timeout(Duration::from_secs(1))
            .pool_max_idle_per_host(8)
            .build(connector);
        Ok(Self { client, base_url: format!("https://127.0.0.1:{}", cluster.port()) })
    }

    async fn send(
        &self,
        method: Method,
        path: &str,
        body: Option<&Value>,
    ) -> Result<Response<Incoming>> {
        let content_type = if method == Method::PATCH {
            "application/merge-patch+json"
        } else {
            "application/json"
        };
        let bytes = body.map_or_else(|| Ok(Vec::new()), serde_json::to_vec)?;
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.base_url))
            .header("content-type", content_type);
        let sent = self.client.request(request.body(Full::new(Bytes::from(bytes)))?);
        Ok(tokio::time::timeout(REQUEST_TIMEOUT, sent).await.context("no answer in time")??)
    }

    /// Sends one request, without retries.
    pub async fn call(&self, method: Method, path: &str, body: Option<&Value>) -> Result<Value> {
        let response = self.send(method, path, body).await?;
        let status = response.status();
        let bytes = tokio::time::timeout(REQUEST_TIMEOUT, response.into_body().collect())
            .await
            .context("no end in time")??
            .to_bytes();
        if !status.is_success() {
            let status_object: Value = serde_json::from_slice(&bytes).unwrap_or_default();
            let message = status_object["message"]
                .as_str()
                .map_or_else(|| String::from_utf8_lossy(&bytes).into_owned(), str::to_owned);
            bail!(StatusError { code: status.as_u16(), message });
        }
        serde_json::from_slice(&bytes).context("parse an answer")
    }

    /// Reads an object or a list.
    pub async fn get(&self, path: &str) -> Result<Value> {
        self.call(Method::GET, path, None).await
    }

    /// Watches a collection from version `resource_version` until the connection ends, advancing
    /// `resource_version` with each event.
    pub async fn watch(
        &self,
        path: &str,
        resource_version: &mut u64,
        mut on_event: impl FnMut(Event),
    ) -> Result<()> {
        let path =
            format!("{path}?watch=1&allowWatchBookmarks=true&resourceVersion={resource_version}");
        let response = self.send(Method::GET, &path, None).await?;
        if !response.status().is_success() {
            bail!("watch: {}", response.status());
        }
        let mut body = response.into_body();
        let mut buffer = Vec::new();
        while let Some(frame) = tokio::time::timeout(WATCH_IDLE_TIMEOUT, body.frame())
            .await
            .context("a silent watch")?
        {
            let Ok(data) = frame?.into_data() else { continue };
            buffer.extend_from_slice(&data);
            while let Some(end) = buffer.iter().position(|byte| *byte == b'\n') {
                let line: Vec<u8> = buffer.drain(..=end).collect();
                let event = event(&serde_json::from_slice(&line).context("parse an event")?);
                *resource_version = event.version.max(*resource_version);
                if event.event_type != "BOOKMARK" {
                    on_event(event);
                }
            }
        }
        Ok(())
    }
}

/// Returns an object's resourceVersion, or 0 if it has none.
#[must_use]
pub fn version(object: &Value) -> u64 {
    object["metadata"]["resourceVersion"]
        .as_str()
        .and_then(|version| version.parse().ok())
        .unwrap_or(0)
}

fn event(line: &Value) -> Event {
    let object = line["object"].clone();
    Event {
        event_type: line["type"].as_str().unwrap_or_default().into(),
        name: object["metadata"]["name"].as_str().unwrap_or_default().into(),
        version: version(&object),
        object,
    }
}
