//! A response body that a future writes. Polling the body drives the future, which saves a task and
//! its wake-ups.
//!
//! A large cluster has about one such body for each pod, so it buffers a single chunk: a channel
//! would take 1.5 KB.

use std::{
    future::poll_fn,
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use bytes::Bytes;
use http_body::Frame;
use http_body_util::BodyExt;
use parking_lot::Mutex;

use super::{Body, BodyError};

/// Passes chunks from a producer to its body.
#[derive(Clone, Default)]
pub struct Outbox(Arc<Mutex<Option<Bytes>>>);

impl Outbox {
    /// Waits until the body has taken the previous chunk. Only the producer may call it.
    pub async fn send(&self, chunk: Bytes) {
        tokio::task::consume_budget().await;
        // No waker is needed: the body returns the previous chunk, so it is polled again.
        poll_fn(|_| if self.0.lock().is_some() { Poll::Pending } else { Poll::Ready(()) }).await;
        *self.0.lock() = Some(chunk);
    }

    /// The body of the chunks that `producer` sends to this outbox. Dropping it cancels the
    /// producer.
    pub fn into_body(self, producer: impl Future<Output = ()> + Send + 'static) -> Body {
        ProducerBody { producer: Some(Box::pin(producer)), outbox: self }.boxed_unsync()
    }
}

struct ProducerBody<F> {
    /// `None` once it has finished.
    producer: Option<Pin<Box<F>>>,
    outbox: Outbox,
}

impl<F: Future<Output = ()>> http_body::Body for ProducerBody<F> {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        self.producer.take_if(|producer| producer.as_mut().poll(context).is_ready());
        let chunk = self.outbox.0.lock().take();
        match chunk {
            None if self.producer.is_some() => Poll::Pending,
            chunk => Poll::Ready(chunk.map(|chunk| Ok(Frame::data(chunk)))),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn every_chunk_arrives_in_order() {
        let outbox = Outbox::default();
        let body = outbox.clone().into_body(async move {
            for index in 0..=u8::MAX {
                outbox.send(vec![index].into()).await;
                if index % 200 == 0 {
                    tokio::task::yield_now().await;
                }
            }
        });
        assert_eq!(
            body.collect().await.ok().map(|collected| collected.to_bytes()),
            Some((0..=u8::MAX).collect())
        );
    }
}
