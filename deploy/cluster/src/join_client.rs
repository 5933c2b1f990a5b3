//! The client of the routes that need no Kubernetes identity. It authenticates the cluster before
//! it sends a secret.

use std::{fmt, net::IpAddr, path::PathBuf, str::FromStr, sync::Arc, time::Duration};

use anyhow::{Context, Result, anyhow, bail, ensure};
use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Method, Request, StatusCode, Uri, header};
use http_body_util::{BodyExt, Empty, Limited};
use hyper_util::rt::TokioIo;
use jiff::Timestamp;
use kontiki_api::status::Status;
use kontiki_apiserver::outbound::tls::{self, Trust};
use kontiki_node::sleep_with_jitter;
use rustls::{CertificateError, ClientConfig, pki_types::ServerName};
use serde::de::DeserializeOwned;
use tokio::{net::TcpStream, time::Instant};

use crate::{
    certificates::CLOCK_SKEW_MAX,
    protocol::{
        self, ClusterInfo, IssuedCertificate, JoinRequest, JoinResponse, NodeIdentity, Role,
    },
    settings::RequestedSettings,
    token::Token,
};

const DEFAULT_PORT: u16 = 6443;
const CONNECT_TIMEOUT: Duration = Duration::from_secs(3);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// How long a join keeps retrying an unreachable server, which may still be starting.
const UNREACHABLE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a join retries a server that responds but is not ready.
pub(super) const BUSY_TIMEOUT: Duration = Duration::from_secs(120);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const RESPONSE_BYTES_MAX: usize = 1 << 20;

/// The host and port of a server's API: `https://HOST:PORT`, in which the scheme and the port are
/// optional.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ServerUrl {
    /// An IPv6 address is in brackets.
    host: String,
    port: u16,
}

impl ServerUrl {
    pub(super) fn new(address: IpAddr, port: u16) -> Self {
        Self {
            host: if address.is_ipv6() { format!("[{address}]") } else { address.to_string() },
            port,
        }
    }

    fn bare_host(&self) -> &str {
        self.host.trim_matches(['[', ']'])
    }

    /// The server's first IPv4 address, if its name resolves.
    pub(super) async fn resolve(&self) -> Option<IpAddr> {
        let lookup = tokio::time::timeout(
            REQUEST_TIMEOUT,
            tokio::net::lookup_host((self.bare_host(), self.port)),
        );
        lookup.await.ok()?.ok()?.map(|address| address.ip()).find(IpAddr::is_ipv4)
    }
}

/// The text is not a [`ServerUrl`].
#[derive(Debug, thiserror::Error)]
#[error("expected https://HOST:PORT")]
pub struct ParseServerUrlError;

impl FromStr for ServerUrl {
    type Err = ParseServerUrlError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let uri: Uri = text.trim().parse().map_err(|_| ParseServerUrlError)?;
        let host = uri.host().filter(|host| !host.is_empty()).ok_or(ParseServerUrlError)?;
        let server = Self { host: host.to_owned(), port: uri.port_u16().unwrap_or(DEFAULT_PORT) };
        let is_host_and_port = uri.authority().is_some_and(|authority| {
            *authority == host || *authority == *format!("{host}:{}", server.port)
        });
        let is_valid = is_host_and_port
            && matches!(uri.scheme_str(), None | Some("https"))
            && matches!(uri.path(), "" | "/");
        if is_valid { Ok(server) } else { Err(ParseServerUrlError) }
    }
}

impl fmt::Display for ServerUrl {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "https://{}:{}", self.host, self.port)
    }
}

/// A server to join, and the token to present.
#[derive(Clone)]
pub struct JoinConfig {
    /// Any server of the cluster.
    pub server: ServerUrl,
    /// A token for this machine's role, or the reason why none is available. A token is required
    /// only on the first start.
    pub token: Result<Token, MissingToken>,
}

/// Why no join token is available.
#[derive(Clone, Debug, thiserror::Error)]
pub enum MissingToken {
    #[error("--join requires --token or --token-file until this machine has joined")]
    NotSpecified,
    #[error("--token-file {}: {error}", path.display())]
    FileNotFound { path: PathBuf, error: Arc<std::io::Error> },
}

/// Why a request failed.
#[derive(Debug, thiserror::Error)]
pub(super) enum CallError {
    #[error(
        "cannot reach the server: {0}; check that it is running and that no firewall blocks its \
         port"
    )]
    Unreachable(String),
    #[error("the server is not ready: {0}")]
    Busy(String),
    /// The server denied the request with this message.
    #[error("{0}")]
    Denied(String),
    #[error("TLS handshake: {0}")]
    Untrusted(String),
    #[error("{0}")]
    Failed(String),
}

impl JoinConfig {
    /// Fails if the token does not pin `ca`, the CA that this machine stores in `directory`, or one
    /// of its predecessors.
    pub(super) fn check_same_cluster(
        &self,
        ca: &str,
        directory: &std::path::Path,
        remedy: &str,
    ) -> Result<()> {
        ensure!(
            self.token
                .as_ref()
                .ok()
                .is_none_or(|token| token.pins(ca)
                    || crate::ca_rotation::files::was_pinned(directory, token)),
            "this machine belongs to another cluster than the token's, or has missed a rotation \
             of its CAs; {remedy}"
        );
        Ok(())
    }

    /// Verifies the server against the token, then sends the join request for `node`. Returns the
    /// token and the server's responses.
    pub(super) async fn send(
        &self,
        role: Role,
        node: NodeIdentity,
        settings: RequestedSettings,
    ) -> Result<(&Token, ClusterInfo, JoinResponse)> {
        let server = &self.server;
        let token = self.token.as_ref().map_err(|reason| anyhow!("{reason}"))?;
        tracing::info!(%server, name = %node.name, "joining the cluster");
        let join = async {
            // This connection is unverified; the CA in the response is checked against the token's
            // pin.
            let unverified_tls = tls::config(Trust::Insecure, None).map_err(anyhow::Error::msg)?;
            let unverified_info: ClusterInfo =
                retry(|| call(server, &unverified_tls, protocol::INFO, None)).await?;
            ensure!(
                token.pins(&unverified_info.ca),
                "the token is for another cluster, or is older than the last `kontiki cert \
                 rotate-ca`: the server's CA is not the one that it pins"
            );
            check_clock(unverified_info.time, Timestamp::now())?;
            let tls = tls_config_with_ca(&unverified_info.ca)?;
            let request = serde_json::to_vec(&JoinRequest {
                token_id: token.id(),
                proof: token.proof(),
                role,
                node,
                settings,
            })?;
            let response = retry(|| call(server, &tls, protocol::JOIN, Some(&request))).await?;
            Ok((token, retry(|| call(server, &tls, protocol::INFO, None)).await?, response))
        };
        join.await.with_context(|| format!("cannot join {server}"))
    }
}

fn check_clock(server: Timestamp, local: Timestamp) -> Result<()> {
    let skew = local.duration_since(server);
    if skew.abs() > CLOCK_SKEW_MAX {
        let direction = if skew.is_negative() { "behind" } else { "ahead of" };
        bail!(
            "this machine's clock is {} minutes {direction} the server's ({server:.0}); \
             synchronize both clocks, for example with NTP",
            skew.abs().as_mins()
        );
    }
    Ok(())
}

pub(super) fn tls_config_with_ca(ca: &str) -> Result<Arc<ClientConfig>> {
    tls::config(Trust::CaBundle(ca.as_bytes()), None)
        .map_err(|error| anyhow!("the cluster's CA: {error}"))
}

pub(super) async fn fetch_info(
    server: &ServerUrl,
    tls: &Arc<ClientConfig>,
) -> Result<ClusterInfo, CallError> {
    call(server, tls, protocol::INFO, None).await
}

pub(super) async fn renew(
    server: &ServerUrl,
    tls: &Arc<ClientConfig>,
    node: &NodeIdentity,
) -> Result<IssuedCertificate, CallError> {
    let request = serde_json::to_vec(node).map_err(|error| CallError::Failed(error.to_string()))?;
    call(server, tls, protocol::RENEW, Some(&request)).await
}

async fn retry<T, F: Future<Output = Result<T, CallError>>>(
    attempt: impl Fn() -> F,
) -> Result<T, CallError> {
    let start = Instant::now();
    let mut last_logged = String::new();
    loop {
        let error = match attempt().await {
            Err(error @ CallError::Unreachable(_)) if start.elapsed() < UNREACHABLE_TIMEOUT => {
                error.to_string()
            }
            Err(error @ CallError::Busy(_)) if start.elapsed() < BUSY_TIMEOUT => error.to_string(),
            result => return result,
        };
        if error != last_logged {
            tracing::info!("retrying: {error}");
            last_logged = error;
        }
        sleep_with_jitter(RETRY_INTERVAL).await;
    }
}

/// Sends one request on a new connection: a `POST` if there is a `request`, otherwise a `GET`.
async fn call<T: DeserializeOwned>(
    server: &ServerUrl,
    tls: &Arc<ClientConfig>,
    path: &str,
    request: Option<&[u8]>,
) -> Result<T, CallError> {
    let connect = tokio::time::timeout(
        CONNECT_TIMEOUT,
        TcpStream::connect((server.bare_host(), server.port)),
    )
    .await;
    let stream = connect.unwrap_or_else(|_| Err(std::io::ErrorKind::TimedOut.into()));
    let stream = stream.map_err(|error| CallError::Unreachable(error.to_string()))?;
    let exchange =
        tokio::time::timeout(REQUEST_TIMEOUT, exchange(stream, server, tls, path, request)).await;
    let (status, body) = exchange
        .map_err(|_| CallError::Busy(format!("no response within {REQUEST_TIMEOUT:?}")))??;
    // Replace control characters, because the message may come from a server that has not been
    // verified yet.
    let message = || {
        serde_json::from_slice::<Status>(&body)
            .map_or(status.to_string(), |status| status.message.replace(char::is_control, " "))
    };
    let not_kontiki_error = || {
        CallError::Failed(
            "it is not a Kontiki server that was started with --cluster-init or --join".to_owned(),
        )
    };
    match status {
        StatusCode::OK => serde_json::from_slice(&body).map_err(|_| not_kontiki_error()),
        _ if status.is_server_error() || status == StatusCode::TOO_MANY_REQUESTS => {
            Err(CallError::Busy(message()))
        }
        StatusCode::UNAUTHORIZED => Err(CallError::Failed(
            "the server refuses anonymous requests: it must be upgraded, or was not started with \
             --cluster-init or --join"
                .to_owned(),
        )),
        _ if request.is_none() => Err(not_kontiki_error()),
        _ => Err(CallError::Denied(message())),
    }
}

async fn exchange(
    stream: TcpStream,
    server: &ServerUrl,
    tls: &Arc<ClientConfig>,
    path: &str,
    request: Option<&[u8]>,
) -> Result<(StatusCode, Bytes), CallError> {
    let request_error = |error: &dyn fmt::Display| CallError::Failed(error.to_string());
    let connection_error = |error: &dyn fmt::Display| CallError::Unreachable(error.to_string());
    let name = ServerName::try_from(server.bare_host().to_owned())
        .map_err(|error| request_error(&error))?;
    let stream = tokio_rustls::TlsConnector::from(Arc::clone(tls))
        .connect(name, stream)
        .await
        .map_err(|error| match error.get_ref().and_then(|inner| inner.downcast_ref()) {
            Some(rustls::Error::InvalidCertificate(
                CertificateError::NotValidForName | CertificateError::NotValidForNameContext { .. },
            )) => request_error(&format!(
                "the server's certificate is not valid for {0}; start it with --tls-san {0}",
                server.bare_host()
            )),
            Some(error) => CallError::Untrusted(error.to_string()),
            None => connection_error(&error),
        })?;
    let (mut sender, connection) = hyper::client::conn::http1::handshake(TokioIo::new(stream))
        .await
        .map_err(|error| connection_error(&error))?;
    let _connection = tokio_util::task::AbortOnDropHandle::new(tokio::spawn(connection));
    let mut builder =
        Request::get(path).header(header::HOST, format!("{}:{}", server.host, server.port));
    if let Some(request) = request {
        builder = builder
            .method(Method::POST)
            .header(protocol::REQUEST_HEADER, BASE64_STANDARD.encode(request));
    }
    let request = builder.body(Empty::<Bytes>::new()).map_err(|error| request_error(&error))?;
    let (head, body) =
        sender.send_request(request).await.map_err(|error| connection_error(&error))?.into_parts();
    let body = Limited::new(body, RESPONSE_BYTES_MAX)
        .collect()
        .await
        .map_err(|error| connection_error(&error))?;
    Ok((head.status, body.to_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_url_scheme_and_port_are_optional() {
        for text in [
            "https://cp.test:6443",
            "https://cp.test:6443/",
            "https://cp.test",
            "cp.test:6443",
            " cp.test ",
        ] {
            assert_eq!(
                text.parse::<ServerUrl>().unwrap().to_string(),
                "https://cp.test:6443",
                "{text}"
            );
        }
        for text in [
            "",
            "http://cp.test",
            "https://cp.test/api",
            "https://cp.test:99999",
            "https://user@cp.test",
        ] {
            assert!(text.parse::<ServerUrl>().is_err(), "{text}");
        }
    }

    #[test]
    fn clock_skew_error_states_amount_and_direction() {
        let at = |minute: i64| Timestamp::from_second(1_800_000_000 + minute * 60).unwrap();
        check_clock(at(0), at(5)).unwrap();
        assert!(
            check_clock(at(0), at(6))
                .unwrap_err()
                .to_string()
                .contains("clock is 6 minutes ahead of the server's")
        );
        assert!(
            check_clock(at(90), at(0))
                .unwrap_err()
                .to_string()
                .contains("clock is 90 minutes behind the server's")
        );
    }
}
