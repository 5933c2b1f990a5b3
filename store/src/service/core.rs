//! The state that all parts of a running member share.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use wire_pb::peer_client::PeerClient;

use super::leader_contact::LeaderContact;
use super::lessor::Lessor;
use super::membership::Reachable;
use super::options::Options;
use super::reachability::Callers;
use super::waiters::Waiters;
use crate::auth::Caller;
use crate::error::Error;
use crate::fail_points::{self, FailPoint};
use crate::kv::Leadership;
use crate::metrics::Metrics;
use crate::raft::engine::Engine;
use crate::raft::framed::unary::{Answer, Question, Unanswered};
use crate::raft::log::LogStore;
use crate::raft::network::Network;
use crate::raft::traffic::Line;
use crate::raft::types::{LeaderId, StoredMembership};
use crate::state::compact::Pace;
use crate::state::store::State;

/// A reader that waits for a confirmation; it gets the index to wait for.
pub type Confirmation = oneshot::Sender<Result<u64, Error>>;

/// The shared part.
pub struct Core {
    /// What it was started with.
    pub options: Options,
    /// The address on which clients are really served.
    pub client_address: crate::address::Address,
    /// The cluster.
    pub cluster_id: u64,
    /// This member.
    pub member_id: u64,
    /// The state machine.
    pub state: Arc<State>,
    /// The log.
    pub log: LogStore,
    /// Who waits for what.
    pub waiters: Arc<Waiters>,
    /// Counters.
    pub metrics: Arc<Metrics>,
    /// Set once it runs.
    pub raft: OnceLock<Engine>,
    /// Makes connections.
    pub network: Network,
    /// Since when members answer without a break, while this member leads.
    pub reachable: Reachable,
    /// Held by whoever changes the membership, from the look at the rules to the last step.
    pub changing: tokio::sync::Mutex<()>,
    /// Who has called it since it leads.
    pub callers: Callers,
    /// When it heard of its leader last.
    pub heard: LeaderContact,
    /// The leader this member follows, and its term: whom it asks.
    pub leader: watch::Sender<Option<LeaderId>>,
    /// What users are told: the same, unless the leader has been silent for too long.
    pub leadership: watch::Sender<Leadership>,
    /// Readers that wait for a confirmation.
    pub confirmations: mpsc::Sender<Confirmation>,
    /// Deadlines of leases, while this member leads.
    pub lessor: Lessor,
    /// Set once this member introduced itself to a cluster that works.
    pub ready: watch::Sender<bool>,
    /// The others say that this member is no longer one of them.
    pub removed: CancellationToken,
    /// Ends everything.
    pub stop: CancellationToken,
    /// The tasks that hold the clients' ports.
    pub listeners: TaskTracker,
    /// Where consensus runs.
    pub runtime: tokio::runtime::Handle,
}

impl Core {
    /// How fast this member cleans up after compactions.
    pub fn cleaning_pace(&self) -> Pace {
        let (step, pause) = self.options.compaction_steps;
        Pace { step, pause, stop: self.stop.clone() }
    }

    /// The running Raft.
    pub fn raft(&self) -> Result<&Engine, Error> {
        self.raft.get().ok_or(Error::Stopped)
    }

    /// Brings the counters of the log up to date.
    pub fn note_progress(&self) {
        let Ok(raft) = self.raft() else { return };
        let now = raft.indexes();
        self.metrics.proposals_committed.set(now.committed.cast_signed());
        self.metrics.proposals_applied.set(now.applied.cast_signed());
    }

    /// The leader, if this member knows one.
    #[must_use]
    pub fn leader(&self) -> Option<LeaderId> {
        *self.leader.borrow()
    }

    /// Whether this member leads.
    #[must_use]
    pub fn leads(&self) -> bool {
        self.leader().is_some_and(|leader| leader.node_id == self.member_id)
    }

    /// Whether this member's vote is the only one.
    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.membership().is_ok_and(|membership| membership.membership().voter_ids().eq([self.member_id]))
    }

    /// The membership in force, applied or not.
    pub fn membership(&self) -> Result<Arc<StoredMembership>, Error> {
        Ok(self.raft()?.membership())
    }

    /// A connection to a leader.
    pub fn peer(&self, leader: LeaderId) -> Result<PeerClient<Line>, Error> {
        self.peer_of(leader.node_id)
    }

    /// Asks a leader something that is asked often.
    pub async fn ask(&self, leader: LeaderId, question: Question) -> Result<Answer, Unanswered> {
        self.ask_member(leader.node_id, question).await
    }

    /// Asks any member.
    pub async fn ask_member(&self, member: u64, question: Question) -> Result<Answer, Unanswered> {
        self.network.ask(member, &self.url_of(member)?, question).await
    }

    /// The same on a connection that this member has made.
    pub async fn ask_by_call(&self, leader: LeaderId, question: Question) -> Result<Answer, Unanswered> {
        self.network.ask_by_call(leader.node_id, &self.url_of(leader.node_id)?, question).await
    }

    fn url_of(&self, member: u64) -> Result<String, Unanswered> {
        let membership = self.membership();
        let url = membership.as_ref().ok().and_then(|known| Some(known.membership().get_node(&member)?.url().to_owned()));
        // A member that has just joined hears of a leader before it knows where that is.
        url.ok_or_else(|| Unanswered::Unasked(std::io::ErrorKind::NotFound.into()))
    }

    /// A connection to a member.
    pub fn peer_of(&self, member: u64) -> Result<PeerClient<Line>, Error> {
        let membership = self.membership()?;
        let url = membership.membership().get_node(&member).ok_or(Error::MemberNotFound)?.url();
        Ok(self.peer_at(member, url))
    }

    /// The same, where its URL is known.
    pub fn peer_at(&self, member: u64, url: &str) -> PeerClient<Line> {
        // Lazy channels spawn tasks where they are made.
        let _entered = self.runtime.enter();
        self.network.shared_client(member, url)
    }

    /// Proposes a batch to this member as exactly that leader. False: certainly not in the log.
    /// An error: unknown.
    pub async fn propose_here(&self, leader: LeaderId, batch: Bytes) -> Result<bool, Error> {
        fail_points::pass(FailPoint::BeforeLeaderSend).await;
        self.raft()?.propose(leader, batch).await
    }

    /// Confirms with a quorum that this member leads; one round serves all that wait.
    pub async fn confirm_as_leader(&self) -> Result<u64, Error> {
        if !self.leads() {
            return Err(Error::NotLeader);
        }
        let (sender, receiver) = oneshot::channel();
        self.confirmations.try_send(sender).map_err(|_| Error::TooManyRequests)?;
        receiver.await.map_err(|_| Error::Stopped)?
    }

    /// Renews or reads a lease's time, which only the leader keeps.
    pub async fn lease_time_as_leader(&self, request: wire_pb::LeaseTimeRequest) -> Result<wire_pb::LeaseTimeResponse, Error> {
        let leader = self.leader().filter(|leader| leader.node_id == self.member_id).ok_or(Error::NotLeader)?;
        if self.state.lease_terms(request.id).is_none() {
            // Granted a moment ago and not applied here yet?
            let index = self.confirm_as_leader().await?;
            self.wait_applied(index).await?;
        }
        fail_points::pass(FailPoint::BeforeLeaseRenewed).await;
        let Some(lease) = self.state.lease_terms(request.id) else {
            return Ok(Default::default());
        };
        let left = if lease.remaining > 0 { lease.remaining } else { lease.ttl };
        // Asked again until it is gone, or somebody else leads.
        let remaining = self
            .lessor
            .time(leader, ((request.id, lease.granted), lease.ttl, left), request.renew)
            .ok_or(Error::LeaseNotFound)?;
        // Another leader, if there is one, knows nothing of this renewal, and ends the lease by its own time. And its end may have been
        // decided already.
        let index = self.confirm_as_leader().await?;
        if self.leader() != Some(leader) {
            // It was deposed while it waited for its round, which then asked the next leader, as for a follower's read.
            return Err(Error::NotLeader);
        }
        self.wait_applied(index).await?;
        self.stop.run_until_cancelled(self.lessor.noted(lease.ttl)).await.ok_or(Error::Stopped)?;
        let Some(lease) = self.state.lease_terms(request.id) else {
            return Ok(Default::default());
        };
        if request.renew && lease.remaining > 0 {
            // Otherwise the next leader would end it too early.
            let noted = wire_pb::lease_checkpoint::Remaining { id: request.id, seconds: 0, granted: lease.granted };
            let operation = wire_pb::proposal::Operation::LeaseCheckpoint(wire_pb::LeaseCheckpoint { leases: vec![noted] });
            super::propose::submit(self, &Caller::Trusted, operation).await?;
        }
        Ok(wire_pb::LeaseTimeResponse { found: true, granted_seconds: lease.ttl, remaining_seconds: remaining })
    }

    /// Waits until an entry is applied here; returns when that began.
    pub async fn wait_applied(&self, index: u64) -> Result<Instant, Error> {
        let mut applied = self.state.applied_index();
        let waiting = applied.wait_for(|applied| *applied >= index);
        let begin = Instant::now();
        match tokio::time::timeout_at(begin + crate::limits::PROPOSAL_TIMEOUT, waiting).await {
            Ok(Ok(_)) => Ok(begin),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::TimeoutWaitAppliedIndex),
        }
    }
}
