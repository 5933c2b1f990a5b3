//! Handles networks that let members connect in one direction only.
//!
//! The leader dials its followers to replicate, and followers dial the leader to forward writes and
//! to request a read index. A follower that cannot dial the leader uses a reverse connection that
//! the leader opens. If a quorum loses the ability to dial the leader, the leader transfers
//! leadership, because it may be unreachable for clients too.

use std::collections::BTreeMap;
use std::io::Error as IoError;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::{Instant, MissedTickBehavior};
use tokio_util::task::AbortOnDropHandle;

use super::core::Core;
use super::{membership, read_index};
use crate::error::Error;
use crate::raft::framed::reverse::offer;
use crate::raft::framed::unary::Unanswered;

/// Interval at which a follower probes its leader, even without client traffic, and the leader
/// checks for those probes.
const CALL_INTERVAL: Duration = Duration::from_secs(1);
/// A member that has sent no request for this long is considered unable to connect.
const SILENCE_MAX: Duration = Duration::from_secs(4);

/// The time of each member's last request to this member since it became leader.
#[derive(Debug, Default)]
pub struct Callers(Mutex<BTreeMap<u64, Instant>>);

impl Callers {
    /// Records a request from `member`.
    pub fn note(&self, member: u64, now: Instant) {
        self.0.lock().insert(member, now);
    }

    fn forget(&self) {
        self.0.lock().clear();
    }

    /// Whether this leader should step down: too few of the `voters` can still dial it to form a
    /// quorum, and the reachable voters in `others` could form a quorum without it. Members that
    /// never connected are not counted as lost: if the network has always blocked them, another
    /// leader would do no better.
    fn are_lost(&self, others: &[u64], voters: usize, now: Instant) -> bool {
        let last = self.0.lock();
        let is_silent = |member: &&u64| {
            last.get(member).is_some_and(|last| now.saturating_duration_since(*last) > SILENCE_MAX)
        };
        let left = others.len() + 1 - others.iter().filter(is_silent).count();
        left * 2 <= voters && others.len() * 2 > voters
    }
}

/// Reverse connections opened by this leader, by member ID.
type Offered = BTreeMap<u64, AbortOnDropHandle<Result<(), IoError>>>;

/// On a follower, probes the leader periodically. On the leader, maintains reverse connections and
/// checks that followers can still connect.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(CALL_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut offered = Offered::new();
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        if core.leads() {
            offer_to_all(&core, &mut offered);
            lead_only_if_called(&core).await;
        } else {
            offered.clear();
            core.callers.forget();
            call(&core).await;
        }
    }
}

/// Checks whether the leader can be dialed and whether this member has been removed.
async fn call(core: &Core) {
    let Some(leader) = core.leader() else { return };
    let Ok(request) = read_index::question(core).await else { return };
    let answer = tokio::time::timeout(CALL_INTERVAL, core.ask_by_call(leader, request)).await;
    if let Ok(Err(Unanswered::Refused(why))) = &answer
        && *why == Error::MemberRemoved.to_string()
    {
        core.removed.cancel();
    }
    core.network.offers().note(leader.node_id, matches!(answer, Ok(Ok(_))));
}

/// Opens a reverse connection to every other member, replacing closed ones.
fn offer_to_all(core: &Arc<Core>, offered: &mut Offered) {
    let Ok(membership) = core.membership() else { return };
    offered.retain(|_, offer| !offer.is_finished());
    for (member, peer) in membership.membership().nodes().filter(|(id, _)| **id != core.member_id) {
        offered.entry(*member).or_insert_with(|| {
            let core = core.clone();
            let member = *member;
            let url = peer.url().to_owned();
            AbortOnDropHandle::new(tokio::spawn(async move { offer(&core, member, &url).await }))
        });
    }
}

async fn lead_only_if_called(core: &Core) {
    let Ok((others, voters)) = membership::answering_voters(core) else { return };
    if core.callers.are_lost(&others, voters, Instant::now()) {
        tracing::warn!(
            "the other members respond but can no longer connect to this one; transferring \
             leadership"
        );
        membership::hand_over(core).await;
        core.callers.forget();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_isolated_when_quorum_stops_connecting() {
        let callers = Callers::default();
        let begin = Instant::now();
        let later = begin + SILENCE_MAX + CALL_INTERVAL;
        assert!(!callers.are_lost(&[2, 3], 3, later), "no peer has ever connected");
        callers.note(2, begin);
        callers.note(3, begin);
        assert!(!callers.are_lost(&[2, 3], 3, begin + SILENCE_MAX));
        assert!(callers.are_lost(&[2, 3], 3, later));
        callers.note(3, later);
        assert!(
            !callers.are_lost(&[2, 3], 3, later),
            "a quorum remains if one of three voters cannot connect"
        );
        assert!(
            !callers.are_lost(&[2], 3, later),
            "the only other reachable voter cannot form a quorum alone"
        );
        callers.forget();
        assert!(!callers.are_lost(&[2, 3], 3, later + SILENCE_MAX * 2));
    }
}
