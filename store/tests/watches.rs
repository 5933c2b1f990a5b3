//! Watches of different keys on one stream: those whose keys are seldom written cost nothing meanwhile, and miss nothing for that.
#![allow(clippy::unwrap_used)]

use std::collections::BTreeMap;

use kontiki_proto::etcdserverpb as pb;
use kontiki_store::Handle;
use kontiki_store::kv::Kv;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;

mod common;
use common::Running;
#[path = "common/alone.rs"]
mod alone;
use alone::within;

struct Stream {
    requests: mpsc::Sender<pb::WatchRequest>,
    answers: Streaming<pb::WatchResponse>,
}

impl Stream {
    /// With watches that have begun, named 0, 1 and so on.
    async fn of(member: &Running, watches: Vec<pb::WatchCreateRequest>) -> Self {
        let (requests, receiver) = mpsc::channel(16);
        let mut client = WatchClient::new(alone::channel(member).await);
        let answers = client.watch(ReceiverStream::new(receiver)).await.unwrap().into_inner();
        let mut stream = Self { requests, answers };
        for watch in watches {
            stream.ask(RequestUnion::CreateRequest(watch));
            assert!(stream.next().await.created);
        }
        stream
    }

    fn ask(&self, request: RequestUnion) {
        self.requests.try_send(pb::WatchRequest { request_union: Some(request) }).unwrap();
    }

    async fn next(&mut self) -> pb::WatchResponse {
        within(self.answers.message()).await.unwrap().unwrap()
    }
}

fn watch(key: &str, range_end: &str) -> pb::WatchCreateRequest {
    pb::WatchCreateRequest { key: key.to_owned().into(), range_end: range_end.to_owned().into(), ..Default::default() }
}

async fn put(member: &Handle, key: &str, bytes: usize) -> i64 {
    let request = pb::PutRequest { key: key.to_owned().into(), value: vec![0; bytes].into(), ..Default::default() };
    member.put(request).await.unwrap().header.unwrap().revision
}

fn revisions(answer: &pb::WatchResponse) -> Vec<i64> {
    answer.events.iter().map(|event| event.kv.as_ref().unwrap().mod_revision).collect()
}

/// Aim: each watch hears of its keys, once and in order, and progress is never told before an event that it covers. Method: writers
/// put keys of which some are written often and most seldom, while the stream asks for progress again and again.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_watch_hears_of_its_own_keys_before_any_progress_beyond_them() {
    const WRITERS: usize = 4;
    const PUTS: usize = 250;
    let folder = tempfile::tempdir().unwrap();
    let member = alone::member(&folder).await;
    let single = (0..20).map(|number| (format!("k/{number}"), String::new()));
    let wide = [("k/1", "k/2"), ("k/15", "k/3"), ("k/", "k0"), ("other", "")].map(|(key, end)| (key.to_owned(), end.to_owned()));
    let wanted: Vec<_> = single.chain(wide).collect();
    let mut stream = Stream::of(&member, wanted.iter().map(|(key, end)| watch(key, end)).collect()).await;
    let last = member.revision() + (WRITERS * PUTS) as i64;
    let writing = futures::future::join_all((0..WRITERS).map(async |writer| {
        let mut written = Vec::new();
        for number in 0..PUTS {
            let key = format!("{}/{}", ["k", "k", "x"][number % 3], (number * number + writer) % 23);
            written.push((put(&member, &key, 1).await, key));
        }
        written
    }));
    let listening = async {
        let (mut heard, mut progress) = (vec![Vec::new(); wanted.len()], 0);
        stream.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
        while progress < last {
            let answer = stream.next().await;
            if let Ok(id) = usize::try_from(answer.watch_id) {
                assert!(revisions(&answer)[0] > progress, "{answer:?} after progress {progress}");
                heard[id].extend(revisions(&answer));
            } else {
                progress = answer.header.unwrap().revision;
                stream.ask(RequestUnion::ProgressRequest(pb::WatchProgressRequest {}));
            }
        }
        heard
    };
    let (written, heard) = tokio::join!(writing, listening);
    let written: BTreeMap<i64, String> = written.into_iter().flatten().collect();
    for ((start, end), heard) in wanted.iter().zip(heard) {
        let own = written.iter().filter(|(_, key)| *key == start || (start..end).contains(key));
        assert_eq!(heard, own.map(|(revision, _)| *revision).collect::<Vec<_>>(), "{start} to {end}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_watch_outlives_the_history_that_had_nothing_for_it() {
    let folder = tempfile::tempdir().unwrap();
    let member = alone::member(&folder).await;
    let notified = pb::WatchCreateRequest { progress_notify: true, ..watch("quiet", "") };
    let mut stream = Stream::of(&member, vec![notified]).await;
    // More than is kept in memory.
    for number in 0..8 {
        put(&member, &format!("loud/{number}"), 1 << 20).await;
    }
    let revision = member.revision();
    member.compact(pb::CompactionRequest { revision, physical: true }).await.unwrap();
    within(async { while stream.next().await.header.unwrap().revision < revision {} }).await;
    let written = put(&member, "quiet", 1).await;
    loop {
        let answer = stream.next().await;
        if !answer.events.is_empty() {
            return assert_eq!(revisions(&answer), [written]);
        }
        assert!(!answer.canceled && answer.header.as_ref().unwrap().revision < written, "{answer:?}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_quiet_watch_keeps_its_name_and_its_beginning_until_it_is_canceled() {
    let folder = tempfile::tempdir().unwrap();
    let member = alone::member(&folder).await;
    let later = pb::WatchCreateRequest { start_revision: member.revision() + 3, ..watch("a", "") };
    let mut stream = Stream::of(&member, vec![later, watch("b", "")]).await;
    stream.ask(RequestUnion::CreateRequest(pb::WatchCreateRequest { watch_id: 1, ..watch("c", "") }));
    assert_eq!(stream.next().await.cancel_reason, "mvcc: duplicate watch ID provided on the WatchStream");
    stream.ask(RequestUnion::CancelRequest(pb::WatchCancelRequest { watch_id: 1 }));
    assert!(stream.next().await.canceled);
    let written = [put(&member, "a", 1).await, put(&member, "b", 1).await, put(&member, "a", 1).await];
    let answer = stream.next().await;
    assert_eq!((answer.watch_id, revisions(&answer)), (0, vec![written[2]]));
}
