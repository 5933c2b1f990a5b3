//! Upgrades a cluster to the newest log version that all members support. Each member publishes its
//! newest supported version in the log, and the leader raises the cluster's version according to
//! [`crate::log_version`]. The task ends once the cluster has reached this member's version.

use std::time::Duration;

use futures::future::join_all;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use wire_pb::proposal::Operation;

use super::core::Core;
use super::propose;
use crate::log_version::{self, LogVersion};

/// Poll interval while the cluster's log version is older than this member's.
const INTERVAL: Duration = Duration::from_millis(100);
/// Timeout for querying a member's log version.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Runs until the cluster reaches this member's log version, publishing `attributes` under each
/// leader.
pub async fn run(core: &Core, attributes: wire_pb::Attributes) {
    let mut last_reported = None;
    while core.state.versions().cluster < core.options.log_version {
        // Republish under each new leader. If the leader applied this member's attributes while
        // running a release without log versions, it discarded the version.
        if let Some(leader) = core.leader().filter(|leader| last_reported != Some(*leader))
            && propose::submit_under(core, leader, Operation::Attributes(attributes.clone()))
                .await
                .is_ok()
        {
            last_reported = Some(leader);
        }
        raise(core).await;
        tokio::time::sleep(INTERVAL).await;
    }
}

/// Raises the cluster's log version if this member is the leader and all members, including
/// learners, support a newer one.
pub async fn raise(core: &Core) {
    let Some(leader) = core.leader().filter(|leader| leader.node_id == core.member_id) else {
        return;
    };
    let Ok(membership) = core.membership() else { return };
    let members: Vec<u64> = membership.membership().nodes().map(|(id, _)| *id).collect();
    let cluster = core.state.versions().cluster;
    let published = |id: &u64| {
        core.state.attributes(*id).map(|attributes| LogVersion::from_wire(attributes.log_version))
    };
    let mut versions: Vec<_> = members.iter().map(published).collect();
    if log_version::upgrade_target(cluster, &versions).is_none() {
        return;
    }
    // Also query the running members. A member may have been downgraded since it published its
    // version, and would stop if the cluster's version were raised.
    versions.extend(join_all(members.iter().map(|id| query_version(core, *id))).await);
    let Some(next) = log_version::upgrade_target(cluster, &versions) else { return };
    let operation = Operation::RaiseLogVersion(wire_pb::RaiseLogVersion { version: next.number() });
    if let Err(error) = propose::submit_under(core, leader, operation).await {
        tracing::debug!(%error, "cannot raise the log version yet");
    }
}

/// Queries the newest log version that a running member supports. Returns `None` if the query
/// fails.
async fn query_version(core: &Core, member: u64) -> Option<LogVersion> {
    if member == core.member_id {
        return Some(core.options.log_version);
    }
    let mut peer = core.peer_client(member).ok()?;
    let response =
        tokio::time::timeout(RESPONSE_TIMEOUT, peer.log_version(wire_pb::LogVersionRequest {}))
            .await
            .ok()?
            .ok()?;
    Some(LogVersion::from_wire(response.into_inner().version))
}
