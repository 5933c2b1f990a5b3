//! Backoff delays for retries. Pure.

use std::time::Duration;

/// The initial backoff.
const FIRST: Duration = Duration::from_secs(10);
/// The default maximum backoff.
pub const LONGEST: Duration = Duration::from_secs(300);
/// The backoff resets after a container has run this long: twice the maximum backoff, as in
/// Kubernetes.
pub const LONG_RUN: Duration = Duration::from_secs(600);

/// Delay before retrying a start that failed because of a missing dependency.
pub const RETRY: Duration = Duration::from_secs(10);

/// The delay after `times` consecutive failures: 10 s, doubled each time, capped at `longest`.
pub fn after(times: u32, longest: Duration) -> Duration {
    match times {
        0 => Duration::ZERO,
        times => FIRST.saturating_mul(1 << (times - 1).min(10)).min(longest),
    }
}

/// Formats whole seconds as a Go duration: `10s`, `2m40s`, `5m0s`.
pub fn format_duration(duration: Duration) -> String {
    let seconds = duration.as_secs();
    if seconds < 60 { format!("{seconds}s") } else { format!("{}m{}s", seconds / 60, seconds % 60) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn backoff_doubles_up_to_five_minutes() {
        let waits: Vec<_> = (0..8).map(|times| format_duration(after(times, LONGEST))).collect();
        assert_eq!(waits, ["0s", "10s", "20s", "40s", "1m20s", "2m40s", "5m0s", "5m0s"]);
        assert_eq!(after(1, Duration::from_secs(4)), Duration::from_secs(4));
    }
}
