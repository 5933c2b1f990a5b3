//! Size and time limits of requests.

use std::time::Duration;

use kontiki_api::status::Status;

/// Largest body: what kube-apiserver takes.
pub const BODY_BYTES_MAX: usize = 3 << 20;
/// How long a client may take to send a request's body.
pub const BODY_DEADLINE: Duration = Duration::from_secs(60);
/// How long tokens of pods are good for programs that read theirs once, as with Kubernetes.
pub const EXTENDED_TOKEN_LIFE: Duration = Duration::from_secs(365 * 24 * 3600);
/// How long a request that is no watch may take, unless somebody has settled it.
pub const REQUEST_DEADLINE: Duration = Duration::from_secs(60);
/// Events that a watch takes from the window at a time.
pub const WATCH_BATCH: usize = 256;
/// Pieces of a watch's body that wait for the connection.
pub const WATCH_QUEUE: usize = 4;
/// Bytes of events from which on they are such a piece: with the last of them most fit into one frame of HTTP/2.
pub const WATCH_PIECE_BYTES: usize = 12 * 1024;
/// Watches that all clients together may have open. A node with 30 pods in as many namespaces has about 40.
pub const WATCHES_MAX: usize = 300_000;
/// Watches that one user may have open: a controller manager has some hundreds.
pub const WATCHES_OF_USER_MAX: usize = 5_000;
/// How long a member may be without a leader before it ends its watches: three election timeouts.
pub const CUT_OFF_AFTER: Duration = Duration::from_millis(1800);
/// What each watcher of the same objects adds to the time that one of them rests between two sends.
const WATCH_REST_EACH: Duration = Duration::from_micros(100);
/// Longest of these rests.
const WATCH_REST_MAX: Duration = Duration::from_millis(250);
/// Shorter rests cost more than they save.
const WATCH_REST_MIN: Duration = Duration::from_millis(2);
/// Wait between two bookmarks.
pub const BOOKMARK_PERIOD: Duration = Duration::from_secs(60);
/// Shortest life of a watch that names none, unless somebody has settled it; the longest is twice this.
pub const WATCH_LIFE: Duration = Duration::from_secs(1800);

/// How long a watch that has just sent something gathers what comes next, where `company` watches hear of the same events.
/// What each event costs them is its way through their connections, so that many watchers of a busy collection would take
/// the processor from whoever writes. An event after a quiet time is sent at once.
#[must_use]
pub fn watch_rest(company: usize) -> Duration {
    let rest = WATCH_REST_EACH.saturating_mul(u32::try_from(company).unwrap_or(u32::MAX)).min(WATCH_REST_MAX);
    if rest < WATCH_REST_MIN { Duration::ZERO } else { rest }
}

/// How long a request may take that says so itself: never longer than others.
pub fn deadline(asked: &str, longest: Duration) -> Result<Duration, Status> {
    if asked.is_empty() {
        return Ok(longest);
    }
    let wrong =
        || Status::bad_request(format!("invalid timeout specified in the request URL - time: invalid duration {asked:?}"));
    let asked = parse_duration(asked).ok_or_else(wrong)?;
    Ok(if asked.is_zero() { longest } else { asked.min(longest) })
}

/// A span as Go writes it: numbers with units, such as `1m30s`; `None` for anything else.
fn parse_duration(text: &str) -> Option<Duration> {
    const UNITS: [(&str, f64); 7] =
        [("ns", 1e-9), ("us", 1e-6), ("µs", 1e-6), ("ms", 1e-3), ("s", 1.0), ("m", 60.0), ("h", 3600.0)];
    let (mut rest, mut seconds) = (text, 0.0);
    if rest == "0" {
        return Some(Duration::ZERO);
    }
    while !rest.is_empty() {
        let (number, after) = rest.split_at(rest.find(|c: char| !c.is_ascii_digit() && c != '.')?);
        let (unit, after) = after.split_at(after.find(|c: char| c.is_ascii_digit() || c == '.').unwrap_or(after.len()));
        let (_, factor) = UNITS.iter().find(|(name, _)| *name == unit)?;
        seconds += number.parse::<f64>().ok()? * factor;
        rest = after;
    }
    if text.is_empty() { None } else { Duration::try_from_secs_f64(seconds).ok() }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn only_many_watchers_rest() {
        for (company, milliseconds) in [(0, 0), (1, 0), (19, 0), (20, 2), (200, 20), (1000, 100), (usize::MAX, 250)] {
            assert_eq!(watch_rest(company), Duration::from_millis(milliseconds), "{company}");
        }
    }

    #[test]
    fn a_request_may_shorten_its_time() {
        for (asked, seconds) in [("", 60.0), ("5s", 5.0), ("1m30s", 60.0), ("500ms", 0.5), ("0", 60.0), ("0s", 60.0)] {
            assert_eq!(deadline(asked, REQUEST_DEADLINE).unwrap(), Duration::from_secs_f64(seconds), "{asked}");
        }
        for wrong in ["5", "x", "5y", "-5s", "1e9s"] {
            assert_eq!(deadline(wrong, REQUEST_DEADLINE).unwrap_err().code, 400, "{wrong}");
        }
    }
}
