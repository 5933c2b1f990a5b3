//! Snapshots that contradict a member's committed log, and a snapshot that changes permissions.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Result, ensure};
use futures::FutureExt;
use kontiki_proto::kontiki::store::v1::{
    self as wire_pb, auth_change::Change, peer_client::PeerClient,
};
use kontiki_proto::{authpb, etcdserverpb as pb};
use kontiki_store::Options;
use kontiki_store::auth::{Caller, ROOT};
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::raft::snapshot::Outgoing;
use kontiki_store::raft::types::{Batch, Entry, LeaderId, LogId, Payload, Vote};
use kontiki_store::state::store::State;
use kontiki_store::tls::Connector;
use prost::Message;

use super::steps::{open_state, put, slow_elections};
use crate::cluster::Cluster;
use crate::network::{Dialer, host};
use crate::trial::PANICS;

const USER: &str = "user";

/// A log ID with the index of a member's last entry, but the next term.
fn conflicting_log_id(cluster: &Cluster, number: usize) -> LogId {
    LogId {
        leader_id: LeaderId { term: cluster.terms()[number] + 1, node_id: 1 },
        index: cluster.last_synced_index(number),
    }
}

/// Applies a write that the cluster never committed to the state in `data_dir`.
fn forge(data_dir: &Path, log_id: LogId) -> Result<State> {
    let operation = Some(wire_pb::proposal::Operation::Put(put("forged")));
    let batch =
        wire_pb::Batch { proposals: vec![wire_pb::Proposal { operation, ..Default::default() }] };
    let state = open_state(data_dir)?;
    state.apply(vec![Entry {
        log_id,
        payload: Payload::Normal(Batch(batch.encode_to_vec().into())),
    }])?;
    state.flush()?;
    Ok(state)
}

/// The snapshot has a later term and ends exactly at the follower's commit index.
pub fn conflicting_snapshot_stops_the_member_and_is_not_installed(root: &Path) -> Result<()> {
    let (mut cluster, [leader, follower, _]) = Cluster::start_with_leader(root, slow_elections)?;
    cluster.write(leader, "key", 3)?;
    let (revision, _) = cluster.contents(follower)?;
    let log_id = conflicting_log_id(&cluster, follower);
    let applied =
        cluster.call(follower, |handle| async move { handle.status().await })??.raft_applied_index;
    ensure!(applied == log_id.index, "the follower has applied {applied} of {}", log_id.index);

    let vote = Vote { leader_id: log_id.leader_id, committed: true };
    let mut outgoing = Outgoing::new(&forge(&root.join("forged"), log_id)?, Some(&vote))?;
    let chunks =
        std::iter::from_fn(|| outgoing.next_chunk().transpose()).collect::<Result<Vec<_>, _>>()?;
    let connector = Connector::with_transport(Arc::new(Dialer {
        network: cluster.network.clone(),
        member: leader,
    }));
    let response = cluster.call(leader, |_| async move {
        let mut peer = PeerClient::new(connector.channel(&format!("http://{}:1", host(follower))));
        peer.snapshot(futures::stream::iter(chunks)).await
    })?;
    ensure!(response.is_err(), "the conflicting snapshot was accepted");
    let handle = cluster.running_handle(follower)?;
    cluster.wait("end of the follower", |_| handle.failed().now_or_never())?;
    let panics = std::mem::take(&mut *PANICS.lock());
    ensure!(
        matches!(&panics[..], [reason] if reason.contains("contradicts locally committed")),
        "the follower stopped for another reason: {panics:?}"
    );
    ensure!(handle.revision() == revision, "the follower's state was replaced");
    drop(handle);

    cluster.write(leader, "key", 1)?;
    cluster.stop(follower)?;
    cluster.restart(follower, slow_elections)?;
    cluster.check_convergence()
}

/// Simulates a crash just after a conflicting snapshot was installed.
pub fn member_does_not_start_if_state_conflicts_with_last_entry(root: &Path) -> Result<()> {
    let (mut cluster, [leader, follower, _]) = Cluster::start_with_leader(root, slow_elections)?;
    cluster.write(leader, "key", 3)?;
    cluster.check_convergence()?;
    let log_id = conflicting_log_id(&cluster, follower);
    cluster.stop(follower)?;
    forge(&cluster.members[follower].data_dir(), log_id)?;
    let started = cluster.restart(follower, slow_elections);
    ensure!(
        started.as_ref().is_err_and(|reason| reason.to_string().contains("not at a greater index")),
        "unexpected startup result: {started:?}"
    );
    Ok(())
}

/// While a follower is partitioned, a user loses one role and gains another. Each member authorizes
/// writes independently, so a member that kept the old role would diverge.
pub fn member_authorizes_with_users_and_roles_from_snapshot(root: &Path) -> Result<()> {
    let short_log = |options: &mut Options| {
        slow_elections(options);
        (options.flush_entries, options.keep_entries) = (10, 0);
    };
    let (mut cluster, [leader, follower, _]) = Cluster::start_with_leader(root, short_log)?;
    let add = |name: &str| {
        Change::UserAdd(pb::AuthUserAddRequest { name: name.into(), ..Default::default() })
    };
    change(
        &mut cluster,
        leader,
        [add(ROOT), grant(ROOT, ROOT), add(USER), Change::Enable(pb::AuthEnableRequest {})],
    )?;
    change(&mut cluster, leader, role("old"))?;
    ensure!(
        permissions(&mut cluster, follower, "old")? == [true; 2],
        "the initial role does not grant read and write access"
    );

    // Reset the connections, so that no entries are buffered for the follower during the partition.
    cluster.network.reset(leader, follower);
    cluster.advance(1);
    cluster.network.set_cut(leader, follower, true);
    let last = cluster.last_synced_index(follower);
    let revoke = Change::UserRevokeRole(pb::AuthUserRevokeRoleRequest {
        name: USER.into(),
        role: "old".into(),
    });
    change(&mut cluster, leader, role("new").into_iter().chain([revoke]))?;
    let changed = cluster.last_synced_index(leader);
    cluster.write(leader, "key", 20)?;
    let handle = cluster.running_handle(leader)?;
    cluster.wait("purge of the changes", |_| {
        handle.first_log_index().ok().filter(|first_index| *first_index > changed)
    })?;
    ensure!(
        cluster.last_synced_index(follower) == last,
        "the follower received the changes during the partition"
    );
    cluster.network.heal();
    cluster.wait("snapshot", |cluster| {
        cluster
            .running_handle(follower)
            .ok()
            .filter(|behind| behind.revision() == handle.revision())
    })?;

    for number in [follower, leader] {
        ensure!(
            permissions(&mut cluster, number, "old")? == [false; 2],
            "member {number} still honors the revoked role"
        );
        ensure!(
            permissions(&mut cluster, number, "new")? == [true; 2],
            "member {number} does not honor the newly granted role"
        );
    }
    cluster.check_convergence()
}

fn grant(user: &str, role: &str) -> Change {
    Change::UserGrantRole(pb::AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

/// Creates a role with read-write access to the key `name`, and grants it to the user.
fn role(name: &'static str) -> [Change; 3] {
    let perm_type = authpb::permission::Type::Readwrite as i32;
    let perm = Some(authpb::Permission { perm_type, key: name.into(), ..Default::default() });
    [
        Change::RoleAdd(pb::AuthRoleAddRequest { name: name.into() }),
        Change::RoleGrant(pb::AuthRoleGrantPermissionRequest { name: name.into(), perm }),
        grant(USER, name),
    ]
}

fn change(
    cluster: &mut Cluster,
    number: usize,
    changes: impl IntoIterator<Item = Change>,
) -> Result<()> {
    for change in changes {
        cluster.call(number, |handle| async move { handle.auth_change(change).await })??;
    }
    Ok(())
}

/// Returns whether a member permits the user to read and to write a key.
fn permissions(cluster: &mut Cluster, number: usize, key: &'static str) -> Result<[bool; 2]> {
    let allowed = |response: Result<(), Error>| match response {
        Err(Error::PermissionDenied) => Ok(false),
        response => response.map(|()| true),
    };
    let (read, written) = cluster.call(number, |handle| async move {
        let user = handle.on_behalf_of(Caller::User { name: USER.into(), revision: None });
        let read = user.range(pb::RangeRequest { key: key.into(), ..Default::default() }).await;
        (read.map(drop), user.put(put(key)).await.map(drop))
    })?;
    Ok([allowed(read)?, allowed(written)?])
}
