//! A body wrapper that counts the bytes and the gRPC messages that pass through it.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use prometheus_client::metrics::counter::Counter;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::CountingBody as Counted;

/// A body whose bytes are counted.
#[derive(Debug)]
pub struct CountingBody<B> {
    body: B,
    bytes: Counter,
    messages: Option<(MessageFraming, Counter)>,
}

impl<B> CountingBody<B> {
    /// Wraps `body` and adds the size of each data frame to `bytes`.
    #[must_use]
    pub fn new(body: B, bytes: Counter) -> Self {
        Self { body, bytes, messages: None }
    }

    /// Also counts gRPC messages, if a counter is given.
    #[must_use]
    pub fn with_messages(self, counter: Option<Counter>) -> Self {
        Self { messages: counter.map(|counter| (MessageFraming::default(), counter)), ..self }
    }
}

/// Size of the gRPC frame header: a compression flag and the message length.
const HEADER_BYTES: usize = 5;

/// Tracks gRPC message boundaries across arbitrary chunks.
#[derive(Debug, Default)]
struct MessageFraming {
    header: [u8; HEADER_BYTES],
    /// Number of header bytes received.
    header_bytes: usize,
    /// Remaining bytes of the current message.
    remaining: usize,
}

impl MessageFraming {
    /// Consumes a chunk and returns the number of message headers that it completes.
    fn count_headers(&mut self, mut chunk: &[u8]) -> u64 {
        let mut headers = 0;
        loop {
            let (payload, rest) = chunk.split_at(self.remaining.min(chunk.len()));
            self.remaining -= payload.len();
            let Some((next, rest)) = rest.split_first() else { return headers };
            self.header[self.header_bytes] = *next;
            self.header_bytes += 1;
            chunk = rest;
            if self.header_bytes == HEADER_BYTES {
                let [_, length @ ..] = self.header;
                self.header_bytes = 0;
                self.remaining = u32::from_be_bytes(length) as usize;
                headers += 1;
            }
        }
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for CountingBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let polled = Pin::new(&mut self.body).poll_frame(context);
        if let Poll::Ready(Some(Ok(frame))) = &polled
            && let Some(data) = frame.data_ref()
        {
            let this = &mut *self;
            this.bytes.inc_by(data.len() as u64);
            if let Some((messages, counter)) = &mut this.messages {
                counter.inc_by(messages.count_headers(data));
            }
        }
        polled
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn messages_are_counted_across_chunk_boundaries() {
        let message =
            |length: u8| [&[0, 0, 0, 0, length][..], &vec![7; usize::from(length)]].concat();
        let sent = [message(0), message(3), message(200)].concat();
        for bytes in [1, 2, 7, sent.len()] {
            let mut messages = MessageFraming::default();
            let count = sent.chunks(bytes).map(|chunk| messages.count_headers(chunk)).sum::<u64>();
            assert_eq!(count, 3, "in chunks of {bytes} bytes");
        }
    }
}
