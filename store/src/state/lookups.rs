//! A cache of the latest versions of keys that were recently looked up in the database.
//!
//! A transaction compares a key and then writes it, and many transactions compare the same key:
//! creating any namespaced object checks that its namespace still exists. Without the cache the
//! database would search all of its tables each time.

use std::collections::HashMap;

use bytes::Bytes;
use kontiki_proto::mvccpb::KeyValue;

use crate::limits::{LOOKUPS_BYTES_MAX, LOOKUPS_MAX};

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::LookupCache as Lookups;

/// The bounds of the writes that [`LookupCache::record_write`] keeps.
const REWRITTEN_VERSION_MIN: i64 = 3;
const REWRITTEN_BYTES_MAX: usize = 1024;

type Generation = HashMap<Bytes, Option<KeyValue>, ahash::RandomState>;

/// Caches the latest version of keys, or their absence, in two generations. When the newer
/// generation is full, it replaces the older generation. A hit promotes an entry to the newer
/// generation.
#[derive(Clone, Debug, Default)]
pub struct LookupCache {
    newer: Generation,
    older: Generation,
    /// Bytes in the newer generation.
    bytes: usize,
}

impl LookupCache {
    /// Returns the cached lookup; `Some(None)` means that the key does not exist.
    pub fn get(&mut self, key: &Bytes) -> Option<Option<KeyValue>> {
        if let Some(cached) = self.newer.get(key) {
            return Some(cached.clone());
        }
        let (key, cached) = self.older.remove_entry(key)?;
        self.store(key, cached.clone());
        Some(cached)
    }

    /// Caches the result of a database lookup.
    pub fn insert(&mut self, key: &Bytes, cached: Option<&KeyValue>) {
        // Copy the key, because it is a slice of its request and would keep the whole request in
        // memory.
        let key = Bytes::copy_from_slice(key);
        let cached = cached.map(|kv| KeyValue { key: key.clone(), ..kv.clone() });
        self.store(key, cached);
    }

    /// Invalidates a key that is about to change.
    pub fn invalidate(&mut self, key: &Bytes) {
        self.remove(key);
    }

    /// Records a write. A cached key stays cached if it is small and rewritten repeatedly, like a
    /// node's Lease. Such a key has versions in every table, which makes it the most expensive to
    /// look up.
    pub(super) fn record_write(&mut self, kv: &KeyValue) {
        if let Some(key) = self.remove(&kv.key)
            && kv.version >= REWRITTEN_VERSION_MIN
            && kv.value.len() <= REWRITTEN_BYTES_MAX
        {
            self.store(
                key.clone(),
                Some(KeyValue { key, value: Bytes::copy_from_slice(&kv.value), ..*kv }),
            );
        }
    }

    /// Returns the cache's copy of the key, if it was cached.
    fn remove(&mut self, key: &Bytes) -> Option<Bytes> {
        let newer = self
            .newer
            .remove_entry(key)
            .inspect(|(key, cached)| self.bytes -= size(key, cached.as_ref()));
        newer.or_else(|| self.older.remove_entry(key)).map(|(key, _)| key)
    }

    fn store(&mut self, key: Bytes, cached: Option<KeyValue>) {
        if self.newer.len() >= LOOKUPS_MAX || self.bytes >= LOOKUPS_BYTES_MAX {
            self.older = std::mem::take(&mut self.newer);
            self.bytes = 0;
        }
        self.bytes += size(&key, cached.as_ref());
        self.newer.insert(key, cached);
    }
}

fn size(key: &Bytes, cached: Option<&KeyValue>) -> usize {
    key.len() + cached.map_or(0, |kv| kv.value.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Bytes {
        number.to_string().into()
    }

    #[test]
    fn hot_key_stays_cached_and_entry_count_is_bounded() {
        let mut lookups = LookupCache::default();
        let hot_key = KeyValue { key: "often".into(), version: 3, ..KeyValue::default() };
        lookups.insert(&hot_key.key, Some(&hot_key));
        for number in 0..LOOKUPS_MAX * 5 {
            lookups.insert(&key(number), None);
            assert_eq!(lookups.get(&hot_key.key), Some(Some(hot_key.clone())));
            assert!(lookups.newer.len() + lookups.older.len() <= 2 * LOOKUPS_MAX);
        }
        assert_eq!(lookups.get(&key(0)), None, "forgotten");
        assert_eq!(
            lookups.get(&key(LOOKUPS_MAX * 5 - 1)),
            Some(None),
            "the key's absence is cached"
        );
    }

    #[test]
    fn cache_is_bounded_by_value_size() {
        let mut lookups = LookupCache::default();
        let value = Bytes::from(vec![0; LOOKUPS_BYTES_MAX]);
        for number in 0..10 {
            let kv = KeyValue { key: key(number), value: value.clone(), ..KeyValue::default() };
            lookups.insert(&kv.key, Some(&kv));
        }
        assert_eq!(lookups.newer.len() + lookups.older.len(), 2);
    }

    #[test]
    fn write_replaces_or_invalidates_the_cached_version() {
        for (version, length, stays) in
            [(9, 10, true), (1, 10, false), (0, 0, false), (9, REWRITTEN_BYTES_MAX + 1, false)]
        {
            let mut lookups = LookupCache::default();
            lookups.insert(&key(0), Some(&KeyValue { value: "old".into(), ..KeyValue::default() }));
            let kv = KeyValue {
                key: key(0),
                version,
                value: vec![1; length].into(),
                ..KeyValue::default()
            };
            lookups.record_write(&kv);
            assert_eq!(
                lookups.get(&key(0)),
                stays.then_some(Some(kv)),
                "version {version}, {length} bytes"
            );
        }
    }

    #[test]
    fn forget_invalidates_key_in_either_generation() {
        let mut lookups = LookupCache::default();
        for number in 0..=LOOKUPS_MAX {
            lookups.insert(&key(number), None);
        }
        assert!(!lookups.older.is_empty() && !lookups.newer.is_empty());
        for number in [0, LOOKUPS_MAX] {
            lookups.invalidate(&key(number));
            assert_eq!(lookups.get(&key(number)), None);
        }
    }
}
