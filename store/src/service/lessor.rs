//! Expires leases. Only the leader tracks deadlines, in memory; a new leader restarts the
//! deadlines, so that no lease expires early because of a leader change. An expiry is proposed
//! through the log and is never resent to a later leader, because the holder may have renewed the
//! lease with that leader. The rules are in [`super::deadlines`]; this module supplies the clock
//! and the log.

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

/// Interval between expiry checks: 500 ms, as in etcd.
const INTERVAL: Duration = Duration::from_millis(500);

/// Thread-safe access to the lease deadlines.
#[derive(Debug, Default)]
pub struct Lessor {
    deadlines: Mutex<Deadlines>,
    /// Whether a checkpoint of remaining TTLs is in flight.
    checkpointing: watch::Sender<bool>,
}

impl Lessor {
    /// Returns a lease's remaining TTL in seconds under `leader`, renewing it first if `renew` is
    /// set. Returns `None` if it has expired and cannot be renewed.
    pub fn remaining_ttl(&self, leader: LeaderId, lease: Lease, renew: bool) -> Option<i64> {
        let now = Instant::now();
        let deadline = self.deadlines.lock().deadline(leader, lease, renew, now)?;
        // Read the clock again, so that a fresh lease's remaining TTL rounds down to less than the
        // granted TTL, as in etcd.
        Some(seconds_until(deadline, Instant::now()))
    }

    /// If leases with this TTL are checkpointed, waits for any in-flight checkpoint, which may hold
    /// the remaining TTL from before a renewal. This can take as long as a write.
    pub async fn wait_for_checkpoint(&self, ttl: i64) {
        if is_long(ttl) {
            drop(
                self.checkpointing.subscribe().wait_for(|is_checkpointing| !is_checkpointing).await,
            );
        }
    }
}

/// Revokes expired leases while this member is the leader.
pub async fn run(core: Arc<Core>) {
    let mut interval = tokio::time::interval(INTERVAL);
    interval.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let mut last_checkpoint = Instant::now();
    loop {
        tokio::select! {
            _ = interval.tick() => {}
            () = core.stop.cancelled() => return,
        }
        let Some(leader) = core.leader().filter(|leader| leader.node_id == core.member_id) else {
            continue;
        };
        if core.lessor.deadlines.lock().set_leader(leader) {
            last_checkpoint = Instant::now();
        }
        // Blocks while an entry is being applied, and therefore while the state's disk is stalled.
        let leases = core.state.leases();
        let now = Instant::now();
        // Without a quorum (e.g. stalled disks), lease holders get "no leader" errors. This member
        // may then resume leading without the election that would reset their deadlines.
        let has_quorum = core.leadership.borrow().leader_id.is_some();
        let expired = {
            let mut deadlines = core.lessor.deadlines.lock();
            deadlines.record_scan(has_quorum, now);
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
        if last_checkpoint.elapsed() >= CHECKPOINT_INTERVAL {
            last_checkpoint = Instant::now();
            checkpoint_ttls(&core, leader).await;
        }
    }
}

/// Checkpoints the remaining TTLs of long leases in the log.
async fn checkpoint_ttls(core: &Core, leader: LeaderId) {
    core.lessor.checkpointing.send_replace(true);
    let leases = core.state.leases();
    let now = Instant::now();
    let checkpoints = core.lessor.deadlines.lock().checkpoints(&leases, now);
    let submit = |checkpoint| {
        super::propose::submit_under(core, leader, Operation::LeaseCheckpoint(checkpoint))
    };
    let submitted: Vec<_> = checkpoints.into_iter().map(submit).collect();
    let failed = futures::future::join_all(submitted).await.into_iter().find_map(Result::err);
    core.lessor.checkpointing.send_replace(false);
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
    async fn lease_renewed_during_checkpoint_keeps_full_ttl_for_next_leader() {
        let directory = tempfile::tempdir().unwrap();
        let any_port = std::net::SocketAddr::from(([127, 0, 0, 1], 0));
        let mut options = Options::new("a", directory.path().to_owned(), any_port, any_port);
        options.initial_cluster = vec![("a".to_owned(), "http://127.0.0.1:1".to_owned())];
        let member = Service::start(options).await.unwrap();
        member.ready().await.unwrap();
        let core = &member.core;
        let id = member.lease_grant(pb::LeaseGrantRequest { ttl: 1000, id: 0 }).await.unwrap().id;
        let leader = core.leader().unwrap();
        let grant = core.state.leases()[0].0;
        // Force the remaining TTL to 400 seconds.
        core.lessor
            .deadlines
            .lock()
            .deadline(leader, (grant, 400, 400), true, Instant::now())
            .unwrap();
        let ((), renewed) =
            tokio::join!(checkpoint_ttls(core, leader), member.lease_keep_alive(id));
        let remaining = core.state.leases()[0].2;
        member.shutdown().await;
        assert_eq!((renewed.unwrap().ttl, remaining), (1000, 1000));
    }

    #[test]
    fn new_lease_remaining_ttl_is_below_granted_ttl() {
        assert_eq!(
            Lessor::default().remaining_ttl(
                LeaderId { term: 1, node_id: 1 },
                ((1, 7), 90, 90),
                false
            ),
            Some(89)
        );
    }
}
