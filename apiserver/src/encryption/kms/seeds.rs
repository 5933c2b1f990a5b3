//! Cache of the seeds that a plugin has decrypted or failed to decrypt. Pure; time is an argument.
//!
//! A failed seed is not retried for each value that needs it. All failed seeds are retried
//! together: immediately when the plugin recovers, otherwise with increasing backoff.

use std::{
    collections::HashMap,
    sync::Arc,
    time::{Duration, Instant},
};

use kontiki_backoff::Exponential;

use super::envelope::DataKey;
use crate::encryption::error::TransformError;

/// Cache capacity. Each server start and each key rotation adds a seed, which is needed until its
/// values are rewritten.
const SEEDS_MAX: usize = 4096;
/// Backoff for retrying failed decryptions.
const RETRY_BACKOFF: Exponential =
    Exponential::new(Duration::from_secs(20), Duration::from_secs(640));

/// A decrypted seed, or the plugin's error.
pub type DecryptedSeed = Result<Arc<DataKey>, TransformError>;

struct Entry {
    decrypted: DecryptedSeed,
    /// Sequence number of the last access, for LRU eviction.
    last_used: u64,
}

/// The seeds of one plugin.
#[derive(Default)]
pub struct SeedCache {
    entries: HashMap<[u8; 32], Entry>,
    access_count: u64,

    /// Consecutive retries of the failed entries.
    retries: u32,
    /// The earliest time of the next retry; `None` if it is due at once.
    retry_at: Option<Instant>,
}

impl SeedCache {
    /// Returns the cached result and marks it as recently used.
    pub fn get(&mut self, id: &[u8; 32]) -> Option<DecryptedSeed> {
        self.access_count += 1;
        let entry = self.entries.get_mut(id)?;
        entry.last_used = self.access_count;
        Some(entry.decrypted.clone())
    }

    /// Caches a result, evicting the least recently used entry at capacity.
    pub fn put(&mut self, id: [u8; 32], decrypted: DecryptedSeed) {
        self.access_count += 1;
        self.entries.insert(id, Entry { decrypted, last_used: self.access_count });
        if self.entries.len() > SEEDS_MAX
            && let Some(oldest) =
                self.entries.iter().min_by_key(|(_, entry)| entry.last_used).map(|(id, _)| *id)
        {
            self.entries.remove(&oldest);
        }
    }

    /// Number of successfully decrypted seeds.
    pub fn len(&self) -> usize {
        self.entries.values().filter(|entry| entry.decrypted.is_ok()).count()
    }

    /// Evicts the failed entries if a retry is due. Returns whether any were evicted.
    pub fn evict_failed_if_due(&mut self, now: Instant, has_recovered: bool) -> bool {
        if self.entries.values().all(|entry| entry.decrypted.is_ok()) {
            self.retries = 0;
            self.retry_at = None;
            return false;
        }
        if has_recovered {
            self.retries = 0;
        } else if self.retry_at.is_some_and(|retry_at| now < retry_at) {
            return false;
        }
        self.retry_at = Some(now + RETRY_BACKOFF.delay(self.retries));
        self.retries = self.retries.saturating_add(1);
        self.entries.retain(|_, entry| entry.decrypted.is_ok());
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn id(index: usize) -> [u8; 32] {
        let mut id = [0; 32];
        id[..8].copy_from_slice(&index.to_be_bytes());
        id
    }

    #[test]
    fn full_cache_evicts_least_recently_used_seed() {
        let mut seeds = SeedCache::default();
        for index in 0..SEEDS_MAX {
            seeds.put(id(index), Ok(Arc::new(DataKey::generate().0)));
        }
        assert!(seeds.get(&id(0)).is_some());
        seeds.put(id(SEEDS_MAX), Ok(Arc::new(DataKey::generate().0)));
        let kept = [0, 1, 2, SEEDS_MAX].map(|index| seeds.get(&id(index)).is_some());
        assert_eq!((seeds.len(), kept), (SEEDS_MAX, [true, false, true, true]));
    }

    #[test]
    fn failed_seeds_are_retried_with_exponential_backoff() {
        let mut seeds = SeedCache::default();
        let start = Instant::now();
        let mut retried_at = Vec::new();
        for second in 0..200 {
            seeds.put(id(0), Err(TransformError::kms(anyhow::anyhow!("no"))));
            if seeds.evict_failed_if_due(start + Duration::from_secs(second), second == 170) {
                retried_at.push(second);
            }
        }
        assert_eq!(retried_at, [0, 20, 60, 140, 170, 190]);
        seeds.put(id(0), Ok(Arc::new(DataKey::generate().0)));
        assert!(!seeds.evict_failed_if_due(start, true), "no failed seed remains to retry");
    }
}
