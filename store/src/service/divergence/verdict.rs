//! Decides from the members' fingerprints which of them have diverged. No I/O.

use std::collections::{BTreeMap, BTreeSet};

use crate::state::fingerprint::Fingerprint;

/// A member's response to a request for its fingerprint after a log entry.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Reply {
    State(Fingerprint),
    /// The member's cluster has not committed that entry; its log ends at this index.
    EndsAt(u64),
    Quarantined,
    /// The member is unreachable, lags, is too far ahead, or runs a release without fingerprints.
    Unknown,
}

/// The responses of one comparison, by member ID.
pub(super) type Replies = BTreeMap<u64, Reply>;

/// What a member knows about differences between its cluster's states. A finding stays until a
/// later comparison refutes it or the member concerned is removed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct Divergence {
    /// The members whose state differs from the state of a majority of the voters.
    pub diverged: BTreeSet<u64>,
    /// The members whose state differs from this member's, while no state is known to have a
    /// majority.
    pub disputed: BTreeSet<u64>,
}

/// Whether `count` voters are a majority.
pub(super) fn is_majority(count: usize, voters: &BTreeSet<u64>) -> bool {
    count * 2 > voters.len()
}

/// The fingerprint that a majority of all voters have, not only of those that responded. Learners
/// have no say.
pub(super) fn majority(replies: &Replies, voters: &BTreeSet<u64>) -> Option<Fingerprint> {
    let support =
        |reply: &Reply| voters.iter().filter(|voter| replies.get(voter) == Some(reply)).count();
    replies.values().find_map(|reply| match reply {
        Reply::State(fingerprint) if is_majority(support(reply), voters) => Some(*fingerprint),
        _ => None,
    })
}

impl Divergence {
    /// Records a comparison. `replies` has an entry for every member, including this one, whose
    /// fingerprint is `local`.
    pub(super) fn update(&mut self, local: Fingerprint, replies: &Replies, voters: &BTreeSet<u64>) {
        let is_undecided =
            |member: &u64| matches!(replies.get(member), Some(Reply::Unknown | Reply::EndsAt(_)));
        self.diverged.retain(is_undecided);
        self.disputed.retain(is_undecided);
        let majority = majority(replies, voters);
        if majority == Some(local) {
            // These members differed from a state that has turned out to be the majority's.
            self.diverged.append(&mut self.disputed);
        }
        for (member, reply) in replies {
            match (*reply, majority) {
                (Reply::Quarantined, _) => self.diverged.insert(*member),
                (Reply::State(fingerprint), Some(expected)) if fingerprint != expected => {
                    self.diverged.insert(*member)
                }
                (Reply::State(fingerprint), None) if fingerprint != local => {
                    self.disputed.insert(*member)
                }
                _ => false,
            };
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: Fingerprint = Fingerprint { revision: 5, digest: 1 };
    const A: Reply = Reply::State(LOCAL);
    const B: Reply = Reply::State(Fingerprint { revision: 5, digest: 2 });
    const C: Reply = Reply::State(Fingerprint { revision: 6, digest: 1 });
    const UNKNOWN: Reply = Reply::Unknown;

    /// Member IDs start at 1. The first `voters` members vote.
    #[track_caller]
    fn check(
        found: &mut Divergence,
        voters: u64,
        replies: &[Reply],
        diverged: &[u64],
        disputed: &[u64],
    ) {
        found.update(LOCAL, &(1..).zip(replies.iter().copied()).collect(), &(1..=voters).collect());
        assert_eq!(Vec::from_iter(found.diverged.clone()), diverged, "diverged");
        assert_eq!(Vec::from_iter(found.disputed.clone()), disputed, "disputed");
    }

    #[test]
    fn only_a_majority_of_all_voters_decides() {
        let new = Divergence::default;
        check(&mut new(), 3, &[A, A, A], &[], &[]);
        check(&mut new(), 3, &[A, UNKNOWN, UNKNOWN], &[], &[]);
        check(&mut new(), 3, &[A, A, B], &[3], &[]);
        check(&mut new(), 3, &[A, B, B], &[1], &[]);
        check(&mut new(), 3, &[A, C, C], &[1], &[]);
        check(&mut new(), 3, &[A, B, C], &[], &[2, 3]);
        check(&mut new(), 3, &[A, B, UNKNOWN], &[], &[2]);
        check(&mut new(), 3, &[A, B, Reply::Quarantined], &[3], &[2]);
        check(&mut new(), 2, &[A, B], &[], &[2]);
        check(&mut new(), 4, &[A, A, B, B], &[], &[3, 4]);
        check(&mut new(), 5, &[A, B, B, UNKNOWN, UNKNOWN], &[], &[2, 3]);
        check(&mut new(), 5, &[A, C, B, B, B], &[1, 2], &[]);
    }

    #[test]
    fn learners_are_checked_but_do_not_vote() {
        check(&mut Divergence::default(), 1, &[A, B, B], &[2, 3], &[]);
        check(&mut Divergence::default(), 2, &[A, B, B], &[], &[2, 3]);
    }

    #[test]
    fn finding_stays_until_it_is_refuted_or_its_member_is_removed() {
        let mut found = Divergence::default();
        check(&mut found, 3, &[A, B, UNKNOWN], &[], &[2]);
        check(&mut found, 3, &[A, UNKNOWN, UNKNOWN], &[], &[2]);
        check(&mut found, 3, &[A, UNKNOWN, A], &[2], &[]);
        check(&mut found, 3, &[A, UNKNOWN, UNKNOWN], &[2], &[]);
        check(&mut found, 3, &[A, A, B], &[3], &[]);
        check(&mut found, 2, &[A, A], &[], &[]);
    }
}
