//! Backoff delays for retries. Pure.

use std::time::Duration;

use kontiki_backoff::Exponential;

/// The backoff of image pulls and container restarts. The maximum for restarts can be lowered.
pub const DEFAULT: Exponential =
    Exponential::new(Duration::from_secs(10), Duration::from_secs(300));
/// The backoff resets after a container has run this long: twice the maximum backoff, as in
/// Kubernetes.
pub const RESET_AFTER: Duration = Duration::from_secs(600);

/// Delay before retrying a start that failed because of a missing dependency.
pub const DEPENDENCY_RETRY_DELAY: Duration = Duration::from_secs(10);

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
        let delays: Vec<_> =
            (0..8).map(|failures| format_duration(DEFAULT.delay_after(failures))).collect();
        assert_eq!(delays, ["0s", "10s", "20s", "40s", "1m20s", "2m40s", "5m0s", "5m0s"]);
        assert_eq!(
            Exponential { max: Duration::from_secs(4), ..DEFAULT }.delay_after(1),
            Duration::from_secs(4)
        );
    }
}
