//! Outbound requests to extension servers: webhooks and aggregated API servers.
//!
//! The destination is a `clientConfig`: a URL, or a Service that is resolved from the cache. Error
//! messages match kube-apiserver's client. Reaching a Service needs no service proxy or cluster
//! DNS, because the API server connects directly to one of the Service's endpoints.

pub mod connections;
mod credentials;
mod endpoints;
mod error;
pub mod kubeconfig;
pub mod loopback;
mod proxy;
mod reload;
mod resolve;
pub mod tls;
pub mod ttl_cache;

use std::{sync::Arc, time::Duration};

use anyhow::{Context, anyhow, bail};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, Limited};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use kontiki_api::{
    decode::{go_syntax_error, not_an_object},
    status::Status,
};
use rustls::{
    ClientConfig,
    client::ResolvesClientCert,
    pki_types::{CertificateDer, PrivateKeyDer, ServerName, pem::PemObject},
    sign::{CertifiedKey, SingleCertAndKey},
};
use serde_json::Value;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tokio_util::either::Either;

pub use self::{
    connections::Connections,
    credentials::{Credential, Credentials},
    error::{ConfigError, LoadError},
    resolve::{endpoint_slices, resolve_addresses},
};
use crate::{storage::Storage, tcp::set_socket_options};

/// Timeout for establishing a connection.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum response body size.
pub const RESPONSE_BYTES_MAX: usize = 6 << 20;

/// A client certificate and private key, as PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The certificate chain.
    pub certificate: Vec<u8>,
    pub key: Vec<u8>,
}

impl Identity {
    /// Builds a resolver that presents this certificate in every handshake.
    pub fn resolver(&self) -> Result<Arc<dyn ResolvesClientCert>, ConfigError> {
        let invalid_pem = |error| ConfigError::Pem(Arc::new(error));
        let chain =
            CertificateDer::pem_slice_iter(&self.certificate).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(invalid_pem)?;
        let key = PrivateKeyDer::from_pem_slice(&self.key).map_err(invalid_pem)?;
        let key = CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider());
        Ok(Arc::new(SingleCertAndKey::from(key.map_err(ConfigError::Tls)?)))
    }
}

/// The destination and TLS settings of an outbound request.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// The host for the `Host` header and, by default, for certificate verification.
    pub host: String,
    /// If non-empty, replaces `host` in certificate verification.
    pub server_name: String,
    /// The port of the Service or URL, which may differ from the endpoint's port.
    pub port: u16,
    /// The request path, starting with a slash.
    pub path: String,
    /// Namespace and name, if the target is a Service.
    pub service: Option<(String, String)>,
    /// The CA bundle, as PEM.
    pub ca_bundle: Vec<u8>,
    /// Whether to skip server certificate verification.
    pub insecure: bool,
    /// The proxy URL. If empty, `HTTPS_PROXY` and `NO_PROXY` apply.
    pub proxy: String,
}

impl Target {
    /// Parses the `clientConfig` of a webhook.
    pub fn from_client_config(config: &Value) -> Result<Self, ConfigError> {
        let bundle = config["caBundle"].as_str().unwrap_or_default();
        let ca_bundle =
            BASE64_STANDARD.decode(bundle).map_err(|_| ConfigError::CaBundleNotBase64)?;
        if let Some(text) = config["url"].as_str() {
            let url = url::Url::parse(text).map_err(ConfigError::UnparsableUrl)?;
            let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
            let port = url.port_or_known_default().unwrap_or(443);
            let path = format!("{}{query}", url.path());
            return Ok(Self {
                host,
                port,
                path,
                service: None,
                ca_bundle,
                insecure: false,
                proxy: String::new(),
                server_name: String::new(),
            });
        }
        let service = &config["service"];
        let field = |name: &str| service[name].as_str().unwrap_or_default().to_owned();
        let namespace = field("namespace");
        let name = field("name");
        let path = match field("path") {
            path if path.is_empty() => "/".to_owned(),
            path if path.starts_with('/') => path,
            path => format!("/{path}"),
        };
        Ok(Self {
            host: format!("{name}.{namespace}.svc"),
            port: service["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(443),
            path,
            service: Some((namespace, name)),
            ca_bundle,
            insecure: false,
            proxy: String::new(),
            server_name: String::new(),
        })
    }

    /// Returns the target of an APIService that is backed by a Service; `None` for a locally served
    /// APIService.
    #[must_use]
    pub fn from_api_service(object: &Value) -> Option<Result<Self, ConfigError>> {
        let spec = &object["spec"];
        if !spec["service"].is_object() {
            return None;
        }
        let config =
            serde_json::json!({ "service": spec["service"], "caBundle": spec["caBundle"] });
        let insecure = spec["insecureSkipTLSVerify"] == true;
        Some(Self::from_client_config(&config).map(|target| Self { insecure, ..target }))
    }

    /// How the server's certificate is verified. Without a CA bundle, the system roots are used.
    #[must_use]
    pub fn trust(&self) -> tls::Trust<'_> {
        match &self.ca_bundle {
            _ if self.insecure => tls::Trust::Insecure,
            empty if empty.is_empty() => tls::Trust::SystemRoots,
            bundle => tls::Trust::CaBundle(bundle),
        }
    }

    /// Appends the webhook `timeout` parameter to the path, rounded up to whole seconds.
    #[must_use]
    pub fn path_with_timeout(&self, timeout: Duration) -> String {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        let seconds = timeout.as_secs() + u64::from(timeout.subsec_nanos() > 0);
        format!("{}{separator}timeout={seconds}s", self.path)
    }

    /// `HOST:PORT`, with brackets around an IPv6 address.
    #[must_use]
    pub fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    pub(crate) fn host_header(&self) -> anyhow::Result<HeaderValue> {
        HeaderValue::try_from(self.authority()).map_err(|_| anyhow!("invalid host"))
    }

    /// The full URL, for error messages.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("https://{}{path}", self.authority())
    }
}

/// Sends a request to one address of a target over a new, unpooled connection.
async fn send(
    address: &str,
    target: &Target,
    config: Arc<ClientConfig>,
    mut request: Request<Full<Bytes>>,
) -> anyhow::Result<Response<Incoming>> {
    request.headers_mut().insert(header::HOST, target.host_header()?);
    let mut sender = Box::pin(connect(address, target, Some(config))).await?;
    sender.send_request(request).await.map_err(|error| transport_error(&error))
}

/// Connects to a target, in plaintext if `config` is `None`.
async fn connect<B>(
    address: &str,
    target: &Target,
    config: Option<Arc<ClientConfig>>,
) -> anyhow::Result<http1::SendRequest<B>>
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let Some(config) = config else {
        return http1_handshake(
            with_connect_timeout(address, proxy::connect_plain(address, target)).await?,
        )
        .await;
    };
    let name = if target.server_name.is_empty() { &target.host } else { &target.server_name };
    let name = ServerName::try_from(name.clone()).map_err(anyhow::Error::msg)?;
    let handshake = async {
        let stream = match proxy::for_target(target) {
            Some(proxy) => proxy::connect(&proxy, target, &config).await?,
            None => Either::Left(dial(address).await?),
        };
        TlsConnector::from(config)
            .connect(name, stream)
            .await
            .map_err(|error| tls::handshake_error(&error))
    };
    http1_handshake(with_connect_timeout(address, handshake).await?).await
}

async fn dial(address: &str) -> anyhow::Result<TcpStream> {
    let stream = TcpStream::connect(address).await;
    let stream = stream
        .map_err(|error| anyhow!("dial tcp {address}: connect: {}", socket_error_text(&error)))?;
    set_socket_options(&stream);
    Ok(stream)
}

/// Whether an address is unreachable or times out. A refused connection does not count, because its
/// host is up.
pub async fn is_unreachable(address: &str) -> bool {
    use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    match tokio::time::timeout(CONNECT_TIMEOUT, TcpStream::connect(address)).await {
        Ok(connected) => connected.is_err_and(|error| {
            matches!(error.kind(), HostUnreachable | NetworkUnreachable | TimedOut)
        }),
        Err(_) => true,
    }
}

async fn with_connect_timeout<T>(
    address: &str,
    connect: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect).await;
    connected.unwrap_or_else(|_| Err(anyhow!("dial tcp {address}: i/o timeout")))
}

async fn http1_handshake<S, B>(stream: S) -> anyhow::Result<http1::SendRequest<B>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let (sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(anyhow::Error::msg)?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// Converts an HTTP error, without its sources. A connection that closes before the response is
/// reported as `EOF`, as in Go.
pub(crate) fn transport_error(error: &hyper::Error) -> anyhow::Error {
    let cause =
        std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<std::io::Error>());
    let is_eof = cause.is_some_and(|cause| cause.kind() == std::io::ErrorKind::UnexpectedEof);
    if is_eof || error.is_incomplete_message() { anyhow!("EOF") } else { anyhow!("{error}") }
}

/// A fully buffered response.
pub struct BufferedResponse {
    pub code: StatusCode,
    pub headers: HeaderMap,
    /// At most [`RESPONSE_BYTES_MAX`] bytes.
    pub body: Bytes,
}

/// Sends a request over a new connection and reads the whole response within `timeout`.
pub async fn exchange(
    address: &str,
    target: &Target,
    config: Arc<ClientConfig>,
    request: Request<Full<Bytes>>,
    timeout: Duration,
) -> anyhow::Result<BufferedResponse> {
    let round_trip = async {
        let (head, body) = send(address, target, config, request).await?.into_parts();
        let body =
            Limited::new(body, RESPONSE_BYTES_MAX).collect().await.map_err(anyhow::Error::msg)?;
        Ok(BufferedResponse { code: head.status, headers: head.headers, body: body.to_bytes() })
    };
    let result = tokio::time::timeout(timeout, round_trip).await;
    result.unwrap_or_else(|_| Err(anyhow!("context deadline exceeded")))
}

/// Posts JSON and parses the JSON response within `timeout`. Transport errors include the method
/// and URL, as in Go's client.
pub async fn post_json(
    storage: &Storage,
    target: &Target,
    credential: Option<&Credential>,
    path: &str,
    body: &Value,
    timeout: Duration,
) -> anyhow::Result<Value> {
    if loopback::is_loopback_target(target) {
        return parse_response(storage.loopback.post(path, body, timeout).await?);
    }
    let url = target.url(path);
    let mut request = Request::builder()
        .method(Method::POST)
        .uri(path)
        .header(header::CONTENT_TYPE, "application/json")
        .header(header::ACCEPT, "application/json, */*")
        .header(header::USER_AGENT, "kube-apiserver-admission")
        .header(header::HOST, target.host_header()?)
        .body(Full::new(Bytes::from(body.to_string())))
        .map_err(anyhow::Error::msg)?;
    if let Some(authorization) = credential.and_then(|credential| credential.authorization.clone())
    {
        request.headers_mut().insert(header::AUTHORIZATION, authorization);
    }
    let identity = credential.and_then(|credential| credential.identity.as_ref());
    let deadline = tokio::time::Instant::now() + timeout;
    let tls_config =
        || tls::config(target.trust(), identity.map(Identity::resolver).transpose()?).map(Some);
    let result = async {
        let addresses = resolve_addresses(storage, target).await?;
        storage.connections.send(addresses, target, identity, tls_config, request, deadline).await
    };
    let result = tokio::time::timeout_at(deadline, result).await;
    let result = result.unwrap_or_else(|_| Err(anyhow!("context deadline exceeded")));
    parse_response(result.with_context(|| format!("Post {url:?}"))?)
}

/// Parses the JSON object in a response.
///
/// # Errors
/// The status is an error, or the body is empty or malformed. Messages match kube-apiserver's
/// client.
pub fn parse_response(response: BufferedResponse) -> anyhow::Result<Value> {
    let BufferedResponse { code, headers, body } = response;
    if !code.is_success() {
        bail!(error_message(code.as_u16(), &String::from_utf8_lossy(&body)));
    }
    if body.is_empty() {
        let type_ = headers
            .get(header::CONTENT_TYPE)
            .and_then(|type_| type_.to_str().ok())
            .unwrap_or("application/json");
        bail!("0-length response with status code: {} and content type: {type_}", code.as_u16());
    }
    parse_body(&body).context("couldn't get version/kind; json parse error")
}

/// Parses a response body. Non-JSON text is treated as a string, because Kubernetes would parse it
/// as a YAML scalar.
fn parse_body(body: &[u8]) -> anyhow::Result<Value> {
    let value = match serde_json::from_slice(body) {
        Err(error) if body.trim_ascii_start().starts_with(b"{") => {
            bail!(go_syntax_error(&error, body));
        }
        Err(_) => Value::from(""),
        Ok(value) => value,
    };
    if matches!(value, Value::Object(_) | Value::Null) {
        Ok(value)
    } else {
        Err(anyhow!(not_an_object(&value)))
    }
}

/// Returns the message from an error response's Status body, falling back to a generic message for
/// the status code.
fn error_message(code: u16, body: &str) -> String {
    let parsed: Status = serde_json::from_str(body).unwrap_or_default();
    if parsed.kind == "Status" && parsed.status != "Success" && !parsed.message.is_empty() {
        return parsed.message;
    }
    match code {
        400 => format!("the server rejected our request for an unknown reason: {}", body.trim()),
        401 => "the server has asked for the client to provide credentials".to_owned(),
        403 => "unknown".to_owned(),
        404 => "the server could not find the requested resource".to_owned(),
        405 => "the server does not allow this method on the requested resource".to_owned(),
        409 => "the server reported a conflict".to_owned(),
        422 => "the server rejected our request due to an error in our request".to_owned(),
        429 => "the server has received too many requests and has asked us to try again later"
            .to_owned(),
        503 => "the server is currently unable to handle the request".to_owned(),
        504 => "the server was unable to return a response in the time allotted, but may still be \
                processing the request"
            .to_owned(),
        code if code >= 500 => format!(
            "an error on the server ({:?}) has prevented the request from succeeding",
            body.trim()
        ),
        _ => format!(
            "the server responded with the status code {code} but did not return more information"
        ),
    }
}

/// Formats a socket error as Go does.
pub(crate) fn socket_error_text(error: &std::io::Error) -> String {
    match error.kind() {
        std::io::ErrorKind::ConnectionRefused => "connection refused".to_owned(),
        std::io::ErrorKind::HostUnreachable => "no route to host".to_owned(),
        std::io::ErrorKind::NetworkUnreachable => "network is unreachable".to_owned(),
        _ => error.to_string(),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use serde_json::json;

    #[test]
    fn client_configs_are_services_or_urls() {
        let target = Target::from_client_config(
            &json!({"service": {"namespace": "n", "name": "s", "path": "x", "port": 8443}}),
        )
        .unwrap();
        assert_eq!(target.url(&target.path), "https://s.n.svc:8443/x");
        let target =
            Target::from_client_config(&json!({"url": "https://h.example/p?q=1"})).unwrap();
        assert_eq!(
            (target.host.as_str(), target.port, target.path.as_str()),
            ("h.example", 443, "/p?q=1")
        );
        assert!(Target::from_client_config(&json!({"url": "x"})).is_err());
    }

    #[test]
    fn system_roots_are_used_without_ca_bundle() {
        let target = |config: Value| Target::from_client_config(&config).unwrap();
        assert!(matches!(
            target(json!({"url": "https://h.example"})).trust(),
            tls::Trust::SystemRoots
        ));
        assert!(matches!(
            target(json!({"url": "https://h.example", "caBundle": "eA=="})).trust(),
            tls::Trust::CaBundle(b"x")
        ));
    }

    #[test]
    fn bad_responses_produce_kubernetes_error_messages() {
        assert_eq!(parse_body(b"{\"a\": 1}").unwrap(), json!({"a": 1}));
        assert_eq!(parse_body(b"{").unwrap_err().to_string(), "unexpected end of JSON input");
        let text_error = parse_body(b"<html>").unwrap_err().to_string();
        assert!(
            text_error.starts_with(
                "json: cannot unmarshal string into Go value of type struct { APIVersion string"
            ),
            "{text_error}"
        );
        assert_eq!(
            error_message(400, r#"{"kind": "Status", "status": "Failure", "message": "not you"}"#),
            "not you"
        );
        assert_eq!(
            error_message(404, "not here"),
            "the server could not find the requested resource"
        );
        assert_eq!(
            error_message(422, ""),
            "the server rejected our request due to an error in our request"
        );
    }
}
