//! Parses durations in Go's syntax: `300ms`, `1h30m`, `1.5s`.

use std::time::Duration;

/// Parses a duration; `None` if it is malformed or negative.
#[must_use]
pub fn parse(text: &str) -> Option<Duration> {
    kontiki_duration::parse(text).ok()
}
