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
use super::reachability::InboundContacts;
use super::waiters::Waiters;
use crate::auth::Caller;
use crate::error::Error;
use crate::fail_points::{self, FailPoint};
use crate::kv::Leadership;
use crate::metrics::Metrics;
use crate::raft::engine::Engine;
use crate::raft::framed::unary::{Answer, Question, RequestError};
use crate::raft::log::LogStore;
use crate::raft::network::Network;
use crate::raft::traffic::CountingChannel;
use crate::raft::types::{LeaderId, StoredMembership};
use crate::state::compact::Throttle;
use crate::state::store::State;

/// The reply channel of a reader that waits for leadership confirmation. It carries the read index.
pub type Confirmation = oneshot::Sender<Result<u64, Error>>;

/// The shared state of a running member.
pub struct Core {
    /// The options that the member was started with.
    pub options: Options,
    /// The actual bound client address.
    pub client_address: crate::address::Address,
    /// ID of the cluster that this member belongs to.
    pub cluster_id: u64,
    /// This member's ID.
    pub member_id: u64,
    /// The state machine.
    pub state: Arc<State>,
    /// The Raft log.
    pub log: LogStore,
    /// Proposals that are waiting for their results.
    pub waiters: Arc<Waiters>,
    /// The member's Prometheus metrics.
    pub metrics: Arc<Metrics>,
    /// Set once Raft has started.
    pub raft: OnceLock<Engine>,
    /// The peer transport.
    pub network: Network,
    /// The time since which each member has been continuously reachable. Tracked only on the
    /// leader.
    pub reachable: Reachable,
    /// Serializes membership changes, from validation to the last step.
    pub changing: tokio::sync::Mutex<()>,
    /// The members that have dialed this member since it became the leader.
    pub callers: InboundContacts,
    /// The time of the last contact with the leader.
    pub heard: LeaderContact,
    /// The current leader and its term according to Raft. Requests are forwarded to it.
    pub leader: watch::Sender<Option<LeaderId>>,
    /// The leader as reported to clients: like `leader`, but cleared after too long without
    /// contact.
    pub leadership: watch::Sender<Leadership>,
    /// Queue of readers that wait for leadership confirmation.
    pub confirmations: mpsc::Sender<Confirmation>,
    /// Lease deadlines, tracked while this member is the leader.
    pub lessor: Lessor,
    /// Set once this member has published its attributes to a working cluster.
    pub ready: watch::Sender<bool>,
    /// Cancelled when a peer reports that this member has been removed.
    pub removed: CancellationToken,
    /// Cancelled to stop all of the member's tasks.
    pub stop: CancellationToken,
    /// The tasks that own the client listeners.
    pub listeners: TaskTracker,
    /// The runtime that Raft runs on.
    pub runtime: tokio::runtime::Handle,
}

impl Core {
    /// The batch size and pause for physical compaction.
    pub fn compaction_throttle(&self) -> Throttle {
        let (step, pause) = self.options.compaction_steps;
        Throttle { step, pause, stop: self.stop.clone() }
    }

    /// The Raft engine. Fails with `Error::Stopped` if Raft has not started.
    pub fn raft(&self) -> Result<&Engine, Error> {
        self.raft.get().ok_or(Error::Stopped)
    }

    /// Updates the committed and applied index gauges.
    pub fn update_progress_metrics(&self) {
        let Ok(raft) = self.raft() else { return };
        let indexes = raft.indexes();
        self.metrics.proposals_committed.set(indexes.committed.cast_signed());
        self.metrics.proposals_applied.set(indexes.applied.cast_signed());
    }

    /// The current leader, if known.
    #[must_use]
    pub fn leader(&self) -> Option<LeaderId> {
        *self.leader.borrow()
    }

    /// Whether this member is the leader.
    #[must_use]
    pub fn is_leader(&self) -> bool {
        self.leader().is_some_and(|leader| leader.node_id == self.member_id)
    }

    /// Whether this member is the only voter.
    #[must_use]
    pub fn is_only_voter(&self) -> bool {
        self.membership()
            .is_ok_and(|membership| membership.membership().voter_ids().eq([self.member_id]))
    }

    /// The effective membership, which may not be applied yet.
    pub fn membership(&self) -> Result<Arc<StoredMembership>, Error> {
        Ok(self.raft()?.membership())
    }

    /// The shared gRPC client for a leader.
    pub fn leader_client(&self, leader: LeaderId) -> Result<PeerClient<CountingChannel>, Error> {
        self.peer_client(leader.node_id)
    }

    /// Sends a unary request to a leader over the framed protocol.
    pub async fn send_to_leader(
        &self,
        leader: LeaderId,
        request: Question,
    ) -> Result<Answer, RequestError> {
        self.send_to_member(leader.node_id, request).await
    }

    /// Sends a unary request to any member over the framed protocol.
    pub async fn send_to_member(
        &self,
        member: u64,
        request: Question,
    ) -> Result<Answer, RequestError> {
        self.network.send(member, &self.url_of(member)?, request).await
    }

    /// Like `send_to_leader`, but never uses a reverse connection.
    pub async fn send_direct(
        &self,
        leader: LeaderId,
        request: Question,
    ) -> Result<Answer, RequestError> {
        self.network.send_direct(leader.node_id, &self.url_of(leader.node_id)?, request).await
    }

    fn url_of(&self, member: u64) -> Result<String, RequestError> {
        let membership = self.membership();
        let url = membership
            .as_ref()
            .ok()
            .and_then(|stored| Some(stored.membership().get_node(&member)?.url().to_owned()));
        // A member that has just joined receives the leader's ID before its URL.
        url.ok_or_else(|| RequestError::Unasked(std::io::ErrorKind::NotFound.into()))
    }

    /// The shared gRPC client for a member.
    pub fn peer_client(&self, member: u64) -> Result<PeerClient<CountingChannel>, Error> {
        let membership = self.membership()?;
        let url = membership.membership().get_node(&member).ok_or(Error::MemberNotFound)?.url();
        Ok(self.peer_client_at(member, url))
    }

    /// Like `peer_client`, for a member whose URL is already known.
    pub fn peer_client_at(&self, member: u64, url: &str) -> PeerClient<CountingChannel> {
        // Lazy channels spawn their tasks on the runtime in which they are created.
        let _entered = self.runtime.enter();
        self.network.shared_client(member, url)
    }

    /// Proposes a batch, provided that this member is still `leader`. `Ok(false)` means that the
    /// batch is definitely not in the log; after an error, the outcome is unknown.
    pub async fn propose_locally(&self, leader: LeaderId, batch: Bytes) -> Result<bool, Error> {
        fail_points::evaluate_async(FailPoint::BeforeLeaderSend).await;
        self.raft()?.propose(leader, batch).await
    }

    /// Confirms this member's leadership with a quorum and returns the read index. Concurrent
    /// callers share one round.
    pub async fn confirm_as_leader(&self) -> Result<u64, Error> {
        if !self.is_leader() {
            return Err(Error::NotLeader);
        }
        let (sender, receiver) = oneshot::channel();
        self.confirmations.try_send(sender).map_err(|_| Error::TooManyRequests)?;
        receiver.await.map_err(|_| Error::Stopped)?
    }

    /// Renews a lease or reads its remaining TTL, which only the leader tracks.
    pub async fn lease_time_as_leader(
        &self,
        request: wire_pb::LeaseTimeRequest,
    ) -> Result<wire_pb::LeaseTimeResponse, Error> {
        let leader = self
            .leader()
            .filter(|leader| leader.node_id == self.member_id)
            .ok_or(Error::NotLeader)?;
        if self.state.lease_terms(request.id).is_none() {
            // The lease may have just been granted and not be applied here yet.
            let index = self.confirm_as_leader().await?;
            self.wait_applied(index).await?;
        }
        fail_points::evaluate_async(FailPoint::BeforeLeaseRenewed).await;
        let Some(lease) = self.state.lease_terms(request.id) else {
            return Ok(Default::default());
        };
        let remaining_ttl = if lease.remaining > 0 { lease.remaining } else { lease.ttl };
        // Fails for an expired lease. The caller retries until the lease is revoked or the leader
        // changes.
        let remaining = self
            .lessor
            .remaining_ttl(
                leader,
                ((request.id, lease.granted), lease.ttl, remaining_ttl),
                request.renew,
            )
            .ok_or(Error::LeaseNotFound)?;
        // Confirm leadership: a newer leader would not have this renewal and would expire the lease
        // by its own deadline. The revocation may also be committed already.
        let index = self.confirm_as_leader().await?;
        if self.leader() != Some(leader) {
            // This member was deposed while waiting, so the index came from the next leader, as for
            // a follower read.
            return Err(Error::NotLeader);
        }
        self.wait_applied(index).await?;
        self.stop
            .run_until_cancelled(self.lessor.wait_for_checkpoint(lease.ttl))
            .await
            .ok_or(Error::Stopped)?;
        let Some(lease) = self.state.lease_terms(request.id) else {
            return Ok(Default::default());
        };
        if request.renew && lease.remaining > 0 {
            // Clear the checkpoint, or the next leader would expire the lease too early.
            let checkpoint = wire_pb::lease_checkpoint::Remaining {
                id: request.id,
                seconds: 0,
                granted: lease.granted,
            };
            let operation =
                wire_pb::proposal::Operation::LeaseCheckpoint(wire_pb::LeaseCheckpoint {
                    leases: vec![checkpoint],
                });
            super::propose::submit(self, &Caller::Trusted, operation).await?;
        }
        Ok(wire_pb::LeaseTimeResponse {
            found: true,
            granted_seconds: lease.ttl,
            remaining_seconds: remaining,
        })
    }

    /// Waits until this member has applied `index`. Returns the time at which the wait started.
    pub async fn wait_applied(&self, index: u64) -> Result<Instant, Error> {
        let mut applied = self.state.applied_index();
        let waiting = applied.wait_for(|applied| *applied >= index);
        let started_at = Instant::now();
        match tokio::time::timeout_at(started_at + crate::limits::PROPOSAL_TIMEOUT, waiting).await {
            Ok(Ok(_)) => Ok(started_at),
            Ok(Err(_)) => Err(Error::Stopped),
            Err(_) => Err(Error::TimeoutWaitAppliedIndex),
        }
    }
}
