//! Downloads a blob, resumes with `Range` when the connection breaks, and verifies its size and
//! digest.

use std::time::Duration;

use http::{HeaderMap, HeaderValue, Method, StatusCode, header};
use reqwest::Response;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use url::Url;

use super::{
    Descriptor, Registry, RegistryError,
    transport::{Request, header_text},
};
use crate::images::digest::Hasher;

/// Retry delays in milliseconds. The backoff resets after an attempt that receives new bytes.
const RETRY_DELAYS_MS: [u64; 5] = [100, 1000, 2000, 4000, 8000];

struct Download<'a, W> {
    blob: &'a Descriptor,
    out: &'a mut W,
    /// Number of bytes written and hashed so far.
    received: u64,
    hasher: Hasher,
}

impl Registry<'_> {
    /// Writes a blob to `out`. It is fetched from the repository, or from `external`, one of a
    /// foreign layer's URLs.
    pub async fn download<W: AsyncWrite + Unpin>(
        &self,
        blob: &Descriptor,
        external: Option<&Url>,
        out: &mut W,
    ) -> Result<(), RegistryError> {
        let mut download =
            Download { blob, out, received: 0, hasher: Hasher::for_digest(&blob.digest) };
        let mut backoff = RETRY_DELAYS_MS.iter();
        let mut supports_ranges = true;
        loop {
            let received_before = download.received;
            let offset = if supports_ranges { received_before } else { 0 };
            let result = match self.open(blob, external, offset).await {
                Ok(response) => {
                    match first_byte(&response).filter(|first| *first <= received_before) {
                        Some(first) => download.append(response, first).await,
                        None => Err(RegistryError::Status(
                            StatusCode::RANGE_NOT_SATISFIABLE,
                            "unexpected Content-Range".to_owned(),
                        )),
                    }
                }
                Err(error) => Err(error),
            };
            let error = match result {
                Ok(()) => return download.finish().await,
                Err(RegistryError::Status(StatusCode::RANGE_NOT_SATISFIABLE, _)) if offset > 0 => {
                    supports_ranges = false;
                    continue;
                }
                Err(error @ RegistryError::Transport(_))
                    if download.received > 0 || self.transport.prefers_retries() =>
                {
                    error
                }
                Err(error @ RegistryError::Status(status, _))
                    if status.is_server_error() && download.received > 0 =>
                {
                    error
                }
                Err(error) => return Err(error),
            };
            if download.received > received_before {
                backoff = RETRY_DELAYS_MS.iter();
            }
            let Some(delay_ms) = backoff.next() else { return Err(error) };
            tracing::info!(
                digest = blob.digest,
                received = download.received,
                size = blob.size,
                %error,
                "resuming a download",
            );
            tokio::time::sleep(
                Duration::from_millis(*delay_ms).mul_f64(rand::random_range(0.5..1.5)),
            )
            .await;
        }
    }

    /// Requests a blob starting at `offset`. Redirect targets are not reused between attempts,
    /// because pre-signed URLs expire.
    async fn open(
        &self,
        blob: &Descriptor,
        external: Option<&Url>,
        offset: u64,
    ) -> Result<Response, RegistryError> {
        let range = HeaderValue::from_str(&format!("bytes={offset}-")).ok().filter(|_| offset > 0);
        let headers: HeaderMap = range.map(|range| (header::RANGE, range)).into_iter().collect();
        match external {
            Some(url) => {
                self.send_following_redirects(Request { headers, ..Request::get(url.clone()) })
                    .await
            }
            None => self.request(Method::GET, "blobs", &blob.digest, headers).await,
        }
    }
}

/// The position in the blob of a response's first byte. A server may ignore `Range` and send
/// everything.
fn first_byte(response: &Response) -> Option<u64> {
    match header_text(response, header::CONTENT_RANGE) {
        Some(range) => range
            .trim_start_matches("bytes")
            .trim_start_matches([' ', '='])
            .split_once('-')?
            .0
            .parse()
            .ok(),
        None => (response.status() != StatusCode::PARTIAL_CONTENT).then_some(0),
    }
}

impl<W: AsyncWrite + Unpin> Download<'_, W> {
    /// Appends the new bytes of a body that starts at `first`. Succeeds if that completes the blob.
    async fn append(&mut self, mut response: Response, first: u64) -> Result<(), RegistryError> {
        let Descriptor { digest, size, .. } = self.blob;
        let mut skip = self.received - first;
        loop {
            let chunk = match response.chunk().await {
                Ok(Some(chunk)) => chunk,
                _ if self.received == *size => return Ok(()),
                Ok(None) => {
                    return Err(RegistryError::Transport(format!(
                        "it ends after {} of {size} bytes",
                        self.received
                    )));
                }
                Err(error) => return Err(RegistryError::transport(response.url(), error)),
            };
            let skipped = usize::try_from(skip).unwrap_or(usize::MAX).min(chunk.len());
            let new = &chunk[skipped..];
            skip -= skipped as u64;
            self.received += new.len() as u64;
            if self.received > *size {
                return Err(RegistryError::Invalid(format!(
                    "{digest:.140} has more than the {size} bytes of its manifest"
                )));
            }
            self.hasher.update(new);
            self.out.write_all(new).await?;
        }
    }

    async fn finish(self) -> Result<(), RegistryError> {
        self.out.flush().await?;
        match self.hasher.finish() {
            digest if digest == self.blob.digest => Ok(()),
            digest => Err(RegistryError::Invalid(format!("its contents have the digest {digest}"))),
        }
    }
}
