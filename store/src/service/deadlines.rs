//! Lease expiry as the leader tracks it, without I/O. Takes the existing leases, renewals and the
//! time; returns the expired leases and the checkpoints for the next leader. [`super::lessor`]
//! supplies the clock and the log. Invariant: no lease expires before the time promised to its
//! holder, and under one leader an expired lease stays expired.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use kontiki_proto::kontiki::store::v1::LeaseCheckpoint;
use kontiki_proto::kontiki::store::v1::lease_checkpoint::Remaining;
use tokio::time::Instant;

use crate::fault::{self, InjectedBug};
use crate::limits::LEASE_TTL_SECONDS_MIN;
use crate::raft::types::LeaderId;

/// Maximum number of leases expired in one batch.
const EXPIRED_MAX: usize = 500;
/// Interval at which the remaining TTLs of long leases are checkpointed in the log, as in etcd.
pub const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Maximum number of leases per checkpoint.
const CHECKPOINTS_MAX: usize = 1000;

/// A lease ID and the index of the entry that granted it. IDs can be reused.
type Grant = (i64, u64);
/// A stored lease: its grant, its TTL, and its remaining seconds at the last checkpoint.
pub type Lease = (Grant, i64, i64);

/// The expiry time of each lease.
#[derive(Debug, Default)]
pub struct Deadlines {
    expiries: BTreeMap<Grant, Instant>,
    /// The leader and term that the deadlines belong to.
    leader: Option<LeaderId>,
    /// The time of the last expiry scan.
    last_scan: Option<Instant>,
}

impl Deadlines {
    /// Discards the deadlines of an earlier leader. Returns whether `leader` is new.
    pub fn set_leader(&mut self, leader: LeaderId) -> bool {
        let is_new = self.leader.is_none_or(|previous| previous < leader);
        if is_new {
            *self = Self { leader: Some(leader), ..Self::default() };
        }
        is_new
    }

    /// Returns a lease's deadline, after renewing it if `renew` is set. Renewing an expired lease
    /// returns `None`, because its revocation may already have been proposed.
    pub fn deadline(
        &mut self,
        leader: LeaderId,
        (lease, ttl, remaining_ttl): Lease,
        renew: bool,
        now: Instant,
    ) -> Option<Instant> {
        // Register the leader now, or its first expiry scan would discard earlier renewals.
        self.set_leader(leader);
        self.extend_after_stall(now);
        let deadline = self.expiries.entry(lease).or_insert(now + seconds(remaining_ttl));
        if renew {
            if *deadline <= now {
                return None;
            }
            *deadline = now + seconds(ttl);
        }
        Some(*deadline)
    }

    /// Syncs the deadlines with the existing leases and returns the expired ones.
    pub fn expired(&mut self, leases: &[Lease], now: Instant) -> Vec<Grant> {
        let existing: BTreeSet<Grant> = leases.iter().map(|(lease, ..)| *lease).collect();
        self.expiries.retain(|lease, _| existing.contains(lease));
        for (lease, _, remaining_ttl) in leases {
            let remaining_ttl = if fault::is_injected(InjectedBug::EarlyExpiry) {
                remaining_ttl / 2
            } else {
                *remaining_ttl
            };
            self.expiries.entry(*lease).or_insert_with(|| now + seconds(remaining_ttl));
        }
        self.expiries
            .iter()
            .filter(|(_, deadline)| **deadline <= now)
            .map(|(lease, _)| *lease)
            .take(EXPIRED_MAX)
            .collect()
    }

    /// Records one of the leader's frequent expiry scans. Without a quorum no holder can renew, so
    /// the deadlines are extended.
    pub fn record_scan(&mut self, has_quorum: bool, now: Instant) {
        self.extend_after_stall(now);
        self.last_scan = Some(now);
        if !has_quorum {
            self.extend(now, now);
        }
    }

    /// Extends the deadlines after a long gap between scans: the leader was stalled and could not
    /// receive renewals either.
    fn extend_after_stall(&mut self, now: Instant) {
        if let Some(last_scan) =
            self.last_scan.filter(|last_scan| now - *last_scan > seconds(LEASE_TTL_SECONDS_MIN))
        {
            self.extend(last_scan, now);
            self.last_scan = Some(now);
        }
    }

    /// Gives each lease at least the minimum TTL from `now`. Leases that had expired by `cutoff`
    /// stay expired, because their revocation may already have been proposed.
    fn extend(&mut self, cutoff: Instant, now: Instant) {
        let earliest = now + seconds(LEASE_TTL_SECONDS_MIN);
        for deadline in self.expiries.values_mut().filter(|deadline| **deadline > cutoff) {
            *deadline = earliest.max(*deadline);
        }
    }

    /// Builds batches of checkpoints for the next leader, covering the long leases whose remaining
    /// TTL has decreased.
    pub fn checkpoints(&self, leases: &[Lease], now: Instant) -> Vec<LeaseCheckpoint> {
        let checkpoint = |(lease, ttl, checkpointed): &Lease| {
            let deadline = *self.expiries.get(lease)?;
            // Round up, so that the lease never expires early.
            let seconds = seconds_until(deadline, now).saturating_add(1).min(*ttl);
            (is_long(*ttl) && seconds < *checkpointed && deadline > now).then_some(Remaining {
                id: lease.0,
                seconds,
                granted: lease.1,
            })
        };
        let checkpoints: Vec<Remaining> = leases.iter().filter_map(checkpoint).collect();
        checkpoints
            .chunks(CHECKPOINTS_MAX)
            .map(|chunk| LeaseCheckpoint { leases: chunk.to_vec() })
            .collect()
    }
}

/// Seconds until `deadline`, rounded down.
pub fn seconds_until(deadline: Instant, now: Instant) -> i64 {
    i64::try_from(deadline.saturating_duration_since(now).as_secs()).unwrap_or(i64::MAX)
}

/// Whether a lease with this TTL is long enough to be checkpointed.
pub fn is_long(ttl: i64) -> bool {
    seconds(ttl) > CHECKPOINT_INTERVAL
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

#[cfg(test)]
mod tests;
