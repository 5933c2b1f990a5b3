//! HTTP requests of probes and lifecycle hooks.
//!
//! Only redirects to the same host are followed, because another host's response does not reflect
//! the container's health.
//!
//! <https://kubernetes.io/docs/tasks/configure-pod-container/configure-liveness-readiness-startup-probes/#http-probes>

use std::sync::Arc;

use bytes::Bytes;
use http_body_util::{BodyExt, Empty, Limited};
use hyper::{Request, client::conn::http1, header::LOCATION};
use hyper_util::rt::TokioIo;
use k8s_openapi::api::core::v1::HTTPHeader;
use rustls::{
    DigitallySignedStruct, InvalidMessage, SignatureScheme,
    client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
    pki_types::{CertificateDer, ServerName, UnixTime},
};
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;
use url::Url;

/// Size limit of a response body.
const BODY_BYTES_MAX: usize = 10 * 1024;
const REDIRECTS_MAX: usize = 10;

/// A failed GET. The text matches that of Kubernetes' client.
#[derive(Debug, thiserror::Error)]
#[error("Get \"{url}\": {cause}")]
pub struct GetError {
    url: String,
    pub cause: RequestError,
}

/// Why a request got no final response.
#[derive(Debug, thiserror::Error)]
pub enum RequestError {
    #[error(transparent)]
    InvalidUrl(#[from] url::ParseError),
    #[error(transparent)]
    InvalidRequest(#[from] http::Error),
    #[error(transparent)]
    InvalidServerName(#[from] rustls::pki_types::InvalidDnsNameError),
    #[error(transparent)]
    Dial(#[from] DialError),
    #[error("http: server gave HTTP response to HTTPS client")]
    ServerLacksTls,
    #[error(transparent)]
    TlsHandshake(std::io::Error),
    #[error(transparent)]
    Http(#[from] hyper::Error),
    #[error("stopped after {REDIRECTS_MAX} redirects")]
    TooManyRedirects,
}

/// A failed TCP connection, in the wording of Go's dialer.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    #[error("dial tcp {address}: connect: connection refused")]
    Refused { address: String },
    #[error("dial tcp {address}: {error}")]
    Other { address: String, error: std::io::Error },
}

impl DialError {
    pub fn new(address: String, error: std::io::Error) -> Self {
        match error.kind() {
            std::io::ErrorKind::ConnectionRefused => Self::Refused { address },
            _ => Self::Other { address, error },
        }
    }
}

pub struct Response {
    pub status: u16,
    /// Empty if it could not be read or exceeds `BODY_BYTES_MAX`.
    pub body: Bytes,
    location: Option<String>,
}

/// Sends a GET and follows redirects.
pub async fn get(url: &str, headers: &[HTTPHeader]) -> Result<Response, GetError> {
    let mut url =
        Url::parse(url).map_err(|error| GetError { url: url.to_owned(), cause: error.into() })?;
    for _ in 0..=REDIRECTS_MAX {
        let response = get_once(&url, headers)
            .await
            .map_err(|cause| GetError { url: url.to_string(), cause })?;
        match redirect_target(&url, &response) {
            Some(target) => url = target,
            None => return Ok(response),
        }
    }
    Err(GetError { url: url.into(), cause: RequestError::TooManyRedirects })
}

/// The redirect target, if it is on the same host.
fn redirect_target(url: &Url, response: &Response) -> Option<Url> {
    let is_redirect = matches!(response.status, 301 | 302 | 303 | 307 | 308);
    let next = url.join(response.location.as_deref().filter(|_| is_redirect)?).ok()?;
    (next.host_str() == url.host_str()).then_some(next)
}

async fn get_once(url: &Url, headers: &[HTTPHeader]) -> Result<Response, RequestError> {
    let host = url.host_str().unwrap_or_default();
    let port = url.port_or_known_default().unwrap_or(80);
    let address = host.trim_matches(['[', ']']);
    let stream = TcpStream::connect((address, port))
        .await
        .map_err(|error| DialError::new(format!("{host}:{port}"), error))?;
    let path = url
        .query()
        .map_or_else(|| url.path().to_owned(), |query| format!("{}?{query}", url.path()));
    let mut request = Request::get(path).header("connection", "close");
    let is_overridden =
        |name: &str| headers.iter().any(|header| header.name.eq_ignore_ascii_case(name));
    let default_headers = [
        ("host", format!("{host}:{port}")),
        ("user-agent", "kube-probe/1.36".into()),
        ("accept", "*/*".into()),
    ];
    for (name, value) in default_headers.into_iter().filter(|(name, _)| !is_overridden(name)) {
        request = request.header(name, value);
    }
    for header in headers {
        request = request.header(&header.name, &header.value);
    }
    let request = request.body(Empty::<Bytes>::new())?;
    if url.scheme() != "https" {
        return send(stream, request).await;
    }
    let name = ServerName::try_from(address.to_owned())?;
    let stream = connector().connect(name, stream).await.map_err(|error| {
        let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
        let is_http = matches!(
            cause,
            Some(rustls::Error::InvalidMessage(InvalidMessage::InvalidContentType))
        );
        if is_http { RequestError::ServerLacksTls } else { RequestError::TlsHandshake(error) }
    })?;
    send(stream, request).await
}

async fn send<S>(stream: S, request: Request<Empty<Bytes>>) -> Result<Response, RequestError>
where
    S: tokio::io::AsyncRead + tokio::io::AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
    let connection = tokio::spawn(connection);
    let response = sender.send_request(request).await?;
    let status = response.status().as_u16();
    let location =
        response.headers().get(LOCATION).and_then(|value| value.to_str().ok()).map(str::to_owned);
    // The body does not affect the result, but some servers log an error if it is not read.
    let body = Limited::new(response.into_body(), BODY_BYTES_MAX)
        .collect()
        .await
        .map(|body| body.to_bytes())
        .unwrap_or_default();
    connection.abort();
    Ok(Response { status, body, location })
}

fn connector() -> TlsConnector {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()
        .map(|builder| {
            let verifier = Arc::new(AnyCertificate);
            builder.dangerous().with_custom_certificate_verifier(verifier).with_no_client_auth()
        });
    // The provider supports the default versions, so the fallback is never used.
    let config = config.unwrap_or_else(|_| {
        rustls::ClientConfig::builder()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth()
    });
    TlsConnector::from(Arc::new(config))
}

/// Kubernetes' HTTPS probes skip the verification of certificates.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        rustls::crypto::ring::default_provider()
            .signature_verification_algorithms
            .supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_same_host_redirects_are_followed() {
        let url = Url::parse("http://10.0.0.1:8080/redirect?loc=x").unwrap();
        let redirect = |status, location: &str| {
            let response =
                Response { status, body: Bytes::new(), location: Some(location.to_owned()) };
            redirect_target(&url, &response).map(String::from)
        };
        assert_eq!(redirect(302, "/healthz").as_deref(), Some("http://10.0.0.1:8080/healthz"));
        assert_eq!(redirect(302, "http://10.0.0.1:81/").as_deref(), Some("http://10.0.0.1:81/"));
        assert_eq!(
            (
                redirect(302, "http://0.0.0.0/"),
                redirect(200, "/healthz"),
                redirect(304, "/healthz")
            ),
            (None, None, None)
        );
    }
}
