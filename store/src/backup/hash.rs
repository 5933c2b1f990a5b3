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
const TRIES_MAX: u32 = 10;
/// Number of cached hashes, as in etcd.
const REMEMBERED_MAX: usize = 10;

/// A hash of the key history.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hashed {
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
pub struct Hashes(Mutex<VecDeque<Hashed>>);

impl Hashes {
    /// Hashes the history up to `revision`; zero means the latest. Blocks.
    pub fn of(&self, state: &State, revision: i64) -> Result<Hashed, Error> {
        let known = self.0.lock().iter().find(|known| known.revision == revision).copied();
        if let Some(known) = known.filter(|_| revision == state.compacted()) {
            return Ok(known);
        }
        let hashed = of(state, revision)?;
        if hashed.revision > hashed.compacted {
            self.remember(hashed);
        }
        Ok(hashed)
    }

    /// Caches the hash at revision `compacted` before the compacted history is removed, so that all
    /// members report the same hash regardless of earlier requests. History must not be removed
    /// concurrently. Blocks.
    pub fn keep(&self, state: &State, database: &Database, compacted: i64) {
        let hashed = || {
            let cleaned = database.read_i64(FINISHED_COMPACTION)?;
            let is_whole =
                !database.torn.load(Ordering::Relaxed) && database.bytes() <= HASHED_BYTES_MAX;
            let hash = (is_whole && cleaned < compacted)
                .then(|| hash(state, database, compacted, cleaned))
                .transpose()?;
            Ok::<_, BackupError>(hash.map(|hash| Hashed {
                hash,
                revision: compacted,
                compacted: cleaned,
            }))
        };
        match hashed() {
            Ok(hashed) => hashed.into_iter().for_each(|hashed| self.remember(hashed)),
            Err(error) => tracing::warn!(%error, "cannot hash the history being compacted"),
        }
    }

    fn remember(&self, hashed: Hashed) {
        let mut known = self.0.lock();
        known.retain(|known| known.revision != hashed.revision);
        known.push_back(hashed);
        if known.len() > REMEMBERED_MAX {
            known.pop_front();
        }
    }
}

fn of(state: &State, revision: i64) -> Result<Hashed, Error> {
    for _ in 0..TRIES_MAX {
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
            return Ok(Hashed { hash: hash?, revision, compacted });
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
    let (sorted, is_anything_there) = sort(database, file, revision, compacted)?;
    let mut hash = Crc32c::default();
    hash.add(schema::KEYS.as_bytes());
    order::each(database, sorted, compacted, &mut |place, change| {
        let summed = change
            .parts()
            .and_then(|(_, known)| Summed::read(known))
            .ok_or(StateError::Damaged("version"))?;
        let counts = match summed.counts {
            Counts::Always => true,
            Counts::WhereNothingIsLeft => !is_anything_there,
            Counts::Never => false,
        };
        if counts {
            hash.add(&version::key(change.revision, place, summed.is_removal));
            hash.add_summed(summed.sum, summed.length);
        }
        Ok(())
    })?;
    Ok(hash.finish())
}

/// Whether a change is included in the hash. Up to the compact revision, etcd's file keeps only
/// each key's last change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Counts {
    /// The change is after the compact revision, or is its key's current version.
    Always,
    /// The change is at or before the compact revision and has been superseded. etcd omits such a
    /// change unless all keys have been deleted.
    WhereNothingIsLeft,
    /// A tombstone at the compact revision, which older etcd versions do not keep.
    Never,
}

/// The data that the sorter stores for each change.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Summed {
    counts: Counts,
    is_removal: bool,
    /// Checksum of the change's `length`-byte value in etcd's file.
    sum: u32,
    length: u32,
}

impl Summed {
    fn write(&self) -> [u8; 10] {
        let mut written = [0; 10];
        written[0] = self.counts as u8;
        written[1] = u8::from(self.is_removal);
        written[2..6].copy_from_slice(&self.sum.to_le_bytes());
        written[6..].copy_from_slice(&self.length.to_le_bytes());
        written
    }

    fn read(written: &[u8]) -> Option<Self> {
        let [counts, is_removal, numbers @ ..] = written.first_chunk::<10>()?;
        let counts = [Counts::Always, Counts::WhereNothingIsLeft, Counts::Never]
            .into_iter()
            .find(|any| *any as u8 == *counts)?;
        let (sum, length) = numbers.split_first_chunk::<4>()?;
        let sum = u32::from_le_bytes(*sum);
        let length = u32::from_le_bytes(*length.first_chunk()?);
        Some(Self { counts, is_removal: *is_removal == 1, sum, length })
    }
}

/// Returns the changes that etcd's file would contain, and whether any key exists at `revision`.
fn sort(
    database: &Database,
    file: File,
    revision: i64,
    compacted: i64,
) -> Result<(Sorted, bool), BackupError> {
    let mut sorter = Sorter::new(file);
    let mut options = ReadOptions::default();
    options.set_total_order_seek(true);
    options.fill_cache(false);
    let mut stored = database.db.raw_iterator_cf_opt(&database.family(KEYS)?, options);
    stored.seek_to_first();
    let mut record = Vec::new();
    let mut last = Vec::new();
    let mut is_over = false;
    let mut is_anything_there = false;
    while let Some((key, value)) = stored.item() {
        let (key, at) = keys::split(key).ok_or(StateError::Damaged("key"))?;
        let is_removal = keys::is_tombstone(value);
        // The newest change of a key comes first.
        let is_last = at <= revision && key != last.as_slice();
        if is_last {
            last.clear();
            last.extend_from_slice(key);
            is_over = false;
            is_anything_there |= !is_removal;
        }
        if at <= revision && !is_over && !(is_removal && at < compacted) {
            let counts = match at > compacted {
                true => Counts::Always,
                false if is_removal => Counts::Never,
                false if is_last => Counts::Always,
                false => Counts::WhereNothingIsLeft,
            };
            let kv = keys::key_value(
                Bytes::copy_from_slice(&keys::unescaped(key)),
                at,
                value,
                Bytes::copy_from_slice,
            );
            let content = version::value(kv.ok_or(StateError::Damaged("version"))?);
            let length =
                u32::try_from(content.len()).map_err(|_| StateError::Damaged("version"))?;
            let summed = Summed { counts, is_removal, sum: Crc32c::of(&content), length };
            Change::write(key, value, &summed.write(), &mut record);
            sorter.add(at, &record)?;
        }
        is_over |= at <= compacted;
        stored.next();
    }
    stored.status().map_err(StateError::from)?;
    Ok((sorter.finish()?, is_anything_there))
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
            let hashes = || (revision..=5).map(|at| of(&state, at).unwrap()).collect::<Vec<_>>();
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
            let before = of(&state, revision).unwrap();
            store.apply(&[Operation::Compact(pb::CompactionRequest { revision, physical: false })]);
            if is_interrupted {
                let throttle = Throttle { step: 1, ..Throttle::default() };
                throttle.stop.cancel();
                state.finish_compaction(&throttle);
                state.hashes.0.lock().clear();
            }
            state.finish_compaction(&Throttle::default());
            assert_eq!(
                state.hashes.of(&state, revision).unwrap() != before,
                is_interrupted,
                "{revision}"
            );
        }
    }
}
