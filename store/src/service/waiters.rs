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
use crate::state::apply::Decided;

/// The result delivered to a proposal's caller.
pub type Answer = Result<Decided, Error>;

struct Pending {
    caller: Caller,
    operation: Operation,
    waiter: oneshot::Sender<Answer>,
    /// The leader that the proposal was sent to.
    sent: Option<LeaderId>,
    /// If set, the only leader under which the proposal is valid.
    only: Option<LeaderId>,
    /// Whether NOSPACE alarms do not apply to the proposal.
    is_over_quota: bool,
}

struct Inner {
    next: u64,
    pending: BTreeMap<u64, Pending>,
    /// The latest leader with an applied entry.
    passed: Option<LeaderId>,
}

impl Inner {
    fn give_up(&mut self, number: u64, why: Error) {
        if let Some(pending) = self.pending.remove(&number) {
            // The caller may have been cancelled.
            drop(pending.waiter.send(Err(why)));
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
        let inner = Mutex::new(Inner { next, pending: BTreeMap::new(), passed: None });
        (Self { member_id, inner, queue }, receiver)
    }

    /// Registers and queues a proposal. If `only` is set, it is sent to no other leader.
    pub fn submit(
        &self,
        caller: &Caller,
        operation: Operation,
        only: Option<LeaderId>,
    ) -> Result<(u64, oneshot::Receiver<Answer>), Error> {
        self.register(caller, operation, only, false)
    }

    /// Like [`Self::submit`], for a proposal that may be exempt from the quota.
    pub(super) fn register(
        &self,
        caller: &Caller,
        operation: Operation,
        only: Option<LeaderId>,
        is_over_quota: bool,
    ) -> Result<(u64, oneshot::Receiver<Answer>), Error> {
        let (waiter, receiver) = oneshot::channel();
        let permit = self.queue.try_reserve().map_err(|error| match error {
            mpsc::error::TrySendError::Full(()) => Error::TooManyRequests,
            mpsc::error::TrySendError::Closed(()) => Error::Stopped,
        })?;
        let number = {
            let mut inner = self.inner.lock();
            inner.next += 1;
            let number = inner.next;
            inner.pending.insert(
                number,
                Pending {
                    caller: caller.clone(),
                    operation,
                    waiter,
                    sent: None,
                    only,
                    is_over_quota,
                },
            );
            number
        };
        permit.send(number);
        Ok((number, receiver))
    }

    /// Abandons a proposal. Returns whether it was marked as sent.
    pub fn forget(&self, number: u64) -> bool {
        self.inner.lock().pending.remove(&number).is_some_and(|pending| pending.sent.is_some())
    }

    /// Marks proposals as sent to `leader` and returns them, skipping abandoned ones. Returns
    /// `None` if an entry of a later leader has been applied.
    pub fn take(&self, numbers: &[u64], leader: LeaderId) -> Option<Vec<(u64, Caller, Operation)>> {
        let mut inner = self.inner.lock();
        if inner.passed.is_some_and(|passed| passed > leader) {
            return None;
        }
        let mut taken = Vec::with_capacity(numbers.len());
        for number in numbers {
            if inner
                .pending
                .get(number)
                .is_some_and(|pending| pending.only.is_some_and(|only| only != leader))
            {
                inner.give_up(*number, Error::LeaderChanged);
            }
            if let Some(pending) = inner.pending.get_mut(number) {
                pending.sent = Some(leader);
                taken.push((*number, pending.caller.clone(), pending.operation.clone()));
            }
        }
        Some(taken)
    }

    /// The proposals among `numbers` that are exempt from the quota.
    pub(super) fn over_quota(&self, numbers: &[u64]) -> Vec<u64> {
        let inner = self.inner.lock();
        numbers
            .iter()
            .copied()
            .filter(|number| inner.pending.get(number).is_some_and(|pending| pending.is_over_quota))
            .collect()
    }

    /// Calls `read` on a pending operation, e.g. to get its size.
    pub fn peek<T>(&self, number: u64, read: impl FnOnce(&Operation) -> T) -> Option<T> {
        self.inner.lock().pending.get(&number).map(|pending| read(&pending.operation))
    }

    /// Delivers the results of applied proposals to their callers.
    pub fn decided(&self, results: Vec<Decided>) {
        let mut inner = self.inner.lock();
        for decided in results {
            if decided.proposer == self.member_id
                && let Some(pending) = inner.pending.remove(&decided.number)
            {
                // The caller may have been cancelled.
                drop(pending.waiter.send(Ok(decided)));
            }
        }
    }

    /// Records that an entry of `leader` was applied, and requeues the proposals sent to earlier
    /// leaders.
    pub fn passed(&self, leader: LeaderId) {
        let mut inner = self.inner.lock();
        if inner.passed.is_some_and(|passed| passed >= leader) {
            return;
        }
        inner.passed = Some(leader);
        let stale: Vec<u64> = inner
            .pending
            .iter()
            .filter(|(_, pending)| pending.sent.is_some_and(|sent| sent < leader))
            .map(|(number, _)| *number)
            .collect();
        for number in stale {
            self.requeue(&mut inner, number);
        }
    }

    /// Whether an entry of `leader` has been applied, and therefore all entries of earlier leaders.
    pub fn has_passed(&self, leader: LeaderId) -> bool {
        self.inner.lock().passed == Some(leader)
    }

    /// Requeues proposals that are certainly not in the log, because leader `by` rejected them or
    /// they were never sent (`None`). A late rejection is ignored if they have since been sent to
    /// another leader.
    pub fn refused(&self, numbers: &[u64], by: Option<LeaderId>) {
        let mut inner = self.inner.lock();
        for number in numbers {
            if inner
                .pending
                .get(number)
                .is_some_and(|pending| pending.sent == by || fault::makes(InjectedBug::LateRefusal))
            {
                self.requeue(&mut inner, *number);
            }
        }
    }

    fn requeue(&self, inner: &mut Inner, number: u64) {
        if let Some(pending) = inner.pending.get_mut(&number) {
            pending.sent = None;
            if self.queue.try_send(number).is_err() {
                inner.give_up(number, Error::TooManyRequests);
            }
        }
    }

    /// Returns the proposals that were sent but have not been applied locally.
    pub fn undecided(&self) -> Vec<u64> {
        let inner = self.inner.lock();
        inner
            .pending
            .iter()
            .filter(|(_, pending)| pending.sent.is_some())
            .map(|(number, _)| *number)
            .collect()
    }

    /// Fails proposals whose outcome is unknown because an installed snapshot may contain them.
    pub fn lost(&self, undecided: &[u64]) {
        let mut inner = self.inner.lock();
        for number in undecided {
            inner.give_up(*number, Error::TimeoutLeaderFailure);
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
        let (number, _receiver) = waiters.submit(&Caller::Trusted, operation(), None).unwrap();
        assert_eq!(queue.try_recv().unwrap(), number);
        assert_eq!(waiters.take(&[number], leader(1)).unwrap().len(), 1);
        waiters.passed(leader(1));
        assert!(
            queue.try_recv().is_err(),
            "an entry of the same leader does not requeue the proposal"
        );
        waiters.passed(leader(2));
        assert_eq!(queue.try_recv().unwrap(), number);
        assert!(
            waiters.take(&[number], leader(1)).is_none(),
            "the first leader has been superseded"
        );
        assert!(waiters.take(&[number], leader(2)).is_some());
    }

    #[test]
    fn leader_bound_proposal_is_not_sent_to_next_leader() {
        let (waiters, mut queue) = Waiters::new(1);
        let (number, mut answer) =
            waiters.submit(&Caller::Trusted, operation(), Some(leader(1))).unwrap();
        assert_eq!(queue.try_recv().unwrap(), number);
        assert_eq!(waiters.take(&[number], leader(1)).unwrap().len(), 1);
        waiters.passed(leader(2));
        assert_eq!(queue.try_recv().unwrap(), number);
        assert!(waiters.take(&[number], leader(2)).unwrap().is_empty());
        assert_eq!(answer.try_recv().unwrap().unwrap_err(), Error::LeaderChanged);
    }

    #[test]
    fn late_rejection_does_not_duplicate_a_proposal() {
        let (waiters, mut queue) = Waiters::new(1);
        let (number, _receiver) = waiters.submit(&Caller::Trusted, operation(), None).unwrap();
        assert_eq!(queue.try_recv().unwrap(), number);
        waiters.take(&[number], leader(1));
        waiters.passed(leader(2));
        assert_eq!(queue.try_recv().unwrap(), number);
        waiters.take(&[number], leader(2));
        waiters.refused(&[number], Some(leader(1)));
        assert!(
            queue.try_recv().is_err(),
            "the proposal is already in flight to the second leader"
        );
        waiters.refused(&[number], Some(leader(2)));
        assert_eq!(queue.try_recv().unwrap(), number);
    }

    #[test]
    fn snapshot_fails_only_proposals_sent_before_it() {
        let (waiters, _queue) = Waiters::new(1);
        let (number, mut sent) = waiters.submit(&Caller::Trusted, operation(), None).unwrap();
        let (later, mut unsent) = waiters.submit(&Caller::Trusted, operation(), None).unwrap();
        waiters.take(&[number], leader(1));
        let undecided = waiters.undecided();
        waiters.take(&[later], leader(1));
        waiters.lost(&undecided);
        assert_eq!(sent.try_recv().unwrap().unwrap_err(), Error::TimeoutLeaderFailure);
        assert!(unsent.try_recv().is_err(), "a proposal sent after the snapshot stays pending");
    }
}
