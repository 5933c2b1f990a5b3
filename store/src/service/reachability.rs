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
use crate::raft::framed::reverse::open_and_serve;
use crate::raft::framed::unary::RequestError;

// Released name, kept for backward compatibility.
#[doc(hidden)]
pub use self::InboundContacts as Callers;

/// Interval at which a follower probes its leader, even without client traffic, and the leader
/// checks for those probes.
const PROBE_INTERVAL: Duration = Duration::from_secs(1);
/// A member that has sent no request for this long is considered unable to connect.
const UNREACHABLE_AFTER: Duration = Duration::from_secs(4);

/// The time of each member's last request to this member since it became leader.
#[derive(Debug, Default)]
pub struct InboundContacts(Mutex<BTreeMap<u64, Instant>>);

impl InboundContacts {
    /// Records a request from `member`.
    pub fn record(&self, member: u64, now: Instant) {
        self.0.lock().insert(member, now);
    }

    fn clear(&self) {
        self.0.lock().clear();
    }

    /// Whether this leader should step down: too few of the `voters` can still dial it to form a
    /// quorum, and the reachable voters in `others` could form a quorum without it. Members that
    /// never connected are not counted as lost: if the network has always blocked them, another
    /// leader would do no better.
    fn is_quorum_lost(&self, others: &[u64], voters: usize, now: Instant) -> bool {
        let last = self.0.lock();
        let is_silent = |member: &&u64| {
            last.get(member)
                .is_some_and(|last| now.saturating_duration_since(*last) > UNREACHABLE_AFTER)
        };
        let connected = others.len() + 1 - others.iter().filter(is_silent).count();
        connected * 2 <= voters && others.len() * 2 > voters
    }
}

/// Reverse connections opened by this leader, by member ID.
type ReverseTasks = BTreeMap<u64, AbortOnDropHandle<Result<(), IoError>>>;

/// On a follower, probes the leader periodically. On the leader, maintains reverse connections and
/// checks that followers can still connect.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(PROBE_INTERVAL);
    interval.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut tasks = ReverseTasks::new();
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        if core.is_leader() {
            open_reverse_connections(&core, &mut tasks);
            step_down_if_unreachable(&core).await;
        } else {
            tasks.clear();
            core.callers.clear();
            probe_leader(&core).await;
        }
    }
}

/// Checks whether the leader can be dialed and whether this member has been removed.
async fn probe_leader(core: &Core) {
    let Some(leader) = core.leader() else { return };
    let Ok(request) = read_index::build_request(core).await else { return };
    let response = tokio::time::timeout(PROBE_INTERVAL, core.send_direct(leader, request)).await;
    if let Ok(Err(RequestError::Refused(message))) = &response
        && *message == Error::MemberRemoved.to_string()
    {
        core.removed.cancel();
    }
    core.network.reverse_connections().set_dialable(leader.node_id, matches!(response, Ok(Ok(_))));
}

/// Opens a reverse connection to every other member, replacing closed ones.
fn open_reverse_connections(core: &Arc<Core>, tasks: &mut ReverseTasks) {
    let Ok(membership) = core.membership() else { return };
    tasks.retain(|_, task| !task.is_finished());
    for (member, peer) in membership.membership().nodes().filter(|(id, _)| **id != core.member_id) {
        tasks.entry(*member).or_insert_with(|| {
            let core = core.clone();
            let member = *member;
            let url = peer.url().to_owned();
            AbortOnDropHandle::new(tokio::spawn(async move {
                open_and_serve(&core, member, &url).await
            }))
        });
    }
}

async fn step_down_if_unreachable(core: &Core) {
    let Ok((others, voters)) = membership::active_voters(core) else { return };
    if core.callers.is_quorum_lost(&others, voters, Instant::now()) {
        tracing::warn!(
            "the other members respond but can no longer connect to this one; transferring \
             leadership"
        );
        membership::transfer_to_successor(core).await;
        core.callers.clear();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn leader_is_isolated_when_quorum_stops_connecting() {
        let callers = InboundContacts::default();
        let started_at = Instant::now();
        let later = started_at + UNREACHABLE_AFTER + PROBE_INTERVAL;
        assert!(!callers.is_quorum_lost(&[2, 3], 3, later), "no peer has ever connected");
        callers.record(2, started_at);
        callers.record(3, started_at);
        assert!(!callers.is_quorum_lost(&[2, 3], 3, started_at + UNREACHABLE_AFTER));
        assert!(callers.is_quorum_lost(&[2, 3], 3, later));
        callers.record(3, later);
        assert!(
            !callers.is_quorum_lost(&[2, 3], 3, later),
            "a quorum remains if one of three voters cannot connect"
        );
        assert!(
            !callers.is_quorum_lost(&[2], 3, later),
            "the only other reachable voter cannot form a quorum alone"
        );
        callers.clear();
        assert!(!callers.is_quorum_lost(&[2, 3], 3, later + UNREACHABLE_AFTER * 2));
    }
}
