//! Durations in flags (Go's syntax) and in output (kubectl's ages).

use std::time::Duration;

pub use kontiki_api::duration::{human_seconds, since as age};

/// Parses a duration such as `30s`, `1m30s`, `1.5h` or `0`.
pub fn parse(text: &str) -> Result<Duration, String> {
    let invalid = || "expected a duration with a unit, such as 30s, 5m or 1h30m".to_owned();
    if text == "0" {
        return Ok(Duration::ZERO);
    }
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let (mut rest, mut seconds) = (text, 0.0);
    loop {
        let (number, after) = rest.split_at(rest.find(|character| !is_numeric(character)).ok_or_else(invalid)?);
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let unit = match unit {
            "ns" => 1e-9,
            "us" | "µs" => 1e-6,
            "ms" => 1e-3,
            "s" => 1.0,
            "m" => 60.0,
            "h" => 3600.0,
            _ => return Err(invalid()),
        };
        seconds += number.parse::<f64>().map_err(|_| invalid())? * unit;
        rest = after;
        if rest.is_empty() {
            break;
        }
    }
    // Go's limit, which also keeps `Instant + duration` from overflowing.
    if seconds > i64::MAX as f64 / 1e9 {
        Err("the duration is too long".to_owned())
    } else {
        Ok(Duration::from_secs_f64(seconds))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parse_sums_units_and_rejects_invalid_durations() {
        for (text, millis) in [("0", 0), ("1m30s", 90_000), ("1.5h", 5_400_000), ("250ms", 250)] {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
        }
        for text in ["", "5", "s", "-1s", "1d", "1m5", "1..s", "99999999999999999999h"] {
            assert!(parse(text).is_err(), "{text}");
        }
    }
}
