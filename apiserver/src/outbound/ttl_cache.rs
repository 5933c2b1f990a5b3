//! A cache of responses from remote servers, each with a time to live (TTL).

use std::{
    collections::HashMap,
    hash::Hash,
    time::{Duration, Instant},
};

use parking_lot::Mutex;

/// Cache capacity. When full, new entries are dropped until old ones expire.
const ENTRIES_MAX: usize = 4096;

/// A bounded map whose entries each have an expiry time.
#[derive(Debug)]
pub struct TtlCache<K, V>(Mutex<HashMap<K, (Instant, V)>>);

impl<K, V> Default for TtlCache<K, V> {
    fn default() -> Self {
        Self(Mutex::default())
    }
}

impl<K: Eq + Hash, V: Clone> TtlCache<K, V> {
    /// Returns the value unless it has expired.
    pub fn get(&self, key: &K, now: Instant) -> Option<V> {
        self.0
            .lock()
            .get(key)
            .filter(|(expires_at, _)| *expires_at > now)
            .map(|(_, value)| value.clone())
    }

    /// Caches a value with the TTL `ttl`, unless the cache is full.
    pub fn insert(&self, key: K, value: V, ttl: Duration, now: Instant) {
        let mut entries = self.0.lock();
        if entries.len() >= ENTRIES_MAX {
            entries.retain(|_, (expires_at, _)| *expires_at > now);
        }
        if entries.len() < ENTRIES_MAX {
            entries.insert(key, (now + ttl, value));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn expired_entries_free_capacity() {
        let cache = TtlCache::default();
        let now = Instant::now();
        let minute = Duration::from_secs(60);
        (0..ENTRIES_MAX).for_each(|key| cache.insert(key, "early", minute, now));
        cache.insert(ENTRIES_MAX, "no room", minute, now);
        assert_eq!((cache.get(&0, now), cache.get(&ENTRIES_MAX, now)), (Some("early"), None));
        let later = now + minute;
        assert_eq!(cache.get(&0, later), None);
        cache.insert(ENTRIES_MAX, "late", minute, later);
        assert_eq!(cache.get(&ENTRIES_MAX, later), Some("late"));
    }
}
