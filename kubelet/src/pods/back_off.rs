//! Backoff delays for retries. Pure.

use std::time::Duration;

/// First wait.
const FIRST: Duration = Duration::from_secs(10);
/// Longest wait, unless something else is set.
pub const LONGEST: Duration = Duration::from_secs(300);
/// A container that ran this long begins anew: twice the longest wait, as Kubernetes has it.
pub const LONG_RUN: Duration = Duration::from_secs(600);

/// Wait before a start is tried again for which something is missing.
pub const RETRY: Duration = Duration::from_secs(10);

/// The wait after `times` failures in a row: 10 s, doubled each time, at most `longest`.
pub fn after(times: u32, longest: Duration) -> Duration {
    match times {
        0 => Duration::ZERO,
        times => FIRST.saturating_mul(1 << (times - 1).min(10)).min(longest),
    }
}

/// As Go writes a duration of whole seconds: `10s`, `2m40s`, `5m0s`.
pub fn in_words(duration: Duration) -> String {
    let seconds = duration.as_secs();
    if seconds < 60 { format!("{seconds}s") } else { format!("{}m{}s", seconds / 60, seconds % 60) }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn it_doubles_up_to_five_minutes() {
        let waits: Vec<_> = (0..8).map(|times| in_words(after(times, LONGEST))).collect();
        assert_eq!(waits, ["0s", "10s", "20s", "40s", "1m20s", "2m40s", "5m0s", "5m0s"]);
        assert_eq!(after(1, Duration::from_secs(4)), Duration::from_secs(4));
    }
}
