//! Reads keys at a revision from the stored data, overlaid with pending writes.

use std::collections::BTreeMap;

use bytes::{Bytes, BytesMut};
use kontiki_proto::mvccpb::KeyValue;
use rocksdb::{
    DBRawIteratorWithThreadMode, DBWithThreadMode, ErrorKind, MultiThreaded, ReadOptions, ReadTier,
};

use super::counting;
use super::database::{Database, KEYS, Size, StateError};
use super::keys::{self, Version};
use crate::mvcc::range::{KeyRange, RangeEnd};

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{
    LatestReader as Newest, ScanOptions as Wanted, ScanResult as Found, to_key_value as owned,
};

/// Versions that are not yet in the database, oldest first.
pub type Overlay = BTreeMap<Bytes, Vec<Pending>>;

/// A version that is not yet in the database.
#[derive(Debug)]
pub struct Pending {
    /// The written key and value; `version` 0 is a tombstone.
    pub kv: KeyValue,
    /// The sub-revision: the index of the change within its revision.
    pub place: usize,
}

/// Parameters of a range scan.
#[derive(Clone, Copy, Debug)]
pub struct ScanOptions {
    /// The revision to read at.
    pub revision: i64,
    /// Maximum number of keys to return; the remaining keys are only counted.
    pub limit: Option<usize>,
    /// Whether to return values as well as keys.
    pub values: bool,
}

/// The result of a range scan.
#[derive(Debug, Default)]
pub struct ScanResult {
    /// The returned keys, in key order.
    pub kvs: Vec<KeyValue>,
    /// Number of keys in the range, including those beyond the limit.
    pub count: usize,
}

impl ScanResult {
    /// Builds the result of a single-key lookup.
    #[must_use]
    pub fn from_lookup(found: Option<KeyValue>, limit: Option<usize>) -> Self {
        let count = usize::from(found.is_some());
        Self { kvs: found.into_iter().take(limit.unwrap_or(usize::MAX)).collect(), count }
    }
}

/// Minimum size of a shared allocation.
const ARENA_BYTES_MIN: usize = 512;
/// Maximum size of a shared allocation. Keeping one copy alive pins the whole allocation.
const ARENA_BYTES_MAX: usize = 32 * 1024;
/// Number of older versions to step over before a seek is cheaper.
const STEPS_BEFORE_SEEK: usize = 8;

/// The newest version of a key at a revision, unless it is removed.
pub fn latest(
    database: &Database,
    overlay: &Overlay,
    key: &Bytes,
    revision: i64,
) -> Result<Option<KeyValue>, StateError> {
    match pending(overlay, key, revision) {
        Some(found) => Ok(found),
        None => LatestReader::new(database).find(key, revision, |found| to_key_value(key, &found)),
    }
}

/// Returns a key's newest pending version at `revision`; `Some(None)` is a tombstone.
#[must_use]
pub fn pending(overlay: &Overlay, key: &Bytes, revision: i64) -> Option<Option<KeyValue>> {
    let kv = version_at(overlay.get(key)?, revision)?;
    Some((kv.version > 0).then(|| kv.clone()))
}

/// A copy of a version of a key.
#[must_use]
pub fn to_key_value(key: &Bytes, stored: &Version<'_>) -> KeyValue {
    let Version { create_revision, mod_revision, version, value, lease, .. } = *stored;
    KeyValue {
        key: key.clone(),
        create_revision,
        mod_revision,
        version,
        value: Bytes::copy_from_slice(value),
        lease,
    }
}

/// Looks up the newest versions of keys with one reused iterator, to amortize its setup cost. It
/// sees the database as of the first lookup.
pub struct LatestReader<'a> {
    database: &'a Database,
    /// An iterator restricted to the memtables and the block cache.
    cached_iterator: Option<DBRawIteratorWithThreadMode<'a, DBWithThreadMode<MultiThreaded>>>,
}

impl<'a> LatestReader<'a> {
    /// Creates a reader. Its iterator is opened on the first lookup.
    #[must_use]
    pub fn new(database: &'a Database) -> Self {
        Self { database, cached_iterator: None }
    }

    /// Finds the newest version of a key at a revision. Cached data is read inline; a disk read
    /// first moves other tasks off the thread.
    pub fn find<T>(
        &mut self,
        key: &Bytes,
        revision: i64,
        mut read: impl FnMut(Version<'_>) -> T,
    ) -> Result<Option<T>, StateError> {
        let cached_iterator = match self.cached_iterator.take() {
            Some(cached_iterator) => cached_iterator,
            None => prefix_iterator(self.database, ReadTier::BlockCache)?,
        };
        match newest_within(self.cached_iterator.insert(cached_iterator), key, revision, &mut read)
        {
            Err(StateError::Rocks(error)) if error.kind() == ErrorKind::Incomplete => {
                crate::blocking::run_in_place(|| {
                    newest_within(
                        &mut prefix_iterator(self.database, ReadTier::All)?,
                        key,
                        revision,
                        &mut read,
                    )
                })
            }
            found => found,
        }
    }
}

/// Creates a prefix iterator that only yields versions of the key that it seeks to.
fn prefix_iterator(
    database: &Database,
    tier: ReadTier,
) -> Result<DBRawIteratorWithThreadMode<'_, DBWithThreadMode<MultiThreaded>>, StateError> {
    let mut options = ReadOptions::default();
    options.set_prefix_same_as_start(true);
    options.set_read_tier(tier);
    Ok(database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options))
}

fn newest_within<T>(
    iterator: &mut DBRawIteratorWithThreadMode<'_, DBWithThreadMode<MultiThreaded>>,
    key: &Bytes,
    revision: i64,
    read: &mut impl FnMut(Version<'_>) -> T,
) -> Result<Option<T>, StateError> {
    let start = keys::version(key, revision);
    iterator.seek(&start);
    let Some((stored, record)) = iterator.item() else {
        iterator.status()?;
        return Ok(None);
    };
    if keys::is_tombstone(record) || keys::key_prefix(stored) != keys::key_prefix(&start) {
        return Ok(None);
    }
    let (_, mod_revision) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
    Version::decode(key, mod_revision, record)
        .map(read)
        .map(Some)
        .ok_or(StateError::Damaged("version"))
}

/// Returns the live keys of a range, including pending writes.
pub fn scan(
    database: &Database,
    overlay: &Overlay,
    range: &KeyRange,
    options: ScanOptions,
) -> Result<ScanResult, StateError> {
    if range.end == RangeEnd::Single {
        return Ok(ScanResult::from_lookup(
            latest(database, overlay, &range.start, options.revision)?,
            options.limit,
        ));
    }
    let pending: Vec<_> = pending_within(overlay, range, options.revision).collect();
    if pending.is_empty() {
        return scan_stored(database, range, options);
    }
    // Read extra keys, because each pending write may delete a key within the limit.
    let limit = options.limit.map(|limit| limit.saturating_add(pending.len()));
    let ScanResult { kvs, mut count } =
        scan_stored(database, range, ScanOptions { limit, ..options })?;
    let read_to = kvs.last().filter(|_| kvs.len() < count).map(|last| last.key.clone());
    let mut merged: BTreeMap<Bytes, KeyValue> =
        kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
    let mut newest = LatestReader::new(database);
    for kv in pending {
        let is_unread = read_to.as_ref().is_some_and(|last| *last < kv.key);
        let is_stored = if is_unread {
            newest.find(&kv.key, options.revision, |_| ())?.is_some()
        } else {
            merged.remove(&kv.key).is_some()
        };
        count = count + usize::from(kv.version > 0) - usize::from(is_stored);
        merged.extend((kv.version > 0).then(|| (kv.key.clone(), kv.clone())));
    }
    let kvs = merged.into_values().take(options.limit.unwrap_or(usize::MAX)).collect();
    Ok(ScanResult { kvs, count })
}

/// Returns the newest pending version at `revision` of each key in the range, including tombstones.
pub(super) fn pending_within<'a>(
    overlay: &'a Overlay,
    range: &KeyRange,
    revision: i64,
) -> impl Iterator<Item = &'a KeyValue> {
    let within =
        overlay.range::<Bytes, _>(&range.start..).take_while(|(key, _)| !range.is_before(key));
    within.filter_map(move |(_, versions)| version_at(versions, revision))
}

fn version_at(versions: &[Pending], revision: i64) -> Option<&KeyValue> {
    versions.iter().rev().map(|pending| &pending.kv).find(|kv| kv.mod_revision <= revision)
}

/// An arena for small copies. In a large range, one allocation per key and value would cost more
/// than reading them.
#[derive(Default)]
pub(super) struct CopyArena {
    buffer: BytesMut,
    /// Size of the last allocation. Sizes double, so that a small range allocates little.
    allocated: usize,
}

impl CopyArena {
    pub(super) fn copy(&mut self, bytes: &[u8]) -> Bytes {
        if self.buffer.capacity() < bytes.len() {
            self.allocated = (self.allocated * 2).clamp(ARENA_BYTES_MIN, ARENA_BYTES_MAX);
            self.buffer = BytesMut::with_capacity(bytes.len().max(self.allocated));
        }
        self.buffer.extend_from_slice(bytes);
        self.buffer.split().freeze()
    }
}

/// Calls `callback` for the first `limit` stored keys of a range, which may be a single key.
/// Returns the total number of keys in the range.
pub fn visit(
    database: &Database,
    range: &KeyRange,
    revision: i64,
    limit: usize,
    mut callback: impl FnMut(&Version<'_>),
) -> Result<usize, StateError> {
    if range.end == RangeEnd::Single {
        let found = LatestReader::new(database)
            .find(&range.start, revision, |found| (limit > 0).then(|| callback(&found)))?;
        return Ok(usize::from(found.is_some()));
    }
    scan_page(database, range, revision, limit, |key, revision, record| {
        callback(
            &Version::decode(&keys::unescaped(key), revision, record)
                .ok_or(StateError::Damaged("version"))?,
        );
        Ok(())
    })
}

fn scan_stored(
    database: &Database,
    range: &KeyRange,
    options: ScanOptions,
) -> Result<ScanResult, StateError> {
    let mut kvs = Vec::new();
    let mut copies = CopyArena::default();
    let count = scan_page(
        database,
        range,
        options.revision,
        options.limit.unwrap_or(usize::MAX),
        |key, revision, record| {
            let key = copies.copy(&keys::unescaped(key));
            let kv = keys::key_value(key, revision, record, |value| {
                if options.values { copies.copy(value) } else { Bytes::new() }
            });
            kvs.push(kv.ok_or(StateError::Damaged("version"))?);
            Ok(())
        },
    )?;
    Ok(ScanResult { kvs, count })
}

/// Like [`for_each_record`], but returns the total count, including keys beyond the limit.
fn scan_page(
    database: &Database,
    range: &KeyRange,
    read_revision: i64,
    limit: usize,
    callback: impl FnMut(&[u8], i64, &[u8]) -> Result<(), StateError>,
) -> Result<usize, StateError> {
    match for_each_record(database, range, read_revision, limit, callback)? {
        ScanEnd::All(count) => Ok(count),
        ScanEnd::Before(start) => Ok(limit
            + counting::count(
                database,
                &KeyRange { start, end: range.end.clone() },
                read_revision,
            )?),
    }
}

/// Where [`for_each_record`] stopped.
pub(super) enum ScanEnd {
    /// At the end of the range, after this many keys.
    All(usize),
    /// At the limit; holds the next key.
    Before(Bytes),
}

/// Calls `callback` with the escaped key, revision and record of up to `limit` keys of a range that
/// are live at `read_revision`.
pub(super) fn for_each_record(
    database: &Database,
    range: &KeyRange,
    read_revision: i64,
    limit: usize,
    mut callback: impl FnMut(&[u8], i64, &[u8]) -> Result<(), StateError>,
) -> Result<ScanEnd, StateError> {
    let mut options = ReadOptions::default();
    // Prefix Bloom filters only apply to single-key lookups.
    options.set_total_order_seek(true);
    if let RangeEnd::Before(end) = &range.end {
        if end <= &range.start {
            return Ok(ScanEnd::All(0));
        }
        options.set_iterate_upper_bound(keys::escaped_unterminated(end));
    }
    let mut iterator = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    iterator.seek(keys::escaped_unterminated(&range.start));
    // The last key resolved. Its remaining versions are older and are skipped; `steps` counts them.
    let mut last_key: Vec<u8> = Vec::new();
    let mut steps = 0;
    let mut count = 0;
    while let Some((stored, record)) = iterator.item() {
        let (key, revision) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
        if key == last_key.as_slice() {
            steps += 1;
            if steps < STEPS_BEFORE_SEEK {
                iterator.next();
            } else {
                let mut past_key = last_key.clone();
                past_key.extend_from_slice(&[0xff; 9]);
                iterator.seek(past_key);
            }
            continue;
        }
        if revision > read_revision {
            let mut older = key.to_vec();
            older.extend_from_slice(&(!read_revision.cast_unsigned()).to_be_bytes());
            iterator.seek(older);
            continue;
        }
        last_key.clear();
        last_key.extend_from_slice(key);
        steps = 0;
        if !keys::is_tombstone(record) {
            if count == limit {
                return Ok(ScanEnd::Before(Bytes::copy_from_slice(&keys::unescaped(key))));
            }
            count += 1;
            callback(key, revision, record)?;
        }
        iterator.next();
    }
    iterator.status()?;
    Ok(ScanEnd::All(count))
}

fn full_range() -> KeyRange {
    KeyRange { start: Bytes::from_static(b"\0"), end: RangeEnd::Unbounded }
}

/// Computes the keyspace size by scanning every version.
pub fn measure(database: &Database) -> Result<Size, StateError> {
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    let mut versions = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    versions.seek_to_first();
    let mut size = Size::default();
    let mut last = Vec::new();
    while let Some((stored, record)) = versions.item() {
        let (key, _) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
        size.bytes += keys::stored_bytes(&keys::unescaped(key), record);
        // The newest version of a key comes first.
        if key != last.as_slice() {
            last.clear();
            last.extend_from_slice(key);
            size.keys += i64::from(!keys::is_tombstone(record));
        }
        versions.next();
    }
    versions.status()?;
    Ok(size)
}

/// CRC32 of all live keys and values at a revision.
pub fn digest(database: &Database, revision: i64) -> Result<u32, StateError> {
    let mut hasher = crc32fast::Hasher::new();
    for_each_record(database, &full_range(), revision, usize::MAX, |key, mod_revision, record| {
        let key = Bytes::copy_from_slice(&keys::unescaped(key));
        let kv = keys::key_value(key, mod_revision, record, Bytes::copy_from_slice)
            .ok_or(StateError::Damaged("version"))?;
        hasher.update(&prost::Message::encode_to_vec(&kv));
        Ok(())
    })?;
    Ok(hasher.finalize())
}
