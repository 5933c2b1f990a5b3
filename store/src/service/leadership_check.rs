//! Leadership confirmation by a quorum of voters, on which linearizable reads and lease renewals
//! depend.
//!
//! A partitioned leader cannot detect locally that it has been replaced, but a new leader needs the
//! votes of a majority. If a majority of the voters report, after an operation started, that their
//! latest vote is for this leader, then no newer leader was elected before the operation started,
//! and this leader's commit index covers every write acknowledged until then. The check needs no
//! clock and no disk I/O.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use kontiki_proto::kontiki::store::v1 as wire_pb;

use super::core::Core;
use crate::error::Error;
use crate::raft::engine::LeaderStatus;
use crate::raft::framed::unary::{Answer, Question};
use crate::raft::types::{LeaderId, Membership, StoredMembership};
use crate::raft::wire;

// Aliases that keep the earlier public paths working.
#[doc(hidden)]
pub use self::LeaderState as Office;
#[doc(hidden)]
pub use self::LeadershipCheck as Canvass;

/// Timeout of a query to a voter, after which it can be queried again.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(1);
/// Backoff after a failed query to a voter.
const UNREACHABLE_DELAY: Duration = Duration::from_millis(50);

/// A leader's view of its term: its ID, commit index and membership.
pub struct LeaderState {
    leader: LeaderId,
    /// The commit index, which covers every write that the leader may have acknowledged.
    committed: u64,
    membership: Arc<StoredMembership>,
}

impl LeaderState {
    /// Returns this member's leader state.
    ///
    /// # Errors
    /// Fails if this member is not the leader, or has not committed an entry in its own term yet,
    /// so that its commit index may be stale.
    pub async fn fetch(core: &Core) -> Result<Self, Error> {
        let LeaderStatus { leader, committed, membership } = core.raft()?.leader_status().await?;
        Ok(Self { leader, committed, membership })
    }

    /// Returns the read index if the latest votes in `votes` form a quorum for this leader. It is
    /// valid for reads that started before the votes were reported.
    #[must_use]
    pub fn confirmed_by(&self, votes: &[(u64, LeaderId)]) -> Option<u64> {
        let members = votes
            .iter()
            .filter(|(_, leader)| *leader == self.leader)
            .map(|(member, _)| *member)
            .collect();
        is_quorum(self.membership.membership(), &members).then_some(self.committed)
    }

    /// This member's own vote.
    #[must_use]
    pub fn local_vote(&self) -> (u64, LeaderId) {
        (self.leader.node_id, self.leader)
    }
}

/// Whether `members` are a majority of the voters; during joint consensus, of both configurations.
fn is_quorum(membership: &Membership, members: &BTreeSet<u64>) -> bool {
    let mut configurations = membership.get_joint_config().iter();
    configurations.all(|voters| voters.intersection(members).count() * 2 > voters.len())
}

/// A voter's response, and the round of the request.
struct VoteResponse {
    member: u64,
    round: u64,
    leader: Option<LeaderId>,
}

/// Queries all voters in rounds. Each voter has at most one outstanding query, so queries to a hung
/// voter do not accumulate.
#[derive(Default)]
pub struct LeadershipCheck {
    round: u64,
    outstanding: BTreeSet<u64>,
    responses: FuturesUnordered<BoxFuture<'static, VoteResponse>>,
}

impl LeadershipCheck {
    /// Confirms leadership and returns the read index for reads that started before this call.
    ///
    /// # Errors
    /// Fails if this member is not the leader or no quorum confirms it.
    pub async fn confirm(&mut self, core: &Arc<Core>) -> Result<u64, Error> {
        let leader_state = LeaderState::fetch(core).await?;
        let mut votes = vec![leader_state.local_vote()];
        if let Some(index) = leader_state.confirmed_by(&votes) {
            return Ok(index);
        }
        self.round += 1;
        for member in leader_state
            .membership
            .membership()
            .voter_ids()
            .filter(|member| *member != core.member_id)
        {
            self.query(core, member);
        }
        while let Some(response) = self.responses.next().await {
            self.outstanding.remove(&response.member);
            if response.round < self.round {
                // Stale response: the member may have voted for another leader since.
                self.query(core, response.member);
                continue;
            }
            votes.extend(response.leader.map(|leader| (response.member, leader)));
            if let Some(index) = leader_state.confirmed_by(&votes) {
                return Ok(index);
            }
        }
        Err(Error::NotLeader)
    }

    fn query(&mut self, core: &Arc<Core>, member: u64) {
        if !self.outstanding.insert(member) {
            return;
        }
        let core = core.clone();
        let round = self.round;
        self.responses.push(Box::pin(async move {
            let leader = tokio::time::timeout(RESPONSE_TIMEOUT, fetch_vote(&core, member))
                .await
                .ok()
                .flatten();
            if leader.is_none() {
                tokio::time::sleep(UNREACHABLE_DELAY).await;
            }
            VoteResponse { member, round, leader }
        }));
    }
}

async fn fetch_vote(core: &Core, member: u64) -> Option<LeaderId> {
    match core.send_to_member(member, Question::Vote(wire_pb::VoteQuestion {})).await {
        Ok(Answer::Vote(vote)) => Some(wire::to_vote(Some(&vote)).ok()?.leader_id),
        Ok(_) => None,
        Err(error) => {
            tracing::debug!(
                member = format!("{member:x}"),
                %error,
                "cannot get a voter's latest vote",
            );
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const LOCAL: LeaderId = LeaderId { term: 3, node_id: 1 };
    const NEXT: LeaderId = LeaderId { term: 4, node_id: 2 };

    fn leader_state(configurations: &[&[u64]]) -> LeaderState {
        let voters =
            configurations.iter().map(|voters| voters.iter().copied().collect::<BTreeSet<u64>>());
        let membership = Membership::new_with_defaults(voters.collect(), [1, 2, 3, 4, 5]);
        LeaderState {
            leader: LOCAL,
            committed: 7,
            membership: Arc::new(StoredMembership::new(None, membership)),
        }
    }

    #[test]
    fn confirmation_requires_a_majority_of_voters() {
        assert_eq!(leader_state(&[&[1]]).confirmed_by(&[(1, LOCAL)]), Some(7));
        assert_eq!(leader_state(&[&[1, 2, 3]]).confirmed_by(&[(1, LOCAL)]), None);
        assert_eq!(leader_state(&[&[1, 2, 3]]).confirmed_by(&[(1, LOCAL), (2, LOCAL)]), Some(7));
        assert_eq!(leader_state(&[&[1, 2, 3, 4]]).confirmed_by(&[(1, LOCAL), (2, LOCAL)]), None);
        assert_eq!(leader_state(&[&[1, 2, 3, 4, 5]]).confirmed_by(&[(1, LOCAL), (2, LOCAL)]), None);
    }

    #[test]
    fn votes_for_other_leaders_non_voters_and_duplicates_are_not_counted() {
        assert_eq!(leader_state(&[&[1, 2, 3]]).confirmed_by(&[(1, LOCAL), (2, NEXT)]), None);
        assert_eq!(
            leader_state(&[&[1, 2, 3]]).confirmed_by(&[(1, LOCAL), (2, NEXT), (3, LOCAL)]),
            Some(7)
        );
        assert_eq!(leader_state(&[&[1, 2, 3]]).confirmed_by(&[(1, LOCAL), (4, LOCAL)]), None);
        assert_eq!(leader_state(&[&[1, 2, 3]]).confirmed_by(&[(1, LOCAL), (1, LOCAL)]), None);
    }

    #[test]
    fn joint_consensus_requires_quorum_of_both_configurations() {
        assert_eq!(
            leader_state(&[&[1, 2, 3], &[1, 2, 3, 4, 5]]).confirmed_by(&[(1, LOCAL), (2, LOCAL)]),
            None
        );
        assert_eq!(
            leader_state(&[&[1, 2, 3], &[1, 2, 4]]).confirmed_by(&[(1, LOCAL), (2, LOCAL)]),
            Some(7)
        );
    }
}
