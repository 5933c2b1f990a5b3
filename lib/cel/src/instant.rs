//! Timestamps with the nanosecond precision and the range of `google.protobuf.Timestamp`.
//!
//! `jiff::Timestamp` is not used because its range ends about one day before the end of the year
//! 9999, and the last second of that year is commonly used to mean "never".

use std::fmt;

use jiff::{
    SignedDuration, Timestamp,
    civil::{DateTime, datetime},
    fmt::temporal::Pieces,
    tz::{Offset, TimeZone},
};

const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
/// The earliest timestamp that an expression can compute.
const MIN: Instant = Instant(datetime(1, 1, 1, 0, 0, 0, 0));

/// A timestamp, stored as a civil date and time in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(DateTime);

impl Instant {
    /// Parses RFC 3339 into the instant and its UTC offset.
    #[must_use]
    pub fn parse(text: &str) -> Option<(Self, Offset)> {
        let parts = Pieces::parse(text).ok()?;
        let time = parts.time()?;
        let offset = parts.to_numeric_offset()?;
        let utc = parts.date().to_datetime(time).checked_sub(seconds(offset)).ok()?;
        Some((Self(utc), offset))
    }

    #[must_use]
    pub fn from_utc(utc: DateTime) -> Self {
        Self(utc)
    }

    /// Converts from Unix seconds. Returns `None` if out of range.
    #[must_use]
    pub fn from_second(second: i64) -> Option<Self> {
        EPOCH
            .checked_add(SignedDuration::from_secs(second))
            .ok()
            .map(Self)
            .filter(|time| *time >= MIN)
    }

    /// Returns Unix seconds, rounded down.
    #[must_use]
    pub fn as_second(self) -> i64 {
        let since = self.0.duration_since(EPOCH);
        since.as_secs() - i64::from(since.subsec_nanos() < 0)
    }

    #[must_use]
    pub fn utc(self) -> DateTime {
        self.0
    }

    /// Returns the local date and time in `zone`.
    #[must_use]
    pub fn in_zone(self, zone: &TimeZone) -> DateTime {
        // Outside jiff's timestamp range, use the offset at the nearest supported instant.
        let nearest = Offset::UTC.to_timestamp(self.0).unwrap_or(if self.0 < EPOCH {
            Timestamp::MIN
        } else {
            Timestamp::MAX
        });
        self.0.checked_add(seconds(zone.to_offset(nearest))).unwrap_or(self.0)
    }

    /// Adds a duration. Returns `None` if the result is out of range.
    #[must_use]
    pub fn checked_add(self, duration: SignedDuration) -> Option<Self> {
        self.0.checked_add(duration).ok().map(Self).filter(|time| *time >= MIN)
    }

    /// Returns `self - other`.
    #[must_use]
    pub fn duration_since(self, other: Self) -> SignedDuration {
        self.0.duration_since(other.0)
    }

    /// Formats as RFC 3339 with the given UTC offset.
    #[must_use]
    pub fn to_rfc3339(self, offset: Offset) -> String {
        if offset == Offset::UTC {
            return self.to_string();
        }
        let local = self.0.checked_add(seconds(offset)).unwrap_or(self.0);
        let minutes = offset.seconds() / 60;
        let sign = if minutes < 0 { '-' } else { '+' };
        format!("{local}{sign}{:02}:{:02}", minutes.abs() / 60, minutes.abs() % 60)
    }
}

fn seconds(offset: Offset) -> SignedDuration {
    SignedDuration::from_secs(i64::from(offset.seconds()))
}

impl fmt::Display for Instant {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}Z", self.0)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn last_second_of_year_9999_is_supported() {
        let (never, offset) = Instant::parse("9999-12-31T23:59:59Z").unwrap();
        assert_eq!((never.to_string().as_str(), offset), ("9999-12-31T23:59:59Z", Offset::UTC));
        assert_eq!(never.as_second(), 253_402_300_799);
        assert_eq!(Instant::from_second(253_402_300_799), Some(never));
        assert_eq!(
            (
                never.checked_add(SignedDuration::from_secs(1)),
                Instant::from_second(253_402_300_800)
            ),
            (None, None)
        );
        assert_eq!(never.in_zone(&TimeZone::fixed(Offset::constant(-2))).hour(), 21);
    }

    #[test]
    fn timestamps_round_trip_with_their_offset() {
        for text in [
            "2026-01-02T03:04:05.5+02:00",
            "2026-01-02T03:04:05-05:30",
            "0001-01-01T00:00:00Z",
            "1969-12-31T23:59:59.5Z",
        ] {
            let (instant, offset) = Instant::parse(text).unwrap();
            assert_eq!(instant.to_rfc3339(offset), text);
        }
        assert_eq!(Instant::parse("1969-12-31T23:59:59.5Z").unwrap().0.as_second(), -1);
        assert_eq!(
            (Instant::parse("2026-01-02"), Instant::parse("2026-01-02T03:04:05")),
            (None, None)
        );
    }
}
