//! The released names of renamed methods in [`crate::service`].

use std::time::Duration;

use bytes::Bytes;
use kontiki_proto::kontiki::store::v1::peer_client::PeerClient;
use kontiki_proto::kontiki::store::v1::proposal::Operation;
use tokio::time::Instant;

use crate::auth::Caller;
use crate::error::Error;
use crate::raft::framed::unary::{Answer, Question, RequestError};
use crate::raft::traffic::CountingChannel;
use crate::raft::types::LeaderId;
use crate::service::core::Core;
use crate::service::deadlines::{Deadlines, Lease};
use crate::service::handle::Handle;
use crate::service::leader_contact::LeaderContact;
use crate::service::leadership_check::LeaderState;
use crate::service::lessor::Lessor;
use crate::service::options::Options;
use crate::service::reachability::InboundContacts;
use crate::service::start::{Environment, Service, StartError};
use crate::service::waiters::Waiters;
use crate::state::apply::AppliedProposal;
use crate::state::compact::Throttle;

#[doc(hidden)]
impl Core {
    pub fn cleaning_pace(&self) -> Throttle {
        self.compaction_throttle()
    }

    pub fn note_progress(&self) {
        self.update_progress_metrics();
    }

    #[must_use]
    pub fn leads(&self) -> bool {
        self.is_leader()
    }

    #[must_use]
    pub fn is_alone(&self) -> bool {
        self.is_only_voter()
    }

    pub async fn ask(&self, leader: LeaderId, request: Question) -> Result<Answer, RequestError> {
        self.send_to_leader(leader, request).await
    }

    pub async fn ask_member(&self, member: u64, request: Question) -> Result<Answer, RequestError> {
        self.send_to_member(member, request).await
    }

    pub async fn ask_by_call(
        &self,
        leader: LeaderId,
        request: Question,
    ) -> Result<Answer, RequestError> {
        self.send_direct(leader, request).await
    }

    pub fn peer(&self, leader: LeaderId) -> Result<PeerClient<CountingChannel>, Error> {
        self.leader_client(leader)
    }

    pub fn peer_of(&self, member: u64) -> Result<PeerClient<CountingChannel>, Error> {
        self.peer_client(member)
    }

    pub fn peer_at(&self, member: u64, url: &str) -> PeerClient<CountingChannel> {
        self.peer_client_at(member, url)
    }

    pub async fn propose_here(&self, leader: LeaderId, batch: Bytes) -> Result<bool, Error> {
        self.propose_locally(leader, batch).await
    }
}

#[doc(hidden)]
impl Deadlines {
    pub fn begin(&mut self, leader: LeaderId) -> bool {
        self.set_leader(leader)
    }

    pub fn end(
        &mut self,
        leader: LeaderId,
        lease: Lease,
        renew: bool,
        now: Instant,
    ) -> Option<Instant> {
        self.deadline(leader, lease, renew, now)
    }

    pub fn look(&mut self, has_quorum: bool, now: Instant) {
        self.record_scan(has_quorum, now);
    }
}

#[doc(hidden)]
impl Handle {
    pub fn log_begin(&self) -> Result<u64, Error> {
        self.first_log_index()
    }

    pub fn admin(&self) -> Result<(), Error> {
        self.check_admin()
    }

    pub fn is_known(&self) -> Result<(), Error> {
        self.check_authenticated()
    }
}

#[doc(hidden)]
impl LeaderContact {
    pub fn note(&self) {
        self.record();
    }

    pub fn silence(&self) -> Option<Duration> {
        self.elapsed()
    }
}

#[doc(hidden)]
impl LeaderState {
    pub async fn of(core: &Core) -> Result<Self, Error> {
        Self::fetch(core).await
    }

    #[must_use]
    pub fn own(&self) -> (u64, LeaderId) {
        self.local_vote()
    }
}

#[doc(hidden)]
impl Lessor {
    pub fn time(&self, leader: LeaderId, lease: Lease, renew: bool) -> Option<i64> {
        self.remaining_ttl(leader, lease, renew)
    }

    pub async fn noted(&self, ttl: i64) {
        self.wait_for_checkpoint(ttl).await;
    }
}

#[doc(hidden)]
impl Waiters {
    pub fn forget(&self, sequence: u64) -> bool {
        self.abandon(sequence)
    }

    pub fn take(
        &self,
        sequences: &[u64],
        leader: LeaderId,
    ) -> Option<Vec<(u64, Caller, Operation)>> {
        self.mark_sent(sequences, leader)
    }

    pub fn decided(&self, results: Vec<AppliedProposal>) {
        self.complete(results);
    }

    pub fn passed(&self, leader: LeaderId) {
        self.record_applied_leader(leader);
    }

    pub fn has_passed(&self, leader: LeaderId) -> bool {
        self.has_applied(leader)
    }

    pub fn refused(&self, sequences: &[u64], leader: Option<LeaderId>) {
        self.requeue_rejected(sequences, leader);
    }

    pub fn undecided(&self) -> Vec<u64> {
        self.in_flight()
    }

    pub fn lost(&self, in_flight: &[u64]) {
        self.fail_indeterminate(in_flight);
    }
}

#[doc(hidden)]
impl InboundContacts {
    pub fn note(&self, member: u64, now: Instant) {
        self.record(member, now);
    }
}

#[doc(hidden)]
impl Service {
    pub async fn start_within(
        options: Options,
        environment: Environment,
    ) -> Result<Handle, StartError> {
        Self::start_in_environment(options, environment).await
    }
}
