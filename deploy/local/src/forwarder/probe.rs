//! The readiness probe for one API server.

use std::{net::SocketAddr, sync::Arc, time::Duration};

use anyhow::{Context, Result};
use http_body_util::Empty;
use hyper::{Request, StatusCode, body::Bytes};
use hyper_util::rt::TokioIo;
use kontiki_host::reload::Reloading;
use kontiki_node::files::read_text;
use rustls::{
    client::ResolvesClientCert,
    pki_types::{CertificateDer, ServerName, pem::PemObject},
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{credentials, paths::Paths};

/// Timeout of one probe.
const PROBE_TIMEOUT: Duration = Duration::from_millis(750);

/// Requests `/readyz` with the supervisor's certificate, because anonymous requests may be off.
pub struct Probe {
    connector: Reloading<TlsConnector>,
}

impl Probe {
    /// Creates a probe that trusts the cluster's current CAs.
    pub fn new(paths: &Paths) -> Result<Self> {
        let ca = paths.pki().join("ca.crt");
        let identity = credentials::supervisor_certificate(paths)?;
        // A new connector has no sessions, which would be resumed with the previous client
        // certificate.
        let files = vec![ca.clone(), paths.pki().join("supervisor.key")];
        Ok(Self {
            connector: Reloading::new(files, move || {
                Self::connector(&read_text(&ca)?, Arc::clone(&identity))
            })?,
        })
    }

    fn connector(ca_pem: &str, identity: Arc<dyn ResolvesClientCert>) -> Result<TlsConnector> {
        let mut roots = rustls::RootCertStore::empty();
        for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
            roots
                .add(certificate.context("parse the cluster's CA certificate")?)
                .context("trust the cluster's CA certificate")?;
        }
        let config = rustls::ClientConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ))
        .with_protocol_versions(&[&rustls::version::TLS13])
        .context("choose TLS 1.3")?
        .with_root_certificates(roots)
        .with_client_cert_resolver(identity);
        Ok(TlsConnector::from(Arc::new(config)))
    }

    /// Whether `/readyz` returns 200 within the timeout.
    pub async fn is_ready(&self, server: SocketAddr) -> bool {
        self.succeeds(server, "/readyz").await
    }

    /// Whether undecryptable Secrets are the only reason why a server is not ready.
    pub async fn fails_only_to_decrypt(&self, server: SocketAddr) -> bool {
        self.succeeds(server, "/readyz?exclude=secrets-decryption").await
            && !self.is_ready(server).await
    }

    async fn succeeds(&self, server: SocketAddr, path: &str) -> bool {
        matches!(
            tokio::time::timeout(PROBE_TIMEOUT, self.request(server, path)).await,
            Ok(Ok(StatusCode::OK))
        )
    }

    async fn request(&self, server: SocketAddr, path: &str) -> Result<StatusCode> {
        let stream = TcpStream::connect(server).await?;
        let stream = self
            .connector
            .current()
            .connect(ServerName::IpAddress(server.ip().into()), stream)
            .await?;
        let (mut sender, connection) =
            hyper::client::conn::http1::handshake(TokioIo::new(stream)).await?;
        let connection = tokio::spawn(connection);
        let request = Request::get(path).header("host", "kontiki").body(Empty::<Bytes>::new())?;
        let response = sender.send_request(request).await;
        connection.abort();
        Ok(response?.status())
    }
}
