//! Size and time limits of requests.

use std::time::Duration;

use kontiki_api::status::Status;

/// Maximum request body size, as in kube-apiserver.
pub const BODY_BYTES_MAX: usize = 3 << 20;
/// How long a client may take to send a request's body.
pub const BODY_TIMEOUT: Duration = Duration::from_secs(60);
/// Extended lifetime of pod ServiceAccount tokens, for clients that never reload them, as in
/// Kubernetes.
pub const EXTENDED_TOKEN_LIFETIME: Duration = Duration::from_secs(365 * 24 * 3600);
/// Default timeout of requests other than watches.
pub const REQUEST_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of events that a watch reads from the cache in one batch.
pub const WATCH_BATCH_SIZE: usize = 256;
/// Buffered watch events are flushed once they reach this size. It leaves headroom for the event
/// that crosses the threshold, so most chunks fit in one HTTP/2 frame.
pub const WATCH_CHUNK_BYTES: usize = 12 * 1024;
/// Maximum number of open watches across all clients. A node that runs 30 pods in 30 namespaces
/// opens about 40.
pub const WATCHES_MAX: usize = 300_000;
/// Maximum number of open watches per user. A controller manager opens a few hundred.
pub const WATCHES_PER_USER_MAX: usize = 5_000;
/// How long the store member may be without a leader before the API server ends its watches: three
/// election timeouts.
pub const LEADER_LOSS_TIMEOUT: Duration = Duration::from_millis(1800);
/// Batching delay added per watcher of the same objects. See [`watch_batch_delay`].
const WATCH_DELAY_PER_WATCHER: Duration = Duration::from_micros(100);
/// Maximum batching delay.
const WATCH_DELAY_MAX: Duration = Duration::from_millis(250);
/// Minimum batching delay. Shorter delays cost more than they save and are skipped.
const WATCH_DELAY_MIN: Duration = Duration::from_millis(2);
/// Interval between bookmarks.
pub const BOOKMARK_INTERVAL: Duration = Duration::from_secs(60);
/// Default minimum timeout of a watch without `timeoutSeconds`. The maximum is twice this.
pub const WATCH_TIMEOUT_MIN: Duration = Duration::from_secs(1800);

/// How long a watch batches events after a send. `watcher_count` is the number of watches that
/// receive the same events. Each send costs a connection write, so many watchers of a busy
/// collection would otherwise starve writers of CPU. The first event after an idle period is sent
/// immediately.
#[must_use]
pub fn watch_batch_delay(watcher_count: usize) -> Duration {
    let delay = WATCH_DELAY_PER_WATCHER
        .saturating_mul(u32::try_from(watcher_count).unwrap_or(u32::MAX))
        .min(WATCH_DELAY_MAX);
    if delay < WATCH_DELAY_MIN { Duration::ZERO } else { delay }
}

/// Parses a request's `timeout` parameter, capped at `max`. Empty or zero means `max`.
pub fn parse_timeout(requested: &str, max: Duration) -> Result<Duration, Status> {
    if requested.is_empty() {
        return Ok(max);
    }
    let invalid = || {
        Status::bad_request(format!(
            "invalid timeout specified in the request URL - time: invalid duration {requested:?}"
        ))
    };
    let requested = kontiki_duration::parse(requested).ok().ok_or_else(invalid)?;
    Ok(if requested.is_zero() { max } else { requested.min(max) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn batching_delay_grows_with_watcher_count() {
        for (watcher_count, milliseconds) in
            [(0, 0), (1, 0), (19, 0), (20, 2), (200, 20), (1000, 100), (usize::MAX, 250)]
        {
            assert_eq!(
                watch_batch_delay(watcher_count),
                Duration::from_millis(milliseconds),
                "{watcher_count}"
            );
        }
    }

    #[test]
    fn timeout_parameter_can_only_shorten_the_deadline() {
        for (requested, seconds) in
            [("", 60.0), ("5s", 5.0), ("1m30s", 60.0), ("500ms", 0.5), ("0", 60.0), ("0s", 60.0)]
        {
            assert_eq!(
                parse_timeout(requested, REQUEST_TIMEOUT).unwrap(),
                Duration::from_secs_f64(seconds),
                "{requested}"
            );
        }
        for invalid in ["5", "x", "5y", "-5s", "1e9s"] {
            assert_eq!(parse_timeout(invalid, REQUEST_TIMEOUT).unwrap_err().code, 400, "{invalid}");
        }
    }
}
