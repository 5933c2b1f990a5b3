//! Checks that the active member responds and has a leader, and fails over if it does not.

use std::{sync::Arc, time::Duration};

use kontiki_proto::etcdserverpb as pb;
use pb::maintenance_client::MaintenanceClient;
use tokio::sync::watch;

use super::endpoints::{ActiveMember, Endpoints};
use crate::kv::Leadership;

/// Interval between health checks.
const PERIOD: Duration = Duration::from_millis(500);
/// Health check timeout: longer than an election or a brief load spike.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Polls the active member and publishes the leader on `known`, until all receivers are dropped.
pub(super) async fn follow(endpoints: Arc<Endpoints>, known: watch::Sender<Leadership>) {
    let mut failures = 0;
    loop {
        let turn = endpoints.active();
        let seen = tokio::time::timeout(TIMEOUT, leadership(&turn)).await.ok().flatten();
        let wait = match seen {
            Some(_) => {
                failures = 0;
                PERIOD
            }
            None => {
                endpoints.fail_over(&turn);
                failures += 1;
                endpoints.pause(failures)
            }
        };
        // Report the leader as lost only after every member has failed.
        if seen.is_some() || endpoints.all_failed(failures) {
            let seen = seen.unwrap_or_default();
            known.send_if_modified(|known| std::mem::replace(known, seen) != seen);
        }
        tokio::select! {
            () = tokio::time::sleep(wait) => {}
            () = endpoints.over(&turn), if seen.is_some() => {}
            () = known.closed() => return,
        }
    }
}

/// The leader that a member reports, if any.
async fn leadership(turn: &ActiveMember) -> Option<Leadership> {
    let status = MaintenanceClient::new(turn.calls.clone())
        .status(pb::StatusRequest {})
        .await
        .ok()?
        .into_inner();
    // A remote client is not co-located with any member, so it reports the leader as its local
    // member.
    (status.leader != 0).then_some(Leadership {
        member_id: status.leader,
        leader_id: Some(status.leader),
        term: status.raft_term,
    })
}
