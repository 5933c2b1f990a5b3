//! `--force-new-cluster`: one member continues as a single-member cluster, with all of its data.

use std::collections::{BTreeMap, BTreeSet};

use super::options::Options;
use super::start::StartError;
use crate::raft::log::LogStore;
use crate::raft::types::{Membership, Peer};
use crate::state::store::State;

/// Applies the whole log and makes this member the cluster's only member. Entries not known to be
/// committed are included, because they may have been acknowledged.
pub fn become_only_member(
    options: &Options,
    member_id: u64,
    log: &LogStore,
    state: &State,
) -> Result<(), StartError> {
    let start_error = |error: &dyn std::error::Error| {
        StartError::Raft(format!("cannot force a new cluster: {error}"))
    };
    let (applied, _) = state.applied();
    // The vote is lost with the log. Raft requires a leader's term to be later than that of every
    // existing entry.
    if let Some(applied) = applied {
        log.assume_vote(applied.leader_id.term, member_id);
    }
    let unapplied = log
        .read_from(applied.map_or(0, |applied| applied.index + 1))
        .map_err(|error| start_error(&error))?;
    state.apply(unapplied).map_err(|error| start_error(&error))?;
    let initial_urls = options
        .initial_cluster
        .iter()
        .filter(|(name, _)| *name == options.name)
        .map(|(_, url)| url.clone());
    let urls = if options.advertise_peer_urls.is_empty() {
        initial_urls.collect()
    } else {
        options.advertise_peer_urls.clone()
    };
    let members =
        BTreeMap::from([(member_id, Peer { name: options.name.clone(), urls, learner: false })]);
    let membership = Membership::new(vec![BTreeSet::from([member_id])], members)
        .map_err(|error| start_error(&error))?;
    state.replace_membership(membership).map_err(|error| start_error(&error))?;
    state.flush().map_err(|error| start_error(&error))?;
    tracing::warn!(
        "forced a new single-member cluster; the other members must be removed and added again"
    );
    Ok(())
}
