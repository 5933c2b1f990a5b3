//! Historical read check: a read at an earlier revision returns that revision's state, and only
//! compacted revisions are rejected.

use std::collections::BTreeMap;

use super::watch::States;
use crate::history::{Entry, Key};

/// A read of all keys at a past revision.
#[derive(Clone, Debug)]
pub struct HistoricalRead {
    pub revision: i64,
    /// The keys returned; `None` if the read was rejected as compacted.
    pub found: Option<BTreeMap<Key, Entry>>,
}

/// The historical reads and compactions of a run.
#[derive(Clone, Debug, Default)]
pub struct Past {
    pub reads: Vec<HistoricalRead>,
    /// The highest revision in any compaction request, acknowledged or not.
    pub compacted: i64,
}

/// Checks all reads against the known state at each revision.
pub fn check(past: &Past, states: &States) -> Result<(), String> {
    for look in &past.reads {
        let revision = look.revision;
        match &look.found {
            None if revision >= past.compacted => {
                return Err(format!(
                    "past: revision {revision} was rejected, but revisions from {} on are not \
                     compacted",
                    past.compacted
                ));
            }
            None => {}
            Some(found) => match states.get(&revision) {
                Some(Some(state)) if state != found => {
                    return Err(format!(
                        "past: a read at revision {revision} returned {found:?}, expected {state:?}"
                    ));
                }
                _ => {}
            },
        }
    }
    Ok(())
}
