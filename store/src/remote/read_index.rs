//! Fetches the latest revision, with one request shared by all waiting callers.

use std::sync::Arc;

use futures::{
    FutureExt,
    future::{BoxFuture, Shared},
};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use crate::error::Error;

/// Maximum number of requests in flight. Later callers share the next request.
const IN_FLIGHT_MAX: usize = 4;

type SharedRevision = Shared<BoxFuture<'static, Result<i64, Error>>>;

/// Coalesces concurrent revision requests.
pub(super) struct ReadIndex {
    /// The next request. Callers can join it only until it is sent.
    next: Arc<Mutex<Option<SharedRevision>>>,
    in_flight: Arc<Semaphore>,
}

impl Default for ReadIndex {
    fn default() -> Self {
        Self { next: Arc::default(), in_flight: Arc::new(Semaphore::new(IN_FLIGHT_MAX)) }
    }
}

impl ReadIndex {
    /// Returns the result of a request that is sent after this call starts.
    pub(super) async fn get<F>(
        &self,
        fetch: impl FnOnce() -> F + Send + 'static,
    ) -> Result<i64, Error>
    where
        F: Future<Output = Result<i64, Error>> + Send + 'static,
    {
        let response = self.next.lock().get_or_insert_with(|| self.new_request(fetch)).clone();
        response.await
    }

    fn new_request<F>(&self, fetch: impl FnOnce() -> F + Send + 'static) -> SharedRevision
    where
        F: Future<Output = Result<i64, Error>> + Send + 'static,
    {
        let next = Arc::downgrade(&self.next);
        let in_flight = Arc::clone(&self.in_flight);
        let request = async move {
            let _permit = in_flight.acquire_owned().await;
            if let Some(next) = next.upgrade() {
                next.lock().take();
            }
            fetch().await
        };
        request.boxed().shared()
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicI64, Ordering};

    use super::*;

    #[tokio::test]
    async fn concurrent_callers_share_a_request_sent_after_they_joined() {
        let index = ReadIndex::default();
        let requested = Arc::new(AtomicI64::new(0));
        let get = async || {
            let requested = Arc::clone(&requested);
            let before = requested.load(Ordering::SeqCst);
            let response = index.get(move || async move {
                let number = requested.fetch_add(1, Ordering::SeqCst) + 1;
                tokio::task::yield_now().await;
                Ok(number)
            });
            (before, response.await)
        };
        let responses = futures::future::join_all((0..100).map(|_| get())).await;
        assert!(
            responses.iter().all(|(before, response)| response
                .as_ref()
                .is_ok_and(|response| response > before))
        );
        assert!(requested.load(Ordering::SeqCst) <= 6, "{requested:?} requests for 100 callers");
        assert_eq!(
            get().await.1,
            Ok(requested.load(Ordering::SeqCst)),
            "the next read sends a new request"
        );
    }
}
