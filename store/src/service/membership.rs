//! Membership changes: any member accepts the request, and the leader executes it under the rules
//! in `members`.
//!
//! A new voter is first added as a learner and is promoted automatically once it has caught up, so
//! adding a voter never causes a loss of quorum.
//! Invariant: one change runs at a time, and each is committed before the next starts.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::kontiki::store::v1 as wire_pb;
use parking_lot::Mutex;
use tokio::time::Instant;
use wire_pb::change_membership_request::Change;

use super::core::Core;
use super::members::{self, MemberStatus};
use super::read_index;
use crate::error::Error;
use crate::limits::PROPOSAL_TIMEOUT;
use crate::raft::engine::MembershipChange;
use crate::raft::types::{Membership, Peer};
use crate::raft::wire;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{
    active_voters as answering_voters, peer_reachability as there,
    transfer_to_successor as hand_over,
};

/// Interval between checks of member reachability and pending voter changes.
const INTERVAL: Duration = Duration::from_millis(200);
/// A member that has not responded for this long is unreachable.
const UNREACHABLE_AFTER: Duration = Duration::from_millis(1500);
/// Timeout of the leadership transfer at shutdown.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);
/// Timeout for notifying a member of its removal: it may be down.
const REMOVAL_NOTICE_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before a change is retried.
const RETRY_DELAY: Duration = Duration::from_millis(50);

/// Tracks how long each member has been continuously reachable.
#[derive(Debug, Default)]
pub struct Reachable {
    since: Mutex<BTreeMap<u64, Instant>>,
    /// When this member became leader. Only the leader tracks reachability.
    leader_since: Mutex<Option<Instant>>,
}

impl Reachable {
    /// Records the responding members, counting new ones as reachable since `reachable_since`.
    /// Returns the newly reachable and the newly unreachable members.
    fn update(&self, active: &[u64], reachable_since: Instant) -> (Vec<u64>, Vec<u64>) {
        let mut since = self.since.lock();
        let new: Vec<u64> = active.iter().filter(|id| !since.contains_key(id)).copied().collect();
        let inactive: Vec<u64> = since.keys().filter(|id| !active.contains(id)).copied().collect();
        since.retain(|id, _| active.contains(id));
        since.extend(new.iter().map(|id| (*id, reachable_since)));
        (new, inactive)
    }

    fn duration(&self, id: u64, now: Instant) -> Option<Duration> {
        self.since.lock().get(&id).map(|since| now.saturating_duration_since(*since))
    }

    /// How long this member has been the leader, measured from the first call.
    fn leader_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.leader_since.lock().get_or_insert(now))
    }

    /// Clears all state, because a follower does not track reachability.
    fn clear(&self) {
        self.since.lock().clear();
        *self.leader_since.lock() = None;
    }

    /// Whether it is too early to consider a member down.
    fn is_undetermined(&self, id: u64, now: Instant) -> bool {
        let leader_since = *self.leader_since.lock();
        self.duration(id, now).is_none()
            && leader_since
                .is_none_or(|since| now.saturating_duration_since(since) < UNREACHABLE_AFTER)
    }
}

/// Submits a change to the leader and waits until it is applied locally. Does not wait for the
/// local apply if the change removes this member, because a removed member receives no more
/// entries.
pub async fn change(core: &Core, change: Change) -> Result<(), Error> {
    change_checked(core, change, core.options.strict_reconfig_check).await
}

/// [`change`], with or without the checks of `--strict-reconfig-check`.
pub(super) async fn change_checked(core: &Core, change: Change, strict: bool) -> Result<(), Error> {
    let removes_self = change == Change::Remove(core.member_id);
    let request = wire_pb::ChangeMembershipRequest {
        change: Some(change.clone()),
        strict,
        learners_max: u32::try_from(core.options.learners_max).unwrap_or(u32::MAX),
    };
    // A change that is already in effect must be rejected, even if the leader changes.
    let was_in_effect = is_in_effect(core.state.applied().1.membership(), &change);
    let changing = async {
        let mut was_retried = false;
        loop {
            match change_once(core, request.clone()).await {
                Err(Error::NotLeader | Error::NoLeader | Error::LeaderChanged) => {
                    was_retried = true;
                    tokio::time::sleep(RETRY_DELAY).await;
                }
                // A previous leader may have committed the change and failed before responding.
                Err(error) if was_retried && !was_in_effect => {
                    return if is_committed(core, &change).await { Ok(0) } else { Err(error) };
                }
                response => return response,
            }
        }
    };
    let index =
        tokio::time::timeout(PROPOSAL_TIMEOUT, changing).await.map_err(|_| Error::Timeout)??;
    if removes_self { Ok(()) } else { core.wait_applied(index).await.map(drop) }
}

async fn change_once(core: &Core, request: wire_pb::ChangeMembershipRequest) -> Result<u64, Error> {
    let leader = core.leader().ok_or(Error::NoLeader)?;
    if leader.node_id == core.member_id {
        return change_as_leader(core, request).await;
    }
    let response = core.leader_client(leader)?.change_membership(request).await;
    response.map(|response| response.into_inner().index).map_err(|status| {
        // A status with a source is a transport error, not a response from the leader.
        let is_lost = std::error::Error::source(&status).is_some();
        if is_lost { Error::LeaderChanged } else { Error::from_message(status.message()) }
    })
}

/// Whether the current membership reflects `change`.
async fn is_committed(core: &Core, change: &Change) -> bool {
    // A removed member receives no more membership updates.
    let is_removed = *change == Change::Remove(core.member_id) && core.removed.is_cancelled();
    is_removed
        || read_index::wait(core).await.is_ok()
            && is_in_effect(core.state.applied().1.membership(), change)
}

fn is_in_effect(membership: &Membership, change: &Change) -> bool {
    match change {
        Change::Add(member) => membership.get_node(&member.id).is_some(),
        Change::Remove(id) => membership.get_node(id).is_none(),
        Change::Update(member) => {
            membership.get_node(&member.id).is_some_and(|peer| peer.urls == member.peer_urls)
        }
        Change::Promote(id) => membership.get_node(id).is_some_and(|peer| !peer.learner),
    }
}

/// Executes a change on the leader and returns its log index.
pub async fn change_as_leader(
    core: &Core,
    request: wire_pb::ChangeMembershipRequest,
) -> Result<u64, Error> {
    if !core.is_leader() {
        return Err(Error::NotLeader);
    }
    let change = request.change.ok_or(Error::MemberBadUrls)?;
    if let Change::Remove(id) = change {
        // Wait until the member's reachability is known: removing an unreachable member skips the
        // health check.
        while core.is_leader() && core.reachable.is_undetermined(id, Instant::now()) {
            tokio::time::sleep(RETRY_DELAY).await;
        }
    }
    let _guard = lock_changes(core)?;
    let statuses = member_statuses(core)?;
    let learners_max = usize::try_from(request.learners_max).unwrap_or(usize::MAX);
    match change {
        Change::Add(member) => {
            members::may_add(
                &statuses,
                &member.peer_urls,
                member.learner,
                learners_max,
                request.strict,
            )?;
            core.raft()?.change(MembershipChange::Add(member.id, wire::to_peer(&member))).await
        }
        Change::Remove(id) => {
            members::may_remove(&statuses, id, request.strict)?;
            remove(core, id).await
        }
        Change::Update(member) => {
            members::may_update(&statuses, member.id, &member.peer_urls)?;
            let before = peer(core, member.id)?;
            core.raft()?
                .change(MembershipChange::Update(
                    member.id,
                    Peer { urls: member.peer_urls, ..before },
                ))
                .await
        }
        Change::Promote(id) => {
            let promoted = async {
                let (matched, last) = progress(core, id)?;
                members::may_promote(&statuses, id, matched, last, request.strict)?;
                promote(core, id).await
            };
            let promoted = promoted.await;
            if promoted != Err(Error::NotLeader) {
                core.metrics.promotions.record(&promoted);
            }
            promoted
        }
    }
}

/// Takes the membership change lock. Returns a retryable error if another change is in progress.
fn lock_changes(core: &Core) -> Result<tokio::sync::MutexGuard<'_, ()>, Error> {
    core.changing.try_lock().map_err(|_| Error::LeaderChanged)
}

/// Transfers leadership once `next` is ready. A transfer cannot be cancelled, so an unreachable or
/// lagging target could leave the cluster without a leader until it catches up.
pub async fn transfer(core: &Core, next: u64) -> Result<(), Error> {
    let is_ready = || -> Result<bool, Error> {
        let (matched, last) = progress(core, next)?;
        Ok(active_voters(core)?.0.contains(&next) && members::may_lead(matched, last))
    };
    let waiting = async {
        while !is_ready()? {
            tokio::time::sleep(RETRY_DELAY).await;
        }
        Ok(())
    };
    tokio::time::timeout(PROPOSAL_TIMEOUT, waiting).await.map_err(|_| Error::Timeout)??;
    core.raft()?.transfer(next).await
}

/// Transfers leadership before shutdown, to avoid waiting for an election timeout.
pub async fn transfer_to_successor(core: &Core) {
    if !core.is_leader() {
        return;
    }
    let Ok(Some(next)) = successor(core) else { return };
    let mut leader = core.leader.subscribe();
    let moved = async {
        transfer(core, next).await?;
        let moved =
            leader.wait_for(|leader| leader.is_some_and(|leader| leader.node_id != core.member_id));
        moved.await.map(drop).map_err(|_| Error::Stopped)
    };
    // If the transfer fails, the other members elect a leader as they do after a crash.
    drop(tokio::time::timeout(TRANSFER_TIMEOUT, moved).await);
}

/// Picks the next leader: the most up-to-date of the other reachable voters.
fn successor(core: &Core) -> Result<Option<u64>, Error> {
    let (others, _) = active_voters(core)?;
    Ok(others
        .into_iter()
        .max_by_key(|voter| progress(core, *voter).map_or(0, |(matched, _)| matched)))
}

async fn promote(core: &Core, id: u64) -> Result<u64, Error> {
    let member = Peer { learner: false, ..peer(core, id)? };
    core.raft()?.change(MembershipChange::Promote(id, member)).await
}

async fn remove(core: &Core, id: u64) -> Result<u64, Error> {
    let membership = core.membership()?;
    let is_voter = membership.membership().voter_ids().any(|voter| voter == id);
    if is_voter && id == core.member_id {
        // Transfer leadership first, to avoid waiting for an election timeout.
        let next = successor(core)?.ok_or(Error::MemberNotEnoughStarted)?;
        transfer(core, next).await?;
        return Err(Error::NotLeader);
    }
    // Create the client first: the member's URL is unavailable after its removal.
    let mut client = core.network.client(id, peer(core, id)?.url());
    let index = core
        .raft()?
        .change(if is_voter {
            MembershipChange::RemoveVoter(id)
        } else {
            MembershipChange::RemoveLearner(id)
        })
        .await?;
    // The member receives no more entries. If this notification is lost, it detects its removal by
    // querying the others, provided they are still running.
    let notification = client.removed(wire_pb::RemovedRequest { member: id });
    if !matches!(tokio::time::timeout(REMOVAL_NOTICE_TIMEOUT, notification).await, Ok(Ok(_))) {
        tracing::debug!(
            id = format!("{id:x}"),
            "a member may not have been notified of its removal"
        );
    }
    Ok(index)
}

fn peer(core: &Core, id: u64) -> Result<Peer, Error> {
    core.membership()?.membership().get_node(&id).cloned().ok_or(Error::MemberNotFound)
}

/// Returns a member's matched index and the leader's last log index.
fn progress(core: &Core, id: u64) -> Result<(u64, u64), Error> {
    Ok(core.raft()?.progress(id))
}

/// Returns the leader's view of all members.
fn member_statuses(core: &Core) -> Result<Vec<MemberStatus>, Error> {
    let membership = core.membership()?;
    let now = Instant::now();
    let to_status = |(id, peer): (&u64, &Peer)| MemberStatus {
        id: *id,
        urls: peer.urls.clone(),
        learner: peer.learner,
        started: core.state.attributes(*id).is_some(),
        reachable: core.reachable.duration(*id, now),
    };
    Ok(membership.membership().nodes().map(to_status).collect())
}

/// While this member is the leader, tracks member reachability and promotes joining voters that
/// have caught up.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // Members that respond promptly to a new leader are assumed to have been reachable all along
    // (in etcd, every member tracks connections). Otherwise membership changes would be rejected
    // for a while after every leader change.
    let started_at = Instant::now();
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        if !core.is_leader() {
            core.reachable.clear();
            continue;
        }
        let now = Instant::now();
        let inherited = core.reachable.leader_for(now) < UNREACHABLE_AFTER;
        let (new, inactive) =
            core.reachable.update(&active_members(&core), if inherited { started_at } else { now });
        for id in new {
            tracing::info!(remote_peer_id = format!("{id:x}"), "peer became active");
        }
        for id in inactive {
            tracing::warn!(remote_peer_id = format!("{id:x}"), "peer became inactive");
            core.metrics.peers.record_disconnect(core.member_id, id);
        }
        if pending_change(&core).is_some()
            && let Err(error) = apply_pending_change(&core).await
        {
            tracing::debug!(%error, "cannot change the voters yet");
        }
    }
}

/// Returns the next voter change that the leader should make automatically.
fn pending_change(core: &Core) -> Option<Change> {
    let membership = core.membership().ok()?;
    incomplete_change(membership.membership())
        .or_else(|| promotable_member(core).map(Change::Promote))
}

async fn apply_pending_change(core: &Core) -> Result<(), Error> {
    let _guard = lock_changes(core)?;
    match pending_change(core) {
        Some(Change::Remove(id)) => remove(core, id).await.map(drop),
        Some(Change::Promote(id)) => promote(core, id).await.map(drop),
        _ => Ok(()),
    }
}

/// Returns the change that is stuck in joint consensus, where both the old and the new voters need
/// a quorum. The second step is skipped if the request is cancelled or the leader fails; repeating
/// the change completes it.
fn incomplete_change(membership: &Membership) -> Option<Change> {
    let [old, new] = membership.get_joint_config().as_slice() else { return None };
    let removal = old.difference(new).next().copied().map(Change::Remove);
    removal.or_else(|| new.difference(old).next().copied().map(Change::Promote))
}

/// Returns reachability by peer ID. The leader reports all peers; a follower reports only the
/// leader.
pub fn peer_reachability(core: &Core) -> BTreeMap<u64, bool> {
    if !core.is_leader() {
        let has_leader = core.leadership.borrow().leader_id.is_some();
        return core.leader().map(|leader| (leader.node_id, has_leader)).into_iter().collect();
    }
    let active = active_members(core);
    let membership = core.membership();
    let others =
        membership.iter().flat_map(|membership| membership.membership().nodes()).map(|(id, _)| *id);
    others.filter(|id| *id != core.member_id).map(|id| (id, active.contains(&id))).collect()
}

fn active_members(core: &Core) -> Vec<u64> {
    let mut active = vec![core.member_id];
    if let Ok(raft) = core.raft() {
        active.extend(raft.active_members(UNREACHABLE_AFTER));
    }
    active
}

/// Returns the other reachable voters and the total number of voters.
pub fn active_voters(core: &Core) -> Result<(Vec<u64>, usize), Error> {
    let membership = core.membership()?;
    let mut active = active_members(core);
    let voters: Vec<u64> = membership.membership().voter_ids().collect();
    active.retain(|id| *id != core.member_id && voters.contains(id));
    Ok((active, voters.len()))
}

/// Finds a member that was added as a voter, has caught up and awaits promotion.
fn promotable_member(core: &Core) -> Option<u64> {
    let membership = core.membership().ok()?;
    let membership: &Membership = membership.membership();
    let voters: Vec<u64> = membership.voter_ids().collect();
    let ready = |id: u64| {
        progress(core, id)
            .is_ok_and(|(matched, last)| matched > 0 && members::is_ready(matched, last))
    };
    let waiting = membership.nodes().filter(|(id, peer)| !peer.learner && !voters.contains(id));
    waiting
        .map(|(id, _)| *id)
        .find(|id| ready(*id) && core.reachable.duration(*id, Instant::now()).is_some())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reachable_duration_restarts_after_an_outage() {
        let reachable = Reachable::default();
        let started_at = Instant::now();
        let later = |seconds| started_at + Duration::from_secs(seconds);
        reachable.update(&[1, 2], started_at);
        reachable.update(&[1], later(3));
        reachable.update(&[1, 2], later(4));
        assert_eq!(reachable.duration(1, later(6)), Some(Duration::from_secs(6)));
        assert_eq!(reachable.duration(2, later(6)), Some(Duration::from_secs(2)));
        assert_eq!(reachable.duration(3, later(6)), None);
    }

    #[test]
    fn applied_change_is_detected_from_membership() {
        let peer =
            |url: &str, learner| Peer { urls: vec![url.to_owned()], learner, ..Peer::default() };
        let members =
            BTreeMap::from([(1, peer("http://a:1", false)), (2, peer("http://b:1", true))]);
        let membership = Membership::new(vec![[1].into()], members).unwrap();
        let member = |id, url: &str| wire_pb::Member {
            id,
            peer_urls: vec![url.to_owned()],
            ..Default::default()
        };
        for (made, not_made) in [
            (Change::Add(member(2, "http://b:1")), Change::Add(member(3, "http://b:1"))),
            (Change::Remove(3), Change::Remove(2)),
            (Change::Update(member(1, "http://a:1")), Change::Update(member(1, "http://c:1"))),
            (Change::Promote(1), Change::Promote(2)),
        ] {
            assert!(
                is_in_effect(&membership, &made) && !is_in_effect(&membership, &not_made),
                "{made:?} {not_made:?}"
            );
        }
    }

    #[test]
    fn incomplete_change_is_derived_from_joint_configuration() {
        let of = |voters: &[&[u64]]| {
            let members: BTreeMap<u64, Peer> = (1..=3).map(|id| (id, Peer::default())).collect();
            incomplete_change(
                &Membership::new(
                    voters.iter().map(|ids| ids.iter().copied().collect()).collect(),
                    members,
                )
                .unwrap(),
            )
        };
        assert_eq!(of(&[&[1, 2]]), None);
        assert_eq!(of(&[&[1, 2], &[1, 2, 3]]), Some(Change::Promote(3)));
        assert_eq!(of(&[&[1, 2, 3], &[1, 3]]), Some(Change::Remove(2)));
    }

    #[test]
    fn new_leader_waits_before_considering_a_member_down() {
        let reachable = Reachable::default();
        let started_at = Instant::now();
        assert!(reachable.is_undetermined(2, started_at), "reachability tracking has not started");
        reachable.leader_for(started_at);
        reachable.update(&[1], started_at);
        assert!(reachable.is_undetermined(2, started_at + UNREACHABLE_AFTER / 2));
        assert!(
            !reachable.is_undetermined(1, started_at + UNREACHABLE_AFTER / 2),
            "member 1 has responded"
        );
        assert!(
            !reachable.is_undetermined(2, started_at + UNREACHABLE_AFTER),
            "the grace period has elapsed"
        );
        reachable.clear();
        assert!(
            reachable.is_undetermined(2, started_at + UNREACHABLE_AFTER),
            "the grace period restarts after leadership is lost"
        );
    }
}
