//! Deadlines of leases. The leader alone keeps them, in memory; a new leader begins them anew, so
//! that no lease ends early because a leader did. That a lease ended goes through the log, and is
//! worth nothing under another leader: its holder may have renewed it there.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::kontiki::store::v1::lease_checkpoint::Remaining;
use kontiki_proto::kontiki::store::v1::proposal::Operation;
use kontiki_proto::kontiki::store::v1::{LeaseCheckpoint, LeaseRevoke};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::core::Core;
use crate::fault::{self, Mistake};
use crate::limits::LEASE_TTL_SECONDS_MIN;
use crate::raft::types::LeaderId;

/// How often deadlines are looked at: etcd's 500 ms.
const INTERVAL: Duration = Duration::from_millis(500);
/// Leases that are ended together.
const EXPIRED_MAX: usize = 500;
/// How often what long leases have left is noted in the log: etcd's interval.
const CHECKPOINT_INTERVAL: Duration = Duration::from_secs(5 * 60);
/// Leases in one note.
const CHECKPOINTS_MAX: usize = 1000;

/// An identifier and the entry by which it was granted: clients may be given the same one again.
type Grant = (i64, u64);

/// The deadlines.
#[derive(Debug, Default)]
pub struct Lessor {
    deadlines: Mutex<BTreeMap<Grant, Instant>>,
    /// Under which leader they count.
    under: Mutex<Option<LeaderId>>,
    /// Whether times that were read off the deadlines are on their way through the log.
    noting: watch::Sender<bool>,
}

impl Lessor {
    /// Forgets the deadlines of an earlier leader; tells whether there was another one. Whoever asks for a time or sets one says
    /// first under whom: what is renewed before the first look at all leases would be forgotten with that look otherwise.
    pub fn begin(&self, leader: LeaderId) -> bool {
        let mut under = self.under.lock();
        let is_new = under.is_none_or(|known| known < leader);
        if is_new {
            *under = Some(leader);
            self.deadlines.lock().clear();
        }
        is_new
    }

    /// Seconds that a lease has left, renewed if asked for. None if it is over and cannot be renewed any more: its end may be on its
    /// way through the log.
    pub fn time(&self, lease: Grant, ttl: i64, left: i64, renew: bool) -> Option<i64> {
        let now = Instant::now();
        let mut deadlines = self.deadlines.lock();
        let deadline = deadlines.entry(lease).or_insert(now + seconds(left));
        if renew {
            if *deadline <= now {
                return None;
            }
            *deadline = now + seconds(ttl);
        }
        // Some time has passed since it began, if little: whole seconds are fewer than were granted, as with etcd.
        Some(i64::try_from(deadline.saturating_duration_since(Instant::now()).as_secs()).unwrap_or(i64::MAX))
    }

    /// Brings the deadlines up to date with the leases there are; returns those that are over.
    pub fn expired(&self, leases: &[(Grant, i64, i64)], now: Instant) -> Vec<Grant> {
        let mut deadlines = self.deadlines.lock();
        let known: BTreeSet<Grant> = leases.iter().map(|(lease, ..)| *lease).collect();
        deadlines.retain(|lease, _| known.contains(lease));
        for (lease, _, left) in leases {
            let left = if fault::makes(Mistake::EarlyExpiry) { left / 2 } else { *left };
            deadlines.entry(*lease).or_insert_with(|| now + seconds(left));
        }
        deadlines.iter().filter(|(_, deadline)| **deadline <= now).map(|(lease, _)| *lease).take(EXPIRED_MAX).collect()
    }

    /// Leaves each lease at least the time of the shortest one. What is over stays so: its end may be on its way through the log.
    fn spare(&self, now: Instant) {
        let earliest = now + seconds(LEASE_TTL_SECONDS_MIN);
        for deadline in self.deadlines.lock().values_mut().filter(|deadline| **deadline > now) {
            *deadline = earliest.max(*deadline);
        }
    }

    /// What a new leader should know of long leases: those of which a part is over, in as many notes as that takes.
    pub fn checkpoints(&self, leases: &[(Grant, i64, i64)], now: Instant) -> Vec<LeaseCheckpoint> {
        let deadlines = self.deadlines.lock();
        let note = |(lease, ttl, noted): &(Grant, i64, i64)| {
            let left = deadlines.get(lease)?.saturating_duration_since(now);
            // Rounded up: never early.
            let seconds = i64::try_from(left.as_secs()).unwrap_or(i64::MAX).saturating_add(1).min(*ttl);
            (is_long(*ttl) && seconds < *noted && !left.is_zero()).then_some(Remaining { id: lease.0, seconds })
        };
        let all: Vec<Remaining> = leases.iter().filter_map(note).collect();
        all.chunks(CHECKPOINTS_MAX).map(|some| LeaseCheckpoint { leases: some.to_vec() }).collect()
    }

    /// Waits until no note is under way that may say how little a lease of so many seconds had left before it was renewed. That takes as
    /// long as a write may.
    pub async fn noted(&self, ttl: i64) {
        if is_long(ttl) {
            drop(self.noting.subscribe().wait_for(|noting| !noting).await);
        }
    }
}

/// Whether the time of a lease of so many seconds is ever noted.
fn is_long(ttl: i64) -> bool {
    seconds(ttl) > CHECKPOINT_INTERVAL
}

fn seconds(ttl: i64) -> Duration {
    Duration::from_secs(u64::try_from(ttl).unwrap_or(0))
}

/// Ends leases whose time is over, while this member leads.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut noted = Instant::now();
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        let Some(leader) = core.leader().filter(|leader| leader.node_id == core.member_id) else { continue };
        if core.lessor.begin(leader) {
            noted = Instant::now();
        }
        if core.leadership.borrow().leader_id.is_none() {
            // No quorum answers, as when its disks stall. Holders are told that nobody leads, and cannot renew; and this
            // member may go on without the election after which their time would begin anew.
            core.lessor.spare(Instant::now());
        }
        for (id, granted) in core.lessor.expired(&core.state.leases(), Instant::now()) {
            let core = core.clone();
            tokio::spawn(async move {
                let operation = Operation::LeaseRevoke(LeaseRevoke { id, granted });
                match super::propose::submit_under(&core, leader, operation).await {
                    Ok(_) => drop(core.metrics.served.leases_expired.inc()),
                    Err(error) => tracing::debug!(%error, id, "a lease is over but could not be ended yet"),
                }
            });
        }
        if noted.elapsed() >= CHECKPOINT_INTERVAL {
            noted = Instant::now();
            note(&core, leader).await;
        }
    }
}

/// Notes in the log what long leases have left.
async fn note(core: &Core, leader: LeaderId) {
    core.lessor.noting.send_replace(true);
    let notes = core.lessor.checkpoints(&core.state.leases(), Instant::now());
    let submit = |note| super::propose::submit_under(core, leader, Operation::LeaseCheckpoint(note));
    let submitted: Vec<_> = notes.into_iter().map(submit).collect();
    let failed = futures::future::join_all(submitted).await.into_iter().find_map(Result::err);
    core.lessor.noting.send_replace(false);
    if let Some(error) = failed {
        tracing::debug!(%error, "what leases have left is not noted yet");
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::etcdserverpb as pb;

    use super::*;
    use crate::kv::Kv;
    use crate::{Options, Service};

    #[tokio::test(flavor = "multi_thread")]
    async fn a_lease_that_is_renewed_while_its_time_is_noted_has_all_of_it_under_the_next_leader() {
        let (folder, any_port) = (tempfile::tempdir().unwrap(), std::net::SocketAddr::from(([127, 0, 0, 1], 0)));
        let mut options = Options::new("a", folder.path().to_owned(), any_port, any_port);
        options.initial_cluster = vec![("a".to_owned(), "http://127.0.0.1:1".to_owned())];
        let member = Service::start(options).await.unwrap();
        member.ready().await.unwrap();
        let (core, id) = (&member.core, member.lease_grant(pb::LeaseGrantRequest { ttl: 1000, id: 0 }).await.unwrap().id);
        let (leader, grant) = (core.leader().unwrap(), core.state.leases()[0].0);
        core.lessor.begin(leader);
        core.lessor.deadlines.lock().insert(grant, Instant::now() + seconds(400));
        let ((), renewed) = tokio::join!(note(core, leader), member.lease_keep_alive(id));
        let left = core.state.leases()[0].2;
        member.shutdown().await;
        assert_eq!((renewed.unwrap().ttl, left), (1000, 1000));
    }

    #[test]
    fn deadlines_begin_when_a_lease_is_seen_and_end_once() {
        let lessor = Lessor::default();
        let now = Instant::now();
        let two = [((1, 7), 5, 5), ((2, 7), 60, 60)];
        assert!(lessor.expired(&two, now).is_empty());
        assert_eq!(lessor.expired(&two, now + Duration::from_secs(6)), vec![(1, 7)]);
        assert!(lessor.time((2, 7), 60, 60, true).is_some_and(|left| (58..=60).contains(&left)));
        assert!(lessor.begin(LeaderId { term: 2, node_id: 1 }));
        assert!(lessor.expired(&[((1, 7), 5, 5)], now + Duration::from_secs(6)).is_empty(), "a new leader begins anew");
    }

    #[test]
    fn what_is_renewed_before_a_new_leader_first_looks_stays_renewed() {
        let (lessor, now) = (Lessor::default(), Instant::now());
        let (before, leader) = (LeaderId { term: 1, node_id: 1 }, LeaderId { term: 3, node_id: 1 });
        assert!(lessor.begin(before));
        // Ten seconds were left of this lease when that was noted last. Its holder comes first.
        let noted = [((1, 7), 1000, 10)];
        assert!(lessor.begin(leader));
        assert!(lessor.time((1, 7), 1000, 10, true).is_some());
        assert!(!lessor.begin(leader) && !lessor.begin(before));
        assert!(lessor.expired(&noted, now + Duration::from_secs(900)).is_empty());
    }

    #[test]
    fn an_identifier_that_is_granted_again_begins_anew() {
        let lessor = Lessor::default();
        let (now, later) = (Instant::now(), Instant::now() + Duration::from_secs(6));
        assert!(lessor.expired(&[((1, 7), 5, 5)], now).is_empty());
        assert_eq!(lessor.expired(&[((1, 7), 5, 5)], later), vec![(1, 7)]);
        assert!(lessor.expired(&[((1, 9), 5, 5)], later).is_empty(), "it ended and was granted between two looks");
    }

    #[tokio::test(start_paused = true)]
    async fn a_lease_that_is_over_is_not_renewed_any_more() {
        let lessor = Lessor::default();
        assert_eq!(lessor.time((1, 7), 5, 5, true), Some(5));
        tokio::time::advance(Duration::from_secs(5)).await;
        assert_eq!((lessor.time((1, 7), 5, 5, false), lessor.time((1, 7), 5, 5, true)), (Some(0), None));
        assert!(lessor.begin(LeaderId { term: 2, node_id: 1 }));
        assert_eq!(lessor.time((1, 7), 5, 5, true), Some(5), "a new leader begins anew");
    }

    #[test]
    fn leases_are_spared_unless_they_are_over_or_have_time_enough() {
        let (lessor, now) = (Lessor::default(), Instant::now());
        let leases = [((1, 7), 4, 4), ((2, 7), 5, 5), ((3, 7), 60, 60)];
        lessor.expired(&leases, now);
        lessor.spare(now + seconds(4));
        let over = |after| lessor.expired(&leases, now + seconds(after)).len();
        assert_eq!([4, 5, 6, 59, 60].map(over), [1, 1, 2, 2, 3]);
    }

    #[test]
    fn a_new_lease_has_less_left_than_was_granted() {
        assert_eq!(Lessor::default().time((1, 7), 90, 90, false), Some(89));
    }

    #[test]
    fn a_new_leader_goes_on_where_long_leases_were_noted() {
        let lessor = Lessor::default();
        let now = Instant::now();
        let leases = [((1, 7), 5, 5), ((2, 7), 1000, 1000)];
        lessor.expired(&leases, now);
        let noted = lessor.checkpoints(&leases, now + Duration::from_secs(300));
        assert_eq!(noted, [LeaseCheckpoint { leases: vec![Remaining { id: 2, seconds: 701 }] }], "short ones begin anew");
        let next = Lessor::default();
        assert!(next.expired(&[((2, 7), 1000, 701)], now).is_empty());
        assert!(next.expired(&[((2, 7), 1000, 701)], now + Duration::from_secs(700)).is_empty(), "never early");
        assert_eq!(next.expired(&[((2, 7), 1000, 701)], now + Duration::from_secs(702)), vec![(2, 7)]);
        assert!(lessor.checkpoints(&[((2, 7), 1000, 701)], now + Duration::from_secs(300)).is_empty(), "noted already");
    }

    #[test]
    fn all_long_leases_are_noted_however_many_there_are() {
        let (lessor, now) = (Lessor::default(), Instant::now());
        let leases: Vec<(Grant, i64, i64)> = (1..=2500).map(|id| ((id, 7), 1000, 1000)).collect();
        lessor.expired(&leases, now);
        let notes = lessor.checkpoints(&leases, now + CHECKPOINT_INTERVAL);
        assert_eq!(notes.iter().map(|note| note.leases.len()).collect::<Vec<_>>(), [1000, 1000, 500]);
        assert!(notes.iter().flat_map(|note| &note.leases).map(|noted| noted.id).eq(1..=2500_i64));
    }
}
