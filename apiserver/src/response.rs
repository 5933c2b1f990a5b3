//! HTTP responses: JSON, Status and streamed bodies.

mod gzip;
mod precompressed;
pub(crate) mod socket;

use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll, ready},
};

use bytes::{Bytes, BytesMut};
use futures::Stream;
use http::{HeaderValue, Response, StatusCode, header};
use http_body_util::{BodyExt, Full, StreamBody, combinators::UnsyncBoxBody};
use hyper::body::{Body as _, Frame, SizeHint};
use kontiki_api::{object::Chunk, status::Status};
use serde_json::Value;
use tokio::sync::mpsc::{self, error::TryRecvError};

pub use gzip::{Plain, compress};
pub use precompressed::Precompressed;

/// An error while streaming a body.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;
/// A response body, buffered or streamed.
pub type Body = UnsyncBoxBody<Bytes, BodyError>;

/// Chunks are coalesced up to this size, the default HTTP/2 frame size. An extra frame costs more than the copy.
const COALESCE_BYTES: usize = 16 * 1024;
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// A fully buffered body.
#[must_use]
pub fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Drops the body of a `HEAD` response. hyper does this only for HTTP/1.
pub fn leave_out_contents(answer: &mut Response<Body>) {
    if let Some(length) = answer.body().size_hint().exact() {
        answer.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    *answer.body_mut() = full(Bytes::new());
}

/// A streamed body. Chunks that are ready at the same time are coalesced.
pub fn stream(chunks: impl Stream<Item = Bytes> + Send + Unpin + 'static) -> Body {
    use futures::StreamExt;
    let together = Coalesce { chunks: chunks.fuse(), next: None };
    StreamBody::new(together.map(|chunk| Ok(Frame::data(chunk)))).boxed_unsync()
}

/// A stream of the chunks that a producer future sends to a channel. Polling the stream drives the producer, which saves a task
/// and its wakeups.
pub struct Made<F> {
    /// `None` once the producer has finished, which closes the channel.
    maker: Option<Pin<Box<F>>>,
    chunks: mpsc::Receiver<Bytes>,
}

impl<F> Made<F> {
    /// `maker` must own the only sender of `chunks`.
    pub fn new(maker: F, chunks: mpsc::Receiver<Bytes>) -> Self {
        Self { maker: Some(Box::pin(maker)), chunks }
    }
}

impl<F: Future<Output = ()>> Stream for Made<F> {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Ok(chunk) = self.chunks.try_recv() {
            return Poll::Ready(Some(chunk));
        }
        if self.maker.as_mut().is_some_and(|maker| maker.as_mut().poll(context).is_ready()) {
            self.maker = None;
        }
        match self.chunks.try_recv() {
            Ok(chunk) => Poll::Ready(Some(chunk)),
            // The producer has registered this task's waker.
            Err(TryRecvError::Empty) => Poll::Pending,
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
        }
    }
}

/// Coalesces small chunks that are already available.
struct Coalesce<S> {
    chunks: futures::stream::Fuse<S>,
    /// The chunk that did not fit in the previous frame.
    next: Option<Bytes>,
}

impl<S: Stream<Item = Bytes> + Unpin> Stream for Coalesce<S> {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let first = match self.next.take() {
            Some(first) => first,
            None => match ready!(Pin::new(&mut self.chunks).poll_next(context)) {
                Some(first) => first,
                None => return Poll::Ready(None),
            },
        };
        let more = std::iter::from_fn(|| match Pin::new(&mut self.chunks).poll_next(context) {
            Poll::Ready(chunk) => chunk,
            // The waker is registered; the next chunk starts a new frame.
            Poll::Pending => None,
        });
        let (chunk, left) = coalesce(first, more);
        self.next = left;
        Poll::Ready(Some(chunk))
    }
}

/// Joins `first` with as many following chunks as fit. Also returns the first chunk that did not fit.
fn coalesce(first: Bytes, mut more: impl Iterator<Item = Bytes>) -> (Bytes, Option<Bytes>) {
    if first.len() >= COALESCE_BYTES {
        return (first, None);
    }
    let Some(second) = more.next() else { return (first, None) };
    if first.len() + second.len() > COALESCE_BYTES {
        return (first, Some(second));
    }
    let mut all = BytesMut::with_capacity(COALESCE_BYTES);
    all.extend_from_slice(&first);
    all.extend_from_slice(&second);
    for chunk in more {
        if all.len() + chunk.len() > COALESCE_BYTES {
            return (all.freeze(), Some(chunk));
        }
        all.extend_from_slice(&chunk);
    }
    (all.freeze(), None)
}

/// Builds a response of known length from buffered chunks.
#[must_use]
pub fn of_chunks(code: StatusCode, content_type: HeaderValue, chunks: Vec<Chunk>) -> Response<Body> {
    let all = Arc::new(chunks);
    let body = Pieces { all: all.clone(), next: 0, remaining: all.iter().map(Chunk::size).sum() }
        .map_err(|never| match never {})
        .boxed_unsync();
    let mut response = with_body(code, content_type, body);
    response.extensions_mut().insert(gzip::Plain(all));
    response
}

struct Pieces {
    all: Arc<Vec<Chunk>>,
    next: usize,
    /// Total size of the chunks from `next` on.
    remaining: usize,
}

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        if self.next == self.all.len() {
            return Poll::Ready(None);
        }
        let (rest, mut size) = (&self.all[self.next..], 0);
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
        self.next >= self.all.len()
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
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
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
    with_body(code, HeaderValue::from_static("text/plain; charset=utf-8"), full(Bytes::from(text.into())))
}

/// An empty 204 response.
#[must_use]
pub fn nothing() -> Response<Body> {
    let mut answer = Response::new(full(Bytes::new()));
    *answer.status_mut() = StatusCode::NO_CONTENT;
    answer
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
    use futures::StreamExt;

    use super::*;

    fn piece(length: usize) -> Bytes {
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
        let whole = of_chunks(StatusCode::OK, JSON, sent.map(piece).map(Chunk::from).to_vec()).into_body();
        assert_eq!(whole.size_hint().exact().unwrap(), sent.iter().sum::<usize>() as u64);
        assert_eq!(lengths(whole).await, received);
        assert_eq!(lengths(stream(futures::stream::iter(sent.map(piece)))).await, received);
    }

    #[tokio::test]
    async fn chunk_is_sent_without_waiting_for_the_next() {
        let (sender, receiver) = tokio::sync::mpsc::channel(4);
        let mut body = stream(tokio_stream::wrappers::ReceiverStream::new(receiver).boxed());
        for length in [3, 4] {
            sender.send(piece(length)).await.unwrap();
            assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap().len(), length);
        }
    }
}
