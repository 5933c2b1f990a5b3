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
pub(super) struct CallExecutor(Arc<Mutex<Vec<Call>>>);

impl<F: Future<Output = ()> + Send + 'static> hyper::rt::Executor<F> for CallExecutor {
    fn execute(&self, call: F) {
        self.0.lock().push(Box::pin(call));
    }
}

/// The task's waker. A running task is not woken, because it checks its wake flags before going
/// idle.
#[derive(Default)]
struct Task {
    waker: AtomicWaker,
    is_running: AtomicBool,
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
        if !self.task.is_running.load(Ordering::SeqCst) {
            self.task.waker.wake();
        }
    }
}

/// Serves a connection and its calls until it ends.
pub(super) struct ConnectionTask<C> {
    connection: Pin<Box<C>>,
    io: CoalescingIo<Connection>,
    spawned: CallExecutor,
    calls: FuturesUnordered<Call>,
    task: Arc<Task>,
    connection_flag: Arc<WakeFlag>,
    calls_flag: Arc<WakeFlag>,
}

impl<C: Future> ConnectionTask<C> {
    /// `connection` must write to `io` and spawn its calls on `spawned`.
    pub(super) fn new(connection: C, io: CoalescingIo<Connection>, spawned: CallExecutor) -> Self {
        let task = Arc::new(Task::default());
        let connection_flag = WakeFlag::new(&task);
        let calls_flag = WakeFlag::new(&task);
        Self {
            connection: Box::pin(connection),
            io,
            spawned,
            calls: FuturesUnordered::new(),
            task,
            connection_flag,
            calls_flag,
        }
    }

    /// Polls the parts that were woken. Returns `Ready` when the connection has ended.
    fn poll_round(&mut self) -> Poll<()> {
        if self.calls_flag.take_woken() {
            let waker = Waker::from(self.calls_flag.clone());
            while let Poll::Ready(Some(())) =
                self.calls.poll_next_unpin(&mut Context::from_waker(&waker))
            {}
        }
        if self.connection_flag.take_woken() {
            let waker = Waker::from(self.connection_flag.clone());
            let context = &mut Context::from_waker(&waker);
            let ended = self.connection.as_mut().poll(context).is_ready();
            let spawned = std::mem::take(&mut *self.spawned.0.lock());
            if !spawned.is_empty() {
                self.calls.extend(spawned);
                self.calls_flag.wake_by_ref();
            }
            if ended {
                return Poll::Ready(());
            }
        }
        Poll::Pending
    }

    /// Writes the coalesced data. An error means that the client has disconnected.
    fn send(&self) -> Result<(), IoError> {
        let waker = Waker::from(self.connection_flag.clone());
        self.io.uncork(&mut Context::from_waker(&waker))
    }

    fn is_woken(&self) -> bool {
        self.calls_flag.woken.load(Ordering::SeqCst)
            || self.connection_flag.woken.load(Ordering::SeqCst)
    }
}

impl<C: Future> Future for ConnectionTask<C> {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<()> {
        self.task.waker.register(context.waker());
        self.task.is_running.store(true, Ordering::SeqCst);
        self.io.cork();
        let mut rounds = 0;
        while self.is_woken() && rounds < ROUNDS_MAX && has_budget_remaining() {
            rounds += 1;
            if self.poll_round().is_ready() {
                // Best-effort final write: the client may have disconnected.
                drop(self.send());
                return Poll::Ready(());
            }
        }
        if self.send().is_err() {
            return Poll::Ready(());
        }
        self.task.is_running.store(false, Ordering::SeqCst);
        if self.is_woken() {
            context.waker().wake_by_ref();
        }
        Poll::Pending
    }
}
