//! The kubelet client: logs, exec, attach and port forwarding are served by the kubelet's API.
//!
//! Forwards requests for `pods/log`, `pods/exec`, `pods/attach` and `pods/portforward` to the
//! kubelet on the pod's node and streams the response back. An upgraded connection is relayed byte
//! for byte to the kubelet; a log requested over WebSocket is sent as messages ([`log_socket`]).

mod log_query;
mod log_socket;

use std::{io, path::PathBuf, sync::Arc};

use anyhow::anyhow;
use bytes::Bytes;
use http::{HeaderMap, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt, Full};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use kontiki_api::{
    object::{Pointer, meta, text},
    registry,
    resources::{NODES, PODS, ResourceKey},
    status::Status,
};
use kontiki_host::reload::Reloading;
use rustls::{client::ResolvesClientCert, pki_types::ServerName};
use serde_json::Value;
use tokio::net::TcpStream;
use tokio_rustls::TlsConnector;

use crate::{
    outbound::{
        self,
        tls::{self, Trust},
    },
    response::{self, Body},
    service::{ApiServer, Call},
    tcp::set_socket_options,
};

/// Timeout for the TCP connection and TLS handshake with a kubelet.
const CONNECT_TIMEOUT: std::time::Duration = std::time::Duration::from_secs(5);
/// Default kubelet port, used if the Node's status has none.
const DEFAULT_PORT: u16 = 10250;
/// Default preference order of node address types. IPs come first because names may not resolve
/// from the API server.
pub const ADDRESS_TYPES: [&str; 5] =
    ["InternalIP", "ExternalIP", "InternalDNS", "ExternalDNS", "Hostname"];
/// Maximum size of a kubelet's error response body.
const ERROR_BODY_BYTES_MAX: usize = 64 * 1024;

/// Connects to kubelets.
pub struct KubeletClient {
    connector: Reloading<TlsConnector>,
    /// Like `connector`, but skips server certificate verification.
    unverified: TlsConnector,
}

impl KubeletClient {
    /// Creates a client that verifies kubelets according to `trust` and presents the optional
    /// client certificate `identity`.
    pub fn new(
        trust: Trust<'_>,
        identity: Option<Arc<dyn ResolvesClientCert>>,
    ) -> Result<Self, outbound::ConfigError> {
        let connector = |trust| tls::config(trust, identity.clone()).map(TlsConnector::from);
        Ok(Self {
            connector: Reloading::fixed(connector(trust)?),
            unverified: connector(Trust::Insecure)?,
        })
    }

    /// Like [`Self::new`], but verifies kubelets against the CAs that the file `path` holds at each
    /// connection.
    ///
    /// # Errors
    /// The file is unreadable or has no usable certificate.
    pub fn with_ca_file(
        path: PathBuf,
        identity: Option<Arc<dyn ResolvesClientCert>>,
    ) -> io::Result<Self> {
        let unverified = TlsConnector::from(
            tls::config(Trust::Insecure, identity.clone()).map_err(io::Error::other)?,
        );
        let connector = Reloading::new(vec![path.clone()], move || -> io::Result<TlsConnector> {
            let pem = std::fs::read(&path)?;
            tls::config(Trust::CaBundle(&pem), identity.clone())
                .map(TlsConnector::from)
                .map_err(io::Error::other)
        })?;
        Ok(Self { connector, unverified })
    }

    /// A client that skips certificate verification, for `insecureSkipTLSVerifyBackend`.
    fn unverified(&self) -> Self {
        Self {
            connector: Reloading::fixed(self.unverified.clone()),
            unverified: self.unverified.clone(),
        }
    }

    /// The TLS connector for kubelets, including the client certificate.
    pub fn connector(&self) -> TlsConnector {
        TlsConnector::clone(&self.connector.current())
    }

    /// Sends a GET to a kubelet and reads the whole response body within `timeout`.
    pub async fn get(
        &self,
        address: &str,
        port: u16,
        path: &str,
        bytes_max: usize,
        timeout: std::time::Duration,
    ) -> anyhow::Result<Bytes> {
        let request = Request::builder()
            .uri(path)
            .header(header::HOST, address)
            .body(Full::new(Bytes::new()));
        let request = request.map_err(anyhow::Error::msg)?;
        let exchange = async {
            let response = self.send(address, port, request).await?;
            let code = response.status();
            let body =
                http_body_util::Limited::new(response.into_body(), bytes_max).collect().await;
            let body = body.map_err(anyhow::Error::msg)?.to_bytes();
            if code == StatusCode::OK {
                Ok(body)
            } else {
                Err(anyhow!("{code}: {}", String::from_utf8_lossy(&body)))
            }
        };
        tokio::time::timeout(timeout, exchange)
            .await
            .unwrap_or_else(|_| Err(anyhow!("context deadline exceeded")))
    }

    async fn send(
        &self,
        address: &str,
        port: u16,
        request: Request<Full<Bytes>>,
    ) -> anyhow::Result<Response<Incoming>> {
        let dial_error = |cause: &str| anyhow!("dial tcp {address}:{port}: {cause}");
        let connect = async {
            let rejected =
                |error| dial_error(&format!("connect: {}", outbound::socket_error_text(&error)));
            let stream = TcpStream::connect((address, port)).await.map_err(rejected)?;
            set_socket_options(&stream);
            let name = ServerName::try_from(address.to_owned()).map_err(anyhow::Error::msg)?;
            self.connector()
                .connect(name, stream)
                .await
                .map_err(|error| tls::handshake_error(&error))
        };
        let connected = tokio::time::timeout(CONNECT_TIMEOUT, connect).await;
        let stream = connected.unwrap_or_else(|_| Err(dial_error("i/o timeout")))?;
        let (mut sender, connection) =
            http1::handshake(TokioIo::new(stream)).await.map_err(anyhow::Error::msg)?;
        tokio::spawn(connection.with_upgrades());
        sender.send_request(request).await.map_err(anyhow::Error::msg)
    }
}

/// A pod and the node that runs it.
struct Target {
    namespace: String,
    pod: String,
    address: String,
    port: u16,
}

async fn fetch(
    server: &ApiServer,
    key: &ResourceKey,
    namespace: &str,
    name: &str,
) -> Result<Value, Status> {
    let resource = registry::find_by_key(key).ok_or_else(Status::no_such_path)?;
    Ok(server.storage.get(resource, namespace, name).await?.encoded.value())
}

/// Fetches the pod named in the request.
async fn get_pod(server: &ApiServer, call: &Call) -> Result<Value, Status> {
    fetch(server, &PODS, &call.info.namespace, &call.info.name).await
}

/// Resolves the kubelet address of a pod's node.
async fn resolve_target(server: &ApiServer, pod: &Value) -> Result<Target, Status> {
    let node = text(pod, "/spec/nodeName");
    if node.is_empty() {
        return Err(Status::bad_request(format!(
            "pod {} does not have a host assigned",
            meta::name(pod)
        )));
    }
    let node = fetch(server, &NODES, "", node).await?;
    if meta::is_deleting(&node) {
        return Err(Status::bad_request(format!("node {} is being deleted", meta::name(&node))));
    }
    let no_address = || {
        let addresses =
            node.at("/status/addresses").and_then(Value::as_array).into_iter().flatten();
        let addresses: Vec<String> = addresses
            .map(|entry| format!("{{{} {}}}", text(entry, "/type"), text(entry, "/address")))
            .collect();
        Status::failure(
            500,
            "",
            format!("no preferred addresses found; known addresses: [{}]", addresses.join(" ")),
        )
    };
    let (address, port) =
        address_of(&node, &server.options.settings.kubelet_address_types).ok_or_else(no_address)?;
    Ok(Target {
        namespace: meta::namespace(pod).to_owned(),
        pod: meta::name(pod).to_owned(),
        address,
        port,
    })
}

/// Returns the address and port of a node's kubelet. `types` lists the acceptable address types in
/// order of preference. A Node that is being deleted has none, because its machine is no longer
/// trusted.
#[must_use]
pub fn address_of(node: &Value, types: &[String]) -> Option<(String, u16)> {
    if meta::is_deleting(node) {
        return None;
    }
    let addresses = node.at("/status/addresses")?.as_array()?;
    let address = types.iter().find_map(|address_type| {
        addresses.iter().find(|address| text(address, "/type") == address_type)
    })?;
    let port = node.at("/status/daemonEndpoints/kubeletEndpoint/Port").and_then(Value::as_u64);
    let port = port
        .and_then(|port| u16::try_from(port).ok())
        .filter(|port| *port != 0)
        .unwrap_or(DEFAULT_PORT);
    Some((text(address, "/address").to_owned(), port))
}

/// Validates the requested container name, or defaults to the pod's only container.
fn select_container(pod: &Value, requested: &str) -> Result<String, Status> {
    let lists = ["initContainers", "containers", "ephemeralContainers"]
        .map(|list| pod["spec"][list].as_array());
    let names: Vec<&str> =
        lists.into_iter().flatten().flatten().filter_map(|entry| entry["name"].as_str()).collect();
    let name = meta::name(pod);
    match pod["spec"]["containers"].as_array().map(Vec::as_slice) {
        _ if names.contains(&requested) => Ok(requested.to_owned()),
        _ if !requested.is_empty() => {
            Err(Status::bad_request(format!("container {requested} is not valid for pod {name}")))
        }
        Some([only]) => Ok(text(only, "/name").to_owned()),
        _ => {
            let names = names.join(" ");
            Err(Status::bad_request(format!(
                "a container name must be specified for pod {name}, choose one of: [{names}]"
            )))
        }
    }
}

fn client(server: &ApiServer) -> Result<&KubeletClient, Status> {
    let client = server.options.kubelet.as_deref();
    client
        .ok_or_else(|| Status::service_unavailable("this server has no kubelet client configured"))
}

fn build_request(
    method: Method,
    path: &str,
    query: &[(&str, String)],
    headers: HeaderMap,
    host: &str,
) -> Result<Request<Full<Bytes>>, Status> {
    let query = url::form_urlencoded::Serializer::new(String::new()).extend_pairs(query).finish();
    let mut request = Request::builder()
        .method(method)
        .uri(format!("{path}?{query}"))
        .body(Full::new(Bytes::new()))
        .map_err(|error| Status::internal_error(error.to_string()))?;
    *request.headers_mut() = headers;
    if let Ok(host) = host.parse() {
        request.headers_mut().insert(header::HOST, host);
    }
    Ok(request)
}

/// Reads a kubelet's error body; empty if it is unreadable or exceeds [`ERROR_BODY_BYTES_MAX`].
async fn read_error_body<B>(body: B) -> Bytes
where
    B: hyper::body::Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let body = http_body_util::Limited::new(body, ERROR_BODY_BYTES_MAX).collect().await;
    body.map(http_body_util::Collected::to_bytes).unwrap_or_default()
}

/// The error for an unreachable kubelet.
fn unreachable_status(context: &str, error: &anyhow::Error) -> Status {
    Status::failure(500, "", format!("{context}: {error:#}"))
}

/// Converts a kubelet's error response for a log request to a Status.
fn log_error_status(code: StatusCode, message: &str, pod: &str) -> Status {
    let (reason, text) = match code.as_u16() {
        400 => return Status::bad_request(message),
        500 => return Status::internal_error(message),
        401 => (
            "Unauthorized",
            "the server has asked for the client to provide credentials".to_owned(),
        ),
        403 => ("Forbidden", message.to_owned()),
        404 => ("NotFound", "the server could not find the requested resource".to_owned()),
        503 => (
            "ServiceUnavailable",
            "the server is currently unable to handle the request".to_owned(),
        ),
        code if code > 500 => (
            "InternalError",
            format!(
                "an error on the server ({message:?}) has prevented the request from succeeding"
            ),
        ),
        code => (
            "",
            format!(
                "the server responded with the status code {code} but did not return more \
                 information"
            ),
        ),
    };
    // The space after `(` matches Kubernetes, whose message has an empty verb there.
    Status::failure(code.as_u16(), reason, format!("{text} ( pods/log {pod})"))
}

/// Relays a kubelet's rejection of an upgrade unchanged, because clients use the raw body as the
/// error message.
async fn relay_rejection<B>(kubelet_response: Response<B>) -> Result<Response<Body>, Status>
where
    B: hyper::body::Body<Data = Bytes>,
    B::Error: Into<Box<dyn std::error::Error + Send + Sync>>,
{
    let (head, body) = kubelet_response.into_parts();
    if head.status.as_u16() < 400 {
        return Err(Status::internal_error(format!(
            "invalid upgrade response: status code {}",
            head.status.as_u16()
        )));
    }
    let mut response = Response::new(response::full(read_error_body(body).await));
    *response.status_mut() = head.status;
    if let Some(media_type) = head.headers.get(header::CONTENT_TYPE) {
        response.headers_mut().insert(header::CONTENT_TYPE, media_type.clone());
    }
    Ok(response)
}

/// Handles `get` of `pods/log`.
pub async fn logs(server: &ApiServer, call: &Call) -> Result<Response<Body>, Status> {
    let query = log_query::parse_options(&call.info)?;
    let pod = get_pod(server, call).await?;
    let container = select_container(&pod, call.info.parameter("container"))?;
    if text(&pod, "/spec/nodeName").is_empty() {
        // An unscheduled pod has no logs.
        let mut response = Response::new(response::full(Bytes::new()));
        *response.status_mut() = StatusCode::NO_CONTENT;
        return Ok(response);
    }
    let target = resolve_target(server, &pod).await?;
    let path = format!("/containerLogs/{}/{}/{container}", target.namespace, target.pod);
    let request = build_request(Method::GET, &path, &query, HeaderMap::new(), &target.address)?;
    let client = client(server)?;
    let unverified = call.info.flag("insecureSkipTLSVerifyBackend").then(|| client.unverified());
    let result =
        unverified.as_ref().unwrap_or(client).send(&target.address, target.port, request).await;
    let kubelet_response = result.map_err(|error| {
        unreachable_status(
            &format!("Get \"https://{}:{}{path}\"", target.address, target.port),
            &error,
        )
    })?;
    if kubelet_response.status() != StatusCode::OK {
        let code = kubelet_response.status();
        return Err(log_error_status(
            code,
            &String::from_utf8_lossy(&read_error_body(kubelet_response.into_body()).await),
            &target.pod,
        ));
    }
    if log_socket::is_websocket_upgrade(&call.headers) {
        return log_socket::serve(call, kubelet_response.into_body());
    }
    let body = kubelet_response
        .into_body()
        .map_err(|error| Box::new(error) as Box<dyn std::error::Error + Send + Sync>)
        .boxed_unsync();
    let mut response = Response::new(body);
    response
        .headers_mut()
        .insert(header::CONTENT_TYPE, http::HeaderValue::from_static("text/plain"));
    Ok(response)
}

/// Handles `get` and `create` of `pods/exec` and `pods/attach`.
pub async fn exec_or_attach(
    server: &ApiServer,
    call: &Call,
    kind: &str,
    options: &Value,
) -> Result<Response<Body>, Status> {
    let pod = get_pod(server, call).await?;
    let container = select_container(&pod, text(options, "/container"))?;
    let target = resolve_target(server, &pod).await?;
    let streams = [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];
    let streams = streams
        .into_iter()
        .filter(|(name, _)| options[name] == true)
        .map(|(_, parameter)| (parameter, "1".to_owned()));
    let command = options["command"].as_array().into_iter().flatten().filter_map(Value::as_str);
    let query: Vec<_> =
        streams.chain(command.map(|argument| ("command", argument.to_owned()))).collect();
    let path = format!("/{kind}/{}/{}/{container}", target.namespace, target.pod);
    proxy_upgrade(server, call, &target, &path, &query).await
}

/// Handles `get` and `create` of `pods/portforward`.
pub async fn port_forward(
    server: &ApiServer,
    call: &Call,
    options: &Value,
) -> Result<Response<Body>, Status> {
    let target = resolve_target(server, &get_pod(server, call).await?).await?;
    let ports = options["ports"].as_array().into_iter().flatten();
    let query: Vec<_> = ports.map(|port| ("port", port.to_string())).collect();
    let path = format!("/portForward/{}/{}", target.namespace, target.pod);
    proxy_upgrade(server, call, &target, &path, &query).await
}

/// Proxies the client's upgraded connection to the kubelet. For a gRPC call, returns the kubelet
/// connection as a response extension instead.
async fn proxy_upgrade(
    server: &ApiServer,
    call: &Call,
    target: &Target,
    path: &str,
    query: &[(&str, String)],
) -> Result<Response<Body>, Status> {
    let client = client(server)?;
    let upgrade = call.upgrade.lock().take().filter(|_| call.headers.contains_key(header::UPGRADE));
    if upgrade.is_none() && call.grpc.is_none() {
        return Err(Status::bad_request("Upgrade request required"));
    }
    let mut headers = HeaderMap::new();
    for (name, value) in &call.headers {
        let is_upgrade_header = [header::CONNECTION, header::UPGRADE].contains(name);
        if is_upgrade_header
            || name.as_str().starts_with("sec-websocket-")
            || name.as_str().starts_with("x-stream-protocol")
        {
            headers.append(name.clone(), value.clone());
        }
    }
    let request = build_request(Method::GET, path, query, headers, &target.address)?;
    let result = client.send(&target.address, target.port, request).await;
    let mut kubelet_response =
        result.map_err(|error| unreachable_status("error dialing backend", &error))?;
    if kubelet_response.status() != StatusCode::SWITCHING_PROTOCOLS {
        return relay_rejection(kubelet_response).await;
    }
    let kubelet_upgrade = hyper::upgrade::on(&mut kubelet_response);
    let mut response = Response::new(crate::response::full(Bytes::new()));
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    *response.headers_mut() = kubelet_response.headers().clone();
    let Some(upgrade) = upgrade else {
        response.extensions_mut().insert(kubelet_upgrade);
        return Ok(response);
    };
    call.spawn_session(async move {
        match tokio::try_join!(upgrade, kubelet_upgrade) {
            Ok((client_stream, kubelet_stream)) => {
                // Errors are ignored, because either side may disconnect abruptly.
                let _ = tokio::io::copy_bidirectional(
                    &mut TokioIo::new(client_stream),
                    &mut TokioIo::new(kubelet_stream),
                )
                .await;
            }
            Err(error) => tracing::debug!(%error, "cannot upgrade the streaming connection"),
        }
    });
    Ok(response)
}

#[cfg(test)]
mod tests;
