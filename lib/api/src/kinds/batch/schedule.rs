//! Validation of cron schedules: five fields, or a descriptor such as `@daily`.
//!
//! Errors in `spec.schedule` have the messages of the cron library that Kubernetes uses.

use std::num::IntErrorKind;

/// The inclusive bounds of a cron field, and the names that it accepts in place of numbers.
struct Range {
    min: i64,
    max: i64,
    words: &'static [&'static str],
}

const MONTHS: &[&str] = &["jan", "feb", "mar", "apr", "may", "jun", "jul", "aug", "sep", "oct", "nov", "dec"];
const DAYS: &[&str] = &["sun", "mon", "tue", "wed", "thu", "fri", "sat"];
const RANGES: [Range; 5] = [
    Range { min: 0, max: 59, words: &[] },
    Range { min: 0, max: 23, words: &[] },
    Range { min: 1, max: 31, words: &[] },
    Range { min: 1, max: 12, words: MONTHS },
    Range { min: 0, max: 6, words: DAYS },
];
const DESCRIPTORS: [&str; 7] = ["@yearly", "@annually", "@monthly", "@weekly", "@daily", "@midnight", "@hourly"];

/// Returns the parse error of a schedule, if any.
pub(super) fn problem(text: &str) -> Option<String> {
    let schedule = match text.strip_prefix("TZ=").or_else(|| text.strip_prefix("CRON_TZ=")) {
        Some(rest) => rest.split_once(' ').map_or("", |(_, rest)| rest).trim(),
        None => text,
    };
    if schedule.starts_with('@') {
        return match schedule.strip_prefix("@every ") {
            Some(every) => duration_problem(every).map(|why| format!("failed to parse duration {schedule}: {why}")),
            None => (!DESCRIPTORS.contains(&schedule)).then(|| format!("unrecognized descriptor: {schedule}")),
        };
    }
    let fields: Vec<&str> = schedule.split_whitespace().collect();
    if fields.len() != RANGES.len() {
        let found = format!("[{}]", fields.join(" "));
        return Some(format!("expected exactly 5 fields, found {}: {found}", fields.len()));
    }
    let mut parts = fields.iter().zip(&RANGES).flat_map(|(field, range)| field.split(',').map(move |part| (part, range)));
    parts.find_map(|(part, range)| if part.is_empty() { None } else { check(part, range).err() })
}

/// Returns the error that Go's `time.ParseDuration` gives for `text`, if any.
fn duration_problem(text: &str) -> Option<String> {
    const UNITS: [&str; 8] = ["ns", "us", "µs", "μs", "ms", "s", "m", "h"];
    if kontiki_cel::parse_duration(text).is_some() {
        return None;
    }
    let of_number = |letter: char| letter.is_ascii_digit() || letter == '.';
    let mut rest = text.strip_prefix(['+', '-']).unwrap_or(text);
    while rest.starts_with(of_number) && rest.trim_start_matches('.').starts_with(of_number) {
        let after = rest.trim_start_matches(of_number);
        let unit = after.split(of_number).next().unwrap_or_default();
        if unit.is_empty() {
            return Some(format!("time: missing unit in duration {text:?}"));
        }
        if !UNITS.contains(&unit) {
            return Some(format!("time: unknown unit {unit:?} in duration {text:?}"));
        }
        rest = &after[unit.len()..];
    }
    Some(format!("time: invalid duration {text:?}"))
}

/// Checks one of the parts between commas: `*`, `3`, `mon-fri`, `*/15`.
fn check(part: &str, range: &Range) -> Result<(), String> {
    let mut slashed = part.split('/');
    let limits: Vec<&str> = slashed.next().unwrap_or_default().split('-').collect();
    let (first, mut last) = match limits.as_slice() {
        // A range end after a wildcard is ignored.
        ["*" | "?", ..] | [] => (range.min, range.max),
        [only] => (number(only, range)?, number(only, range)?),
        [first, last] => (number(first, range)?, number(last, range)?),
        [first, ..] => return number(first, range).and(Err(format!("too many hyphens: {part}"))),
    };
    let step = match slashed.collect::<Vec<_>>().as_slice() {
        [] => 1,
        [step] => {
            if limits.len() == 1 {
                last = range.max;
            }
            integer(step)?
        }
        _ => return Err(format!("too many slashes: {part}")),
    };
    if first < range.min {
        Err(format!("beginning of range ({first}) below minimum ({}): {part}", range.min))
    } else if last > range.max {
        Err(format!("end of range ({last}) above maximum ({}): {part}", range.max))
    } else if first > last {
        Err(format!("beginning of range ({first}) beyond end of range ({last}): {part}"))
    } else if step == 0 {
        Err(format!("step of range should be a positive number: {part}"))
    } else {
        Ok(())
    }
}

fn number(text: &str, range: &Range) -> Result<i64, String> {
    let word = range.words.iter().position(|word| *word == text.to_lowercase());
    match word.and_then(|index| i64::try_from(index).ok()) {
        Some(index) => Ok(index + range.min),
        None => integer(text),
    }
}

fn integer(text: &str) -> Result<i64, String> {
    let wrong = |why: &str| format!("failed to parse int from {text}: strconv.Atoi: parsing {text:?}: {why}");
    match text.parse::<i64>() {
        Ok(number) if number < 0 => Err(format!("negative number ({number}) not allowed: {text}")),
        Ok(number) => Ok(number),
        Err(error) if matches!(error.kind(), IntErrorKind::PosOverflow | IntErrorKind::NegOverflow) => {
            Err(wrong("value out of range"))
        }
        Err(_) => Err(wrong("invalid syntax")),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
            assert_eq!(problem(good), None, "{good}");
        }
        for good in ["1h30m", "+1h", "-5m", "0", "10µs", ".5h"] {
            assert_eq!(problem(&format!("@every {good}")), None, "{good}");
        }
        for (bad, wanted) in [
            ("* * * *", "expected exactly 5 fields, found 4: [* * * *]"),
            ("60 * * * *", "end of range (60) above maximum (59): 60"),
            ("* * 0 * *", "beginning of range (0) below minimum (1): 0"),
            ("x * * * *", "failed to parse int from x: strconv.Atoi: parsing \"x\": invalid syntax"),
            ("@often", "unrecognized descriptor: @often"),
            ("@every .h", "failed to parse duration @every .h: time: invalid duration \".h\""),
            ("@every 5", "failed to parse duration @every 5: time: missing unit in duration \"5\""),
            ("@every 1h 5m", "failed to parse duration @every 1h 5m: time: unknown unit \"h \" in duration \"1h 5m\""),
            ("*/-5 * * * *", "negative number (-5) not allowed: -5"),
            ("5000000000 * * * *", "end of range (5000000000) above maximum (59): 5000000000"),
            ("1-2-3 * * * *", "too many hyphens: 1-2-3"),
            ("5-3 * * * *", "beginning of range (5) beyond end of range (3): 5-3"),
            ("*/0 * * * *", "step of range should be a positive number: */0"),
        ] {
            assert_eq!(problem(bad).as_deref(), Some(wanted));
        }
    }
}
