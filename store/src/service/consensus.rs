//! A dedicated runtime for consensus, so that other work cannot delay a heartbeat.

use parking_lot::Mutex;
use tokio::runtime::{Builder, Handle, Runtime};

/// openraft's tasks hand each entry to one another, which is cheapest on one thread. The simulation
/// also runs them on one.
const WORKER_THREADS: usize = 1;

/// The Raft runtime. If it is dropped without a call to `take`, it shuts down in the background,
/// because tokio does not allow a blocking shutdown on another runtime's thread.
pub(super) struct ConsensusRuntime {
    runtime: Mutex<Option<Runtime>>,
    handle: Handle,
}

impl ConsensusRuntime {
    /// Starts a dedicated runtime.
    pub(super) fn start() -> std::io::Result<Self> {
        let runtime = Builder::new_multi_thread()
            .worker_threads(WORKER_THREADS)
            .max_blocking_threads(8)
            .thread_name("kontiki-raft")
            .on_thread_start(crate::scheduling::update_policy)
            .on_thread_park(crate::scheduling::update_policy)
            .enable_all()
            .build()?;
        let handle = runtime.handle().clone();
        Ok(Self { runtime: Mutex::new(Some(runtime)), handle })
    }

    /// Uses the caller's runtime, which the caller shuts down.
    pub(super) fn from_current() -> Self {
        Self { runtime: Mutex::new(None), handle: Handle::current() }
    }

    /// A handle for spawning tasks.
    pub(super) fn handle(&self) -> Handle {
        self.handle.clone()
    }

    /// Takes ownership of the runtime for shutdown. Returns it at most once.
    pub(super) fn take(&self) -> Option<Runtime> {
        self.runtime.lock().take()
    }
}

impl Drop for ConsensusRuntime {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.get_mut().take() {
            runtime.shutdown_background();
        }
    }
}
