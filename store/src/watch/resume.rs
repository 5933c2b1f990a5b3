//! Decides where a watch that is behind continues, and what a compaction removes from it. No I/O: the owner of the history does
//! the read, and calls this module before and after.
//!
//! | watch | its revision is | if compacted | otherwise |
//! |---|---|---|---|
//! | live | in memory | receives everything | receives everything |
//! | catching up | in memory | ends | receives everything except pre-compaction values |
//! | either | on disk | ends, even if compacted during the read | receives everything except pre-compaction values |
//!
//! The compacted revision is behind a lock, so it is passed as a function wherever a live watch does not need it.

use kontiki_proto::mvccpb::Event;

use super::{Batch, Lost};
use crate::error::Error;

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::ResumeMode as Way;

/// How a watch goes on.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ResumeMode {
    /// It keeps up: as with etcd, a compaction takes nothing from it.
    Live,
    /// It began in the past, and has not caught up yet.
    History,
}

impl ResumeMode {
    /// Of a watch that wants revision `from` next.
    ///
    /// # Errors
    /// That is compacted.
    pub fn of(from: i64, follows: bool, compacted: impl FnOnce() -> i64) -> Result<Self, Lost> {
        if follows { Ok(Self::Live) } else { is_there(from, compacted()).map(|()| Self::History) }
    }

    /// What it gets of a batch that was in memory.
    #[must_use]
    pub fn through_memory(self, batch: Batch, compacted: impl FnOnce() -> i64) -> Batch {
        match self {
            Self::Live => batch,
            Self::History => without_compacted(batch, compacted()),
        }
    }
}

/// What any watch gets of a read from disk that began at revision `from`, where `compacted` is as it was after that read.
///
/// # Errors
/// It was compacted, so that the read may have gaps and its failure means nothing; or else it failed, which `unreadable` is told.
pub fn through_disk<E>(
    from: i64,
    read: Result<Batch, E>,
    compacted: i64,
    unreadable: impl FnOnce(E) -> Error,
) -> Result<Batch, Lost> {
    is_there(from, compacted)?;
    read.map(|batch| without_compacted(batch, compacted)).map_err(|error| Lost::Unreadable(unreadable(error)))
}

/// Whether history goes back that far.
fn is_there(revision: i64, compacted: i64) -> Result<(), Lost> {
    if revision < compacted { Err(Lost::Compacted(compacted)) } else { Ok(()) }
}

/// What was before the compacted revision is gone, even while somebody still has it.
fn without_compacted(mut batch: Batch, compacted: i64) -> Batch {
    let is_oldest = |event: &&mut Event| event.kv.as_ref().is_some_and(|kv| kv.mod_revision <= compacted);
    batch.events.iter_mut().take_while(is_oldest).for_each(|event| event.prev_kv = None);
    batch
}
