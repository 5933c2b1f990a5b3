//! Egress through a proxy, configured by the environment or by a kubeconfig, for networks without a
//! direct route.
//!
//! Opens a tunnel to the target through the proxy. A plain HTTP request is instead forwarded by an
//! HTTP proxy, because such proxies usually allow tunnels only to port 443. Services are inside the
//! cluster and are reached directly.
//! <https://kubernetes.io/docs/concepts/configuration/organize-cluster-access-kubeconfig/#proxy>

use std::{
    net::IpAddr,
    sync::{Arc, LazyLock},
};

use anyhow::{Context, anyhow, bail};
use bytes::Bytes;
use http::{Request, Uri, header, request::Builder};
use http_body_util::Empty;
use hyper_util::{
    client::{
        legacy::connect::proxy::SocksV5,
        proxy::matcher::{Intercept, Matcher},
    },
    rt::TokioIo,
};
use kontiki_host::no_proxy::NoProxy;
use rustls::{ClientConfig, pki_types::ServerName};
use tokio::{
    io::{AsyncRead, AsyncWrite},
    net::TcpStream,
};
use tokio_rustls::{TlsConnector, client::TlsStream};
use tokio_util::either::Either;
use tower::Service;

use super::{ConfigError, Target, dial, http1_handshake, tls, transport_error};

/// The transport to a server: plain TCP, or TLS to an HTTPS proxy.
pub(super) type Transport = Either<TcpStream, Box<TlsStream<TcpStream>>>;

/// `HTTPS_PROXY` and `NO_PROXY`, read on first use.
static ENVIRONMENT: LazyLock<(Matcher, NoProxy)> = LazyLock::new(|| {
    let value = |names: [&str; 2]| {
        names
            .into_iter()
            .find_map(|name| std::env::var(name).ok().filter(|value| !value.is_empty()))
    };
    parse(
        &value(["HTTPS_PROXY", "https_proxy"]).unwrap_or_default(),
        &value(["NO_PROXY", "no_proxy"]).unwrap_or_default(),
    )
});

fn parse(https_proxy: &str, no_proxy: &str) -> (Matcher, NoProxy) {
    (
        Matcher::builder().https(https_proxy).build(),
        NoProxy::parse(no_proxy).including_parent_domains(),
    )
}

/// The proxy to use for a target, if any.
pub(super) fn for_target(target: &Target) -> Option<Intercept> {
    if target.proxy.is_empty() {
        return from_environment(&ENVIRONMENT, target);
    }
    from_kubeconfig(target)
}

/// The proxy that the target's kubeconfig names. `None` if it names none, or if its URL is not a
/// proxy's.
pub(super) fn from_kubeconfig(target: &Target) -> Option<Intercept> {
    Matcher::builder().all(target.proxy.as_str()).build().intercept(&uri(target)?)
}

/// Loopback addresses and Services bypass the environment's proxy.
fn from_environment((proxy, no_proxy): &(Matcher, NoProxy), target: &Target) -> Option<Intercept> {
    let is_loopback = target.host == "localhost"
        || target.host.parse().is_ok_and(|address: IpAddr| address.is_loopback());
    let is_direct =
        is_loopback || target.service.is_some() || no_proxy.matches(&target.host, target.port);
    if is_direct { None } else { proxy.intercept(&uri(target)?) }
}

fn uri(target: &Target) -> Option<Uri> {
    Uri::builder().scheme("https").authority(target.authority()).path_and_query("/").build().ok()
}

/// Connects to a target through a proxy. An HTTPS proxy is verified with the target's TLS
/// configuration.
pub(super) async fn connect(
    proxy: &Intercept,
    target: &Target,
    config: &Arc<ClientConfig>,
) -> anyhow::Result<Transport> {
    if is_socks(proxy) {
        return connect_socks(address(proxy, 1080), proxy, target).await.map(Either::Left);
    }
    let stream = dial_proxy(proxy, || Ok(Arc::clone(config))).await?;
    tunnel(stream, proxy, target).await
}

/// Opens a connection for plain HTTP requests to a target, which [`plain_request`] builds.
/// `HTTPS_PROXY` does not apply.
pub(super) async fn connect_plain(
    target_address: &str,
    target: &Target,
) -> anyhow::Result<Transport> {
    match from_kubeconfig(target) {
        None => dial(target_address).await.map(Either::Left),
        Some(proxy) if is_socks(&proxy) => {
            connect_socks(address(&proxy, 1080), &proxy, target).await.map(Either::Left)
        }
        Some(proxy) => dial_proxy(&proxy, || tls::config(target.trust(), None)).await,
    }
}

/// Starts a plain HTTP request to a target. An HTTP proxy needs the absolute URL, and its
/// credentials in every request.
pub(super) fn plain_request(target: &Target) -> Builder {
    let Some(proxy) = from_kubeconfig(target).filter(|proxy| !is_socks(proxy)) else {
        return Request::builder().uri(&target.path);
    };
    let request = Request::builder().uri(format!("http://{}{}", target.authority(), target.path));
    match proxy.basic_auth() {
        Some(authorization) => request.header(header::PROXY_AUTHORIZATION, authorization),
        None => request,
    }
}

fn is_socks(proxy: &Intercept) -> bool {
    matches!(proxy.uri().scheme_str(), Some("socks5" | "socks5h"))
}

fn address(proxy: &Intercept, default_port: u16) -> String {
    let uri = proxy.uri();
    format!("{}:{}", uri.host().unwrap_or_default(), uri.port_u16().unwrap_or(default_port))
}

/// Connects to an HTTP or HTTPS proxy. `config` is called only for the latter.
async fn dial_proxy(
    proxy: &Intercept,
    config: impl FnOnce() -> Result<Arc<ClientConfig>, ConfigError>,
) -> anyhow::Result<Transport> {
    const CONTEXT: &str = "proxyconnect tcp";
    match proxy.uri().scheme_str().unwrap_or_default() {
        "http" => dial(&address(proxy, 80)).await.map(Either::Left).context(CONTEXT),
        "https" => {
            let name = proxy.uri().host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
            let name = ServerName::try_from(name).context(CONTEXT)?;
            let connector = TlsConnector::from(config().context(CONTEXT)?);
            let stream = dial(&address(proxy, 443)).await.context(CONTEXT)?;
            let tls_stream = connector
                .connect(name, stream)
                .await
                .map_err(|error| tls::handshake_error(&error))
                .context(CONTEXT)?;
            Ok(Either::Right(Box::new(tls_stream)))
        }
        other => Err(anyhow!("unknown scheme {other:?}").context(CONTEXT)),
    }
}

async fn connect_socks(
    address: String,
    proxy: &Intercept,
    target: &Target,
) -> anyhow::Result<TcpStream> {
    let stream = dial(&address).await.with_context(|| format!("socks connect tcp {address}"))?;
    let mut stream = Some(TokioIo::new(stream));
    let connector = tower::service_fn(move |_| {
        std::future::ready(stream.take().ok_or(std::io::ErrorKind::NotConnected))
    });
    let mut socks = SocksV5::new(proxy.uri().clone(), connector);
    if let Some((user, password)) = proxy.raw_auth() {
        socks = socks.with_auth(user.to_owned(), password.to_owned());
    }
    let destination = uri(target).context("invalid host")?;
    let stream = socks
        .call(destination)
        .await
        .map_err(|error| anyhow!("socks connect tcp {address}: {error}"))?;
    Ok(stream.into_inner())
}

/// Opens a tunnel to the target with HTTP `CONNECT`.
async fn tunnel<S>(stream: S, proxy: &Intercept, target: &Target) -> anyhow::Result<S>
where
    S: AsyncRead + AsyncWrite + Unpin + Send + 'static,
{
    let mut sender = http1_handshake(stream).await?;
    let authority = target.authority();
    let mut request = Request::connect(&authority).header(header::HOST, &authority);
    if let Some(authorization) = proxy.basic_auth() {
        request = request.header(header::PROXY_AUTHORIZATION, authorization);
    }
    let request = request.body(Empty::<Bytes>::new()).map_err(anyhow::Error::msg)?;
    let response = sender.send_request(request).await.map_err(|error| transport_error(&error))?;
    if !response.status().is_success() {
        bail!(response.status().canonical_reason().unwrap_or("unknown status code"));
    }
    let stream = hyper::upgrade::on(response).await.map_err(anyhow::Error::msg)?;
    // The client sends first in TLS, so no bytes from the server have been buffered.
    let stream = stream
        .downcast::<TokioIo<S>>()
        .map_err(|_| anyhow!("the proxy tunnel has an unexpected stream type"))?;
    Ok(stream.io.into_inner())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::time::Duration;

    use serde_json::json;
    use tokio::{
        io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader, copy_bidirectional},
        net::TcpListener,
        sync::mpsc,
    };

    use super::*;
    use crate::{
        outbound::{LoadError, kubeconfig::Server},
        testing::extension::{Extension, acceptor, json as answer_json},
    };

    /// Serves one `CONNECT` tunnel and sends the request head to `sender`.
    async fn serve_connect(
        client: impl AsyncRead + AsyncWrite + Unpin + Send + 'static,
        sender: mpsc::Sender<String>,
    ) {
        let mut client = BufReader::new(client);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(client.read_line(&mut head).await.unwrap(), 0);
        }
        let mut upstream = TcpStream::connect(head.split(' ').nth(1).unwrap()).await.unwrap();
        sender.send(head).await.unwrap();
        client.write_all(b"HTTP/1.1 200 OK\r\n\r\n").await.unwrap();
        let _ = copy_bidirectional(&mut client, &mut upstream).await;
    }

    /// Serves one SOCKS5 tunnel for the user `me` and sends the target address to `sender`.
    async fn serve_socks(mut client: TcpStream, sender: mpsc::Sender<String>) {
        let mut received = [0; 32];
        client.read_exact(&mut received[..3]).await.unwrap();
        assert_eq!(
            received[..3],
            [5, 1, 2],
            "the client offers only username/password authentication"
        );
        client.write_all(&[5, 2]).await.unwrap();
        client.read_exact(&mut received[..11]).await.unwrap();
        assert_eq!(&received[..11], b"\x01\x02me\x06secret");
        client.write_all(&[1, 0]).await.unwrap();
        client.read_exact(&mut received[..16]).await.unwrap();
        assert_eq!(&received[..14], b"\x05\x01\x00\x03\x09localhost");
        let address = format!("localhost:{}", u16::from_be_bytes([received[14], received[15]]));
        let mut upstream = TcpStream::connect(&address).await.unwrap();
        sender.send(address).await.unwrap();
        client.write_all(&[5, 0, 0, 1, 0, 0, 0, 0, 0, 0]).await.unwrap();
        let _ = copy_bidirectional(&mut client, &mut upstream).await;
    }

    /// Calls a webhook through a proxy with this scheme. Returns the webhook's port and the request
    /// that the proxy received.
    async fn call_through_proxy(scheme: &str) -> (u16, String) {
        let webhook = Extension::start(&["localhost"], None, |_| async {
            answer_json(200, &json!({"known": true}))
        })
        .await;
        let acceptor = acceptor(&webhook.ca.sign("proxy", &["localhost"]), None);
        let listener = TcpListener::bind("localhost:0").await.unwrap();
        let proxy =
            format!("{scheme}://me:secret@localhost:{}", listener.local_addr().unwrap().port());
        let (sender, mut receiver) = mpsc::channel(8);
        let scheme = scheme.to_owned();
        tokio::spawn(async move {
            let (client, _) = listener.accept().await.unwrap();
            match scheme.as_str() {
                "http" => serve_connect(client, sender).await,
                "https" => serve_connect(acceptor.accept(client).await.unwrap(), sender).await,
                _ => serve_socks(client, sender).await,
            }
        });
        let config = webhook.client_config("/");
        let cluster = json!({
            "server": config["url"],
            "certificate-authority-data": config["caBundle"],
            "proxy-url": proxy,
        });
        let kubeconfig = json!({ "clusters": [{ "cluster": cluster }] }).to_string();
        let server = Server::parse(kubeconfig.as_bytes(), |_| Ok(Vec::new())).unwrap();
        assert_eq!(
            server.post(&json!({}), Duration::from_secs(60)).await.unwrap(),
            json!({"known": true}),
            "{proxy}"
        );
        (webhook.port, receiver.recv().await.unwrap())
    }

    #[tokio::test]
    async fn webhook_is_called_through_kubeconfig_proxy_url() {
        for scheme in ["http", "https"] {
            let (port, head) = call_through_proxy(scheme).await;
            assert!(head.starts_with(&format!("CONNECT localhost:{port} HTTP/1.1\r\n")), "{head}");
            assert!(
                head.to_lowercase().contains("proxy-authorization: basic bwu6c2vjcmv0\r\n"),
                "{head}"
            );
        }
        let (port, address) = call_through_proxy("socks5").await;
        assert_eq!(address, format!("localhost:{port}"));
    }

    fn webhook_with_proxy(url: &str, proxy: &str) -> Result<Server, LoadError> {
        let kubeconfig =
            json!({ "clusters": [{ "cluster": { "server": url, "proxy-url": proxy } }] })
                .to_string();
        Server::parse(kubeconfig.as_bytes(), |_| Ok(Vec::new()))
    }

    /// Responds to one request, and returns its head in lower case.
    async fn respond_once(listener: &TcpListener) -> String {
        let mut stream = BufReader::new(listener.accept().await.unwrap().0);
        let mut head = String::new();
        while !head.ends_with("\r\n\r\n") {
            assert_ne!(stream.read_line(&mut head).await.unwrap(), 0);
        }
        stream.read_exact(&mut [0; b"{}".len()]).await.unwrap();
        stream.write_all(b"HTTP/1.1 200 OK\r\nContent-Length: 4\r\n\r\ntrue").await.unwrap();
        head.to_lowercase()
    }

    #[tokio::test]
    async fn plain_http_webhook_is_called_through_kubeconfig_proxy_url() {
        let webhook = TcpListener::bind("localhost:0").await.unwrap();
        let proxy = TcpListener::bind("localhost:0").await.unwrap();
        let webhook_address = format!("localhost:{}", webhook.local_addr().unwrap().port());
        let proxy_port = proxy.local_addr().unwrap().port();
        let call = async |scheme: &str| {
            let proxy_url = format!("{scheme}://me:secret@localhost:{proxy_port}");
            let server =
                webhook_with_proxy(&format!("http://{webhook_address}/review"), &proxy_url)
                    .unwrap();
            assert_eq!(
                server.post(&json!({}), Duration::from_secs(60)).await.unwrap(),
                json!(true),
                "{proxy_url}"
            );
        };

        let forwarded = async {
            tokio::select! {
                head = respond_once(&proxy) => head,
                _ = webhook.accept() => panic!("the webhook was called directly"),
            }
        };
        let ((), head) = tokio::join!(call("http"), forwarded);
        assert!(
            head.starts_with(&format!("post http://{webhook_address}/review http/1.1\r\n")),
            "{head}"
        );
        assert!(head.contains("proxy-authorization: basic bwu6c2vjcmv0\r\n"), "{head}");

        let (sender, mut receiver) = mpsc::channel(1);
        tokio::spawn(async move { serve_socks(proxy.accept().await.unwrap().0, sender).await });
        let ((), head) = tokio::join!(call("socks5"), respond_once(&webhook));
        assert!(
            head.starts_with("post /review http/1.1\r\n") && !head.contains("proxy-authorization"),
            "{head}"
        );
        assert_eq!(receiver.try_recv(), Ok(webhook_address.clone()));
    }

    #[test]
    fn unusable_proxy_url_is_refused_without_its_password() {
        for proxy in ["ftp://me:secret@localhost:21", "http://me:secret@local host"] {
            let error = webhook_with_proxy("https://localhost/", proxy).unwrap_err().to_string();
            assert!(error.starts_with("proxy-url") && !error.contains("secret"), "{error}");
        }
    }

    #[test]
    fn environment_proxy_applies_only_to_external_hosts() {
        let environment = parse("proxy.example:3128", "10.0.0.0/8,.inner.example");
        let is_proxied = |config: serde_json::Value| {
            let target = Target::from_client_config(&config).unwrap();
            from_environment(&environment, &target)
                .is_some_and(|proxy| *proxy.uri() == "http://proxy.example:3128/")
        };
        for (url, expected) in [
            ("https://issuer.example/x", true),
            ("https://[2001:db8::1]:8443/", true),
            ("https://a.inner.example", false),
            ("https://inner.example", false),
            ("https://10.1.2.3", false),
            ("https://localhost:1", false),
            ("https://127.0.0.2", false),
        ] {
            assert_eq!(is_proxied(json!({ "url": url })), expected, "{url}");
        }
        assert!(
            !is_proxied(json!({ "service": { "namespace": "a", "name": "b" } })),
            "in-cluster Services bypass the proxy"
        );
    }
}
