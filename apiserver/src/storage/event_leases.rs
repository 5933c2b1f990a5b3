//! The TTL of Events, counted from their last update.
//!
//! Granting a lease costs the store a write. As in kube-apiserver, Events written at about the same
//! time therefore share a lease, and live slightly longer as a result.

use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::{error::Error, kv::Kv};
use parking_lot::Mutex;
use tokio::time::Instant;

/// Maximum time that a lease is reused for new Events. Reuse is also capped at 5% of the TTL.
const REUSE_DURATION_MAX: Duration = Duration::from_secs(60);
/// Maximum number of Events per lease. They are all deleted in one write when the lease expires.
const EVENTS_MAX: u32 = 1000;

/// Grants and reuses store leases for Events.
#[derive(Debug)]
pub struct EventLeases {
    event_ttl: Duration,
    last: Mutex<Option<Lease>>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    id: i64,
    /// Until this time, the lease still covers a full Event TTL.
    reusable_until: Instant,
    event_count: u32,
}

impl EventLeases {
    /// `event_ttl` is the Event TTL. Zero disables expiry.
    #[must_use]
    pub fn new(event_ttl: Duration) -> Self {
        Self { event_ttl, last: Mutex::default() }
    }

    /// Returns the ID of a lease that covers a full Event TTL, or 0 if expiry is disabled.
    pub async fn lease_id(&self, kv: &dyn Kv) -> Result<i64, Error> {
        if self.event_ttl.is_zero() {
            return Ok(0);
        }
        let now = Instant::now();
        if let Some(lease) = self
            .last
            .lock()
            .as_mut()
            .filter(|lease| now < lease.reusable_until && lease.event_count < EVENTS_MAX)
        {
            lease.event_count += 1;
            return Ok(lease.id);
        }
        // Lease TTLs are whole seconds.
        let reuse_period =
            Duration::from_secs(self.event_ttl.as_secs() / 20).min(REUSE_DURATION_MAX);
        let ttl = (self.event_ttl + reuse_period).as_secs().cast_signed();
        let id = kv.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await?.id;
        *self.last.lock() = Some(Lease { id, reusable_until: now + reuse_period, event_count: 1 });
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn zero_ttl_grants_no_lease() {
        let kv = crate::testing::options().kv;
        assert_eq!(EventLeases::new(Duration::ZERO).lease_id(&*kv).await.ok(), Some(0));
    }
}
