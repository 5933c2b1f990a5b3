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
const UNDER_WAY_MAX: usize = 4;

type Answer = Shared<BoxFuture<'static, Result<i64, Error>>>;

/// Coalesces concurrent revision requests.
pub(super) struct ReadIndex {
    /// The next request. Callers can join it only until it is sent.
    next: Arc<Mutex<Option<Answer>>>,
    under_way: Arc<Semaphore>,
}

impl Default for ReadIndex {
    fn default() -> Self {
        Self { next: Arc::default(), under_way: Arc::new(Semaphore::new(UNDER_WAY_MAX)) }
    }
}

impl ReadIndex {
    /// Returns the result of a request that is sent after this call starts.
    pub(super) async fn get<F>(
        &self,
        ask: impl FnOnce() -> F + Send + 'static,
    ) -> Result<i64, Error>
    where
        F: Future<Output = Result<i64, Error>> + Send + 'static,
    {
        let answer = self.next.lock().get_or_insert_with(|| self.question(ask)).clone();
        answer.await
    }

    fn question<F>(&self, ask: impl FnOnce() -> F + Send + 'static) -> Answer
    where
        F: Future<Output = Result<i64, Error>> + Send + 'static,
    {
        let next = Arc::downgrade(&self.next);
        let under_way = Arc::clone(&self.under_way);
        let request = async move {
            let _permit = under_way.acquire_owned().await;
            if let Some(next) = next.upgrade() {
                next.lock().take();
            }
            ask().await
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
            let (requested, before) = (Arc::clone(&requested), requested.load(Ordering::SeqCst));
            let answer = index.get(move || async move {
                let number = requested.fetch_add(1, Ordering::SeqCst) + 1;
                tokio::task::yield_now().await;
                Ok(number)
            });
            (before, answer.await)
        };
        let answers = futures::future::join_all((0..100).map(|_| get())).await;
        assert!(
            answers
                .iter()
                .all(|(before, answer)| answer.as_ref().is_ok_and(|answer| answer > before))
        );
        assert!(requested.load(Ordering::SeqCst) <= 6, "{requested:?} requests for 100 callers");
        assert_eq!(
            get().await.1,
            Ok(requested.load(Ordering::SeqCst)),
            "the next read sends a new request"
        );
    }
}
