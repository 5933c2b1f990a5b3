//! Checks that the active member responds and has a leader, and fails over if it does not.

use std::{sync::Arc, time::Duration};

use kontiki_proto::etcdserverpb as pb;
use pb::maintenance_client::MaintenanceClient;
use tokio::sync::watch;

use super::endpoints::{ActiveMember, Endpoints};
use crate::kv::Leadership;

/// Time between two questions.
const PERIOD: Duration = Duration::from_millis(500);
/// A member that takes longer to answer is no help: more than an election, and more than a moment of much work.
const PATIENCE: Duration = Duration::from_secs(2);

/// Asks again and again, as long as anybody wants to know.
pub(super) async fn follow(endpoints: Arc<Endpoints>, known: watch::Sender<Leadership>) {
    let mut failures = 0;
    loop {
        let turn = endpoints.turn();
        let seen = tokio::time::timeout(PATIENCE, leadership(&turn)).await.ok().flatten();
        let wait = match seen {
            Some(_) => {
                failures = 0;
                PERIOD
            }
            None => {
                endpoints.give_up(&turn);
                failures += 1;
                endpoints.pause(failures)
            }
        };
        // One that fails is no news while another may answer.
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

/// What a member knows of the leader, if it knows one.
async fn leadership(turn: &ActiveMember) -> Option<Leadership> {
    let status = MaintenanceClient::new(turn.calls.clone()).status(pb::StatusRequest {}).await.ok()?.into_inner();
    // Whoever is beside no member is beside the leader as much as anybody.
    (status.leader != 0).then_some(Leadership {
        member_id: status.leader,
        leader_id: Some(status.leader),
        term: status.raft_term,
    })
}
