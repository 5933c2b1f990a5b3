//! Timestamps with the nanosecond precision and the range of `google.protobuf.Timestamp`.
//!
//! jiff's timestamps end one day before the end of the year 9999, and the last second of that year is commonly used to mean
//! "never".

use std::fmt;

use jiff::{
    SignedDuration, Timestamp,
    civil::{DateTime, datetime},
    fmt::temporal::Pieces,
    tz::{Offset, TimeZone},
};

const EPOCH: DateTime = datetime(1970, 1, 1, 0, 0, 0, 0);
/// Expressions make no moment before this one.
const FIRST: Instant = Instant(datetime(1, 1, 1, 0, 0, 0, 0));

/// A moment: what clocks show then in UTC.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Instant(DateTime);

impl Instant {
    /// Reads RFC 3339: the moment, and how far from UTC it was written.
    #[must_use]
    pub fn parse(text: &str) -> Option<(Self, Offset)> {
        let pieces = Pieces::parse(text).ok()?;
        let (time, offset) = (pieces.time()?, pieces.to_numeric_offset()?);
        let utc = pieces.date().to_datetime(time).checked_sub(seconds(offset)).ok()?;
        Some((Self(utc), offset))
    }

    /// The moment at which clocks show this in UTC.
    #[must_use]
    pub fn at(utc: DateTime) -> Self {
        Self(utc)
    }

    /// So many seconds after 1970 began.
    #[must_use]
    pub fn from_second(second: i64) -> Option<Self> {
        EPOCH.checked_add(SignedDuration::from_secs(second)).ok().map(Self).filter(|time| *time >= FIRST)
    }

    /// Whole seconds since 1970 began, rounded down.
    #[must_use]
    pub fn as_second(self) -> i64 {
        let since = self.0.duration_since(EPOCH);
        since.as_secs() - i64::from(since.subsec_nanos() < 0)
    }

    /// What clocks show in UTC.
    #[must_use]
    pub fn utc(self) -> DateTime {
        self.0
    }

    /// What clocks show in a zone.
    #[must_use]
    pub fn in_zone(self, zone: &TimeZone) -> DateTime {
        // Where rules of zones are not known any more, the last ones hold.
        let nearest = Offset::UTC.to_timestamp(self.0).unwrap_or(if self.0 < EPOCH { Timestamp::MIN } else { Timestamp::MAX });
        self.0.checked_add(seconds(zone.to_offset(nearest))).unwrap_or(self.0)
    }

    /// A moment that much later.
    #[must_use]
    pub fn plus(self, duration: SignedDuration) -> Option<Self> {
        self.0.checked_add(duration).ok().map(Self).filter(|time| *time >= FIRST)
    }

    /// How much later it is than another.
    #[must_use]
    pub fn since(self, other: Self) -> SignedDuration {
        self.0.duration_since(other.0)
    }

    /// As RFC 3339 writes it, that far from UTC.
    #[must_use]
    pub fn written(self, offset: Offset) -> String {
        if offset == Offset::UTC {
            return self.to_string();
        }
        let (local, minutes) = (self.0.checked_add(seconds(offset)).unwrap_or(self.0), offset.seconds() / 60);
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
    fn never_is_the_end_of_the_year_9999() {
        let (never, offset) = Instant::parse("9999-12-31T23:59:59Z").unwrap();
        assert_eq!((never.to_string().as_str(), offset), ("9999-12-31T23:59:59Z", Offset::UTC));
        assert_eq!(never.as_second(), 253_402_300_799);
        assert_eq!(Instant::from_second(253_402_300_799), Some(never));
        assert_eq!((never.plus(SignedDuration::from_secs(1)), Instant::from_second(253_402_300_800)), (None, None));
        assert_eq!(never.in_zone(&TimeZone::fixed(Offset::constant(-2))).hour(), 21);
    }

    #[test]
    fn a_moment_is_written_as_it_was_read() {
        for text in ["2026-01-02T03:04:05.5+02:00", "2026-01-02T03:04:05-05:30", "0001-01-01T00:00:00Z", "1969-12-31T23:59:59.5Z"]
        {
            let (moment, offset) = Instant::parse(text).unwrap();
            assert_eq!(moment.written(offset), text);
        }
        assert_eq!(Instant::parse("1969-12-31T23:59:59.5Z").unwrap().0.as_second(), -1);
        assert_eq!((Instant::parse("2026-01-02"), Instant::parse("2026-01-02T03:04:05")), (None, None));
    }
}
