//! Linearizable reads: one quorum confirmation serves all waiting reads.
//!
//! A follower sends its vote with its read index request. If the follower and the leader form a
//! quorum, no other member is contacted; otherwise the leader queries the voters for their latest
//! vote. openraft's own linearizable read is not used, because it cannot count the follower's vote
//! and so needs one more round trip.

use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::kontiki::store::v1 as wire_pb;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;

use super::core::{Confirmation, Core};
use super::leadership_check::{LeaderState, LeadershipCheck};
use crate::error::Error;
use crate::fail_points::{self, FailPoint};
use crate::fault::{self, InjectedBug};
use crate::limits::PROPOSAL_TIMEOUT;
use crate::raft::framed::unary::{Answer, Question};
use crate::raft::types::Vote;
use crate::raft::wire;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{build_request as question, confirm_with_vote as vouched};

/// Delay before a failed confirmation is retried.
const RETRY_DELAY: Duration = Duration::from_millis(20);
/// Timeout of one confirmation attempt. The attempt is then retried, possibly with another leader.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// Maximum time that a round waits for recently served readers to send their next read.
const BATCH_DELAY: Duration = Duration::from_millis(1);

/// Waits until the local state holds everything that was committed before this call. Returns the
/// time at which a quorum confirmed the read index, or `None` if no confirmation was needed.
pub async fn wait(core: &Core) -> Result<Option<Instant>, Error> {
    if is_sole_member_up_to_date(core) || fault::is_injected(InjectedBug::StaleRead) {
        // Block like any other read while consensus is paused at these fail points.
        fail_points::evaluate_async(FailPoint::BeforeSave).await;
        fail_points::evaluate_async(FailPoint::AfterSave).await;
        return Ok(None);
    }
    let confirmed = tokio::time::timeout(PROPOSAL_TIMEOUT, async {
        loop {
            match confirm(core).await {
                Ok(index) => return Ok(index),
                Err(Error::Stopped) => return Err(Error::Stopped),
                Err(_) => {
                    core.metrics.read_indexes.slow.inc();
                    tokio::time::sleep(RETRY_DELAY).await;
                }
            }
        }
    });
    let index = tokio::select! {
        confirmed = confirmed => match confirmed {
            Ok(index) => index?,
            Err(_) => {
                core.metrics.read_indexes.failed.inc();
                return Err(if core.leader().is_none() { Error::NoLeader } else { Error::Timeout });
            }
        },
        () = core.stop.cancelled() => return Err(Error::Stopped),
    };
    core.wait_applied(index).await.map(Some)
}

/// Whether every acknowledged write is applied locally: this is the only member, it is the leader,
/// and the entries of earlier leaders are applied. Learners count as members because they may
/// acknowledge a write before the leader applies it.
fn is_sole_member_up_to_date(core: &Core) -> bool {
    let leader = core.leader().filter(|leader| leader.node_id == core.member_id);
    let is_only =
        core.membership().is_ok_and(|membership| membership.membership().nodes().count() == 1);
    is_only && leader.is_some_and(|leader| core.waiters.has_applied(leader))
}

async fn confirm(core: &Core) -> Result<u64, Error> {
    let (sender, receiver) = oneshot::channel();
    core.confirmations.send(sender).await.map_err(|_| Error::Stopped)?;
    receiver.await.map_err(|_| Error::Stopped)?
}

/// Runs confirmation rounds for the queued reads until the member stops.
pub async fn run(core: Arc<Core>, mut queue: mpsc::Receiver<Confirmation>) {
    let mut served = 0;
    let mut check = LeadershipCheck::default();
    loop {
        let first = tokio::select! {
            first = queue.recv() => first,
            () = core.stop.cancelled() => return,
        };
        let Some(first) = first else { return };
        let mut waiting = vec![first];
        collect_batch(&mut queue, &mut waiting, served).await;
        served = waiting.len();
        let request =
            tokio::time::timeout(CONFIRMATION_TIMEOUT, fetch_read_index(&core, &mut check));
        // Cancel on shutdown, so that the member releases its files promptly.
        let Some(response) = core.stop.run_until_cancelled(request).await else { return };
        let result = response.unwrap_or(Err(Error::Timeout));
        for reader in waiting {
            // The read may have been cancelled.
            drop(reader.send(result.clone()));
        }
    }
}

/// Drains the queue, waiting briefly until half as many readers have arrived as the last round
/// served. Readers that were just served usually read again immediately, and starting a round for
/// the first of them would force a second round for the rest. A single reader never waits.
async fn collect_batch(
    queue: &mut mpsc::Receiver<Confirmation>,
    waiting: &mut Vec<Confirmation>,
    served: usize,
) {
    let drain = |queue: &mut mpsc::Receiver<Confirmation>, waiting: &mut Vec<Confirmation>| {
        while let Ok(next) = queue.try_recv() {
            waiting.push(next);
        }
    };
    drain(queue, waiting);
    let target = served / 2;
    if waiting.len() < target {
        let more = async {
            while waiting.len() < target
                && let Some(next) = queue.recv().await
            {
                waiting.push(next);
            }
        };
        // On timeout, serve the readers that have arrived.
        drop(tokio::time::timeout(BATCH_DELAY, more).await);
        drain(queue, waiting);
    }
}

/// Returns the read index for `member` if that member's vote and this leader's vote form a quorum.
/// Both votes must have been fetched after the client's read started. On `None`, all voters must be
/// queried.
pub async fn confirm_with_vote(core: &Core, member: u64, vote: Vote) -> Option<u64> {
    let leader_state = LeaderState::fetch(core).await.ok()?;
    leader_state.confirmed_by(&[leader_state.local_vote(), (member, vote.leader_id)])
}

/// Builds a follower's read index request.
pub async fn build_request(core: &Core) -> Result<Question, Error> {
    // Fetch the vote now: it can only confirm reads that have already started.
    let vote = core.raft()?.vote().await?;
    Ok(Question::ReadIndex(wire_pb::ReadIndexRequest {
        member: core.member_id,
        vote: Some(wire::vote(&vote)),
    }))
}

async fn fetch_read_index(core: &Arc<Core>, check: &mut LeadershipCheck) -> Result<u64, Error> {
    let leader = core.leader().ok_or(Error::NoLeader)?;
    if leader.node_id == core.member_id {
        return check.confirm(core).await;
    }
    match core.send_to_leader(leader, build_request(core).await?).await {
        Ok(Answer::ReadIndex(response)) => Ok(response.index),
        Ok(_) => Err(Error::Internal("the leader sent a response of the wrong type".to_owned())),
        Err(error) => Err(Error::from_message(&error.to_string())),
    }
}
