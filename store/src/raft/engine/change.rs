//! Executes membership changes in Raft. `service::members` decides whether a change is allowed.

use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use super::Engine;
use crate::error::Error;
use crate::raft::types::{Config, Peer};

/// A single membership change.
#[derive(Debug)]
pub enum MembershipChange {
    /// Adds a member as a learner.
    Add(u64, Peer),
    /// Replaces a member's peer information.
    Update(u64, Peer),
    /// Replaces a learner's peer information and makes it a voter.
    Promote(u64, Peer),
    /// Removes a voting member.
    RemoveVoter(u64),
    /// Removes a non-voting member.
    RemoveLearner(u64),
}

impl Engine {
    /// Executes a change on the leader and returns its log index.
    pub async fn change(&self, requested: MembershipChange) -> Result<u64, Error> {
        let set_node = |id, peer| ChangeMembers::SetNodes([(id, peer)].into());
        let change: ChangeMembers<u64, Peer> = match requested {
            MembershipChange::Add(id, peer) => ChangeMembers::AddNodes([(id, peer)].into()),
            MembershipChange::Update(id, peer) => set_node(id, peer),
            MembershipChange::Promote(id, peer) => ChangeMembers::Batch(vec![
                set_node(id, peer),
                ChangeMembers::AddVoterIds([id].into()),
            ]),
            MembershipChange::RemoveVoter(id) => ChangeMembers::RemoveVoters([id].into()),
            MembershipChange::RemoveLearner(id) => ChangeMembers::RemoveNodes([id].into()),
        };
        match self.raft.change_membership(change, false).await {
            Ok(written) => Ok(written.log_id.index),
            Err(RaftError::APIError(error)) => Err(to_store_error(&error)),
            Err(RaftError::Fatal(_)) => Err(Error::Stopped),
        }
    }
}

fn to_store_error(error: &ClientWriteError<Config>) -> Error {
    match error {
        ClientWriteError::ForwardToLeader(_) => Error::NotLeader,
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => {
            Error::LeaderChanged
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::LearnerNotFound(_)) => {
            Error::MemberNotFound
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::EmptyMembership(_)) => {
            Error::MemberNotEnoughStarted
        }
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_)) => {
            Error::LeaderChanged
        }
        other => Error::Internal(other.to_string()),
    }
}
