//! The gRPC service for peers. Frequent messages, such as streamed appends and proposals, use the
//! `framed` protocol instead.

use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::kontiki::store::v1 as pb;
use openraft::raft::{AppendEntriesRequest, AppendError, TransferLeaderRequest, VoteRequest};
use pb::peer_server::Peer as PeerApi;
use tonic::{Request, Response, Status, Streaming};

use super::engine::Engine;
use super::snapshot::{Incoming, ReceiveError};
use super::traffic::MEMBER;
use super::types::{Config, Peer, Raft, Snapshot};
use super::wire::{self, Malformed};
use crate::error::Error;
use crate::log_version::{LogVersion, Versions};
use crate::metrics::snapshots::Transfer;
use crate::service::core::Core;
use crate::state::database::StateError;
use crate::state::rocks::Budget;

/// How long a removed member keeps responding, as in etcd.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_millis(100);

/// The status code returned to a joining member that is too old for the cluster. No other response
/// uses it.
pub const TOO_OLD: tonic::Code = tonic::Code::Aborted;

/// Handles gRPC requests from other members.
pub struct PeerService {
    raft: Raft,
    core: Arc<Core>,
    budget: Arc<Budget>,
}

impl PeerService {
    /// Creates the service for a running Raft instance.
    #[must_use]
    pub fn new(engine: Engine, core: Arc<Core>, budget: Arc<Budget>) -> Self {
        Self { raft: engine.raft, core, budget }
    }
}

impl From<Malformed> for Status {
    fn from(error: Malformed) -> Self {
        Self::invalid_argument(error.to_string())
    }
}

fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(error.to_string())
}

/// Converts a leader's append from protobuf.
pub(super) fn to_append(
    request: pb::AppendRequest,
) -> Result<AppendEntriesRequest<Config>, Malformed> {
    Ok(AppendEntriesRequest {
        vote: wire::to_vote(request.vote.as_ref())?,
        prev_log_id: request.previous.as_ref().map(wire::to_log_id),
        entries: request.entries.into_iter().map(wire::to_entry).collect::<Result<_, _>>()?,
        leader_commit: request.committed.as_ref().map(wire::to_log_id),
    })
}

#[tonic::async_trait]
impl PeerApi for PeerService {
    async fn append_once(
        &self,
        request: Request<pb::AppendRequest>,
    ) -> Result<Response<pb::AppendResponse>, Status> {
        use pb::append_response::Result::{Conflict, HigherVote, Success};
        let request = request.into_inner();
        let has_lost_quorum = request.cut_off;
        let response = self.raft.append_entries(to_append(request)?).await.map_err(stopped)?;
        if !has_lost_quorum && !matches!(response, Err(AppendError::HigherVote(_))) {
            self.core.heard.record();
        }
        let (result, vote) = match response {
            Ok(_) => (Success, None),
            Err(AppendError::Conflict { .. }) => (Conflict, None),
            Err(AppendError::HigherVote(vote)) => (HigherVote, Some(vote)),
        };
        Ok(Response::new(pb::AppendResponse {
            result: result as i32,
            log_id: None,
            vote: vote.as_ref().map(wire::vote),
        }))
    }

    async fn vote(
        &self,
        request: Request<pb::VoteRequest>,
    ) -> Result<Response<pb::VoteResponse>, Status> {
        let request = request.into_inner();
        // Notify a removed member of its removal, or it would campaign forever.
        if request.vote.as_ref().is_some_and(|vote| self.core.state.is_removed(vote.candidate)) {
            return Err(Error::MemberRemoved.into());
        }
        let last_log_id = request.last_log_id.as_ref().map(wire::to_log_id);
        let mut vote_request = VoteRequest::new(wire::to_vote(request.vote.as_ref())?, last_log_id);
        if request.leadership_transfer {
            // The peer protocol does not name the leader that began the transfer, so it overrides
            // the lease of whichever leader this member follows. That is safe, because no read
            // relies on a leader's lease.
            vote_request.leadership_transfer_from = Some(self.core.raft()?.vote().await?);
        }
        let response = if request.pre_vote {
            self.raft.pre_vote(vote_request).await
        } else {
            self.raft.vote(vote_request).await
        };
        let response = response.map_err(stopped)?;
        Ok(Response::new(pb::VoteResponse {
            vote: Some(wire::vote(&response.vote)),
            granted: response.vote_granted,
            last_log_id: response.last_log_id.as_ref().map(wire::log_id),
        }))
    }

    async fn snapshot(
        &self,
        request: Request<Streaming<pb::SnapshotChunk>>,
    ) -> Result<Response<pb::SnapshotResponse>, Status> {
        let member =
            request.metadata().get(MEMBER).and_then(|member| member.to_str().ok()?.parse().ok());
        let known_member = member.filter(|member| self.core.network.may_be_peer(*member));
        let metrics = &self.core.metrics.snapshots;
        let receiving = known_member.map(|member| metrics.receive(member));
        let mut chunks = request.into_inner();
        let to_status = |error: ReceiveError| {
            if let ReceiveError::State(StateError::TooOld(reason)) = &error {
                tracing::error!("{reason}");
                self.core.state.failed().cancel();
            }
            tracing::warn!(?error, "rejected a snapshot");
            Status::new(
                if error.is_corruption() { tonic::Code::DataLoss } else { tonic::Code::Internal },
                error.to_string(),
            )
        };
        let mut incoming = Incoming::new(&self.core.state, self.budget.clone(), metrics.clone())
            .map_err(to_status)?;
        while let Some(chunk) = chunks.message().await? {
            let stored =
                crate::blocking::run(move || incoming.write_chunk(chunk).map(|()| incoming)).await;
            incoming = stored.map_err(stopped)?.map_err(to_status)?;
        }
        let finished = crate::blocking::run(move || incoming.finish()).await;
        let (vote, meta, snapshot) = finished.map_err(stopped)?.map_err(to_status)?;
        tracing::info!(last = ?meta.last_log_id, "received a snapshot");
        receiving.into_iter().for_each(Transfer::done);
        let response = self
            .raft
            .install_full_snapshot(vote, Snapshot { meta, snapshot })
            .await
            .map_err(stopped)?;
        Ok(Response::new(pb::SnapshotResponse { vote: Some(wire::vote(&response.vote)) }))
    }

    async fn transfer_leader(
        &self,
        request: Request<pb::TransferLeaderRequest>,
    ) -> Result<Response<pb::TransferLeaderResponse>, Status> {
        let request = request.into_inner();
        let from = wire::to_vote(request.from.as_ref())?;
        let last_log_id = request.last_log_id.as_ref().map(wire::to_log_id);
        let transfer = TransferLeaderRequest::new(from, request.to, last_log_id);
        let response = self.raft.handle_transfer_leader(transfer).await.map_err(stopped)?;
        let refused = response.err().map(|error| error.to_string()).unwrap_or_default();
        Ok(Response::new(pb::TransferLeaderResponse { refused }))
    }

    async fn lease_time(
        &self,
        request: Request<pb::LeaseTimeRequest>,
    ) -> Result<Response<pb::LeaseTimeResponse>, Status> {
        let request = request.into_inner();
        Ok(Response::new(self.core.lease_time_as_leader(request).await?))
    }

    async fn members(
        &self,
        request: Request<pb::MembersRequest>,
    ) -> Result<Response<pb::MembersResponse>, Status> {
        // Catch up first: a new member calls this RPC right after it was added, possibly through
        // another member.
        crate::service::read_index::wait(&self.core).await?;
        // The server checks the version, so that joining builds that predate log versions are
        // rejected too.
        let joining = Versions::new(
            self.core.state.versions().cluster,
            LogVersion::from_wire(request.into_inner().log_version),
        );
        joining.map_err(|reason| Status::new(TOO_OLD, reason.to_string()))?;
        let (_, membership) = self.core.state.applied();
        let members =
            membership.membership().nodes().map(|(id, peer)| wire::member(*id, peer)).collect();
        Ok(Response::new(pb::MembersResponse { cluster_id: self.core.cluster_id, members }))
    }

    async fn started(
        &self,
        request: Request<pb::StartedRequest>,
    ) -> Result<Response<pb::StartedResponse>, Status> {
        let pb::StartedRequest { member, peer_urls } = request.into_inner();
        let (_, membership) = self.core.state.applied();
        let has_url = |peer: &Peer| peer.urls.iter().any(|url| peer_urls.contains(url));
        let mut candidates = membership
            .membership()
            .nodes()
            .filter(|(_, peer)| has_url(peer))
            .map(|(id, _)| *id)
            .chain([member]);
        let started_member =
            candidates.find(|member| self.core.state.attributes(*member).is_some());
        Ok(Response::new(pb::StartedResponse {
            started: started_member.is_some(),
            member: started_member.unwrap_or_default(),
        }))
    }

    async fn change_membership(
        &self,
        request: Request<pb::ChangeMembershipRequest>,
    ) -> Result<Response<pb::ChangeMembershipResponse>, Status> {
        let index =
            crate::service::membership::change_as_leader(&self.core, request.into_inner()).await?;
        Ok(Response::new(pb::ChangeMembershipResponse { index }))
    }

    async fn removed(
        &self,
        request: Request<pb::RemovedRequest>,
    ) -> Result<Response<pb::RemovedResponse>, Status> {
        if request.into_inner().member == self.core.member_id {
            let removed = self.core.removed.clone();
            // Delay the shutdown: a client that requested the removal through this member is still
            // waiting for its response.
            tokio::spawn(async move {
                tokio::time::sleep(REMOVAL_GRACE_PERIOD).await;
                removed.cancel();
            });
        }
        Ok(Response::new(pb::RemovedResponse {}))
    }

    async fn hash(
        &self,
        request: Request<pb::HashRequest>,
    ) -> Result<Response<pb::HashResponse>, Status> {
        Ok(Response::new(
            crate::service::corruption::hash(&self.core, request.into_inner().revision).await?,
        ))
    }

    async fn log_version(
        &self,
        _request: Request<pb::LogVersionRequest>,
    ) -> Result<Response<pb::LogVersionResponse>, Status> {
        Ok(Response::new(pb::LogVersionResponse {
            version: self.core.options.log_version.number(),
        }))
    }
}
