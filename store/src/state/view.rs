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
pub struct Wanted {
    /// The revision to read at.
    pub revision: i64,
    /// Maximum number of keys to return; the remaining keys are only counted.
    pub limit: Option<usize>,
    /// Whether to return values as well as keys.
    pub values: bool,
}

/// The result of a range scan.
#[derive(Debug, Default)]
pub struct Found {
    /// The returned keys, in key order.
    pub kvs: Vec<KeyValue>,
    /// Number of keys in the range, including those beyond the limit.
    pub count: usize,
}

impl Found {
    /// Builds the result of a single-key lookup.
    #[must_use]
    pub fn of_one(found: Option<KeyValue>, limit: Option<usize>) -> Self {
        let count = usize::from(found.is_some());
        Self { kvs: found.into_iter().take(limit.unwrap_or(usize::MAX)).collect(), count }
    }
}

/// Minimum and maximum size of a shared allocation. Keeping one copy alive pins the whole
/// allocation.
const COPIES_BYTES: (usize, usize) = (512, 32 * 1024);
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
        None => Newest::new(database).find(key, revision, |found| owned(key, &found)),
    }
}

/// Returns a key's newest pending version at `revision`; `Some(None)` is a tombstone.
#[must_use]
pub fn pending(overlay: &Overlay, key: &Bytes, revision: i64) -> Option<Option<KeyValue>> {
    let kv = at(overlay.get(key)?, revision)?;
    Some((kv.version > 0).then(|| kv.clone()))
}

/// A copy of a version of a key.
#[must_use]
pub fn owned(key: &Bytes, found: &Version<'_>) -> KeyValue {
    let Version { create_revision, mod_revision, version, value, lease, .. } = *found;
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
pub struct Newest<'a> {
    database: &'a Database,
    /// An iterator restricted to the memtables and the block cache.
    near: Option<DBRawIteratorWithThreadMode<'a, DBWithThreadMode<MultiThreaded>>>,
}

impl<'a> Newest<'a> {
    /// Creates a reader. Its iterator is opened on the first lookup.
    #[must_use]
    pub fn new(database: &'a Database) -> Self {
        Self { database, near: None }
    }

    /// Finds the newest version of a key at a revision. Cached data is read inline; a disk read
    /// first moves other tasks off the thread.
    pub fn find<T>(
        &mut self,
        key: &Bytes,
        revision: i64,
        mut read: impl FnMut(Version<'_>) -> T,
    ) -> Result<Option<T>, StateError> {
        let near = match self.near.take() {
            Some(near) => near,
            None => versions_of_one(self.database, ReadTier::BlockCache)?,
        };
        match newest_within(self.near.insert(near), key, revision, &mut read) {
            Err(StateError::Rocks(error)) if error.kind() == ErrorKind::Incomplete => {
                crate::blocking::here(|| {
                    newest_within(
                        &mut versions_of_one(self.database, ReadTier::All)?,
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
fn versions_of_one(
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
    if keys::is_removal(record) || keys::of_version(stored) != keys::of_version(&start) {
        return Ok(None);
    }
    let (_, found) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
    Version::of(key, found, record).map(read).map(Some).ok_or(StateError::Damaged("version"))
}

/// Returns the live keys of a range, including pending writes.
pub fn scan(
    database: &Database,
    overlay: &Overlay,
    range: &KeyRange,
    wanted: Wanted,
) -> Result<Found, StateError> {
    if range.end == RangeEnd::Single {
        return Ok(Found::of_one(
            latest(database, overlay, &range.start, wanted.revision)?,
            wanted.limit,
        ));
    }
    let pending: Vec<_> = pending_within(overlay, range, wanted.revision).collect();
    if pending.is_empty() {
        return stored(database, range, wanted);
    }
    // Read extra keys, because each pending write may delete a key within the limit.
    let limit = wanted.limit.map(|limit| limit.saturating_add(pending.len()));
    let Found { kvs, mut count } = stored(database, range, Wanted { limit, ..wanted })?;
    let read_to = kvs.last().filter(|_| kvs.len() < count).map(|last| last.key.clone());
    let mut merged: BTreeMap<Bytes, KeyValue> =
        kvs.into_iter().map(|kv| (kv.key.clone(), kv)).collect();
    let mut newest = Newest::new(database);
    for kv in pending {
        let is_unread = read_to.as_ref().is_some_and(|last| *last < kv.key);
        let is_stored = if is_unread {
            newest.find(&kv.key, wanted.revision, |_| ())?.is_some()
        } else {
            merged.remove(&kv.key).is_some()
        };
        count = count + usize::from(kv.version > 0) - usize::from(is_stored);
        merged.extend((kv.version > 0).then(|| (kv.key.clone(), kv.clone())));
    }
    let kvs = merged.into_values().take(wanted.limit.unwrap_or(usize::MAX)).collect();
    Ok(Found { kvs, count })
}

/// Returns the newest pending version at `revision` of each key in the range, including tombstones.
pub(super) fn pending_within<'a>(
    overlay: &'a Overlay,
    range: &KeyRange,
    revision: i64,
) -> impl Iterator<Item = &'a KeyValue> {
    let within =
        overlay.range::<Bytes, _>(&range.start..).take_while(|(key, _)| !range.is_before(key));
    within.filter_map(move |(_, versions)| at(versions, revision))
}

fn at(versions: &[Pending], revision: i64) -> Option<&KeyValue> {
    versions.iter().rev().map(|pending| &pending.kv).find(|kv| kv.mod_revision <= revision)
}

/// An arena for small copies. In a large range, one allocation per key and value would cost more
/// than reading them.
#[derive(Default)]
pub(super) struct CopyArena {
    room: BytesMut,
    /// Size of the last allocation. Sizes double, so that a small range allocates little.
    allocated: usize,
}

impl CopyArena {
    pub(super) fn of(&mut self, bytes: &[u8]) -> Bytes {
        if self.room.capacity() < bytes.len() {
            self.allocated = (self.allocated * 2).clamp(COPIES_BYTES.0, COPIES_BYTES.1);
            self.room = BytesMut::with_capacity(bytes.len().max(self.allocated));
        }
        self.room.extend_from_slice(bytes);
        self.room.split().freeze()
    }
}

/// Calls `call` for the first `limit` stored keys of a range, which may be a single key. Returns
/// the total number of keys in the range.
pub fn visit(
    database: &Database,
    range: &KeyRange,
    revision: i64,
    limit: usize,
    mut call: impl FnMut(&Version<'_>),
) -> Result<usize, StateError> {
    if range.end == RangeEnd::Single {
        let found = Newest::new(database)
            .find(&range.start, revision, |found| (limit > 0).then(|| call(&found)))?;
        return Ok(usize::from(found.is_some()));
    }
    page(database, range, revision, limit, |key, revision, record| {
        call(
            &Version::of(&keys::unescaped(key), revision, record)
                .ok_or(StateError::Damaged("version"))?,
        );
        Ok(())
    })
}

fn stored(database: &Database, range: &KeyRange, wanted: Wanted) -> Result<Found, StateError> {
    let mut kvs = Vec::new();
    let mut copies = CopyArena::default();
    let count = page(
        database,
        range,
        wanted.revision,
        wanted.limit.unwrap_or(usize::MAX),
        |key, revision, record| {
            let key = copies.of(&keys::unescaped(key));
            let kv = keys::key_value(key, revision, record, |value| {
                if wanted.values { copies.of(value) } else { Bytes::new() }
            });
            kvs.push(kv.ok_or(StateError::Damaged("version"))?);
            Ok(())
        },
    )?;
    Ok(Found { kvs, count })
}

/// Like [`each`], but returns the total count, including keys beyond the limit.
fn page(
    database: &Database,
    range: &KeyRange,
    at: i64,
    limit: usize,
    call: impl FnMut(&[u8], i64, &[u8]) -> Result<(), StateError>,
) -> Result<usize, StateError> {
    match each(database, range, at, limit, call)? {
        Walked::All(count) => Ok(count),
        Walked::Before(start) => {
            Ok(limit + counting::count(database, &KeyRange { start, end: range.end.clone() }, at)?)
        }
    }
}

/// Where [`each`] stopped.
pub(super) enum Walked {
    /// At the end of the range, after this many keys.
    All(usize),
    /// At the limit; holds the next key.
    Before(Bytes),
}

/// Calls `call` with the escaped key, revision and record of up to `limit` keys of a range that are
/// live at revision `at`.
pub(super) fn each(
    database: &Database,
    range: &KeyRange,
    at: i64,
    limit: usize,
    mut call: impl FnMut(&[u8], i64, &[u8]) -> Result<(), StateError>,
) -> Result<Walked, StateError> {
    let mut options = ReadOptions::default();
    // Prefix Bloom filters only apply to single-key lookups.
    options.set_total_order_seek(true);
    if let RangeEnd::Before(end) = &range.end {
        if end <= &range.start {
            return Ok(Walked::All(0));
        }
        options.set_iterate_upper_bound(keys::escaped_open(end));
    }
    let mut iterator = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    iterator.seek(keys::escaped_open(&range.start));
    // The last key resolved. Its remaining versions are older and are skipped; `steps` counts them.
    let mut decided: Vec<u8> = Vec::new();
    let mut steps = 0;
    let mut count = 0;
    while let Some((stored, record)) = iterator.item() {
        let (key, revision) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
        if key == decided.as_slice() {
            steps += 1;
            if steps < STEPS_BEFORE_SEEK {
                iterator.next();
            } else {
                let mut behind = decided.clone();
                behind.extend_from_slice(&[0xff; 9]);
                iterator.seek(behind);
            }
            continue;
        }
        if revision > at {
            let mut older = key.to_vec();
            older.extend_from_slice(&(!at.cast_unsigned()).to_be_bytes());
            iterator.seek(older);
            continue;
        }
        decided.clear();
        decided.extend_from_slice(key);
        steps = 0;
        if !keys::is_removal(record) {
            if count == limit {
                return Ok(Walked::Before(Bytes::copy_from_slice(&keys::unescaped(key))));
            }
            count += 1;
            call(key, revision, record)?;
        }
        iterator.next();
    }
    iterator.status()?;
    Ok(Walked::All(count))
}

fn everything() -> KeyRange {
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
        size.bytes += keys::weight(&keys::unescaped(key), record);
        // The newest version of a key comes first.
        if key != last.as_slice() {
            last.clear();
            last.extend_from_slice(key);
            size.keys += i64::from(!keys::is_removal(record));
        }
        versions.next();
    }
    versions.status()?;
    Ok(size)
}

/// CRC32 of all live keys and values at a revision.
pub fn digest(database: &Database, revision: i64) -> Result<u32, StateError> {
    let mut hasher = crc32fast::Hasher::new();
    each(database, &everything(), revision, usize::MAX, |key, found, record| {
        let key = Bytes::copy_from_slice(&keys::unescaped(key));
        let kv = keys::key_value(key, found, record, Bytes::copy_from_slice)
            .ok_or(StateError::Damaged("version"))?;
        hasher.update(&prost::Message::encode_to_vec(&kv));
        Ok(())
    })?;
    Ok(hasher.finalize())
}
