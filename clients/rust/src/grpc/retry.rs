//! Classifies gRPC errors for [`crate::retry`] and for failover.

use std::{ops::Range, time::Duration};

use super::Error;
use crate::retry::{BACKOFF, retry_after};

pub(super) const JITTER: Range<f64> = 1.0..1.5;
/// Maximum retries of a read that reached a server. Bounded because failover does not help if an
/// extension API server is unavailable.
const READ_RETRIES_MAX: u32 = 5;

/// Whether a call can be repeated when its result is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// Adds up to 50% of random jitter.
pub(super) fn jitter(delay: Duration) -> Duration {
    delay.mul_f64(rand::random_range(JITTER))
}

/// The delay before the next attempt, or `None` if the error is final.
///
/// A client that has never connected does not wait for a server, because its address is probably
/// wrong.
pub(super) fn delay(
    error: &Error,
    access: Access,
    retries: u32,
    has_connected: bool,
) -> Option<Duration> {
    let may_repeat = access == Access::Read && retries < READ_RETRIES_MAX;
    match error {
        Error::Connect { .. } => has_connected.then(|| BACKOFF.delay(retries)),
        Error::Disconnected { .. } => may_repeat.then(|| BACKOFF.delay(retries)),
        Error::Status(status) if matches!(status.code, 502 | 503) => {
            may_repeat.then(|| BACKOFF.delay(retries))
        }
        // A 429 with a cause is an eviction blocked by a PodDisruptionBudget, and is not retried.
        Error::Status(status) if status.details.as_ref()?.causes.is_empty() => retry_after(status),
        _ => None,
    }
}

/// Whether the call might succeed on another server, or on a new connection with renewed
/// credentials.
pub(super) fn should_fail_over(error: &Error) -> bool {
    error.status().map_or(error.is_transient(), |status| matches!(status.code, 401 | 502..=504))
}
