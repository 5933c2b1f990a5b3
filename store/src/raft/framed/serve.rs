//! Server side of the framed protocol: distinguishes framed connections from other connections on
//! the peer port, and serves the framed connections.

use std::collections::VecDeque;
use std::io::{Error as IoError, ErrorKind};
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

use futures::{SinkExt, Stream, StreamExt, future};
use kontiki_proto::kontiki::store::v1 as pb;
use openraft::raft::{AppendEntriesRequest, AppendError};
use parking_lot::Mutex;
use pb::append_response::Result::{Conflict, HigherVote, Success};
use tokio::io::AsyncReadExt;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_util::codec::{FramedRead, FramedWrite};

use super::unary::{Answer, Question};
use super::{DIALER_BYTES, FramedConnection, MessageCodec, PREFACE, Purpose, RemotePeer, framed};
use crate::error::Error;
use crate::fail_points::{self, FailPoint};
use crate::fault::{self, InjectedBug};
use crate::raft::engine::Engine;
use crate::raft::server::to_append;
use crate::raft::types::{Config, LeaderId, Raft};
use crate::raft::wire;
use crate::service::core::Core;
use crate::tls::Connection;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::demultiplex as sort;

/// Timeout for reading each part of the connection preface.
const PREFACE_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections queued for the gRPC server.
const ACCEPTED_MAX: usize = 64;

/// Serves framed connections until the member stops. Returns a channel that yields all other
/// connections.
pub fn demultiplex(
    core: Arc<Core>,
    engine: Engine,
    mut incoming: mpsc::Receiver<Result<Connection, IoError>>,
) -> mpsc::Receiver<Result<Connection, IoError>> {
    let (others, receiver) = mpsc::channel(ACCEPTED_MAX);
    tokio::spawn(async move {
        while let Some(accepted) = incoming.recv().await {
            let Ok(connection) = accepted else { continue };
            let core = core.clone();
            let raft = engine.raft.clone();
            let others = others.clone();
            tokio::spawn(async move {
                let stop = core.stop.clone();
                drop(
                    stop.run_until_cancelled(serve_connection(core, raft, connection, others))
                        .await,
                );
            });
        }
    });
    receiver
}

/// Serves or forwards one connection. A closed connection is harmless, because the peer redials.
async fn serve_connection(
    core: Arc<Core>,
    raft: Raft,
    mut connection: Connection,
    others: mpsc::Sender<Result<Connection, IoError>>,
) -> Result<(), IoError> {
    let mut preface = [0; PREFACE.len()];
    tokio::time::timeout(PREFACE_TIMEOUT, connection.read_exact(&mut preface)).await??;
    if preface != PREFACE {
        drop(others.send(Ok(connection.with_prefix(&preface))).await);
        return Ok(());
    }
    let mut caller = [0; DIALER_BYTES];
    tokio::time::timeout(PREFACE_TIMEOUT, connection.read_exact(&mut caller)).await??;
    let [member @ .., purpose] = caller;
    let member = u64::from_be_bytes(member);
    let caller = RemotePeer::Unverified(core.network.clone(), member);
    match Purpose::from_byte(purpose) {
        Some(Purpose::Appends) => serve_appends(core, raft, connection, caller).await,
        Some(Purpose::Unary) => serve_unary(&core, framed(connection, caller), Some(member)).await,
        Some(Purpose::Reverse) => {
            if core.network.may_be_peer(member) {
                // The network stores this connection, so `RemotePeer::Unverified` would form a
                // reference cycle and leak the member after shutdown.
                let caller = RemotePeer::Known(core.network.counters_or_create(member));
                core.network.reverse_connections().add(member, framed(connection, caller));
            }
            Ok(())
        }
        None => Err(ErrorKind::InvalidData.into()),
    }
}

type Requests = Pin<Box<dyn Stream<Item = AppendEntriesRequest<Config>> + Send>>;
type Responses = Pin<Box<dyn Stream<Item = pb::AppendResponse> + Send>>;

/// The flags of an append that openraft's request type does not carry.
#[derive(Clone, Copy, Default)]
struct AppendFlags {
    skip_response: bool,
    has_lost_quorum: bool,
}

/// Passes appends to Raft and sends the responses. Responses that are ready at the same time share
/// a write.
async fn serve_appends(
    core: Arc<Core>,
    raft: Raft,
    connection: Connection,
    caller: RemotePeer,
) -> Result<(), IoError> {
    let (read, write) = tokio::io::split(connection);
    let messages = FramedRead::new(read, MessageCodec::<pb::AppendRequest>::new(caller.clone()));
    let responses = FramedWrite::new(write, MessageCodec::<pb::AppendRequest>::new(caller));
    let flags = Arc::new(Mutex::new(VecDeque::new()));
    let queued_flags = flags.clone();
    let network = core.network.clone();
    let read = move |message: Result<pb::AppendRequest, IoError>| {
        let message = message.ok().filter(|message| !network.is_foreign(message.cluster))?;
        queued_flags.lock().push_back(AppendFlags {
            skip_response: message.unanswered,
            has_lost_quorum: message.cut_off,
        });
        to_append(message).ok()
    };
    // Close the connection if a message is malformed or belongs to another cluster; the leader
    // redials.
    let requests = messages
        .map(read)
        .take_while(|message| future::ready(message.is_some()))
        .filter_map(future::ready);
    let requests: Requests = Box::pin(requests);
    let acknowledged = if fault::is_injected(InjectedBug::EarlyAcknowledgement) {
        acknowledge_at_once(raft, requests)
    } else {
        acknowledge_in_order(core, &raft, requests, flags)
    };
    acknowledged.map(Ok).forward(responses).await
}

/// Yields responses in request order, until an append is rejected or the peer disconnects.
fn acknowledge_in_order(
    core: Arc<Core>,
    raft: &Raft,
    requests: Requests,
    flags: Arc<Mutex<VecDeque<AppendFlags>>>,
) -> Responses {
    let responses = raft.stream_append(requests).filter_map(move |response| {
        fail_points::evaluate(FailPoint::BeforeFollowerSend);
        let flags = flags.lock().pop_front().unwrap_or_default();
        if !flags.has_lost_quorum
            && matches!(response, Ok(Ok(_) | Err(AppendError::Conflict { .. })))
        {
            core.heard.record();
        }
        future::ready(match response {
            Ok(Ok(_)) if flags.skip_response => None,
            Ok(Ok(log_id)) => Some(pb::AppendResponse {
                result: Success as i32,
                log_id: log_id.as_ref().map(wire::log_id),
                vote: None,
            }),
            Ok(Err(AppendError::Conflict { log_id, .. })) => Some(pb::AppendResponse {
                result: Conflict as i32,
                log_id: Some(wire::log_id(&log_id)),
                vote: None,
            }),
            Ok(Err(AppendError::HigherVote(vote))) => Some(pb::AppendResponse {
                result: HigherVote as i32,
                log_id: None,
                vote: Some(wire::vote(&vote)),
            }),
            // Raft has stopped, which also ends the connection.
            Err(_) => None,
        })
    });
    Box::pin(responses)
}

/// Injected bug: the follower acknowledges entries before writing them.
fn acknowledge_at_once(raft: Raft, requests: Requests) -> Responses {
    Box::pin(requests.map(move |request| {
        let last = request.entries.last().map(|entry| entry.log_id).or(request.prev_log_id);
        let raft = raft.clone();
        tokio::spawn(async move { raft.append_entries(request).await });
        pb::AppendResponse {
            result: Success as i32,
            log_id: last.as_ref().map(wire::log_id),
            vote: None,
        }
    }))
}

/// Serves unary requests sequentially. On the leader, also records that `caller` can reach the
/// leader.
pub(super) async fn serve_unary(
    core: &Core,
    mut connection: FramedConnection<pb::Question>,
    caller: Option<u64>,
) -> Result<(), IoError> {
    while let Some(request) = connection.next().await.transpose()? {
        if let Some(caller) =
            caller.filter(|caller| core.is_leader() && core.network.counters(*caller).is_some())
        {
            core.callers.record(caller, Instant::now());
        }
        let response = match request.question {
            Some(request) => handle_request(core, request)
                .await
                .unwrap_or_else(|error| Answer::Refusal(error.to_string())),
            None => return Err(ErrorKind::InvalidData.into()),
        };
        connection.send(pb::Answer { answer: Some(response) }).await?;
    }
    Ok(())
}

async fn handle_request(core: &Core, question: Question) -> Result<Answer, Error> {
    match question {
        Question::Propose(request) => {
            let leader = LeaderId { term: request.term, node_id: request.leader };
            let accepted = core.propose_locally(leader, request.batch).await?;
            Ok(Answer::Propose(pb::ProposeResponse { accepted }))
        }
        Question::ReadIndex(request) if core.state.is_removed(request.member) => {
            Err(Error::MemberRemoved)
        }
        Question::ReadIndex(request) => {
            let confirmed = match wire::to_vote(request.vote.as_ref()) {
                Ok(vote) => {
                    crate::service::read_index::confirm_with_vote(core, request.member, vote).await
                }
                Err(_) => None,
            };
            let index = match confirmed {
                Some(index) => index,
                None => core.confirm_as_leader().await?,
            };
            Ok(Answer::ReadIndex(pb::ReadIndexResponse { index }))
        }
        Question::Vote(_) => {
            let vote = core.raft()?.vote().await?;
            Ok(Answer::Vote(wire::vote(&vote)))
        }
    }
}
