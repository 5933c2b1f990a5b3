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
use kontiki_api::status::Status;
use serde_json::Value;
use tokio::sync::mpsc::{self, error::TryRecvError};

pub use gzip::{Plain, compress};
pub use precompressed::Precompressed;

/// What a body may fail with while it streams.
pub type BodyError = Box<dyn std::error::Error + Send + Sync>;
/// Body of an answer.
pub type Body = UnsyncBoxBody<Bytes, BodyError>;

/// Pieces up to so many bytes are sent together, in one frame of HTTP/2 of the usual size: a frame costs more than a copy of it.
const TOGETHER_BYTES: usize = 16 * 1024;
const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// A body that is there as a whole.
#[must_use]
pub fn full(bytes: Bytes) -> Body {
    Full::new(bytes).map_err(|never| match never {}).boxed_unsync()
}

/// Leaves the head alone, as `HEAD` wants it; hyper does so for HTTP/1 only.
pub fn leave_out_contents(answer: &mut Response<Body>) {
    if let Some(length) = answer.body().size_hint().exact() {
        answer.headers_mut().entry(header::CONTENT_LENGTH).or_insert(length.into());
    }
    *answer.body_mut() = full(Bytes::new());
}

/// A body of pieces. Those that wait are sent together.
pub fn stream(pieces: impl Stream<Item = Bytes> + Send + Unpin + 'static) -> Body {
    use futures::StreamExt;
    let together = Together { pieces: pieces.fuse(), next: None };
    StreamBody::new(together.map(|piece| Ok(Frame::data(piece)))).boxed_unsync()
}

/// What one future makes and puts into a queue, made where it is asked for: neither has a task of its own to be woken.
pub struct Made<F> {
    /// `None` once it has ended; with it ends the queue.
    maker: Option<Pin<Box<F>>>,
    pieces: mpsc::Receiver<Bytes>,
}

impl<F> Made<F> {
    /// Of a future that has the queue's only sender, and the queue.
    pub fn new(maker: F, pieces: mpsc::Receiver<Bytes>) -> Self {
        Self { maker: Some(Box::pin(maker)), pieces }
    }
}

impl<F: Future<Output = ()>> Stream for Made<F> {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        if let Ok(piece) = self.pieces.try_recv() {
            return Poll::Ready(Some(piece));
        }
        if self.maker.as_mut().is_some_and(|maker| maker.as_mut().poll(context).is_ready()) {
            self.maker = None;
        }
        match self.pieces.try_recv() {
            Ok(piece) => Poll::Ready(Some(piece)),
            // Whoever wakes the future wakes this task.
            Err(TryRecvError::Empty) => Poll::Pending,
            Err(TryRecvError::Disconnected) => Poll::Ready(None),
        }
    }
}

/// Small pieces as one, as far as they are there already.
struct Together<S> {
    pieces: futures::stream::Fuse<S>,
    /// What no longer fitted.
    next: Option<Bytes>,
}

impl<S: Stream<Item = Bytes> + Unpin> Stream for Together<S> {
    type Item = Bytes;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Bytes>> {
        let first = match self.next.take() {
            Some(first) => first,
            None => match ready!(Pin::new(&mut self.pieces).poll_next(context)) {
                Some(first) => first,
                None => return Poll::Ready(None),
            },
        };
        let more = std::iter::from_fn(|| match Pin::new(&mut self.pieces).poll_next(context) {
            Poll::Ready(piece) => piece,
            // The task is woken for it; then it is the first.
            Poll::Pending => None,
        });
        let (piece, left) = together(first, more);
        self.next = left;
        Poll::Ready(Some(piece))
    }
}

/// A piece and those after it that fit beside it; and the one that did not fit.
fn together(first: Bytes, mut more: impl Iterator<Item = Bytes>) -> (Bytes, Option<Bytes>) {
    if first.len() >= TOGETHER_BYTES {
        return (first, None);
    }
    let Some(second) = more.next() else { return (first, None) };
    if first.len() + second.len() > TOGETHER_BYTES {
        return (first, Some(second));
    }
    let mut all = BytesMut::with_capacity(TOGETHER_BYTES);
    all.extend_from_slice(&first);
    all.extend_from_slice(&second);
    for piece in more {
        if all.len() + piece.len() > TOGETHER_BYTES {
            return (all.freeze(), Some(piece));
        }
        all.extend_from_slice(&piece);
    }
    (all.freeze(), None)
}

/// An answer of pieces that are all there: its length is known.
#[must_use]
pub fn of_pieces(code: StatusCode, content_type: HeaderValue, pieces: Vec<Bytes>) -> Response<Body> {
    let all = Arc::new(pieces);
    let body = Pieces { all: all.clone(), next: 0, left: None }.map_err(|never| match never {}).boxed_unsync();
    let mut response = with_body(code, content_type, body);
    response.extensions_mut().insert(gzip::Plain(all));
    response
}

struct Pieces {
    all: Arc<Vec<Bytes>>,
    next: usize,
    /// What no longer fitted.
    left: Option<Bytes>,
}

impl Iterator for Pieces {
    type Item = Bytes;

    fn next(&mut self) -> Option<Bytes> {
        self.left.take().or_else(|| {
            self.next += 1;
            self.all.get(self.next - 1).cloned()
        })
    }
}

impl http_body::Body for Pieces {
    type Data = Bytes;
    type Error = std::convert::Infallible;

    fn poll_frame(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Self::Error>>> {
        let Some(first) = self.next() else { return Poll::Ready(None) };
        let (piece, left) = together(first, &mut *self);
        self.left = left;
        Poll::Ready(Some(Ok(Frame::data(piece))))
    }

    fn is_end_stream(&self) -> bool {
        self.left.is_none() && self.next >= self.all.len()
    }

    fn size_hint(&self) -> SizeHint {
        let rest = self.all.iter().skip(self.next).chain(&self.left);
        SizeHint::with_exact(rest.map(|piece| piece.len() as u64).sum())
    }
}

/// An answer with any body.
#[must_use]
pub fn with_body(code: StatusCode, content_type: HeaderValue, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = code;
    response.headers_mut().insert(header::CONTENT_TYPE, content_type);
    response.headers_mut().insert(header::CACHE_CONTROL, HeaderValue::from_static("no-cache, private"));
    response
}

/// JSON that is there as bytes.
#[must_use]
pub fn json_bytes(code: StatusCode, bytes: Bytes) -> Response<Body> {
    with_body(code, JSON, full(bytes))
}

/// JSON.
#[must_use]
pub fn json(code: StatusCode, value: &Value) -> Response<Body> {
    json_bytes(code, Bytes::from(value.to_string()))
}

/// Plain text.
#[must_use]
pub fn text(code: StatusCode, text: impl Into<String>) -> Response<Body> {
    with_body(code, HeaderValue::from_static("text/plain; charset=utf-8"), full(Bytes::from(text.into())))
}

/// 204.
#[must_use]
pub fn nothing() -> Response<Body> {
    let mut answer = Response::new(full(Bytes::new()));
    *answer.status_mut() = StatusCode::NO_CONTENT;
    answer
}

/// A failure.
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
    async fn small_pieces_travel_together_and_none_is_lost() {
        let sent = [10, 20, TOGETHER_BYTES - 30, 1, 3 * TOGETHER_BYTES, 5, TOGETHER_BYTES, 7];
        let received = [TOGETHER_BYTES, 1, 3 * TOGETHER_BYTES, 5, TOGETHER_BYTES, 7];
        let whole = of_pieces(StatusCode::OK, JSON, sent.map(piece).to_vec()).into_body();
        assert_eq!(whole.size_hint().exact().unwrap(), sent.iter().sum::<usize>() as u64);
        assert_eq!(lengths(whole).await, received);
        assert_eq!(lengths(stream(futures::stream::iter(sent.map(piece)))).await, received);
    }

    #[tokio::test]
    async fn a_piece_does_not_wait_for_the_next() {
        let (sender, receiver) = tokio::sync::mpsc::channel(4);
        let mut body = stream(tokio_stream::wrappers::ReceiverStream::new(receiver).boxed());
        for length in [3, 4] {
            sender.send(piece(length)).await.unwrap();
            assert_eq!(body.frame().await.unwrap().unwrap().into_data().unwrap().len(), length);
        }
    }
}
