//! Limits the failed join attempts of each client address with a token bucket. No I/O.

use std::{
    collections::HashMap,
    net::IpAddr,
    time::{Duration, Instant},
};

/// Attempts that may fail in a row.
const BURST: u32 = 10;
/// Refill interval: after a burst, one attempt is allowed per interval.
const REFILL_INTERVAL: Duration = Duration::from_secs(6);
/// While this many addresses have recent failures, further addresses are rejected.
const ADDRESSES_MAX: usize = 4096;

#[derive(Default)]
pub struct RateLimit {
    /// When each address's bucket will be full again.
    full_at: HashMap<IpAddr, Instant>,
}

impl RateLimit {
    /// Takes one attempt from the bucket of `address`; returns false if it is empty.
    pub fn try_acquire(&mut self, address: IpAddr, now: Instant) -> bool {
        if self.full_at.len() >= ADDRESSES_MAX && !self.full_at.contains_key(&address) {
            self.full_at.retain(|_, full_at| *full_at > now);
            if self.full_at.len() >= ADDRESSES_MAX {
                return false;
            }
        }
        let full_at = self.full_at.entry(address).or_insert(now);
        let next = now.max(*full_at) + REFILL_INTERVAL;
        let is_allowed = next <= now + REFILL_INTERVAL * BURST;
        if is_allowed {
            *full_at = next;
        }
        is_allowed
    }

    /// Refunds the token of an attempt that did not fail.
    pub fn refund(&mut self, address: IpAddr) {
        if let Some(full_at) = self.full_at.get_mut(&address) {
            *full_at = full_at.checked_sub(REFILL_INTERVAL).unwrap_or(*full_at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rate_limit_counts_only_failures_per_address() {
        let mut limit = RateLimit::default();
        let now = Instant::now();
        let client = [192, 0, 2, 1].into();
        let other_client = [192, 0, 2, 2].into();
        for _ in 0..100 {
            assert!(limit.try_acquire(client, now));
            limit.refund(client);
        }
        assert_eq!((0..100).filter(|_| limit.try_acquire(client, now)).count(), 10);
        assert!(limit.try_acquire(other_client, now));
        assert_eq!(
            (0..100).filter(|_| limit.try_acquire(client, now + REFILL_INTERVAL)).count(),
            1
        );
    }
}
