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
const SHARED_MAX: Duration = Duration::from_secs(60);
/// Maximum number of Events per lease. They are all deleted in one write when the lease expires.
const EVENTS_MAX: u32 = 1000;

/// Grants and reuses store leases for Events.
#[derive(Debug)]
pub struct EventLeases {
    life: Duration,
    last: Mutex<Option<Lease>>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    id: i64,
    /// Until this time, the lease still covers a full Event TTL.
    good_until: Instant,
    events: u32,
}

impl EventLeases {
    /// `life` is the Event TTL. Zero disables expiry.
    #[must_use]
    pub fn new(life: Duration) -> Self {
        Self { life, last: Mutex::default() }
    }

    /// Returns the ID of a lease that covers a full Event TTL, or 0 if expiry is disabled.
    pub async fn next(&self, kv: &dyn Kv) -> Result<i64, Error> {
        if self.life.is_zero() {
            return Ok(0);
        }
        let now = Instant::now();
        if let Some(lease) = self
            .last
            .lock()
            .as_mut()
            .filter(|lease| now < lease.good_until && lease.events < EVENTS_MAX)
        {
            lease.events += 1;
            return Ok(lease.id);
        }
        // Lease TTLs are whole seconds.
        let shared = Duration::from_secs(self.life.as_secs() / 20).min(SHARED_MAX);
        let ttl = (self.life + shared).as_secs().cast_signed();
        let id = kv.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 }).await?.id;
        *self.last.lock() = Some(Lease { id, good_until: now + shared, events: 1 });
        Ok(id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn zero_ttl_grants_no_lease() {
        let kv = crate::testing::options().kv;
        assert_eq!(EventLeases::new(Duration::ZERO).next(&*kv).await.ok(), Some(0));
    }
}
