//! Quantities: exact decimal numbers with a suffix, such as `500m`, `512Mi`, `1e3`.
//!
//! <https://kubernetes.io/docs/reference/kubernetes-api/common-definitions/quantity/>

use std::{
    cmp::Ordering,
    fmt,
    ops::{Add, Sub},
    str::FromStr,
};

/// An error from parsing a quantity.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum QuantityError {
    /// The string does not match the quantity syntax.
    #[error(
        "quantities must match the regular expression \
         '^([+-]?[0-9.]+)([eEinumkKMGTP]*[-+]?[0-9]*)$'"
    )]
    Format,
    /// The suffix is invalid, or the number has too many digits.
    #[error("unable to parse quantity's suffix")]
    Suffix,
}

/// A fixed-point quantity with nano precision. Finer values are rounded up, as in Kubernetes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Hash)]
pub struct Quantity {
    nano: i128,
}

const NANO: i128 = 1_000_000_000;

impl Quantity {
    #[must_use]
    pub fn from_milli(milli: i64) -> Self {
        Self { nano: i128::from(milli) * (NANO / 1000) }
    }

    /// Converts an integer number of units.
    #[must_use]
    pub fn from_integer(integer: i64) -> Self {
        Self { nano: i128::from(integer) * NANO }
    }

    /// Parses like [`FromStr`], but returns `None` where that saturates.
    #[must_use]
    pub fn parse_in_range(text: &str) -> Option<Self> {
        parse(text).ok().filter(|parsed| !parsed.is_saturated).map(|parsed| parsed.quantity)
    }

    /// The value in milli-units, rounded away from zero and clamped to `i64`.
    #[must_use]
    pub fn milli(self) -> i64 {
        clamp(div_round_up(self.nano, NANO / 1000))
    }

    /// The value as an integer, rounded away from zero and clamped to `i64`.
    #[must_use]
    pub fn value(self) -> i64 {
        clamp(div_round_up(self.nano, NANO))
    }

    /// The value, if it is an integer that fits in an `i64`.
    #[must_use]
    pub fn as_integer(self) -> Option<i64> {
        if self.nano % NANO == 0 { i64::try_from(self.nano / NANO).ok() } else { None }
    }

    #[must_use]
    pub fn to_f64(self) -> f64 {
        self.nano as f64 / NANO as f64
    }

    /// Returns `None` on overflow, where `+` saturates.
    #[must_use]
    pub fn checked_add(self, other: Self) -> Option<Self> {
        self.nano.checked_add(other.nano).map(|nano| Self { nano })
    }

    /// Returns `None` on overflow, where `-` saturates.
    #[must_use]
    pub fn checked_sub(self, other: Self) -> Option<Self> {
        self.nano.checked_sub(other.nano).map(|nano| Self { nano })
    }

    /// Formats without a suffix, as in `1500` or `0.25`.
    #[must_use]
    pub fn to_plain_decimal(self) -> String {
        let integer = self.nano / NANO;
        let fraction = (self.nano % NANO).unsigned_abs();
        if fraction == 0 {
            return integer.to_string();
        }
        let sign = if self.nano < 0 && integer == 0 { "-" } else { "" };
        format!("{sign}{integer}.{}", format!("{fraction:09}").trim_end_matches('0'))
    }

    /// Formats with the largest binary suffix that gives an integer. Falls back to decimal for
    /// fractions and magnitudes below 1024.
    #[must_use]
    pub fn to_binary(self) -> String {
        const SUFFIXES: [&str; 7] = ["", "Ki", "Mi", "Gi", "Ti", "Pi", "Ei"];
        if self.nano % NANO != 0 || self.nano.abs() < 1024 * NANO {
            return self.to_string();
        }
        let mut number = self.nano / NANO;
        let mut index = 0;
        while number % 1024 == 0 && index + 1 < SUFFIXES.len() {
            number /= 1024;
            index += 1;
        }
        format!("{number}{}", SUFFIXES[index])
    }

    #[must_use]
    pub fn is_negative(self) -> bool {
        self.nano < 0
    }

    #[must_use]
    pub fn is_zero(self) -> bool {
        self.nano == 0
    }
}

impl Add for Quantity {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { nano: self.nano.saturating_add(other.nano) }
    }
}

impl Sub for Quantity {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { nano: self.nano.saturating_sub(other.nano) }
    }
}

impl PartialOrd for Quantity {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Quantity {
    fn cmp(&self, other: &Self) -> Ordering {
        self.nano.cmp(&other.nano)
    }
}

fn clamp(number: i128) -> i64 {
    i64::try_from(number).unwrap_or(if number < 0 { i64::MIN } else { i64::MAX })
}

/// Divides, rounding away from zero, so that loss of precision never reduces the magnitude.
fn div_round_up(number: i128, divisor: i128) -> i128 {
    let quotient = number / divisor;
    if number % divisor == 0 { quotient } else { quotient + number.signum() }
}

impl FromStr for Quantity {
    type Err = QuantityError;

    fn from_str(text: &str) -> Result<Self, QuantityError> {
        parse(text).map(|parsed| parsed.quantity)
    }
}

struct Parsed {
    quantity: Quantity,
    /// The value or its power of ten is out of range, and `quantity` is the nearest that exists.
    is_saturated: bool,
}

fn parse(text: &str) -> Result<Parsed, QuantityError> {
    let (negative, rest) = match text.as_bytes().first() {
        Some(b'-') => (true, &text[1..]),
        Some(b'+') => (false, &text[1..]),
        _ => (false, text),
    };
    let end = rest.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(rest.len());
    let (number, suffix) = rest.split_at(end);
    let (integer, fraction) = number.split_once('.').unwrap_or((number, ""));
    if integer.is_empty() && fraction.is_empty() || fraction.contains('.') {
        return Err(QuantityError::Format);
    }
    let (multiplier, exponent) = scale(suffix)?;
    let digits = format!("{integer}{fraction}");
    let mantissa: i128 = digits.parse().map_err(|_| QuantityError::Suffix)?;
    let decimal_places = i32::try_from(fraction.len()).map_err(|_| QuantityError::Format)?;
    let power = exponent.saturating_add(9 - decimal_places);
    let value = mantissa.checked_mul(multiplier).ok_or(QuantityError::Suffix)?;
    let magnitude = 10_i128.checked_pow(power.unsigned_abs());
    let in_range = magnitude.and_then(|factor| {
        if power >= 0 { value.checked_mul(factor) } else { Some(div_round_up(value, factor)) }
    });
    let nano = match in_range {
        Some(nano) => nano,
        None if value == 0 => 0,
        None if power >= 0 => i128::MAX,
        None => 1,
    };
    let quantity = Quantity { nano: if negative { -nano } else { nano } };
    Ok(Parsed { quantity, is_saturated: in_range.is_none() })
}

/// Binary multiplier and decimal exponent of a suffix.
fn scale(suffix: &str) -> Result<(i128, i32), QuantityError> {
    Ok(match suffix {
        "" => (1, 0),
        "n" => (1, -9),
        "u" => (1, -6),
        "m" => (1, -3),
        "k" => (1, 3),
        "M" => (1, 6),
        "G" => (1, 9),
        "T" => (1, 12),
        "P" => (1, 15),
        "E" => (1, 18),
        "Ki" => (1 << 10, 0),
        "Mi" => (1 << 20, 0),
        "Gi" => (1 << 30, 0),
        "Ti" => (1 << 40, 0),
        "Pi" => (1 << 50, 0),
        "Ei" => (1 << 60, 0),
        other => {
            let exponent =
                other.strip_prefix(['e', 'E']).and_then(|exponent| exponent.parse().ok());
            (1, exponent.ok_or_else(|| suffix_error(other))?)
        }
    })
}

/// Classifies an invalid suffix: `Suffix` if it matches the quantity syntax, otherwise `Format`.
fn suffix_error(suffix: &str) -> QuantityError {
    let exponent = suffix.trim_start_matches(|character| "eEinumkKMGTP".contains(character));
    let exponent = exponent.strip_prefix(['+', '-']).unwrap_or(exponent);
    if exponent.bytes().all(|digit| digit.is_ascii_digit()) {
        QuantityError::Suffix
    } else {
        QuantityError::Format
    }
}

/// Returns the canonical string that Kubernetes stores: the same value in its original format
/// (binary, decimal or exponent), with the largest suffix that gives an integer.
pub fn to_canonical_string(text: &str) -> Result<String, QuantityError> {
    let quantity: Quantity = text.parse()?;
    if text.ends_with('i') {
        return Ok(quantity.to_binary());
    }
    let exponent_form = text.find(['e', 'E']).is_some_and(|index| index + 1 < text.len());
    if exponent_form && quantity.nano != 0 {
        let mut number = quantity.nano;
        let mut exponent = -9;
        while number % 1000 == 0 {
            number /= 1000;
            exponent += 3;
        }
        return Ok(if exponent == 0 { number.to_string() } else { format!("{number}e{exponent}") });
    }
    Ok(quantity.to_string())
}

/// Formats with the largest decimal suffix that gives an integer.
impl fmt::Display for Quantity {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut number = self.nano;
        let mut index = 0;
        if number == 0 {
            return formatter.write_str("0");
        }
        const SUFFIXES: [&str; 10] = ["n", "u", "m", "", "k", "M", "G", "T", "P", "E"];
        while number % 1000 == 0 && index + 1 < SUFFIXES.len() {
            number /= 1000;
            index += 1;
        }
        write!(formatter, "{number}{}", SUFFIXES[index])
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use proptest::prelude::*;

    #[test]
    fn quantities_are_parsed_exactly() {
        for (text, milli) in [
            ("500m", 500),
            ("0.5", 500),
            ("1", 1000),
            ("1k", 1_000_000),
            (".1", 100),
            ("1e3", 1_000_000),
            ("100u", 1),
        ] {
            assert_eq!(text.parse::<Quantity>().unwrap().milli(), milli, "{text}");
        }
        assert_eq!("512Mi".parse::<Quantity>().unwrap().value(), 512 << 20);
        assert_eq!("1.5Gi".parse::<Quantity>().unwrap().value(), 3 << 29);
        for text in ["", "x", "1x", "1.2.3", "--1", "1ee"] {
            assert!(text.parse::<Quantity>().is_err(), "{text}");
        }
    }

    #[test]
    fn extreme_exponents_saturate_and_zero_stays_zero() {
        for (text, whole) in
            [("1e2147483647", i64::MAX), ("0.0000000001e-2147483648", 1), ("0e40", 0)]
        {
            assert_eq!(text.parse::<Quantity>().unwrap().value(), whole, "{text}");
        }
    }

    #[test]
    fn parse_in_range_rejects_what_would_saturate() {
        assert_eq!(Quantity::parse_in_range("1Ki"), Some(Quantity::from_integer(1024)));
        for text in ["1e40", "1e-100", "1Kib", "--1"] {
            assert_eq!(Quantity::parse_in_range(text), None, "{text}");
        }
    }

    #[test]
    fn plain_decimal_has_no_suffix_or_trailing_zeros() {
        for (text, expected) in [("50k", "50000"), ("-250m", "-0.25"), ("1500m", "1.5")] {
            assert_eq!(text.parse::<Quantity>().unwrap().to_plain_decimal(), expected);
        }
    }

    #[test]
    fn canonical_form_matches_kubernetes() {
        for (text, expected) in [
            ("1000m", "1"),
            ("0.5", "500m"),
            ("1024Mi", "1Gi"),
            ("1536Mi", "1536Mi"),
            ("0.5Gi", "512Mi"),
            ("512", "512"),
            ("1Ki", "1Ki"),
            ("0.5Ki", "512"),
            ("1e3", "1e3"),
            ("1000000e-3", "1e3"),
            ("1500", "1500"),
            ("2000", "2k"),
            ("0Gi", "0"),
            ("-1024Ki", "-1Mi"),
            ("1E", "1E"),
        ] {
            assert_eq!(to_canonical_string(text).unwrap(), expected, "{text}");
        }
    }

    proptest! {
        #[test]
        fn display_and_parse_round_trip(milli in any::<i64>()) {
            let quantity = Quantity::from_milli(milli);
            prop_assert_eq!(quantity.to_string().parse::<Quantity>().unwrap(), quantity);
        }

        #[test]
        fn addition_preserves_ordering(a in any::<i32>(), b in any::<i32>(), c in any::<i32>()) {
            let [a, b, c] = [a, b, c].map(|number| Quantity::from_milli(number.into()));
            prop_assert_eq!(a < b, a + c < b + c);
        }
    }
}
