//! Event history for watches: recent events from memory, older ones from the database.

use std::collections::{HashMap, VecDeque};
use std::sync::Arc;

use bytes::Bytes;
use kontiki_proto::mvccpb::{Event, KeyValue, event::EventType};
use rocksdb::ReadOptions;

use super::apply::Change;
use super::database::{Database, KEYS, REVISIONS, StateError};
use super::keys;
use crate::limits::{RECENT_EVENTS_BYTES_MAX, WATCH_BATCH_BYTES_MAX, WATCH_BATCH_EVENTS_MAX};
use crate::mvcc::range::{KeyRange, RangeEnd};
use crate::watch::Batch;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::RecentChanges as Recent;

/// Maximum number of changes that [`RecentChanges::is_unchanged`] scans, because it blocks writers.
const SCANNED_CHANGES_MAX: usize = 1000;

/// A contiguous sequence of the most recent changes, limited in total size.
#[derive(Debug, Default)]
pub struct RecentChanges {
    changes: VecDeque<CachedChange>,
    bytes: usize,
    /// Maps a key's hash to the revision and event index of its latest change. Storing the keys
    /// themselves would pin the buffers that they are slices of.
    newest: HashMap<u64, (i64, usize), ahash::RandomState>,
}

#[derive(Debug)]
struct CachedChange {
    change: Arc<Change>,
    /// Memory used, excluding values shared with earlier changes.
    bytes: usize,
}

impl RecentChanges {
    /// Adds changes in order.
    pub fn extend(&mut self, changes: impl IntoIterator<Item = Arc<Change>>) {
        for change in changes {
            if !change.is_whole {
                self.clear();
                continue;
            }
            // Changes are indexed by their offset from the first revision, so there must be no gap.
            if self.changes.back().is_some_and(|last| last.change.revision + 1 != change.revision) {
                self.clear();
            }
            let mut bytes = 64;
            for (event_index, event) in change.events.iter().enumerate() {
                let replaced = event.kv.as_ref().and_then(|kv| {
                    let hash = self.newest.hasher().hash_one(&kv.key);
                    self.newest.insert(hash, (change.revision, event_index))
                });
                // Count the previous value only once if an earlier change shares it.
                bytes += size(event)
                    - if replaced.is_some() { kv_bytes(event.prev_kv.as_ref()) } else { 0 };
            }
            self.bytes += bytes;
            self.changes.push_back(CachedChange { change, bytes });
        }
        while self.bytes > RECENT_EVENTS_BYTES_MAX
            && let Some(oldest) = self.changes.pop_front()
        {
            self.bytes -= oldest.bytes;
            for kv in keys_of(&oldest.change) {
                let hash = self.newest.hasher().hash_one(&kv.key);
                if self
                    .newest
                    .get(&hash)
                    .is_some_and(|(revision, _)| *revision == oldest.change.revision)
                {
                    self.newest.remove(&hash);
                }
            }
        }
    }

    /// Returns a key's latest version if it is in recent history and not newer than `at`;
    /// `Some(None)` means deleted. Most reads and writes are of recently written keys, so this
    /// usually saves a database lookup.
    #[must_use]
    pub fn newest(&self, key: &Bytes, at: i64) -> Option<Option<KeyValue>> {
        let (revision, event_index) = *self
            .newest
            .get(&self.newest.hasher().hash_one(key))
            .filter(|(revision, _)| *revision <= at)?;
        let cached = self
            .changes
            .get(usize::try_from(revision - self.changes.front()?.change.revision).ok()?)?;
        let kv = cached.change.events.get(event_index)?.kv.as_ref().filter(|kv| kv.key == key)?;
        Some((kv.version > 0).then(|| kv.clone()))
    }

    /// Whether no key in `range` changed in the revisions `(after, to]`. Returns false if those
    /// revisions have been evicted or are too many to scan.
    #[must_use]
    pub fn is_unchanged(&self, range: &KeyRange, after: i64, to: i64) -> bool {
        let Some(first) = self
            .changes
            .front()
            .map(|cached| cached.change.revision)
            .filter(|first| *first <= after + 1)
        else {
            return after >= to;
        };
        let [skip, take] =
            [after + 1 - first, to - after].map(|count| usize::try_from(count).unwrap_or(0));
        let changes = self.changes.iter().skip(skip).take(take);
        take <= SCANNED_CHANGES_MAX
            && changes.flat_map(|cached| keys_of(&cached.change)).all(|kv| !range.contains(&kv.key))
    }

    /// Discards all changes, e.g. when the state is replaced.
    pub fn clear(&mut self) {
        *self = Self::default();
    }

    /// Returns the events of a key range in revisions `from..=to`, if `from` is still in memory.
    #[must_use]
    pub fn events(&self, range: &KeyRange, from: i64, to: i64) -> Option<Batch> {
        let first = self.changes.front()?.change.revision;
        let skip = usize::try_from(from.checked_sub(first)?).ok()?;
        let mut batch = Batch { events: vec![], next: to + 1 };
        let mut bytes = 0;
        for CachedChange { change, .. } in self.changes.iter().skip(skip) {
            if change.revision > to || is_full(&batch, bytes) {
                batch.next = change.revision;
                break;
            }
            let is_in_range =
                |event: &&Event| event.kv.as_ref().is_some_and(|kv| range.contains(&kv.key));
            for event in change.events.iter().filter(is_in_range) {
                bytes += size(event);
                batch.events.push(event.clone());
            }
        }
        Some(batch)
    }
}

/// The key versions written by a change.
pub(super) fn keys_of(change: &Change) -> impl Iterator<Item = &KeyValue> {
    change.events.iter().filter_map(|event| event.kv.as_ref())
}

/// Estimated memory use of an event, in bytes.
fn size(event: &Event) -> usize {
    kv_bytes(event.kv.as_ref()) + kv_bytes(event.prev_kv.as_ref()) + 64
}

fn kv_bytes(kv: Option<&KeyValue>) -> usize {
    kv.map_or(0, |kv| kv.key.len() + kv.value.len() + 64)
}

/// Whether a batch of `bytes` bytes is too large to add another revision.
fn is_full(batch: &Batch, bytes: usize) -> bool {
    batch.events.len() >= WATCH_BATCH_EVENTS_MAX || bytes >= WATCH_BATCH_BYTES_MAX
}

/// Reads events from the database: rows of `revisions`, then the versions that they refer to.
pub fn read(
    database: &Database,
    range: &KeyRange,
    from: i64,
    to: i64,
) -> Result<Batch, StateError> {
    if range.end == RangeEnd::Single {
        return read_single_key(database, &range.start, from, to);
    }
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(keys::revision(to + 1, 0));
    let mut rows = database.db.raw_iterator_cf_opt(&database.family(REVISIONS)?, options);
    rows.seek(keys::revision(from, 0));
    let mut batch = Batch { events: vec![], next: to + 1 };
    let mut bytes = 0;
    while let Some((stored, key)) = rows.item() {
        let revision = keys::to_revision(stored).ok_or(StateError::Damaged("revision"))?;
        // Batches hold whole revisions, so check the size only at a revision's first event.
        if is_full(&batch, bytes) && stored.ends_with(&[0; 4]) {
            batch.next = revision;
            break;
        }
        if range.contains(key)
            && let Some(event) = event(database, key, revision)?
        {
            bytes += size(&event);
            batch.events.push(event);
        }
        rows.next();
    }
    rows.status()?;
    Ok(batch)
}

/// Reads the events of one key from its own versions, without scanning other keys' history.
fn read_single_key(
    database: &Database,
    key: &[u8],
    from: i64,
    to: i64,
) -> Result<Batch, StateError> {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.set_iterate_lower_bound(keys::escaped(key));
    let mut versions = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    // Versions are stored newest first, so iterate backwards to get revision order.
    versions.seek_for_prev(keys::version(key, from));
    let mut batch = Batch { events: vec![], next: to + 1 };
    let mut bytes = 0;
    while let Some(stored) = versions.key() {
        let (_, revision) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
        if revision > to || is_full(&batch, bytes) {
            batch.next = batch.next.min(revision);
            break;
        }
        if let Some(event) = event(database, key, revision)? {
            bytes += size(&event);
            batch.events.push(event);
        }
        versions.prev();
    }
    versions.status()?;
    Ok(batch)
}

/// Returns the event of one version, or `None` if a concurrent compaction deleted it.
fn event(database: &Database, key: &[u8], revision: i64) -> Result<Option<Event>, StateError> {
    let mut options = ReadOptions::default();
    options.set_prefix_same_as_start(true);
    let mut versions = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    versions.seek(keys::version(key, revision));
    let prefix = keys::escaped(key);
    let read = |item: Option<(&[u8], &[u8])>| -> Result<Option<KeyValue>, StateError> {
        let Some((stored, record)) = item else {
            return Ok(None);
        };
        let (escaped, stored_revision) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
        if escaped != prefix {
            return Ok(None);
        }
        let key = Bytes::copy_from_slice(key);
        keys::key_value(key, stored_revision, record, Bytes::copy_from_slice)
            .map(Some)
            .ok_or(StateError::Damaged("version"))
    };
    let Some(kv) = read(versions.item())?.filter(|kv| kv.mod_revision == revision) else {
        versions.status()?;
        return Ok(None);
    };
    versions.next();
    let prev_kv = read(versions.item())?.filter(|previous| previous.version > 0);
    versions.status()?;
    let kind = if kv.version == 0 { EventType::Delete } else { EventType::Put };
    Ok(Some(Event { r#type: kind as i32, kv: Some(kv), prev_kv }))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn change(revision: i64, key: &'static str, version: i64, bytes: usize) -> Change {
        let kv = KeyValue {
            key: key.into(),
            mod_revision: revision,
            version,
            value: vec![0; bytes].into(),
            ..Default::default()
        };
        Change {
            revision,
            events: vec![Event { kv: Some(kv), ..Default::default() }],
            is_whole: true,
        }
    }

    #[test]
    fn latest_version_is_cached_until_its_change_is_evicted() {
        let mut recent = RecentChanges::default();
        recent.extend(
            [
                change(2, "a", 1, 0),
                change(3, "b", 1, 0),
                change(4, "a", 2, 0),
                change(5, "b", 0, 0),
            ]
            .map(Arc::new),
        );
        let version = |recent: &RecentChanges, key: &'static str| {
            recent.newest(&key.into(), 5).map(|kv| kv.map(|kv| kv.version))
        };
        assert_eq!(version(&recent, "a"), Some(Some(2)));
        assert_eq!(version(&recent, "b"), Some(None), "the key was deleted");
        assert_eq!(version(&recent, "c"), None, "an unknown key needs a database lookup");
        assert_eq!(
            recent.newest(&"a".into(), 3),
            None,
            "the cached version is newer than the requested revision"
        );
        recent.extend([change(6, "c", 1, RECENT_EVENTS_BYTES_MAX - 400)].map(Arc::new));
        assert_eq!(version(&recent, "a"), None, "forgotten");
        assert_eq!(recent.newest(&"c".into(), 6).map(|kv| kv.map(|kv| kv.version)), Some(Some(1)));
    }

    #[test]
    fn every_key_of_a_multi_key_change_is_indexed() {
        let events = ["a", "b", "c"]
            .into_iter()
            .zip(1..)
            .flat_map(|(key, version)| change(2, key, version, 0).events)
            .collect();
        let mut recent = RecentChanges::default();
        recent.extend([Arc::new(Change { revision: 2, events, is_whole: true })]);
        assert_eq!(
            ["a", "b", "c"].map(|key| recent.newest(&key.into(), 2).flatten().map(|kv| kv.version)),
            [1, 2, 3].map(Some)
        );
    }

    #[test]
    fn revision_gap_discards_earlier_changes() {
        let mut recent = RecentChanges::default();
        recent.extend([change(2, "a", 1, 0), change(1000, "a", 2, 0)].map(Arc::new));
        let all = KeyRange::new(&"a".into(), &"b".into());
        assert_eq!(recent.events(&all, 1000, 1000).unwrap().events.len(), 1);
        assert!(
            recent.events(&all, 2, 1000).is_none(),
            "revisions before the gap must be read from the database"
        );
    }

    #[test]
    fn range_is_unchanged_by_writes_to_other_keys() {
        let mut recent = RecentChanges::default();
        let range = KeyRange::new(&"b".into(), &"c".into());
        assert!(recent.is_unchanged(&range, 7, 7), "the revision interval is empty");
        assert!(!recent.is_unchanged(&range, 7, 8), "the revision is not in the history");
        recent.extend(
            [
                change(2, "a", 1, 0),
                change(3, "b", 1, 0),
                change(4, "c", 2, 0),
                change(5, "b", 0, 0),
            ]
            .map(Arc::new),
        );
        let unchanged = |after, to| recent.is_unchanged(&range, after, to);
        assert!(unchanged(1, 2) && unchanged(3, 4) && unchanged(5, 5));
        assert!(
            !unchanged(1, 3) && !unchanged(2, 3) && !unchanged(4, 5),
            "a key in the range has changed"
        );
        assert!(!unchanged(0, 2), "revision 1 is not in recent history");
    }

    #[test]
    fn shared_previous_value_is_counted_once() {
        const VERSIONS: usize = 16;
        let mut recent = RecentChanges::default();
        let mut before = None;
        for version in 1..=VERSIONS as i64 {
            let mut change =
                change(version, "a", version, RECENT_EVENTS_BYTES_MAX / VERSIONS - 1024);
            change.events[0].prev_kv = before.replace(change.events[0].kv.clone().unwrap());
            recent.extend([change].map(Arc::new));
        }
        assert_eq!(recent.changes.len(), VERSIONS);
        recent.extend(
            [change(VERSIONS as i64 + 1, "b", 1, RECENT_EVENTS_BYTES_MAX - 1024)].map(Arc::new),
        );
        assert_eq!(
            (recent.changes.len(), recent.newest.len()),
            (1, 1),
            "the large change evicted all earlier changes"
        );
        assert!(recent.bytes < RECENT_EVENTS_BYTES_MAX);
    }
}
