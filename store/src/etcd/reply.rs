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
use crate::state::shared::{Encoded, SharedResponse};

/// Size of the gRPC frame header: a compression flag and the message length.
pub(super) const FRAME_HEADER_BYTES: usize = 5;
const GRPC: HeaderValue = HeaderValue::from_static("application/grpc");
const STATUS: &str = "grpc-status";

pub(super) enum Reply {
    /// A single message, followed by trailers with status `OK`.
    Message(UnsentMessage),
    /// Any other body.
    Other(Body),
}

/// The unsent part of a message.
#[derive(Default)]
pub(super) struct UnsentMessage {
    /// Chunks that belong only to this response, in reverse order.
    owned: Vec<Bytes>,
    /// Chunks shared with other responses, and the number already sent.
    shared: Option<(Arc<SharedResponse>, usize)>,
    /// Whether the trailers have been sent.
    ended: bool,
}

impl UnsentMessage {
    fn next(&mut self) -> Option<Bytes> {
        self.owned.pop().or_else(|| {
            let (shared, sent) = self.shared.as_mut()?;
            *sent += 1;
            shared.chunks().get(*sent - 1).cloned()
        })
    }
}

impl Reply {
    /// Builds a unary response. `message` must start with space reserved for the frame header.
    pub(super) fn message(message: Encoded) -> Response<Self> {
        let length = message.bytes().saturating_sub(FRAME_HEADER_BYTES);
        let Encoded { own: mut owned, shared } = message;
        if let Some(first) = owned.first_mut() {
            first[1..FRAME_HEADER_BYTES]
                .copy_from_slice(&u32::try_from(length).unwrap_or(u32::MAX).to_be_bytes());
        }
        let owned = owned.into_iter().rev().map(buffer_pool::into_bytes).collect();
        let mut response = Response::new(Self::Message(UnsentMessage {
            owned,
            shared: shared.map(|shared| (shared, 0)),
            ended: false,
        }));
        response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
        response
    }
}

/// Appends a framed message. `rest` holds additional fields that are already encoded.
pub(super) fn put_message(message: &impl Message, rest: &[u8], buffer: &mut Vec<u8>) {
    let length = message.encoded_len() + rest.len();
    buffer_pool::reserve(buffer, FRAME_HEADER_BYTES + length);
    buffer.put_u8(0);
    buffer.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
    message.encode_raw(buffer);
    buffer.put_slice(rest);
}

/// A streaming body: chunks of one or more messages, followed by the status.
pub(super) struct Stream {
    chunks: mpsc::Receiver<Result<Bytes, Status>>,
    ended: bool,
}

impl Stream {
    pub(super) fn response(chunks: mpsc::Receiver<Result<Bytes, Status>>) -> Response<Body> {
        let mut response = Response::new(Body::new(Self { chunks, ended: false }));
        response.headers_mut().insert(header::CONTENT_TYPE, GRPC);
        response
    }
}

impl HttpBody for Stream {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        if self.ended {
            return Poll::Ready(None);
        }
        let status = match ready!(self.chunks.poll_recv(context)) {
            Some(Ok(chunk)) => return Poll::Ready(Some(Ok(Frame::data(chunk)))),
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

/// The trailers of a successful call.
pub(super) fn success() -> HeaderMap {
    HeaderMap::from_iter([(http::HeaderName::from_static(STATUS), HeaderValue::from_static("0"))])
}

impl HttpBody for Reply {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        match &mut *self {
            Self::Message(unsent) => Poll::Ready(match unsent.next() {
                Some(chunk) => Some(Ok(Frame::data(chunk))),
                None if !std::mem::replace(&mut unsent.ended, true) => {
                    Some(Ok(Frame::trailers(success())))
                }
                None => None,
            }),
            Self::Other(body) => Pin::new(body).poll_frame(context),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Message(unsent) => unsent.ended,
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
