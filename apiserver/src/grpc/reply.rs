//! Writes the response of a call: headers, length-prefixed messages, and the status in the
//! trailers.

use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};

use bytes::{BufMut, Bytes};
use futures::{FutureExt, Stream, StreamExt, stream::BoxStream};
use http::{HeaderMap, HeaderName, HeaderValue, Response, header};
use http_body::Frame;
use http_body_util::BodyExt;
use kontiki_api::status::Status;
use prost::Message;
use tokio::time::{Instant, Sleep};

use super::status;
use crate::{
    response::{Body, BodyError},
    service::ApiServer,
};

/// Size of a message's prefix: the compression flag and the length.
pub(super) const HEADER_BYTES: usize = 5;
pub(super) const MEDIA_TYPE: HeaderValue = HeaderValue::from_static("application/grpc");
const STATUS: HeaderName = HeaderName::from_static("grpc-status");
const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// The messages of a response, already framed.
pub(super) enum Reply {
    Unary(Bytes),
    /// An item may hold several messages. The first error ends the call.
    Stream(BoxStream<'static, Result<Bytes, Status>>),
}

impl Reply {
    pub fn unary(message: impl Message) -> Self {
        Self::Unary(frame(&message))
    }

    /// A stream that ends with UNAVAILABLE when the server shuts down.
    pub fn until_shutdown(
        server: &ApiServer,
        messages: impl Stream<Item = Result<Bytes, Status>> + Send + 'static,
    ) -> Self {
        let mut shutdown = server.shutdown.clone().cancelled_owned().boxed();
        let mut messages = messages.boxed();
        let poll = move |context: &mut Context<'_>| match shutdown.poll_unpin(context) {
            Poll::Ready(()) => Poll::Ready(Some(Err(status::shutting_down()))),
            Poll::Pending => messages.poll_next_unpin(context),
        };
        Self::Stream(futures::stream::poll_fn(poll).boxed())
    }

    pub fn into_response(self, deadline: Option<Instant>, warnings: &[String]) -> Response<Body> {
        let deadline = deadline.filter(|_| matches!(self, Self::Stream(_)));
        let body = ReplyBody {
            reply: Some(self),
            deadline: deadline.map(tokio::time::sleep_until).map(Box::pin),
        };
        let mut response = Response::new(body.boxed_unsync());
        response.headers_mut().insert(header::CONTENT_TYPE, MEDIA_TYPE);
        status::write_warnings(response.headers_mut(), warnings, usize::MAX);
        response
    }
}

/// Encodes a message with its prefix.
pub(super) fn frame(message: &impl Message) -> Bytes {
    let mut bytes = Vec::new();
    put_frame(&mut bytes, message);
    bytes.into()
}

/// Appends a message with its prefix.
pub(super) fn put_frame(bytes: &mut Vec<u8>, message: &impl Message) {
    put_header(bytes, message.encoded_len());
    message.encode_raw(bytes);
}

/// Appends the prefix of a message, and reserves space for the message.
pub(super) fn put_header(bytes: &mut Vec<u8>, length: usize) {
    bytes.reserve(HEADER_BYTES + length);
    bytes.put_u8(0);
    bytes.put_u32(u32::try_from(length).unwrap_or(u32::MAX));
}

/// Parses the `grpc-timeout` header: a number and a unit.
pub(super) fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get(TIMEOUT) else { return Ok(None) };
    let parse = || {
        let (unit, digits) = value.as_bytes().split_last()?;
        let unit = match unit {
            b'H' => Duration::from_secs(3600),
            b'M' => Duration::from_secs(60),
            b'S' => Duration::from_secs(1),
            b'm' => Duration::from_millis(1),
            b'u' => Duration::from_micros(1),
            b'n' => Duration::from_nanos(1),
            _ => return None,
        };
        unit.checked_mul(str::from_utf8(digits).ok()?.parse().ok()?)
    };
    parse().map(Some).ok_or_else(|| Status::bad_request(format!("invalid grpc-timeout {value:?}")))
}

struct ReplyBody {
    /// `None` after the trailers have been sent. A unary reply's bytes are empty after its message
    /// has been sent.
    reply: Option<Reply>,
    deadline: Option<Pin<Box<Sleep>>>,
}

impl http_body::Body for ReplyBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let is_expired =
            self.deadline.as_mut().is_some_and(|deadline| deadline.poll_unpin(context).is_ready());
        let next = match &mut self.reply {
            None => return Poll::Ready(None),
            Some(_) if is_expired => Some(Err(status::deadline_exceeded())),
            Some(Reply::Unary(message)) => {
                (!message.is_empty()).then(|| Ok(std::mem::take(message)))
            }
            Some(Reply::Stream(messages)) => ready!(messages.poll_next_unpin(context)),
        };
        let trailers = match next {
            Some(Ok(messages)) => return Poll::Ready(Some(Ok(Frame::data(messages)))),
            Some(Err(status)) => status::trailers(&status),
            None => HeaderMap::from_iter([(STATUS, HeaderValue::from_static("0"))]),
        };
        self.reply = None;
        Poll::Ready(Some(Ok(Frame::trailers(trailers))))
    }

    fn is_end_stream(&self) -> bool {
        self.reply.is_none()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn grpc_timeout_header_is_parsed_as_number_and_unit() {
        let parsed =
            |text| timeout(&HeaderMap::from_iter([(TIMEOUT, HeaderValue::from_static(text))]));
        for (text, microseconds) in [
            ("1H", 3_600_000_000),
            ("2M", 120_000_000),
            ("3S", 3_000_000),
            ("4m", 4000),
            ("5000n", 5),
        ] {
            assert_eq!(parsed(text), Ok(Some(Duration::from_micros(microseconds))), "{text}");
        }
        for text in ["", "S", "5", "5s", "-5S", "99999999999S"] {
            assert_eq!(parsed(text).unwrap_err().code, 400, "{text}");
        }
    }
}
