//! Chooses the log level for failures of a retried API request.
//!
//! An agent may start at the same time as the API servers, so its first requests can fail even in a
//! healthy cluster.

use std::time::{Duration, Instant};

use kontiki_client::Error;

/// Minimum time between two warnings about the same request.
const WARNING_INTERVAL: Duration = Duration::from_secs(30);

/// The consecutive failures of one request.
pub struct FailureLogger {
    /// The start of the log message, naming the failed operation.
    message: &'static str,
    /// How long the request may keep failing before the first warning.
    grace: Duration,
    first_failure: Option<Instant>,
    last_warning: Option<Instant>,
}

#[derive(Debug, PartialEq, Eq)]
enum Level {
    Debug,
    Info,
    Warn,
}

impl FailureLogger {
    pub fn new(message: &'static str, grace: Duration) -> Self {
        Self { message, grace, first_failure: None, last_warning: None }
    }

    /// Logs a failure. Rejected requests and failures beyond the grace period produce rate-limited
    /// warnings. Otherwise the first failure is logged at info level and later failures at debug
    /// level.
    pub fn log(&mut self, error: &Error) {
        let is_rejected =
            error.status().is_some_and(|status| matches!(status.code, 400 | 401 | 403 | 422));
        match self.record(is_rejected, Instant::now()) {
            Level::Debug => tracing::debug!(%error, "{}; retrying", self.message),
            Level::Info => tracing::info!(cause = %error, "waiting for the API server"),
            Level::Warn => tracing::warn!(%error, "{}; retrying", self.message),
        }
    }

    /// Records a success.
    pub fn reset(&mut self) {
        self.first_failure = None;
        self.last_warning = None;
    }

    fn record(&mut self, is_rejected: bool, now: Instant) -> Level {
        let is_first = self.first_failure.is_none();
        let persists = now.duration_since(*self.first_failure.get_or_insert(now)) >= self.grace;
        if (is_rejected || persists)
            && self.last_warning.is_none_or(|last| now.duration_since(last) >= WARNING_INTERVAL)
        {
            self.last_warning = Some(now);
            return Level::Warn;
        }
        if is_first { Level::Info } else { Level::Debug }
    }
}

#[cfg(test)]
mod tests {
    use super::{Level::*, *};

    fn levels(failures: &mut FailureLogger, is_rejected: bool, seconds: &[u64]) -> Vec<Level> {
        let start = Instant::now();
        seconds
            .iter()
            .map(|seconds| failures.record(is_rejected, start + Duration::from_secs(*seconds)))
            .collect()
    }

    #[test]
    fn only_a_lasting_failure_or_a_rejection_is_a_warning() {
        let mut failures = FailureLogger::new("cannot register the node", Duration::from_secs(20));
        assert_eq!(
            levels(&mut failures, false, &[0, 1, 19, 20, 27, 50]),
            [Info, Debug, Debug, Warn, Debug, Warn]
        );
        failures.reset();
        assert_eq!(levels(&mut failures, false, &[60, 61]), [Info, Debug]);
        failures.reset();
        assert_eq!(levels(&mut failures, true, &[0, 1, 30]), [Warn, Debug, Warn]);
    }
}
