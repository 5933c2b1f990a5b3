//! The hash that etcd's tools use to compare members with each other or with a snapshot:
//! `etcdctl endpoint hashkv` and `etcdutl hashkv`.
//!
//! The hash is the checksum of all changes up to a revision, concatenated in revision order as in
//! etcd's database file. This store orders changes by key, so it checksums each change separately,
//! sorts the checksums by revision, and combines them.

use std::collections::VecDeque;
use std::fs::File;
use std::sync::atomic::Ordering;

use bytes::Bytes;
use parking_lot::Mutex;
use rocksdb::ReadOptions;

use super::checksum::Crc32c;
use super::order::{self, Change};
use super::sort::{Sorted, Sorter};
use super::{BackupError, schema, version};
use crate::error::Error;
use crate::limits::HASHED_BYTES_MAX;
use crate::state::database::{Database, FINISHED_COMPACTION, KEYS, StateError};
use crate::state::store::State;
use crate::state::{keys, operations};

/// Maximum number of attempts if a compaction occurs during hashing.
const ATTEMPTS_MAX: u32 = 10;
/// Number of cached hashes, as in etcd.
const CACHED_MAX: usize = 10;

/// A hash of the key history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct KvHash {
    /// The CRC-32C checksum.
    pub hash: u32,
    /// The last revision included.
    pub revision: i64,
    /// The compact revision; zero if there is none.
    pub compacted: i64,
}

/// Caches hashes that were recently returned or were computed just before a compaction, so that
/// compacting does not change the hash at the compact revision.
#[derive(Default)]
pub struct HashCache(Mutex<VecDeque<KvHash>>);

impl HashCache {
    /// Hashes the history up to `revision`; zero means the latest. Blocks.
    pub fn get_or_compute(&self, state: &State, revision: i64) -> Result<KvHash, Error> {
        let cached = self.0.lock().iter().find(|cached| cached.revision == revision).copied();
        if let Some(cached) = cached.filter(|_| revision == state.compacted()) {
            return Ok(cached);
        }
        let kv_hash = compute(state, revision)?;
        if kv_hash.revision > kv_hash.compacted {
            self.insert(kv_hash);
        }
        Ok(kv_hash)
    }

    /// Caches the hash at revision `compacted` before the compacted history is removed, so that all
    /// members report the same hash regardless of earlier requests. History must not be removed
    /// concurrently. Blocks.
    pub fn cache_before_compaction(&self, state: &State, database: &Database, compacted: i64) {
        let kv_hash = || {
            let finished_compaction = database.read_i64(FINISHED_COMPACTION)?;
            let is_hashable =
                !database.torn.load(Ordering::Relaxed) && database.bytes() <= HASHED_BYTES_MAX;
            let hash = (is_hashable && finished_compaction < compacted)
                .then(|| hash(state, database, compacted, finished_compaction))
                .transpose()?;
            Ok::<_, BackupError>(hash.map(|hash| KvHash {
                hash,
                revision: compacted,
                compacted: finished_compaction,
            }))
        };
        match kv_hash() {
            Ok(kv_hash) => kv_hash.into_iter().for_each(|kv_hash| self.insert(kv_hash)),
            Err(error) => tracing::warn!(%error, "cannot hash the history being compacted"),
        }
    }

    fn insert(&self, kv_hash: KvHash) {
        let mut cached = self.0.lock();
        cached.retain(|cached| cached.revision != kv_hash.revision);
        cached.push_back(kv_hash);
        if cached.len() > CACHED_MAX {
            cached.pop_front();
        }
    }
}

fn compute(state: &State, revision: i64) -> Result<KvHash, Error> {
    for _ in 0..ATTEMPTS_MAX {
        // Read the revisions before getting the database handle, so that the database is not older
        // than these revisions.
        let compacted = state.compacted();
        let current = state.current_revision();
        let revision = operations::resolve_revision(revision, current, compacted)?;
        let hash =
            hash(state, &state.database(), revision, compacted).map_err(|error| match error {
                BackupError::State(error) => state.report_read_error(&error),
                error => Error::Internal(error.to_string()),
            });
        if state.compacted() == compacted {
            return Ok(KvHash { hash: hash?, revision, compacted });
        }
    }
    Err(Error::Compacted)
}

fn hash(
    state: &State,
    database: &Database,
    revision: i64,
    compacted: i64,
) -> Result<u32, BackupError> {
    // Dropped after the file is closed: some file systems cannot remove a directory while one of
    // its files is open.
    let directory = state.outgoing_directory();
    std::fs::create_dir(directory.path())?;
    let file = File::options()
        .read(true)
        .write(true)
        .create_new(true)
        .open(directory.path().join("sorted"))?;
    let (sorted, has_live_keys) = sort_changes(database, file, revision, compacted)?;
    let mut hash = Crc32c::default();
    hash.update(schema::KEYS.as_bytes());
    order::for_each_change(database, sorted, compacted, &mut |sub_revision, change| {
        let digest = change
            .key_and_payload()
            .and_then(|(_, payload)| ChangeDigest::decode(payload))
            .ok_or(StateError::Damaged("version"))?;
        let is_included = match digest.inclusion {
            Inclusion::Always => true,
            Inclusion::IfNoKeysRemain => !has_live_keys,
            Inclusion::Never => false,
        };
        if is_included {
            hash.update(&version::key(change.revision, sub_revision, digest.is_tombstone));
            hash.combine(digest.checksum, digest.length);
        }
        Ok(())
    })?;
    Ok(hash.finish())
}

/// Whether a change is included in the hash. Up to the compact revision, etcd's file keeps only
/// each key's last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Inclusion {
    /// The change is after the compact revision, or is its key's current version.
    Always,
    /// The change is at or before the compact revision and has been superseded. etcd omits such a
    /// change unless all keys have been deleted.
    IfNoKeysRemain,
    /// A tombstone at the compact revision, which older etcd versions do not keep.
    Never,
}

/// The data that the sorter stores for each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct ChangeDigest {
    inclusion: Inclusion,
    is_tombstone: bool,
    /// Checksum of the change's `length`-byte value in etcd's file.
    checksum: u32,
    length: u32,
}

impl ChangeDigest {
    fn encode(&self) -> [u8; 10] {
        let mut encoded = [0; 10];
        encoded[0] = self.inclusion as u8;
        encoded[1] = u8::from(self.is_tombstone);
        encoded[2..6].copy_from_slice(&self.checksum.to_le_bytes());
        encoded[6..].copy_from_slice(&self.length.to_le_bytes());
        encoded
    }

    fn decode(encoded: &[u8]) -> Option<Self> {
        let [inclusion, is_tombstone, numbers @ ..] = encoded.first_chunk::<10>()?;
        let inclusion = [Inclusion::Always, Inclusion::IfNoKeysRemain, Inclusion::Never]
            .into_iter()
            .find(|variant| *variant as u8 == *inclusion)?;
        let (checksum, length) = numbers.split_first_chunk::<4>()?;
        let checksum = u32::from_le_bytes(*checksum);
        let length = u32::from_le_bytes(*length.first_chunk()?);
        Some(Self { inclusion, is_tombstone: *is_tombstone == 1, checksum, length })
    }
}

/// Returns the changes that etcd's file would contain, and whether any key exists at `revision`.
fn sort_changes(
    database: &Database,
    file: File,
    revision: i64,
    compacted: i64,
) -> Result<(Sorted, bool), BackupError> {
    let mut sorter = Sorter::new(file);
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.fill_cache(false);
    let mut iterator = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    iterator.seek_to_first();
    let mut record = Vec::new();
    let mut previous_key = Vec::new();
    let mut is_key_done = false;
    let mut has_live_keys = false;
    while let Some((key, value)) = iterator.item() {
        let (key, mod_revision) = keys::split(key).ok_or(StateError::Damaged("key"))?;
        let is_tombstone = keys::is_tombstone(value);
        // The newest change of a key comes first.
        let is_newest = mod_revision <= revision && key != previous_key.as_slice();
        if is_newest {
            previous_key.clear();
            previous_key.extend_from_slice(key);
            is_key_done = false;
            has_live_keys |= !is_tombstone;
        }
        if mod_revision <= revision && !is_key_done && !(is_tombstone && mod_revision < compacted) {
            let inclusion = match mod_revision > compacted {
                true => Inclusion::Always,
                false if is_tombstone => Inclusion::Never,
                false if is_newest => Inclusion::Always,
                false => Inclusion::IfNoKeysRemain,
            };
            let kv = keys::key_value(
                Bytes::copy_from_slice(&keys::unescaped(key)),
                mod_revision,
                value,
                Bytes::copy_from_slice,
            );
            let content = version::value(kv.ok_or(StateError::Damaged("version"))?);
            let length =
                u32::try_from(content.len()).map_err(|_| StateError::Damaged("version"))?;
            let digest = ChangeDigest {
                inclusion,
                is_tombstone,
                checksum: Crc32c::checksum(&content),
                length,
            };
            Change::encode(key, value, &digest.encode(), &mut record);
            sorter.add(mod_revision, &record)?;
        }
        is_key_done |= mod_revision <= compacted;
        iterator.next();
    }
    iterator.status().map_err(StateError::from)?;
    Ok((sorter.finish()?, has_live_keys))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::etcdserverpb as pb;
    use kontiki_proto::kontiki::store::v1::proposal::Operation;

    use super::*;
    use crate::state::compact::Throttle;
    use crate::state::tests::TestState;

    fn change(requests: Vec<pb::request_op::Request>) -> Operation {
        let success =
            requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
        Operation::Txn(pb::TxnRequest { success, ..Default::default() })
    }

    fn put(key: &'static str) -> pb::request_op::Request {
        pb::request_op::Request::RequestPut(pb::PutRequest {
            key: key.into(),
            ..Default::default()
        })
    }

    fn delete(key: &'static str) -> pb::request_op::Request {
        pb::request_op::Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        })
    }

    /// Members physically remove compacted history at different times.
    #[test]
    fn hash_is_unchanged_by_physical_compaction() {
        let mut store = TestState::new();
        let state = store.state.clone().unwrap();
        let changes = [
            vec![put("c"), put("b"), put("a")],
            vec![put("b"), delete("c")],
            vec![put("e"), put("d"), delete("a")],
            vec![put("f"), delete("b")],
        ];
        store.apply(&changes.map(change));
        for revision in 2..=5 {
            store.apply(&[Operation::Compact(pb::CompactionRequest { revision, physical: false })]);
            let hashes = || {
                (revision..=5)
                    .map(|mod_revision| compute(&state, mod_revision).unwrap())
                    .collect::<Vec<_>>()
            };
            let before = hashes();
            state.finish_compaction(&Throttle::default());
            assert_eq!(hashes(), before, "compacted up to {revision}");
        }
    }

    /// The hash differs only if the history was already partially removed, because it then cannot
    /// be recomputed.
    #[test]
    fn hash_at_compact_revision_is_cached_without_prior_request() {
        let mut store = TestState::new();
        let state = store.state.clone().unwrap();
        store.apply(
            &[
                vec![put("a")],
                vec![put("a")],
                vec![delete("a")],
                vec![put("b"), put("a")],
                vec![put("b")],
            ]
            .map(change),
        );
        for (revision, is_interrupted) in [(3, false), (4, true), (5, false)] {
            let before = compute(&state, revision).unwrap();
            store.apply(&[Operation::Compact(pb::CompactionRequest { revision, physical: false })]);
            if is_interrupted {
                let throttle = Throttle { step: 1, ..Throttle::default() };
                throttle.stop.cancel();
                state.finish_compaction(&throttle);
                state.hashes.0.lock().clear();
            }
            state.finish_compaction(&Throttle::default());
            assert_eq!(
                state.hashes.get_or_compute(&state, revision).unwrap() != before,
                is_interrupted,
                "{revision}"
            );
        }
    }
}
