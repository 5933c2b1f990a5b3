//! The HTTPS transport to one or more API servers. It fails over to the next server when one does not respond.

use std::{collections::BTreeSet, net::IpAddr, path::PathBuf, sync::Arc, time::Duration};

use async_trait::async_trait;
use bytes::Bytes;
use http::{HeaderValue, Request, Response, StatusCode, Uri, header, request::Parts};
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper_rustls::{HttpsConnector, HttpsConnectorBuilder};
use hyper_util::{
    client::legacy::{Client, connect::HttpConnector},
    rt::TokioTimer,
};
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
    servers::{Servers, Unanswered},
    transport::{ResponseBody, Transport},
};

/// Timeout of the TCP connect to one server.
const CONNECT_DEADLINE: Duration = Duration::from_secs(2);
/// Timeout that includes the TLS handshake: the kernel accepts TCP connections even for a stalled process.
const HANDSHAKE_DEADLINE: Duration = Duration::from_secs(10);
/// Keep-alive interval and timeout; a dead peer is detected after twice this.
const KEEP_ALIVE: Duration = Duration::from_secs(5);
/// Idle connections are closed after this.
const IDLE: Duration = Duration::from_secs(60);

/// The server addresses and credentials of a cluster.
#[derive(Clone, Debug, Default)]
pub struct HttpsConfig {
    /// Addresses, such as `https://10.0.0.1:6443`.
    pub servers: Vec<String>,
    /// Trusted CA certificates, in PEM.
    pub authority_pem: String,
    /// Resolves the client certificate at each handshake: [`identity`] for a static one, or a resolver that reloads it on
    /// renewal.
    pub identity: Option<Arc<dyn ResolvesClientCert>>,
    /// File with a bearer token. It is read for each request, to pick up rotation.
    pub token_file: Option<PathBuf>,
}

type Connector = HttpsConnector<HttpConnector>;
type Connecting = <Connector as Service<Uri>>::Future;
/// A connector bounded by `HANDSHAKE_DEADLINE`.
type TimeoutConnector = MapFuture<Connector, fn(Connecting) -> Connecting>;

/// A connection pool, and the client certificate that was current when it was created.
struct Pool {
    client: Client<TimeoutConnector, Full<Bytes>>,
    certificate: Option<Arc<CertifiedKey>>,
    executor: Executor,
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
    connector: Connector,
    identity: Option<Arc<dyn ResolvesClientCert>>,
    pool: Mutex<Arc<Pool>>,
    servers: Servers,
    token_file: Option<PathBuf>,
}

impl Pool {
    fn new(connector: Connector, certificate: Option<Arc<CertifiedKey>>, executor: Executor) -> Self {
        let client = Client::builder(executor.clone())
            .timer(TokioTimer::new())
            .pool_timer(TokioTimer::new())
            .pool_idle_timeout(IDLE)
            .http2_keep_alive_interval(KEEP_ALIVE)
            .http2_keep_alive_timeout(KEEP_ALIVE)
            .http2_keep_alive_while_idle(true)
            .build(TimeoutConnector::new(connector, with_handshake_timeout));
        Self { client, certificate, executor }
    }
}

/// Returns the client certificate that a new handshake would present.
fn current_certificate(identity: Option<&Arc<dyn ResolvesClientCert>>) -> Option<Arc<CertifiedKey>> {
    identity?.resolve(&[], &[])
}

fn with_handshake_timeout(connecting: Connecting) -> Connecting {
    Box::pin(async move {
        let connected = tokio::time::timeout(HANDSHAKE_DEADLINE, connecting).await;
        connected.unwrap_or_else(|_| Err(format!("handshake timed out after {HANDSHAKE_DEADLINE:?}").into()))
    })
}

impl HttpsTransport {
    /// Validates the configuration. The first request connects.
    pub fn new(config: HttpsConfig) -> Result<Self, Error> {
        let servers = Servers::parse(&config.servers)?;
        let tls = root_store(&config.authority_pem).and_then(|roots| tls_config(roots, config.identity.as_ref()));
        let mut connector = HttpConnector::new();
        connector.enforce_http(false);
        connector.set_nodelay(true);
        connector.set_connect_timeout(Some(CONNECT_DEADLINE));
        connector.set_keepalive(Some(KEEP_ALIVE));
        let connector = HttpsConnectorBuilder::new()
            .with_tls_config(tls.map_err(Error::Configuration)?)
            .https_only()
            .enable_all_versions()
            .wrap_connector(connector);
        let pool = Mutex::new(Arc::new(Pool::new(
            connector.clone(),
            current_certificate(config.identity.as_ref()),
            Executor::default(),
        )));
        Ok(Self { connector, identity: config.identity, pool, servers, token_file: config.token_file })
    }

    /// Replaces the list of servers. In-flight requests keep the old one.
    pub fn set_servers(&self, servers: &[String]) -> Result<(), Error> {
        self.servers.replace(Servers::parse(servers)?);
        Ok(())
    }

    /// Fails over from the servers at these addresses without waiting for a keep-alive timeout, if another server remains. That
    /// closes all connections, so in-flight requests and watches fail with a transport error.
    pub fn disconnect_from(&self, addresses: &BTreeSet<IpAddr>) {
        if self.servers.skip(|host| host.parse().is_ok_and(|address| addresses.contains(&address))) {
            let fresh = Pool::new(self.connector.clone(), current_certificate(self.identity.as_ref()), Executor::default());
            std::mem::replace(&mut *self.pool.lock(), Arc::new(fresh)).executor.0.cancel();
        }
    }

    /// Returns a replacement for the pool `used`, or `None` if it is current and the client certificate is unchanged.
    fn renewed(&self, used: &Arc<Pool>) -> Option<Arc<Pool>> {
        let mut pool = self.pool.lock();
        if Arc::ptr_eq(&pool, used) {
            let certificate = current_certificate(self.identity.as_ref());
            let chain = |certificate: &Option<Arc<CertifiedKey>>| certificate.as_ref().map(|own| own.cert.clone());
            if chain(&certificate) == chain(&used.certificate) {
                return None;
            }
            *pool = Arc::new(Pool::new(self.connector.clone(), certificate, used.executor.clone()));
        }
        Some(Arc::clone(&pool))
    }

    async fn ask(&self, pool: &Pool, head: &Parts, body: &Bytes) -> Result<Response<Incoming>, Error> {
        let send = |attempt: Request<Bytes>| {
            // An earlier attempt may have failed because the pool was closed.
            let current = pool.executor.0.is_cancelled().then(|| Arc::clone(&self.pool.lock()));
            let response = current.as_deref().unwrap_or(pool).client.request(attempt.map(Full::new));
            async move {
                // After a connect error, the server cannot have received the request.
                response.await.map_err(|error| Unanswered { was_sent: !error.is_connect(), message: describe(&error) })
            }
        };
        self.servers.ask(head, body, send).await
    }

    async fn authorization(&self) -> Result<Option<HeaderValue>, Error> {
        let Some(path) = &self.token_file else { return Ok(None) };
        let wrong = |error: &dyn std::fmt::Display| Error::Configuration(format!("token file {}: {error}", path.display()));
        let token = tokio::fs::read_to_string(path).await.map_err(|error| wrong(&error))?;
        let mut value = HeaderValue::from_str(&format!("Bearer {}", token.trim())).map_err(|error| wrong(&error))?;
        value.set_sensitive(true);
        Ok(Some(value))
    }
}

/// Builds a static client identity from a PEM certificate chain and private key.
pub fn identity(certificate: &str, key: &str) -> Result<Arc<dyn ResolvesClientCert>, Error> {
    let wrong = |what: &str, error: &dyn std::fmt::Display| Error::Configuration(format!("{what}: {error}"));
    let chain = CertificateDer::pem_slice_iter(certificate.as_bytes()).collect::<Result<Vec<_>, _>>();
    let chain = chain.map_err(|error| wrong("client certificate", &error))?;
    let key = PrivateKeyDer::from_pem_slice(key.as_bytes()).map_err(|error| wrong("client key", &error))?;
    let key = CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider());
    Ok(Arc::new(SingleCertAndKey::from(key.map_err(|error| wrong("client certificate", &error))?)))
}

pub(crate) fn root_store(ca_pem: &str) -> Result<RootCertStore, String> {
    let invalid = |error: &dyn std::fmt::Display| format!("certificate authority: {error}");
    let mut roots = RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(ca_pem.as_bytes()) {
        roots.add(certificate.map_err(|error| invalid(&error))?).map_err(|error| invalid(&error))?;
    }
    Ok(roots)
}

pub(crate) fn tls_config(roots: RootCertStore, identity: Option<&Arc<dyn ResolvesClientCert>>) -> Result<ClientConfig, String> {
    let builder = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()))
        .with_safe_default_protocol_versions()
        .map_err(|error| format!("TLS versions: {error}"))?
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
        let pool = Arc::clone(&self.pool.lock());
        let mut response = self.ask(&pool, &head, &body).await?;
        // A connection keeps the certificate from its handshake, which may have expired since.
        if response.status() == StatusCode::UNAUTHORIZED
            && let Some(renewed) = self.renewed(&pool)
        {
            response = self.ask(&renewed, &head, &body).await?;
        }
        Ok(response.map(|body| body.map_err(Into::into).boxed_unsync()))
    }
}

/// Formats the whole error chain: the outermost error reports only that the connection failed.
fn describe(error: &dyn std::error::Error) -> String {
    std::iter::successors(Some(error), |error| (*error).source()).map(ToString::to_string).collect::<Vec<_>>().join(": ")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::convert::Infallible;

    use http_body_util::Empty;
    use hyper::{server::conn::http1, service::service_fn};
    use hyper_util::rt::TokioIo;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};
    use rustls::{SignatureScheme, server::WebPkiClientVerifier};
    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    type Certificate = Arc<Mutex<Arc<CertifiedKey>>>;

    /// A client certificate that the test can replace.
    #[derive(Debug)]
    struct Own(Certificate);

    impl ResolvesClientCert for Own {
        fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
            Some(Arc::clone(&self.0.lock()))
        }

        fn has_certs(&self) -> bool {
            true
        }
    }

    fn signed(issuer: &Issuer<'_, KeyPair>) -> Arc<CertifiedKey> {
        let key = KeyPair::generate().unwrap();
        let certificate = CertificateParams::new(vec!["127.0.0.1".to_owned()]).unwrap().signed_by(&key, issuer).unwrap();
        let key = PrivateKeyDer::try_from(key.serialize_der()).unwrap();
        let provider = rustls::crypto::ring::default_provider();
        Arc::new(CertifiedKey::from_der(vec![certificate.der().clone()], key, &provider).unwrap())
    }

    /// Responds with 200 to clients that presented the current `good` certificate, and with 401 to others.
    async fn serve(listener: TcpListener, tls: TlsAcceptor, good: Certificate) {
        while let Ok((stream, _)) = listener.accept().await {
            let stream = tls.accept(stream).await.unwrap();
            let seen = stream.get_ref().1.peer_certificates().unwrap().to_vec();
            let good = Arc::clone(&good);
            let answer = service_fn(move |_: Request<Incoming>| {
                let status = if good.lock().cert == seen { StatusCode::OK } else { StatusCode::UNAUTHORIZED };
                let response = Response::builder().status(status).body(Empty::<Bytes>::new()).unwrap();
                async move { Ok::<_, Infallible>(response) }
            });
            tokio::spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), answer));
        }
    }

    #[tokio::test]
    async fn reconnects_with_renewed_certificate_after_401() {
        let mut authority = CertificateParams::new(vec![]).unwrap();
        authority.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate().unwrap();
        let authority_certificate = authority.self_signed(&key).unwrap();
        let issuer = Issuer::new(authority, key);
        let (first, second, server) = (signed(&issuer), signed(&issuer), signed(&issuer));

        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        roots.add(authority_certificate.der().clone()).unwrap();
        let clients = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider)).build().unwrap();
        let tls = rustls::ServerConfig::builder_with_provider(provider).with_safe_default_protocol_versions().unwrap();
        let tls = tls.with_client_cert_verifier(clients).with_cert_resolver(Arc::new(SingleCertAndKey::from(server)));
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let (good, own) = (Arc::new(Mutex::new(Arc::clone(&first))), Arc::new(Mutex::new(first)));
        tokio::spawn(serve(listener, TlsAcceptor::from(Arc::new(tls)), Arc::clone(&good)));

        let transport = HttpsTransport::new(HttpsConfig {
            servers: vec![format!("https://{address}")],
            authority_pem: authority_certificate.pem(),
            identity: Some(Arc::new(Own(Arc::clone(&own)))),
            token_file: None,
        });
        let transport = transport.unwrap();
        let ask = async || {
            let response = transport.send(Request::post("/").body(Bytes::new()).unwrap());
            tokio::time::timeout(Duration::from_secs(60), response).await.unwrap().unwrap().status()
        };
        assert_eq!(ask().await, StatusCode::OK);
        *good.lock() = Arc::clone(&second);
        assert_eq!(ask().await, StatusCode::UNAUTHORIZED, "the client still has only the old certificate");
        *own.lock() = second;
        assert_eq!(ask().await, StatusCode::OK);
    }
}
