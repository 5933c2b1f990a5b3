//! Expires leases. Only the leader tracks deadlines, in memory; a new leader restarts them, so that no lease expires early
//! because of a leader change. An expiry goes through the log and is void under another leader, where the holder may have
//! renewed the lease. The rules are in [`super::deadlines`]; this module supplies the clock and the log.

use std::sync::Arc;
use std::time::Duration;

use kontiki_proto::kontiki::store::v1::LeaseRevoke;
use kontiki_proto::kontiki::store::v1::proposal::Operation;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use super::core::Core;
use super::deadlines::{CHECKPOINT_INTERVAL, Deadlines, Lease, is_long, seconds_until};
use crate::raft::types::LeaderId;

/// How often deadlines are looked at: etcd's 500 ms.
const INTERVAL: Duration = Duration::from_millis(500);

/// The deadlines, for all who ask.
#[derive(Debug, Default)]
pub struct Lessor {
    deadlines: Mutex<Deadlines>,
    /// Whether times that were read off the deadlines are on their way through the log.
    noting: watch::Sender<bool>,
}

impl Lessor {
    /// Seconds that a lease has left under a leader, renewed if asked for. None if it is over and cannot be renewed any more.
    pub fn time(&self, leader: LeaderId, lease: Lease, renew: bool) -> Option<i64> {
        let now = Instant::now();
        let end = self.deadlines.lock().end(leader, lease, renew, now)?;
        // Some time has passed since it began, if little: whole seconds are fewer than were granted, as with etcd.
        Some(seconds_until(end, Instant::now()))
    }

    /// Waits until no note is under way that may say how little a lease of so many seconds had left before it was renewed. That takes as
    /// long as a write may.
    pub async fn noted(&self, ttl: i64) {
        if is_long(ttl) {
            drop(self.noting.subscribe().wait_for(|noting| !noting).await);
        }
    }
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
        if core.lessor.deadlines.lock().begin(leader) {
            noted = Instant::now();
        }
        // Waits while an entry is applied, and so for a disk of the state that stalls.
        let (leases, now) = (core.state.leases(), Instant::now());
        // Without a quorum, as when its disks stall, holders are told that nobody leads; and this member may go on without the
        // election after which their time would begin anew.
        let has_quorum = core.leadership.borrow().leader_id.is_some();
        let expired = {
            let mut deadlines = core.lessor.deadlines.lock();
            deadlines.look(has_quorum, now);
            deadlines.expired(&leases, now)
        };
        for (id, granted) in expired {
            let core = core.clone();
            tokio::spawn(async move {
                let operation = Operation::LeaseRevoke(LeaseRevoke { id, granted });
                match super::propose::submit_under(&core, leader, operation).await {
                    Ok(_) => drop(core.metrics.served.leases_expired.inc()),
                    Err(error) => tracing::debug!(%error, id, "cannot revoke an expired lease yet"),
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
    let (leases, now) = (core.state.leases(), Instant::now());
    let notes = core.lessor.deadlines.lock().checkpoints(&leases, now);
    let submit = |note| super::propose::submit_under(core, leader, Operation::LeaseCheckpoint(note));
    let submitted: Vec<_> = notes.into_iter().map(submit).collect();
    let failed = futures::future::join_all(submitted).await.into_iter().find_map(Result::err);
    core.lessor.noting.send_replace(false);
    if let Some(error) = failed {
        tracing::debug!(%error, "cannot checkpoint the remaining lease TTLs yet");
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
        // Whatever was seen of it so far, it has 400 seconds left now.
        core.lessor.deadlines.lock().end(leader, (grant, 400, 400), true, Instant::now()).unwrap();
        let ((), renewed) = tokio::join!(note(core, leader), member.lease_keep_alive(id));
        let left = core.state.leases()[0].2;
        member.shutdown().await;
        assert_eq!((renewed.unwrap().ttl, left), (1000, 1000));
    }

    #[test]
    fn a_new_lease_has_less_left_than_was_granted() {
        assert_eq!(Lessor::default().time(LeaderId { term: 1, node_id: 1 }, ((1, 7), 90, 90), false), Some(89));
    }
}
