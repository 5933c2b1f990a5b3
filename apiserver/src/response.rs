//! HTTP responses: JSON, Status and streamed bodies.

mod gzip;
mod precompressed;
mod producer;
pub(crate) mod socket;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use futures::Stream;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Body as _, Frame, SizeHint};
use kontiki_api::{object::Chunk, status::Status};
use serde_json::Value;

pub use gzip::{UncompressedChunks, compress};
pub use precompressed::Precompressed;
pub use producer::Outbox;

/// An error while streaming a body.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;
/// A response body, buffered or streamed.
pub type Body = UnsyncBoxBody<Bytes, BodyError>;

/// Chunks are coalesced up to this size, the default HTTP/2 frame size. An extra frame costs more
/// than the copy.
const COALESCE_BYTES: usize = 16 * 1024;
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// A fully buffered body.
#[must_use]
pub fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Drops the body of a `HEAD` response. hyper does this only for HTTP/1.
pub fn strip_body(response: &mut Response<Body>) {
    if let Some(length) = response.body().size_hint().exact() {
        response.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    *response.body_mut() = full(Bytes::new());
}

pub fn stream(chunks: impl Stream<Item = Bytes> + Send + 'static) -> Body {
    StreamBody::new(futures::StreamExt::map(chunks, |chunk| Ok(Frame::data(chunk)))).boxed_unsync()
}

/// Builds a response of known length from buffered chunks.
#[must_use]
pub fn from_chunks(
    code: StatusCode,
    content_type: HeaderValue,
    chunks: Vec<Chunk>,
) -> Response<Body> {
    let shared_chunks = Arc::new(chunks);
    let body = ChunkBody {
        chunks: shared_chunks.clone(),
        next: 0,
        remaining: shared_chunks.iter().map(Chunk::size).sum(),
    }
    .map_err(|never| match never {})
    .boxed_unsync();
    let mut response = with_body(code, content_type, body);
    response.extensions_mut().insert(gzip::UncompressedChunks(shared_chunks));
    response
}

struct ChunkBody {
    chunks: Arc<Vec<Chunk>>,
    next: usize,
    /// Total size of the chunks from `next` on.
    remaining: usize,
}

impl http_body::Body for ChunkBody {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        _: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.next == self.chunks.len() {
            return Poll::Ready(None);
        }
        let rest = &self.chunks[self.next..];
        let mut size = 0;
        let fitting = rest.iter().take_while(|chunk| {
            size += chunk.size();
            size <= COALESCE_BYTES
        });
        let count = fitting.count().max(1);
        let chunk = Chunk::join(&rest[..count]);
        self.next += count;
        self.remaining -= chunk.len();
        Poll::Ready(Some(Ok(Frame::data(chunk))))
    }

    fn is_end_stream(&self) -> bool {
        self.next >= self.chunks.len()
    }

    fn size_hint(&self) -> SizeHint {
        SizeHint::with_exact(self.remaining as u64)
    }
}

/// Builds a response with `Content-Type` and the default `Cache-Control` header.
#[must_use]
pub fn with_body(code: StatusCode, content_type: HeaderValue, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response
        .headers_mut()
        .insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

/// Builds a response from already encoded JSON.
#[must_use]
pub fn json_bytes(code: StatusCode, bytes: Bytes) -> Response<Body> {
    with_body(code, JSON, full(bytes))
}

#[must_use]
pub fn json(code: StatusCode, value: &Value) -> Response<Body> {
    json_bytes(code, Bytes::from(value.to_string()))
}

#[must_use]
pub fn text(code: StatusCode, text: impl Into<String>) -> Response<Body> {
    with_body(
        code,
        HeaderValue::from_static("text/plain; charset=utf-8"),
        full(Bytes::from(text.into())),
    )
}

/// An empty 204 response.
#[must_use]
pub fn no_content() -> Response<Body> {
    let mut response = Response::new(full(Bytes::new()));
    *response.status_mut() = StatusCode::NO_CONTENT;
    response
}

/// Builds a JSON Status response, with `Retry-After` if the status has a retry delay.
#[must_use]
pub fn status(status: &Status) -> Response<Body> {
    let code = StatusCode::from_u16(status.code).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    let mut body = serde_json::to_vec(status).unwrap_or_default();
    body.push(b'\n');
    let mut response = json_bytes(code, Bytes::from(body));
    let seconds = status.details.as_ref().map_or(0, |details| details.retry_after_seconds);
    if seconds > 0 {
        response.headers_mut().insert(header::RETRY_AFTER, HeaderValue::from(seconds));
    }
    response
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn chunk_of_length(length: usize) -> Bytes {
        Bytes::from(vec![b'x'; length])
    }

    async fn lengths(mut body: Body) -> Vec<usize> {
        let mut lengths = Vec::new();
        while let Some(frame) = body.frame().await {
            lengths.push(frame.unwrap().into_data().unwrap().len());
        }
        lengths
    }

    #[tokio::test]
    async fn small_chunks_are_coalesced_without_loss() {
        let sent = [10, 20, COALESCE_BYTES - 30, 1, 3 * COALESCE_BYTES, 5, COALESCE_BYTES, 7];
        let received = [COALESCE_BYTES, 1, 3 * COALESCE_BYTES, 5, COALESCE_BYTES, 7];
        let body =
            from_chunks(StatusCode::OK, JSON, sent.map(chunk_of_length).map(Chunk::from).to_vec())
                .into_body();
        assert_eq!(body.size_hint().exact().unwrap(), sent.iter().sum::<usize>() as u64);
        assert_eq!(lengths(body).await, received);
    }
}
