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
use super::{CALLER_BYTES, Line, Messages, Other, PREFACE, Purpose, framed};
use crate::error::Error;
use crate::fail_points::{self, FailPoint};
use crate::fault::{self, InjectedBug};
use crate::raft::engine::Engine;
use crate::raft::server::to_append;
use crate::raft::types::{Config, LeaderId, Raft};
use crate::raft::wire;
use crate::service::core::Core;
use crate::tls::Connection;

/// Timeout for reading each part of the connection preface.
const BEGIN_TIMEOUT: Duration = Duration::from_secs(5);
/// Maximum number of connections queued for the gRPC server.
const ACCEPTED_MAX: usize = 64;

/// Serves framed connections until the member stops. Returns a channel that yields all other
/// connections.
pub fn sort(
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
                drop(stop.run_until_cancelled(answer(core, raft, connection, others)).await);
            });
        }
    });
    receiver
}

/// Serves or forwards one connection. A closed connection is harmless, because the peer redials.
async fn answer(
    core: Arc<Core>,
    raft: Raft,
    mut connection: Connection,
    others: mpsc::Sender<Result<Connection, IoError>>,
) -> Result<(), IoError> {
    let mut begin = [0; PREFACE.len()];
    tokio::time::timeout(BEGIN_TIMEOUT, connection.read_exact(&mut begin)).await??;
    if begin != PREFACE {
        drop(others.send(Ok(connection.after(&begin))).await);
        return Ok(());
    }
    let mut caller = [0; CALLER_BYTES];
    tokio::time::timeout(BEGIN_TIMEOUT, connection.read_exact(&mut caller)).await??;
    let [member @ .., purpose] = caller;
    let member = u64::from_be_bytes(member);
    let caller = Other::Claimed(core.network.clone(), member);
    match Purpose::of(purpose) {
        Some(Purpose::Appends) => appends(core, raft, connection, caller).await,
        Some(Purpose::Questions) => {
            questions(&core, framed(connection, caller), Some(member)).await
        }
        Some(Purpose::Answers) => {
            if core.network.may_know(member) {
                // The network stores this connection, so `Other::Claimed` would form a reference
                // cycle and leak the member after shutdown.
                let caller = Other::Known(core.network.counters_of(member));
                core.network.offers().add(member, framed(connection, caller));
            }
            Ok(())
        }
        None => Err(ErrorKind::InvalidData.into()),
    }
}

type Requests = Pin<Box<dyn Stream<Item = AppendEntriesRequest<Config>> + Send>>;
type Answers = Pin<Box<dyn Stream<Item = pb::AppendResponse> + Send>>;

/// The flags of an append that openraft's request type does not carry.
#[derive(Clone, Copy, Default)]
struct AppendFlags {
    is_unanswered: bool,
    is_cut_off: bool,
}

/// Passes appends to Raft and sends the responses. Responses that are ready at the same time share
/// a write.
async fn appends(
    core: Arc<Core>,
    raft: Raft,
    connection: Connection,
    caller: Other,
) -> Result<(), IoError> {
    let (read, write) = tokio::io::split(connection);
    let messages = FramedRead::new(read, Messages::<pb::AppendRequest>::new(caller.clone()));
    let answers = FramedWrite::new(write, Messages::<pb::AppendRequest>::new(caller));
    let flags = Arc::new(Mutex::new(VecDeque::new()));
    let saying = flags.clone();
    let network = core.network.clone();
    let read = move |message: Result<pb::AppendRequest, IoError>| {
        let message = message.ok().filter(|message| !network.is_foreign(message.cluster))?;
        saying.lock().push_back(AppendFlags {
            is_unanswered: message.unanswered,
            is_cut_off: message.cut_off,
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
    let acknowledged = if fault::makes(InjectedBug::EarlyAcknowledgement) {
        acknowledge_at_once(raft, requests)
    } else {
        in_order(core, &raft, requests, flags)
    };
    acknowledged.map(Ok).forward(answers).await
}

/// Yields responses in request order, until an append is rejected or the peer disconnects.
fn in_order(
    core: Arc<Core>,
    raft: &Raft,
    requests: Requests,
    flags: Arc<Mutex<VecDeque<AppendFlags>>>,
) -> Answers {
    let answers = raft.stream_append(requests).filter_map(move |answer| {
        fail_points::reach(FailPoint::BeforeFollowerSend);
        let flags = flags.lock().pop_front().unwrap_or_default();
        if !flags.is_cut_off && matches!(answer, Ok(Ok(_) | Err(AppendError::Conflict { .. }))) {
            core.heard.note();
        }
        future::ready(match answer {
            Ok(Ok(_)) if flags.is_unanswered => None,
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
    Box::pin(answers)
}

/// Injected bug: the follower acknowledges entries before writing them.
fn acknowledge_at_once(raft: Raft, requests: Requests) -> Answers {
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
pub(super) async fn questions(
    core: &Core,
    mut line: Line<pb::Question>,
    caller: Option<u64>,
) -> Result<(), IoError> {
    while let Some(request) = line.next().await.transpose()? {
        if let Some(caller) =
            caller.filter(|caller| core.leads() && core.network.counters(*caller).is_some())
        {
            core.callers.note(caller, Instant::now());
        }
        let answer = match request.question {
            Some(request) => reply(core, request)
                .await
                .unwrap_or_else(|error| Answer::Refusal(error.to_string())),
            None => return Err(ErrorKind::InvalidData.into()),
        };
        line.send(pb::Answer { answer: Some(answer) }).await?;
    }
    Ok(())
}

async fn reply(core: &Core, query: Question) -> Result<Answer, Error> {
    match query {
        Question::Propose(request) => {
            let leader = LeaderId { term: request.term, node_id: request.leader };
            let accepted = core.propose_here(leader, request.batch).await?;
            Ok(Answer::Propose(pb::ProposeResponse { accepted }))
        }
        Question::ReadIndex(request) if core.state.is_removed(request.member) => {
            Err(Error::MemberRemoved)
        }
        Question::ReadIndex(request) => {
            let vouched = match wire::to_vote(request.vote.as_ref()) {
                Ok(vote) => crate::service::read_index::vouched(core, request.member, vote).await,
                Err(_) => None,
            };
            let index = match vouched {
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
