//! Catches Ctrl-C and termination signals, so that an atomic apply can restore its objects before it exits.

use anyhow::{Context, Result};
use futures::{FutureExt, future};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::output;

/// The signals that were received. The default catches none.
#[derive(Default)]
pub struct Interrupts {
    signals: Vec<Signal>,
    has_occurred: bool,
}

impl Interrupts {
    /// Replaces the default action of SIGINT, SIGTERM and SIGHUP for the rest of the process.
    pub fn catch() -> Result<Self> {
        let kinds = [SignalKind::interrupt(), SignalKind::terminate(), SignalKind::hangup()];
        let signals = kinds.into_iter().map(signal).collect::<Result<_, _>>().context("install signal handlers")?;
        Ok(Self { signals, has_occurred: false })
    }

    /// Waits for a signal that no earlier call has seen.
    pub async fn next(&mut self) {
        if self.signals.is_empty() {
            return future::pending().await;
        }
        future::select_all(self.signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
        self.has_occurred = true;
    }

    /// Completes `work` despite a first signal, because the result of an abandoned write is unknown. `None` after a second one.
    pub async fn defer<T>(&mut self, work: impl Future<Output = T>) -> Option<T> {
        let twice = async {
            self.next().await;
            output::note("Finishing the writes in progress before restoring. Interrupt again to exit at once.");
            self.next().await;
        };
        tokio::select! {
            result = work => Some(result),
            () = twice => None,
        }
    }

    /// Whether any signal has arrived.
    pub fn has_occurred(&mut self) -> bool {
        self.has_occurred || self.next().now_or_never().is_some()
    }
}
