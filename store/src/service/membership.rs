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
use super::members::{self, Known};
use super::read_index;
use crate::error::Error;
use crate::limits::PROPOSAL_TIMEOUT;
use crate::raft::engine::Step;
use crate::raft::types::{Membership, Peer};
use crate::raft::wire;

/// Interval between checks of member reachability and pending voter changes.
const INTERVAL: Duration = Duration::from_millis(200);
/// A member that has not responded for this long is unreachable.
const SILENCE_MAX: Duration = Duration::from_millis(1500);
/// Timeout of the leadership transfer at shutdown.
const HAND_OVER_MAX: Duration = Duration::from_secs(1);
/// Timeout for notifying a member of its removal: it may be down.
const REMOVAL_NOTICE_TIMEOUT: Duration = Duration::from_millis(500);
/// Delay before a change is retried.
const RETRY_PAUSE: Duration = Duration::from_millis(50);

/// Tracks how long each member has been continuously reachable.
#[derive(Debug, Default)]
pub struct Reachable {
    since: Mutex<BTreeMap<u64, Instant>>,
    /// When this member became leader. Only the leader tracks reachability.
    leads_since: Mutex<Option<Instant>>,
}

impl Reachable {
    /// Records the responding members, counting new ones as reachable since `begin`. Returns the
    /// newly reachable and the newly unreachable members.
    fn note(&self, answering: &[u64], begin: Instant) -> (Vec<u64>, Vec<u64>) {
        let mut since = self.since.lock();
        let new: Vec<u64> =
            answering.iter().filter(|id| !since.contains_key(id)).copied().collect();
        let gone: Vec<u64> = since.keys().filter(|id| !answering.contains(id)).copied().collect();
        since.retain(|id, _| answering.contains(id));
        since.extend(new.iter().map(|id| (*id, begin)));
        (new, gone)
    }

    fn of(&self, id: u64, now: Instant) -> Option<Duration> {
        self.since.lock().get(&id).map(|since| now.saturating_duration_since(*since))
    }

    /// How long this member has been the leader, measured from the first call.
    fn leads(&self, now: Instant) -> Duration {
        now.saturating_duration_since(*self.leads_since.lock().get_or_insert(now))
    }

    /// Clears all state, because a follower does not track reachability.
    fn forget(&self) {
        self.since.lock().clear();
        *self.leads_since.lock() = None;
    }

    /// Whether it is too early to consider a member down.
    fn may_yet_answer(&self, id: u64, now: Instant) -> bool {
        let leads_since = *self.leads_since.lock();
        self.of(id, now).is_none()
            && leads_since.is_none_or(|since| now.saturating_duration_since(since) < SILENCE_MAX)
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
    let goes = change == Change::Remove(core.member_id);
    let request = wire_pb::ChangeMembershipRequest {
        change: Some(change.clone()),
        strict,
        learners_max: u32::try_from(core.options.learners_max).unwrap_or(u32::MAX),
    };
    // A change that is already in effect must be rejected, even if the leader changes.
    let was_so = holds(core.state.applied().1.membership(), &change);
    let changing = async {
        let mut tried = false;
        loop {
            match change_once(core, request.clone()).await {
                Err(Error::NotLeader | Error::NoLeader | Error::LeaderChanged) => {
                    tried = true;
                    tokio::time::sleep(RETRY_PAUSE).await;
                }
                // A previous leader may have committed the change and failed before responding.
                Err(refused) if tried && !was_so => {
                    return if is_made(core, &change).await { Ok(0) } else { Err(refused) };
                }
                answer => return answer,
            }
        }
    };
    let index =
        tokio::time::timeout(PROPOSAL_TIMEOUT, changing).await.map_err(|_| Error::Timeout)??;
    if goes { Ok(()) } else { core.wait_applied(index).await.map(drop) }
}

async fn change_once(core: &Core, request: wire_pb::ChangeMembershipRequest) -> Result<u64, Error> {
    let leader = core.leader().ok_or(Error::NoLeader)?;
    if leader.node_id == core.member_id {
        return change_as_leader(core, request).await;
    }
    let answer = core.peer(leader)?.change_membership(request).await;
    answer.map(|answer| answer.into_inner().index).map_err(|status| {
        // A status with a source is a transport error, not a response from the leader.
        let is_lost = std::error::Error::source(&status).is_some();
        if is_lost { Error::LeaderChanged } else { Error::from_message(status.message()) }
    })
}

/// Whether the current membership reflects `change`.
async fn is_made(core: &Core, change: &Change) -> bool {
    // A removed member receives no more membership updates.
    let has_gone = *change == Change::Remove(core.member_id) && core.removed.is_cancelled();
    has_gone
        || read_index::wait(core).await.is_ok()
            && holds(core.state.applied().1.membership(), change)
}

fn holds(membership: &Membership, change: &Change) -> bool {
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
    if !core.leads() {
        return Err(Error::NotLeader);
    }
    let change = request.change.ok_or(Error::MemberBadUrls)?;
    if let Change::Remove(id) = change {
        // Wait until the member's reachability is known: removing an unreachable member skips the
        // health check.
        while core.leads() && core.reachable.may_yet_answer(id, Instant::now()) {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
    let _turn = lock_changes(core)?;
    let known = known(core)?;
    let learners_max = usize::try_from(request.learners_max).unwrap_or(usize::MAX);
    match change {
        Change::Add(member) => {
            members::may_add(
                &known,
                &member.peer_urls,
                member.learner,
                learners_max,
                request.strict,
            )?;
            core.raft()?.change(Step::Add(member.id, wire::to_peer(&member))).await
        }
        Change::Remove(id) => {
            members::may_remove(&known, id, request.strict)?;
            remove(core, id).await
        }
        Change::Update(member) => {
            members::may_update(&known, member.id, &member.peer_urls)?;
            let before = peer(core, member.id)?;
            core.raft()?
                .change(Step::Update(member.id, Peer { urls: member.peer_urls, ..before }))
                .await
        }
        Change::Promote(id) => {
            let promoted = async {
                let (matched, last) = progress(core, id)?;
                members::may_promote(&known, id, matched, last, request.strict)?;
                promote(core, id).await
            };
            let promoted = promoted.await;
            if promoted != Err(Error::NotLeader) {
                core.metrics.promotions.note(&promoted);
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
        Ok(answering_voters(core)?.0.contains(&next) && members::may_lead(matched, last))
    };
    let waiting = async {
        while !is_ready()? {
            tokio::time::sleep(RETRY_PAUSE).await;
        }
        Ok(())
    };
    tokio::time::timeout(PROPOSAL_TIMEOUT, waiting).await.map_err(|_| Error::Timeout)??;
    core.raft()?.transfer(next).await
}

/// Transfers leadership before shutdown, to avoid waiting for an election timeout.
pub async fn hand_over(core: &Core) {
    let (true, Ok(Some(next))) = (core.leads(), successor(core)) else { return };
    let mut leader = core.leader.subscribe();
    let moved = async {
        transfer(core, next).await?;
        let moved =
            leader.wait_for(|leader| leader.is_some_and(|leader| leader.node_id != core.member_id));
        moved.await.map(drop).map_err(|_| Error::Stopped)
    };
    // If the transfer fails, the other members elect a leader as they do after a crash.
    drop(tokio::time::timeout(HAND_OVER_MAX, moved).await);
}

/// Picks the next leader: the most up-to-date of the other reachable voters.
fn successor(core: &Core) -> Result<Option<u64>, Error> {
    let (others, _) = answering_voters(core)?;
    Ok(others
        .into_iter()
        .max_by_key(|voter| progress(core, *voter).map_or(0, |(matched, _)| matched)))
}

async fn promote(core: &Core, id: u64) -> Result<u64, Error> {
    let member = Peer { learner: false, ..peer(core, id)? };
    core.raft()?.change(Step::Promote(id, member)).await
}

async fn remove(core: &Core, id: u64) -> Result<u64, Error> {
    let membership = core.membership()?;
    let votes = membership.membership().voter_ids().any(|voter| voter == id);
    if votes && id == core.member_id {
        // Transfer leadership first, to avoid waiting for an election timeout.
        let next = successor(core)?.ok_or(Error::MemberNotEnoughStarted)?;
        transfer(core, next).await?;
        return Err(Error::NotLeader);
    }
    // Create the client first: the member's URL is unavailable after its removal.
    let mut gone = core.network.client(id, peer(core, id)?.url());
    let index = core
        .raft()?
        .change(if votes { Step::RemoveVoter(id) } else { Step::RemoveLearner(id) })
        .await?;
    // The member receives no more entries. If this notification is lost, it detects its removal by
    // querying the others, provided they are still running.
    let farewell = gone.removed(wire_pb::RemovedRequest { member: id });
    if !matches!(tokio::time::timeout(REMOVAL_NOTICE_TIMEOUT, farewell).await, Ok(Ok(_))) {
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
fn known(core: &Core) -> Result<Vec<Known>, Error> {
    let membership = core.membership()?;
    let now = Instant::now();
    let one = |(id, peer): (&u64, &Peer)| Known {
        id: *id,
        urls: peer.urls.clone(),
        learner: peer.learner,
        started: core.state.attributes(*id).is_some(),
        reachable: core.reachable.of(*id, now),
    };
    Ok(membership.membership().nodes().map(one).collect())
}

/// While this member is the leader, tracks member reachability and promotes joining voters that
/// have caught up.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    // Members that respond promptly to a new leader are assumed to have been reachable all along
    // (in etcd, every member tracks connections). Otherwise membership changes would be rejected
    // for a while after every leader change.
    let began = Instant::now();
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        if !core.leads() {
            core.reachable.forget();
            continue;
        }
        let now = Instant::now();
        let inherited = core.reachable.leads(now) < SILENCE_MAX;
        let (new, gone) =
            core.reachable.note(&answering(&core), if inherited { began } else { now });
        for id in new {
            tracing::info!(remote_peer_id = format!("{id:x}"), "peer became active");
        }
        for id in gone {
            tracing::warn!(remote_peer_id = format!("{id:x}"), "peer became inactive");
            core.metrics.peers.lost(core.member_id, id);
        }
        if due(&core).is_some()
            && let Err(error) = make_due(&core).await
        {
            tracing::debug!(%error, "cannot change the voters yet");
        }
    }
}

/// Returns the next voter change that the leader should make automatically.
fn due(core: &Core) -> Option<Change> {
    let membership = core.membership().ok()?;
    incomplete_change(membership.membership()).or_else(|| joining(core).map(Change::Promote))
}

async fn make_due(core: &Core) -> Result<(), Error> {
    let _turn = lock_changes(core)?;
    match due(core) {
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
    let goes = old.difference(new).next().copied().map(Change::Remove);
    goes.or_else(|| new.difference(old).next().copied().map(Change::Promote))
}

/// Returns reachability by peer ID. The leader reports all peers; a follower reports only the
/// leader.
pub fn there(core: &Core) -> BTreeMap<u64, bool> {
    if !core.leads() {
        let has_leader = core.leadership.borrow().leader_id.is_some();
        return core.leader().map(|leader| (leader.node_id, has_leader)).into_iter().collect();
    }
    let answering = answering(core);
    let membership = core.membership();
    let others =
        membership.iter().flat_map(|membership| membership.membership().nodes()).map(|(id, _)| *id);
    others.filter(|id| *id != core.member_id).map(|id| (id, answering.contains(&id))).collect()
}

fn answering(core: &Core) -> Vec<u64> {
    let mut answering = vec![core.member_id];
    if let Ok(raft) = core.raft() {
        answering.extend(raft.answering(SILENCE_MAX));
    }
    answering
}

/// Returns the other reachable voters and the total number of voters.
pub fn answering_voters(core: &Core) -> Result<(Vec<u64>, usize), Error> {
    let membership = core.membership()?;
    let mut answering = answering(core);
    let voters: Vec<u64> = membership.membership().voter_ids().collect();
    answering.retain(|id| *id != core.member_id && voters.contains(id));
    Ok((answering, voters.len()))
}

/// Finds a member that was added as a voter, has caught up and awaits promotion.
fn joining(core: &Core) -> Option<u64> {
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
        .find(|id| ready(*id) && core.reachable.of(*id, Instant::now()).is_some())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn reachable_duration_restarts_after_an_outage() {
        let reachable = Reachable::default();
        let begin = Instant::now();
        let later = |seconds| begin + Duration::from_secs(seconds);
        reachable.note(&[1, 2], begin);
        reachable.note(&[1], later(3));
        reachable.note(&[1, 2], later(4));
        assert_eq!(reachable.of(1, later(6)), Some(Duration::from_secs(6)));
        assert_eq!(reachable.of(2, later(6)), Some(Duration::from_secs(2)));
        assert_eq!(reachable.of(3, later(6)), None);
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
                holds(&membership, &made) && !holds(&membership, &not_made),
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
        let begin = Instant::now();
        assert!(reachable.may_yet_answer(2, begin), "reachability tracking has not started");
        reachable.leads(begin);
        reachable.note(&[1], begin);
        assert!(reachable.may_yet_answer(2, begin + SILENCE_MAX / 2));
        assert!(!reachable.may_yet_answer(1, begin + SILENCE_MAX / 2), "member 1 has responded");
        assert!(!reachable.may_yet_answer(2, begin + SILENCE_MAX), "the grace period has elapsed");
        reachable.forget();
        assert!(
            reachable.may_yet_answer(2, begin + SILENCE_MAX),
            "the grace period restarts after leadership is lost"
        );
    }
}
