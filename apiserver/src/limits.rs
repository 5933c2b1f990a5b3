//! Size and time limits of requests.

use std::time::Duration;

use kontiki_api::status::Status;

/// Maximum request body size, as in kube-apiserver.
pub const BODY_BYTES_MAX: usize = 3 << 20;
/// How long a client may take to send a request's body.
pub const BODY_DEADLINE: Duration = Duration::from_secs(60);
/// Extended lifetime of pod ServiceAccount tokens, for clients that never reload them, as in
/// Kubernetes.
pub const EXTENDED_TOKEN_LIFE: Duration = Duration::from_secs(365 * 24 * 3600);
/// Default timeout of requests other than watches.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(60);
/// Maximum number of events that a watch reads from the cache in one batch.
pub const WATCH_BATCH: usize = 256;
/// Buffered watch events are flushed once they reach this size. It leaves headroom for the event
/// that crosses the threshold, so most chunks fit in one HTTP/2 frame.
pub const WATCH_CHUNK_BYTES: usize = 12 * 1024;
/// Maximum number of open watches across all clients. A node that runs 30 pods in 30 namespaces
/// opens about 40.
pub const WATCHES_MAX: usize = 300_000;
/// Maximum number of open watches per user. A controller manager opens a few hundred.
pub const WATCHES_OF_USER_MAX: usize = 5_000;
/// How long the store member may be without a leader before the API server ends its watches: three
/// election timeouts.
pub const CUT_OFF_AFTER: Duration = Duration::from_millis(1800);
/// Batching delay added per watcher of the same objects. See [`watch_batch_delay`].
const WATCH_REST_EACH: Duration = Duration::from_micros(100);
/// Maximum batching delay.
const WATCH_REST_MAX: Duration = Duration::from_millis(250);
/// Minimum batching delay. Shorter delays cost more than they save and are skipped.
const WATCH_REST_MIN: Duration = Duration::from_millis(2);
/// Interval between bookmarks.
pub const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);
/// Default minimum timeout of a watch without `timeoutSeconds`. The maximum is twice this.
pub const WATCH_LIFE: Duration = Duration::from_secs(1800);

/// How long a watch batches events after a send. `company` is the number of watches that receive
/// the same events. Each send costs a connection write, so many watchers of a busy collection would
/// otherwise starve writers of CPU. The first event after an idle period is sent immediately.
#[must_use]
pub fn watch_batch_delay(company: usize) -> Duration {
    let rest = WATCH_REST_EACH
        .saturating_mul(u32::try_from(company).unwrap_or(u32::MAX))
        .min(WATCH_REST_MAX);
    if rest < WATCH_REST_MIN { Duration::ZERO } else { rest }
}

/// Parses a request's `timeout` parameter, capped at `longest`. Empty or zero means `longest`.
pub fn deadline(requested: &str, longest: Duration) -> Result<Duration, Status> {
    if requested.is_empty() {
        return Ok(longest);
    }
    let wrong = || {
        Status::bad_request(format!(
            "invalid timeout specified in the request URL - time: invalid duration {requested:?}"
        ))
    };
    let requested = kontiki_duration::parse(requested).ok().ok_or_else(wrong)?;
    Ok(if requested.is_zero() { longest } else { requested.min(longest) })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn batching_delay_grows_with_watcher_count() {
        for (company, milliseconds) in
            [(0, 0), (1, 0), (19, 0), (20, 2), (200, 20), (1000, 100), (usize::MAX, 250)]
        {
            assert_eq!(
                watch_batch_delay(company),
                Duration::from_millis(milliseconds),
                "{company}"
            );
        }
    }

    #[test]
    fn timeout_parameter_can_only_shorten_the_deadline() {
        for (requested, seconds) in
            [("", 60.0), ("5s", 5.0), ("1m30s", 60.0), ("500ms", 0.5), ("0", 60.0), ("0s", 60.0)]
        {
            assert_eq!(
                deadline(requested, REQUEST_DEADLINE).unwrap(),
                Duration::from_secs_f64(seconds),
                "{requested}"
            );
        }
        for wrong in ["5", "x", "5y", "-5s", "1e9s"] {
            assert_eq!(deadline(wrong, REQUEST_DEADLINE).unwrap_err().code, 400, "{wrong}");
        }
    }
}
