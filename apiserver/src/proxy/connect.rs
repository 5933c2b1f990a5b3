//! Connections to pods and nodes.

use std::{sync::LazyLock, time::Duration};

use anyhow::{Context, anyhow};
use http::{Request, Response};
use hyper::{body::Incoming, client::conn::http1};
use hyper_util::rt::TokioIo;
use rustls::pki_types::ServerName;
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;

use super::{passthrough::RequestBody, target::Target};
use crate::{
    outbound::{
        ConfigError,
        tls::{self, Trust},
    },
    service::ApiServer,
    tcp::set_socket_options,
};

/// Timeout applied separately to the TCP connect and to the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// Sends a request and returns once the response headers arrive.
pub async fn send(
    server: &ApiServer,
    target: &Target,
    request: Request<RequestBody>,
) -> anyhow::Result<Response<Incoming>> {
    let stream = with_dial_timeout(&target.host, target.port, async {
        let stream = TcpStream::connect((target.host.as_str(), target.port))
            .await
            .map_err(anyhow::Error::msg)?;
        set_socket_options(&stream);
        Ok(stream)
    })
    .await?;
    let connector = match (target.tls, target.kubelet, &server.options.kubelet) {
        (false, ..) => return send_over(stream, request).await,
        (true, true, Some(kubelet)) => kubelet.connector(),
        _ => UNVERIFIED_CONNECTOR.clone()?,
    };
    let name = ServerName::try_from(target.host.clone()).map_err(anyhow::Error::msg)?;
    let stream = with_dial_timeout(&target.host, target.port, async {
        connector.connect(name, stream).await.map_err(anyhow::Error::msg)
    })
    .await?;
    send_over(stream, request).await
}

async fn with_dial_timeout<T>(
    host: &str,
    port: u16,
    step: impl Future<Output = anyhow::Result<T>>,
) -> anyhow::Result<T> {
    let result = tokio::time::timeout(CONNECT_TIMEOUT, step)
        .await
        .unwrap_or_else(|_| Err(anyhow!("i/o timeout")));
    result.with_context(|| format!("dial tcp {host}:{port}"))
}

async fn send_over<S>(
    stream: S,
    request: Request<RequestBody>,
) -> anyhow::Result<Response<Incoming>>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(stream)).await.map_err(anyhow::Error::msg)?;
    tokio::spawn(connection.with_upgrades());
    sender.send_request(request).await.map_err(anyhow::Error::msg)
}

/// TLS connector that accepts any certificate, because the API server has no CA for user workloads.
/// The address comes from API objects, and the request is already authorized.
static UNVERIFIED_CONNECTOR: LazyLock<Result<TlsConnector, ConfigError>> =
    LazyLock::new(|| tls::config(Trust::Insecure, None).map(TlsConnector::from));
