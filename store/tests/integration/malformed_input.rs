//! Tests that a member rejects malformed input and keeps serving other clients.

use std::net::SocketAddr;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use futures::future::{join_all, poll_fn};
use kontiki_proto::etcdserverpb as pb;
use pb::request_op::Request as Operation;
use prost::Message;
use rand::rngs::StdRng;
use rand::{Rng, RngCore, SeedableRng};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tonic::Code;
use tonic::transport::Channel;
use tower::Service;

use crate::common::Running;
use crate::single_member::{channel, member, with_timeout};

/// Timeout for a response to malformed input, which may never come.
const RESPONSE_TIMEOUT: Duration = Duration::from_millis(200);
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";

/// Counts the panics of all threads so far.
fn panics() -> usize {
    static COUNT: AtomicUsize = AtomicUsize::new(0);
    static HOOK: std::sync::Once = std::sync::Once::new();
    HOOK.call_once(|| {
        let before = std::panic::take_hook();
        std::panic::set_hook(Box::new(move |panic| {
            COUNT.fetch_add(1, Ordering::SeqCst);
            before(panic);
        }));
    });
    COUNT.load(Ordering::SeqCst)
}

/// Writes and reads in one transaction, so that no fuzzed request can interleave.
async fn assert_serves(handle: &Running, round: u64) {
    let value = Bytes::from(round.to_string());
    let put = pb::PutRequest { key: "well".into(), value: value.clone(), ..Default::default() };
    let get = pb::RangeRequest { key: "well".into(), ..Default::default() };
    let txn = pb::TxnRequest { success: vec![put.into_op(), get.into_op()], ..Default::default() };
    let mut client = pb::kv_client::KvClient::new(channel(handle).await);
    let response = with_timeout(client.txn(txn)).await.unwrap().into_inner();
    let Some(pb::response_op::Response::ResponseRange(fetched)) = &response.responses[1].response
    else {
        panic!("{response:?}")
    };
    assert_eq!(fetched.kvs[0].value, value);
}

trait IntoOp {
    fn into_op(self) -> pb::RequestOp;
}

impl IntoOp for pb::PutRequest {
    fn into_op(self) -> pb::RequestOp {
        pb::RequestOp { request: Some(Operation::RequestPut(self)) }
    }
}

impl IntoOp for pb::RangeRequest {
    fn into_op(self) -> pb::RequestOp {
        pb::RequestOp { request: Some(Operation::RequestRange(self)) }
    }
}

fn random_bytes(random: &mut StdRng, max_bytes: usize) -> Vec<u8> {
    let mut bytes = vec![0; random.random_range(0..=max_bytes)];
    random.fill_bytes(&mut bytes);
    bytes
}

/// An HTTP/2 frame with a random payload, usually of a valid type.
fn frame(rng: &mut StdRng) -> Vec<u8> {
    let body = random_bytes(rng, 200);
    let length = if rng.random_bool(0.1) {
        rng.random_range(0..1 << 24)
    } else {
        u32::try_from(body.len()).unwrap()
    };
    let mut frame = length.to_be_bytes()[1..].to_vec();
    frame.extend([rng.random_range(0..12), rng.random()]);
    frame.extend(rng.random_range(0..6_u32).to_be_bytes());
    frame.extend(body);
    frame
}

/// Generates random bytes or nearly valid protocol traffic.
fn noise(seed: u64) -> Vec<u8> {
    let mut rng = StdRng::seed_from_u64(seed);
    let mut bytes = PREFACE.to_vec();
    match seed % 5 {
        0 => return random_bytes(&mut rng, 4096),
        // The peer protocol's preamble, then random messages, some with a wrong length prefix.
        4 => {
            let mut bytes = b"kontiki\x01".to_vec();
            bytes.extend([0, 0, 0, 0, 0, 0, 0, 1, rng.random_range(0..4)]);
            for _ in 0..rng.random_range(1..10) {
                let body = random_bytes(&mut rng, 50);
                let declared_length = if rng.random_bool(0.2) {
                    rng.random()
                } else {
                    u32::try_from(body.len()).unwrap()
                };
                bytes.extend(declared_length.to_be_bytes());
                bytes.extend(body);
            }
            return bytes;
        }
        // An unterminated HTTP/1.1 header section.
        1 => {
            let mut bytes = b"GET /health HTTP/1.1\r\n".to_vec();
            (0..5000).for_each(|number| bytes.extend(format!("x-{number}: {number}\r\n").bytes()));
            return bytes;
        }
        // An unterminated HTTP/2 header block: HEADERS, then CONTINUATION frames.
        2 => {
            bytes.extend([0, 0, 0, 4, 0, 0, 0, 0, 0]);
            for number in 0..20 {
                bytes.extend([0, 64, 0, if number == 0 { 1 } else { 9 }, 0, 0, 0, 0, 1]);
                // One-byte HPACK indexed fields, so that the decoded header list is much larger
                // than the frame.
                bytes.extend([0x82; 64 << 8]);
            }
        }
        _ => {
            bytes.extend([0, 0, 0, 4, 0, 0, 0, 0, 0]);
            (0..rng.random_range(1..40)).for_each(|_| bytes.extend(frame(&mut rng)));
        }
    }
    bytes
}

/// Sends the bytes and reads until EOF or timeout. Connection errors are ignored.
async fn send_raw(address: SocketAddr, bytes: Vec<u8>) {
    let exchange = async {
        let mut stream = TcpStream::connect(address).await?;
        stream.write_all(&bytes).await?;
        stream.read_to_end(&mut vec![]).await
    };
    drop(tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await);
}

/// Sends a raw gRPC message with the length prefix `declared_length`. Returns the status in the
/// response headers, if any.
async fn call(
    mut channel: Channel,
    path: &str,
    message: &[u8],
    declared_length: usize,
) -> Option<Code> {
    let mut body = BytesMut::new();
    body.put_u8(0);
    body.put_u32(u32::try_from(declared_length).unwrap());
    body.put_slice(message);
    let body = tonic::body::Body::new(http_body_util::Full::new(body.freeze()));
    let request = http::Request::post(path)
        .header("content-type", "application/grpc")
        .header("te", "trailers");
    let request = request.body(body).unwrap();
    let exchange = async {
        poll_fn(|context| channel.poll_ready(context)).await.ok()?;
        let response = channel.call(request).await.ok()?;
        let code = response.headers().get("grpc-status")?;
        Some(Code::from_bytes(code.as_bytes()))
    };
    tokio::time::timeout(RESPONSE_TIMEOUT, exchange).await.ok().flatten()
}

/// The KV, Watch and Lease methods, each with a well-formed request.
fn methods() -> Vec<(&'static str, Vec<u8>)> {
    let put =
        || pb::PutRequest { key: "k".into(), value: "v".into(), lease: 1, ..Default::default() };
    let range = || pb::RangeRequest {
        key: "k".into(),
        range_end: "l".into(),
        limit: 3,
        revision: 1,
        ..Default::default()
    };
    let compare = pb::Compare { key: "k".into(), ..Default::default() };
    let txn = pb::TxnRequest {
        compare: vec![compare],
        success: vec![put().into_op()],
        failure: vec![range().into_op()],
    };
    let create = pb::WatchCreateRequest {
        key: "k".into(),
        start_revision: 1,
        filters: vec![1],
        ..Default::default()
    };
    let watch = pb::WatchRequest {
        request_union: Some(pb::watch_request::RequestUnion::CreateRequest(create)),
    };
    vec![
        ("KV/Range", range().encode_to_vec()),
        ("KV/RangeStream", range().encode_to_vec()),
        ("KV/Put", put().encode_to_vec()),
        (
            "KV/DeleteRange",
            pb::DeleteRangeRequest { key: "k".into(), prev_kv: true, ..Default::default() }
                .encode_to_vec(),
        ),
        ("KV/Txn", txn.encode_to_vec()),
        ("KV/Compact", pb::CompactionRequest { revision: 1 << 40, physical: true }.encode_to_vec()),
        ("Watch/Watch", watch.encode_to_vec()),
        ("Lease/LeaseGrant", pb::LeaseGrantRequest { ttl: 60, id: 1 }.encode_to_vec()),
        ("Lease/LeaseRevoke", pb::LeaseRevokeRequest { id: 1 }.encode_to_vec()),
        ("Lease/LeaseKeepAlive", pb::LeaseKeepAliveRequest { id: 1 }.encode_to_vec()),
        ("Lease/LeaseTimeToLive", pb::LeaseTimeToLiveRequest { id: 1, keys: true }.encode_to_vec()),
        ("Lease/LeaseLeases", pb::LeaseLeasesRequest {}.encode_to_vec()),
    ]
}

/// Returns the message unchanged, truncated, mutated or replaced by random bytes, with a length
/// prefix that may be wrong.
fn mangle(rng: &mut StdRng, message: &[u8]) -> (Vec<u8>, usize) {
    let mut bytes = message.to_vec();
    match rng.random_range(0..5) {
        0 => bytes.truncate(rng.random_range(0..=message.len())),
        1 => bytes = random_bytes(rng, 100),
        _ => {
            for _ in 0..rng.random_range(0..4) {
                let index = rng.random_range(0..=bytes.len());
                if let Some(byte) = bytes.get_mut(index) {
                    *byte = rng.random();
                }
            }
        }
    }
    let declared_length = match rng.random_range(0..8) {
        0 => rng.random_range(0..200),
        1 => usize::try_from(u32::MAX).unwrap(),
        _ => bytes.len(),
    };
    (bytes, declared_length)
}

fn client_port(handle: &Running) -> SocketAddr {
    handle.client_address().to_string().parse().unwrap()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn garbage_on_client_and_peer_ports_does_not_affect_clients() {
    let before = panics();
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    let clients = client_port(&handle);
    let peers = SocketAddr::new(clients.ip(), 2380);
    // A slow client that never completes its request.
    let mut slow = TcpStream::connect(clients).await.unwrap();
    for (round, part) in (0..).zip(PREFACE.chunks(2)) {
        slow.write_all(part).await.unwrap();
        let garbage = (0..8).map(|number| {
            send_raw(if number < 4 { clients } else { peers }, noise(round * 8 + number))
        });
        tokio::join!(join_all(garbage), assert_serves(&handle, round));
    }
    assert_eq!(panics(), before);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn malformed_grpc_requests_do_not_affect_other_clients() {
    let before = panics();
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    let peers = format!("http://{}:2380", client_port(&handle).ip());
    let peers = Channel::from_shared(peers).unwrap().connect_lazy();
    let clients = channel(&handle).await;
    let mut rng = StdRng::seed_from_u64(1);
    let methods = methods();
    for round in 0..20 {
        let calls = methods.iter().flat_map(|(path, message)| {
            let path = format!("/etcdserverpb.{path}");
            let mangled: Vec<_> = (0..4).map(|_| mangle(&mut rng, message)).collect();
            let calls = mangled.into_iter().zip([&clients, &clients, &clients, &peers]);
            let call = move |((bytes, declared_length), to): ((Vec<u8>, usize), &Channel)| {
                let path = path.clone();
                let to = to.clone();
                async move { call(to, &path, &bytes, declared_length).await }
            };
            calls.map(call).collect::<Vec<_>>()
        });
        let calls: Vec<_> = calls.collect();
        tokio::join!(join_all(calls), assert_serves(&handle, round));
    }
    assert_eq!(panics(), before);
}

/// An accepted request must still decode when nested in a log entry, or no member could ever apply
/// it.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn deeply_nested_txn_is_applied_or_rejected() {
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    let mut client = pb::kv_client::KvClient::new(channel(&handle).await);
    let mut nested = pb::PutRequest { key: "deep".into(), ..Default::default() }.into_op();
    for depth in 1..64 {
        let txn = pb::TxnRequest { success: vec![nested], ..Default::default() };
        let response = with_timeout(client.txn(txn.clone())).await;
        assert!(response.is_ok() || depth > 40, "{depth} levels: {response:?}");
        assert!(handle.revision() > depth.min(40));
        nested = pb::RequestOp { request: Some(Operation::RequestTxn(txn)) };
    }
    assert_serves(&handle, 1).await;
}

/// Arbitrary method names must not create unbounded metric label values.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn unknown_methods_share_one_metric_label() {
    let directory = tempfile::tempdir().unwrap();
    let handle = member(&directory).await;
    let channel = channel(&handle).await;
    for number in 0..100 {
        for path in [
            "etcdserverpb.Invented{}/Put",
            "etcdserverpb.KV/Invented{}",
            "grpc.invented{}/Check",
            "Invented{}/Put",
        ] {
            let path = format!("/{}", path.replace("{}", &number.to_string()));
            assert_eq!(call(channel.clone(), &path, b"", 0).await, Some(Code::Unimplemented));
        }
    }
    let mut stream = TcpStream::connect(client_port(&handle)).await.unwrap();
    stream
        .write_all(b"GET /metrics HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n")
        .await
        .unwrap();
    let mut metrics = String::new();
    with_timeout(stream.read_to_string(&mut metrics)).await.unwrap();
    assert!(metrics.contains(r#"grpc_service="unknown""#));
    assert!(!metrics.to_lowercase().contains("invented"));
}
