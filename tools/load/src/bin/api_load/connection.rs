//! A client connection to an API server over HTTP/2 and TLS, with reqwest or with the minimal
//! client.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use http::Uri;
use kontiki_client::https::HttpsConfig;
use kontiki_load::{
    http2::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, Call, Http2, Name},
    settings::is_stock_client,
};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{grpc, stock::Stock};

/// Maximum bytes of an error response to display.
const SHOWN_MAX: usize = 500;

/// The gzip magic bytes.
const GZIP: &[u8] = &[0x1f, 0x8b];
/// Prefixes of uncompressed bodies: JSON, protobuf, and the first byte of a protobuf watch event's
/// length or of a gRPC message.
const BEGINNINGS: [&[u8]; 3] = [b"{", b"k8s\0", b"\0"];
/// Prefixes of a Status object in JSON and in protobuf.
const STATUS_PREFIXES: [&[u8]; 2] =
    [br#"{"kind":"Status""#, b"k8s\0\x0a\x0c\x0a\x02v1\x12\x06Status"];

pub struct Request {
    /// The HTTP method, such as `GET`.
    pub method: &'static str,
    /// The path, including the query string.
    pub path: String,
    /// The body's `Content-Type`.
    pub media: &'static str,
    /// Empty for a read.
    pub body: Vec<u8>,
    /// The `Accept` header.
    pub accept: &'static str,
    /// Whether to request a gzip-compressed response.
    pub is_compressed: bool,
}

impl Request {
    /// Infers success from the first bytes of the body, because response headers are not decoded.
    fn is_answered_by(&self, first: &[u8]) -> bool {
        let begins =
            |beginnings: &[&[u8]]| beginnings.iter().any(|beginning| first.starts_with(beginning));
        if self.is_compressed {
            begins(&[GZIP])
        } else {
            begins(&BEGINNINGS) && !begins(&STATUS_PREFIXES)
        }
    }
}

/// A connection to the first of a cluster's servers.
pub enum Connection {
    /// The minimal client from `kontiki_load::http2`.
    Minimal(Box<Http2<TlsStream<TcpStream>>>),
    /// The stock client, based on reqwest.
    Stock(Stock),
}

impl Connection {
    /// Connects with the configured client certificate.
    pub async fn open(config: &HttpsConfig) -> Result<Self> {
        let server: Uri = config.servers.first().context("no server is configured")?.parse()?;
        if is_stock_client()? {
            return Ok(Self::Stock(Stock::connect(&server, tls(config)?).await?));
        }
        let host = server.host().context("the server URL has no host")?.trim_matches(['[', ']']);
        let stream = TcpStream::connect((host, server.port_u16().unwrap_or(443))).await?;
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(Arc::new(tls(config)?))
            .connect(ServerName::try_from(host.to_owned())?, stream)
            .await?;
        let authority = server.authority().map(ToString::to_string).unwrap_or_default();
        Ok(Self::Minimal(Box::new(Http2::begin(stream, true, authority).await?)))
    }

    /// Sends a request and reads the whole response. Fails on an error response.
    pub async fn ask(&mut self, request: &Request) -> Result<()> {
        self.read(request, |_| true).await
    }

    /// Sends a request and passes each response chunk to `look`, until the body ends or `look`
    /// returns false. An empty chunk represents the response headers.
    pub async fn read(
        &mut self,
        request: &Request,
        mut look: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        let http2 = match self {
            Self::Minimal(http2) => http2,
            Self::Stock(stock) => return stock.read(request, look).await,
        };
        let Request { method, path, media, body, accept, is_compressed } = request;
        let mut headers = vec![if *media == grpc::MEDIA_TYPE {
            (Name::Text("te"), "trailers")
        } else {
            (ACCEPT, *accept)
        }];
        headers.extend((!body.is_empty()).then_some((CONTENT_TYPE, *media)));
        headers.extend(is_compressed.then_some((ACCEPT_ENCODING, "gzip")));
        http2.call(&Call { method, path, headers: &headers, body, is_open: false }).await?;
        let mut has_begun = false;
        while let Some(chunk) = http2.next().await? {
            let is_refused = !has_begun && !chunk.is_empty() && !request.is_answered_by(chunk);
            ensure!(
                !is_refused,
                "{}",
                String::from_utf8_lossy(&chunk[..chunk.len().min(SHOWN_MAX)])
            );
            has_begun |= !chunk.is_empty();
            if !look(chunk) {
                return Ok(());
            }
        }
        ensure!(has_begun, "the response body is empty");
        Ok(())
    }
}

fn tls(config: &HttpsConfig) -> Result<rustls::ClientConfig> {
    let mut roots = rustls::RootCertStore::empty();
    for certificate in CertificateDer::pem_slice_iter(config.authority_pem.as_bytes()) {
        roots.add(certificate?)?;
    }
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?;
    let identity = config.identity.clone().context("no client certificate is configured")?;
    let mut tls = builder.with_root_certificates(roots).with_client_cert_resolver(identity);
    tls.alpn_protocols = vec![b"h2".to_vec()];
    Ok(tls)
}
