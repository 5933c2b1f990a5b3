//! The HTTPS transport to one or more API servers. It fails over to the next server when one does
//! not respond.
//!
//! A connection keeps the certificates of its handshake. So the first request after a change of the
//! client certificate or the CAs starts a new pool and ends the watches of the old one, which their
//! callers resume. Other requests in flight finish.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use futures::StreamExt;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header, request::Parts};
use http_body_util::{BodyExt, BodyStream, Full, StreamBody};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioTimer,
};
use kontiki_host::reload::Reloading;
use parking_lot::Mutex;
use rustls::{
    ClientConfig, RootCertStore,
    client::{ResolvesClientCert, Resumption},
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use tokio_util::sync::CancellationToken;
use tower::{Service, util::MapFuture};

use crate::{
    error::Error,
    servers::{SendError, Servers},
    transport::{ResponseBody, Transport},
};

/// Timeout of the TCP connect to one server.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);
/// Timeout that includes the TLS handshake: the kernel accepts TCP connections even for a stalled
/// process.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);
/// Keep-alive interval and timeout; a dead peer is detected after twice this.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Idle connections are closed after this.
const IDLE_TIMEOUT: Duration = Duration::from_secs(60);

/// The server addresses and credentials of a cluster.
#[derive(Clone, Debug, Default)]
pub struct HttpsConfig {
    /// Addresses, such as `https://10.0.0.1:6443`.
    pub servers: Vec<String>,
    /// Trusted CA certificates, in PEM.
    pub authority_pem: String,
    /// Resolves the client certificate at each handshake: [`identity`] for a static one, or a
    /// resolver that reloads it on renewal.
    pub identity: Option<Arc<dyn ResolvesClientCert>>,
    /// File with a bearer token. It is read for each request, to pick up rotation.
    pub token_file: Option<PathBuf>,
}

type Connector = HttpsConnector<HttpConnector>;
type Connecting = <Connector as Service<Uri>>::Future;
/// A connector bounded by `HANDSHAKE_TIMEOUT`.
type TimeoutConnector = MapFuture<Connector, fn(Connecting) -> Connecting>;

/// A connection pool, and the connector and client certificate that were current when it was
/// created.
struct Pool {
    client: Client<TimeoutConnector, Full<Bytes>>,
    connector: Arc<Connector>,
    certificate: Option<Arc<CertifiedKey>>,
    executor: Executor,
    /// Cancelled when a pool with newer certificates replaces this one.
    outdated: CancellationToken,
}

/// Runs the tasks of connections. Cancelling the token closes them.
#[derive(Clone, Default)]
struct Executor(CancellationToken);

impl<F: Future<Output: Send> + Send + 'static> hyper::rt::Executor<F> for Executor {
    fn execute(&self, task: F) {
        tokio::spawn(self.0.clone().run_until_cancelled_owned(task));
    }
}

/// A [`Transport`] with pooled HTTPS connections to a cluster's API servers.
pub struct HttpsTransport {
    connector: Reloading<Connector>,
    identity: Option<Arc<dyn ResolvesClientCert>>,
    pool: Mutex<Arc<Pool>>,
    servers: Servers,
    token_file: Option<PathBuf>,
}

impl Pool {
    fn new(
        connector: Arc<Connector>,
        certificate: Option<Arc<CertifiedKey>>,
        executor: Executor,
    ) -> Self {
        let client = Client::builder(executor.clone())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE_TIMEOUT)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .http2_keep_alive_timeout(KEEP_ALIVE)
            .http2_keep_alive_while_idle(true)
            .build(TimeoutConnector::new(Connector::clone(&connector), with_handshake_timeout));
        Self { client, connector, certificate, executor, outdated: CancellationToken::new() }
    }
}

/// Returns the client certificate that a new handshake would present.
fn current_certificate(
    identity: Option<&Arc<dyn ResolvesClientCert>>,
) -> Option<Arc<CertifiedKey>> {
    identity?.resolve(&[], &[])
}

fn with_handshake_timeout(connecting: Connecting) -> Connecting {
    Box::pin(async move {
        let connected = tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await;
        connected.unwrap_or_else(|_| {
            Err(format!("handshake timed out after {HANDSHAKE_TIMEOUT:?}").into())
        })
    })
}

fn connector(
    roots: RootCertStore,
    identity: Option<&Arc<dyn ResolvesClientCert>>,
) -> Result<Connector, Error> {
    let tls =
        tls_config(roots, identity).map_err(|error| Error::Configuration(error.to_string()))?;
    let mut tcp = HttpConnector::new();
    tcp.enforce_http(false);
    tcp.set_nodelay(true);
    tcp.set_connect_timeout(Some(CONNECT_TIMEOUT));
    tcp.set_keepalive(Some(KEEP_ALIVE));
    Ok(HttpsConnectorBuilder::new()
        .with_tls_config(tls)
        .https_only()
        .enable_all_versions()
        .wrap_connector(tcp))
}

fn is_watch(uri: &Uri) -> bool {
    uri.query().is_some_and(|query| {
        query.split('&').any(|parameter| matches!(parameter, "watch=true" | "watch=1"))
    })
}

impl HttpsTransport {
    /// Validates the configuration. The first request connects.
    pub fn new(config: HttpsConfig) -> Result<Self, Error> {
        let roots = root_store(&config.authority_pem)
            .map_err(|error| Error::Configuration(error.to_string()))?;
        Self::with_connector(Reloading::fixed(connector(roots, config.identity.as_ref())?), config)
    }

    /// Like [`Self::new`], but trusts the CAs in the file `path` instead of `authority_pem`, and
    /// reloads them when it changes.
    pub fn with_ca_file(config: HttpsConfig, path: PathBuf) -> Result<Self, Error> {
        let identity = config.identity.clone();
        let reloading = Reloading::new(vec![path.clone()], move || -> Result<Connector, Error> {
            let invalid =
                |reason: String| Error::Configuration(format!("read {}: {reason}", path.display()));
            let pem = std::fs::read_to_string(&path).map_err(|error| invalid(error.to_string()))?;
            let roots = root_store(&pem).map_err(|error| invalid(error.to_string()))?;
            if roots.is_empty() {
                return Err(invalid("no CA certificate in PEM".to_owned()));
            }
            connector(roots, identity.as_ref())
        })?;
        Self::with_connector(reloading, config)
    }

    fn with_connector(connector: Reloading<Connector>, config: HttpsConfig) -> Result<Self, Error> {
        let servers = Servers::parse(&config.servers)?;
        let pool = Pool::new(
            connector.current(),
            current_certificate(config.identity.as_ref()),
            Executor::default(),
        );
        let pool = Mutex::new(Arc::new(pool));
        Ok(Self {
            connector,
            identity: config.identity,
            pool,
            servers,
            token_file: config.token_file,
        })
    }

    /// Replaces the list of servers. In-flight requests keep the old one.
    pub fn set_servers(&self, servers: &[String]) -> Result<(), Error> {
        self.servers.replace(Servers::parse(servers)?);
        Ok(())
    }

    /// Fails over from the servers at these addresses without waiting for a keep-alive timeout, if
    /// another server remains. That closes all connections, so in-flight requests and watches fail
    /// with a transport error.
    pub fn disconnect_from(&self, addresses: &BTreeSet<IpAddr>) {
        if self
            .servers
            .skip_dead(|host| host.parse().is_ok_and(|address| addresses.contains(&address)))
        {
            let fresh = Pool::new(
                self.connector.current(),
                current_certificate(self.identity.as_ref()),
                Executor::default(),
            );
            std::mem::replace(&mut *self.pool.lock(), Arc::new(fresh)).executor.0.cancel();
        }
    }

    /// Returns the pool, after replacing it if the client certificate or the CAs have changed.
    fn current_pool(&self) -> Arc<Pool> {
        let mut pool = self.pool.lock();
        let connector = self.connector.current();
        let certificate = current_certificate(self.identity.as_ref());
        let is_renewed = certificate.as_ref().map(|new| &new.cert)
            != pool.certificate.as_ref().map(|old| &old.cert);
        if is_renewed || !Arc::ptr_eq(&connector, &pool.connector) {
            pool.outdated.cancel();
            *pool = Arc::new(Pool::new(connector, certificate, pool.executor.clone()));
        }
        Arc::clone(&pool)
    }

    async fn send_with_failover(
        &self,
        pool: &Pool,
        head: &Parts,
        body: &Bytes,
    ) -> Result<Response<Incoming>, Error> {
        let send = |attempt: Request<Bytes>| {
            // An earlier attempt may have failed because the pool was closed.
            let current = pool.executor.0.is_cancelled().then(|| Arc::clone(&self.pool.lock()));
            let response =
                current.as_deref().unwrap_or(pool).client.request(attempt.map(Full::new));
            async move {
                // After a connect error, the server cannot have received the request.
                response.await.map_err(|error| SendError {
                    was_sent: !error.is_connect(),
                    message: format_error_chain(&error),
                })
            }
        };
        self.servers.send_with_failover(head, body, send).await
    }

    async fn authorization(&self) -> Result<Option<HeaderValue>, Error> {
        let Some(path) = &self.token_file else { return Ok(None) };
        let config_error = |error: &dyn std::fmt::Display| {
            Error::Configuration(format!("token file {}: {error}", path.display()))
        };
        let token = tokio::fs::read_to_string(path).await.map_err(|error| config_error(&error))?;
        let mut value = HeaderValue::from_str(&format!("Bearer {}", token.trim()))
            .map_err(|error| config_error(&error))?;
        value.set_sensitive(true);
        Ok(Some(value))
    }
}

/// Builds a static client identity from a PEM certificate chain and private key.
pub fn identity(certificate: &str, key: &str) -> Result<Arc<dyn ResolvesClientCert>, Error> {
    let config_error = |description: &str, error: &dyn std::fmt::Display| {
        Error::Configuration(format!("{description}: {error}"))
    };
    let chain =
        CertificateDer::pem_slice_iter(certificate.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| config_error("client certificate", &error))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes())
        .map_err(|error| config_error("client key", &error))?;
    let key = CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider());
    Ok(Arc::new(SingleCertAndKey::from(
        key.map_err(|error| config_error("client certificate", &error))?,
    )))
}

/// Why a TLS configuration cannot be built.
#[derive(Debug, thiserror::Error)]
pub(crate) enum TlsError {
    #[error("certificate authority: {0}")]
    CaPem(rustls::pki_types::pem::Error),
    #[error("certificate authority: {0}")]
    CaCertificate(rustls::Error),
    #[error("TLS versions: {0}")]
    ProtocolVersions(rustls::Error),
}

pub(crate) fn root_store(ca_pem: &str) -> Result<RootCertStore, TlsError> {
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        roots.add(certificate.map_err(TlsError::CaPem)?).map_err(TlsError::CaCertificate)?;
    }
    Ok(roots)
}

pub(crate) fn tls_config(
    roots: RootCertStore,
    identity: Option<&Arc<dyn ResolvesClientCert>>,
) -> Result<ClientConfig, TlsError> {
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
            .with_safe_default_protocol_versions()
            .map_err(TlsError::ProtocolVersions)?
            .with_root_certificates(roots);
    let Some(identity) = identity else { return Ok(builder.with_no_client_auth()) };
    let mut tls = builder.with_client_cert_resolver(Arc::clone(identity));
    // A resumed session would keep its original client certificate after a renewal.
    tls.resumption = Resumption::disabled();
    Ok(tls)
}

#[async_trait]
impl Transport for HttpsTransport {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<ResponseBody>, Error> {
        let (mut head, body) = request.into_parts();
        if let Some(value) = self.authorization().await? {
            head.headers.insert(header::AUTHORIZATION, value);
        }
        let mut pool = self.current_pool();
        let mut response = self.send_with_failover(&pool, &head, &body).await?;
        // The certificate may have been replaced while the request was in flight.
        if response.status() == StatusCode::UNAUTHORIZED {
            let used = std::mem::replace(&mut pool, self.current_pool());
            if !Arc::ptr_eq(&used, &pool) {
                response = self.send_with_failover(&pool, &head, &body).await?;
            }
        }
        let cancel =
            (response.status().is_success() && is_watch(&head.uri)).then(|| pool.outdated.clone());
        Ok(response.map(|body| response_body(body, cancel)))
    }
}

/// Boxes a body, which ends early if `cancel` is cancelled.
fn response_body(body: Incoming, cancel: Option<CancellationToken>) -> ResponseBody {
    let body: ResponseBody = body.map_err(Into::into).boxed_unsync();
    match cancel {
        Some(token) => StreamBody::new(BodyStream::new(body).take_until(token.cancelled_owned()))
            .boxed_unsync(),
        None => body,
    }
}

/// Formats the whole error chain: the outermost error reports only that the connection failed.
fn format_error_chain(error: &dyn std::error::Error) -> String {
    std::iter::successors(Some(error), |error| (*error).source())
        .map(ToString::to_string)
        .collect::<Vec<_>>()
        .join(": ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::convert::Infallible;

    use hyper::{body::Frame, server::conn::http1, service::service_fn};
    use hyper_util::rt::TokioIo;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use rustls::{SignatureScheme, server::WebPkiClientVerifier};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    type Certificate = Arc<Mutex<Arc<CertifiedKey>>>;

    /// A client certificate that the test can replace.
    #[derive(Debug)]
    struct ReplaceableCertificate(Certificate);

    impl ResolvesClientCert for ReplaceableCertificate {
        fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
            Some(Arc::clone(&self.0.lock()))
        }

        fn has_certs(&self) -> bool {
            true
        }
    }

    fn issue_certificate(issuer: &Issuer<'_, KeyPair>) -> Arc<CertifiedKey> {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec!["127.0.0.1".to_owned()])
            .unwrap()
            .signed_by(&key, issuer)
            .unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let provider = rustls::crypto::ring::default_provider();
        Arc::new(CertifiedKey::from_der(vec![certificate.der().clone()], key, &provider).unwrap())
    }

    /// Responds with 200 to clients that presented the current `accepted` certificate, and with 401
    /// to others. Watches never end.
    async fn serve(listener: TcpListener, tls: TlsAcceptor, accepted: Certificate) {
        while let Ok((stream, _)) = listener.accept().await {
            let Ok(stream) = tls.accept(stream).await else { continue };
            let presented = stream.get_ref().1.peer_certificates().unwrap().to_vec();
            let accepted = Arc::clone(&accepted);
            let service = service_fn(move |request: Request<Incoming>| {
                let status = if accepted.lock().cert == presented {
                    StatusCode::OK
                } else {
                    StatusCode::UNAUTHORIZED
                };
                let frames = futures::stream::pending::<Result<Frame<Bytes>, Infallible>>();
                let body = StreamBody::new(frames.take(usize::from(is_watch(request.uri()))));
                let response = Response::builder().status(status).body(body).unwrap();
                async move { Ok::<_, Infallible>(response) }
            });
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service));
        }
    }

    #[tokio::test]
    async fn requests_and_watches_follow_the_client_certificate_and_the_ca_file() {
        let mut ca_params = CertificateParams::new(vec![]).unwrap();
        ca_params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let ca_certificate = ca_params.self_signed(&key).unwrap();
        let issuer = Issuer::new(ca_params, key);
        let first = issue_certificate(&issuer);
        let second = issue_certificate(&issuer);
        let server = issue_certificate(&issuer);

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(ca_certificate.der().clone()).unwrap();
        let clients =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .build()
                .unwrap();
        let tls = rustls::ServerConfig::builder_with_provider(provider)
            .with_safe_default_protocol_versions()
            .unwrap();
        let tls = tls
            .with_client_cert_verifier(clients)
            .with_cert_resolver(Arc::new(SingleCertAndKey::from(server)));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let accepted = Arc::new(Mutex::new(Arc::clone(&first)));
        let client_certificate = Arc::new(Mutex::new(first));
        tokio::spawn(serve(listener, TlsAcceptor::from(Arc::new(tls)), Arc::clone(&accepted)));

        let config = HttpsConfig {
            servers: vec![format!("https://{address}")],
            identity: Some(Arc::new(ReplaceableCertificate(Arc::clone(&client_certificate)))),
            ..HttpsConfig::default()
        };
        let directory = tempfile::tempdir().unwrap();
        let ca_file = directory.path().join("ca.crt");
        let other_ca = rcgen::generate_simple_self_signed(["other".to_owned()]).unwrap().cert.pem();
        std::fs::write(&ca_file, &other_ca).unwrap();
        let transport = HttpsTransport::with_ca_file(config, ca_file.clone()).unwrap();
        let watch = || transport.send(Request::get("/?watch=true").body(Bytes::new()).unwrap());
        assert!(watch().await.is_err(), "the server's CA is not trusted yet");
        std::fs::write(&ca_file, format!("{other_ca}{}", ca_certificate.pem())).unwrap();
        let mut events = watch().await.unwrap().into_body();
        let post = async || {
            let response = transport.send(Request::post("/").body(Bytes::new()).unwrap());
            tokio::time::timeout(Duration::from_secs(60), response).await.unwrap().unwrap().status()
        };
        assert_eq!(post().await, StatusCode::OK);
        *accepted.lock() = Arc::clone(&second);
        assert_eq!(
            post().await,
            StatusCode::UNAUTHORIZED,
            "the client still has only the old certificate"
        );
        *client_certificate.lock() = second;
        assert_eq!(post().await, StatusCode::OK);
        assert!(
            tokio::time::timeout(Duration::from_secs(60), events.frame()).await.unwrap().is_none()
        );
        std::fs::write(&ca_file, &other_ca).unwrap();
        assert!(watch().await.is_err(), "a connection to a server of a removed CA is not reused");
    }
}
