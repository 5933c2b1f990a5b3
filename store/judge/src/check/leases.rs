//! Lease check: no lease expires before its last renewal plus its TTL. Time is measured on the
//! run's global clock, so the check is only valid for runs in which all clocks advance at the same
//! rate.

use std::collections::BTreeMap;

use anyhow::{Result, bail};

use super::watch::WatchLog;
use crate::history::Key;

/// A lease with one key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Lease {
    pub ttl_ms: u64,
    /// When the last acknowledged renewal, or the grant, was sent.
    pub renewed_ms: u64,
    /// Whether the client revokes the lease, in which case it may end before its TTL.
    pub revoked: bool,
}

/// Checks that no watcher saw a leased key deleted before its TTL had elapsed.
pub fn check(leases: &BTreeMap<Key, Lease>, watched: &[WatchLog]) -> Result<()> {
    for message in watched.iter().flat_map(|watched| &watched.messages) {
        for event in message.events.iter().filter(|event| event.entry.is_none()) {
            let Some(lease) = leases.get(&event.key).filter(|lease| !lease.revoked) else {
                continue;
            };
            if message.at_ms < lease.renewed_ms + lease.ttl_ms {
                let early_ms = lease.renewed_ms + lease.ttl_ms - message.at_ms;
                bail!(
                    "lease: key {} expired {early_ms} ms early, at {} ms: {lease:?}",
                    event.key,
                    message.at_ms
                );
            }
        }
    }
    Ok(())
}
