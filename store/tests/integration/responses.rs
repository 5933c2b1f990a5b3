//! Tests of response details that etcd's own suites and tools depend on.

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use pb::alarm_request::AlarmAction;
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::maintenance_client::MaintenanceClient;
use pb::request_op::Request;
use pb::response_op::Response;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic_reflection::pb::v1::ServerReflectionRequest;
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;
use tonic_reflection::pb::v1::server_reflection_request::MessageRequest;
use tonic_reflection::pb::v1::server_reflection_response::MessageResponse;

use crate::single_member::with_timeout;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leases_are_listed_in_the_order_in_which_they_were_granted() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let mut granted = Vec::new();
    for _ in 0..10 {
        granted
            .push(member.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().id);
    }
    let mut client = LeaseClient::new(crate::single_member::channel(&member).await);
    let listed = with_timeout(client.lease_leases(pb::LeaseLeasesRequest {}))
        .await
        .unwrap()
        .into_inner()
        .leases;
    assert_eq!(listed.iter().map(|lease| lease.id).collect::<Vec<_>>(), granted);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn compaction_preserves_hash_at_its_revision() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    for _ in 0..3 {
        for value in ["a", "b", "c"] {
            let put = pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() };
            member.put(put).await.unwrap();
        }
        let revision = member.revision();
        let before = member.hash_kv(revision).await.unwrap();
        member.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
        assert_eq!(member.hash_kv(revision).await.unwrap(), before);
    }
    assert_eq!(member.status().await.unwrap().storage_version, "3.6.0");
}

/// The expected values come from etcd 3.6.14 after the same requests.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn hash_kv_matches_etcd() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let put = |key: &'static str, value: &'static str| {
        Request::RequestPut(pb::PutRequest {
            key: key.into(),
            value: value.into(),
            ..Default::default()
        })
    };
    let delete = |key: &'static str| {
        Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: key.into(),
            ..Default::default()
        })
    };
    let change = async |requests: Vec<Request>| {
        let success =
            requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
        member.txn(pb::TxnRequest { success, ..Default::default() }).await.unwrap();
    };
    let check = async |revision: i64, hash: u32, compact_revision: i64| {
        let actual = member.hash_kv(revision).await.unwrap();
        assert_eq!((actual.hash, actual.compact_revision), (hash, compact_revision), "{revision}");
    };
    for requests in [
        vec![put("b", "1"), put("a", "2")],
        vec![delete("b")],
        vec![put("c", "3")],
        vec![put("d", "1"), delete("a")],
    ] {
        change(requests).await;
    }
    check(5, 3_657_198_927, -1).await;
    member.compact(pb::CompactionRequest { revision: 5, physical: false }).await.unwrap();
    check(5, 3_657_198_927, -1).await;
    check(0, 3_900_015_326, 5).await;
    change(vec![put("e", "1")]).await;
    check(0, 826_241_952, 5).await;
    for key in ["e", "c"] {
        change(vec![delete(key)]).await;
    }
    check(0, 2_602_814_028, 5).await;
    change(vec![delete("d")]).await;
    // No keys are left.
    check(0, 2_085_580_259, 5).await;
    check(7, 2_579_841_689, 5).await;
    // The compaction keeps only the second change of the first transaction.
    for requests in [vec![put("g", "1"), put("f", "1")], vec![put("g", "2")], vec![put("h", "1")]] {
        change(requests).await;
    }
    member.compact(pb::CompactionRequest { revision: 12, physical: true }).await.unwrap();
    check(0, 4_248_394_072, 12).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn activating_alarm_type_none_has_no_effect() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let alarm = |action: AlarmAction, alarm: pb::AlarmType| {
        member.alarm(pb::AlarmRequest { action: action.into(), member_id: 7, alarm: alarm.into() })
    };
    assert_eq!(alarm(AlarmAction::Activate, pb::AlarmType::None).await, Ok(vec![]));
    assert_eq!(alarm(AlarmAction::Get, pb::AlarmType::None).await, Ok(vec![]));
    assert_eq!(
        alarm(AlarmAction::Activate, pb::AlarmType::Nospace).await.map(|raised| raised.len()),
        Ok(1)
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn member_list_and_nested_txn_headers_have_no_revision() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let put = Request::RequestPut(pb::PutRequest { key: "k".into(), ..Default::default() });
    let range = Request::RequestRange(pb::RangeRequest { key: "k".into(), ..Default::default() });
    let wrap_in_txn = |request| pb::TxnRequest {
        success: vec![pb::RequestOp { request: Some(request) }],
        ..Default::default()
    };
    for request in [put, range] {
        let response =
            member.txn(wrap_in_txn(Request::RequestTxn(wrap_in_txn(request)))).await.unwrap();
        assert_eq!(response.header.unwrap().revision, 2);
        let Some(Response::ResponseTxn(nested)) = &response.responses[0].response else {
            panic!("{response:?}")
        };
        assert_eq!(nested.header, Some(pb::ResponseHeader::default()));
    }
    assert_eq!(member.member_list().await.unwrap().header.unwrap().revision, 0);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cors_headers_are_sent_only_for_allowed_origins() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member_with(&directory, |options| {
        options.origins = Some(vec!["http://a:1".to_owned()]);
    })
    .await;
    let send = async |method: &str, path: &str, origin: &str| {
        let mut stream =
            tokio::net::TcpStream::connect(member.client_address().to_string()).await.unwrap();
        let request = format!(
            "{method} {path} HTTP/1.1\r\nHost: a\r\nOrigin: {origin}\r\nConnection: close\r\n\r\n"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        with_timeout(stream.read_to_string(&mut response)).await.unwrap();
        (
            response.starts_with("HTTP/1.1 200 OK"),
            response.contains("access-control-allow-origin: http://a:1\r\n"),
        )
    };
    assert_eq!(send("OPTIONS", "/v3/kv/range", "http://a:1").await, (true, true));
    assert_eq!(send("GET", "/version", "http://a:1").await, (true, true));
    assert_eq!(send("GET", "/version", "http://b:1").await, (true, false));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn status_and_hash_reflect_writes_and_defragment_preserves_hash() {
    let directory = tempfile::tempdir().unwrap();
    let member =
        crate::single_member::member_with(&directory, |options| options.quota_bytes = 1 << 30)
            .await;
    let mut client = MaintenanceClient::new(crate::single_member::channel(&member).await);
    let mut hashes = Vec::new();
    for value in ["a", "b"] {
        member
            .put(pb::PutRequest { key: "k".into(), value: value.into(), ..Default::default() })
            .await
            .unwrap();
        hashes.push(client.hash(pb::HashRequest {}).await.unwrap().into_inner().hash);
    }
    assert_ne!(hashes[0], hashes[1]);
    client.defragment(pb::DefragmentRequest {}).await.unwrap();
    assert_eq!(client.hash(pb::HashRequest {}).await.unwrap().into_inner().hash, hashes[1]);
    let status = client.status(pb::StatusRequest {}).await.unwrap().into_inner();
    assert!(status.version.starts_with("3.6.") && !status.is_learner, "{status:?}");
    assert!(status.db_size >= status.db_size_in_use && status.db_size_in_use > 0, "{status:?}");
    assert_eq!(status.db_size_quota, 1 << 30);
    let header = status.header.unwrap();
    assert_eq!((header.member_id, header.revision), (member.member_id(), 3));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn grpc_reflection_lists_services_and_returns_descriptors() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let mut client = ServerReflectionClient::new(crate::single_member::channel(&member).await);
    let requests = [
        MessageRequest::ListServices(String::new()),
        MessageRequest::FileContainingSymbol("etcdserverpb.KV".into()),
    ];
    let requests = requests.map(|request| ServerReflectionRequest {
        host: String::new(),
        message_request: Some(request),
    });
    let mut responses =
        with_timeout(client.server_reflection_info(futures::stream::iter(requests)))
            .await
            .unwrap()
            .into_inner();
    let response = with_timeout(responses.message()).await.unwrap().unwrap().message_response;
    let Some(MessageResponse::ListServicesResponse(listed)) = &response else {
        panic!("{response:?}")
    };
    for name in ["KV", "Watch", "Lease", "Cluster", "Maintenance", "Auth"]
        .map(|name| format!("etcdserverpb.{name}"))
    {
        assert!(
            listed.service.iter().any(|service| service.name == name),
            "{name} is missing in {listed:?}"
        );
    }
    let response = with_timeout(responses.message()).await.unwrap().unwrap().message_response;
    let Some(MessageResponse::FileDescriptorResponse(files)) = &response else {
        panic!("{response:?}")
    };
    assert!(
        String::from_utf8_lossy(&files.file_descriptor_proto[0])
            .contains(".etcdserverpb.DeleteRangeRequest")
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn configured_request_limits_are_enforced() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member_with(&directory, |options| {
        (options.txn_operations_max, options.request_bytes_max) = (2, 2000);
    })
    .await;
    let mut client = KvClient::new(crate::single_member::channel(&member).await);
    let put = |key: u8, bytes: usize| pb::PutRequest {
        key: vec![key].into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    };
    let operation = |key: u8| pb::RequestOp { request: Some(Request::RequestPut(put(key, 1))) };
    let txn = |puts: u8| pb::TxnRequest {
        success: (1..=puts).map(operation).collect(),
        ..Default::default()
    };
    client.txn(txn(2)).await.unwrap();
    assert_eq!(client.txn(txn(3)).await.unwrap_err().message(), Error::TooManyOps.to_string());
    client.put(put(1, 1900)).await.unwrap();
    assert_eq!(
        client.put(put(1, 2001)).await.unwrap_err().message(),
        Error::RequestTooLarge.to_string()
    );
    assert_eq!(member.revision(), 3, "rejected requests do not advance the revision");
}
