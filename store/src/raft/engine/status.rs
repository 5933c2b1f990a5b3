//! Queries of the Raft state. Synchronous methods return what openraft published last; async methods read the state on openraft's
//! task, in order with its other work.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, ServerState};

use super::Engine;
use crate::error::Error;
use crate::raft::types::{Config, LeaderId, LogId, StoredMembership, Vote};

/// How far a member's log has come; 0 where there is nothing yet.
#[derive(Clone, Copy, Debug)]
pub struct Indexes {
    /// The first entry that is not purged.
    pub first: u64,
    /// The last entry.
    pub last: u64,
    /// The last one that a quorum is known to have.
    pub committed: u64,
    /// The last one that is applied here.
    pub applied: u64,
}

/// Where a member stands among the others.
pub struct Role {
    /// Who leads, if that is known.
    pub leader: Option<LeaderId>,
    /// The term of its vote.
    pub term: u64,
    /// Whether it acts as the leader.
    pub leads: bool,
    /// The membership in force, applied or not.
    pub membership: Arc<StoredMembership>,
}

/// A member's role, as it changes. No commit wakes who waits here.
pub struct Roles(WatchReceiverOf<Config, RaftServerMetrics<Config>>);

impl Roles {
    /// The one that it has now.
    pub fn now(&mut self) -> Role {
        let now = self.0.borrow_and_update();
        Role {
            leader: now.current_leader.map(|_| now.vote.leader_id),
            term: now.vote.leader_id.term,
            leads: now.state == ServerState::Leader,
            membership: now.membership_config.clone(),
        }
    }

    /// Waits until it may be another one than was told last.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.0.changed().await.map_err(|_| Error::Stopped)
    }
}

/// What a leader knows at one moment, once it has committed something of its own.
pub struct Lead {
    /// Itself.
    pub leader: LeaderId,
    /// The last index that it may have acknowledged.
    pub committed: u64,
    /// The membership in force.
    pub membership: Arc<StoredMembership>,
}

impl Engine {
    /// This member's role, from now on.
    #[must_use]
    pub fn roles(&self) -> Roles {
        Roles(self.raft.server_metrics())
    }

    /// The membership in force, applied or not.
    #[must_use]
    pub fn membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// How far this member's log has come.
    #[must_use]
    pub fn indexes(&self) -> Indexes {
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        Indexes {
            first: data.purged.map_or(0, |purged| purged.index + 1),
            last: index(data.last_log),
            committed: index(data.cluster_committed),
            applied: index(data.last_applied),
        }
    }

    /// How much of the log a member has, as far as its leader knows, and how much there is.
    #[must_use]
    pub fn progress(&self, member: u64) -> (u64, u64) {
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let matched = data.replication.as_ref().and_then(|replication| replication.get(&member)).copied().flatten();
        (index(if member == self.member { data.last_log } else { matched }), index(data.last_log))
    }

    /// Who has answered this member as its leader less than so long ago.
    #[must_use]
    pub fn answering(&self, within: Duration) -> Vec<u64> {
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let acks = data.heartbeat.iter().flatten();
        acks.filter(|(_, last)| last.is_some_and(|last| last.elapsed() < within)).map(|(id, _)| *id).collect()
    }

    /// How long ago a quorum answered this member as its leader.
    #[must_use]
    pub fn quorum_silence(&self) -> Option<Duration> {
        self.raft.data_metrics().borrow_watched().last_quorum_acked.map(|acked| acked.elapsed())
    }

    /// Why consensus has ended, if it has and says so.
    #[must_use]
    pub fn failure(&self) -> Option<String> {
        self.raft.metrics().borrow_watched().running_state.as_ref().err().map(|why| format!("{why:?}"))
    }

    /// This member's vote, as it is after this call began.
    pub async fn vote(&self) -> Result<Vote, Error> {
        self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|_| Error::Stopped)
    }

    /// What this member knows as the leader, after this call began.
    ///
    /// # Errors
    /// It does not lead, or has committed nothing of its own yet.
    pub async fn lead(&self) -> Result<Lead, Error> {
        let member = self.member;
        let read = self.raft.with_raft_state(move |state| {
            let vote: Vote = *state.vote_ref();
            let committed = state.local_committed().filter(|committed| committed.leader_id == vote.leader_id)?;
            let leads = vote.committed && vote.leader_id.node_id == member;
            let membership = state.membership_state.effective().clone();
            leads.then_some(Lead { leader: vote.leader_id, committed: committed.index, membership })
        });
        read.await.map_err(|_| Error::Stopped)?.ok_or(Error::NotLeader)
    }
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}
