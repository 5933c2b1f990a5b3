//! Tests that a member exports every metric of etcd 3.6, and that the values reflect its activity.

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::kv::Kv;
use pb::kv_client::KvClient;
use pb::maintenance_client::MaintenanceClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::Request;
use tonic::transport::Channel;

use crate::common::Running;
use crate::single_member::{channel, member, with_timeout};

/// The metrics that etcd 3.6 exports after a read, a write and a health check, grouped by name
/// prefix.
const ETCD_METRICS: [(&str, &str); 14] = [
    ("etcd_", "cluster_version"),
    (
        "etcd_debugging_",
        "auth_revision lease_granted_total lease_renewed_total lease_revoked_total lease_ttl_total",
    ),
    (
        "etcd_debugging_disk_backend_commit_",
        "rebalance_duration_seconds spill_duration_seconds write_duration_seconds",
    ),
    (
        "etcd_debugging_mvcc_",
        "compact_revision current_revision db_compaction_keys_total db_compaction_last \
         db_compaction_pause_duration_milliseconds db_compaction_total_duration_milliseconds \
         events_total index_compaction_pause_duration_milliseconds keys_total pending_events_total \
         slow_watcher_total total_put_size_in_bytes watch_stream_total watcher_total",
    ),
    (
        "etcd_debugging_",
        "server_lease_expired_total snap_save_marshalling_duration_seconds \
         snap_save_total_duration_seconds store_expires_total store_reads_total \
         store_watch_requests_total store_watchers store_writes_total",
    ),
    (
        "etcd_disk_",
        "backend_commit_duration_seconds backend_defrag_duration_seconds \
         backend_snapshot_duration_seconds defrag_inflight wal_fsync_duration_seconds \
         wal_write_bytes_total wal_write_duration_seconds",
    ),
    (
        "etcd_grpc_proxy_",
        "cache_hits_total cache_keys_total cache_misses_total events_coalescing_total \
         watchers_coalescing_total",
    ),
    (
        "etcd_mvcc_",
        "db_open_read_transactions db_total_size_in_bytes db_total_size_in_use_in_bytes \
         delete_total hash_duration_seconds hash_rev_duration_seconds put_total range_total \
         txn_total",
    ),
    ("etcd_network_", "client_grpc_received_bytes_total client_grpc_sent_bytes_total known_peers"),
    (
        "etcd_server_",
        "apply_duration_seconds client_requests_total feature_enabled go_version has_leader \
         health_failures health_success healthcheck healthchecks_total \
         heartbeat_send_failures_total id is_leader is_learner leader_changes_seen_total \
         learner_promote_successes proposals_applied_total proposals_committed_total \
         proposals_failed_total proposals_pending quota_backend_bytes range_duration_seconds \
         read_indexes_failed_total slow_apply_total slow_read_indexes_total \
         snapshot_apply_in_progress_total version",
    ),
    (
        "etcd_snap_",
        "db_fsync_duration_seconds db_save_total_duration_seconds fsync_duration_seconds",
    ),
    (
        "go_",
        "gc_duration_seconds goroutines info memstats_alloc_bytes memstats_alloc_bytes_total \
         memstats_sys_bytes threads",
    ),
    ("grpc_server_", "handled_total msg_received_total msg_sent_total started_total"),
    (
        "",
        "os_fd_used process_cpu_seconds_total promhttp_metric_handler_requests_in_flight \
         promhttp_metric_handler_requests_total",
    ),
];

async fn http_get(handle: &Running, path: &str) -> String {
    let mut stream =
        tokio::net::TcpStream::connect(handle.client_address().to_string()).await.unwrap();
    let request = format!("GET {path} HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n");
    stream.write_all(request.as_bytes()).await.unwrap();
    let mut response = String::new();
    with_timeout(stream.read_to_string(&mut response)).await.unwrap();
    response
}

/// Returns a metric's value by name and labels.
fn metric_value(text: &str, name: &str) -> f64 {
    let value = text.lines().find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
    value.unwrap_or_else(|| panic!("{name} is missing in {text}")).parse().unwrap()
}

fn put(key: &str, bytes: usize) -> pb::PutRequest {
    pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![b'v'; bytes].into(),
        ..Default::default()
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn all_etcd_metrics_are_exported_and_reflect_activity() {
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    let mut client = KvClient::new(channel(&handle).await);
    let read_at = |revision| {
        let mut request =
            Request::new(pb::RangeRequest { key: "k".into(), revision, ..Default::default() });
        request.metadata_mut().insert("client-api-version", "3.6".parse().unwrap());
        request
    };
    client.put(put("k", 99)).await.unwrap();
    client.put(put("k", 9)).await.unwrap();
    client.range(read_at(0)).await.unwrap();
    client.range(read_at(77)).await.unwrap_err();
    client.compact(pb::CompactionRequest { revision: 3, physical: true }).await.unwrap();
    MaintenanceClient::new(channel(&handle).await).hash(pb::HashRequest {}).await.unwrap();
    handle.lease_grant(pb::LeaseGrantRequest { ttl: 60, id: 0 }).await.unwrap();
    http_get(&handle, "/readyz").await;
    let text = http_get(&handle, "/metrics").await;
    let types: Vec<&str> =
        text.lines().filter_map(|line| line.strip_prefix("# TYPE ")?.split(' ').next()).collect();
    let names = ETCD_METRICS.iter().flat_map(|(prefix, suffixes)| {
        suffixes.split_whitespace().map(move |suffix| format!("{prefix}{suffix}"))
    });
    let missing: Vec<String> = names.filter(|name| !types.contains(&name.as_str())).collect();
    assert!(missing.is_empty(), "{missing:?} are missing in {text}");
    let id = format!("{:x}", handle.member_id());
    for (name, expected) in [
        ("etcd_server_client_requests_total{client_api_version=\"3.6\",type=\"unary\"}", 2.0),
        ("etcd_server_range_duration_seconds_count{success=\"true\"}", 1.0),
        ("etcd_server_range_duration_seconds_count{success=\"false\"}", 1.0),
        (
            "grpc_server_msg_received_total{grpc_method=\"Range\",\
             grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"}",
            2.0,
        ),
        (
            "grpc_server_msg_sent_total{grpc_method=\"Range\",grpc_service=\"etcdserverpb.KV\",\
             grpc_type=\"unary\"}",
            1.0,
        ),
        ("etcd_debugging_mvcc_total_put_size_in_bytes", 110.0),
        ("etcd_debugging_mvcc_db_compaction_keys_total", 1.0),
        ("etcd_debugging_mvcc_db_compaction_total_duration_milliseconds_count", 1.0),
        ("etcd_debugging_lease_ttl_total_sum", 60.0),
        ("etcd_mvcc_hash_duration_seconds_count", 1.0),
        ("etcd_mvcc_hash_rev_duration_seconds_count", 0.0),
        ("etcd_mvcc_db_open_read_transactions", 0.0),
        ("etcd_server_healthcheck{name=\"non_learner\",type=\"readyz\"}", 1.0),
        ("etcd_server_learner_promote_successes", 0.0),
        ("promhttp_metric_handler_requests_in_flight", 1.0),
        (&format!("etcd_network_known_peers{{Local=\"{id}\",Remote=\"{id}\"}}"), 1.0),
    ] {
        assert!(
            (metric_value(&text, name) - expected).abs() < f64::EPSILON,
            "{name} is not {expected} in {text}"
        );
    }
    assert!(metric_value(&text, "etcd_disk_wal_write_duration_seconds_count") >= 3.0);
    assert!(metric_value(&text, "go_memstats_heap_inuse_bytes") > 1e6);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_counts_as_slow_until_client_has_read_all_events() {
    const EVENTS: usize = 400;
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    for _ in 0..EVENTS {
        handle.put(put("k", 8 << 10)).await.unwrap();
    }
    // A client with small flow control windows.
    let endpoint = Channel::from_shared(format!("http://{}", handle.client_address())).unwrap();
    let small_window =
        endpoint.initial_stream_window_size(65_535).initial_connection_window_size(65_535);
    let create =
        pb::WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() };
    let create = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests =
        futures::StreamExt::chain(futures::stream::iter([create]), futures::stream::pending());
    let watching =
        WatchClient::new(with_timeout(small_window.connect()).await.unwrap()).watch(requests).await;
    let mut responses = watching.unwrap().into_inner();
    let metrics = async || {
        let text = http_get(&handle, "/metrics").await;
        ["slow_watcher_total", "pending_events_total"]
            .map(|name| metric_value(&text, &format!("etcd_debugging_mvcc_{name}")))
    };
    let waiting = async {
        while !matches!(metrics().await, [slow, pending] if slow > 0.0 && pending > 0.0) {}
    };
    with_timeout(waiting).await;
    let mut read = 0;
    while read < EVENTS {
        read += with_timeout(responses.message()).await.unwrap().unwrap().events.len();
    }
    let all_read = async { while metrics().await != [0.0, 0.0] {} };
    with_timeout(all_read).await;
    let text = http_get(&handle, "/metrics").await;
    let name = "grpc_server_msg_sent_total{grpc_method=\"Watch\",\
                grpc_service=\"etcdserverpb.Watch\",grpc_type=\"bidi_stream\"}";
    assert!(
        metric_value(&text, name) >= 2.0,
        "the create response and at least one event response were sent"
    );
}
