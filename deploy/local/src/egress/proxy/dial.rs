//! Opens connections from the host's namespace, directly or through a parent proxy.

use std::{
    net::{Ipv4Addr, Ipv6Addr},
    sync::{Arc, LazyLock},
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use bytes::Bytes;
use http::{Request, Uri, header};
use http_body_util::Empty;
use hyper::client::conn::http1;
use hyper_util::{
    client::legacy::connect::{HttpConnector, proxy::SocksV5},
    rt::TokioIo,
};
use rustls::{ClientConfig, RootCertStore, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::TlsConnector;
use tower::ServiceExt;

use super::environment::{ParentProxy, Scheme, Target};
use crate::egress::{host, link_sockets::set_stream_options};

/// Total connect timeout, divided among all addresses that a name resolves to.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);

/// The host's trusted CAs, used to verify a parent proxy with an `https` URL.
static ROOTS: LazyLock<Arc<RootCertStore>> = LazyLock::new(|| {
    let mut roots = RootCertStore::empty();
    roots.add_parsable_certificates(kontiki_host::environment::trusted_cas().certs);
    Arc::new(roots)
});

/// A connection of any transport.
pub trait Stream: AsyncRead + AsyncWrite + Send + Unpin {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin> Stream for T {}

/// Connects to `target`, through the `parent` proxy if there is one.
pub async fn connect(target: &Target, parent: Option<&ParentProxy>) -> Result<Box<dyn Stream>> {
    match parent {
        None => Ok(Box::new(connect_direct(target).await?)),
        Some(parent) if parent.scheme == Scheme::Socks5 => {
            Ok(Box::new(connect_socks(target, parent).await?))
        }
        Some(parent) => connect_tunnel(target, parent).await,
    }
}

/// Connects to an HTTP or HTTPS parent proxy without opening a tunnel.
pub async fn connect_to_parent(parent: &ParentProxy) -> Result<Box<dyn Stream>> {
    let stream = connect_direct(&parent.target).await?;
    if parent.scheme != Scheme::Https {
        return Ok(Box::new(stream));
    }
    let builder =
        ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
    let config = builder
        .with_safe_default_protocol_versions()?
        .with_root_certificates(Arc::clone(&ROOTS))
        .with_no_client_auth();
    let name = ServerName::try_from(parent.target.host.clone())?;
    Ok(Box::new(
        TlsConnector::from(Arc::new(config))
            .connect(name, stream)
            .await
            .context("TLS handshake")?,
    ))
}

async fn connect_direct(target: &Target) -> Result<TcpStream> {
    let stream = if target.is_localhost() || target.is_host_alias() {
        match TcpStream::connect((Ipv4Addr::LOCALHOST, target.port)).await {
            Ok(stream) => stream,
            Err(_) if target.is_host_alias() => host::connect(target.port).await?,
            Err(error) => {
                TcpStream::connect((Ipv6Addr::LOCALHOST, target.port)).await.map_err(|_| error)?
            }
        }
    } else {
        // Resolves with the C library and races IPv6 against IPv4.
        let mut connector = HttpConnector::new();
        connector.set_connect_timeout(Some(CONNECT_TIMEOUT));
        connector.oneshot(uri(target)?).await?.into_inner()
    };
    set_stream_options(&stream)?;
    Ok(stream)
}

async fn connect_tunnel(target: &Target, parent: &ParentProxy) -> Result<Box<dyn Stream>> {
    let (mut sender, connection) =
        http1::handshake(TokioIo::new(connect_to_parent(parent).await?)).await?;
    tokio::spawn(connection.with_upgrades());
    let mut request = Request::connect(target.to_string())
        .header(header::HOST, target.to_string())
        .body(Empty::<Bytes>::new())?;
    request
        .headers_mut()
        .extend(parent.authorization().map(|value| (header::PROXY_AUTHORIZATION, value)));
    let response = sender.send_request(request).await?;
    ensure!(response.status().is_success(), "the proxy responded with {}", response.status());
    Ok(Box::new(TokioIo::new(hyper::upgrade::on(response).await?)))
}

async fn connect_socks(target: &Target, parent: &ParentProxy) -> Result<TcpStream> {
    let mut connector = SocksV5::new(uri(&parent.target)?, HttpConnector::new());
    if let Some(credentials) = parent.credentials.clone() {
        connector = connector.with_auth(credentials.user, credentials.password);
    }
    let stream = connector
        .oneshot(uri(target)?)
        .await
        .map_err(|error| anyhow!("SOCKS: {error:?}"))?
        .into_inner();
    set_stream_options(&stream)?;
    Ok(stream)
}

fn uri(target: &Target) -> Result<Uri> {
    Ok(format!("http://{target}").parse()?)
}
