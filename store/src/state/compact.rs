//! Physical compaction: deletes, in small batches, the key versions that an earlier logical
//! compaction made unreachable.
//!
//! Physical compaction is not replicated; each member runs it on its own schedule. A version is
//! deleted if a newer version exists at or before the compacted revision. A tombstone is deleted if
//! it is older than the compacted revision.

use std::collections::HashSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use rocksdb::{ReadOptions, WriteBatch};
use tokio_util::sync::CancellationToken;

use super::database::{CLEANED, Database, KEYS, META, REVISIONS, Size, StateError};
use super::keys;
use crate::fail_points::{self, FailPoint};
use crate::fault::{self, InjectedBug};

/// Default number of deletions per write batch.
pub const STEP: usize = 500;

/// If at least this many versions of a key are deleted, the key is skipped for the rest of the run,
/// because each rescan would have to step over all the deleted versions.
const HOT_KEY_VERSIONS: usize = 100;

/// Throttling of physical compaction.
#[derive(Clone, Debug)]
pub struct Pace {
    /// Number of deletions per write batch.
    pub step: usize,
    /// Time between two steps.
    pub pause: Duration,
    /// Stops the compaction early; the next run resumes it.
    pub stop: CancellationToken,
}

impl Default for Pace {
    fn default() -> Self {
        Self { step: STEP, pause: Duration::ZERO, stop: CancellationToken::new() }
    }
}

impl Pace {
    /// Sleeps between steps and returns whether to continue. Blocks.
    pub fn rest(&self) -> bool {
        if !self.pause.is_zero() {
            let resting = tokio::time::timeout(self.pause, self.stop.cancelled());
            drop(tokio::runtime::Handle::current().block_on(resting));
        }
        !self.stop.is_cancelled()
    }
}

/// Deletes obsolete versions up to `compacted`, in batches of `step` deletions. Between batches,
/// `rest` receives the number of versions deleted and returns whether to continue. Returns the
/// number of versions that the final batch deleted, or `None` if there was nothing to do or `rest`
/// stopped the run.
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
    // Keys handled in the current batch. Their versions stay visible until the batch is written,
    // and must not be counted twice.
    let mut taken: HashSet<Box<[u8]>> = HashSet::new();
    let mut often: HashSet<Box<[u8]>> = HashSet::new();
    while let Some((stored, key)) = rows.item() {
        let revision = keys::to_revision(stored).ok_or(StateError::Damaged("revision"))?;
        if !taken.contains(key) && !often.contains(key) {
            let before = removed.versions;
            versions(database, key, compacted, &mut batch, &mut removed)?;
            let done =
                if removed.versions - before < HOT_KEY_VERSIONS { &mut taken } else { &mut often };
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

/// Totals of the key versions that a batch deletes.
#[derive(Default)]
struct Removed {
    versions: usize,
    bytes: i64,
}

/// The size change from deleting old versions, which never affects the live key count.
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
