//! The executor of a connection's requests. It also tracks whether the connection is idle.
//!
//! Spawning a task is a large part of a request's CPU time: the task is allocated and woken, and
//! must wake the connection's task to send the response. A request therefore starts on the task
//! that read it, and moves to its own task only when it has to wait. If other requests are in
//! flight on the connection, a new request is spawned immediately so that it cannot block them.

use std::{
    pin::Pin,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicUsize, Ordering},
    },
    task::{Context, Poll, Waker},
    time::Duration,
};

use bytes::Bytes;
use http::Response;
use http_body::{Frame, SizeHint};
use hyper::rt::Executor;

use crate::response::{Body, BodyError};

/// Runs and counts the requests of one connection.
#[derive(Clone, Debug, Default)]
pub struct RequestExecutor(Arc<Counts>);

/// Cumulative request counts. Invariant: `started >= responded >= finished`.
#[derive(Debug, Default)]
struct Counts {
    started: AtomicUsize,
    responded: AtomicUsize,
    finished: AtomicUsize,
    /// See [`RequestExecutor::should_yield`].
    has_streamed: AtomicBool,
}

/// Tracks one request. It is executing until its response is ready, and keeps the connection active
/// until the guard is dropped.
#[derive(Debug)]
pub struct RequestGuard {
    executor: RequestExecutor,
    has_responded: bool,
}

impl RequestExecutor {
    /// Registers a new request.
    #[must_use]
    pub fn start_request(&self) -> RequestGuard {
        self.0.started.fetch_add(1, Ordering::Relaxed);
        RequestGuard { executor: self.clone(), has_responded: false }
    }

    fn has_no_concurrent_request(&self) -> bool {
        let responded = self.0.responded.load(Ordering::Relaxed);
        self.0.started.load(Ordering::Relaxed).saturating_sub(responded) <= 1
    }

    /// Whether one of several open responses has streamed data since the last call. The others
    /// often have data at the same moment, and share the write if the connection's task lets them
    /// run first.
    #[must_use]
    pub fn should_yield(&self) -> bool {
        self.0.has_streamed.swap(false, Ordering::Relaxed)
            && self.0.started.load(Ordering::Relaxed) > self.0.finished.load(Ordering::Relaxed) + 1
    }

    /// Returns once no request has been active for `timeout`. There is no per-request timer, so
    /// this can take up to twice as long.
    pub async fn wait_until_idle(&self, timeout: Duration) {
        loop {
            let finished = self.0.finished.load(Ordering::Relaxed);
            tokio::time::sleep(timeout).await;
            if self.0.started.load(Ordering::Relaxed) == finished {
                return;
            }
        }
    }
}

impl RequestGuard {
    fn mark_responded(&mut self) {
        if !std::mem::replace(&mut self.has_responded, true) {
            self.executor.0.responded.fetch_add(1, Ordering::Relaxed);
        }
    }
}

impl Drop for RequestGuard {
    fn drop(&mut self) {
        self.mark_responded();
        self.executor.0.finished.fetch_add(1, Ordering::Relaxed);
    }
}

/// A response body that keeps its request active until it has been sent.
pub struct TrackedBody {
    body: Body,
    guard: RequestGuard,
}

impl TrackedBody {
    /// Records that the response is ready, and moves the request's guard into its body.
    pub fn wrap(mut guard: RequestGuard, response: Response<Body>) -> Response<Self> {
        guard.mark_responded();
        response.map(|body| Self { body, guard })
    }
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_ready() && self.body.size_hint().exact().is_none() {
            self.guard.executor.0.has_streamed.store(true, Ordering::Relaxed);
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

/// Moves a slow request to its own task, so that it does not block its connection.
pub async fn move_to_own_task() {
    tokio::task::yield_now().await;
}

impl<T: Future<Output = ()> + Send + 'static> Executor<T> for RequestExecutor {
    fn execute(&self, request: T) {
        if !self.has_no_concurrent_request() {
            tokio::spawn(request);
            return;
        }
        let mut request = Box::pin(request);
        // A no-op waker is safe here: the spawned task polls the future again with a real one.
        if request.as_mut().poll(&mut Context::from_waker(Waker::noop())).is_pending() {
            tokio::spawn(request);
        }
    }
}

#[cfg(test)]
mod tests {

    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test]
    async fn single_request_runs_inline_and_concurrent_requests_are_spawned() {
        let executor = RequestExecutor::default();
        let request = |from: oneshot::Receiver<()>, to: oneshot::Sender<()>| {
            let guard = executor.start_request();
            async move {
                let _ = from.await;
                drop(guard);
                let _ = to.send(());
            }
        };
        let (go, go_receiver) = oneshot::channel();
        let (done, mut ended) = oneshot::channel();
        go.send(()).ok();
        executor.execute(request(go_receiver, done));
        assert!(ended.try_recv().is_ok(), "a request that does not wait completes inline");

        let (go, go_receiver) = oneshot::channel();
        let (done, ended) = oneshot::channel();
        executor.execute(request(go_receiver, done));
        let (second_go, second_go_receiver) = oneshot::channel();
        let (second_done, mut second_ended) = oneshot::channel();
        second_go.send(()).ok();
        executor.execute(request(second_go_receiver, second_done));
        assert!(
            second_ended.try_recv().is_err(),
            "a concurrent request is spawned on its own task"
        );
        assert!(second_ended.await.is_ok());
        go.send(()).ok();
        assert!(ended.await.is_ok(), "the suspended request resumes and completes");
    }

    #[tokio::test]
    async fn connection_is_idle_only_after_response_is_sent() {
        let executor = RequestExecutor::default();
        let timeout = Duration::from_millis(10);
        let idle = async |multiple: u32| {
            tokio::time::timeout(timeout * multiple, executor.wait_until_idle(timeout))
                .await
                .is_ok()
        };
        let guard = executor.start_request();
        assert!(!idle(5).await, "the connection is active while a request executes");
        let response = TrackedBody::wrap(guard, Response::new(crate::response::full(Bytes::new())));
        assert!(!idle(5).await, "the connection is active while the response is sent");
        drop(response);
        assert!(idle(1000).await);
    }
}
