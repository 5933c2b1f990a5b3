//! Runs work that blocks on the disk.
//!
//! On a multi-threaded runtime, the work runs on a separate thread so that it does not delay
//! heartbeats. On a single-threaded runtime it runs inline, so that the single-threaded simulation
//! controls the order of all events.

use std::future::Future;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// Whether the caller's runtime is multi-threaded. Also true outside a runtime.
fn has_threads() -> bool {
    Handle::try_current()
        .map_or(true, |handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs blocking work on the blocking pool and waits for its result.
pub async fn run<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, JoinError> {
    if has_threads() { tokio::task::spawn_blocking(work).await } else { Ok(work()) }
}

/// Runs blocking work on the current thread, for work that costs less than two thread switches.
/// Other tasks move to another worker meanwhile.
pub fn here<T>(work: impl FnOnce() -> T) -> T {
    if has_threads() { tokio::task::block_in_place(work) } else { work() }
}

/// Runs blocking work in the background, without waiting for it.
pub fn aside(work: impl FnOnce() + Send + 'static) {
    match Handle::try_current() {
        Ok(runtime) if has_threads() => drop(runtime.spawn_blocking(work)),
        _ => work(),
    }
}

/// Spawns a dedicated thread for a long-lived future that makes blocking calls. A single-threaded
/// runtime runs the future as a task instead.
pub fn apart(name: &str, work: impl Future<Output = ()> + Send + 'static) -> std::io::Result<()> {
    if has_threads() {
        let thread = std::thread::Builder::new().name(name.to_owned());
        return thread.spawn(move || futures::executor::block_on(work)).map(drop);
    }
    tokio::spawn(work);
    Ok(())
}
