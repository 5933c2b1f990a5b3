//! Converts the state in a snapshot into the state of a new cluster.

use std::collections::BTreeSet;

use prost::Message;
use rocksdb::{IteratorMode, WriteBatch};

use super::apply::apply;
use super::database::{
    ALARMS, APPLIED, ATTRIBUTES, COMPACTED, Database, META, REMOVED, RESTORED, REVISION, StateError,
};
use super::history::RecentChanges;
use crate::raft::types::{Entry, LeaderId, LogId, Membership, StoredMembership};
use crate::service::identity::Identity;

/// Installs the new cluster's membership and deletes the old members' metadata and all alarms. A
/// non-zero `bump` is added to the last revision and earlier history is marked compacted, so that
/// clients that saw newer data must relist. If `bump` is `None`, the new cluster chooses its first
/// revision through the log, because its members are restored separately and must agree.
pub fn prepare(
    database: &Database,
    identity: &Identity,
    bump: Option<i64>,
) -> Result<(), StateError> {
    let voters: BTreeSet<u64> =
        identity.members.iter().filter(|(_, peer)| !peer.learner).map(|(id, _)| *id).collect();
    let membership = Membership::new(vec![voters], identity.members.clone())
        .map_err(|_| StateError::Damaged("new membership"))?;
    // Reset the term to 0: the new cluster's first vote has term 1 and must be newer than every
    // restored log ID.
    let initial_leader = LeaderId { term: 0, node_id: 0 };
    let memory = database.load()?;
    let applied =
        memory.applied.map(|applied| LogId { leader_id: initial_leader, index: applied.index });
    let meta = database.family(META)?;
    let mut batch = WriteBatch::default();
    for prefix in [ATTRIBUTES, REMOVED] {
        for item in
            database.db.iterator_cf(&meta, IteratorMode::From(prefix, rocksdb::Direction::Forward))
        {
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
    batch.put_cf(
        &meta,
        super::database::MEMBERSHIP,
        crate::raft::wire::stored_membership(&stored).encode_to_vec(),
    );
    database.write(batch)?;
    database.flush()
}

/// Applies the log entries that are newer than the stored state.
pub fn catch_up(database: &Database, missing: Vec<Entry>) -> Result<(), StateError> {
    if missing.is_empty() {
        return Ok(());
    }
    apply(database, &mut database.load()?, &RecentChanges::default(), missing)?;
    database.flush()
}
