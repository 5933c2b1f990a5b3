//! Checks that the active member responds and has a leader, and fails over if it does not.

use std::{sync::Arc, time::Duration};

use kontiki_proto::etcdserverpb as pb;
use pb::maintenance_client::MaintenanceClient;
use tokio::sync::watch;

use super::endpoints::{ActiveMember, Endpoints};
use crate::kv::Leadership;

/// Interval between health checks.
const INTERVAL: Duration = Duration::from_millis(500);
/// Health check timeout: longer than an election or a brief load spike.
const TIMEOUT: Duration = Duration::from_secs(2);

/// Polls the active member and publishes the leader on `published`, until all receivers are
/// dropped.
pub(super) async fn monitor(endpoints: Arc<Endpoints>, published: watch::Sender<Leadership>) {
    let mut failures = 0;
    loop {
        let member = endpoints.active();
        let observed = tokio::time::timeout(TIMEOUT, leadership(&member)).await.ok().flatten();
        let delay = match observed {
            Some(_) => {
                failures = 0;
                INTERVAL
            }
            None => {
                endpoints.fail_over(&member);
                failures += 1;
                endpoints.backoff(failures)
            }
        };
        // Report the leader as lost only after every member has failed.
        if observed.is_some() || endpoints.all_failed(failures) {
            let observed = observed.unwrap_or_default();
            published
                .send_if_modified(|published| std::mem::replace(published, observed) != observed);
        }
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            () = endpoints.wait_for_failover(&member), if observed.is_some() => {}
            () = published.closed() => return,
        }
    }
}

/// The leader that a member reports, if any.
async fn leadership(member: &ActiveMember) -> Option<Leadership> {
    let status = MaintenanceClient::new(member.calls.clone())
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
