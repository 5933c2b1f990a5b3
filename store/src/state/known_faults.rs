//! Regression tests for bugs that other stores have had; `docs/known-raft-faults.md` lists them.
#![allow(clippy::unwrap_used)]

use futures::FutureExt;
use kontiki_proto::etcdserverpb as pb;
use kontiki_proto::kontiki::store::v1 as wire_pb;
use kontiki_proto::mvccpb::event::EventType;
use pb::request_op::Request;
use prost::Message;
use wire_pb::proposal::Operation;

use super::compact::Throttle;
use super::tests::TestState;
use crate::error::Error;
use crate::raft::types::{Batch, Entry, LeaderId, LogId, Payload};
use crate::watch::Watch;

fn put(key: &'static str) -> Operation {
    Operation::Put(pb::PutRequest { key: key.into(), ..Default::default() })
}

fn compact(revision: i64) -> Operation {
    Operation::Compact(pb::CompactionRequest { revision, physical: false })
}

/// A state whose last revision, 4, removed the key `a` and is compacted.
fn compacted_at_a_removal() -> TestState {
    let mut store = TestState::new();
    let remove =
        Operation::DeleteRange(pb::DeleteRangeRequest { key: "a".into(), ..Default::default() });
    for operation in [put("a"), put("a"), remove, compact(4)] {
        store.apply(&[operation]);
    }
    store
}

fn restart(store: &mut TestState) {
    store.state.as_ref().unwrap().flush().unwrap();
    store.open();
}

fn send_snapshot(sender: &TestState, receiver: &TestState) {
    let state = receiver.state.as_ref().unwrap();
    let checkpoint = state.outgoing_directory();
    sender.state.as_ref().unwrap().database().checkpoint(checkpoint.path()).unwrap();
    state.install(checkpoint.path()).unwrap();
}

#[test]
fn revision_survives_restart_during_compaction_of_last_tombstone() {
    let mut store = compacted_at_a_removal();
    let one_step = Throttle { step: 1, ..Throttle::default() };
    one_step.stop.cancel();
    for (throttle, is_clean) in [(one_step, false), (Throttle::default(), true)] {
        store.state.as_ref().unwrap().compact_physically(&throttle);
        restart(&mut store);
        let state = store.state.as_ref().unwrap();
        assert_eq!(
            (state.current_revision(), state.compacted(), state.is_compaction_finished()),
            (4, 4, is_clean)
        );
    }
}

#[tokio::test]
async fn watch_from_compacted_revision_receives_its_delete_event() {
    let mut store = compacted_at_a_removal();
    store.state.as_ref().unwrap().compact_physically(&Throttle::default());
    for source in ["memory", "disk"] {
        let request =
            pb::WatchCreateRequest { key: "a".into(), start_revision: 4, ..Default::default() };
        let batch = Watch::new(store.state.clone().unwrap(), &request).read().await.unwrap();
        let events: Vec<_> = batch
            .events
            .iter()
            .map(|event| (event.r#type, event.kv.as_ref().unwrap().mod_revision))
            .collect();
        assert_eq!(events, [(EventType::Delete as i32, 4)], "from {source}");
        restart(&mut store);
    }
}

#[test]
fn txn_reading_compacted_revision_writes_nothing_for_any_proposer() {
    let store = compacted_at_a_removal();
    let state = store.state.as_ref().unwrap();
    let requests = [
        Request::RequestPut(pb::PutRequest { key: "b".into(), ..Default::default() }),
        Request::RequestRange(pb::RangeRequest {
            key: "a".into(),
            revision: 2,
            ..Default::default()
        }),
    ];
    let success =
        requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    let transaction = Operation::Txn(pb::TxnRequest { success, ..Default::default() });
    // This member is proposer 1; no local caller waits for proposer 2's result.
    for (proposer, index) in [(1, 5), (2, 6)] {
        let proposal = wire_pb::Proposal {
            proposer,
            number: 1,
            operation: Some(transaction.clone()),
            ..Default::default()
        };
        let batch = wire_pb::Batch { proposals: vec![proposal] }.encode_to_vec();
        let log_id = LogId { leader_id: LeaderId { term: 1, node_id: 1 }, index };
        let (results, _) = state
            .apply(vec![Entry { log_id, payload: Payload::Normal(Batch(batch.into())) }])
            .unwrap();
        state.notify_subscribers();
        assert!(
            results.iter().all(|results| matches!(results.result, Err(Error::Compacted))),
            "{results:?}"
        );
        assert_eq!((state.applied().0, state.current_revision()), (Some(log_id), 4));
    }
}

#[test]
fn entries_up_to_the_index_of_a_snapshot_are_not_applied_again() {
    let mut sender = TestState::new();
    let mut receiver = TestState::new();
    for key in ["a", "b", "c"] {
        sender.apply(&[put(key)]);
    }
    receiver.apply(&[put("a")]);
    let state = receiver.state.clone().unwrap();
    send_snapshot(&sender, &receiver);
    let revisions = ["b", "c", "d"].map(|key| {
        receiver.apply(&[put(key)]);
        state.current_revision()
    });
    assert_eq!(revisions, [4, 4, 5]);
}

#[tokio::test]
async fn snapshot_does_not_rewind_watch_on_future_revision() {
    let mut sender = TestState::new();
    let mut receiver = TestState::new();
    sender.apply(&[put("a"), put("a"), put("a"), put("a")]);
    receiver.apply(&[put("a")]);
    let request =
        pb::WatchCreateRequest { key: "a".into(), start_revision: 5, ..Default::default() };
    let mut watch = Watch::new(receiver.state.clone().unwrap(), &request);
    assert_eq!(watch.ready().now_or_never(), None);
    send_snapshot(&sender, &receiver);
    assert_eq!(watch.ready().now_or_never(), Some(true));
    let batch = watch.read().await.unwrap();
    assert_eq!(
        batch
            .events
            .iter()
            .map(|event| event.kv.as_ref().unwrap().mod_revision)
            .collect::<Vec<_>>(),
        [5]
    );
}
