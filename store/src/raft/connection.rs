//! The connection to one peer, as openraft uses it: appends, heartbeats, votes and snapshots.

use std::future::Future;
use std::io::Error as IoError;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::{Stream, StreamExt};
use kontiki_proto::kontiki::store::v1 as pb;
use openraft::OptionalSend;
use openraft::base::{BoxFuture, BoxStream};
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{RPCOption, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendError, AppendResult, SnapshotResponse, TransferLeaderRequest,
    TransferLeaderResponse, VoteRequest, VoteResponse,
};
use pb::peer_client::PeerClient;
use tokio::time::Instant;
use tonic::{Code, Request, Status};

use super::framed::appends::AppendChannel;
use super::framed::heartbeats::Heartbeats;
use super::network::Network;
use super::snapshot::{Outgoing, SnapshotHandle};
use super::traffic::CountingChannel;
use super::types::{Config, Peer, Snapshot, Vote};
use super::wire::{self, Malformed};
use crate::error::Error;
use crate::fail_points::{self, FailPoint};
use crate::metrics::peers::PeerCounters;

/// A vote request's deadline, in minimum election timeouts. On a machine whose CPUs are saturated
/// no member responds within one. A late response is safe: it counts only for the election that
/// requested it.
const VOTE_TIMEOUT_FACTOR: u32 = 10;

/// Whether the time since the previous heartbeat indicates an overloaded leader. The threshold is
/// etcd's.
fn is_late(last: Option<Instant>, now: Instant, interval: Duration) -> bool {
    last.is_some_and(|last| now - last > interval * 2)
}

/// A connection to one peer. Replication and heartbeats use separate instances.
pub struct Connection {
    network: Network,
    target: u64,
    url: String,
    client: PeerClient<CountingChannel>,
    counters: PeerCounters,
    /// Whether several appends may be in flight at once.
    pipelined: bool,
    /// The channel for streamed appends.
    appends: AppendChannel,
    heartbeats: Heartbeats,
    /// When the last heartbeat was due.
    last_heartbeat: Option<Instant>,
}

impl Connection {
    /// A `pipelined` connection allows several appends in flight. A non-pipelined connection sends
    /// each streamed append as a heartbeat.
    pub(super) fn new(network: &Network, target: u64, node: &Peer, pipelined: bool) -> Self {
        let network = network.clone();
        let url = node.url().to_owned();
        let client = network.client(target, &url);
        let counters = network.metrics.peers.counters(target);
        Self {
            network,
            target,
            url,
            client,
            counters,
            pipelined,
            appends: AppendChannel::default(),
            heartbeats: Heartbeats::default(),
            last_heartbeat: None,
        }
    }

    /// Replaces the connections if the peer's URL has changed.
    fn refresh_url(&mut self) {
        if let Some(url) = self.network.url_of(self.target).filter(|url| *url != self.url) {
            self.client = self.network.client(self.target, &url);
            self.appends = AppendChannel::default();
            self.heartbeats = Heartbeats::default();
            self.url = url;
        }
    }

    /// The gRPC client for the peer's current URL.
    fn client(&mut self) -> &mut PeerClient<CountingChannel> {
        self.refresh_url();
        &mut self.client
    }
}

fn rpc_error(status: &Status) -> RPCError<Config> {
    match status.code() {
        Code::Unavailable => RPCError::Unreachable(Unreachable::new(status)),
        _ => RPCError::Network(NetworkError::new(status)),
    }
}

fn unreachable(error: &IoError) -> RPCError<Config> {
    RPCError::Unreachable(Unreachable::new(error))
}

fn malformed(error: &Malformed) -> RPCError<Config> {
    RPCError::Network(NetworkError::new(error))
}

/// Wraps a message in a request with a timeout.
fn request<T>(message: T, timeout: Duration) -> Request<T> {
    let mut request = Request::new(message);
    request.set_timeout(timeout);
    request
}

fn append_request(append: &AppendEntriesRequest<Config>) -> pb::AppendRequest {
    pb::AppendRequest {
        vote: Some(wire::vote(&append.vote)),
        previous: append.prev_log_id.as_ref().map(wire::log_id),
        entries: append.entries.iter().map(wire::entry).collect(),
        committed: append.leader_commit.as_ref().map(wire::log_id),
        unanswered: false,
        cluster: 0,
        cut_off: false,
    }
}

/// Converts the appends of one stream to messages. Only the first message carries the cluster ID.
/// An empty append that directly follows sent entries only advances the commit index, so it is
/// marked as needing no response: the acknowledgement of those entries carries the same
/// information.
fn messages(mut cluster: u64) -> impl FnMut(AppendEntriesRequest<Config>) -> pb::AppendRequest {
    let mut sent = None;
    move |append| {
        let skip_response =
            append.entries.is_empty() && sent.is_some() && append.prev_log_id == sent;
        sent = append.entries.last().map(|entry| entry.log_id).or(sent);
        pb::AppendRequest {
            unanswered: skip_response,
            cluster: std::mem::take(&mut cluster),
            ..append_request(&append)
        }
    }
}

fn stream_result(response: &pb::AppendResponse) -> Result<AppendResult<Config>, Malformed> {
    use pb::append_response::Result::{Conflict, HigherVote, Partial, Success};
    let log_id = response.log_id.as_ref().map(wire::to_log_id);
    Ok(match response.result() {
        Success | Partial => Ok(log_id),
        // Without a hint, the leader finds the matching entry by binary search.
        Conflict => Err(AppendError::Conflict {
            log_id: log_id.ok_or(Malformed("conflict without a log ID"))?,
            hint: None,
        }),
        HigherVote => Err(AppendError::HigherVote(wire::to_vote(response.vote.as_ref())?)),
    })
}

impl RaftNetworkV2<Config> for Connection {
    type SnapshotData = SnapshotHandle;

    async fn append_entries(
        &mut self,
        rpc: AppendEntriesRequest<Config>,
        option: RPCOption,
    ) -> Result<AppendResult<Config>, RPCError<Config>> {
        use pb::append_response::Result::{Conflict, HigherVote, Partial, Success};
        let has_lost_quorum = self.network.has_lost_quorum.load(Ordering::Relaxed);
        let message = pb::AppendRequest { cut_off: has_lost_quorum, ..append_request(&rpc) };
        let response = self.client().append_once(request(message, option.hard_ttl())).await;
        let response = response.map_err(|status| rpc_error(&status))?.into_inner();
        // A unary response omits a log ID that the request implies.
        let log_id = match response.result() {
            Success => rpc
                .entries
                .last()
                .map(|entry| entry.log_id)
                .or(rpc.prev_log_id)
                .as_ref()
                .map(wire::log_id),
            Conflict => rpc.prev_log_id.as_ref().map(wire::log_id),
            Partial | HigherVote => response.log_id,
        };
        stream_result(&pb::AppendResponse { log_id, ..response }).map_err(|error| malformed(&error))
    }

    fn stream_append<'s, S>(
        &'s mut self,
        input: S,
        option: RPCOption,
    ) -> BoxFuture<
        's,
        Result<BoxStream<'s, Result<AppendResult<Config>, RPCError<Config>>>, RPCError<Config>>,
    >
    where
        S: Stream<Item = AppendEntriesRequest<Config>> + OptionalSend + Unpin + 'static,
    {
        if !self.pipelined {
            // openraft sends no other heartbeat while it waits for this one, so a lost connection
            // must end the wait.
            let deadline = option.hard_ttl();
            let responses =
                futures::stream::unfold((self, input), move |(connection, mut input)| async move {
                    let append = input.next().await?;
                    let response =
                        tokio::time::timeout(deadline, connection.heartbeat(&append)).await;
                    let response = response.unwrap_or_else(|elapsed| {
                        Err(RPCError::Network(NetworkError::new(&elapsed)))
                    });
                    Some((response, (connection, input)))
                });
            return Box::pin(async move {
                let responses: BoxStream<'s, _> = Box::pin(responses);
                Ok(responses)
            });
        }
        Box::pin(async move {
            self.refresh_url();
            let has_lost_quorum = self.network.has_lost_quorum.clone();
            let add_quorum_flag = move |message: pb::AppendRequest| pb::AppendRequest {
                cut_off: has_lost_quorum.load(Ordering::Relaxed),
                ..message
            };
            let requests = input.map(messages(self.network.cluster())).map(add_quorum_flag);
            let opened = self.appends.stream(&self.network, self.target, &self.url, requests).await;
            let responses = opened.map_err(|error| {
                self.counters.failures.inc();
                unreachable(&error)
            })?;
            let results = responses.map(|response| {
                let response = response.map_err(|error| unreachable(&error))?;
                stream_result(&response).map_err(|error| malformed(&error))
            });
            let results: BoxStream<'s, _> = Box::pin(results);
            Ok(results)
        })
    }

    async fn vote(
        &mut self,
        rpc: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        self.request_vote(rpc, &option, false).await
    }

    async fn pre_vote(
        &mut self,
        rpc: VoteRequest<Config>,
        option: RPCOption,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        self.request_vote(rpc, &option, true).await
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        _snapshot: Snapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<Config>, StreamingError<Config>> {
        let transfer = self.network.metrics.snapshots.send(self.target);
        let state = self.network.state.clone();
        let outgoing = crate::blocking::run(move || Outgoing::new(&state, Some(&vote))).await;
        let streaming_error = |error: &dyn std::fmt::Display| {
            StreamingError::Network(NetworkError::from_string(error))
        };
        let outgoing = outgoing
            .map_err(|error| streaming_error(&error))?
            .map_err(|error| streaming_error(&error))?;
        let sending = self.client().snapshot(chunks(outgoing));
        let response = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            response = sending => response,
        };
        if response.as_ref().is_err_and(|status| status.code() == Code::DataLoss) {
            // The follower reports a corrupt snapshot, so verify the local state. If the local
            // state is corrupt, another member must take over as leader, or this member would
            // resend the snapshot forever.
            let state = self.network.state.clone();
            drop(crate::blocking::run(move || state.verify()).await);
        }
        let response = response.map_err(|status| match status.code() {
            Code::Unavailable => StreamingError::Unreachable(Unreachable::new(&status)),
            _ => StreamingError::Network(NetworkError::new(&status)),
        })?;
        transfer.mark_succeeded();
        let vote = wire::to_vote(response.into_inner().vote.as_ref());
        Ok(SnapshotResponse {
            vote: vote.map_err(|error| StreamingError::Network(NetworkError::new(&error)))?,
        })
    }

    async fn transfer_leader(
        &mut self,
        req: TransferLeaderRequest<Config>,
        option: RPCOption,
    ) -> Result<TransferLeaderResponse<Config>, RPCError<Config>> {
        let message = pb::TransferLeaderRequest {
            from: Some(wire::vote(req.from_leader())),
            to: *req.to_node_id(),
            last_log_id: req.last_log_id().map(wire::log_id),
        };
        let response = self.client().transfer_leader(request(message, option.hard_ttl())).await;
        let response = response.map_err(|status| rpc_error(&status))?.into_inner();
        if response.refused.is_empty() {
            return Ok(Ok(()));
        }
        Err(RPCError::Network(NetworkError::from_string(response.refused)))
    }
}

/// Streams the chunks of a snapshot. A read error truncates the stream, which the follower detects.
fn chunks(outgoing: Outgoing) -> impl Stream<Item = pb::SnapshotChunk> + Send + 'static {
    futures::stream::unfold(outgoing, |mut outgoing| async move {
        let read = crate::blocking::run(move || (outgoing.next_chunk(), outgoing)).await.ok()?;
        match read {
            (Ok(chunk), outgoing) => chunk.map(|chunk| (chunk, outgoing)),
            (Err(error), _) => {
                tracing::warn!(%error, "cannot send a snapshot");
                None
            }
        }
    })
}

impl Connection {
    async fn heartbeat(
        &mut self,
        append: &AppendEntriesRequest<Config>,
    ) -> Result<AppendResult<Config>, RPCError<Config>> {
        fail_points::evaluate_async(FailPoint::BeforeSave).await;
        let now = Instant::now();
        if is_late(self.last_heartbeat.replace(now), now, self.network.interval) {
            self.network.metrics.peers.late_heartbeats.inc();
        }
        self.refresh_url();
        let cluster = self.network.cluster();
        let has_lost_quorum = self.network.has_lost_quorum.load(Ordering::Relaxed);
        let request =
            pb::AppendRequest { cluster, cut_off: has_lost_quorum, ..append_request(append) };
        let response = self.heartbeats.send(&self.network, self.target, &self.url, request).await;
        let response = response.map_err(|error| {
            self.counters.failures.inc();
            unreachable(&error)
        })?;
        stream_result(&response).map_err(|error| malformed(&error))
    }

    async fn request_vote(
        &mut self,
        rpc: VoteRequest<Config>,
        option: &RPCOption,
        pre_vote: bool,
    ) -> Result<VoteResponse<Config>, RPCError<Config>> {
        let message = pb::VoteRequest {
            vote: Some(wire::vote(&rpc.vote)),
            last_log_id: rpc.last_log_id.as_ref().map(wire::log_id),
            leadership_transfer: rpc.leadership_transfer_from.is_some(),
            pre_vote,
        };
        let timeout = option.hard_ttl() * VOTE_TIMEOUT_FACTOR;
        self.refresh_url();
        let mut client = self.network.voting_client(self.target, &self.url);
        let response = client.vote(request(message, timeout)).await;
        if response.is_ok() {
            self.network.record_vote_response(self.target);
        }
        if response
            .as_ref()
            .is_err_and(|status| status.message() == Error::MemberRemoved.to_string())
        {
            self.network.removed.cancel();
        }
        let response = response.map_err(|status| rpc_error(&status))?.into_inner();
        let vote = wire::to_vote(response.vote.as_ref()).map_err(|error| malformed(&error))?;
        let last_log_id = response.last_log_id.as_ref().map(wire::to_log_id);
        Ok(VoteResponse::new(vote, last_log_id, response.granted))
    }
}

#[cfg(test)]
mod tests {
    use openraft::EntryPayload;

    use super::super::types::{Entry, LeaderId, LogId};
    use super::*;

    #[test]
    fn a_heartbeat_is_late_after_two_intervals() {
        let started_at = Instant::now();
        let interval = Duration::from_millis(50);
        let late = |milliseconds| {
            is_late(Some(started_at), started_at + Duration::from_millis(milliseconds), interval)
        };
        assert_eq!([50, 100, 101].map(late), [false, false, true]);
        assert!(!is_late(None, started_at, interval), "a leader's first heartbeat is never late");
    }

    #[test]
    fn only_appends_that_just_advance_commit_index_skip_the_response() {
        let log_id = |index| LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
        let append = |previous, entries: &[u64]| AppendEntriesRequest {
            vote: Vote::new_committed(1, 1),
            prev_log_id: Some(log_id(previous)),
            entries: entries
                .iter()
                .map(|index| Entry { log_id: log_id(*index), payload: EntryPayload::Blank })
                .collect(),
            leader_commit: None,
        };
        let mut message = messages(7);
        for (previous, entries, skip_response, why) in [
            (3, &[][..], false, "the first one asks what the follower has"),
            (3, &[4, 5], false, "entries are acknowledged"),
            (5, &[], true, "the entries' answer says it already"),
            (5, &[], true, "and once more"),
            (4, &[], false, "it asks about another place"),
            (5, &[6], false, "entries again"),
        ] {
            assert_eq!(message(append(previous, entries)).unanswered, skip_response, "{why}");
        }
    }
}
