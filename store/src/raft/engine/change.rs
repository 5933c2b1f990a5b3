//! Executes membership changes in Raft. `service::members` decides whether a change is allowed.

use openraft::ChangeMembers;
use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};

use super::Engine;
use crate::error::Error;
use crate::raft::types::{Config, Peer};

/// A single membership change.
#[derive(Debug)]
pub enum Step {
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
    pub async fn change(&self, step: Step) -> Result<u64, Error> {
        let describe = |id, peer| ChangeMembers::SetNodes([(id, peer)].into());
        let change: ChangeMembers<u64, Peer> = match step {
            Step::Add(id, peer) => ChangeMembers::AddNodes([(id, peer)].into()),
            Step::Update(id, peer) => describe(id, peer),
            Step::Promote(id, peer) => ChangeMembers::Batch(vec![
                describe(id, peer),
                ChangeMembers::AddVoterIds([id].into()),
            ]),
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
