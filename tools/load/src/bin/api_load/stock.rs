//! The stock client: reqwest with its default HTTP/2 settings. Response bodies are received in full
//! but not decoded.

use anyhow::{Result, bail, ensure};
use http::{
    Uri,
    header::{ACCEPT, ACCEPT_ENCODING, CONTENT_TYPE},
};

use crate::{connection::Request, grpc};

/// A client with a connection of its own.
pub struct StockClient {
    client: reqwest::Client,
    /// The server's URL without a trailing slash.
    server: String,
}

impl StockClient {
    /// Sends one request, so that the TLS handshake is not part of the measurement.
    pub async fn connect(server: &Uri, tls: rustls::ClientConfig) -> Result<Self> {
        let client = reqwest::Client::builder()
            .tls_backend_preconfigured(tls)
            .http2_prior_knowledge()
            .no_proxy()
            .build()?;
        let server = server.to_string().trim_end_matches('/').to_owned();
        client.get(format!("{server}/version")).send().await?.error_for_status()?.bytes().await?;
        Ok(Self { client, server })
    }

    /// Sends a request. Passes an empty chunk to `visit` for the response headers, then passes body
    /// chunks until `visit` returns false.
    pub async fn read(
        &self,
        request: &Request,
        mut visit: impl FnMut(&[u8]) -> bool,
    ) -> Result<()> {
        let Request { method, path, media_type, body, accept, is_compressed } = request;
        ensure!(*media_type != grpc::MEDIA_TYPE, "the gRPC workloads need LOAD_CLIENT=minimal");
        let mut builder = self
            .client
            .request(method.parse()?, format!("{}{path}", self.server))
            .header(ACCEPT, *accept);
        if !body.is_empty() {
            builder = builder.header(CONTENT_TYPE, *media_type).body(body.clone());
        }
        if *is_compressed {
            builder = builder.header(ACCEPT_ENCODING, "gzip");
        }
        let mut response = builder.send().await?;
        let status = response.status();
        if !status.is_success() {
            bail!("{method} {path}: {status}: {}", response.text().await?);
        }
        let mut wants_more = visit(&[]);
        while wants_more && let Some(chunk) = response.chunk().await? {
            wants_more = chunk.is_empty() || visit(&chunk);
        }
        Ok(())
    }
}
