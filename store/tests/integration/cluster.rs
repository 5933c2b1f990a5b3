//! Tests of three members in one process, over mutual TLS on loopback: replication, leader loss,
//! restart, and a member so far behind that it needs a snapshot.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::{Address, ClientFiles, DiscoveryError, Handle, Relay, Remote};

use crate::members::{Cluster, TIMEOUT};

impl Cluster {
    /// Returns a gRPC client for all members.
    fn remote(&self) -> Remote {
        let urls: Vec<_> =
            self.addresses.iter().map(|(client, _)| format!("https://{client}")).collect();
        let identity = Some((self.tls.cert.clone(), self.tls.key.clone()));
        Remote::new(
            &urls,
            &ClientFiles { ca: self.tls.ca.clone(), identity, ..ClientFiles::default() },
        )
        .unwrap()
    }
}

fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }
}

async fn get(handle: &Handle, key: &str) -> Option<String> {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let fetched = tokio::time::timeout(TIMEOUT, handle.range(request)).await.unwrap().unwrap();
    fetched.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
}

async fn wait_for_revision(handle: &Handle, revision: i64) {
    let request = pb::WatchCreateRequest {
        key: "wait".into(),
        range_end: "\0".into(),
        start_revision: handle.revision() + 1,
        progress_notify: true,
        ..Default::default()
    };
    let mut progress = handle.watch(request).await.unwrap();
    let waiting = async {
        while handle.revision() < revision {
            progress.recv().await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, waiting).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_write_on_any_member_is_read_on_every_member() {
    let cluster = Cluster::start(3).await;
    for member in 0..3 {
        let key = format!("from-{member}");
        cluster.member(member).put(put(&key, "here")).await.unwrap();
        for reader in 0..3 {
            assert_eq!(get(cluster.member(reader), &key).await.as_deref(), Some("here"));
        }
    }
    let members = cluster.member(1).member_list().await.unwrap().members;
    assert_eq!(members.len(), 3);
}

/// Returns a metric's value by name and labels, or 0 if it is absent.
fn metric_value(member: &Handle, name: &str) -> f64 {
    let mut registry = prometheus_client::registry::Registry::default();
    member.register_metrics(&mut registry);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    text.lines().find_map(|line| line.strip_prefix(name)?.trim().parse().ok()).unwrap_or(0.0)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn peer_traffic_is_counted_in_metrics() {
    let cluster = Cluster::start(3).await;
    let value = "v".repeat(10_000);
    let id = |member: usize| format!("{:x}", cluster.member(member).member_id());
    let is_counted = |leader: usize, follower: usize| {
        let to = format!("{{To=\"{}\"}}", id(follower));
        let from = format!("{{From=\"{}\"}}", id(leader));
        metric_value(cluster.member(leader), &format!("etcd_network_peer_sent_bytes_total{to}"))
            >= 10_000.0
            && metric_value(
                cluster.member(follower),
                &format!("etcd_network_peer_received_bytes_total{from}"),
            ) >= 10_000.0
            && metric_value(
                cluster.member(leader),
                &format!("etcd_network_peer_round_trip_time_seconds_count{to}"),
            ) >= 1.0
    };
    let counting = async {
        loop {
            // The leader may have changed, and only the leader sends large messages.
            let leader = cluster.leader(None).await;
            if (0..3).all(|member| member == leader || is_counted(leader, member)) {
                return;
            }
            cluster.member(leader).put(put("k", &value)).await.unwrap();
        }
    };
    tokio::time::timeout(TIMEOUT, counting).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_and_writes_survive_leader_loss() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader(None).await;
    let other = (leader + 1) % 3;
    let request =
        pb::WatchCreateRequest { key: "k".into(), range_end: "l".into(), ..Default::default() };
    let mut watch = cluster
        .member(other)
        .watch(pb::WatchCreateRequest { start_revision: 2, ..request })
        .await
        .unwrap();
    for number in 0..20 {
        cluster.member(number % 3).put(put(&format!("k{number:02}"), "1")).await.unwrap();
    }
    let lost = cluster.member(leader).member_id();
    cluster.stop_member(leader).await;
    for number in 20..40 {
        // The first write waits for the next leader instead of failing.
        cluster.member(other).put(put(&format!("k{number:02}"), "1")).await.unwrap();
    }
    assert_ne!(cluster.leader(Some(lost)).await, leader);
    let mut received = Vec::new();
    while received.len() < 40 {
        let response = tokio::time::timeout(TIMEOUT, watch.recv()).await.unwrap().unwrap();
        received.extend(response.events.into_iter().map(|event| event.kv.unwrap().key));
    }
    let expected: Vec<bytes::Bytes> =
        (0..40).map(|number| format!("k{number:02}").into()).collect();
    assert_eq!(received, expected, "each event once and in order");
    cluster.start_member(leader).await;
    assert_eq!(get(cluster.member(leader), "k39").await.as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn follower_reports_no_leader_when_leader_loses_quorum() {
    let mut cluster = Cluster::start(4).await;
    let leader = cluster.leader(None).await;
    for lost in [1, 2] {
        cluster.stop_member((leader + lost) % 4).await;
    }
    let mut leadership = cluster.member((leader + 3) % 4).leadership();
    let leader_lost = leadership.wait_for(|observed| observed.leader_id.is_none());
    tokio::time::timeout(TIMEOUT, leader_lost).await.unwrap().unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_far_behind_gets_a_snapshot() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader(None).await;
    let behind = (leader + 1) % 3;
    cluster.member(leader).put(put("before", "1")).await.unwrap();
    cluster.stop_member(behind).await;
    let applied = cluster.member(leader).status().await.unwrap().raft_applied_index;
    // Write one entry at a time until the log is purged past the stopped member's position.
    let writing = async {
        let mut number = 0;
        while cluster.member(leader).first_log_index().unwrap() <= applied + 1 {
            cluster.member(leader).put(put(&format!("n{number}"), "1")).await.unwrap();
            number += 1;
        }
    };
    tokio::time::timeout(6 * TIMEOUT, writing).await.unwrap();
    let revision = cluster.member(leader).revision();
    let expected = cluster.member(leader).hash_kv(revision).await.unwrap();
    cluster.start_member(behind).await;
    wait_for_revision(cluster.member(behind), revision).await;
    let actual = cluster.member(behind).hash_kv(revision).await.unwrap();
    assert_eq!(actual.hash, expected.hash);
    let name = format!("m{behind}/state/CURRENT");
    let current = std::fs::read_to_string(cluster.directory.path().join(name)).unwrap();
    assert_ne!(current, "state-0", "the snapshot replaced the state directory");
    let [from, to] =
        [leader, behind].map(|member| format!("{:x}", cluster.member(member).member_id()));
    let is_counted = || {
        metric_value(
            cluster.member(leader),
            &format!("etcd_network_snapshot_send_success{{To=\"{to}\"}}"),
        ) >= 1.0
            && metric_value(
                cluster.member(behind),
                &format!("etcd_network_snapshot_receive_success{{From=\"{from}\"}}"),
            ) >= 1.0
            && metric_value(cluster.member(behind), "etcd_snap_db_fsync_duration_seconds_count")
                >= 1.0
    };
    // The sender records success slightly later.
    let counting = async {
        while !is_counted() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, counting).await.unwrap();
    cluster.member(behind).put(put("after", "1")).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn initial_member_may_start_late_but_not_after_data_loss() {
    let mut cluster = Cluster::new_stopped(3);
    cluster.start_member(0).await;
    cluster.start_member(1).await;
    cluster.member(0).put(put("a", "1")).await.unwrap();
    let mut late = cluster.options(2);
    late.initial_cluster_state = kontiki_store::ClusterState::Existing;
    kontiki_store::Service::refuse_wiped_member(&late).await.unwrap();
    cluster.start_member(2).await;
    let published = async {
        while cluster.member(0).members().iter().any(|member| member.client_ur_ls.is_empty()) {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, published).await.unwrap();
    cluster.stop_member(2).await;
    std::fs::remove_dir_all(cluster.directory.path().join("m2")).unwrap();
    for _ in 0..2 {
        let rejected = cluster.try_start_member(2).await.unwrap_err().to_string();
        assert!(rejected.contains("has already been bootstrapped"), "{rejected}");
    }

    let mut joining = cluster.options(2);
    joining.initial_cluster_state = kontiki_store::ClusterState::Existing;
    let rejected =
        kontiki_store::Service::refuse_wiped_member(&joining).await.unwrap_err().to_string();
    assert!(rejected.contains("has already been bootstrapped"), "{rejected}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_member_keeps_keys_and_leases_across_restart() {
    let mut cluster = Cluster::start(1).await;
    cluster.member(0).put(put("a", "1")).await.unwrap();
    cluster.member(0).lease_grant(pb::LeaseGrantRequest { id: 5, ttl: 60 }).await.unwrap();
    cluster.member(0).put(pb::PutRequest { lease: 5, ..put("b", "2") }).await.unwrap();
    cluster.stop_member(0).await;
    cluster.start_member(0).await;
    assert_eq!(get(cluster.member(0), "a").await.as_deref(), Some("1"));
    let time_to_live = cluster
        .member(0)
        .lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 5, keys: true })
        .await
        .unwrap();
    assert_eq!(time_to_live.keys, vec![bytes::Bytes::from_static(b"b")]);
    cluster.member(0).lease_revoke(pb::LeaseRevokeRequest { id: 5 }).await.unwrap();
    assert_eq!(get(cluster.member(0), "b").await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_raises_nospace_alarm_when_write_via_peer_exceeds_its_quota() {
    let mut cluster = Cluster::start(2).await;
    cluster.stop_member(0).await;
    cluster.quota_bytes = 10_000;
    cluster.start_member(0).await;
    cluster.member(1).put(put("a", &"v".repeat(20_000))).await.unwrap();
    let raised = async {
        while cluster.member(1).alarm(pb::AlarmRequest::default()).await.unwrap().is_empty() {
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, raised).await.unwrap();
    assert_eq!(cluster.member(1).put(put("a", "1")).await, Err(Error::NoSpace));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restart_waits_for_previous_member_to_release_its_files() {
    let mut cluster = Cluster::start(1).await;
    cluster.member(0).put(put("a", "1")).await.unwrap();
    let reader = cluster.member(0).clone();
    cluster.stop_member(0).await;
    // A handle of the stopped member still holds its files, and releases them during the restart.
    let releasing = std::thread::spawn(move || {
        std::thread::park_timeout(Duration::from_millis(200));
        drop(reader);
    });
    cluster.start_member(0).await;
    releasing.join().unwrap();
    assert_eq!(get(cluster.member(0), "a").await.as_deref(), Some("1"));
}

/// Counts connection attempts to a stopped member's address.
async fn count_connections(address: SocketAddr, attempts: Arc<AtomicUsize>) {
    let listener = tokio::net::TcpListener::bind(address).await.unwrap();
    while let Ok((connection, _)) = listener.accept().await {
        attempts.fetch_add(1, Ordering::Relaxed);
        drop(connection);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn reconnects_to_stopped_member_are_rate_limited() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader(None).await;
    let stopped = (leader + 1) % 3;
    cluster.stop_member(stopped).await;
    let attempts = Arc::new(AtomicUsize::new(0));
    let counting = tokio::spawn(count_connections(cluster.addresses[stopped].1, attempts.clone()));
    let started_at = std::time::Instant::now();
    for number in 0..100 {
        cluster.member(leader).put(put("k", &number.to_string())).await.unwrap();
    }
    counting.abort();
    // Heartbeats reconnect ten times per second, and streams at most that often. Without backoff
    // there would be thousands of attempts.
    let attempts = attempts.load(Ordering::Relaxed);
    let max_attempts = 60 + 40 * usize::try_from(started_at.elapsed().as_secs()).unwrap();
    assert!(
        attempts > 0 && attempts < max_attempts,
        "{attempts} connection attempts, expected more than 0 and fewer than {max_attempts}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_client_supports_keys_leases_watches_and_compaction() {
    let cluster = Cluster::start(1).await;
    let remote = cluster.remote();
    let leader = remote
        .leadership()
        .wait_for(|observed| observed.leader_id.is_some())
        .await
        .unwrap()
        .leader_id;
    assert_eq!(leader, Some(cluster.member(0).member_id()));
    assert_eq!(remote.member_list().await.unwrap().members.len(), 1);
    assert_eq!(remote.put(put("", "")).await, Err(Error::EmptyKey));

    let all = |start_revision| pb::WatchCreateRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        start_revision,
        ..Default::default()
    };
    let mut from_now = remote.watch(all(0)).await.unwrap();
    let lease = remote.lease_grant(pb::LeaseGrantRequest { id: 0, ttl: 60 }).await.unwrap().id;
    remote.put(pb::PutRequest { lease, ..put("a", "1") }).await.unwrap();
    assert_eq!(remote.lease_keep_alive(lease).await.unwrap().ttl, 60);
    let revision = cluster.member(0).revision();
    assert_eq!(remote.read_index().await, Ok(revision));
    remote.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await.unwrap();
    assert_eq!(
        remote
            .range(pb::RangeRequest { key: "a".into(), ..Default::default() })
            .await
            .unwrap()
            .count,
        0
    );
    let mut from_past = remote.watch(all(revision)).await.unwrap();
    for watch in [&mut from_now, &mut from_past] {
        let mut observed = Vec::new();
        while observed.len() < 2 {
            let response = tokio::time::timeout(TIMEOUT, watch.recv()).await.unwrap().unwrap();
            observed.extend(
                response
                    .events
                    .into_iter()
                    .map(|event| (event.r#type, event.kv.unwrap().mod_revision)),
            );
        }
        assert_eq!(
            observed,
            [(0, revision), (1, revision + 1)],
            "a put event, then a delete event from the lease revocation"
        );
    }

    remote
        .compact(pb::CompactionRequest { revision: revision + 1, physical: false })
        .await
        .unwrap();
    let before = pb::RangeRequest { key: "a".into(), revision, ..Default::default() };
    assert_eq!(remote.range(before).await, Err(Error::Compacted));
    let ended = remote.watch(all(revision)).await.unwrap().recv().await.unwrap();
    assert_eq!((ended.canceled, ended.compact_revision), (true, revision + 1));
}

/// Without `certificates_name_users`, a client certificate only admits the connection and does not
/// identify a user.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn client_certificate_authenticates_user_only_if_enabled() {
    for certificates_name_users in [false, true] {
        let mut cluster = Cluster { certificates_name_users, ..Cluster::new_stopped(1) };
        cluster.start_member(0).await;
        cluster.member(0).ready().await.unwrap();
        let read = |path: &PathBuf| std::fs::read_to_string(path).unwrap();
        let identity =
            tonic::transport::Identity::from_pem(read(&cluster.tls.cert), read(&cluster.tls.key));
        let ca = tonic::transport::Certificate::from_pem(read(cluster.tls.ca.as_ref().unwrap()));
        let tls = tonic::transport::ClientTlsConfig::new().identity(identity).ca_certificate(ca);
        let endpoint =
            tonic::transport::Channel::from_shared(format!("https://{}", cluster.addresses[0].0))
                .unwrap();
        let channel = endpoint.tls_config(tls).unwrap().connect().await.unwrap();
        let mut auth = pb::auth_client::AuthClient::new(channel.clone());
        auth.user_add(pb::AuthUserAddRequest {
            name: "root".into(),
            password: "p".into(),
            ..Default::default()
        })
        .await
        .unwrap();
        auth.user_grant_role(pb::AuthUserGrantRoleRequest {
            user: "root".into(),
            role: "root".into(),
        })
        .await
        .unwrap();
        auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
        let response = pb::kv_client::KvClient::new(channel).put(put("k", "v")).await;
        match certificates_name_users {
            true => assert!(response.is_ok(), "{response:?}"),
            false => assert_eq!(response.unwrap_err().message(), Error::UserEmpty.to_string()),
        }
    }
}

/// Creates a key, retrying while the outcome is unknown.
async fn create(remote: &Remote, key: &str) {
    let absent = pb::Compare {
        target: pb::compare::CompareTarget::Version as i32,
        key: key.to_owned().into(),
        target_union: Some(pb::compare::TargetUnion::Version(0)),
        ..Default::default()
    };
    let put = pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put(key, "1"))) };
    let request = pb::TxnRequest { compare: vec![absent], success: vec![put], failure: vec![] };
    while let Err(error) = remote.txn(request.clone()).await {
        assert!(!error.certainly_not_applied(), "{error}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn remote_client_fails_over_when_a_member_is_lost() {
    let mut cluster = Cluster::start(3).await;
    let remote = cluster.remote();
    assert_survives_member_loss(&mut cluster, remote).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn relay_fails_over_when_a_member_is_lost() {
    let mut cluster = Cluster::start(3).await;
    let relay = Relay::bind(cluster.remote(), &Address::Port("127.0.0.1:0".to_owned()), None)
        .await
        .unwrap();
    let url = format!("http://{}", relay.address().unwrap());
    let stop = tokio_util::sync::CancellationToken::new();
    let serving = tokio::spawn(relay.serve(stop.clone()));
    let client = Remote::new(&[url], &ClientFiles::default()).unwrap();
    assert_survives_member_loss(&mut cluster, client).await;
    stop.cancel();
    serving.await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn discovery_registers_members_up_to_configured_size() {
    let cluster = Cluster::start(1).await;
    let remote = cluster.remote();
    let missing = remote.discover("t", 1, "a=http://a").await.unwrap_err();
    assert!(
        missing.to_string().contains("put the number of members at /_etcd/registry/t/_config/size"),
        "{missing}"
    );
    remote.put(put("/_etcd/registry/t/_config/size", "2")).await.unwrap();
    let (first, second) =
        tokio::join!(remote.discover("t", 1, "a=http://a"), remote.discover("t", 2, "b=http://b"));
    assert_eq!(first, second);
    assert!(["a=http://a,b=http://b", "b=http://b,a=http://a"].contains(&first.unwrap().as_str()));
    assert_eq!(remote.discover("t", 3, "c=http://c").await, Err(DiscoveryError::Full));
}

async fn assert_survives_member_loss(cluster: &mut Cluster, remote: Remote) {
    let watcher = remote.clone();
    let watching = tokio::spawn(async move {
        let mut received = Vec::new();
        let mut next = 2;
        let mut ended = 0;
        while received.len() < 30 {
            let request = pb::WatchCreateRequest {
                key: "k".into(),
                range_end: "l".into(),
                start_revision: next,
                ..Default::default()
            };
            let Ok(mut watch) = watcher.watch(request).await else { continue };
            while received.len() < 30
                && let Some(response) = watch.recv().await
            {
                for kv in response.events.into_iter().filter_map(|event| event.kv) {
                    next = kv.mod_revision + 1;
                    received.push(kv.key);
                }
            }
            ended += 1;
        }
        (received, ended)
    });
    // Stop each member in turn, to include the one that the client is using.
    for member in 0..3 {
        create(&remote, &format!("k{member}0")).await;
        cluster.stop_member(member).await;
        for number in 1..10 {
            create(&remote, &format!("k{member}{number}")).await;
        }
        cluster.start_member(member).await;
        tokio::time::timeout(TIMEOUT, cluster.member(member).ready()).await.unwrap().unwrap();
    }
    let (received, ended) = tokio::time::timeout(TIMEOUT, watching).await.unwrap().unwrap();
    let expected: Vec<bytes::Bytes> =
        (0..30).map(|number| format!("k{number:02}").into()).collect();
    assert_eq!(received, expected, "each event once and in order");
    assert!(ended > 1, "a watch ends when the member serving it stops");
}
