//! An executor that runs a client connection and all of its calls on one task, with one socket
//! write per poll of that task.
//!
//! hyper would spawn a task per call. For a small call that costs more than the response itself:
//! threads wake each other, and the headers, message and trailers of a response are written
//! separately. Here the calls are polled together with their connection, whose writes are coalesced
//! in the meantime.
//! Invariant: before the task goes idle, everything written has been sent or is waiting for the
//! socket to become writable.

use std::future::Future;
use std::io::Error as IoError;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll, Wake, Waker};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use parking_lot::Mutex;
use tokio::task::coop::has_budget_remaining;

use crate::coalescing::CoalescingIo;
use crate::tls::Connection;

/// Maximum number of rounds per poll before yielding to other tasks.
const ROUNDS_MAX: usize = 32;

type Call = Pin<Box<dyn Future<Output = ()> + Send>>;

/// A hyper executor that queues new calls for the connection's task.
#[derive(Clone, Default)]
pub(super) struct Calls(Arc<Mutex<Vec<Call>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for Calls {
    fn execute(&self, call: F) {
        self.0.lock().push(Box::pin(call));
    }
}

/// The task's waker. A running task is not woken, because it checks its wake flags before going
/// idle.
#[derive(Default)]
struct Task {
    waker: AtomicWaker,
    is_at_work: AtomicBool,
}

/// Marks one part of the task, the connection or its calls, as ready to be polled.
struct WakeFlag {
    woken: AtomicBool,
    task: Arc<Task>,
}

impl WakeFlag {
    /// The flag starts set, so that everything is polled the first time.
    fn new(task: &Arc<Task>) -> Arc<Self> {
        Arc::new(Self { woken: AtomicBool::new(true), task: task.clone() })
    }

    fn take_woken(&self) -> bool {
        self.woken.swap(false, Ordering::SeqCst)
    }
}

impl Wake for WakeFlag {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.woken.store(true, Ordering::SeqCst);
        if !self.task.is_at_work.load(Ordering::SeqCst) {
            self.task.waker.wake();
        }
    }
}

/// Serves a connection and its calls until it ends.
pub(super) struct ConnectionTask<C> {
    connection: Pin<Box<C>>,
    gathering: CoalescingIo<Connection>,
    begun: Calls,
    calls: FuturesUnordered<Call>,
    task: Arc<Task>,
    of_connection: Arc<WakeFlag>,
    of_calls: Arc<WakeFlag>,
}

impl<C: Future> ConnectionTask<C> {
    /// `connection` must write to `gathering` and spawn its calls on `begun`.
    pub(super) fn new(connection: C, gathering: CoalescingIo<Connection>, begun: Calls) -> Self {
        let task = Arc::new(Task::default());
        let of_connection = WakeFlag::new(&task);
        let of_calls = WakeFlag::new(&task);
        Self {
            connection: Box::pin(connection),
            gathering,
            begun,
            calls: FuturesUnordered::new(),
            task,
            of_connection,
            of_calls,
        }
    }

    /// Polls the parts that were woken. Returns `Ready` when the connection has ended.
    fn round(&mut self) -> Poll<()> {
        if self.of_calls.take_woken() {
            let waker = Waker::from(self.of_calls.clone());
            while let Poll::Ready(Some(())) =
                self.calls.poll_next_unpin(&mut Context::from_waker(&waker))
            {}
        }
        if self.of_connection.take_woken() {
            let waker = Waker::from(self.of_connection.clone());
            let context = &mut Context::from_waker(&waker);
            let ended = self.connection.as_mut().poll(context).is_ready();
            let begun = std::mem::take(&mut *self.begun.0.lock());
            if !begun.is_empty() {
                self.calls.extend(begun);
                self.of_calls.wake_by_ref();
            }
            if ended {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    /// Writes the coalesced data. An error means that the client has disconnected.
    fn send(&self) -> Result<(), IoError> {
        let waker = Waker::from(self.of_connection.clone());
        self.gathering.uncork(&mut Context::from_waker(&waker))
    }

    fn has_something_to_do(&self) -> bool {
        self.of_calls.woken.load(Ordering::SeqCst)
            || self.of_connection.woken.load(Ordering::SeqCst)
    }
}

impl<C: Future> Future for ConnectionTask<C> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.task.waker.register(context.waker());
        self.task.is_at_work.store(true, Ordering::SeqCst);
        self.gathering.cork();
        let mut rounds = 0;
        while self.has_something_to_do() && rounds < ROUNDS_MAX && has_budget_remaining() {
            rounds += 1;
            if self.round().is_ready() {
                // Best-effort final write: the client may have disconnected.
                drop(self.send());
                return Poll::Ready(());
            }
        }
        if self.send().is_err() {
            return Poll::Ready(());
        }
        self.task.is_at_work.store(false, Ordering::SeqCst);
        if self.has_something_to_do() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}
