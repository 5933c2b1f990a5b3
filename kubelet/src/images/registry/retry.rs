//! Decides whether and when a failed request is sent again. Pure.

use std::time::Duration;

use http::StatusCode;
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use kontiki_backoff::Exponential;

/// Maximum number of retries of a rate-limited request.
const THROTTLED_RETRIES_MAX: u32 = 5;
/// Maximum number of retries after a server error or a broken connection.
const ERROR_RETRIES_MAX: u32 = 2;
/// Maximum total retry delay of one request. Beyond this limit the request fails, so that the pull
/// does not hold its concurrency slot.
const TOTAL_DELAY_MAX: Duration = Duration::from_secs(120);

/// The result of one attempt.
#[derive(Clone, Copy, Debug)]
pub enum Outcome {
    /// A status, and the response's `Retry-After`.
    Response(StatusCode, Option<Duration>),
    /// The connection was established, and closed before the response.
    Closed,
}

/// The retries of one request so far.
#[derive(Default)]
pub struct Retries {
    throttled: u32,
    errors: u32,
    total_delay: Duration,
}

impl Retries {
    /// The wait before the next attempt, or `None` if the outcome is final. `jitter`, from 0 to 1,
    /// only lengthens the wait.
    pub fn next_delay(
        &mut self,
        outcome: Outcome,
        retry_server_errors: bool,
        jitter: f64,
    ) -> Option<Duration> {
        let (count, limit, initial_ms, requested) = match outcome {
            Outcome::Response(status, requested) => match status.as_u16() {
                408 | 429 => (&mut self.throttled, THROTTLED_RETRIES_MAX, 500, requested),
                503 if requested.is_some() => {
                    (&mut self.throttled, THROTTLED_RETRIES_MAX, 500, requested)
                }
                500 | 502..=504 if retry_server_errors => {
                    (&mut self.errors, ERROR_RETRIES_MAX, 250, requested)
                }
                _ => return None,
            },
            Outcome::Closed => (&mut self.errors, ERROR_RETRIES_MAX, 100, None),
        };
        let initial = Duration::from_millis(initial_ms);
        let delay =
            requested.unwrap_or_else(|| Exponential::new(initial, TOTAL_DELAY_MAX).delay(*count));
        self.total_delay = self.total_delay.saturating_add(delay);
        if *count >= limit || self.total_delay > TOTAL_DELAY_MAX {
            return None;
        }
        *count += 1;
        Some(delay + initial.mul_f64(jitter))
    }
}

/// Parses `Retry-After`: seconds or an HTTP date. A date counts from the response's `Date`, because
/// clocks differ.
pub fn retry_after(value: &str, date: Option<&str>, now: Timestamp) -> Option<Duration> {
    if let Ok(seconds) = value.trim().parse::<f64>() {
        return Duration::try_from_secs_f64(seconds).ok();
    }
    let parse = |date: &str| DateTimeParser::new().parse_timestamp(date).ok();
    let delay = parse(value)?.duration_since(date.and_then(parse).unwrap_or(now));
    Some(delay.try_into().unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn waits(status: u16, requested: Option<u64>, retry_server_errors: bool) -> Vec<u128> {
        let outcome = Outcome::Response(
            StatusCode::from_u16(status).unwrap(),
            requested.map(Duration::from_secs),
        );
        let mut retries = Retries::default();
        std::iter::from_fn(|| retries.next_delay(outcome, retry_server_errors, 0.0))
            .map(|delay| delay.as_millis())
            .collect()
    }

    #[test]
    fn waits_follow_retry_after_and_are_bounded() {
        assert_eq!(waits(429, Some(3), false), [3000; 5]);
        assert_eq!(waits(503, Some(50), false), [50_000; 2]);
        assert_eq!(waits(429, None, false), [500, 1000, 2000, 4000, 8000]);
        assert_eq!(waits(500, None, true), [250, 500]);
        for (status, requested, retry_server_errors) in
            [(429, Some(u64::MAX), true), (500, None, false), (404, Some(1), true)]
        {
            assert!(waits(status, requested, retry_server_errors).is_empty(), "{status}");
        }
    }

    #[test]
    fn retry_after_is_seconds_or_a_date() {
        let now = "2026-01-05T10:00:00Z".parse().unwrap();
        for (value, date, seconds) in [
            ("7", None, Some(7)),
            ("Mon, 05 Jan 2026 10:00:30 GMT", None, Some(30)),
            ("Mon, 05 Jan 2026 11:00:30 GMT", Some("Mon, 05 Jan 2026 11:00:25 GMT"), Some(5)),
            ("Mon, 05 Jan 2026 09:00:00 GMT", None, Some(0)),
            ("-1", None, None),
            ("soon", None, None),
        ] {
            assert_eq!(retry_after(value, date, now), seconds.map(Duration::from_secs), "{value}");
        }
    }
}
