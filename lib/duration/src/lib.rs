//! Parses durations in Go's syntax: `300ms`, `1h30m`, `1.5s`.

use std::time::Duration;

/// Why a duration was rejected. Go's message is `time: {error} {text:?}`.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    #[error("invalid duration")]
    Invalid,
    #[error("invalid duration")]
    Overflow,
    #[error("missing unit in duration")]
    MissingUnit,
    #[error("unknown unit {0:?} in duration")]
    UnknownUnit(String),
}

/// Parses a duration without a sign, such as a timeout. It is rounded to nanoseconds and may exceed
/// Go's limit of 292 years.
pub fn parse(text: &str) -> Result<Duration, Error> {
    let mut seconds = 0.0;
    for (number, unit) in terms(text)? {
        seconds += number.parse::<f64>().map_err(|_| Error::Invalid)? * (unit as f64 / 1e9);
    }
    Duration::try_from_secs_f64(seconds).map_err(|_| Error::Overflow)
}

/// Parses a duration with an optional sign and truncates it to nanoseconds, like Go's
/// `time.ParseDuration`.
pub fn parse_nanos(text: &str) -> Result<i64, Error> {
    let mut nanos: i128 = 0;
    for (number, mut unit) in terms(text.strip_prefix(['+', '-']).unwrap_or(text))? {
        let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
        let integer: u64 =
            if integer.is_empty() { 0 } else { integer.parse().map_err(|_| Error::Overflow)? };
        let mut term = i128::from(integer) * unit;
        for digit in fraction.chars() {
            unit /= 10;
            term += i128::from(digit.to_digit(10).ok_or(Error::Invalid)?) * unit;
        }
        nanos = nanos.saturating_add(term);
    }
    i64::try_from(if text.starts_with('-') { -nanos } else { nanos }).map_err(|_| Error::Overflow)
}

/// Splits a duration without a sign into numbers, each with its unit in nanoseconds.
fn terms(text: &str) -> Result<Vec<(&str, i128)>, Error> {
    let is_numeric = |character: char| character.is_ascii_digit() || character == '.';
    let mut rest = if text == "0" { "0s" } else { text };
    let mut terms = Vec::new();
    while !rest.is_empty() || terms.is_empty() {
        let (number, after) =
            rest.split_at(rest.find(|character| !is_numeric(character)).unwrap_or(rest.len()));
        let (unit, after) = after.split_at(after.find(is_numeric).unwrap_or(after.len()));
        let unit = match unit {
            _ if number.trim_start_matches('.').is_empty() => return Err(Error::Invalid),
            "ns" => 1,
            "us" | "\u{b5}s" | "\u{3bc}s" => 1_000,
            "ms" => 1_000_000,
            "s" => 1_000_000_000,
            "m" => 60_000_000_000,
            "h" => 3_600_000_000_000,
            "" => return Err(Error::MissingUnit),
            _ => return Err(Error::UnknownUnit(unit.to_owned())),
        };
        terms.push((number, unit));
        rest = after;
    }
    Ok(terms)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_are_summed() {
        for (text, millis) in
            [("0", 0), ("300ms", 300), ("1h30m", 5_400_000), ("1.5h", 5_400_000), ("1m.5s", 60_500)]
        {
            assert_eq!(parse(text), Ok(Duration::from_millis(millis)), "{text}");
            assert_eq!(parse_nanos(&format!("-{text}")), Ok(millis as i64 * -1_000_000), "{text}");
        }
    }

    #[test]
    fn invalid_durations_are_rejected() {
        for text in ["", "5", "s", "1d", "1m5", "1..s", "1.2.3s", "--1s", "99999999999999999999h"] {
            assert!(parse(text).is_err() && parse_nanos(text).is_err(), "{text}");
        }
        assert_eq!(parse("-1s"), Err(Error::Invalid));
        assert_eq!(parse("3000000h"), Ok(Duration::from_hours(3_000_000)));
        assert_eq!(parse_nanos("3000000h"), Err(Error::Overflow));
    }
}
