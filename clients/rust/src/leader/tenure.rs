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
pub struct Tenure {
    until: Mutex<Instant>,
    renewed: Notify,
    over: CancellationToken,
}

impl Tenure {
    /// Cancelling `over` ends the tenure regardless of the deadline.
    pub fn new(until: Instant, over: CancellationToken) -> Self {
        Self { until: Mutex::new(until), renewed: Notify::new(), over }
    }

    /// The current deadline.
    pub fn until(&self) -> Instant {
        *self.until.lock()
    }

    /// Moves the deadline to `until` if that is earlier.
    pub fn shorten(&self, until: Instant) {
        let mut current = self.until.lock();
        *current = until.min(*current);
    }

    /// Sets a new deadline and wakes the requests that are waiting for a renewal.
    pub fn renew(&self, until: Instant) {
        *self.until.lock() = until;
        self.renewed.notify_waiters();
    }

    /// Returns whether the Lease is still held. Past the deadline, waits until it is renewed or the
    /// tenure ends.
    async fn lasts(&self) -> bool {
        loop {
            let renewed = self.renewed.notified();
            if self.over.is_cancelled() {
                return false;
            }
            if Instant::now() < *self.until.lock() {
                return true;
            }
            tokio::select! {
                () = renewed => {}
                () = self.over.cancelled() => {}
            }
        }
    }
}

/// A transport that sends requests only while the Lease is held.
pub struct FencedTransport {
    /// The underlying transport.
    pub transport: Arc<dyn Transport>,
    /// The term during which requests are allowed.
    pub tenure: Arc<Tenure>,
}

#[async_trait]
impl Transport for FencedTransport {
    async fn send(
        &self,
        request: http::Request<Bytes>,
    ) -> Result<http::Response<ResponseBody>, Error> {
        if !self.tenure.lasts().await {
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
