//! Tests of operator tasks on running members, without TLS: joins and removals, quotas,
//! users, `--force-new-cluster`, and the HTTP endpoints.

use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::service::identity;
use kontiki_store::{ClusterState, Handle, Options, Service};
use pb::request_op::Request;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Code;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use wire_pb::change_membership_request::Change;

use crate::common::{Running, unique_loopback_address};

const TIMEOUT: Duration = Duration::from_secs(20);

/// Allocates a member's client and peer addresses.
pub fn addresses() -> (SocketAddr, SocketAddr) {
    let ip = unique_loopback_address();
    (SocketAddr::new(ip, 2379), SocketAddr::new(ip, 2380))
}

pub fn options(
    name: &str,
    directory: &Path,
    listen: (SocketAddr, SocketAddr),
    cluster: &[(&str, SocketAddr)],
) -> Options {
    let mut options = Options::new(name, directory.join(name), listen.0, listen.1);
    options.initial_cluster =
        cluster.iter().map(|(name, peer)| ((*name).to_owned(), format!("http://{peer}"))).collect();
    options.advertise_client_urls = vec![format!("http://{}", listen.0)];
    options.bcrypt_cost = 4;
    options
}

pub async fn start(options: Options) -> Running {
    let handle = Running(Service::start(options).await.unwrap());
    tokio::time::timeout(TIMEOUT, handle.ready()).await.unwrap().unwrap();
    handle
}

pub fn put(key: &str, value: &str) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: value.to_owned().into(),
        ..Default::default()
    }
}

pub async fn get(handle: &Handle, key: &str) -> Option<String> {
    let request = pb::RangeRequest { key: key.to_owned().into(), ..Default::default() };
    let fetched = handle.range(request).await.unwrap();
    fetched.kvs.first().map(|kv| String::from_utf8_lossy(&kv.value).into_owned())
}

/// Polls until `probe` returns a value.
pub async fn poll_until<T, F: Future<Output = Option<T>>>(mut probe: impl FnMut() -> F) -> T {
    let polling = async {
        loop {
            if let Some(value) = probe().await {
                return value;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, polling).await.unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn added_member_becomes_voter_and_original_member_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let second = addresses();
    let a = start(options("a", directory.path(), first, &[("a", first.1)])).await;
    a.put(put("k", "1")).await.unwrap();
    let url = format!("http://{}", second.1);
    let added = a.member_add(vec![url.clone()], false, 1).await.unwrap();
    // Adding a voter that has not started does not break the quorum.
    a.put(put("k", "2")).await.unwrap();
    assert_eq!(a.member_add(vec![url.clone()], false, 2).await, Err(Error::MemberNotEnoughStarted));
    let mut joining = options("b", directory.path(), second, &[("a", first.1), ("b", second.1)]);
    joining.initial_cluster_state = ClusterState::Existing;
    let b = start(joining.clone()).await;
    assert_eq!(b.member_id(), added.id);
    assert_eq!(get(&b, "k").await.as_deref(), Some("2"));
    let listed = b.member_list().await.unwrap().members;
    assert_eq!(
        listed.iter().map(|member| member.name.as_str()).collect::<std::collections::BTreeSet<_>>(),
        ["a", "b"].into()
    );
    // Leadership can only be transferred to the new member once it is a voter.
    poll_until(|| async { a.move_leader(b.member_id()).await.ok() }).await;
    b.put(put("k", "3")).await.unwrap();
    let removal = poll_until(|| async {
        b.member_change(Change::Remove(a.member_id())).await.err().is_none().then_some(())
    });
    removal.await;
    tokio::time::timeout(TIMEOUT, a.removed()).await.unwrap();
    a.shutdown().await;
    b.put(put("k", "4")).await.unwrap();
    assert_eq!(b.member_list().await.unwrap().members.len(), 1);
    // A restart ignores the bootstrap options.
    b.shutdown().await;
    drop(b);
    joining.initial_cluster_state = ClusterState::New;
    joining.initial_cluster.clear();
    let b = start(joining).await;
    assert_eq!(get(&b, "k").await.as_deref(), Some("4"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_learner_is_promoted_once_it_has_caught_up() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let second = addresses();
    let a = start(options("a", directory.path(), first, &[("a", first.1)])).await;
    let learner = a.member_add(vec![format!("http://{}", second.1)], true, 1).await.unwrap();
    assert_eq!(a.member_change(Change::Promote(learner.id)).await, Err(Error::LearnerNotReady));
    assert_eq!(a.member_change(Change::Promote(a.member_id())).await, Err(Error::MemberNotLearner));
    let mut joining = options("b", directory.path(), second, &[("a", first.1), ("b", second.1)]);
    joining.initial_cluster_state = ClusterState::Existing;
    let b = start(joining).await;
    assert!(b.is_learner());
    let request = pb::RangeRequest { key: "k".into(), ..Default::default() };
    assert_eq!(b.range(request.clone()).await, Err(Error::NotSupportedForLearner));
    assert!(b.range(pb::RangeRequest { serializable: true, ..request.clone() }).await.is_ok());
    let rejected = http_post_json(second.0, "/v3/kv/put", r#"{"key":"aw=="}"#).await;
    assert!(rejected.contains(&Error::NotSupportedForLearner.to_string()), "{rejected}");
    assert!(http_get(second.0, "/health").await.contains(r#""health":"true""#));
    assert!(
        http_get(second.0, "/readyz")
            .await
            .contains("[+]linearizable_read ok\n[-]non_learner failed: not supported")
    );
    poll_until(|| async { a.member_change(Change::Promote(learner.id)).await.ok() }).await;
    poll_until(|| async { b.range(request.clone()).await.ok() }).await;
    let metrics = http_get(first.0, "/metrics").await;
    let peer = format!("{{Local=\"{:x}\",Remote=\"{:x}\"}} 1\n", a.member_id(), b.member_id());
    for line in [
        "etcd_server_learner_promote_successes 1\n",
        "etcd_server_learner_promote_failures{Reason=\"etcdserver: can only promote a learner \
         member\"} 1\n",
        &format!("etcd_network_known_peers{peer}"),
        &format!("etcd_network_active_peers{peer}"),
    ] {
        assert!(metrics.contains(line), "{line} is missing in {metrics}");
    }
}

/// Operators rely on this to recover a cluster in place, one member at a time.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_with_new_token_bootstraps_while_old_members_still_run() {
    let directory = tempfile::tempdir().unwrap();
    let member_addresses = [addresses(), addresses()];
    let cluster = [("a", member_addresses[0].1), ("b", member_addresses[1].1)];
    let [a, b] = ["a", "b"].map(|name| {
        options(name, directory.path(), member_addresses[usize::from(name == "b")], &cluster)
    });
    let (a, old) = tokio::join!(start(a), start(b.clone()));
    poll_until(|| async {
        a.members().iter().all(|member| !member.client_ur_ls.is_empty()).then_some(())
    })
    .await;
    old.shutdown().await;
    drop(old);
    std::fs::remove_dir_all(directory.path().join("b")).unwrap();
    let new = Options { initial_cluster_token: "new".into(), ..b };
    // Retry until the old member's ports are released.
    let started = poll_until(|| async {
        let rejected =
            Service::start(new.clone()).await.map(Running).err().map(|error| error.to_string());
        Some(rejected).filter(|rejected| {
            !rejected.as_ref().is_some_and(|error| error.contains("cannot listen"))
        })
    });
    assert_eq!(started.await, None);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn writes_over_quota_are_rejected_until_space_is_freed() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let mut small = options("a", directory.path(), first, &[("a", first.1)]);
    small.quota_bytes = 10_000;
    let a = start(small).await;
    let value = "v".repeat(1000);
    let rejected = loop {
        if let Err(error) = a.put(put("k", &value)).await {
            break error;
        }
    };
    assert_eq!(rejected, Error::NoSpace);
    let before = a.status().await.unwrap().raft_applied_index;
    for _ in 0..10 {
        assert_eq!(a.put(put("k", &value)).await, Err(Error::NoSpace));
    }
    assert!(
        a.status().await.unwrap().raft_applied_index < before + 10,
        "repeatedly rejected writes do not each add a log entry"
    );
    assert_eq!(
        a.put(put("k", "")).await,
        Err(Error::NoSpace),
        "small writes are also rejected while the alarm is active"
    );
    let operation =
        pb::RequestOp { request: Some(pb::request_op::Request::RequestPut(put("exempt", "1"))) };
    let exempt = pb::TxnRequest { success: vec![operation], ..Default::default() };
    assert_eq!(a.txn(exempt.clone()).await, Err(Error::NoSpace));
    assert!(a.txn_over_quota(exempt).await.unwrap().succeeded);
    assert!(http_get(first.0, "/health").await.contains("ALARM NOSPACE"));
    assert!(http_get(first.0, "/health?exclude=NOSPACE").await.contains(r#""health":"true""#));
    a.delete_range(pb::DeleteRangeRequest { key: "k".into(), ..Default::default() }).await.unwrap();
    a.compact(pb::CompactionRequest { revision: a.revision(), physical: true }).await.unwrap();
    // The alarm clears automatically.
    poll_until(|| async { a.put(put("k", "1")).await.ok() }).await;
}

/// Simulates a crash after the member wrote its identity but before it wrote the initial
/// membership.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_killed_during_bootstrap_can_restart() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let options = options("a", directory.path(), first, &[("a", first.1)]);
    std::fs::create_dir(&options.data_dir).unwrap();
    identity::begin_bootstrap(&options.data_dir, &identity::for_new_cluster(&options).unwrap())
        .unwrap();
    start(options).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn role_permissions_are_enforced() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let a = start(options("a", directory.path(), first, &[("a", first.1)])).await;
    let channel =
        Channel::from_shared(format!("http://{}", first.0)).unwrap().connect().await.unwrap();
    let mut auth = pb::auth_client::AuthClient::new(channel.clone());
    for name in ["root", "u"] {
        let request = pb::AuthUserAddRequest {
            name: name.into(),
            password: "secret".into(),
            ..Default::default()
        };
        auth.user_add(request).await.unwrap();
    }
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() })
        .await
        .unwrap();
    auth.role_add(pb::AuthRoleAddRequest { name: "r".into() }).await.unwrap();
    let perm = kontiki_proto::authpb::Permission {
        perm_type: 2,
        key: "mine".into(),
        range_end: "minf".into(),
    };
    auth.role_grant_permission(pb::AuthRoleGrantPermissionRequest {
        name: "r".into(),
        perm: Some(perm),
    })
    .await
    .unwrap();
    auth.user_grant_role(pb::AuthUserGrantRoleRequest { user: "u".into(), role: "r".into() })
        .await
        .unwrap();
    auth.auth_enable(pb::AuthEnableRequest {}).await.unwrap();
    let wrong = pb::AuthenticateRequest { name: "u".into(), password: "wrong".into() };
    assert_eq!(
        auth.authenticate(wrong).await.unwrap_err().message(),
        Error::AuthFailed.to_string()
    );
    let correct = pb::AuthenticateRequest { name: "u".into(), password: "secret".into() };
    let token = auth.authenticate(correct).await.unwrap().into_inner().token;
    let mut kv = pb::kv_client::KvClient::new(channel);
    let with_token = |request: pb::PutRequest| {
        let mut request = tonic::Request::new(request);
        request.metadata_mut().insert("token", MetadataValue::try_from(token.as_str()).unwrap());
        request
    };
    kv.put(with_token(put("mine/1", "x"))).await.unwrap();
    assert_eq!(
        kv.put(with_token(put("other", "x"))).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    assert_eq!(
        kv.put(put("mine/1", "x")).await.unwrap_err().message(),
        Error::UserEmpty.to_string()
    );
    // In-process calls bypass authorization.
    let lease = a.lease_grant(pb::LeaseGrantRequest { id: 7, ttl: 60 }).await.unwrap().id;
    a.put(pb::PutRequest { lease, ..put("other", "x") }).await.unwrap();
    // Attaching a key to a lease restricts which users may renew the lease, so it requires write
    // access to the lease's other keys.
    let attached = pb::PutRequest { lease, ..put("mine/1", "x") };
    assert_eq!(
        kv.put(with_token(attached.clone())).await.unwrap_err().code(),
        Code::PermissionDenied
    );
    let wrap_in_txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }],
        ..Default::default()
    };
    let mut txn = wrap_in_txn(Request::RequestPut(attached));
    for _ in 0..2 {
        let mut request = tonic::Request::new(txn.clone());
        request.metadata_mut().insert("token", MetadataValue::try_from(token.as_str()).unwrap());
        assert_eq!(kv.txn(request).await.unwrap_err().code(), Code::PermissionDenied, "{txn:?}");
        txn = wrap_in_txn(Request::RequestTxn(txn));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn force_new_cluster_keeps_data_and_drops_other_members() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let second = addresses();
    let cluster = [("a", first.1), ("b", second.1)];
    let other =
        Running(Service::start(options("b", directory.path(), second, &cluster)).await.unwrap());
    let a = start(options("a", directory.path(), first, &cluster)).await;
    a.put(put("k", "1")).await.unwrap();
    a.shutdown().await;
    other.shutdown().await;
    // The files stay locked until the handle is dropped.
    drop(a);
    let mut forced = options("a", directory.path(), first, &cluster);
    forced.force_new_cluster = true;
    let a = start(forced).await;
    assert_eq!(get(&a, "k").await.as_deref(), Some("1"));
    assert_eq!(a.member_list().await.unwrap().members.len(), 1);
    a.put(put("k", "2")).await.unwrap();
}

/// A restarted member serves no reads, not even serializable ones, until it has caught up.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn restarted_member_serves_only_after_catching_up() {
    let directory = tempfile::tempdir().unwrap();
    let ports = [addresses(), addresses(), addresses()];
    let cluster = [("a", ports[0].1), ("b", ports[1].1), ("c", ports[2].1)];
    let member = |index: usize| options(cluster[index].0, directory.path(), ports[index], &cluster);
    let (a, b, c) = tokio::join!(start(member(0)), start(member(1)), start(member(2)));
    c.put(put("k", "old")).await.unwrap();
    c.shutdown().await;
    drop(c);
    a.put(put("k", "new")).await.unwrap();
    b.shutdown().await;
    drop(b);
    // Restart the third member without a quorum, so that it cannot catch up.
    a.shutdown().await;
    drop(a);
    let restarted = Running(Service::start(member(2)).await.unwrap());
    let channel =
        Channel::from_shared(format!("http://{}", ports[2].0)).unwrap().connect().await.unwrap();
    let mut reader = pb::kv_client::KvClient::new(channel);
    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    let reading = tokio::spawn(async move { reader.range(read).await });
    let a = start(member(0)).await;
    let fetched =
        tokio::time::timeout(TIMEOUT, reading).await.unwrap().unwrap().unwrap().into_inner();
    assert_eq!(fetched.kvs[0].value, "new");
    restarted.shutdown().await;
    a.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn http_endpoints_and_json_gateway_share_the_grpc_port() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let mut extensive = options("a", directory.path(), first, &[("a", first.1)]);
    extensive.extensive_metrics = true;
    let a = start(extensive).await;
    // JSON omits zero values, and etcd clients expect these fields to be present.
    assert!(
        http_post_json(first.0, "/v3/maintenance/status", "{}").await.contains(r#""dbSizeInUse":"#)
    );
    assert!(http_post_json(first.0, "/v3/maintenance/hash", "{}").await.contains(r#""hash":"#));
    a.put(put("k", "v")).await.unwrap();
    assert!(http_get(first.0, "/version").await.contains(r#""etcdserver":"3.6"#));
    assert!(http_get(first.0, "/debug/vars").await.contains(r#"{"cmdline":["#));
    assert!(http_get(first.0, "/health").await.ends_with(r#"{"health":"true","reason":""}"#));
    assert!(http_get(first.0, "/readyz?verbose").await.contains("[+]linearizable_read ok\n"));
    let channel =
        Channel::from_shared(format!("http://{}", first.0)).unwrap().connect().await.unwrap();
    pb::kv_client::KvClient::new(channel).put(put("k", "v")).await.unwrap();
    a.defragment().await.unwrap();
    a.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap();
    let metrics = http_get(first.0, "/metrics").await;
    for name in [
        "etcd_server_health_success 1\n",
        "etcd_server_health_failures 0\n",
        "etcd_disk_backend_defrag_duration_seconds_count 1\n",
        "etcd_disk_defrag_inflight 0\n",
        "etcd_mvcc_hash_duration_seconds_count 1\n",
        "etcd_debugging_auth_revision 1\n",
        "etcd_debugging_lease_granted_total 1\n",
        "etcd_debugging_mvcc_watcher_total 0\n",
        "etcd_mvcc_range_total",
        "etcd_disk_wal_write_bytes_total",
        "etcd_server_has_leader 1",
        "etcd_disk_wal_fsync_duration_seconds_bucket",
        "etcd_disk_backend_commit_duration_seconds_bucket",
        "etcd_mvcc_db_total_size_in_bytes",
        "etcd_debugging_mvcc_keys_total 1",
        "grpc_server_handling_seconds_bucket",
    ] {
        assert!(metrics.contains(name), "{name} is missing");
    }
    assert!(http_get(first.0, "/nothing").await.starts_with("HTTP/1.1 404"));
    assert!(
        http_post_json(first.0, "/v3/kv/range", r#"{"key":"aw=="}"#)
            .await
            .contains(r#""value":"dg==""#)
    );
}

async fn http_post_json(address: SocketAddr, path: &str, body: &str) -> String {
    let length = body.len();
    let head = format!(
        "POST {path} HTTP/1.1\r\n\
         Host: a\r\n\
         Connection: close\r\n\
         Content-Length: {length}\r\n\
         \r\n\
         {body}"
    );
    http_request(address, &head).await
}

async fn http_get(address: SocketAddr, path: &str) -> String {
    http_request(address, &format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n"))
        .await
}

async fn http_request(address: SocketAddr, request: &str) -> String {
    let mut stream = tokio::net::TcpStream::connect(address).await.unwrap();
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    tokio::time::timeout(TIMEOUT, stream.read_to_string(&mut response)).await.unwrap().unwrap();
    response
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn regranted_lease_id_gets_a_new_deadline() {
    let directory = tempfile::tempdir().unwrap();
    let first = addresses();
    let a = start(options("a", directory.path(), first, &[("a", first.1)])).await;
    a.lease_grant(pb::LeaseGrantRequest { id: 5, ttl: 1 }).await.unwrap();
    // Grant the ID again as soon as the first lease expires.
    poll_until(|| async { a.lease_grant(pb::LeaseGrantRequest { id: 5, ttl: 60 }).await.ok() })
        .await;
    let remaining =
        a.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: 5, keys: false }).await.unwrap().ttl;
    assert!(remaining > 50, "{remaining} seconds are left");
}
