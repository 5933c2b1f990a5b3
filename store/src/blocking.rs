//! Runs work that blocks on the disk.
//!
//! On a multi-threaded runtime, the work runs on a separate thread so that it does not delay
//! heartbeats. On a single-threaded runtime it runs inline, so that the single-threaded simulation
//! controls the order of all events.

use std::future::Future;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{run_in_place as here, spawn_detached as aside, spawn_thread as apart};

/// Whether the caller's runtime is multi-threaded. Also true outside a runtime.
fn is_multi_threaded() -> bool {
    Handle::try_current()
        .map_or(true, |handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs blocking work on the blocking pool and waits for its result.
pub async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if is_multi_threaded() { tokio::task::spawn_blocking(work).await } else { Ok(work()) }
}

/// Runs blocking work on the current thread, for work that costs less than two thread switches.
/// Other tasks move to another worker meanwhile.
pub fn run_in_place<T>(work: impl FnOnce() -> T) -> T {
    if is_multi_threaded() { tokio::task::block_in_place(work) } else { work() }
}

/// Runs blocking work in the background, without waiting for it.
pub fn spawn_detached(work: impl FnOnce() + Send + 'static) {
    match Handle::try_current() {
        Ok(runtime) if is_multi_threaded() => drop(runtime.spawn_blocking(work)),
        _ => work(),
    }
}

/// Spawns a dedicated thread for a long-lived future that makes blocking calls. A single-threaded
/// runtime runs the future as a task instead.
pub fn spawn_thread(
    name: &str,
    work: impl Future<Output = ()> + Send + 'static,
) -> std::io::Result<()> {
    if is_multi_threaded() {
        let thread = std::thread::Builder::new().name(name.to_owned());
        return thread.spawn(move || futures::executor::block_on(work)).map(drop);
    }
    tokio::spawn(work);
    Ok(())
}
