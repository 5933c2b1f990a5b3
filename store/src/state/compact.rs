//! Physical compaction: deletes the versions that a compaction made unreachable, afterwards and in small steps.
//!
//! This is not part of the replicated state; each member runs it on its own schedule. A version is deleted once a newer one
//! exists at or before the compacted revision, and a tombstone once it is older than that revision.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::{ReadOptions, WriteBatch};
use tokio_util::sync::CancellationToken;

use super::database::{CLEANED, Database, KEYS, META, REVISIONS, Size, StateError};
use super::keys;
use crate::fail_points::{self, FailPoint};
use crate::fault::{self, InjectedBug};

/// Deletions that are written together, where nobody says otherwise.
pub const STEP: usize = 500;

/// Of a key that has lost so many versions is remembered that none is left: each look at it passes all that were there.
const OFTEN: usize = 100;

/// How fast it goes.
#[derive(Clone, Debug)]
pub struct Pace {
    /// Deletions that are written together.
    pub step: usize,
    /// Time between two steps.
    pub pause: Duration,
    /// Ends it early; the next time goes on.
    pub stop: CancellationToken,
}

impl Default for Pace {
    fn default() -> Self {
        Self { step: STEP, pause: Duration::ZERO, stop: CancellationToken::new() }
    }
}

impl Pace {
    /// Rests between steps; returns whether to go on. Blocks.
    pub fn rest(&self) -> bool {
        if !self.pause.is_zero() {
            let resting = tokio::time::timeout(self.pause, self.stop.cancelled());
            drop(tokio::runtime::Handle::current().block_on(resting));
        }
        !self.stop.is_cancelled()
    }
}

/// Cleans up to a compacted revision, in steps of so many deletions; `rest` is called between them with how many versions the
/// last one has removed, and may end it. Returns the same of the final step, if there was anything to do that is now done.
pub fn clean(
    database: &Database,
    compacted: i64,
    step: usize,
    mut rest: impl FnMut(usize) -> bool,
) -> Result<Option<usize>, StateError> {
    let cleaned = database.number(CLEANED)?;
    if cleaned >= compacted {
        return Ok(None);
    }
    database.torn.store(true, Ordering::Relaxed);
    let revisions = database.family(REVISIONS)?;
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(keys::revision(compacted + 1, 0));
    let mut rows = database.db.raw_iterator_cf_opt(&revisions, options);
    rows.seek(keys::revision(cleaned, 0));
    let mut batch = WriteBatch::default();
    let mut removed = Removed::default();
    // What the batch takes of these keys is there until it is written, but must not be counted again.
    let mut taken: HashSet<Box<[u8]>> = HashSet::new();
    let mut often: HashSet<Box<[u8]>> = HashSet::new();
    while let Some((stored, key)) = rows.item() {
        let revision = keys::to_revision(stored).ok_or(StateError::Damaged("revision"))?;
        if !taken.contains(key) && !often.contains(key) {
            let before = removed.versions;
            versions(database, key, compacted, &mut batch, &mut removed)?;
            let done = if removed.versions - before < OFTEN { &mut taken } else { &mut often };
            done.insert(key.into());
        }
        if revision < compacted {
            batch.delete_cf(&revisions, stored);
        }
        if batch.len() >= step {
            let Removed { versions, bytes } = std::mem::take(&mut removed);
            fail_points::reach(FailPoint::BeforeCompactBatch);
            database.write_counted(std::mem::take(&mut batch), less(bytes))?;
            fail_points::reach(FailPoint::AfterCompactBatch);
            taken.clear();
            if !rest(versions) {
                return Ok(None);
            }
        }
        rows.next();
    }
    rows.status()?;
    batch.put_cf(&database.family(META)?, CLEANED, compacted.to_be_bytes());
    fail_points::reach(FailPoint::BeforeCompactEnd);
    database.write_counted(batch, less(removed.bytes))?;
    database.torn.store(false, Ordering::Relaxed);
    fail_points::reach(FailPoint::AfterCompactEnd);
    Ok(Some(removed.versions))
}

/// What a batch removes of keys.
#[derive(Default)]
struct Removed {
    versions: usize,
    bytes: i64,
}

/// Old versions go; their keys were gone already, or stay.
fn less(bytes: i64) -> Size {
    Size { bytes: -bytes, keys: 0 }
}

fn versions(
    database: &Database,
    key: &[u8],
    compacted: i64,
    batch: &mut WriteBatch,
    removed: &mut Removed,
) -> Result<(), StateError> {
    let family = database.family(KEYS)?;
    let prefix = keys::escaped(key);
    let mut options = ReadOptions::default();
    options.set_prefix_same_as_start(true);
    let mut iterator = database.db.raw_iterator_cf_opt(&family, options);
    iterator.seek(keys::version(key, compacted));
    let mut newest = !fault::makes(InjectedBug::CleansTooMuch);
    while let Some((stored, record)) = iterator.item() {
        let (escaped, revision) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
        if escaped != prefix {
            break;
        }
        if !newest || (keys::is_removal(record) && revision < compacted) {
            batch.delete_cf(&family, stored);
            removed.versions += 1;
            removed.bytes += keys::weight(key, record);
        }
        newest = false;
        iterator.next();
    }
    Ok(iterator.status()?)
}
