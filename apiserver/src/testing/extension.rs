//! A test server for webhooks and aggregated APIs: TLS on loopback, with its own CA.
#![allow(clippy::unwrap_used)]

use std::{convert::Infallible, sync::Arc};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Request, Response};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, service::service_fn};
use hyper_util::{
    rt::{TokioExecutor, TokioIo},
    server::conn::auto,
};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject},
    server::WebPkiClientVerifier,
};
use tokio::net::TcpListener;
use tokio_rustls::TlsAcceptor;

use crate::{
    auth::certificate,
    outbound::{Identity, kubeconfig::Server},
};

/// A self-signed test CA.
pub struct TestCa {
    /// The CA certificate, as PEM.
    pub certificate: String,
    issuer: Issuer<'static, KeyPair>,
}

impl TestCa {
    pub fn new() -> Self {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::new(Vec::new()).unwrap();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let certificate = parameters.self_signed(&key).unwrap().pem();
        Self { certificate, issuer: Issuer::new(parameters, key) }
    }

    /// Issues a certificate with `names` as its subject alternative names.
    pub fn sign(&self, common_name: &str, names: &[&str]) -> Identity {
        let key = KeyPair::generate().unwrap();
        let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
        let mut parameters = CertificateParams::new(names).unwrap();
        parameters.distinguished_name.push(DnType::CommonName, common_name);
        let certificate = parameters.signed_by(&key, &self.issuer).unwrap();
        Identity {
            certificate: certificate.pem().into_bytes(),
            key: key.serialize_pem().into_bytes(),
        }
    }

    /// Returns the CA certificate as a `caBundle`.
    pub fn bundle(&self) -> String {
        BASE64_STANDARD.encode(&self.certificate)
    }
}

/// A running server. It stops with the test's runtime.
pub struct Extension {
    /// Listening port on loopback.
    pub port: u16,
    /// The CA that signed the serving certificate.
    pub ca: TestCa,
}

/// Builds a TLS acceptor. If `client_ca` is set, it requires client certificates from that CA.
pub fn acceptor(identity: &Identity, client_ca: Option<&TestCa>) -> TlsAcceptor {
    let chain = CertificateDer::pem_slice_iter(&identity.certificate)
        .collect::<Result<Vec<_>, _>>()
        .unwrap();
    let key = PrivateKeyDer::from_pem_slice(&identity.key).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_safe_default_protocol_versions()
        .unwrap();
    let builder = match client_ca {
        None => builder.with_no_client_auth(),
        Some(client_ca) => {
            let mut roots = RootCertStore::empty();
            roots
                .add(CertificateDer::from_pem_slice(client_ca.certificate.as_bytes()).unwrap())
                .unwrap();
            let verifier = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), provider)
                .build()
                .unwrap();
            builder.with_client_cert_verifier(verifier)
        }
    };
    TlsAcceptor::from(Arc::new(builder.with_single_cert(chain, key).unwrap()))
}

/// Request header that passes the client certificate's common name to the handler.
pub const CLIENT_NAME_HEADER: &str = "test-client";

impl Extension {
    /// Starts a server with a certificate for `names`. If `client_ca` is set, it requires client
    /// certificates from that CA.
    pub async fn start<H, F>(names: &[&str], client_ca: Option<&TestCa>, handler: H) -> Self
    where
        H: Fn(Request<Bytes>) -> F + Clone + Send + Sync + 'static,
        F: Future<Output = Response<Full<Bytes>>> + Send + 'static,
    {
        let ca = TestCa::new();
        let acceptor = acceptor(&ca.sign("extension", names), client_ca);
        let listener = TcpListener::bind("localhost:0").await.unwrap();
        let port = listener.local_addr().unwrap().port();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let acceptor = acceptor.clone();
                let handler = handler.clone();
                tokio::spawn(async move {
                    // Some tests expect the handshake to fail.
                    let Ok(stream) = acceptor.accept(stream).await else { return };
                    let client_user = stream
                        .get_ref()
                        .1
                        .peer_certificates()
                        .and_then(|chain| certificate::user(chain.first()?));
                    let service = service_fn(move |request: Request<Incoming>| {
                        let handler = handler.clone();
                        let client_user = client_user.clone();
                        async move {
                            let (mut head, body) = request.into_parts();
                            if let Some(user) = client_user {
                                head.headers.insert(CLIENT_NAME_HEADER, user.name.parse().unwrap());
                            }
                            let body = body.collect().await.unwrap().to_bytes();
                            Ok::<_, Infallible>(handler(Request::from_parts(head, body)).await)
                        }
                    });
                    let _ = auto::Builder::new(TokioExecutor::new())
                        .serve_connection(TokioIo::new(stream), service)
                        .await;
                });
            }
        });
        Self { port, ca }
    }

    /// Returns a `clientConfig` for `path` on this server.
    pub fn client_config(&self, path: &str) -> serde_json::Value {
        serde_json::json!({
            "url": format!("https://localhost:{}{path}", self.port),
            "caBundle": self.ca.bundle(),
        })
    }
}

impl Extension {
    /// Returns a parsed kubeconfig for `path` on this server.
    pub fn kubeconfig_server(&self, path: &str) -> Server {
        let config = self.client_config(path);
        let cluster = serde_json::json!({
            "server": config["url"],
            "certificate-authority-data": config["caBundle"],
        });
        let kubeconfig = serde_json::json!({ "clusters": [{ "cluster": cluster }] }).to_string();
        Server::parse(kubeconfig.as_bytes(), |_| Ok(Vec::new())).unwrap()
    }
}

/// Builds a JSON response.
pub fn json(code: u16, value: &serde_json::Value) -> Response<Full<Bytes>> {
    let response = Response::builder().status(code).header("content-type", "application/json");
    response.body(Full::new(Bytes::from(value.to_string()))).unwrap()
}
