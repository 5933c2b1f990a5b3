//! A client connection to an API server over HTTP/2 and TLS, with reqwest or with the minimal
//! client.

use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use http::Uri;
use kontiki_client::https::HttpsConfig;
use kontiki_load::{
    http2::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE, HeaderName, Http2Connection, Http2Request},
    settings::is_stock_client,
};
use rustls::pki_types::{CertificateDer, ServerName, pem::PemObject};
use tokio::net::TcpStream;
use tokio_rustls::{TlsConnector, client::TlsStream};

use crate::{grpc, stock::StockClient};

/// Maximum bytes of an error response to display.
const ERROR_BYTES_MAX: usize = 500;

/// The gzip magic bytes.
const GZIP_MAGIC: &[u8] = &[0x1f, 0x8b];
/// Prefixes of uncompressed bodies: JSON, protobuf, and the first byte of a protobuf watch event's
/// length or of a gRPC message.
const BODY_PREFIXES: [&[u8]; 3] = [b"{", b"k8s\0", b"\0"];
/// Prefixes of a Status object in JSON and in protobuf.
const STATUS_PREFIXES: [&[u8]; 2] =
    [br#"{"kind":"Status""#, b"k8s\0\x0a\x0c\x0a\x02v1\x12\x06Status"];

pub struct Request {
    /// The HTTP method, such as `GET`.
    pub method: &'static str,
    /// The path, including the query string.
    pub path: String,
    /// The body's `Content-Type`.
    pub media_type: &'static str,
    /// Empty for a read.
    pub body: Vec<u8>,
    /// The `Accept` header.
    pub accept: &'static str,
    /// Whether to request a gzip-compressed response.
    pub is_compressed: bool,
}

impl Request {
    /// Infers success from the first bytes of the body, because response headers are not decoded.
    fn is_success(&self, first_chunk: &[u8]) -> bool {
        let starts_with_any =
            |prefixes: &[&[u8]]| prefixes.iter().any(|prefix| first_chunk.starts_with(prefix));
        if self.is_compressed {
            starts_with_any(&[GZIP_MAGIC])
        } else {
            starts_with_any(&BODY_PREFIXES) && !starts_with_any(&STATUS_PREFIXES)
        }
    }
}

/// A connection to the first of a cluster's servers.
pub enum Connection {
    /// The minimal client from `kontiki_load::http2`.
    Minimal(Box<Http2Connection<TlsStream<TcpStream>>>),
    /// The stock client, based on reqwest.
    Stock(StockClient),
}

impl Connection {
    /// Connects with the configured client certificate.
    pub async fn open(config: &HttpsConfig) -> Result<Self> {
        let server: Uri = config.servers.first().context("no server is configured")?.parse()?;
        if is_stock_client()? {
            return Ok(Self::Stock(StockClient::connect(&server, tls(config)?).await?));
        }
        let host = server.host().context("the server URL has no host")?.trim_matches(['[', ']']);
        let stream = TcpStream::connect((host, server.port_u16().unwrap_or(443))).await?;
        stream.set_nodelay(true)?;
        let stream = TlsConnector::from(Arc::new(tls(config)?))
            .connect(ServerName::try_from(host.to_owned())?, stream)
            .await?;
        let authority = server.authority().map(ToString::to_string).unwrap_or_default();
        Ok(Self::Minimal(Box::new(Http2Connection::handshake(stream, true, authority).await?)))
    }

    /// Sends a request and reads the whole response. Fails on an error response.
    pub async fn send(&mut self, request: &Request) -> Result<()> {
        self.read(request, |_| true).await
    }

    /// Sends a request and passes each response chunk to `visit`, until the body ends or `visit`
    /// returns false. An empty chunk represents the response headers.
    pub async fn read(
        &mut self,
        request: &Request,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        let http2 = match self {
            Self::Minimal(http2) => http2,
            Self::Stock(stock) => return stock.read(request, visit).await,
        };
        let Request { method, path, media_type, body, accept, is_compressed } = request;
        let mut headers = vec![if *media_type == grpc::MEDIA_TYPE {
            (HeaderName::Literal("te"), "trailers")
        } else {
            (ACCEPT, *accept)
        }];
        headers.extend((!body.is_empty()).then_some((CONTENT_TYPE, *media_type)));
        headers.extend(is_compressed.then_some((ACCEPT_ENCODING, "gzip")));
        http2
            .send_request(&Http2Request {
                method,
                path,
                headers: &headers,
                body,
                keep_stream_open: false,
            })
            .await?;
        let mut has_body = false;
        while let Some(chunk) = http2.next_chunk().await? {
            let is_error = !has_body && !chunk.is_empty() && !request.is_success(chunk);
            ensure!(
                !is_error,
                "{}",
                String::from_utf8_lossy(&chunk[..chunk.len().min(ERROR_BYTES_MAX)])
            );
            has_body |= !chunk.is_empty();
            if !visit(chunk) {
                return Ok(());
            }
        }
        ensure!(has_body, "the response body is empty");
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
