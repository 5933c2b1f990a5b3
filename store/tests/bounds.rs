//! Tests that resource use stays bounded whatever clients do: watchers that never read, thousands
//! of leases, maximum-size values.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error;
use kontiki_store::kv::Kv;
use kontiki_store::{Options, Service};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use prost::Message;
use tokio::sync::{Mutex, mpsc};
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::Channel;
use tonic::{Code, Streaming};

mod common;
use common::{Running, unique_loopback_address};
#[path = "common/single_member.rs"]
mod single_member;
use single_member::{channel, member, member_with, with_timeout};
#[path = "common/heap.rs"]
mod heap;

/// Serializes the tests, because they measure process-wide memory use.
static SERIAL: Mutex<()> = Mutex::const_new(());
/// Number of concurrent requests.
const CONCURRENCY: usize = 256;
/// Heap limit for 10,000 leases with one key each, including recent events, recent log entries and
/// the client.
const LEASES_BYTES_MAX: usize = 32 << 20;
/// Heap limit for writing 60 MB of values: recent events, recent log entries and copies of the
/// in-flight value.
const VALUES_BYTES_MAX: usize = 32 << 20;

fn put(key: impl Into<Bytes>, value: impl Into<Bytes>) -> pb::PutRequest {
    pb::PutRequest { key: key.into(), value: value.into(), ..Default::default() }
}

fn all_keys() -> pb::RangeRequest {
    pb::RangeRequest {
        key: "\0".into(),
        range_end: "\0".into(),
        keys_only: true,
        ..Default::default()
    }
}

/// Writes `count` values of 1 KiB.
async fn write(handle: &Running, count: usize) {
    let puts =
        (0..count).map(|number| handle.put(put(format!("k{}", number % 100), vec![b'v'; 1024])));
    stream::iter(puts)
        .buffer_unordered(CONCURRENCY)
        .for_each(|response| async { drop(response.unwrap()) })
        .await;
}

/// The process's resident set size in bytes.
fn resident_bytes() -> usize {
    let status = std::fs::read_to_string("/proc/self/status").unwrap();
    let line = status.lines().find_map(|line| line.strip_prefix("VmRSS:")).unwrap();
    line.trim().trim_end_matches(" kB").parse::<usize>().unwrap() * 1024
}

/// Opens a stream with `count` watches on all keys, and reads only their creation responses.
async fn watches(
    channel: &Channel,
    count: usize,
    start_revision: i64,
) -> (mpsc::Sender<pb::WatchRequest>, Streaming<pb::WatchResponse>) {
    let (requests, stream) = mpsc::channel(count);
    for _ in 0..count {
        let create = pb::WatchCreateRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            start_revision,
            ..Default::default()
        };
        requests
            .send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
            .await
            .unwrap();
    }
    let watching = WatchClient::new(channel.clone())
        .max_decoding_message_size(1 << 30)
        .watch(ReceiverStream::new(stream))
        .await;
    let mut responses = watching.unwrap().into_inner();
    for _ in 0..count {
        assert!(with_timeout(responses.message()).await.unwrap().unwrap().created);
    }
    (requests, responses)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_watchers_use_bounded_memory_and_do_not_block_others() {
    let _serial = SERIAL.lock().await;
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    // Exceed the in-memory history, so that watches from old revisions are served from disk.
    write(&handle, 6000).await;
    let last = handle.revision();
    let (_requests, mut reader) = watches(&channel(&handle).await, 1, 0).await;
    let before = resident_bytes();
    let mut idle = vec![];
    for _ in 0..4 {
        idle.push(watches(&channel(&handle).await, 500, 0).await);
    }
    // Give each watch its own connection with small flow-control windows, because client buffers
    // also count towards this process's memory.
    for _ in 0..40 {
        let endpoint = Channel::from_shared(format!("http://{}", handle.client_address())).unwrap();
        let small_window =
            endpoint.initial_stream_window_size(65_535).initial_connection_window_size(65_535);
        idle.push(watches(&with_timeout(small_window.connect()).await.unwrap(), 1, 1).await);
    }
    let read = async {
        let mut next = last + 1;
        while next <= last + 2000 {
            for event in with_timeout(reader.message()).await.unwrap().unwrap().events {
                assert_eq!(event.kv.unwrap().mod_revision, next);
                next += 1;
            }
        }
    };
    tokio::join!(read, write(&handle, 2000));
    // The stalled watchers must not block other watches from reading history either.
    let (_requests, mut late) = watches(&channel(&handle).await, 1, 2).await;
    let mut next = 2;
    while next <= handle.revision() {
        for event in with_timeout(late.message()).await.unwrap().unwrap().events {
            assert_eq!(event.kv.unwrap().mod_revision, next);
            next += 1;
        }
    }
    let growth = resident_bytes().saturating_sub(before);
    assert!(growth < 150 << 20, "{} MiB more", growth >> 20);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn ten_thousand_leases_use_bounded_memory_and_only_short_ones_expire() {
    let _serial = SERIAL.lock().await;
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    let channel = channel(&handle).await;
    let client = LeaseClient::new(channel.clone());
    let before = heap::reset_peak();
    // Every tenth lease has a short TTL.
    let grant = |id: i64| {
        let mut client = client.clone();
        let mut kv = KvClient::new(channel.clone());
        async move {
            let ttl = if id % 10 == 0 { 2 } else { 3600 };
            client.lease_grant(pb::LeaseGrantRequest { ttl, id }).await.unwrap();
            // A short lease may have expired already.
            let attached = kv.put(pb::PutRequest { lease: id, ..put(format!("k{id}"), "") }).await;
            assert!(attached.is_ok() || id % 10 == 0, "{attached:?}");
        }
    };
    stream::iter((1..=10_000).map(grant))
        .buffer_unordered(CONCURRENCY)
        .for_each(|()| async {})
        .await;
    let long_lived: BTreeSet<i64> = (1..=10_000).filter(|id| id % 10 != 0).collect();
    let listed =
        client.clone().lease_leases(pb::LeaseLeasesRequest {}).await.unwrap().into_inner().leases;
    assert!(listed.iter().map(|lease| lease.id).collect::<BTreeSet<_>>().is_superset(&long_lived));
    let requests = long_lived.clone().into_iter().map(|id| pb::LeaseKeepAliveRequest { id });
    let mut responses =
        client.clone().lease_keep_alive(stream::iter(requests)).await.unwrap().into_inner();
    for id in &long_lived {
        let response = with_timeout(responses.message()).await.unwrap().unwrap();
        assert_eq!(
            (response.id, response.ttl),
            (*id, 3600),
            "each keep-alive gets a response, in request order"
        );
    }
    let revoked = [1, 77, 9999];
    for id in revoked {
        client.clone().lease_revoke(pb::LeaseRevokeRequest { id }).await.unwrap();
    }
    let remaining: BTreeSet<i64> =
        long_lived.into_iter().filter(|id| !revoked.contains(id)).collect();
    let keys: BTreeSet<Bytes> = remaining.iter().map(|id| format!("k{id}").into()).collect();
    // The short leases expire, which deletes their keys.
    with_timeout(async {
        while handle.lease_leases().await.unwrap().leases.len() > remaining.len() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    let live = handle.lease_leases().await.unwrap().leases;
    assert_eq!(live.iter().map(|lease| lease.id).collect::<BTreeSet<_>>(), remaining);
    let fetched = handle.range(all_keys()).await.unwrap().kvs;
    assert_eq!(fetched.into_iter().map(|kv| kv.key).collect::<BTreeSet<_>>(), keys);
    let growth = heap::peak().saturating_sub(before);
    assert!(growth < LEASES_BYTES_MAX, "{} KiB more", growth >> 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lease_does_not_keep_the_values_of_its_keys_in_memory() {
    let _serial = SERIAL.lock().await;
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    let lease = handle.lease_grant(pb::LeaseGrantRequest { ttl: 3600, id: 0 }).await.unwrap().id;
    let before = heap::reset_peak();
    for number in 0..40 {
        handle
            .put(pb::PutRequest { lease, ..put(format!("k{number}"), vec![b'v'; 1_500_000]) })
            .await
            .unwrap();
    }
    let growth = heap::peak().saturating_sub(before);
    assert!(growth < VALUES_BYTES_MAX, "{} KiB more", growth >> 10);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_values_do_not_stay_in_memory() {
    let _serial = SERIAL.lock().await;
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    let before = heap::reset_peak();
    for number in 0..40 {
        handle.put(put(format!("k{number}"), vec![b'v'; 1_500_000])).await.unwrap();
    }
    let growth = heap::peak().saturating_sub(before);
    assert!(growth < VALUES_BYTES_MAX, "{} KiB more", growth >> 10);
}

async fn start_three_members(directory: &tempfile::TempDir) -> Vec<Running> {
    let ports: Vec<_> =
        ["a", "b", "c"].into_iter().map(|name| (name, unique_loopback_address())).collect();
    let cluster: Vec<_> =
        ports.iter().map(|(name, ip)| ((*name).to_owned(), format!("http://{ip}:2380"))).collect();
    let start = |(name, ip): &(&str, std::net::IpAddr)| {
        let clients = SocketAddr::new(*ip, 2379);
        let peers = SocketAddr::new(*ip, 2380);
        let mut options = Options::new(name, directory.path().join(name), clients, peers);
        options.initial_cluster = cluster.clone();
        async { Running(Service::start(options).await.unwrap()) }
    };
    let members = futures::future::join_all(ports.iter().map(start)).await;
    for member in &members {
        with_timeout(member.ready()).await.unwrap();
    }
    members
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn values_up_to_request_limit_round_trip_and_larger_ones_are_rejected() {
    let _serial = SERIAL.lock().await;
    let directory = tempfile::tempdir().unwrap();
    let members = start_three_members(&directory).await;
    let mut clients = vec![];
    for member in &members {
        clients.push(KvClient::new(channel(member).await));
    }
    // With the key and protobuf overhead, a value of this size exceeds the 1.5 MiB request limit by
    // one byte.
    let max_bytes = 1536 * 1024 - 8;
    let value = |size: usize| vec![u8::try_from(size % 251).unwrap(); size];
    assert_eq!(put("key", value(max_bytes)).encoded_len(), 1536 * 1024 + 1);
    for (round, size) in [8, 1024, 100_000, max_bytes - 1].into_iter().enumerate() {
        with_timeout(clients[round % 3].put(put("key", value(size)))).await.unwrap();
        for client in &mut clients {
            let fetched = with_timeout(
                client.range(pb::RangeRequest { key: "key".into(), ..Default::default() }),
            )
            .await
            .unwrap();
            assert!(fetched.into_inner().kvs[0].value == value(size), "{size} bytes");
        }
    }
    let before = members[0].revision();
    for client in &mut clients {
        for size in [max_bytes, 1_900_000] {
            let rejected = with_timeout(client.put(put("large", value(size)))).await.unwrap_err();
            assert_eq!(
                (rejected.code(), rejected.message()),
                (Code::InvalidArgument, "etcdserver: request is too large")
            );
        }
        // A message over the gRPC limit is rejected with the error text that Go clients expect.
        let rejected = with_timeout(client.put(put("large", value(3_000_000)))).await.unwrap_err();
        let expected = "grpc: received message larger than max (3000012 vs. 2097152)";
        assert_eq!((rejected.code(), rejected.message()), (Code::ResourceExhausted, expected));
    }
    // The limit also applies to a transaction's total size.
    let operation = |number: usize| pb::RequestOp {
        request: Some(pb::request_op::Request::RequestPut(put(
            format!("large{number}"),
            value(400_000),
        ))),
    };
    let txn = pb::TxnRequest { success: (0..4).map(operation).collect(), ..Default::default() };
    assert_eq!(members[1].txn(txn).await, Err(Error::RequestTooLarge));
    for member in &members {
        let fetched = member.range(all_keys()).await.unwrap();
        assert_eq!(
            (fetched.kvs.len(), fetched.header.unwrap().revision),
            (1, before),
            "the rejected requests store nothing"
        );
    }
}

/// Physical compaction is throttled here, so the second round of writes only fits after it has
/// freed some space.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn write_over_quota_waits_for_running_compaction() {
    let _serial = SERIAL.lock().await;
    let directory = tempfile::tempdir().unwrap();
    let small = |options: &mut Options| {
        options.quota_bytes = 300_000;
        options.compaction_steps = (1, Duration::from_millis(5));
    };
    let handle = member_with(&directory, small).await;
    write(&handle, 200).await;
    handle
        .compact(pb::CompactionRequest { revision: handle.revision(), physical: false })
        .await
        .unwrap();
    for number in 0..150 {
        with_timeout(handle.put(put(format!("k{}", number % 100), vec![b'v'; 1024])))
            .await
            .unwrap();
    }
}
