//! Reorders changes, which are stored by key, into the order of etcd's file: by revision, then by
//! sub-revision.
//!
//! Takes changes and their payloads from a [`Sorter`](super::sort::Sorter) and yields each change
//! with its sub-revision. Changes that survive a compaction keep their sub-revisions, as in etcd,
//! so that hashes and snapshots are comparable with etcd's.

use std::collections::BTreeMap;

use rocksdb::ReadOptions;

use super::BackupError;
use super::sort::Sorted;
use crate::state::database::{Database, REVISIONS, StateError};
use crate::state::keys;

/// Maximum number of changes per revision that are sorted into their original order. Only range
/// deletes exceed this limit, and their changes are already in key order.
const ORDERED_MAX: usize = 1000;

/// A change of a key.
pub struct Change {
    /// The revision of the change.
    pub revision: i64,
    /// The recorded sub-revision (one byte), the key length, the escaped key and the payload.
    record: Vec<u8>,
}

impl Change {
    /// Encodes a change for the sorter, overwriting `record`. `stored` is the change's database
    /// record and `payload` is the payload.
    pub fn encode(key: &[u8], stored: &[u8], payload: &[u8], record: &mut Vec<u8>) {
        record.clear();
        record.push(keys::sub_revision(stored));
        record.extend_from_slice(&(key.len() as u64).to_le_bytes());
        record.extend_from_slice(key);
        record.extend_from_slice(payload);
    }

    fn sub_revision(&self) -> usize {
        self.record.first().copied().map_or(0, usize::from)
    }

    /// Returns the escaped key and the payload.
    #[must_use]
    pub fn key_and_payload(&self) -> Option<(&[u8], &[u8])> {
        let (length, rest) = self.record.get(1..)?.split_first_chunk()?;
        rest.split_at_checked(usize::try_from(u64::from_le_bytes(*length)).ok()?)
    }
}

type Emit<'a> = &'a mut dyn FnMut(i64, &Change) -> Result<(), BackupError>;

/// Calls `emit` for every change, in order, with its sub-revision.
pub fn for_each_change(
    database: &Database,
    mut sorted: Sorted,
    compacted: i64,
    emit: Emit<'_>,
) -> Result<(), BackupError> {
    let mut changes = Vec::new();
    let mut next = 0;
    while let Some((revision, record)) = sorted.pop()? {
        let last = changes.last().map(|change: &Change| change.revision);
        if last.is_some_and(|last| last != revision) || changes.len() == ORDERED_MAX {
            let next_unused =
                emit_batch(database, std::mem::take(&mut changes), next, compacted, emit)?;
            next = if last == Some(revision) { next_unused } else { 0 };
        }
        changes.push(Change { revision, record });
    }
    emit_batch(database, changes, next, compacted, emit)?;
    Ok(())
}

/// Emits a batch of one revision's changes, starting at sub-revision `next`. Returns the next
/// unused sub-revision.
fn emit_batch(
    database: &Database,
    mut changes: Vec<Change>,
    mut next: usize,
    compacted: i64,
    emit: Emit<'_>,
) -> Result<usize, BackupError> {
    let Some(revision) = changes.first().map(|first| first.revision) else { return Ok(next) };
    let is_complete = revision >= compacted;
    if !is_complete {
        changes.sort_by_key(Change::sub_revision);
    } else if next == 0 && changes.len() > 1 {
        let sub_revisions = sub_revisions(database, revision)?;
        let sub_revision = |change: &Change| {
            sub_revisions.get(&*keys::unescaped(change.key_and_payload()?.0)).copied()
        };
        changes.sort_by_cached_key(sub_revision);
    }
    for change in &changes {
        // Compaction may have removed some of the revision's changes, leaving gaps in the
        // sub-revisions.
        let sub_revision = if is_complete { next } else { next.max(change.sub_revision()) };
        emit(i64::try_from(sub_revision).unwrap_or(i64::MAX), change)?;
        next = sub_revision + 1;
    }
    Ok(next)
}

/// Maps the keys that a revision changed to their sub-revisions. Available from the compact
/// revision on.
fn sub_revisions(
    database: &Database,
    revision: i64,
) -> Result<BTreeMap<Vec<u8>, usize>, StateError> {
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(keys::revision(revision + 1, 0));
    let mut rows = database.db.raw_iterator_cf_opt(&database.family(REVISIONS)?, options);
    rows.seek(keys::revision(revision, 0));
    let mut sub_revisions = BTreeMap::new();
    while let Some(key) = rows.value().filter(|_| sub_revisions.len() < ORDERED_MAX) {
        sub_revisions.insert(key.to_vec(), sub_revisions.len());
        rows.next();
    }
    rows.status()?;
    Ok(sub_revisions)
}
