//! Converts the state in a snapshot into the state of a new cluster.

use std::collections::BTreeSet;

use prost::Message;
use rocksdb::{IteratorMode, WriteBatch};

use super::apply::apply;
use super::database::{ALARMS, APPLIED, ATTRIBUTES, COMPACTED, Database, META, REMOVED, RESTORED, REVISION, StateError};
use super::history::Recent;
use crate::raft::types::{Entry, LeaderId, LogId, Membership, StoredMembership};
use crate::service::identity::Begin;

/// Gives the state the new cluster's members; what it knew of the old ones goes, and so do alarms. `bump` is added to the last
/// revision, and history before it is over: so clients that saw what the snapshot lacks read anew. Without it the new cluster
/// decides where revisions go on, for its members are restored one by one and have to agree.
pub fn prepare(database: &Database, begin: &Begin, bump: Option<i64>) -> Result<(), StateError> {
    let voters: BTreeSet<u64> = begin.members.iter().filter(|(_, peer)| !peer.learner).map(|(id, _)| *id).collect();
    let membership = Membership::new(vec![voters], begin.members.clone()).map_err(|_| StateError::Damaged("new membership"))?;
    // The old cluster's terms mean nothing to the new one's members, whose first vote is of term 1:
    // it must lie behind everything that they begin with.
    let before_all = LeaderId { term: 0, node_id: 0 };
    let memory = database.load()?;
    let applied = memory.applied.map(|applied| LogId { leader_id: before_all, index: applied.index });
    let meta = database.family(META)?;
    let mut batch = WriteBatch::default();
    for prefix in [ATTRIBUTES, REMOVED] {
        for item in database.db.iterator_cf(&meta, IteratorMode::From(prefix, rocksdb::Direction::Forward)) {
            let (key, _) = item?;
            if !key.starts_with(prefix) {
                break;
            }
            batch.delete_cf(&meta, key);
        }
    }
    batch.delete_cf(&meta, ALARMS);
    match bump {
        None => batch.put_cf(&meta, RESTORED, [1_u8]),
        Some(0) => {}
        Some(bump) => {
            let revision = memory.revision.saturating_add(bump);
            for key in [REVISION, COMPACTED] {
                batch.put_cf(&meta, key, revision.to_be_bytes());
            }
        }
    }
    if let Some(applied) = &applied {
        batch.put_cf(&meta, APPLIED, crate::raft::wire::log_id(applied).encode_to_vec());
    }
    let stored = StoredMembership::new(applied, membership);
    batch.put_cf(&meta, super::database::MEMBERSHIP, crate::raft::wire::stored_membership(&stored).encode_to_vec());
    database.write(batch)?;
    database.flush()
}

/// Applies what came after the state was written.
pub fn catch_up(database: &Database, missing: Vec<Entry>) -> Result<(), StateError> {
    if missing.is_empty() {
        return Ok(());
    }
    apply(database, &mut database.load()?, &Recent::default(), missing)?;
    database.flush()
}
