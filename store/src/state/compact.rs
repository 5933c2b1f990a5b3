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

use super::database::{Database, FINISHED_COMPACTION, KEYS, META, REVISIONS, Size, StateError};
use super::keys;
use crate::fail_points::{self, FailPoint};
use crate::fault::{self, InjectedBug};

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{BATCH_SIZE as STEP, Throttle as Pace, delete_obsolete as clean};

/// Default number of deletions per write batch.
pub const BATCH_SIZE: usize = 500;

/// If at least this many versions of a key are deleted, the key is skipped for the rest of the run,
/// because each rescan would have to step over all the deleted versions.
const HOT_KEY_VERSIONS: usize = 100;

/// Throttling of physical compaction.
#[derive(Clone, Debug)]
pub struct Throttle {
    /// Number of deletions per write batch.
    pub step: usize,
    /// Delay between two batches.
    pub pause: Duration,
    /// Stops the compaction early; the next run resumes it.
    pub stop: CancellationToken,
}

impl Default for Throttle {
    fn default() -> Self {
        Self { step: BATCH_SIZE, pause: Duration::ZERO, stop: CancellationToken::new() }
    }
}

impl Throttle {
    /// Sleeps between batches and returns whether to continue. Blocks.
    pub fn wait(&self) -> bool {
        if !self.pause.is_zero() {
            let sleep = tokio::time::timeout(self.pause, self.stop.cancelled());
            drop(tokio::runtime::Handle::current().block_on(sleep));
        }
        !self.stop.is_cancelled()
    }
}

/// Deletes obsolete versions up to `compacted`, in batches of `batch_size` deletions. Between
/// batches, `proceed` receives the number of versions deleted and returns whether to continue.
/// Returns the number of versions that the final batch deleted, or `None` if there was nothing to
/// do or `proceed` stopped the run.
pub fn delete_obsolete(
    database: &Database,
    compacted: i64,
    batch_size: usize,
    mut proceed: impl FnMut(usize) -> bool,
) -> Result<Option<usize>, StateError> {
    let finished = database.read_i64(FINISHED_COMPACTION)?;
    if finished >= compacted {
        return Ok(None);
    }
    database.torn.store(true, Ordering::Relaxed);
    let revisions = database.family(REVISIONS)?;
    let mut options = ReadOptions::default();
    options.set_iterate_upper_bound(keys::revision(compacted + 1, 0));
    let mut rows = database.db.raw_iterator_cf_opt(&revisions, options);
    rows.seek(keys::revision(finished, 0));
    let mut batch = WriteBatch::default();
    let mut removed = Removed::default();
    // Keys handled in the current batch. Their versions stay visible until the batch is written,
    // and must not be counted twice.
    let mut visited: HashSet<Box<[u8]>> = HashSet::new();
    let mut hot_keys: HashSet<Box<[u8]>> = HashSet::new();
    while let Some((stored, key)) = rows.item() {
        let revision = keys::to_revision(stored).ok_or(StateError::Damaged("revision"))?;
        if !visited.contains(key) && !hot_keys.contains(key) {
            let before = removed.versions;
            delete_versions(database, key, compacted, &mut batch, &mut removed)?;
            let handled = if removed.versions - before < HOT_KEY_VERSIONS {
                &mut visited
            } else {
                &mut hot_keys
            };
            handled.insert(key.into());
        }
        if revision < compacted {
            batch.delete_cf(&revisions, stored);
        }
        if batch.len() >= batch_size {
            let Removed { versions, bytes } = std::mem::take(&mut removed);
            fail_points::evaluate(FailPoint::BeforeCompactBatch);
            database.write_counted(std::mem::take(&mut batch), size_reduction(bytes))?;
            fail_points::evaluate(FailPoint::AfterCompactBatch);
            visited.clear();
            if !proceed(versions) {
                return Ok(None);
            }
        }
        rows.next();
    }
    rows.status()?;
    batch.put_cf(&database.family(META)?, FINISHED_COMPACTION, compacted.to_be_bytes());
    fail_points::evaluate(FailPoint::BeforeCompactEnd);
    database.write_counted(batch, size_reduction(removed.bytes))?;
    database.torn.store(false, Ordering::Relaxed);
    fail_points::evaluate(FailPoint::AfterCompactEnd);
    Ok(Some(removed.versions))
}

/// Totals of the key versions that a batch deletes.
#[derive(Default)]
struct Removed {
    versions: usize,
    bytes: i64,
}

/// The size change from deleting old versions, which never affects the live key count.
fn size_reduction(bytes: i64) -> Size {
    Size { bytes: -bytes, keys: 0 }
}

fn delete_versions(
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
    let mut is_newest = !fault::is_injected(InjectedBug::CleansTooMuch);
    while let Some((stored, record)) = iterator.item() {
        let (escaped, revision) = keys::split(stored).ok_or(StateError::Damaged("key"))?;
        if escaped != prefix {
            break;
        }
        if !is_newest || (keys::is_tombstone(record) && revision < compacted) {
            batch.delete_cf(&family, stored);
            removed.versions += 1;
            removed.bytes += keys::stored_bytes(key, record);
        }
        is_newest = false;
        iterator.next();
    }
    Ok(iterator.status()?)
}
