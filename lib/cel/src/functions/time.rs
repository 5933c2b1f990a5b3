//! Timestamps and durations.

use std::sync::LazyLock;

use jiff::{
    SignedDuration,
    civil::{Date, DateTime},
    tz::{Offset, TimeZone},
};
use regex::Regex;

use super::Result;
use crate::{error::EvalError, instant::Instant, value::Value};

/// Calls a function of this library. Returns `None` if it does not handle the call.
pub fn call(function: &str, target: Option<&Value>, arguments: &[Value]) -> Option<Result> {
    match (target?, arguments) {
        (Value::Duration(duration), []) => {
            let seconds = duration.as_secs();
            Some(Ok(Value::Int(match function {
                "getHours" => seconds / 3600,
                "getMinutes" => seconds / 60,
                "getSeconds" => seconds,
                "getMilliseconds" => i64::try_from(duration.as_millis()).unwrap_or(i64::MAX),
                _ => return None,
            })))
        }
        (Value::Timestamp(time, _), []) => date_field(function, time.utc()).map(Ok),
        (Value::Timestamp(time, _), [Value::String(zone)]) => match parse_zone(zone) {
            Some(zone) => date_field(function, time.in_zone(&zone)).map(Ok),
            None => Some(Err(EvalError::new(format!("unknown time zone {zone}")))),
        },
        _ => None,
    }
}

fn date_field(function: &str, time: DateTime) -> Option<Value> {
    Some(Value::Int(i64::from(match function {
        "getFullYear" => i32::from(time.year()),
        "getMonth" => i32::from(time.month()) - 1,
        "getDate" => i32::from(time.day()),
        "getDayOfMonth" => i32::from(time.day()) - 1,
        "getDayOfWeek" => i32::from(time.weekday().to_sunday_zero_offset()),
        "getDayOfYear" => i32::from(time.day_of_year()) - 1,
        "getHours" => i32::from(time.hour()),
        "getMinutes" => i32::from(time.minute()),
        "getSeconds" => i32::from(time.second()),
        "getMilliseconds" => time.subsec_nanosecond() / 1_000_000,
        _ => return None,
    })))
}

/// Parses a zone name, or an offset such as `+01:00`.
fn parse_zone(text: &str) -> Option<TimeZone> {
    if let Some((hours, minutes)) = text.split_once(':') {
        let hours: i32 = hours.parse().ok()?;
        let minutes: i32 = minutes.parse().ok()?;
        let sign: i64 = if text.starts_with('-') { -1 } else { 1 };
        let seconds = i64::from(hours).abs() * 3600 + i64::from(minutes) * 60;
        return jiff::tz::Offset::from_seconds(i32::try_from(seconds * sign).ok()?)
            .ok()
            .map(TimeZone::fixed);
    }
    // `Local` means UTC, so that the host's time zone is not exposed.
    if matches!(text, "" | "Local") { Some(TimeZone::UTC) } else { TimeZone::get(text).ok() }
}

/// Parses a timestamp with an offset, or a date as midnight UTC.
#[must_use]
pub fn parse(text: &str) -> Option<Value> {
    let midnight = || Some(Instant::from_utc(text.parse::<Date>().ok()?.at(0, 0, 0, 0)));
    parse_rfc3339(text).or_else(|| midnight().map(|time| Value::Timestamp(time, Offset::UTC)))
}

/// Parses an RFC 3339 timestamp, rejecting other ISO 8601 forms.
#[must_use]
pub fn parse_with_zone(text: &str) -> Option<Value> {
    static RFC_3339: LazyLock<Option<Regex>> = LazyLock::new(|| {
        Regex::new(
            r"^[0-9]{4}-[0-9]{2}-[0-9]{2}T[0-9]{2}:[0-9]{2}:[0-5][0-9]([.,][0-9]+)?(Z|[+-][0-9]{2}:[0-9]{2})$",
        )
        .ok()
    });
    RFC_3339.as_ref().filter(|regex| regex.is_match(text)).and_then(|_| parse_rfc3339(text))
}

fn parse_rfc3339(text: &str) -> Option<Value> {
    Instant::parse(text).map(|(time, offset)| Value::Timestamp(time, offset))
}

/// Parses a Go duration: `1h30m`, `1.5s`, `-3ms`.
#[must_use]
pub fn parse_duration(text: &str) -> Option<SignedDuration> {
    kontiki_duration::parse_nanos(text).ok().map(SignedDuration::from_nanos)
}

/// Duration units: abbreviations, prefix of the full name, and length in nanoseconds.
const UNITS: [(&[&str], &str, i64); 8] = [
    (&["ns"], "nano", 1),
    (&["us", "µs", "μs"], "micro", 1_000),
    (&["ms"], "milli", 1_000_000),
    (&["s"], "sec", 1_000_000_000),
    (&["m"], "min", 60_000_000_000),
    (&["h", "hr"], "hour", 3_600_000_000_000),
    (&["d"], "day", 86_400_000_000_000),
    (&["w", "wk"], "week", 604_800_000_000_000),
];

/// Parses a field with `format: duration`: a Go duration, or numbers with spelled-out units, such
/// as `3 days`.
#[must_use]
pub fn parse_duration_with_unit_names(text: &str) -> Option<SignedDuration> {
    if let Some(duration) = parse_duration(text) {
        return Some(duration);
    }
    let mut rest = text;
    let mut sum = None;
    while let Some(start) = rest.find(|character: char| character.is_ascii_digit()) {
        let digits = &rest[start..];
        let (number, after) = digits.split_at(
            digits.find(|character: char| !character.is_ascii_digit()).unwrap_or(digits.len()),
        );
        let after = after.trim_start();
        let is_letter =
            |character: char| character.is_ascii_alphabetic() || matches!(character, 'µ' | 'μ');
        let (unit, after) = after
            .split_at(after.find(|character: char| !is_letter(character)).unwrap_or(after.len()));
        let unit = unit.to_lowercase();
        let matches_unit = |(short, long, _): &&(&[&str], &str, i64)| {
            short.contains(&unit.as_str()) || unit.starts_with(long)
        };
        if let Some((_, _, nanos)) = UNITS.iter().find(matches_unit) {
            sum = Some(
                number.parse::<i64>().ok()?.checked_mul(*nanos)?.checked_add(sum.unwrap_or(0))?,
            );
        }
        rest = after;
    }
    sum.map(SignedDuration::from_nanos)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_with_spelled_out_units_are_parsed() {
        for (text, hours) in [("3 days", 72), ("1h", 1), ("1 week and 2 Hours", 170), ("60min", 1)]
        {
            assert_eq!(
                parse_duration_with_unit_names(text),
                Some(SignedDuration::from_hours(hours)),
                "{text}"
            );
        }
        for text in ["", "days", "3", "3 moons", "99999999999 weeks"] {
            assert_eq!(parse_duration_with_unit_names(text), None, "{text}");
        }
    }
}
