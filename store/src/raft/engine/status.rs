//! Queries of the Raft state. Synchronous methods return what openraft published last; async
//! methods read the state on openraft's task, in order with its other work.

use std::sync::Arc;
use std::time::Duration;

use openraft::async_runtime::WatchReceiver;
use openraft::metrics::RaftServerMetrics;
use openraft::type_config::alias::WatchReceiverOf;
use openraft::{Instant as _, ServerState};

use super::Engine;
use crate::error::Error;
use crate::raft::types::{Config, LeaderId, LogId, StoredMembership, Vote};

/// A member's log indexes; 0 if there is no such entry yet.
#[derive(Clone, Copy, Debug)]
pub struct Indexes {
    /// The first entry that is not purged.
    pub first: u64,
    /// The last entry.
    pub last: u64,
    /// The last entry known to be committed.
    pub committed: u64,
    /// The last entry applied by this member.
    pub applied: u64,
}

/// A member's Raft role and view of the cluster.
pub struct Role {
    /// The current leader, if known.
    pub leader: Option<LeaderId>,
    /// The term of the member's vote.
    pub term: u64,
    /// Whether the member is the leader.
    pub leads: bool,
    /// The effective membership, which may not be applied yet.
    pub membership: Arc<StoredMembership>,
}

/// A subscription to a member's role. Commits do not wake its waiters.
pub struct RoleWatcher(WatchReceiverOf<Config, RaftServerMetrics<Config>>);

impl RoleWatcher {
    /// Returns the current role and marks it as seen.
    pub fn current(&mut self) -> Role {
        let metrics = self.0.borrow_and_update();
        Role {
            leader: metrics.current_leader.map(|_| metrics.vote.leader_id),
            term: metrics.vote.leader_id.term,
            leads: metrics.state == ServerState::Leader,
            membership: metrics.membership_config.clone(),
        }
    }

    /// Waits until the role may have changed since it was last seen.
    pub async fn changed(&mut self) -> Result<(), Error> {
        self.0.changed().await.map_err(|_| Error::Stopped)
    }
}

/// A consistent view of a leader's state, available once it has committed an entry in its own term.
pub struct LeaderStatus {
    /// The leader's ID and term.
    pub leader: LeaderId,
    /// The commit index, which covers every write that the leader may have acknowledged.
    pub committed: u64,
    /// The effective membership.
    pub membership: Arc<StoredMembership>,
}

impl Engine {
    /// Subscribes to changes of this member's role.
    #[must_use]
    pub fn roles(&self) -> RoleWatcher {
        RoleWatcher(self.raft.server_metrics())
    }

    /// The effective membership, which may not be applied yet.
    #[must_use]
    pub fn membership(&self) -> Arc<StoredMembership> {
        self.raft.server_metrics().borrow_watched().membership_config.clone()
    }

    /// This member's log indexes.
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

    /// On the leader, returns a member's match index and the last log index.
    #[must_use]
    pub fn progress(&self, member: u64) -> (u64, u64) {
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let matched = data
            .replication
            .as_ref()
            .and_then(|replication| replication.get(&member))
            .copied()
            .flatten();
        (index(if member == self.member { data.last_log } else { matched }), index(data.last_log))
    }

    /// The members that acknowledged this leader less than `within` ago.
    #[must_use]
    pub fn active_members(&self, within: Duration) -> Vec<u64> {
        let data = self.raft.data_metrics();
        let data = data.borrow_watched();
        let acks = data.heartbeat.iter().flatten();
        acks.filter(|(_, last)| last.is_some_and(|last| last.elapsed() < within))
            .map(|(id, _)| *id)
            .collect()
    }

    /// Time since a quorum last acknowledged this member as leader.
    #[must_use]
    pub fn time_since_quorum_ack(&self) -> Option<Duration> {
        self.raft.data_metrics().borrow_watched().last_quorum_acked.map(|acked| acked.elapsed())
    }

    /// The fatal error that stopped Raft, if one was reported.
    #[must_use]
    pub fn fatal_error(&self) -> Option<String> {
        self.raft
            .metrics()
            .borrow_watched()
            .running_state
            .as_ref()
            .err()
            .map(|error| format!("{error:?}"))
    }

    /// This member's vote, read after the start of this call.
    pub async fn vote(&self) -> Result<Vote, Error> {
        self.raft.with_raft_state(|state| *state.vote_ref()).await.map_err(|_| Error::Stopped)
    }

    /// This member's leader state, read after the start of this call.
    ///
    /// # Errors
    /// The member is not the leader, or has not committed an entry in its term yet.
    pub async fn leader_status(&self) -> Result<LeaderStatus, Error> {
        let member = self.member;
        let read = self.raft.with_raft_state(move |state| {
            let vote: Vote = *state.vote_ref();
            let committed = state
                .local_committed()
                .filter(|committed| committed.leader_id == vote.leader_id)?;
            let is_leader = vote.committed && vote.leader_id.node_id == member;
            let membership = state.membership_state.effective().clone();
            is_leader.then_some(LeaderStatus {
                leader: vote.leader_id,
                committed: committed.index,
                membership,
            })
        });
        read.await.map_err(|_| Error::Stopped)?.ok_or(Error::NotLeader)
    }
}

fn index(id: Option<LogId>) -> u64 {
    id.map_or(0, |id| id.index)
}
