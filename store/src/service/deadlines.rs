//! Lease expiry as the leader tracks it, without I/O. Takes the existing leases, renewals and the time; returns the expired
//! leases and the checkpoints for the next leader. [`super::lessor`] supplies the clock and the log.
//! Invariant: no lease expires before the time promised to its holder, and under one leader an expired lease stays expired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_proto::kontiki::store::v1::LeaseCheckpoint;
use kontiki_proto::kontiki::store::v1::lease_checkpoint::Remaining;
use tokio::time::Instant;

use crate::fault::{self, InjectedBug};
use crate::limits::LEASE_TTL_SECONDS_MIN;
use crate::raft::types::LeaderId;

/// Leases that are ended together.
const EXPIRED_MAX: usize = 500;
/// How often what long leases have left is noted in the log: etcd's interval.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Leases in one note.
const CHECKPOINTS_MAX: usize = 1000;

/// An identifier and the entry by which it was granted: clients may be given the same one again.
type Grant = (i64, u64);
/// A lease as the state has it: which one, the seconds that were granted, and those that were left when that was noted last.
pub type Lease = (Grant, i64, i64);

/// The deadlines.
#[derive(Debug, Default)]
pub struct Deadlines {
    ends: BTreeMap<Grant, Instant>,
    /// Under which leader they count.
    under: Option<LeaderId>,
    /// When it looked at them last.
    looked: Option<Instant>,
}

impl Deadlines {
    /// Forgets the deadlines of an earlier leader; tells whether there was another one.
    pub fn begin(&mut self, leader: LeaderId) -> bool {
        let is_new = self.under.is_none_or(|known| known < leader);
        if is_new {
            *self = Self { under: Some(leader), ..Self::default() };
        }
        is_new
    }

    /// When a lease ends, renewed if asked for. None if it is over and cannot be renewed any more: its end may be on its way
    /// through the log.
    pub fn end(&mut self, leader: LeaderId, (lease, ttl, left): Lease, renew: bool, now: Instant) -> Option<Instant> {
        // What is renewed before a new leader's first look at all leases would be forgotten with that look otherwise.
        self.begin(leader);
        self.go_on(now);
        let deadline = self.ends.entry(lease).or_insert(now + seconds(left));
        if renew {
            if *deadline <= now {
                return None;
            }
            *deadline = now + seconds(ttl);
        }
        Some(*deadline)
    }

    /// Brings the deadlines up to date with the leases there are; returns those that are over.
    pub fn expired(&mut self, leases: &[Lease], now: Instant) -> Vec<Grant> {
        let known: BTreeSet<Grant> = leases.iter().map(|(lease, ..)| *lease).collect();
        self.ends.retain(|lease, _| known.contains(lease));
        for (lease, _, left) in leases {
            let left = if fault::makes(InjectedBug::EarlyExpiry) { left / 2 } else { *left };
            self.ends.entry(*lease).or_insert_with(|| now + seconds(left));
        }
        self.ends.iter().filter(|(_, deadline)| **deadline <= now).map(|(lease, _)| *lease).take(EXPIRED_MAX).collect()
    }

    /// Takes note that the leader looks at the leases, which it does often. Where no quorum answers it, no holder can renew.
    pub fn look(&mut self, has_quorum: bool, now: Instant) {
        self.go_on(now);
        self.looked = Some(now);
        if !has_quorum {
            self.spare(now, now);
        }
    }

    /// A leader that has not looked for long stood still, and has heard no holder either.
    fn go_on(&mut self, now: Instant) {
        if let Some(looked) = self.looked.filter(|looked| now - *looked > seconds(LEASE_TTL_SECONDS_MIN)) {
            self.spare(looked, now);
            self.looked = Some(now);
        }
    }

    /// Leaves each lease at least the time of the shortest one. What was over `then` stays so: its end may be on its way through
    /// the log.
    fn spare(&mut self, then: Instant, now: Instant) {
        let earliest = now + seconds(LEASE_TTL_SECONDS_MIN);
        for deadline in self.ends.values_mut().filter(|deadline| **deadline > then) {
            *deadline = earliest.max(*deadline);
        }
    }

    /// What a new leader should know of long leases: those of which a part is over, in as many notes as that takes.
    pub fn checkpoints(&self, leases: &[Lease], now: Instant) -> Vec<LeaseCheckpoint> {
        let note = |(lease, ttl, noted): &Lease| {
            let deadline = *self.ends.get(lease)?;
            // Rounded up: never early.
            let seconds = seconds_until(deadline, now).saturating_add(1).min(*ttl);
            (is_long(*ttl) && seconds < *noted && deadline > now).then_some(Remaining { id: lease.0, seconds, granted: lease.1 })
        };
        let all: Vec<Remaining> = leases.iter().filter_map(note).collect();
        all.chunks(CHECKPOINTS_MAX).map(|some| LeaseCheckpoint { leases: some.to_vec() }).collect()
    }
}

/// Whole seconds that are left.
pub fn seconds_until(deadline: Instant, now: Instant) -> i64 {
    i64::try_from(deadline.saturating_duration_since(now).as_secs()).unwrap_or(i64::MAX)
}

/// Whether the time of a lease of so many seconds is ever noted.
pub fn is_long(ttl: i64) -> bool {
    seconds(ttl) > CHECKPOINT_INTERVAL
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

#[cfg(test)]
mod tests;
