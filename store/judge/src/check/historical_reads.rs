//! Historical read check: a read at an earlier revision returns that revision's state, and only
//! compacted revisions are rejected.

use std::collections::BTreeMap;

use anyhow::{Result, bail};

use super::watch::States;
use crate::history::{Entry, Key};

/// A read of all keys at a past revision.
#[derive(Clone, Debug)]
pub struct HistoricalRead {
    pub revision: i64,
    /// The keys returned; `None` if the read was rejected as compacted.
    pub entries: Option<BTreeMap<Key, Entry>>,
}

/// The historical reads and compactions of a run.
#[derive(Clone, Debug, Default)]
pub struct ReadHistory {
    pub reads: Vec<HistoricalRead>,
    /// The highest revision in any compaction request, acknowledged or not.
    pub compacted: i64,
}

/// Checks all reads against the known state at each revision.
pub fn check(history: &ReadHistory, states: &States) -> Result<()> {
    for read in &history.reads {
        let revision = read.revision;
        match &read.entries {
            None if revision >= history.compacted => {
                bail!(
                    "past: revision {revision} was rejected, but revisions from {} on are not \
                     compacted",
                    history.compacted
                );
            }
            None => {}
            Some(entries) => match states.get(&revision) {
                Some(Some(state)) if state != entries => {
                    bail!(
                        "past: a read at revision {revision} returned {entries:?}, expected \
                         {state:?}"
                    );
                }
                _ => {}
            },
        }
    }
    Ok(())
}
