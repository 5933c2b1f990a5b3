//! Tests of saving a member's snapshot and restoring a cluster from it.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::service::identity;
use kontiki_store::{Options, Service, backup};
use tonic::transport::Channel;

use crate::operations::{addresses, get, options, poll_until, put, start};

/// Saves a member's snapshot; returns its path and contents.
async fn save_snapshot(member: SocketAddr, directory: &Path) -> (PathBuf, Vec<u8>) {
    let file = directory.join("snapshot.db");
    let client = backup::Client { endpoint: format!("http://{member}"), ..Default::default() };
    client.save(&file).await.unwrap();
    let bytes = std::fs::read(&file).unwrap();
    (file, bytes)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_restores_into_a_new_cluster() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let a = start(options("a", directory.path(), first, &[("a", first.1)])).await;
    let lease = a.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 600 }).await.unwrap().id;
    a.put(put("k", "1")).await.unwrap();
    a.put(pb::PutRequest { lease, ..put("k", "2") }).await.unwrap();
    a.put(put("l", "3")).await.unwrap();
    a.delete_range(pb::DeleteRangeRequest { key: "l".into(), ..Default::default() }).await.unwrap();
    let channel =
        Channel::from_shared(format!("http://{}", first.0)).unwrap().connect().await.unwrap();
    let user = pb::AuthUserAddRequest {
        name: "u".into(),
        password: "secret".into(),
        ..Default::default()
    };
    pb::auth_client::AuthClient::new(channel).user_add(user).await.unwrap();
    let (file, bytes) = save_snapshot(first.0, directory.path()).await;
    let status = backup::status(&file, false).unwrap();
    assert_eq!(
        (status.revision, status.total_keys, status.version.as_str()),
        (a.revision(), 1, "3.6.0")
    );
    assert_eq!(
        bytes.len() % 512,
        32,
        "etcdctl expects a 32-byte checksum after whole 512-byte blocks"
    );
    // Pick a token that gives the restored member a smaller ID, so that its first vote sorts before
    // the old leader's entries of the same term.
    let second = addresses();
    let id = |token: &str| identity::member_id(&[format!("http://{}", second.1)], token);
    let token =
        (0..).map(|number| format!("t{number}")).find(|token| id(token) < a.member_id()).unwrap();
    let mut restored = options("n", directory.path(), second, &[("n", second.1)]);
    restored.initial_cluster_token = token;
    let without_bump = backup::RestoreOptions { bump_revision: Some(0), ..Default::default() };
    backup::restore(&file, without_bump, &restored).unwrap();
    assert!(
        backup::restore(&file, without_bump, &restored).is_err(),
        "the data directory is not empty"
    );
    let n = start(restored).await;
    assert_eq!(n.member_list().await.unwrap().members.len(), 1);
    for revision in 2..=a.revision() {
        let all = pb::RangeRequest {
            key: "a".into(),
            range_end: "z".into(),
            revision,
            ..Default::default()
        };
        assert_eq!(
            n.range(all.clone()).await.unwrap().kvs,
            a.range(all).await.unwrap().kvs,
            "at revision {revision}"
        );
    }
    let channel =
        Channel::from_shared(format!("http://{}", second.0)).unwrap().connect().await.unwrap();
    let users = pb::auth_client::AuthClient::new(channel)
        .user_list(pb::AuthUserListRequest {})
        .await
        .unwrap();
    assert_eq!(users.into_inner().users, ["u"]);
    n.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
    assert_eq!(get(&n, "k").await, None, "revoking the restored lease deletes its key");
    let third = addresses();
    let later = options("later", directory.path(), third, &[("later", third.1)]);
    backup::restore(
        &file,
        backup::RestoreOptions { bump_revision: Some(1000), ..Default::default() },
        &later,
    )
    .unwrap();
    let later = start(later).await;
    assert_eq!(
        (later.revision(), get(&later, "k").await.as_deref()),
        (a.revision() + 1000, Some("2"))
    );
    let before = pb::RangeRequest { key: "k".into(), revision: a.revision(), ..Default::default() };
    assert_eq!(later.range(before).await, Err(Error::Compacted));
}

/// A restored cluster has different member IDs than a cluster bootstrapped at the same URLs.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restored_member_that_lost_its_data_is_rejected_as_bootstrapped() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let a = start(options("a", directory.path(), first, &[("a", first.1)])).await;
    let (file, _) = save_snapshot(first.0, directory.path()).await;
    a.shutdown().await;
    let member_addresses = [addresses(), addresses()];
    let cluster = [("b", member_addresses[0].1), ("c", member_addresses[1].1)];
    let [b, c] = ["b", "c"].map(|name| {
        options(name, directory.path(), member_addresses[usize::from(name == "c")], &cluster)
    });
    for options in [&b, &c] {
        let restored = Options { initial_cluster_token: "restored".into(), ..options.clone() };
        backup::restore(&file, Default::default(), &restored).unwrap();
    }
    let (b, lost) = tokio::join!(start(b), start(c.clone()));
    poll_until(|| async {
        b.members().iter().all(|member| !member.client_ur_ls.is_empty()).then_some(())
    })
    .await;
    let member = format!("member {:x} has already been bootstrapped", lost.member_id());
    lost.shutdown().await;
    drop(lost);
    std::fs::remove_dir_all(directory.path().join("c")).unwrap();
    // Retry until the old member's ports are released.
    let started = poll_until(|| async {
        let message = Service::start(c.clone())
            .await
            .map_or_else(|error| error.to_string(), |_| "it started as a new member".to_owned());
        Some(message).filter(|message| !message.contains("cannot listen"))
    });
    let message = started.await;
    assert!(message.contains(&member), "{message}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn snapshot_leaves_no_temporary_files() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let a = start(options("a", directory.path(), first, &[("a", first.1)])).await;
    a.put(put("k", "1")).await.unwrap();
    let channel =
        Channel::from_shared(format!("http://{}", first.0)).unwrap().connect().await.unwrap();
    let mut client = pb::maintenance_client::MaintenanceClient::new(channel);
    let files = || std::fs::read_dir(directory.path().join("a/state")).unwrap().count();
    let before = files();
    let mut chunks = client.snapshot(pb::SnapshotRequest {}).await.unwrap().into_inner();
    let chunk = chunks.message().await.unwrap().unwrap();
    assert_eq!(
        (chunk.blob.len() as u64 + chunk.remaining_bytes) % 4096,
        0,
        "whole pages come before the checksum"
    );
    assert_eq!(files(), before, "the file being sent is already unlinked");
    // A client that cancels before any data is sent.
    drop(client.snapshot(pb::SnapshotRequest {}).await.unwrap());
    poll_until(|| async { (files() == before).then_some(()) }).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restore_rejects_corrupt_or_truncated_snapshot() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let a = start(options("a", directory.path(), first, &[("a", first.1)])).await;
    a.put(put("k", "1")).await.unwrap();
    let (file, bytes) = save_snapshot(first.0, directory.path()).await;
    let rejected = |bytes: &[u8]| {
        std::fs::write(&file, bytes).unwrap();
        let new = options("b", directory.path(), first, &[("b", first.1)]);
        backup::restore(&file, Default::default(), &new).unwrap_err();
        assert!(!new.data_dir.exists(), "a failed restore leaves no data directory");
        backup::status(&file, false).unwrap_err()
    };
    for offset in [0, bytes.len() / 2, bytes.len() - 1] {
        let mut flipped = bytes.clone();
        flipped[offset] ^= 1;
        assert!(matches!(rejected(&flipped), backup::BackupError::Checksum { .. }));
    }
    for end in [0, 100, bytes.len() - 32, bytes.len() - 1] {
        assert!(matches!(rejected(&bytes[..end]), backup::BackupError::Unsealed));
    }
    assert!(matches!(rejected(&bytes[512..]), backup::BackupError::Checksum { .. }));
}
