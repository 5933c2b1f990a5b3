//! Catches Ctrl-C and termination signals, so that an atomic apply can restore its objects before
//! it exits.

use anyhow::{Context, Result};
use futures::{FutureExt, future};
use tokio::signal::unix::{Signal, SignalKind, signal};

use crate::output;

/// Tracks received signals. The default value installs no handlers.
#[derive(Default)]
pub struct Interrupts {
    signals: Vec<Signal>,
    has_occurred: bool,
    /// Number of SIGINTs and SIGTERMs. SIGHUP is excluded: when a terminal closes, the shell and
    /// the kernel each send one.
    interrupt_count: usize,
}

impl Interrupts {
    /// Replaces the default action of SIGHUP, SIGINT and SIGTERM for the rest of the process.
    pub fn install() -> Result<Self> {
        let kinds = [SignalKind::hangup(), SignalKind::interrupt(), SignalKind::terminate()];
        let signals = kinds
            .into_iter()
            .map(signal)
            .collect::<Result<_, _>>()
            .context("install signal handlers")?;
        Ok(Self { signals, ..Self::default() })
    }

    /// Waits for the next unhandled signal.
    pub async fn next(&mut self) {
        if self.signals.is_empty() {
            return future::pending().await;
        }
        let (_, index, _) =
            future::select_all(self.signals.iter_mut().map(|signal| Box::pin(signal.recv()))).await;
        self.has_occurred = true;
        self.interrupt_count += usize::from(index > 0);
    }

    /// Waits for the second SIGINT or SIGTERM.
    pub async fn wait_for_abort(&mut self) {
        while self.interrupt_count < 2 {
            let before = self.interrupt_count;
            self.next().await;
            if (before, self.interrupt_count) == (0, 1) {
                output::stderr_line(
                    "Finishing, so that the previous state is restored. Interrupt again to exit \
                     at once.",
                );
            }
        }
    }

    /// Runs `task` to completion despite a first signal, because the result of an abandoned write
    /// is unknown. Returns `None` after a second SIGINT or SIGTERM.
    pub async fn defer<T>(&mut self, task: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            result = task => Some(result),
            () = self.wait_for_abort() => None,
        }
    }

    /// Whether any signal has arrived.
    pub fn has_occurred(&mut self) -> bool {
        self.has_occurred || self.next().now_or_never().is_some()
    }
}
