//! Decides whether and when a failed call is sent again.

use std::time::Duration;

use super::Error;

const BACKOFF_BASE: Duration = Duration::from_millis(50);
const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Maximum retries of a read that reached a server. Bounded because failover does not help if an extension API server is
/// unavailable.
const READ_RETRIES_MAX: u32 = 5;

/// Whether a call can be repeated when its result is unknown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// Exponential backoff before retry number `retries`, counted from 0.
pub(super) fn backoff(retries: u32) -> Duration {
    BACKOFF_BASE.saturating_mul(1 << retries.min(16)).min(BACKOFF_MAX)
}

/// Adds up to 50% of random jitter.
pub(super) fn jitter(delay: Duration) -> Duration {
    delay.mul_f64(rand::random_range(1.0..1.5))
}

/// The delay before the next attempt, or `None` if the error is final.
///
/// A client that has never connected does not wait for a server, because its address is probably wrong.
pub(super) fn delay(error: &Error, access: Access, retries: u32, has_connected: bool) -> Option<Duration> {
    let may_repeat = access == Access::Read && retries < READ_RETRIES_MAX;
    match error {
        Error::Connect { .. } => has_connected.then(|| backoff(retries)),
        Error::Disconnected { .. } => may_repeat.then(|| backoff(retries)),
        Error::Status(status) if matches!(status.code, 502 | 503) => may_repeat.then(|| backoff(retries)),
        // A 429 from flow control is safe to retry, because the request never ran. A 429 with a cause is an eviction blocked by a
        // PodDisruptionBudget, and is not retried.
        Error::Status(status) if status.code == 429 => {
            let details =
                status.details.as_ref().filter(|details| details.causes.is_empty() && details.retry_after_seconds > 0)?;
            Some(Duration::from_secs(details.retry_after_seconds.into()))
        }
        _ => None,
    }
}

/// Whether the call might succeed on another server, or on a new connection with renewed credentials.
pub(super) fn should_fail_over(error: &Error) -> bool {
    error.status().map_or(error.is_transient(), |status| matches!(status.code, 401 | 502..=504))
}
