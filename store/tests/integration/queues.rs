//! Tests of locks, elections and watch progress notifications, as clients of a single member see
//! them.

use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::v3electionpb::election_client::ElectionClient;
use kontiki_proto::v3electionpb::{CampaignRequest, LeaderRequest, ProclaimRequest, ResignRequest};
use kontiki_proto::v3lockpb::lock_client::LockClient;
use kontiki_proto::v3lockpb::{LockRequest, UnlockRequest};
use kontiki_store::Handle;
use kontiki_store::kv::Kv;
use pb::watch_client::WatchClient;
use pb::watch_request::RequestUnion;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::Channel;

use crate::common::Running;
use crate::single_member::with_timeout;

/// Starts a member and opens a channel to it.
async fn member(directory: &tempfile::TempDir) -> (Running, Channel) {
    let handle = crate::single_member::member(directory).await;
    let channel = crate::single_member::channel(&handle).await;
    (handle, channel)
}

async fn lease(handle: &Handle) -> i64 {
    handle.lease_grant(pb::LeaseGrantRequest { ttl: 600, id: 0 }).await.unwrap().id
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn released_lock_is_acquired_by_next_waiter() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, channel) = member(&directory).await;
    let first = lease(&handle).await;
    let second = lease(&handle).await;
    let lock = |lease| {
        let mut client = LockClient::new(channel.clone());
        async move { client.lock(LockRequest { name: "jobs".into(), lease }).await }
    };
    let held = with_timeout(lock(first)).await.unwrap().into_inner();
    assert_eq!(held.key, format!("jobs/{first:x}"), "the key layout matches etcd's client library");
    assert_eq!(
        with_timeout(lock(first)).await.unwrap().into_inner().key,
        held.key,
        "the holder can acquire the lock again"
    );
    let next = tokio::spawn(lock(second));
    // Wait until the second client is queued before unlocking.
    let waiting = format!("jobs/{second:x}");
    let request = || pb::RangeRequest { key: waiting.clone().into(), ..Default::default() };
    with_timeout(async {
        while handle.range(request()).await.unwrap().kvs.is_empty() {
            tokio::task::yield_now().await;
        }
    })
    .await;
    assert!(!next.is_finished());
    LockClient::new(channel.clone()).unlock(UnlockRequest { key: held.key }).await.unwrap();
    assert_eq!(with_timeout(next).await.unwrap().unwrap().into_inner().key, waiting);
    // Revoking the holder's lease releases the lock, so a third client acquires it immediately.
    handle.lease_revoke(pb::LeaseRevokeRequest { id: second }).await.unwrap();
    with_timeout(lock(0)).await.unwrap();
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn election_leader_can_proclaim_and_resign() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, channel) = member(&directory).await;
    let mut client = ElectionClient::new(channel.clone());
    let leader_request = || LeaderRequest { name: "chair".into() };
    let no_leader = client.leader(leader_request()).await.unwrap_err();
    assert_eq!((no_leader.code(), no_leader.message()), (Code::Unknown, "election: no leader"));
    let mut observed = client.observe(leader_request()).await.unwrap().into_inner();
    let lease = lease(&handle).await;
    let campaign = CampaignRequest { name: "chair".into(), lease, value: "one".into() };
    let leader = with_timeout(client.campaign(campaign)).await.unwrap().into_inner().leader;
    assert_eq!(with_timeout(observed.message()).await.unwrap().unwrap().kv.unwrap().value, "one");
    client.proclaim(ProclaimRequest { leader: leader.clone(), value: "two".into() }).await.unwrap();
    assert_eq!(with_timeout(observed.message()).await.unwrap().unwrap().kv.unwrap().value, "two");
    assert_eq!(
        client.leader(leader_request()).await.unwrap().into_inner().kv.unwrap().value,
        "two"
    );
    client.resign(ResignRequest { leader: leader.clone() }).await.unwrap();
    let rejected =
        client.proclaim(ProclaimRequest { leader, value: "three".into() }).await.unwrap_err();
    assert_eq!(rejected.message(), "election: not leader");
    let rejected = client.resign(ResignRequest { leader: None }).await.unwrap_err();
    assert_eq!(rejected.message(), "\"leader\" field must be provided");
}

/// Adding a watch from an old revision must not lower the stream's progress revision, because
/// clients apply it to every watch on the stream.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_progress_revision_never_decreases() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, channel) = member(&directory).await;
    let (requests, stream) = mpsc::channel(16);
    let send = |request| {
        let requests = requests.clone();
        async move { requests.send(pb::WatchRequest { request_union: Some(request) }).await.unwrap() }
    };
    let create = |start_revision| {
        let request =
            pb::WatchCreateRequest { key: "k".into(), start_revision, ..Default::default() };
        RequestUnion::CreateRequest(request)
    };
    let progress = || RequestUnion::ProgressRequest(pb::WatchProgressRequest {});
    send(create(1)).await;
    let mut responses =
        WatchClient::new(channel).watch(ReceiverStream::new(stream)).await.unwrap().into_inner();
    let mut last = 0;
    for round in 0..50 {
        let put = pb::PutRequest {
            key: "k".into(),
            value: format!("{round}").into(),
            ..Default::default()
        };
        let written = handle.put(put).await.unwrap().header.unwrap().revision;
        // Replay the whole history alongside watches that are further ahead.
        send(create(1)).await;
        send(progress()).await;
        loop {
            let response = with_timeout(responses.message()).await.unwrap().unwrap();
            let revision = response.header.as_ref().unwrap().revision;
            if response.watch_id == -1 {
                assert!(
                    revision >= last,
                    "progress revision {revision} was reported after revision {last}"
                );
                last = revision;
                break;
            }
            if !response.events.is_empty() {
                // Progress must also cover every event delivered so far; new watches replay older
                // revisions.
                last = last.max(
                    response
                        .events
                        .iter()
                        .map(|event| event.kv.as_ref().unwrap().mod_revision)
                        .max()
                        .unwrap(),
                );
            }
        }
        assert!(last >= written);
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_watch_receives_progress_notifications() {
    let directory = tempfile::tempdir().unwrap();
    let (handle, channel) = member(&directory).await;
    let create =
        pb::WatchCreateRequest { key: "k".into(), progress_notify: true, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests =
        tokio_stream::StreamExt::chain(tokio_stream::once(request), tokio_stream::pending());
    let mut responses = WatchClient::new(channel).watch(requests).await.unwrap().into_inner();
    assert!(with_timeout(responses.message()).await.unwrap().unwrap().created);
    for _ in 0..2 {
        let notification = with_timeout(responses.message()).await.unwrap().unwrap();
        assert!(notification.events.is_empty() && !notification.canceled);
        assert_eq!(notification.header.unwrap().revision, handle.revision());
    }
}
