//! Decides when a server's next backup is due or overdue, and which backups retention deletes. No
//! I/O.
//!
//! The schedule is derived from the names of the stored backups rather than from a timer, so a
//! restart neither delays a backup nor triggers an extra backup. In each function, `current` is the
//! name that a scheduled backup of this server would get now.

use std::{num::NonZeroUsize, ops::RangeInclusive, time::Duration};

use jiff::Timestamp;

use super::{Kind, Name, StoredBackup};

/// Minimum and maximum grace period before a due backup is overdue. The backup interval is clamped
/// to this range.
const GRACE_PERIOD: RangeInclusive<Duration> = Duration::from_mins(5)..=Duration::from_hours(1);

/// The server's backups, newest first. Excludes future timestamps, which occur after the clock is
/// set back: they would suspend the schedule and make retention delete every new backup.
pub fn server_backups<'a>(stored: &'a [StoredBackup], current: &Name) -> Vec<&'a StoredBackup> {
    let mut backups: Vec<_> = stored
        .iter()
        .filter(|backup| backup.name.has_same_server(current) && backup.name.time <= current.time)
        .collect();
    backups.sort_by(|left, right| right.name.cmp(&left.name));
    backups
}

fn scheduled_backups<'a>(
    stored: &'a [StoredBackup],
    current: &Name,
) -> impl Iterator<Item = &'a Name> + use<'a> {
    server_backups(stored, current)
        .into_iter()
        .map(|backup| &backup.name)
        .filter(|name| name.kind == Kind::Scheduled)
}

fn age(time: Timestamp, now: Timestamp) -> Duration {
    now.duration_since(time).try_into().unwrap_or_default()
}

/// The time until the next scheduled backup; zero if it is due.
pub fn time_until_due(stored: &[StoredBackup], current: &Name, interval: Duration) -> Duration {
    scheduled_backups(stored, current)
        .next()
        .map_or(Duration::ZERO, |last| interval.saturating_sub(age(last.time, current.time)))
}

/// The scheduled backups in excess of `retention`. A backup gets its final name only when complete,
/// so failed attempts never cause a good backup to be deleted.
pub fn expired_backups(
    stored: &[StoredBackup],
    current: &Name,
    retention: NonZeroUsize,
) -> Vec<Name> {
    scheduled_backups(stored, current).skip(retention.get()).cloned().collect()
}

/// Whether a backup is overdue at `now`. If there is no `last` backup, the first backup was due
/// when the server started.
pub fn is_overdue(
    last: Option<Timestamp>,
    started: Timestamp,
    interval: Duration,
    now: Timestamp,
) -> bool {
    let lateness =
        last.map_or_else(|| age(started, now), |last| age(last, now).saturating_sub(interval));
    lateness > interval.clamp(*GRACE_PERIOD.start(), *GRACE_PERIOD.end())
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTERVAL: Duration = Duration::from_hours(6);

    fn at_hour(hour: i64) -> Timestamp {
        Timestamp::from_second(1_800_000_000 + hour * 3600).unwrap()
    }

    fn name(hour: i64) -> Name {
        Name {
            time: at_hour(hour),
            cluster: "aaaaaaaa".to_owned(),
            server: "s1".to_owned(),
            kind: Kind::Scheduled,
        }
    }

    /// Scheduled backups of this server at `hours`, plus backups at hour 1 that the schedule must
    /// ignore.
    fn stored(hours: &[i64]) -> Vec<StoredBackup> {
        let others = [
            Name { kind: Kind::Manual, ..name(1) },
            Name { cluster: "bbbbbbbb".to_owned(), ..name(1) },
            Name { server: "s2".to_owned(), ..name(1) },
        ];
        hours
            .iter()
            .copied()
            .map(name)
            .chain(others)
            .map(|name| StoredBackup { name, bytes: 1 })
            .collect()
    }

    #[test]
    fn a_backup_is_due_an_interval_after_the_last() {
        for (hours, expected) in
            [(&[][..], 0), (&[0, -6], 4), (&[-4], 0), (&[-99], 0), (&[99], 0), (&[99, 0], 4)]
        {
            assert_eq!(
                time_until_due(&stored(hours), &name(2), INTERVAL),
                Duration::from_hours(expected),
                "{hours:?}"
            );
        }
    }

    #[test]
    fn retention_deletes_only_older_scheduled_backups_of_this_server() {
        let cases: [(&[i64], usize, &[i64]); 4] = [
            (&[6, 18, 0, 12], 2, &[6, 0]),
            (&[6, 12], 1, &[6]),
            (&[18], 1, &[]),
            (&[12, 18, 98, 99], 2, &[]),
        ];
        for (hours, retention, expected) in cases {
            let actual = expired_backups(&stored(hours), &name(18), retention.try_into().unwrap());
            assert_eq!(actual, expected.iter().copied().map(name).collect::<Vec<_>>(), "{hours:?}");
        }
    }

    #[test]
    fn a_restart_does_not_hide_an_overdue_backup() {
        for (last, started, expected) in
            [(Some(3), 0, false), (Some(2), 10, true), (None, 9, false), (None, 8, true)]
        {
            assert_eq!(
                is_overdue(last.map(at_hour), at_hour(started), INTERVAL, at_hour(10)),
                expected,
                "{last:?} {started}"
            );
        }
    }
}
