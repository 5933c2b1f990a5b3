//! A cache of the latest versions of keys that were recently looked up in the database.
//!
//! A transaction compares a key and then writes it, and many transactions compare the same key:
//! creating any namespaced object checks that its namespace still exists. Without the cache the
//! database would search all of its tables each time.

use std::collections::HashMap;

use bytes::Bytes;
use kontiki_proto::mvccpb::KeyValue;

use crate::limits::{LOOKUPS_BYTES_MAX, LOOKUPS_MAX};

/// The bounds of the writes that [`Lookups::written`] keeps.
const REWRITTEN_VERSION_MIN: i64 = 3;
const REWRITTEN_BYTES_MAX: usize = 1024;

type Found = HashMap<Bytes, Option<KeyValue>, ahash::RandomState>;

/// Caches the latest version of keys, or their absence, in two generations. When the newer
/// generation is full, it replaces the older generation. A hit promotes an entry to the newer
/// generation.
#[derive(Clone, Debug, Default)]
pub struct Lookups {
    newer: Found,
    older: Found,
    /// Bytes in the newer generation.
    bytes: usize,
}

impl Lookups {
    /// Returns the cached lookup; `Some(None)` means that the key does not exist.
    pub fn get(&mut self, key: &Bytes) -> Option<Option<KeyValue>> {
        if let Some(found) = self.newer.get(key) {
            return Some(found.clone());
        }
        let (key, found) = self.older.remove_entry(key)?;
        self.keep(key, found.clone());
        Some(found)
    }

    /// Caches the result of a database lookup.
    pub fn insert(&mut self, key: &Bytes, found: Option<&KeyValue>) {
        // Copy the key, because it is a slice of its request and would keep the whole request in
        // memory.
        let key = Bytes::copy_from_slice(key);
        let found = found.map(|kv| KeyValue { key: key.clone(), ..kv.clone() });
        self.keep(key, found);
    }

    /// Invalidates a key that is about to change.
    pub fn forget(&mut self, key: &Bytes) {
        self.remove(key);
    }

    /// Records a write. A cached key stays cached if it is small and rewritten repeatedly, like a
    /// node's Lease. Such a key has versions in every table, which makes it the most expensive to
    /// look up.
    pub(super) fn written(&mut self, kv: &KeyValue) {
        if let Some(key) = self.remove(&kv.key)
            && kv.version >= REWRITTEN_VERSION_MIN
            && kv.value.len() <= REWRITTEN_BYTES_MAX
        {
            self.keep(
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
            .inspect(|(key, found)| self.bytes -= size(key, found.as_ref()));
        newer.or_else(|| self.older.remove_entry(key)).map(|(key, _)| key)
    }

    fn keep(&mut self, key: Bytes, found: Option<KeyValue>) {
        if self.newer.len() >= LOOKUPS_MAX || self.bytes >= LOOKUPS_BYTES_MAX {
            self.older = std::mem::take(&mut self.newer);
            self.bytes = 0;
        }
        self.bytes += size(&key, found.as_ref());
        self.newer.insert(key, found);
    }
}

fn size(key: &Bytes, found: Option<&KeyValue>) -> usize {
    key.len() + found.map_or(0, |kv| kv.value.len())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn key(number: usize) -> Bytes {
        number.to_string().into()
    }

    #[test]
    fn hot_key_stays_cached_and_entry_count_is_bounded() {
        let mut lookups = Lookups::default();
        let often = KeyValue { key: "often".into(), version: 3, ..KeyValue::default() };
        lookups.insert(&often.key, Some(&often));
        for number in 0..LOOKUPS_MAX * 5 {
            lookups.insert(&key(number), None);
            assert_eq!(lookups.get(&often.key), Some(Some(often.clone())));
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
        let mut lookups = Lookups::default();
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
            let mut lookups = Lookups::default();
            lookups.insert(&key(0), Some(&KeyValue { value: "old".into(), ..KeyValue::default() }));
            let kv = KeyValue {
                key: key(0),
                version,
                value: vec![1; length].into(),
                ..KeyValue::default()
            };
            lookups.written(&kv);
            assert_eq!(
                lookups.get(&key(0)),
                stays.then_some(Some(kv)),
                "version {version}, {length} bytes"
            );
        }
    }

    #[test]
    fn forget_invalidates_key_in_either_generation() {
        let mut lookups = Lookups::default();
        for number in 0..=LOOKUPS_MAX {
            lookups.insert(&key(number), None);
        }
        assert!(!lookups.older.is_empty() && !lookups.newer.is_empty());
        for number in [0, LOOKUPS_MAX] {
            lookups.forget(&key(number));
            assert_eq!(lookups.get(&key(number)), None);
        }
    }
}
