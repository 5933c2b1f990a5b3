//! Keeps file IO that may never return away from the tasks that must outlast a hung disk.
//!
//! Any call on a hung file system can block its thread for good. Invariants: such a call holds none
//! of Tokio's worker threads, and the number of blocked threads depends on the number of pods, not
//! on how long the disk hangs.

use std::{future::poll_fn, io, time::Duration};

use tokio::{
    runtime::{Handle, RuntimeFlavor},
    sync::Semaphore,
};
use tokio_util::{
    sync::CancellationToken,
    task::{AbortOnDropHandle, TaskTracker},
};

/// How long [`query`] waits.
const QUERY_TIMEOUT: Duration = Duration::from_secs(3);

/// The threads for periodic reads of file system metadata.
pub(crate) static QUERIES: ThreadLimit = ThreadLimit::new(16);

/// Runs `work` on this thread, after the runtime's other tasks have moved to another.
pub(crate) fn in_place<T>(work: impl FnOnce() -> T) -> T {
    let is_multi_threaded = Handle::try_current()
        .is_ok_and(|runtime| runtime.runtime_flavor() == RuntimeFlavor::MultiThread);
    if is_multi_threaded { tokio::task::block_in_place(work) } else { work() }
}

/// Lets a future make blocking calls, which then delay only its own task.
pub(crate) fn may_block<F: Future>(future: F) -> impl Future<Output = F::Output> {
    let mut future = Box::pin(future);
    poll_fn(move |context| in_place(|| future.as_mut().poll(context)))
}

/// Runs a future as a task, so that it continues while the caller's task is blocked. As with a
/// direct call, dropping it cancels the future, and a panic reaches the caller.
pub async fn in_own_task<T: Send + 'static>(future: impl Future<Output = T> + Send + 'static) -> T {
    let task = AbortOnDropHandle::new(tokio::spawn(future));
    match task.await.map_err(|error| error.try_into_panic()) {
        Ok(output) => output,
        Err(Ok(panic)) => std::panic::resume_unwind(panic),
        // The runtime is shutting down, and drops the caller too.
        Err(Err(_)) => std::future::pending().await,
    }
}

/// Reads file system metadata. Returns `None` if the disk does not respond within seconds.
pub async fn query<T: Send + 'static>(read: impl FnOnce() -> T + Send + 'static) -> Option<T> {
    tokio::time::timeout(QUERY_TIMEOUT, QUERIES.run(read)).await.ok()?.ok()
}

/// Limits the threads of calls that their callers abandon and repeat.
pub(crate) struct ThreadLimit(Semaphore);

impl ThreadLimit {
    pub const fn new(threads: usize) -> Self {
        Self(Semaphore::const_new(threads))
    }

    /// Runs `work` on the blocking pool. It counts against the limit until it returns, even if the
    /// caller is cancelled. Fails if it panics.
    pub async fn run<T: Send + 'static>(
        &'static self,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> io::Result<T> {
        let permit = self.0.acquire().await.map_err(io::Error::other)?;
        let task = tokio::task::spawn_blocking(move || {
            let _permit = permit;
            work()
        });
        task.await.map_err(io::Error::other)
    }
}

/// A set of tasks that make blocking calls. Cheap to clone.
#[derive(Clone, Default)]
pub(crate) struct BlockingTasks {
    tracker: TaskTracker,
    stop: CancellationToken,
}

impl BlockingTasks {
    /// Adds a future to the set, for the caller to spawn. It yields `None` after [`Self::stop`].
    pub fn track<F: Future>(&self, future: F) -> impl Future<Output = Option<F::Output>> + use<F> {
        self.tracker.track_future(self.stop.clone().run_until_cancelled_owned(may_block(future)))
    }

    /// Cancels the tasks and waits for them. A runtime that shuts down does not wait for a task
    /// that has left its worker thread, and that task's timers would then panic.
    pub async fn stop(&self) {
        self.stop.cancel();
        self.tracker.close();
        self.tracker.wait().await;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use futures::FutureExt;
    use tokio::sync::oneshot;

    use super::*;

    #[tokio::test(flavor = "multi_thread", worker_threads = 1)]
    async fn other_tasks_run_while_more_tasks_block_than_there_are_workers() {
        let tasks = BlockingTasks::default();
        let mut releases = Vec::new();
        for _ in 0..3 {
            let (started, has_started) = oneshot::channel();
            let (release, released) = mpsc::channel::<()>();
            tokio::spawn(tasks.track(async move {
                started.send(()).unwrap();
                released.recv().unwrap_err();
                std::future::pending::<()>().await;
            }));
            has_started.await.unwrap();
            releases.push(release);
        }
        assert_eq!(in_own_task(async { 7 }).await, 7);
        assert!(tasks.stop().now_or_never().is_none(), "stop must wait for the blocked tasks");
        drop(releases);
        tasks.stop().await;
    }

    #[tokio::test]
    async fn abandoned_call_counts_against_the_limit_until_it_returns() {
        static LIMIT: ThreadLimit = ThreadLimit::new(1);
        let (release, released) = mpsc::channel::<()>();
        assert!(LIMIT.run(move || released.recv()).now_or_never().is_none());
        assert_eq!(LIMIT.0.available_permits(), 0);
        drop(release);
        assert_eq!(LIMIT.run(|| 7).await.unwrap(), 7);
    }

    #[tokio::test]
    #[should_panic(expected = "in the task")]
    async fn panic_of_a_task_reaches_its_caller() {
        in_own_task(async { assert!(std::hint::black_box(false), "in the task") }).await;
    }
}
