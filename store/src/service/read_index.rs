//! Linearizable reads: one quorum confirmation serves all waiting reads.
//!
//! A follower sends its vote with the request. If it and the leader form a quorum, no other member is contacted; otherwise the
//! leader queries the voters for their latest vote. openraft's own linearizable read is not used: in 0.10.0-alpha.37 a long
//! delayed response can count as a fresh one. openraft 0.10.2 fixes that.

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

/// Before a failed confirmation is tried again.
const RETRY_PAUSE: Duration = Duration::from_millis(20);
/// A single confirmation that takes longer is tried again, perhaps with another leader.
const CONFIRMATION_TIMEOUT: Duration = Duration::from_secs(1);

/// How long a round waits at most for readers that were served a moment ago.
const GATHERING: Duration = Duration::from_millis(1);

/// Waits until local state holds everything that was committed when this was called. Returns when a quorum had said what that is,
/// if one had to be asked.
pub async fn wait(core: &Core) -> Result<Option<Instant>, Error> {
    if has_everything(core) || fault::makes(InjectedBug::StaleRead) {
        // No other read is answered either while consensus stands still there.
        fail_points::pass(FailPoint::BeforeSave).await;
        fail_points::pass(FailPoint::AfterSave).await;
        return Ok(None);
    }
    let confirmed = tokio::time::timeout(PROPOSAL_TIMEOUT, async {
        loop {
            match confirm(core).await {
                Ok(index) => return Ok(index),
                Err(Error::Stopped) => return Err(Error::Stopped),
                Err(_) => {
                    core.metrics.read_indexes.slow.inc();
                    tokio::time::sleep(RETRY_PAUSE).await;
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

/// Whether nothing can have been acknowledged that is not applied here: there is no other member, this one leads, and what
/// earlier leaders had written is applied. A member that does not vote yet may answer its clients before this one has applied.
fn has_everything(core: &Core) -> bool {
    let leader = core.leader().filter(|leader| leader.node_id == core.member_id);
    let is_only = core.membership().is_ok_and(|membership| membership.membership().nodes().count() == 1);
    is_only && leader.is_some_and(|leader| core.waiters.has_passed(leader))
}

async fn confirm(core: &Core) -> Result<u64, Error> {
    let (sender, receiver) = oneshot::channel();
    core.confirmations.send(sender).await.map_err(|_| Error::Stopped)?;
    receiver.await.map_err(|_| Error::Stopped)?
}

/// Confirms for all that wait, again and again, until the member stops.
pub async fn run(core: Arc<Core>, mut queue: mpsc::Receiver<Confirmation>) {
    let (mut served, mut canvass) = (0, LeadershipCheck::default());
    loop {
        let first = tokio::select! {
            first = queue.recv() => first,
            () = core.stop.cancelled() => return,
        };
        let Some(first) = first else { return };
        let mut waiting = vec![first];
        gather(&mut queue, &mut waiting, served).await;
        served = waiting.len();
        let asking = tokio::time::timeout(CONFIRMATION_TIMEOUT, ask(&core, &mut canvass));
        // A member that stops lets go of its files at once.
        let Some(answer) = core.stop.run_until_cancelled(asking).await else { return };
        let result = answer.unwrap_or(Err(Error::Timeout));
        for reader in waiting {
            // The reader may have gone.
            drop(reader.send(result.clone()));
        }
    }
}

/// Takes all that wait. Readers that were just served mostly read again at once, so that a round that begins with the first
/// of them would be followed by one for the others: it waits for half as many as last time, for a moment at most. One reader
/// alone never waits.
async fn gather(queue: &mut mpsc::Receiver<Confirmation>, waiting: &mut Vec<Confirmation>, served: usize) {
    let take = |queue: &mut mpsc::Receiver<Confirmation>, waiting: &mut Vec<Confirmation>| {
        while let Ok(next) = queue.try_recv() {
            waiting.push(next);
        }
    };
    take(queue, waiting);
    let wanted = served / 2;
    if waiting.len() < wanted {
        let more = async {
            while waiting.len() < wanted
                && let Some(next) = queue.recv().await
            {
                waiting.push(next);
            }
        };
        // Whoever came in time is served, whether or not enough came.
        drop(tokio::time::timeout(GATHERING, more).await);
        take(queue, waiting);
    }
}

/// The index that a read at `member` has to wait for, if that member's vote and this leader's are a quorum: the member read
/// its vote after the read had begun, this leader looks at its own now. Otherwise all have to be asked.
pub async fn vouched(core: &Core, member: u64, vote: Vote) -> Option<u64> {
    let office = LeaderState::of(core).await.ok()?;
    office.confirmed_by(&[office.own(), (member, vote.leader_id)])
}

/// What a follower asks its leader.
pub async fn question(core: &Core) -> Result<Question, Error> {
    // Read once the reads that wait had begun: that is what makes it worth something.
    let vote = core.raft()?.vote().await?;
    Ok(Question::ReadIndex(wire_pb::ReadIndexRequest { member: core.member_id, vote: Some(wire::vote(&vote)) }))
}

async fn ask(core: &Arc<Core>, canvass: &mut LeadershipCheck) -> Result<u64, Error> {
    let leader = core.leader().ok_or(Error::NoLeader)?;
    if leader.node_id == core.member_id {
        return canvass.confirm(core).await;
    }
    match core.ask(leader, question(core).await?).await {
        Ok(Answer::ReadIndex(answer)) => Ok(answer.index),
        Ok(_) => Err(Error::Internal("the leader sent a response of the wrong type".to_owned())),
        Err(error) => Err(Error::from_message(&error.to_string())),
    }
}
