//! Decides how a compaction affects a lagging watch. No I/O: the `History` implementation does the
//! read, and calls this module before and after it.
//!
//! | watch | next revision is | if compacted | otherwise |
//! |---|---|---|---|
//! | live | in memory | receives everything | receives everything |
//! | catching up | in memory | ends | receives everything except pre-compaction values |
//! | either | on disk | ends, even if compacted during the read | receives everything except pre-compaction values |
//!
//! Reading the compacted revision takes a lock, so it is passed as a closure that is not called for
//! a live watch.

use kontiki_proto::mvccpb::Event;

use super::{Batch, WatchError};
use crate::error::Error;

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::ResumeMode as Way;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::check_disk_read as through_disk;

/// Whether a watch is live or catching up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeMode {
    /// The watch has caught up. As in etcd, compaction does not remove its in-memory events.
    Live,
    /// The watch started at a past revision and has not caught up yet.
    History,
}

impl ResumeMode {
    /// Returns the mode of a watch whose next revision is `from`.
    ///
    /// # Errors
    /// Fails if the watch is not live and `from` is compacted.
    pub fn new(
        from: i64,
        is_live: bool,
        compacted: impl FnOnce() -> i64,
    ) -> Result<Self, WatchError> {
        if is_live {
            Ok(Self::Live)
        } else {
            check_not_compacted(from, compacted()).map(|()| Self::History)
        }
    }

    /// Prepares a batch read from memory: strips pre-compaction values unless the watch is live.
    #[must_use]
    pub fn filter_cached(self, batch: Batch, compacted: impl FnOnce() -> i64) -> Batch {
        match self {
            Self::Live => batch,
            Self::History => without_compacted(batch, compacted()),
        }
    }
}

/// Validates a disk read that started at revision `from`. `compacted` must be sampled after the
/// read.
///
/// # Errors
/// Returns `WatchError::Compacted` if `from` is compacted: the read may have gaps, and its error is
/// ignored. Otherwise converts a read error with `convert_error`.
pub fn check_disk_read<E>(
    from: i64,
    read: Result<Batch, E>,
    compacted: i64,
    convert_error: impl FnOnce(E) -> Error,
) -> Result<Batch, WatchError> {
    check_not_compacted(from, compacted)?;
    read.map(|batch| without_compacted(batch, compacted))
        .map_err(|error| WatchError::Unreadable(convert_error(error)))
}

/// Fails if `revision` is compacted.
fn check_not_compacted(revision: i64, compacted: i64) -> Result<(), WatchError> {
    if revision < compacted { Err(WatchError::Compacted(compacted)) } else { Ok(()) }
}

/// Strips previous values from before the compacted revision, even if they are still stored.
fn without_compacted(mut batch: Batch, compacted: i64) -> Batch {
    let is_oldest =
        |event: &&mut Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= compacted);
    batch.events.iter_mut().take_while(is_oldest).for_each(|event| event.prev_kv = None);
    batch
}
