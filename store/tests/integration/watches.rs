//! Tests of watches on different keys over one stream, including that idle (parked) watches miss no
//! event.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::mvccpb::event::EventType;
use kontiki_store::kv::Kv;
use kontiki_store::{Handle, Options, Service};
use pb::kv_client::KvClient;
use pb::lease_client::LeaseClient;
use pb::watch_client::WatchClient;
use pb::watch_create_request::FilterType;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::metadata::MetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::common::{Running, unique_loopback_address};
use crate::single_member::with_timeout;

struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    responses: Streaming<pb::WatchResponse>,
}

impl Stream {
    /// Opens a stream and creates the watches, with IDs 0, 1 and so on.
    async fn open(member: &Running, watches: Vec<pb::WatchCreateRequest>) -> Self {
        Self::with_channel(crate::single_member::channel(member).await, watches).await
    }

    async fn with_channel(channel: Channel, watches: Vec<pb::WatchCreateRequest>) -> Self {
        let (requests, receiver) = mpsc::channel(16);
        let mut client = WatchClient::new(channel);
        let responses = client.watch(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        let mut stream = Self { requests, responses };
        for watch in watches {
            stream.send(RequestUnion::CreateRequest(watch));
            assert!(stream.next().await.created);
        }
        stream
    }

    fn send(&self, request: RequestUnion) {
        self.requests.try_send(pb::WatchRequest { request_union: Some(request) }).unwrap();
    }

    async fn next(&mut self) -> pb::WatchResponse {
        with_timeout(self.responses.message()).await.unwrap().unwrap()
    }
}

fn watch(key: &str, range_end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        ..Default::default()
    }
}

async fn put(member: &Handle, key: &str, bytes: usize) -> i64 {
    let request = pb::PutRequest {
        key: key.to_owned().into(),
        value: vec![0; bytes].into(),
        ..Default::default()
    };
    member.put(request).await.unwrap().header.unwrap().revision
}

async fn delete(member: &Handle, key: &str, range_end: &str) -> i64 {
    let request = pb::DeleteRangeRequest {
        key: key.to_owned().into(),
        range_end: range_end.to_owned().into(),
        prev_kv: false,
    };
    member.delete_range(request).await.unwrap().header.unwrap().revision
}

fn revisions(response: &pb::WatchResponse) -> Vec<i64> {
    response.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
}

/// Each watch must receive its events once and in order, and no progress notification may precede
/// an event that it covers. Writers update a few keys often and most rarely, while the stream keeps
/// requesting progress.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_receives_its_events_before_progress_that_covers_them() {
    const WRITERS: usize = 4;
    const PUTS: usize = 250;
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let single = (0..20).map(|number| (format!("k/{number}"), String::new()));
    let wide = [("k/1", "k/2"), ("k/15", "k/3"), ("k/", "k0"), ("other", "")]
        .map(|(key, end)| (key.to_owned(), end.to_owned()));
    let ranges: Vec<_> = single.chain(wide).collect();
    let mut stream =
        Stream::open(&member, ranges.iter().map(|(key, end)| watch(key, end)).collect()).await;
    let last = member.revision() + (WRITERS * PUTS) as i64;
    let writing = futures::future::join_all((0..WRITERS).map(async |writer| {
        let mut written = Vec::new();
        for number in 0..PUTS {
            let key =
                format!("{}/{}", ["k", "k", "x"][number % 3], (number * number + writer) % 23);
            written.push((put(&member, &key, 1).await, key));
        }
        written
    }));
    let listening = async {
        let mut received = vec![Vec::new(); ranges.len()];
        let mut progress = 0;
        stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        while progress < last {
            let response = stream.next().await;
            if let Ok(id) = usize::try_from(response.watch_id) {
                assert!(
                    revisions(&response)[0] > progress,
                    "{response:?} after progress {progress}"
                );
                received[id].extend(revisions(&response));
            } else {
                progress = response.header.unwrap().revision;
                stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            }
        }
        received
    };
    let (written, received) = tokio::join!(writing, listening);
    let written: BTreeMap<i64, String> = written.into_iter().flatten().collect();
    for ((start, end), received) in ranges.iter().zip(received) {
        let matching =
            written.iter().filter(|(_, key)| *key == start || (start..end).contains(key));
        assert_eq!(
            received,
            matching.map(|(revision, _)| *revision).collect::<Vec<_>>(),
            "{start} to {end}"
        );
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_watch_survives_compaction_of_unrelated_history() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let notified = pb::WatchCreateRequest { progress_notify: true, ..watch("quiet", "") };
    let mut stream = Stream::open(&member, vec![notified]).await;
    // Exceed the in-memory history.
    for number in 0..8 {
        put(&member, &format!("loud/{number}"), 1 << 20).await;
    }
    let revision = member.revision();
    member.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    with_timeout(async { while stream.next().await.header.unwrap().revision < revision {} }).await;
    let written = put(&member, "quiet", 1).await;
    loop {
        let response = stream.next().await;
        if !response.events.is_empty() {
            return assert_eq!(revisions(&response), [written]);
        }
        assert!(
            !response.canceled && response.header.as_ref().unwrap().revision < written,
            "{response:?}"
        );
    }
}

/// Whether events are pending because a stream's buffer is full.
fn has_pending_events(member: &Handle) -> bool {
    let mut registry = prometheus_client::registry::Registry::default();
    let mut text = String::new();
    member.register_metrics(&mut registry);
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    text.lines()
        .find_map(|line| line.strip_prefix("etcd_debugging_mvcc_pending_events_total "))
        .unwrap()
        != "0"
}

/// A watch whose client stalls during a compaction must not skip events: it receives all of them if
/// they are still in memory, and is cancelled otherwise. The writes overflow the stream's buffer,
/// once within and once beyond the in-memory history. One watch uses gRPC; the other is in-process.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stalled_watch_receives_all_events_or_a_compaction_error() {
    const PUTS: i64 = 50;
    for (bytes, is_in_memory) in [(64 << 10, true), (256 << 10, false)] {
        let directory = tempfile::tempdir().unwrap();
        let member = crate::single_member::member(&directory).await;
        let small_window = Channel::from_shared(format!("http://{}", member.client_address()))
            .unwrap()
            .initial_stream_window_size(1 << 16);
        let mut stream = Stream::with_channel(
            with_timeout(small_window.connect()).await.unwrap(),
            vec![watch("key", "")],
        )
        .await;
        let mut in_process = member.watch(watch("key", "")).await.unwrap();
        let first = member.revision() + 1;
        let last = member.revision() + PUTS;
        for _ in 0..PUTS {
            put(&member, "key", bytes).await;
        }
        with_timeout(async {
            while !has_pending_events(&member) || in_process.capacity() > 0 {
                tokio::task::yield_now().await;
            }
        })
        .await;
        member.compact(pb::CompactionRequest { revision: last, physical: true }).await.unwrap();
        for is_in_process in [false, true] {
            let mut next = first;
            let mut compacted = 0;
            while next <= last && compacted == 0 {
                let response = if is_in_process {
                    with_timeout(in_process.recv()).await.unwrap()
                } else {
                    stream.next().await
                };
                for revision in revisions(&response) {
                    assert_eq!(revision, next, "an event was skipped");
                    next += 1;
                }
                compacted = response.compact_revision;
                assert_eq!(response.canceled, compacted > 0);
            }
            assert_eq!(
                compacted,
                if is_in_memory { 0 } else { last },
                "next expected revision: {next}"
            );
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_watch_keeps_its_id_and_start_revision_until_canceled() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let later = pb::WatchCreateRequest { start_revision: member.revision() + 3, ..watch("a", "") };
    let mut stream = Stream::open(&member, vec![later, watch("b", "")]).await;
    stream.send(RequestUnion::CreateRequest(pb::WatchCreateRequest {
        watch_id: 1,
        ..watch("c", "")
    }));
    assert_eq!(
        stream.next().await.cancel_reason,
        "mvcc: duplicate watch ID provided on the WatchStream"
    );
    stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 }));
    assert!(stream.next().await.canceled);
    let written =
        [put(&member, "a", 1).await, put(&member, "b", 1).await, put(&member, "a", 1).await];
    let response = stream.next().await;
    assert_eq!((response.watch_id, revisions(&response)), (0, vec![written[2]]));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_gets_requested_id_or_next_free_one() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let mut stream = Stream::open(&member, vec![]).await;
    for (watch_id, key, expected_id) in [(1, "a", 1), (0, "b", 0), (0, "c", 2), (70, "d", 70)] {
        stream.send(RequestUnion::CreateRequest(pb::WatchCreateRequest {
            watch_id,
            ..watch(key, "")
        }));
        let created = stream.next().await;
        assert_eq!(
            (created.created, created.canceled, created.watch_id),
            (true, false, expected_id)
        );
        let written = put(&member, key, 1).await;
        let response = stream.next().await;
        assert_eq!((response.watch_id, revisions(&response)), (expected_id, vec![written]));
    }
    for watch_id in [5, 70] {
        stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id }));
    }
    let ended = stream.next().await;
    assert_eq!(
        (ended.canceled, ended.watch_id),
        (true, 70),
        "cancelling an unknown watch ID gets no response"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn watch_honors_event_filters_and_prev_kv() {
    use EventType::{Delete, Put};
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let created = put(&member, "k", 1).await;
    let changed = put(&member, "k", 2).await;
    let removed = delete(&member, "k", "").await;
    let recreated = put(&member, "k", 3).await;
    // Each expected event is (type, revision, length of the previous value).
    let check = async |filter: Option<FilterType>,
                       prev_kv: bool,
                       expected: &[(EventType, i64, Option<usize>)]| {
        let filters = filter.into_iter().map(i32::from).collect();
        let watch_request =
            pb::WatchCreateRequest { start_revision: created, filters, prev_kv, ..watch("k", "") };
        let mut stream = Stream::open(&member, vec![watch_request]).await;
        stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        let mut received = Vec::new();
        loop {
            let response = stream.next().await;
            if response.watch_id == -1 {
                break;
            }
            for event in response.events {
                received.push((
                    event.r#type(),
                    event.kv.unwrap().mod_revision,
                    event.prev_kv.map(|before| before.value.len()),
                ));
            }
        }
        assert_eq!(received, expected, "{filter:?}");
    };
    check(
        None,
        false,
        &[
            (Put, created, None),
            (Put, changed, None),
            (Delete, removed, None),
            (Put, recreated, None),
        ],
    )
    .await;
    check(
        Some(FilterType::Nodelete),
        true,
        &[(Put, created, None), (Put, changed, Some(1)), (Put, recreated, None)],
    )
    .await;
    check(Some(FilterType::Noput), true, &[(Delete, removed, Some(2))]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn large_revision_is_fragmented_only_on_request() {
    let directory = tempfile::tempdir().unwrap();
    // A fragment may exceed the request size limit by 512 KiB.
    let member = crate::single_member::member_with(&directory, |options| {
        options.request_bytes_max = 400 << 10;
    })
    .await;
    for number in 0..5 {
        put(&member, &format!("k/{number}"), 350 << 10).await;
    }
    let watch_request =
        |fragment| vec![pb::WatchCreateRequest { fragment, prev_kv: true, ..watch("k/", "k0") }];
    let mut fragmented = Stream::open(&member, watch_request(true)).await;
    let mut unfragmented = Stream::open(&member, watch_request(false)).await;
    let removed = delete(&member, "k/", "k0").await;
    let mut events = Vec::new();
    for (fragment, count) in [(true, 2), (true, 2), (false, 1)] {
        let chunk = fragmented.next().await;
        assert_eq!((chunk.fragment, revisions(&chunk)), (fragment, vec![removed; count]));
        events.extend(chunk.events);
    }
    let response = unfragmented.next().await;
    assert!(!response.fragment && response.events == events);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn invalid_watch_is_rejected_with_reason_and_stream_stays_open() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let compacted = put(&member, "k", 1).await;
    let revision = put(&member, "k", 1).await;
    member.compact(pb::CompactionRequest { revision, physical: false }).await.unwrap();
    let from = |start_revision| pb::WatchCreateRequest { start_revision, ..watch("k", "") };
    let mut stream = Stream::open(&member, vec![from(compacted)]).await;
    let ended = stream.next().await;
    assert_eq!(
        (ended.canceled, ended.watch_id, ended.compact_revision, ended.cancel_reason.as_str()),
        (true, 0, revision, "")
    );
    for (watch_request, reason) in [
        (from(-1), "etcdserver: mvcc: required revision has been compacted"),
        (watch("b", "a"), "mvcc: watcher range is empty"),
        (watch("a", "a"), "mvcc: watcher range is empty"),
    ] {
        stream.send(RequestUnion::CreateRequest(watch_request));
        let rejected = stream.next().await;
        assert_eq!((rejected.created, rejected.canceled, rejected.watch_id), (true, true, -1));
        assert_eq!(rejected.cancel_reason, reason);
    }
    stream.send(RequestUnion::CreateRequest(from(revision)));
    assert!(stream.next().await.created);
    assert_eq!(revisions(&stream.next().await), [revision]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_at_watch_limit_rejects_new_watches_until_one_is_canceled() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member(&directory).await;
    let mut stream = Stream::open(
        &member,
        (0..10_000).map(|number| watch(&format!("k/{number}"), "")).collect(),
    )
    .await;
    stream.send(RequestUnion::CreateRequest(watch("more", "")));
    let rejected = stream.next().await;
    assert_eq!(
        (rejected.canceled, rejected.cancel_reason.as_str()),
        (true, "too many watches on one stream: the limit is 10000")
    );
    stream.send(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 0 }));
    assert!(stream.next().await.canceled);
    stream.send(RequestUnion::CreateRequest(watch("more", "")));
    let created = stream.next().await;
    assert!(created.created && !created.canceled, "{created:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn zero_progress_interval_uses_the_default() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member_with(&directory, |options| {
        options.watch_progress_interval = Duration::ZERO;
    })
    .await;
    let mut stream = Stream::open(
        &member,
        vec![pb::WatchCreateRequest { progress_notify: true, ..watch("k", "") }],
    )
    .await;
    for _ in 0..20 {
        let written = put(&member, "k", 1).await;
        assert_eq!(revisions(&stream.next().await), [written]);
    }
}

/// A watch can start ahead of the member's revision when a client resumes it on a lagging member.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn progress_notification_never_rewinds_watch_before_its_start() {
    let directory = tempfile::tempdir().unwrap();
    let member = crate::single_member::member_with(&directory, |options| {
        options.watch_progress_interval = Duration::from_millis(100);
    })
    .await;
    let last_seen = member.revision() + 2;
    let from = |start_revision| pb::WatchCreateRequest {
        start_revision,
        progress_notify: true,
        ..watch("quiet", "")
    };
    let mut stream = Stream::open(&member, vec![from(last_seen + 1), from(0)]).await;
    stream.send(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
    for _ in 0..3 {
        assert_eq!(stream.next().await.watch_id, 1);
    }
    put(&member, "other", 1).await;
    put(&member, "other", 1).await;
    loop {
        let notification = stream.next().await;
        if notification.watch_id == 0 {
            return assert_eq!(notification.header.unwrap().revision, last_seen);
        }
    }
}

/// Starts two members, both of which are needed for a quorum.
async fn start_two_members(directory: &tempfile::TempDir) -> (Running, Running) {
    let addresses = ["a", "b"].map(|name| (name, unique_loopback_address()));
    let start = async |(name, ip): (&str, std::net::IpAddr)| {
        let mut options = Options::new(
            name,
            directory.path().join(name),
            SocketAddr::new(ip, 2379),
            SocketAddr::new(ip, 2380),
        );
        options.initial_cluster = addresses
            .iter()
            .map(|(name, ip)| ((*name).to_owned(), format!("http://{ip}:2380")))
            .collect();
        Running(Service::start(options).await.unwrap())
    };
    let first = Box::pin(start(addresses[0])).await;
    let second = Box::pin(start(addresses[1])).await;
    with_timeout(first.ready()).await.unwrap();
    with_timeout(second.ready()).await.unwrap();
    (first, second)
}

fn require_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    request
}

/// Retries while the member has no leader: on a busy machine an election can occur at any time.
async fn retry_without_leader<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> T {
    let retrying = async {
        loop {
            match call().await {
                Ok(response) => return response,
                Err(status) => assert_eq!(status.message(), "etcdserver: no leader"),
            }
        }
    };
    with_timeout(Box::pin(retrying)).await
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn require_leader_requests_fail_on_member_without_quorum() {
    let is_no_leader = |status: Status| {
        assert_eq!((status.code(), status.message()), (Code::Unavailable, "etcdserver: no leader"));
    };
    let directory = tempfile::tempdir().unwrap();
    let (member, other) = start_two_members(&directory).await;
    let channel = crate::single_member::channel(&member).await;
    let mut tolerant = Stream::open(&member, vec![]).await;
    let mut watches = WatchClient::new(channel.clone());
    let no_requests = futures::stream::pending::<pb::WatchRequest>;
    let mut events =
        retry_without_leader(async || watches.watch(require_leader(no_requests())).await)
            .await
            .into_inner();
    let mut leases = LeaseClient::new(channel.clone());
    let renewing = async || {
        let (renewals, receiver) = mpsc::channel::<pb::LeaseKeepAliveRequest>(1);
        let responses =
            leases.lease_keep_alive(require_leader(ReceiverStream::new(receiver))).await;
        responses.map(|responses| (renewals, responses.into_inner()))
    };
    let (renewals, mut renewed) = retry_without_leader(renewing).await;
    drop(other);
    // Keep a renewal in flight while the leader is lost.
    let ended = loop {
        renewals.try_send(pb::LeaseKeepAliveRequest { id: 7 }).ok();
        if let Err(status) = with_timeout(renewed.message()).await.map(Option::unwrap) {
            break status;
        }
    };
    is_no_leader(ended);
    is_no_leader(with_timeout(events.message()).await.unwrap_err());
    is_no_leader(watches.watch(require_leader(no_requests())).await.map(drop).unwrap_err());
    let read = pb::RangeRequest { key: "k".into(), serializable: true, ..Default::default() };
    is_no_leader(KvClient::new(channel).range(require_leader(read)).await.unwrap_err());
    tolerant.send(RequestUnion::CreateRequest(watch("k", "")));
    assert!(tolerant.next().await.created, "a stream that does not require a leader stays open");
}
