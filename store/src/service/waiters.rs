//! Tracks the callers on this member that are waiting for proposals.
//!
//! A proposal's result is produced when this member applies the proposal, and is matched by
//! proposer and sequence number. A proposal is bound to one leader: once an entry of a later leader
//! is applied, the earlier leader's unapplied proposals can never be applied and are safe to
//! resend.
//!
//! As in etcd, a proposal sent to a partitioned leader waits for the full request timeout rather
//! than for one leader lease. If the member applies an entry of the next leader in that time, the
//! outcome is known and the proposal can be retried.

use std::collections::BTreeMap;

use kontiki_proto::kontiki::store::v1::proposal::Operation;
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};

use crate::auth::Caller;
use crate::error::Error;
use crate::fault::{self, InjectedBug};
use crate::raft::types::LeaderId;
use crate::state::apply::AppliedProposal;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::ProposalResult as Answer;

/// The result delivered to a proposal's caller.
pub type ProposalResult = Result<AppliedProposal, Error>;

struct Pending {
    caller: Caller,
    operation: Operation,
    waiter: oneshot::Sender<ProposalResult>,
    /// The leader that the proposal was sent to.
    sent: Option<LeaderId>,
    /// If set, the only leader under which the proposal is valid.
    required_leader: Option<LeaderId>,
    /// Whether NOSPACE alarms do not apply to the proposal.
    is_over_quota: bool,
}

struct Inner {
    next: u64,
    pending: BTreeMap<u64, Pending>,
    /// The latest leader with an applied entry.
    applied_leader: Option<LeaderId>,
}

impl Inner {
    fn fail(&mut self, sequence: u64, error: Error) {
        if let Some(pending) = self.pending.remove(&sequence) {
            // The caller may have been cancelled.
            drop(pending.waiter.send(Err(error)));
        }
    }
}

/// Registry of one member's pending proposals.
pub struct Waiters {
    member_id: u64,
    inner: Mutex<Inner>,
    queue: mpsc::Sender<u64>,
}

impl Waiters {
    /// Creates the registry and the queue of sequence numbers of proposals to send.
    #[must_use]
    pub fn new(member_id: u64) -> (Self, mpsc::Receiver<u64>) {
        let (queue, receiver) = mpsc::channel(crate::limits::PROPOSALS_WAITING_MAX);
        // Start at a random sequence number, so that proposals from before a restart do not match a
        // new waiter.
        let next = rand::random::<u64>() >> 1;
        let inner = Mutex::new(Inner { next, pending: BTreeMap::new(), applied_leader: None });
        (Self { member_id, inner, queue }, receiver)
    }

    /// Registers and queues a proposal. If `required_leader` is set, it is sent to no other leader.
    pub fn submit(
        &self,
        caller: &Caller,
        operation: Operation,
        required_leader: Option<LeaderId>,
    ) -> Result<(u64, oneshot::Receiver<ProposalResult>), Error> {
        self.register(caller, operation, required_leader, false)
    }

    /// Like [`Self::submit`], for a proposal that may be exempt from the quota.
    pub(super) fn register(
        &self,
        caller: &Caller,
        operation: Operation,
        required_leader: Option<LeaderId>,
        is_over_quota: bool,
    ) -> Result<(u64, oneshot::Receiver<ProposalResult>), Error> {
        let (waiter, receiver) = oneshot::channel();
        let permit = self.queue.try_reserve().map_err(|error| match error {
            mpsc::error::TrySendError::Full(()) => Error::TooManyRequests,
            mpsc::error::TrySendError::Closed(()) => Error::Stopped,
        })?;
        let sequence = {
            let mut inner = self.inner.lock();
            inner.next += 1;
            let sequence = inner.next;
            inner.pending.insert(
                sequence,
                Pending {
                    caller: caller.clone(),
                    operation,
                    waiter,
                    sent: None,
                    required_leader,
                    is_over_quota,
                },
            );
            sequence
        };
        permit.send(sequence);
        Ok((sequence, receiver))
    }

    /// Abandons a proposal. Returns whether it was marked as sent.
    pub fn abandon(&self, sequence: u64) -> bool {
        self.inner.lock().pending.remove(&sequence).is_some_and(|pending| pending.sent.is_some())
    }

    /// Marks proposals as sent to `leader` and returns them, skipping abandoned ones. Returns
    /// `None` if an entry of a later leader has been applied.
    pub fn mark_sent(
        &self,
        sequences: &[u64],
        leader: LeaderId,
    ) -> Option<Vec<(u64, Caller, Operation)>> {
        let mut inner = self.inner.lock();
        if inner.applied_leader.is_some_and(|applied_leader| applied_leader > leader) {
            return None;
        }
        let mut proposals = Vec::with_capacity(sequences.len());
        for sequence in sequences {
            if inner.pending.get(sequence).is_some_and(|pending| {
                pending.required_leader.is_some_and(|required_leader| required_leader != leader)
            }) {
                inner.fail(*sequence, Error::LeaderChanged);
            }
            if let Some(pending) = inner.pending.get_mut(sequence) {
                pending.sent = Some(leader);
                proposals.push((*sequence, pending.caller.clone(), pending.operation.clone()));
            }
        }
        Some(proposals)
    }

    /// The proposals among `sequences` that are exempt from the quota.
    pub(super) fn over_quota(&self, sequences: &[u64]) -> Vec<u64> {
        let inner = self.inner.lock();
        sequences
            .iter()
            .copied()
            .filter(|sequence| {
                inner.pending.get(sequence).is_some_and(|pending| pending.is_over_quota)
            })
            .collect()
    }

    /// Calls `read` on a pending operation, e.g. to get its size.
    pub fn peek<T>(&self, sequence: u64, read: impl FnOnce(&Operation) -> T) -> Option<T> {
        self.inner.lock().pending.get(&sequence).map(|pending| read(&pending.operation))
    }

    /// Delivers the results of applied proposals to their callers.
    pub fn complete(&self, results: Vec<AppliedProposal>) {
        let mut inner = self.inner.lock();
        for applied in results {
            if applied.proposer == self.member_id
                && let Some(pending) = inner.pending.remove(&applied.number)
            {
                // The caller may have been cancelled.
                drop(pending.waiter.send(Ok(applied)));
            }
        }
    }

    /// Records that an entry of `leader` was applied, and requeues the proposals sent to earlier
    /// leaders.
    pub fn record_applied_leader(&self, leader: LeaderId) {
        let mut inner = self.inner.lock();
        if inner.applied_leader.is_some_and(|applied_leader| applied_leader >= leader) {
            return;
        }
        inner.applied_leader = Some(leader);
        let stale: Vec<u64> = inner
            .pending
            .iter()
            .filter(|(_, pending)| pending.sent.is_some_and(|sent| sent < leader))
            .map(|(sequence, _)| *sequence)
            .collect();
        for sequence in stale {
            self.requeue(&mut inner, sequence);
        }
    }

    /// Whether an entry of `leader` has been applied, and therefore all entries of earlier leaders.
    pub fn has_applied(&self, leader: LeaderId) -> bool {
        self.inner.lock().applied_leader == Some(leader)
    }

    /// Requeues proposals that are certainly not in the log, because `leader` rejected them or
    /// they were never sent (`None`). A late rejection is ignored if they have since been sent to
    /// another leader.
    pub fn requeue_rejected(&self, sequences: &[u64], leader: Option<LeaderId>) {
        let mut inner = self.inner.lock();
        for sequence in sequences {
            if inner.pending.get(sequence).is_some_and(|pending| {
                pending.sent == leader || fault::is_injected(InjectedBug::LateRefusal)
            }) {
                self.requeue(&mut inner, *sequence);
            }
        }
    }

    fn requeue(&self, inner: &mut Inner, sequence: u64) {
        if let Some(pending) = inner.pending.get_mut(&sequence) {
            pending.sent = None;
            if self.queue.try_send(sequence).is_err() {
                inner.fail(sequence, Error::TooManyRequests);
            }
        }
    }

    /// Returns the proposals that were sent but have not been applied locally.
    pub fn in_flight(&self) -> Vec<u64> {
        let inner = self.inner.lock();
        inner
            .pending
            .iter()
            .filter(|(_, pending)| pending.sent.is_some())
            .map(|(sequence, _)| *sequence)
            .collect()
    }

    /// Fails proposals whose outcome is unknown because an installed snapshot may contain them.
    pub fn fail_indeterminate(&self, in_flight: &[u64]) {
        let mut inner = self.inner.lock();
        for sequence in in_flight {
            inner.fail(*sequence, Error::TimeoutLeaderFailure);
        }
    }

    /// Number of pending proposals.
    pub fn len(&self) -> usize {
        self.inner.lock().pending.len()
    }

    /// Whether there are no pending proposals.
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn leader(term: u64) -> LeaderId {
        LeaderId { term, node_id: 1 }
    }

    fn operation() -> Operation {
        Operation::Compact(Default::default())
    }

    #[test]
    fn new_leader_entry_requeues_proposals_sent_to_previous_leader() {
        let (waiters, mut queue) = Waiters::new(1);
        let (sequence, _receiver) = waiters.submit(&Caller::Trusted, operation(), None).unwrap();
        assert_eq!(queue.try_recv().unwrap(), sequence);
        assert_eq!(waiters.mark_sent(&[sequence], leader(1)).unwrap().len(), 1);
        waiters.record_applied_leader(leader(1));
        assert!(
            queue.try_recv().is_err(),
            "an entry of the same leader does not requeue the proposal"
        );
        waiters.record_applied_leader(leader(2));
        assert_eq!(queue.try_recv().unwrap(), sequence);
        assert!(
            waiters.mark_sent(&[sequence], leader(1)).is_none(),
            "the first leader has been superseded"
        );
        assert!(waiters.mark_sent(&[sequence], leader(2)).is_some());
    }

    #[test]
    fn leader_bound_proposal_is_not_sent_to_next_leader() {
        let (waiters, mut queue) = Waiters::new(1);
        let (sequence, mut result) =
            waiters.submit(&Caller::Trusted, operation(), Some(leader(1))).unwrap();
        assert_eq!(queue.try_recv().unwrap(), sequence);
        assert_eq!(waiters.mark_sent(&[sequence], leader(1)).unwrap().len(), 1);
        waiters.record_applied_leader(leader(2));
        assert_eq!(queue.try_recv().unwrap(), sequence);
        assert!(waiters.mark_sent(&[sequence], leader(2)).unwrap().is_empty());
        assert_eq!(result.try_recv().unwrap().unwrap_err(), Error::LeaderChanged);
    }

    #[test]
    fn late_rejection_does_not_duplicate_a_proposal() {
        let (waiters, mut queue) = Waiters::new(1);
        let (sequence, _receiver) = waiters.submit(&Caller::Trusted, operation(), None).unwrap();
        assert_eq!(queue.try_recv().unwrap(), sequence);
        waiters.mark_sent(&[sequence], leader(1));
        waiters.record_applied_leader(leader(2));
        assert_eq!(queue.try_recv().unwrap(), sequence);
        waiters.mark_sent(&[sequence], leader(2));
        waiters.requeue_rejected(&[sequence], Some(leader(1)));
        assert!(
            queue.try_recv().is_err(),
            "the proposal is already in flight to the second leader"
        );
        waiters.requeue_rejected(&[sequence], Some(leader(2)));
        assert_eq!(queue.try_recv().unwrap(), sequence);
    }

    #[test]
    fn snapshot_fails_only_proposals_sent_before_it() {
        let (waiters, _queue) = Waiters::new(1);
        let (sequence, mut sent) = waiters.submit(&Caller::Trusted, operation(), None).unwrap();
        let (later, mut unsent) = waiters.submit(&Caller::Trusted, operation(), None).unwrap();
        waiters.mark_sent(&[sequence], leader(1));
        let in_flight = waiters.in_flight();
        waiters.mark_sent(&[later], leader(1));
        waiters.fail_indeterminate(&in_flight);
        assert_eq!(sent.try_recv().unwrap().unwrap_err(), Error::TimeoutLeaderFailure);
        assert!(unsent.try_recv().is_err(), "a proposal sent after the snapshot stays pending");
    }
}
