//! Response bodies: one message in chunks, a stream of messages, or a body produced by tonic.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::{BufMut, Bytes};
use http::{HeaderMap, HeaderValue, Response, header};
use http_body::{Body as HttpBody, Frame, SizeHint};
use prost::Message;
use tokio::sync::mpsc;
use tonic::Status;
use tonic::body::Body;

use crate::buffer_pool;
use crate::state::shared::{Encoded, Shared};

/// Bytes before each message: whether it is compressed, and its length.
pub(super) const HEAD_BYTES: usize = 5;
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const STATUS: &str = "grpc-status";

/// A body.
pub(super) enum Reply {
    /// What is left of it, and then that all went well.
    Message(Left),
    /// Anything else.
    Other(Body),
}

/// What is left of a message.
#[derive(Default)]
pub(super) struct Left {
    /// Its own pieces, the last one first.
    own: Vec<Bytes>,
    /// Those that it has in common with others, and how many of them were sent.
    shared: Option<(Arc<Shared>, usize)>,
    /// Whether it was said that all went well.
    ended: bool,
}

impl Left {
    fn next(&mut self) -> Option<Bytes> {
        self.own.pop().or_else(|| {
            let (shared, sent) = self.shared.as_mut()?;
            *sent += 1;
            shared.pieces().get(*sent - 1).cloned()
        })
    }
}

impl Reply {
    /// A message, which begins with room for its head.
    pub(super) fn message(message: Encoded) -> Response<Self> {
        let length = message.bytes().saturating_sub(HEAD_BYTES);
        let Encoded { mut own, shared } = message;
        if let Some(first) = own.first_mut() {
            first[1..HEAD_BYTES].copy_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
        }
        let own = own.into_iter().rev().map(buffer_pool::written).collect();
        let mut response = Response::new(Self::Message(Left { own, shared: shared.map(|shared| (shared, 0)), ended: false }));
        response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
        response
    }
}

/// Adds a message with its head; `rest` is what is encoded of it already.
pub(super) fn put_message(message: &impl Message, rest: &[u8], into: &mut Vec<u8>) {
    let length = message.encoded_len() + rest.len();
    buffer_pool::reserve(into, HEAD_BYTES + length);
    into.put_u8(0);
    into.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(into);
    into.put_slice(rest);
}

/// Messages of a stream, many in a piece, and at last why it ended.
pub(super) struct Stream {
    pieces: mpsc::Receiver<Result<Bytes, Status>>,
    ended: bool,
}

impl Stream {
    pub(super) fn response(pieces: mpsc::Receiver<Result<Bytes, Status>>) -> Response<Body> {
        let mut response = Response::new(Body::new(Self { pieces, ended: false }));
        response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
        response
    }
}

impl HttpBody for Stream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let status = match ready!(self.pieces.poll_recv(context)) {
            Some(Ok(piece)) => return Poll::Ready(Some(Ok(Frame::data(piece)))),
            Some(Err(status)) => {
                let mut status = status.into_http::<()>().into_parts().0.headers;
                status.remove(header::CONTENT_TYPE);
                status
            }
            None => success(),
        };
        self.ended = true;
        Poll::Ready(Some(Ok(Frame::trailers(status))))
    }
}

/// What stands behind the messages of a call that went well.
pub(super) fn success() -> HeaderMap {
    HeaderMap::from_iter([(http::HeaderName::from_static(STATUS), HeaderValue::from_static("0"))])
}

impl HttpBody for Reply {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            Self::Message(left) => Poll::Ready(match left.next() {
                Some(piece) => Some(Ok(Frame::data(piece))),
                None if !std::mem::replace(&mut left.ended, true) => Some(Ok(Frame::trailers(success()))),
                None => None,
            }),
            Self::Other(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Message(left) => left.ended,
            Self::Other(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Message(_) => SizeHint::default(),
            Self::Other(body) => body.size_hint(),
        }
    }
}
