//! Durations in flags (Go's syntax) and in output (kubectl's ages).

use std::time::Duration;

use anyhow::{Result, bail};
pub use kontiki_api::duration::{human_seconds, since as age};

/// Parses a duration such as `30s`, `1m30s`, `1.5h` or `0`.
pub fn parse(text: &str) -> Result<Duration> {
    match kontiki_duration::parse(text) {
        // Go's limit, which also keeps `Instant + duration` from overflowing.
        Ok(duration) if duration.as_secs_f64() <= i64::MAX as f64 / 1e9 => Ok(duration),
        Ok(_) | Err(kontiki_duration::Error::Overflow) => {
            bail!("the duration is too long")
        }
        Err(_) => bail!("expected a duration with a unit, such as 30s, 5m or 1h30m"),
    }
}
