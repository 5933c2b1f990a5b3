//! Tracks which sandboxes of a pod have been torn down, and the backoff after a failed teardown.
//! Pure.
//!
//! CRI reports a sandbox as not ready whether or not it still holds its addresses. Only a
//! successful stop proves that they were released, so a restarted kubelet stops each such sandbox
//! once more.

use std::{collections::BTreeSet, time::Duration};

use jiff::Timestamp;
use kontiki_backoff::Exponential;

use crate::runtime::{Sandbox, SandboxState};

const BACKOFF: Exponential = Exponential::new(Duration::from_millis(200), Duration::from_secs(5));

/// The teardown state of one pod's sandboxes.
#[derive(Clone, Debug, Default)]
pub struct Teardown {
    /// IDs of the sandboxes that were stopped successfully.
    stopped: BTreeSet<String>,
    /// Consecutive failures.
    failures: u32,
    /// No sandbox is stopped or removed before this time.
    pub retry_at: Option<Timestamp>,
}

impl Teardown {
    /// Whether the sandbox may still have processes or addresses.
    pub fn needs_stop(&self, sandbox: &Sandbox) -> bool {
        sandbox.state == SandboxState::Ready || !self.stopped.contains(&sandbox.id)
    }

    /// Records that a sandbox was stopped or removed.
    pub fn record_success(&mut self, id: &str) {
        self.stopped.insert(id.to_owned());
        self.failures = 0;
    }

    /// Starts a backoff, scaled by `jitter`, and returns the number of consecutive failures.
    pub fn record_failure(&mut self, now: Timestamp, jitter: f64) -> u32 {
        let backoff = BACKOFF.delay(self.failures);
        self.retry_at = now.checked_add(backoff.mul_f64(jitter)).ok();
        self.failures = self.failures.saturating_add(1);
        self.failures
    }

    /// Drops the records of sandboxes that are not in `sandboxes`.
    pub fn retain(&mut self, sandboxes: &[Sandbox]) {
        self.stopped.retain(|id| sandboxes.iter().any(|sandbox| sandbox.id == *id));
    }
}
