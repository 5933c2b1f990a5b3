//! Cron schedules in the syntax that Kubernetes accepts: five fields, names, ranges, steps,
//! descriptors such as `@daily` and `@every`, and a time zone. Errors have the messages of the cron
//! library that Kubernetes uses.
//!
//! A time that daylight saving skips does not fire; a time that it repeats fires twice.

use std::{num::IntErrorKind, time::Duration};

use jiff::{SignedDuration, Timestamp, ToSpan, tz::TimeZone};

use crate::time_zone;

/// An invalid schedule. `part` is the comma-separated part of a field that has the error.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ParseError {
    #[error("too many hyphens: {part}")]
    TooManyHyphens { part: String },
    #[error("too many slashes: {part}")]
    TooManySlashes { part: String },
    #[error("beginning of range ({start}) below minimum ({min}): {part}")]
    BelowMinimum { start: i64, min: i64, part: String },
    #[error("end of range ({end}) above maximum ({max}): {part}")]
    AboveMaximum { end: i64, max: i64, part: String },
    #[error("beginning of range ({start}) beyond end of range ({end}): {part}")]
    ReversedRange { start: i64, end: i64, part: String },
    #[error("step of range should be a positive number: {part}")]
    ZeroStep { part: String },
    #[error("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: {reason}")]
    InvalidInteger { text: String, reason: &'static str },
    #[error("negative number ({number}) not allowed: {text}")]
    NegativeInteger { number: i64, text: String },
    #[error("failed to parse duration @every {text}: time: {reason} {text:?}")]
    InvalidInterval { text: String, reason: String },
    #[error("provided bad location {0}: unknown time zone {0}")]
    UnknownTimeZone(String),
    #[error("unrecognized descriptor: {0}")]
    UnknownDescriptor(String),
    #[error("expected exactly 5 fields, found {count}: [{fields}]")]
    FieldCount { count: usize, fields: String },
}

#[derive(Clone, Debug, PartialEq)]
pub enum Schedule {
    /// Fires when the local time in the zone matches the fields.
    Calendar(Box<Fields>, TimeZone),
    /// Fires at a fixed interval: `@every`.
    Every(Duration),
}

/// The five fields of a schedule.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fields {
    minutes: Field,
    hours: Field,
    days: Field,
    months: Field,
    weekdays: Field,
}

/// The values that a field matches.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Field {
    /// Bit `n` is set if the value `n` matches.
    bits: u64,
    is_wildcard: bool,
}

/// Search horizon. A schedule with no match within it is treated as never firing.
const SEARCH_YEARS: i16 = 5;

/// The inclusive bounds of a cron field, and the names that it accepts in place of numbers.
struct Bounds {
    min: i64,
    max: i64,
    names: &'static [&'static str],
}

const MONTHS: &[&str] =
    &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const WEEKDAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const FIELD_BOUNDS: [Bounds; 5] = [
    Bounds { min: 0, max: 59, names: &[] },
    Bounds { min: 0, max: 23, names: &[] },
    Bounds { min: 1, max: 31, names: &[] },
    Bounds { min: 1, max: 12, names: MONTHS },
    Bounds { min: 0, max: 6, names: WEEKDAYS },
];

/// Parses one of the parts between commas: `*`, `3`, `mon-fri`, `*/15`.
fn parse_part(part: &str, bounds: &Bounds) -> Result<Field, ParseError> {
    let mut range_and_step = part.split('/');
    let endpoints: Vec<&str> = range_and_step.next().unwrap_or_default().split('-').collect();
    let (start, mut end) = match endpoints.as_slice() {
        // A range end after a wildcard is ignored.
        ["*" | "?", ..] | [] => (bounds.min, bounds.max),
        [only] => (parse_value(only, bounds)?, parse_value(only, bounds)?),
        [start, end] => (parse_value(start, bounds)?, parse_value(end, bounds)?),
        [start, ..] => {
            return parse_value(start, bounds)
                .and(Err(ParseError::TooManyHyphens { part: part.to_owned() }));
        }
    };
    let step = match range_and_step.collect::<Vec<_>>().as_slice() {
        [] => 1,
        [step] => {
            if endpoints.len() == 1 {
                end = bounds.max;
            }
            parse_integer(step)?
        }
        _ => return Err(ParseError::TooManySlashes { part: part.to_owned() }),
    };
    if start < bounds.min {
        Err(ParseError::BelowMinimum { start, min: bounds.min, part: part.to_owned() })
    } else if end > bounds.max {
        Err(ParseError::AboveMaximum { end, max: bounds.max, part: part.to_owned() })
    } else if start > end {
        Err(ParseError::ReversedRange { start, end, part: part.to_owned() })
    } else if step == 0 {
        Err(ParseError::ZeroStep { part: part.to_owned() })
    } else {
        let values = (start..=end).step_by(usize::try_from(step).unwrap_or(usize::MAX));
        Ok(Field {
            bits: values.fold(0, |bits, value| bits | (1 << value)),
            is_wildcard: step == 1 && matches!(endpoints[..], ["*" | "?", ..]),
        })
    }
}

fn parse_value(text: &str, bounds: &Bounds) -> Result<i64, ParseError> {
    let name = bounds.names.iter().position(|name| *name == text.to_lowercase());
    match name.and_then(|index| i64::try_from(index).ok()) {
        Some(index) => Ok(index + bounds.min),
        None => parse_integer(text),
    }
}

fn parse_integer(text: &str) -> Result<i64, ParseError> {
    let invalid = |reason| ParseError::InvalidInteger { text: text.to_owned(), reason };
    match text.parse::<i64>() {
        Ok(number) if number < 0 => {
            Err(ParseError::NegativeInteger { number, text: text.to_owned() })
        }
        Ok(number) => Ok(number),
        Err(error)
            if matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow) =>
        {
            Err(invalid("value out of range"))
        }
        Err(_) => Err(invalid("invalid syntax")),
    }
}

/// Parses the duration after `@every` and truncates it to seconds. The minimum is one second.
fn parse_interval(text: &str) -> Result<Duration, ParseError> {
    let nanos = kontiki_duration::parse_nanos(text).map_err(|error| {
        ParseError::InvalidInterval { text: text.to_owned(), reason: error.to_string() }
    })?;
    Ok(Duration::from_secs((nanos / 1_000_000_000).max(1).unsigned_abs()))
}

/// Splits off the time zone of a `TZ=` or `CRON_TZ=` prefix.
fn split_zone(text: &str) -> (Option<&str>, &str) {
    let Some(rest) = text.strip_prefix("TZ=").or_else(|| text.strip_prefix("CRON_TZ=")) else {
        return (None, text);
    };
    rest.split_once(' ').map_or((None, ""), |(zone, rest)| (Some(zone), rest.trim()))
}

/// Returns the syntax error of a schedule, if any. Its time zone is not looked up.
pub(crate) fn syntax_error(text: &str) -> Option<String> {
    Schedule::parse_in(split_zone(text).1, TimeZone::UTC).err().map(|error| error.to_string())
}

impl Schedule {
    /// Parses a schedule; `zone` is the CronJob's `spec.timeZone`.
    pub fn parse(text: &str, zone: Option<&str>) -> Result<Self, ParseError> {
        let (prefix, text) = split_zone(text.trim());

        let zone = match prefix.or(zone) {
            None | Some("" | "UTC") => TimeZone::UTC,
            Some(name) => {
                time_zone::find(name).ok_or_else(|| ParseError::UnknownTimeZone(name.to_owned()))?
            }
        };
        Self::parse_in(text, zone)
    }

    fn parse_in(text: &str, zone: TimeZone) -> Result<Self, ParseError> {
        let fields = match text {
            "@yearly" | "@annually" => "0 0 1 1 *",
            "@monthly" => "0 0 1 * *",
            "@weekly" => "0 0 * * 0",
            "@daily" | "@midnight" => "0 0 * * *",
            "@hourly" => "0 * * * *",
            _ => match text.strip_prefix("@every ") {
                Some(every) => return Ok(Self::Every(parse_interval(every)?)),
                None if text.starts_with('@') => {
                    return Err(ParseError::UnknownDescriptor(text.to_owned()));
                }
                None => text,
            },
        };
        let fields: Vec<_> = fields.split_whitespace().collect();
        if fields.len() != FIELD_BOUNDS.len() {
            return Err(ParseError::FieldCount { count: fields.len(), fields: fields.join(" ") });
        }
        let mut parsed = [Field::default(); 5];
        for ((text, bounds), field) in fields.iter().zip(&FIELD_BOUNDS).zip(&mut parsed) {
            for part in text.split(',').filter(|part| !part.is_empty()) {
                let Field { bits, is_wildcard } = parse_part(part, bounds)?;
                field.bits |= bits;
                field.is_wildcard |= is_wildcard;
            }
        }
        let [minutes, hours, days, months, weekdays] = parsed;
        Ok(Self::Calendar(Box::new(Fields { minutes, hours, days, months, weekdays }), zone))
    }

    /// The next scheduled time after `after`, if any.
    pub fn next(&self, after: Timestamp) -> Option<Timestamp> {
        match self {
            Self::Every(every) => {
                let next = after.checked_add(SignedDuration::try_from(*every).ok()?).ok()?;
                Timestamp::from_second(next.as_second()).ok()
            }
            Self::Calendar(fields, zone) => fields.next(after, zone),
        }
    }
}

impl Field {
    fn matches(self, value: i8) -> bool {
        u32::try_from(value).is_ok_and(|value| self.bits & (1 << value) != 0)
    }
}

impl Fields {
    fn matches_day(&self, day: i8, weekday: i8) -> bool {
        let day = self.days.matches(day);
        let weekday = self.weekdays.matches(weekday);
        // If both day fields are restricted, either may match.
        if self.days.is_wildcard || self.weekdays.is_wildcard {
            day && weekday
        } else {
            day || weekday
        }
    }

    fn next(&self, after: Timestamp, zone: &TimeZone) -> Option<Timestamp> {
        // A lone comma matches no minute; avoid scanning years of minutes.
        if self.minutes.bits == 0 {
            return None;
        }
        let minute = after.as_second().div_euclid(60) + 1;
        let mut time = Timestamp::from_second(minute * 60).ok()?.to_zoned(zone.clone());
        let last_year = time.year() + SEARCH_YEARS;
        while time.year() <= last_year {
            let date = time.date();
            if !self.months.matches(time.month()) {
                let month = date.first_of_month().checked_add(1.month()).ok()?;
                time = month.to_zoned(zone.clone()).ok()?;
            } else if !self.matches_day(time.day(), time.weekday().to_sunday_zero_offset()) {
                time = date.tomorrow().ok()?.to_zoned(zone.clone()).ok()?;
            } else if !self.hours.matches(time.hour()) {
                time = time.checked_add((60 - i64::from(time.minute())).minutes()).ok()?;
            } else if !self.minutes.matches(time.minute()) {
                time = time.checked_add(1.minute()).ok()?;
            } else {
                return Some(time.timestamp());
            }
        }
        None
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn times(schedule: &str, zone: Option<&str>, after: &str, count: usize) -> Vec<String> {
        let schedule = Schedule::parse(schedule, zone).unwrap();
        let mut time: Timestamp = after.parse().unwrap();
        let step = || {
            time = schedule.next(time)?;
            Some(time.to_string())
        };
        std::iter::from_fn(step).take(count).collect()
    }

    #[test]
    fn next_returns_the_first_matching_time() {
        let cases = [
            ("*/15 * * * *", "2026-01-01T00:07:30Z", "2026-01-01T00:15:00Z"),
            ("0 12 * * *", "2026-01-01T12:00:00Z", "2026-01-02T12:00:00Z"),
            ("59 23 31 * *", "2026-02-01T00:00:00Z", "2026-03-31T23:59:00Z"),
            ("0 0 29 2 *", "2026-01-01T00:00:00Z", "2028-02-29T00:00:00Z"),
            ("0 0 13 * 5", "2026-01-01T00:00:00Z", "2026-01-02T00:00:00Z"),
            ("0 0 * * mon-tue", "2026-01-01T00:00:00Z", "2026-01-05T00:00:00Z"),
            ("5,10 8-10/2 * JAN ?", "2026-01-01T08:10:00Z", "2026-01-01T10:05:00Z"),
            ("30/10 * * * *", "2026-01-01T00:31:00Z", "2026-01-01T00:40:00Z"),
            ("@hourly", "2026-01-01T00:00:00Z", "2026-01-01T01:00:00Z"),
            ("@weekly", "2026-01-01T00:00:00Z", "2026-01-04T00:00:00Z"),
            ("@yearly", "2026-01-01T00:00:00Z", "2027-01-01T00:00:00Z"),
            ("@every 1h30m", "2026-01-01T00:00:10Z", "2026-01-01T01:30:10Z"),
            ("@every +1h", "2026-01-01T00:00:10Z", "2026-01-01T01:00:10Z"),
            ("@every 2s500000us", "2026-01-01T00:00:10Z", "2026-01-01T00:00:12Z"),
            ("@every 10\u{b5}s", "2026-01-01T00:00:10Z", "2026-01-01T00:00:11Z"),
            ("@every -5m", "2026-01-01T00:00:10Z", "2026-01-01T00:00:11Z"),
            ("@every 0", "2026-01-01T00:00:10Z", "2026-01-01T00:00:11Z"),
            ("*/5000000000 * * * *", "2026-01-01T00:07:30Z", "2026-01-01T01:00:00Z"),
            ("0 *-5 * * *", "2026-01-01T07:30:00Z", "2026-01-01T08:00:00Z"),
        ];
        for (schedule, after, expected) in cases {
            assert_eq!(times(schedule, None, after, 1), [expected], "{schedule}");
        }
        for never in ["0 0 31 2 *", ", * * * *"] {
            assert!(times(never, None, "2026-01-01T00:00:00Z", 1).is_empty(), "{never}");
        }
    }

    #[test]
    fn schedules_honour_time_zones_and_daylight_saving() {
        assert_eq!(
            times("0 9 * * *", Some("Asia/Tokyo"), "2026-01-01T00:00:00Z", 1),
            ["2026-01-02T00:00:00Z"]
        );
        let berlin = Some("Europe/Berlin");
        assert_eq!(
            times("30 2 * * *", berlin, "2026-03-28T12:00:00Z", 1),
            ["2026-03-30T00:30:00Z"],
            "there is no 2:30 on that day"
        );
        let twice = ["2026-10-25T00:30:00Z", "2026-10-25T01:30:00Z", "2026-10-26T01:30:00Z"];
        assert_eq!(times("30 2 * * *", berlin, "2026-10-24T12:00:00Z", 3), twice);
        assert_eq!(
            times("TZ=Asia/Tokyo 0 9 * * *", None, "2026-01-01T00:00:00Z", 1),
            ["2026-01-02T00:00:00Z"]
        );
    }

    #[test]
    fn invalid_schedules_are_rejected() {
        for text in ["", "* * * * 7", "@every x", "* * * * * *"] {
            assert!(Schedule::parse(text, None).is_err(), "{text}");
        }
        assert!(Schedule::parse("* * * * *", Some("Nowhere/Town")).is_err());
    }

    #[test]
    fn schedules_are_validated_with_kubernetes_cron_errors() {
        for good in [
            "* * * * *",
            "*/15 0-6 1,15 jan-MAR sun",
            "@daily",
            "0 0 * * ?",
            "5/10 * * * *",
            "*-5 * * * *",
            "*/+5000000000 * * * *",
        ] {
            assert_eq!(syntax_error(good), None, "{good}");
        }
        for good in ["1h30m", "+1h", "-5m", "0", "10µs", ".5h"] {
            assert_eq!(syntax_error(&format!("@every {good}")), None, "{good}");
        }
        for (bad, expected) in [
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            (
                "x * * * *",
                "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax",
            ),
            ("@often", "unrecognized descriptor: @often"),
            ("@every .h", "failed to parse duration @every .h: time: invalid duration \".h\""),
            ("@every 5", "failed to parse duration @every 5: time: missing unit in duration \"5\""),
            (
                "@every 1h 5m",
                "failed to parse duration @every 1h 5m: time: unknown unit \"h \" in duration \
                 \"1h 5m\"",
            ),
            ("*/-5 * * * *", "negative number (-5) not allowed: -5"),
            ("5000000000 * * * *", "end of range (5000000000) above maximum (59): 5000000000"),
            ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
            ("5-3 * * * *", "beginning of range (5) beyond end of range (3): 5-3"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
        ] {
            assert_eq!(syntax_error(bad).as_deref(), Some(expected));
        }
    }
}
