//! Sends queued proposals to the leader: many proposals per batch, and a few batches in flight at
//! once.
//!
//! A batch that is small compared with the in-flight batches waits for more proposals, because each
//! batch costs every member a round trip and a disk write, whatever its size.

use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::kontiki::store::v1 as wire_pb;
use prost::Message;
use tokio::sync::{mpsc, watch};
use wire_pb::proposal::Operation;

use super::core::Core;
use super::quota;
use super::waiters::ProposalResult;
use crate::auth::Caller;
use crate::error::Error;
use crate::fault::{self, InjectedBug};
use crate::limits::{BATCH_BYTES_MAX, BATCH_PROPOSALS_MAX, PROPOSAL_TIMEOUT};
use crate::raft::framed::unary::{self, Question, RequestError};
use crate::raft::types::LeaderId;

/// Maximum batches in flight: enough to write the next batch while the previous one is being
/// replicated.
const IN_FLIGHT_MAX: usize = 3;
/// Delay after a rejected batch, before the leader is looked up again.
const REJECTION_DELAY: Duration = Duration::from_millis(5);
/// Enough for each member of a large cluster to raise its alarm during a different attempt.
const OVER_QUOTA_ATTEMPTS: usize = 8;

/// Proposes an operation and waits for its result.
pub async fn submit(core: &Core, caller: &Caller, operation: Operation) -> ProposalResult {
    submit_to(core, caller, operation, None, false).await
}

/// Proposes an internal operation that is valid only under `leader`.
pub async fn submit_under(core: &Core, leader: LeaderId, operation: Operation) -> ProposalResult {
    submit_to(core, &Caller::Trusted, operation, Some(leader), false).await
}

/// Proposes an internal operation that the NOSPACE alarms do not block.
pub(super) async fn submit_over_quota(core: &Core, operation: Operation) -> ProposalResult {
    // An alarm that is raised while the proposal is in flight still blocks it. This member has
    // applied that alarm by the time it has the result, so the next attempt suspends it too.
    for _ in 1..OVER_QUOTA_ATTEMPTS {
        let applied = submit_to(core, &Caller::Trusted, operation.clone(), None, true).await?;
        if !matches!(applied.result, Err(Error::NoSpace)) {
            return Ok(applied);
        }
    }
    submit_to(core, &Caller::Trusted, operation, None, true).await
}

async fn submit_to(
    core: &Core,
    caller: &Caller,
    operation: Operation,
    required_leader: Option<LeaderId>,
    is_over_quota: bool,
) -> ProposalResult {
    if size(&operation) > core.options.request_bytes_max {
        return Err(Error::RequestTooLarge);
    }
    let (sequence, receiver) =
        core.waiters.register(caller, operation, required_leader, is_over_quota)?;
    let guard = WaiterGuard { core, sequence };
    let response = tokio::select! {
        response = tokio::time::timeout(PROPOSAL_TIMEOUT, receiver) => response,
        () = core.stop.cancelled() => return Err(Error::Stopped),
    };
    match response {
        Ok(response) => response.unwrap_or(Err(Error::Stopped)),
        Err(_) => {
            core.metrics.proposals_failed.inc();
            let sent = core.waiters.abandon(guard.sequence);
            Err(if sent { Error::Timeout } else { Error::NoLeader })
        }
    }
}

/// Removes the waiter when the caller's future is dropped.
struct WaiterGuard<'a> {
    core: &'a Core,
    sequence: u64,
}

impl Drop for WaiterGuard<'_> {
    fn drop(&mut self) {
        self.core.waiters.abandon(self.sequence);
    }
}

fn size(operation: &Operation) -> usize {
    match operation {
        Operation::Put(request) => request.encoded_len(),
        Operation::DeleteRange(request) => request.encoded_len(),
        Operation::Txn(request) => request.encoded_len(),
        Operation::Attributes(request) => request.encoded_len(),
        Operation::Auth(request) => request.encoded_len(),
        Operation::LeaseCheckpoint(request) => request.encoded_len(),
        Operation::ClusterVersion(request) => request.encoded_len(),
        Operation::Compact(_)
        | Operation::LeaseGrant(_)
        | Operation::LeaseRevoke(_)
        | Operation::Alarm(_)
        | Operation::RaiseLogVersion(_)
        | Operation::FirstRevision(_) => 32,
    }
}

/// The delay after a rejection. Lengthened for the `LateRefusal` injected bug, which only shows
/// when rejections are late.
fn rejection_delay() -> Duration {
    if fault::is_injected(InjectedBug::LateRefusal) {
        REJECTION_DELAY * 50
    } else {
        REJECTION_DELAY
    }
}

/// Number of batches and proposals in flight to the leader.
#[derive(Clone, Copy, Debug, Default)]
struct Load {
    batches: usize,
    proposals: usize,
}

/// Whether to send a batch immediately. Each batch costs a round trip and a disk write on every
/// member, so a batch that is small relative to the in-flight load waits for more proposals or for
/// another batch to complete. If nothing is in flight, the batch is always sent.
fn should_send(waiting: usize, is_full: bool, in_flight: Load) -> bool {
    in_flight.batches == 0
        || in_flight.batches < IN_FLIGHT_MAX && (is_full || waiting * 2 >= in_flight.proposals)
}

/// Guard that counts a batch as in flight until it is dropped.
struct InFlightBatch {
    load: Arc<watch::Sender<Load>>,
    proposals: usize,
}

impl InFlightBatch {
    fn new(load: &Arc<watch::Sender<Load>>, proposals: usize) -> Self {
        load.send_modify(|load| {
            load.batches += 1;
            load.proposals += proposals;
        });
        Self { load: load.clone(), proposals }
    }
}

impl Drop for InFlightBatch {
    fn drop(&mut self) {
        self.load.send_modify(|load| {
            load.batches -= 1;
            load.proposals -= self.proposals;
        });
    }
}

/// Proposals collected for the next batch.
#[derive(Default)]
struct PendingBatch {
    sequences: Vec<u64>,
    bytes: usize,
    /// The proposal that exceeded the size limit; it starts the following batch.
    overflow: Option<u64>,
}

impl PendingBatch {
    fn add(&mut self, core: &Core, sequence: u64) {
        self.bytes += core.waiters.peek(sequence, size).unwrap_or(0);
        if self.bytes > BATCH_BYTES_MAX && !self.sequences.is_empty() {
            self.overflow = Some(sequence);
        } else {
            self.sequences.push(sequence);
        }
    }

    fn is_full(&self) -> bool {
        self.overflow.is_some() || self.sequences.len() >= BATCH_PROPOSALS_MAX
    }

    fn take(&mut self, core: &Core) -> Vec<u64> {
        let next = Self::default();
        let full = std::mem::replace(self, next);
        if let Some(overflow) = full.overflow {
            self.add(core, overflow);
        }
        full.sequences
    }
}

/// Batches and sends queued proposals until the member stops.
pub async fn run(core: Arc<Core>, mut queue: mpsc::Receiver<u64>) {
    let mut leader = core.leader.subscribe();
    let mut pending = PendingBatch::default();
    let load = Arc::new(watch::Sender::new(Load::default()));
    let mut changes = load.subscribe();
    loop {
        while !pending.is_full()
            && let Ok(sequence) = queue.try_recv()
        {
            pending.add(&core, sequence);
        }
        let current = *leader.borrow_and_update();
        let in_flight = *changes.borrow_and_update();
        if let Some(current) = current
            && !pending.sequences.is_empty()
            && should_send(pending.sequences.len(), pending.is_full(), in_flight)
        {
            core.metrics
                .proposals_pending
                .set(i64::try_from(core.waiters.len()).unwrap_or(i64::MAX));
            let sequences = pending.take(&core);
            let core = core.clone();
            let in_flight = InFlightBatch::new(&load, sequences.len());
            tokio::spawn(async move {
                send(&core, current, sequences).await;
                drop(in_flight);
            });
            continue;
        }
        tokio::select! {
            sequence = queue.recv(), if !pending.is_full() => match sequence {
                Some(sequence) => pending.add(&core, sequence),
                None => return,
            },
            // Cannot fail: the sender, `load`, outlives the loop.
            _ = changes.changed() => {}
            changed = leader.changed() => if changed.is_err() { return },
            () = core.stop.cancelled() => return,
        }
    }
}

async fn send(core: &Core, leader: LeaderId, sequences: Vec<u64>) {
    let Some(marked) = core.waiters.mark_sent(&sequences, leader) else {
        // There is a newer leader, which `core.leader` will report shortly.
        tokio::time::sleep(rejection_delay()).await;
        core.waiters.requeue_rejected(&sequences, None);
        return;
    };
    if marked.is_empty() {
        return;
    }
    let proposer = core.member_id;
    let proposal = |(sequence, caller, operation): (u64, Caller, Operation)| {
        let (user, auth_revision) = match caller {
            Caller::Trusted => (None, None),
            Caller::Anonymous => (Some(String::new()), None),
            Caller::User { name, revision } => (Some(name.as_ref().to_owned()), revision),
        };
        wire_pb::Proposal {
            proposer,
            number: sequence,
            operation: Some(operation),
            user,
            auth_revision,
        }
    };
    let mut proposals = marked.into_iter().map(proposal).collect();
    let over_quota = core.waiters.over_quota(&sequences);
    if !over_quota.is_empty() {
        proposals = quota::suspend_alarms(proposals, &over_quota, &core.state.alarms());
    }
    let batch = wire_pb::Batch { proposals }.encode_to_vec().into();
    let accepted = if leader.node_id == core.member_id {
        core.propose_locally(leader, batch).await
    } else {
        forward(core, leader, batch).await
    };
    match accepted {
        Ok(true) => {}
        Ok(false) => {
            tokio::time::sleep(rejection_delay()).await;
            core.waiters.requeue_rejected(&sequences, Some(leader));
        }
        // The outcome is resolved when the batch or the next leader's first entry is applied.
        Err(error) => tracing::debug!(%error, "the outcome of a batch of proposals is unknown"),
    }
}

async fn forward(core: &Core, leader: LeaderId, batch: bytes::Bytes) -> Result<bool, Error> {
    let request = Question::Propose(wire_pb::ProposeRequest {
        term: leader.term,
        leader: leader.node_id,
        batch,
    });
    if fault::is_injected(InjectedBug::ForwardedTwice) {
        drop(core.send_to_leader(leader, request.clone()).await);
    }
    let response =
        until_leader_changes(leader, core.leader.subscribe(), core.send_to_leader(leader, request))
            .await?;
    match response {
        Ok(unary::Answer::Propose(response)) => Ok(response.accepted),
        // The proposals were never sent, so retrying is safe.
        Err(RequestError::Unasked(error)) => {
            tracing::debug!(%error, "cannot forward proposals");
            Ok(false)
        }
        Err(error) => {
            tracing::debug!(%error, "the outcome of forwarded proposals is unknown");
            Err(Error::TimeoutConnectionLost)
        }
        Ok(_) => Err(Error::TimeoutConnectionLost),
    }
}

/// Waits for the leader's response until another leader is elected. A partitioned leader never
/// responds, and batches in flight to it would block batches for its successor.
async fn until_leader_changes<T>(
    leader: LeaderId,
    mut leaders: watch::Receiver<Option<LeaderId>>,
    response: impl Future<Output = T>,
) -> Result<T, Error> {
    let replaced = leaders.wait_for(|now| now.is_some_and(|now| now != leader));
    tokio::select! {
        response = tokio::time::timeout(PROPOSAL_TIMEOUT, response) => response.map_err(|_| Error::TimeoutConnectionLost),
        _ = replaced => Err(Error::LeaderChanged),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn request_to_partitioned_leader_ends_when_leader_changes() {
        let [first, second] = [1, 2].map(|term| LeaderId { term, node_id: term });
        let leaders = watch::Sender::new(Some(first));
        let no_response = || std::future::pending::<()>();
        let waiting = until_leader_changes(first, leaders.subscribe(), no_response());
        let change = async {
            // Keep waiting while no leader is known, because the old leader may still respond.
            leaders.send_replace(None);
            tokio::time::sleep(PROPOSAL_TIMEOUT / 4).await;
            leaders.send_replace(Some(second));
        };
        let started_at = tokio::time::Instant::now();
        assert_eq!(tokio::join!(waiting, change).0, Err(Error::LeaderChanged));
        assert_eq!(started_at.elapsed(), PROPOSAL_TIMEOUT / 4);
        assert_eq!(
            until_leader_changes(second, leaders.subscribe(), no_response()).await,
            Err(Error::TimeoutConnectionLost)
        );
        assert_eq!(until_leader_changes(second, leaders.subscribe(), async { 1 }).await, Ok(1));
    }

    #[test]
    fn batch_is_sent_when_idle_or_large_relative_to_in_flight_load() {
        let in_flight = |batches, proposals| Load { batches, proposals };
        for (waiting, is_full, load, goes) in [
            (1, false, in_flight(0, 0), true),
            (1, false, in_flight(1, 1), true),
            (1, false, in_flight(1, 2), true),
            (1, false, in_flight(1, 3), false),
            (40, false, in_flight(2, 80), true),
            (39, false, in_flight(2, 80), false),
            (39, true, in_flight(2, 80), true),
            (1000, true, in_flight(IN_FLIGHT_MAX, 10), false),
        ] {
            assert_eq!(
                should_send(waiting, is_full, load),
                goes,
                "{waiting} proposals waiting, {load:?} in flight"
            );
        }
    }
}
