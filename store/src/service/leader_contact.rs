//! Tracks contact with the leader, to decide whether the leader that Raft reports is still active.
//!
//! Raft keeps reporting the old leader until a new leader is elected: a partitioned member's
//! pre-vote fails, so it never starts a new term. Clients get a stricter view, based on a contact
//! timeout equal to the time that a follower waits before starting an election. A follower reports
//! no leader once it has had no contact with the leader for that long. A leader reports no leader
//! once it has had no response from a quorum for that long, and notifies the members that it can
//! still reach.

use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::LeaderContact as Heard;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{active_leader as known, contact_timeout as patience};

/// The time of this member's last contact with its leader.
#[derive(Debug, Default)]
pub struct LeaderContact(Mutex<Option<Instant>>);

impl LeaderContact {
    /// Records an accepted message from a leader that is in contact with a quorum.
    pub fn record(&self) {
        *self.0.lock() = Some(Instant::now());
    }

    /// Time since the last contact, if there was one.
    pub fn elapsed(&self) -> Option<Duration> {
        self.0.lock().map(|last| last.elapsed())
    }
}

/// The leader contact timeout: one leader lease plus the maximum election timeout.
pub fn contact_timeout(election: (Duration, Duration)) -> Duration {
    election.1 * 2
}

/// Returns the leader to report to clients. `since_observed` is the time since this leader was
/// first observed. `since_contact` is the time since the last contact with it, or with a quorum if
/// this member is the leader.
pub fn active_leader(
    leader: Option<u64>,
    since_observed: Duration,
    since_contact: Option<Duration>,
    timeout: Duration,
) -> Option<u64> {
    leader.filter(|_| {
        since_contact.map_or(since_observed, |since_contact| since_contact.min(since_observed))
            <= timeout
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_not_reported_after_contact_timeout() {
        let milliseconds = Duration::from_millis;
        let timeout = contact_timeout((milliseconds(150), milliseconds(300)));
        let reported = |since_observed: u64, since_contact: Option<u64>| {
            active_leader(
                Some(7),
                milliseconds(since_observed),
                since_contact.map(milliseconds),
                timeout,
            )
        };
        assert_eq!(reported(5_000, Some(50)), Some(7));
        assert_eq!(reported(5_000, Some(601)), None);
        assert_eq!(
            reported(10, Some(9_000)),
            Some(7),
            "a new leader gets the full timeout to make contact"
        );
        assert_eq!((reported(600, None), reported(601, None)), (Some(7), None));
        assert_eq!(active_leader(None, milliseconds(0), None, timeout), None);
    }
}
