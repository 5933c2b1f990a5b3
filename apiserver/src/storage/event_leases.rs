//! The TTL of Events, counted from their last update.
//!
//! Granting a lease costs the store a write. As in kube-apiserver, Events written at about the same time therefore share a lease,
//! and live slightly longer as a result.

use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::{error::Error, kv::Kv};
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a lease is given to further Events at most; and no longer than a twentieth of their life.
const SHARED_MAX: Duration = Duration::from_secs(60);
/// Most Events that share a lease: they end in one write.
const EVENTS_MAX: u32 = 1000;

/// The leases of Events.
#[derive(Debug)]
pub struct EventLeases {
    life: Duration,
    last: Mutex<Option<Lease>>,
}

#[derive(Clone, Copy, Debug)]
struct Lease {
    id: i64,
    /// Until then it lasts for an Event's whole life.
    good_until: Instant,
    events: u32,
}

impl EventLeases {
    /// Leases for Events that live so long; zero is for ever.
    #[must_use]
    pub fn new(life: Duration) -> Self {
        Self { life, last: Mutex::default() }
    }

    /// A lease that lasts for an Event's whole life from now on; none where Events live for ever.
    ///
    /// # Errors
    /// The store grants none.
    pub async fn next(&self, kv: &dyn Kv) -> Result<i64, Error> {
        if self.life.is_zero() {
            return Ok(0);
        }
        let now = Instant::now();
        if let Some(lease) = self.last.lock().as_mut().filter(|lease| now < lease.good_until && lease.events < EVENTS_MAX) {
            lease.events += 1;
            return Ok(lease.id);
        }
        // Leases last for whole seconds.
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
    async fn events_that_live_for_ever_have_no_lease() {
        let kv = crate::testing::options().kv;
        assert_eq!(EventLeases::new(Duration::ZERO).next(&*kv).await.ok(), Some(0));
    }
}
