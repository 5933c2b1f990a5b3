//! Executes membership changes in Raft. `service::members` decides whether a change is allowed.

use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use super::Engine;
use crate::error::Error;
use crate::raft::types::{Config, Peer};

/// One change.
#[derive(Debug)]
pub enum Step {
    /// A member joins, without a vote.
    Add(u64, Peer),
    /// A member is described anew.
    Update(u64, Peer),
    /// The same, and it votes from now on.
    Promote(u64, Peer),
    /// A member that votes goes.
    RemoveVoter(u64),
    /// A member that does not vote goes.
    RemoveLearner(u64),
}

impl Engine {
    /// Makes a change, as the leader; returns where it stands in the log.
    pub async fn change(&self, step: Step) -> Result<u64, Error> {
        let describe = |id, peer| ChangeMembers::SetNodes([(id, peer)].into());
        let change: ChangeMembers<u64, Peer> = match step {
            Step::Add(id, peer) => ChangeMembers::AddNodes([(id, peer)].into()),
            Step::Update(id, peer) => describe(id, peer),
            Step::Promote(id, peer) => ChangeMembers::Batch(vec![describe(id, peer), ChangeMembers::AddVoterIds([id].into())]),
            Step::RemoveVoter(id) => ChangeMembers::RemoveVoters([id].into()),
            Step::RemoveLearner(id) => ChangeMembers::RemoveNodes([id].into()),
        };
        match self.raft.change_membership(change, false).await {
            Ok(written) => Ok(written.log_id.index),
            Err(RaftError::APIError(error)) => Err(refusal(&error)),
            Err(RaftError::Fatal(_)) => Err(Error::Stopped),
        }
    }
}

fn refusal(error: &ClientWriteError<Config>) -> Error {
    match error {
        ClientWriteError::ForwardToLeader(_) => Error::NotLeader,
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::InProgress(_)) => Error::LeaderChanged,
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::LearnerNotFound(_)) => Error::MemberNotFound,
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::EmptyMembership(_)) => Error::MemberNotEnoughStarted,
        ClientWriteError::ChangeMembershipError(ChangeMembershipError::UncommittedLeaderLog(_)) => Error::LeaderChanged,
        other => Error::Internal(other.to_string()),
    }
}
