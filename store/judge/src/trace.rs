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
    started_at: Option<Instant>,
}

impl Trace {
    /// Creates a trace that uses real time, measured from `started_at`.
    pub fn with_real_time(started_at: Instant) -> Self {
        Self { started_at: Some(started_at), ..Self::default() }
    }

    /// Milliseconds since the start of the run.
    pub fn now_ms(&self) -> u64 {
        let elapsed_ms = |started_at: Instant| {
            u64::try_from(started_at.elapsed().as_millis()).unwrap_or(u64::MAX)
        };
        self.started_at.map_or_else(|| self.now_ms.load(Ordering::SeqCst), elapsed_ms)
    }

    /// Advances the simulated clock by one millisecond and returns the new time.
    pub fn tick(&self) -> u64 {
        self.now_ms.fetch_add(1, Ordering::SeqCst) + 1
    }

    /// Adds a line.
    pub fn log(&self, line: std::fmt::Arguments<'_>) {
        let now = self.now_ms();
        // Writing to a `String` cannot fail.
        let _ = writeln!(self.text.lock(), "{now:>6} {line}");
    }

    /// All lines.
    pub fn text(&self) -> String {
        self.text.lock().clone()
    }
}
