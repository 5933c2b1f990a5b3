//! Runs work that blocks on the disk.
//!
//! A multi-threaded runtime moves it to a separate thread, so that it delays no heartbeat. A single-threaded runtime runs it
//! inline, which lets the simulation, which uses one thread, control the order of all events.

use std::future::Future;

use tokio::runtime::{Handle, RuntimeFlavor};
use tokio::task::JoinError;

/// Whether the caller's runtime is multi-threaded. Also true outside a runtime.
fn has_threads() -> bool {
    Handle::try_current().map_or(true, |handle| handle.runtime_flavor() == RuntimeFlavor::MultiThread)
}

/// Runs blocking work on the blocking pool and waits for its result.
pub async fn run<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, JoinError> {
    if has_threads() { tokio::task::spawn_blocking(work).await } else { Ok(work()) }
}

/// Runs blocking work that is cheaper than two thread switches on the current thread. Other tasks move to another worker
/// meanwhile.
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

/// Runs a long-lived future that blocks repeatedly on a dedicated thread.
pub fn apart(name: &str, work: impl Future<Output = ()> + Send + 'static) -> std::io::Result<()> {
    if has_threads() {
        let thread = std::thread::Builder::new().name(name.to_owned());
        return thread.spawn(move || futures::executor::block_on(work)).map(drop);
    }
    tokio::spawn(work);
    Ok(())
}
