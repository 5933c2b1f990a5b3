//! A timestamped event log of a run. In the simulation, the same seed produces the same trace, byte
//! for byte.

use std::fmt::Write;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use parking_lot::Mutex;

/// The run's global clock, independent of the members' clocks, and its event log.
#[derive(Default)]
pub struct Trace {
    now_ms: AtomicU64,
    text: Mutex<String>,
    begun: Option<Instant>,
}

impl Trace {
    /// Creates a trace that uses real time, measured from `begun`.
    pub fn since(begun: Instant) -> Self {
        Self { begun: Some(begun), ..Self::default() }
    }

    /// Milliseconds since the start of the run.
    pub fn now_ms(&self) -> u64 {
        let passed =
            |begun: Instant| u64::try_from(begun.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.begun.map_or_else(|| self.now_ms.load(Ordering::SeqCst), passed)
    }

    /// Advances the simulated clock by one millisecond and returns the new time.
    pub fn tick(&self) -> u64 {
        self.now_ms.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Adds a line.
    pub fn note(&self, line: std::fmt::Arguments<'_>) {
        let now = self.now_ms();
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.text.lock(), "{now:>6} {line}");
    }

    /// All lines.
    pub fn text(&self) -> String {
        self.text.lock().clone()
    }
}
