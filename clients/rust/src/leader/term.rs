//! The deadline until which a leader may act, and a transport that rejects the leader's requests
//! after it.

use std::sync::Arc;

use async_trait::async_trait;
use bytes::Bytes;
use parking_lot::Mutex;
use tokio::{sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use crate::{
    error::Error,
    transport::{ResponseBody, Transport},
};

/// A leadership term, with the deadline until which the leader may act.
pub struct Term {
    deadline: Mutex<Instant>,
    renewed: Notify,
    ended: CancellationToken,
}

impl Term {
    /// Cancelling `ended` ends the term regardless of the deadline.
    pub fn new(deadline: Instant, ended: CancellationToken) -> Self {
        Self { deadline: Mutex::new(deadline), renewed: Notify::new(), ended }
    }

    /// The current deadline.
    pub fn deadline(&self) -> Instant {
        *self.deadline.lock()
    }

    /// Moves the deadline to `deadline` if that is earlier.
    pub fn shorten(&self, deadline: Instant) {
        let mut current = self.deadline.lock();
        *current = deadline.min(*current);
    }

    /// Sets a new deadline and wakes the requests that are waiting for a renewal.
    pub fn renew(&self, deadline: Instant) {
        *self.deadline.lock() = deadline;
        self.renewed.notify_waiters();
    }

    /// Returns whether the Lease is still held. Past the deadline, waits until it is renewed or the
    /// term ends.
    async fn wait_until_held(&self) -> bool {
        loop {
            let renewed = self.renewed.notified();
            if self.ended.is_cancelled() {
                return false;
            }
            if Instant::now() < *self.deadline.lock() {
                return true;
            }
            tokio::select! {
                () = renewed => {}
                () = self.ended.cancelled() => {}
            }
        }
    }
}

/// A transport that sends requests only while the Lease is held.
pub struct FencedTransport {
    /// The underlying transport.
    pub transport: Arc<dyn Transport>,
    /// The term during which requests are allowed.
    pub term: Arc<Term>,
}

#[async_trait]
impl Transport for FencedTransport {
    async fn send(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<ResponseBody>, Error> {
        if !self.term.wait_until_held().await {
            let method = request.method().to_string();
            let path = request.uri().path().to_owned();
            return Err(Error::Transport {
                method,
                path,
                message: "not sent: the Lease is lost".to_owned(),
            });
        }
        self.transport.send(request).await
    }
}
