//! Outbound requests to the servers that extend this one: webhooks and aggregated API servers.
//!
//! In: a `clientConfig` (a URL, or a Service that is resolved from the cache) and a request. Out: the response, or an error
//! worded as in kube-apiserver's client. Reaching a Service needs no service proxy or cluster DNS: the server picks one of its
//! endpoints directly.

pub mod connections;
mod credentials;
mod endpoints;
pub mod kubeconfig;
pub mod loopback;
mod proxy;
mod reload;
mod resolve;
pub mod tls;
pub mod ttl_cache;

use std::{sync::Arc, time::Duration};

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
    resolve::{addresses, slices},
};
use crate::{storage::Storage, tcp::prepare};

/// How long a connection may take to come about.
const CONNECT_DEADLINE: Duration = Duration::from_secs(5);
/// Largest answer that is read.
pub const ANSWER_BYTES_MAX: usize = 6 << 20;

/// Certificate and key that this server shows, as PEM.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Identity {
    /// Chain.
    pub certificate: Vec<u8>,
    /// Key.
    pub key: Vec<u8>,
}

impl Identity {
    /// Shows them at each handshake, as they are here.
    ///
    /// # Errors
    /// What is no PEM, or does not fit together.
    pub fn resolver(&self) -> Result<Arc<dyn ResolvesClientCert>, String> {
        let chain = CertificateDer::pem_slice_iter(&self.certificate).collect::<Result<Vec<_>, _>>();
        let chain = chain.map_err(|error| format!("{error:?}"))?;
        let key = PrivateKeyDer::from_pem_slice(&self.key).map_err(|error| format!("{error:?}"))?;
        let key = CertifiedKey::from_der(chain, key, &rustls::crypto::ring::default_provider());
        Ok(Arc::new(SingleCertAndKey::from(key.map_err(|error| error.to_string())?)))
    }
}

/// Where a request goes and whom it trusts.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Target {
    /// Name that the server's certificate must have, unless somebody says another, and the `Host` of the request.
    pub host: String,
    /// The name that the certificate must have instead, where somebody says one.
    pub certificate_name: String,
    /// Port of the Service or URL, as messages name it.
    pub port: u16,
    /// Path, with a slash at its beginning.
    pub path: String,
    /// The Service, where it is one: namespace and name.
    pub service: Option<(String, String)>,
    /// Authorities, as PEM.
    pub authorities: Vec<u8>,
    /// No certificate is refused.
    pub insecure: bool,
    /// The proxy that leads there, where somebody names one; the environment's may, where it is empty.
    pub proxy: String,
}

impl Target {
    /// Reads the `clientConfig` of a webhook.
    ///
    /// # Errors
    /// What is wrong with it.
    pub fn of_client_config(config: &Value) -> Result<Self, String> {
        let bundle = config["caBundle"].as_str().unwrap_or_default();
        let authorities =
            BASE64_STANDARD.decode(bundle).map_err(|_| "unable to load root certificates: not base64".to_owned())?;
        if let Some(text) = config["url"].as_str() {
            let url = url::Url::parse(text).map_err(|error| format!("Unparsable URL: {error}"))?;
            let host = url.host_str().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            let query = url.query().map(|query| format!("?{query}")).unwrap_or_default();
            let port = url.port_or_known_default().unwrap_or(443);
            let path = format!("{}{query}", url.path());
            return Ok(Self {
                host,
                port,
                path,
                service: None,
                authorities,
                insecure: false,
                proxy: String::new(),
                certificate_name: String::new(),
            });
        }
        let service = &config["service"];
        let part = |name: &str| service[name].as_str().unwrap_or_default().to_owned();
        let (namespace, name) = (part("namespace"), part("name"));
        let path = match part("path") {
            path if path.is_empty() => "/".to_owned(),
            path if path.starts_with('/') => path,
            path => format!("/{path}"),
        };
        Ok(Self {
            host: format!("{name}.{namespace}.svc"),
            port: service["port"].as_u64().and_then(|port| u16::try_from(port).ok()).unwrap_or(443),
            path,
            service: Some((namespace, name)),
            authorities,
            insecure: false,
            proxy: String::new(),
            certificate_name: String::new(),
        })
    }

    /// Reads an APIService whose server is a Service elsewhere; `None` for one that this server serves itself.
    #[must_use]
    pub fn of_api_service(object: &Value) -> Option<Result<Self, String>> {
        let spec = &object["spec"];
        if !spec["service"].is_object() {
            return None;
        }
        let config = serde_json::json!({ "service": spec["service"], "caBundle": spec["caBundle"] });
        let insecure = spec["insecureSkipTLSVerify"] == true;
        Some(Self::of_client_config(&config).map(|target| Self { insecure, ..target }))
    }

    /// Whom it trusts: where no authority is named, those that the machine trusts.
    #[must_use]
    pub fn trust(&self) -> tls::Trust<'_> {
        match &self.authorities {
            _ if self.insecure => tls::Trust::Anyone,
            none if none.is_empty() => tls::Trust::Machine,
            named => tls::Trust::Authorities(named),
        }
    }

    /// The path with the parameter that tells a webhook how long it has, in whole seconds.
    #[must_use]
    pub fn path_with_timeout(&self, deadline: Duration) -> String {
        let separator = if self.path.contains('?') { '&' } else { '?' };
        let seconds = deadline.as_secs() + u64::from(deadline.subsec_nanos() > 0);
        format!("{}{separator}timeout={seconds}s", self.path)
    }

    /// Host and port, as URLs and headers have them.
    #[must_use]
    pub fn authority(&self) -> String {
        let Self { host, port, .. } = self;
        if host.contains(':') { format!("[{host}]:{port}") } else { format!("{host}:{port}") }
    }

    pub(crate) fn host_header(&self) -> Result<HeaderValue, String> {
        HeaderValue::try_from(self.authority()).map_err(|_| "invalid host".to_owned())
    }

    /// The address, as messages quote it.
    #[must_use]
    pub fn url(&self, path: &str) -> String {
        format!("https://{}{path}", self.authority())
    }
}

/// Sends a request to one of the addresses of a target; the connection is for it alone.
async fn send(
    address: &str,
    target: &Target,
    config: Arc<ClientConfig>,
    mut request: Request<Full<Bytes>>,
) -> Result<Response<Incoming>, String> {
    request.headers_mut().insert(header::HOST, target.host_header()?);
    let mut sender = Box::pin(connect(address, target, Some(config))).await?;
    sender.send_request(request).await.map_err(|error| broken_off(&error))
}

/// A new connection with a target, in plain text where there is no configuration of TLS.
async fn connect<B>(address: &str, target: &Target, config: Option<Arc<ClientConfig>>) -> Result<http1::SendRequest<B>, String>
where
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let Some(config) = config else { return greet(in_time(address, dial(address)).await?).await };
    let name = if target.certificate_name.is_empty() { &target.host } else { &target.certificate_name };
    let name = ServerName::try_from(name.clone()).map_err(|error| error.to_string())?;
    let secured = async {
        let stream = match proxy::of(target) {
            Some(proxy) => proxy::connect(&proxy, target, &config).await?,
            None => Either::Left(dial(address).await?),
        };
        TlsConnector::from(config).connect(name, stream).await.map_err(|error| tls::reason(&error))
    };
    greet(in_time(address, secured).await?).await
}

async fn dial(address: &str) -> Result<TcpStream, String> {
    let stream = TcpStream::connect(address).await;
    let stream = stream.map_err(|error| format!("dial tcp {address}: connect: {}", reason(&error)))?;
    prepare(&stream);
    Ok(stream)
}

/// Whether nobody is at an address any more, not even a machine that says that nobody listens there.
pub async fn has_vanished(address: &str) -> bool {
    use std::io::ErrorKind::{HostUnreachable, NetworkUnreachable, TimedOut};
    match tokio::time::timeout(CONNECT_DEADLINE, TcpStream::connect(address)).await {
        Ok(connected) => connected.is_err_and(|error| matches!(error.kind(), HostUnreachable | NetworkUnreachable | TimedOut)),
        Err(_) => true,
    }
}

async fn in_time<T>(address: &str, connect: impl Future<Output = Result<T, String>>) -> Result<T, String> {
    let connected = tokio::time::timeout(CONNECT_DEADLINE, connect).await;
    connected.unwrap_or_else(|_| Err(format!("dial tcp {address}: i/o timeout")))
}

async fn greet<S, B>(stream: S) -> Result<http1::SendRequest<B>, String>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
    B: hyper::body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let (sender, connection) = http1::handshake(TokioIo::new(stream)).await.map_err(|error| error.to_string())?;
    tokio::spawn(connection.with_upgrades());
    Ok(sender)
}

/// A server that ends the connection in place of an answer has sent, in Go's words, nothing but an end.
pub(crate) fn broken_off(error: &hyper::Error) -> String {
    let cause = std::error::Error::source(error).and_then(|cause| cause.downcast_ref::<std::io::Error>());
    let is_end = cause.is_some_and(|cause| cause.kind() == std::io::ErrorKind::UnexpectedEof);
    if is_end || error.is_incomplete_message() { "EOF".to_owned() } else { error.to_string() }
}

/// An answer that was read as a whole.
pub struct Answer {
    /// Code.
    pub code: StatusCode,
    /// Headers.
    pub headers: HeaderMap,
    /// Body, within [`ANSWER_BYTES_MAX`].
    pub body: Bytes,
}

/// Sends a request and reads the answer.
pub async fn exchange(
    address: &str,
    target: &Target,
    config: Arc<ClientConfig>,
    request: Request<Full<Bytes>>,
    deadline: Duration,
) -> Result<Answer, String> {
    let work = async {
        let (head, body) = send(address, target, config, request).await?.into_parts();
        let body = Limited::new(body, ANSWER_BYTES_MAX).collect().await.map_err(|error| error.to_string())?;
        Ok(Answer { code: head.status, headers: head.headers, body: body.to_bytes() })
    };
    let answered = tokio::time::timeout(deadline, work).await;
    answered.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()))
}

/// Posts JSON and reads JSON, within a deadline. Errors are the client's: they name method and address.
pub async fn post_json(
    storage: &Storage,
    target: &Target,
    credential: Option<&Credential>,
    path: &str,
    body: &Value,
    deadline: Duration,
) -> Result<Value, String> {
    if loopback::is_meant(target) {
        return understand(storage.loopback.ask(path, body, deadline).await?);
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
        .map_err(|error| error.to_string())?;
    if let Some(authorization) = credential.and_then(|credential| credential.authorization.clone()) {
        request.headers_mut().insert(header::AUTHORIZATION, authorization);
    }
    let identity = credential.and_then(|credential| credential.identity.as_ref());
    let until = tokio::time::Instant::now() + deadline;
    let secured = || tls::config(target.trust(), identity.map(Identity::resolver).transpose()?).map(Some);
    let answered = async {
        let addresses = addresses(storage, target).await?;
        storage.connections.ask(addresses, target, identity, secured, request, until).await
    };
    let answered = tokio::time::timeout_at(until, answered).await;
    let answered = answered.unwrap_or_else(|_| Err("context deadline exceeded".to_owned()));
    understand(answered.map_err(|error| format!("Post {url:?}: {error}"))?)
}

/// The object in an answer, or what the answer means by having none.
///
/// # Errors
/// In the words of kube-apiserver's client.
pub fn understand(answer: Answer) -> Result<Value, String> {
    let Answer { code, headers, body } = answer;
    if !code.is_success() {
        return Err(refusal(code.as_u16(), &String::from_utf8_lossy(&body)));
    }
    if body.is_empty() {
        let type_ = headers.get(header::CONTENT_TYPE).and_then(|type_| type_.to_str().ok()).unwrap_or("application/json");
        return Err(format!("0-length response with status code: {} and content type: {type_}", code.as_u16()));
    }
    read(&body).map_err(|error| format!("couldn't get version/kind; json parse error: {error}"))
}

/// The object in an answer. What is no JSON at all would be one text in YAML, which Kubernetes reads as well.
fn read(body: &[u8]) -> Result<Value, String> {
    let answer = match serde_json::from_slice(body) {
        Err(error) if body.trim_ascii_start().starts_with(b"{") => return Err(go_syntax_error(&error, body)),
        Err(_) => Value::from(""),
        Ok(answer) => answer,
    };
    if matches!(answer, Value::Object(_) | Value::Null) { Ok(answer) } else { Err(not_an_object(&answer)) }
}

/// What a server that is no API server means by its code; one that answers as API servers do says it itself.
fn refusal(code: u16, body: &str) -> String {
    let said: Status = serde_json::from_str(body).unwrap_or_default();
    if said.kind == "Status" && said.status != "Success" && !said.message.is_empty() {
        return said.message;
    }
    match code {
        400 => format!("the server rejected our request for an unknown reason: {}", body.trim()),
        401 => "the server has asked for the client to provide credentials".to_owned(),
        403 => "unknown".to_owned(),
        404 => "the server could not find the requested resource".to_owned(),
        405 => "the server does not allow this method on the requested resource".to_owned(),
        409 => "the server reported a conflict".to_owned(),
        422 => "the server rejected our request due to an error in our request".to_owned(),
        429 => "the server has received too many requests and has asked us to try again later".to_owned(),
        503 => "the server is currently unable to handle the request".to_owned(),
        504 => {
            "the server was unable to return a response in the time allotted, but may still be processing the request".to_owned()
        }
        code if code >= 500 => format!("an error on the server ({:?}) has prevented the request from succeeding", body.trim()),
        _ => format!("the server responded with the status code {code} but did not return more information"),
    }
}

/// Go's words for what the kernel says.
pub(crate) fn reason(error: &std::io::Error) -> String {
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
        let target =
            Target::of_client_config(&json!({"service": {"namespace": "n", "name": "s", "path": "x", "port": 8443}})).unwrap();
        assert_eq!(target.url(&target.path), "https://s.n.svc:8443/x");
        let target = Target::of_client_config(&json!({"url": "https://h.example/p?q=1"})).unwrap();
        assert_eq!((target.host.as_str(), target.port, target.path.as_str()), ("h.example", 443, "/p?q=1"));
        assert!(Target::of_client_config(&json!({"url": "x"})).is_err());
    }

    #[test]
    fn without_an_authority_the_machine_decides() {
        let target = |config: Value| Target::of_client_config(&config).unwrap();
        assert!(matches!(target(json!({"url": "https://h.example"})).trust(), tls::Trust::Machine));
        assert!(matches!(target(json!({"url": "https://h.example", "caBundle": "eA=="})).trust(), tls::Trust::Authorities(b"x")));
    }

    #[test]
    fn bad_answers_are_told_in_kubernetes_words() {
        assert_eq!(read(b"{\"a\": 1}"), Ok(json!({"a": 1})));
        assert_eq!(read(b"{"), Err("unexpected end of JSON input".to_owned()));
        let of_text = read(b"<html>").unwrap_err();
        assert!(
            of_text.starts_with("json: cannot unmarshal string into Go value of type struct { APIVersion string"),
            "{of_text}"
        );
        assert_eq!(refusal(400, r#"{"kind": "Status", "status": "Failure", "message": "not you"}"#), "not you");
        assert_eq!(refusal(404, "not here"), "the server could not find the requested resource");
        assert_eq!(refusal(422, ""), "the server rejected our request due to an error in our request");
    }
}
