//! The HTTPS port of a standalone component: health checks for everyone, and metrics for users whom
//! the API server authorizes.

use std::{
    convert::Infallible,
    net::SocketAddr,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode, header};
use http_body_util::Full;
use hyper::{body::Incoming, server::conn::http1, service::service_fn};
use hyper_util::rt::{TokioIo, TokioTimer};
use kontiki_client::Client;
use kontiki_host::reload::Reloading;
use prometheus_client::registry::Registry;
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivatePkcs8KeyDer, pem::PemObject},
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use serde_json::Value;
use tokio::{
    net::{TcpListener, TcpStream},
    task::JoinSet,
    time::timeout,
};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use super::{
    auth::{self, Rejection},
    connection::Connection,
};
use crate::files::{self, CertKeyPaths};

/// Maximum number of open connections. Additional connections wait in the listen backlog.
const CONNECTIONS_MAX: usize = 256;
/// Timeout of the TLS handshake and, separately, of reading the request headers. Each connection
/// serves one request.
const READ_TIMEOUT: Duration = Duration::from_secs(10);
/// A connection is closed after this long, even if its client has stopped reading.
const CONNECTION_LIFETIME: Duration = Duration::from_secs(60);
/// Backoff after `accept` fails, for example when file descriptors are exhausted.
const ACCEPT_BACKOFF: Duration = Duration::from_millis(100);
const METRICS: &str = "/metrics";
const PLAIN_TEXT: &str = "text/plain; charset=utf-8";

/// Where and how a standalone component serves its health checks and metrics.
#[derive(Clone)]
pub struct EndpointOptions {
    /// The listen address.
    pub address: SocketAddr,
    /// The serving certificate, reloaded when it changes; a self-signed one by default.
    pub certificate: Option<CertKeyPaths>,
    /// CA bundle that verifies client certificates, reloaded when it changes. If `None`, clients
    /// need a bearer token.
    pub client_ca: Option<PathBuf>,
}

pub(super) struct Endpoints {
    metrics: Registry,
    client: Client,
    connection: Arc<Connection>,
}

impl Endpoints {
    pub(super) fn new(metrics: Registry, client: Client, connection: Arc<Connection>) -> Arc<Self> {
        Arc::new(Self { metrics, client, connection })
    }

    /// Opens the port, and serves it in the background until `cancel`.
    pub(super) async fn start(
        self: Arc<Self>,
        options: &EndpointOptions,
        cancel: CancellationToken,
    ) -> Result<()> {
        let files = options.clone();
        let tls =
            Reloading::new(options.client_ca.iter().cloned().collect(), move || acceptor(&files))?;
        let listener = TcpListener::bind(options.address).await;
        let listener = listener.with_context(|| {
            format!("listen on {}; choose another --secure-port, or 0 for none", options.address)
        })?;
        tokio::spawn(cancel.run_until_cancelled_owned(self.accept(listener, tls)));
        Ok(())
    }

    async fn accept(self: Arc<Self>, listener: TcpListener, tls: Reloading<TlsAcceptor>) {
        let mut connections = JoinSet::new();
        loop {
            tokio::select! {
                accepted = listener.accept(), if connections.len() < CONNECTIONS_MAX => match accepted {
                    Ok((stream, _)) => {
                        connections.spawn(timeout(CONNECTION_LIFETIME, Arc::clone(&self).serve(stream, tls.current())));
                    }
                    Err(error) => {
                        tracing::warn!(%error, "cannot accept a connection");
                        tokio::time::sleep(ACCEPT_BACKOFF).await;
                    }
                },
                Some(ended) = connections.join_next() => {
                    if let Ok(Ok(Err(error))) = ended {
                        tracing::debug!(%error, "a connection failed");
                    }
                }
            }
        }
    }

    async fn serve(self: Arc<Self>, stream: TcpStream, tls: Arc<TlsAcceptor>) -> Result<()> {
        let stream = timeout(READ_TIMEOUT, tls.accept(stream)).await??;
        let user = auth::certificate_user(stream.get_ref().1);
        let service = service_fn(move |request: Request<Incoming>| {
            let endpoints = Arc::clone(&self);
            let user = user.clone();
            let (head, _) = request.into_parts();
            async move {
                Ok::<_, Infallible>(endpoints.respond(head.uri.path(), user, &head.headers).await)
            }
        });
        let mut http = http1::Builder::new();
        http.timer(TokioTimer::new()).header_read_timeout(READ_TIMEOUT).keep_alive(false);
        Ok(http.serve_connection(TokioIo::new(stream), service).await?)
    }

    async fn respond(
        &self,
        path: &str,
        user: Option<Value>,
        headers: &HeaderMap,
    ) -> Response<Full<Bytes>> {
        let result = match path {
            "/readyz" if !self.connection.is_connected() => {
                Err((StatusCode::SERVICE_UNAVAILABLE, "not connected to the API server".to_owned()))
            }
            "/healthz" | "/livez" | "/readyz" => Ok((PLAIN_TEXT, "ok".to_owned())),
            METRICS => {
                self.metrics(user, headers).await.map(|text| (kontiki_metrics::MEDIA_TYPE, text))
            }
            _ => Err((StatusCode::NOT_FOUND, "404 page not found".to_owned())),
        };
        let (status, media_type, text) = match result {
            Ok((media_type, text)) => (StatusCode::OK, media_type, text),
            Err((status, text)) => (status, PLAIN_TEXT, text + "\n"),
        };
        let mut response = Response::new(Full::from(text));
        *response.status_mut() = status;
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static(media_type));
        response
    }

    async fn metrics(&self, user: Option<Value>, headers: &HeaderMap) -> Result<String, Rejection> {
        auth::authorize(&self.client, user, headers, METRICS).await?;
        kontiki_metrics::encode_registry(&self.metrics)
            .map_err(|error| (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()))
    }
}

fn acceptor(options: &EndpointOptions) -> Result<TlsAcceptor> {
    let verifier = match &options.client_ca {
        Some(path) => {
            client_verifier(path).with_context(|| format!("--client-ca-file {}", path.display()))?
        }
        None => WebPkiClientVerifier::no_client_auth(),
    };
    let builder = ServerConfig::builder().with_client_cert_verifier(verifier);
    let config = match &options.certificate {
        Some(pair) => builder.with_cert_resolver(files::reloading_certificate(pair)?),
        None => {
            let generated = rcgen::generate_simple_self_signed(["localhost".to_owned()])
                .context("generate a certificate")?;
            let key = PrivatePkcs8KeyDer::from(generated.signing_key.serialize_der());
            builder.with_single_cert(vec![generated.cert.der().clone()], key.into())?
        }
    };
    Ok(TlsAcceptor::from(Arc::new(config)))
}

fn client_verifier(path: &Path) -> Result<Arc<dyn ClientCertVerifier>> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(&files::read(path)?) {
        roots.add(certificate?)?;
    }
    Ok(WebPkiClientVerifier::builder(Arc::new(roots)).allow_unauthenticated().build()?)
}
