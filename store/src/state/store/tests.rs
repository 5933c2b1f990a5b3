//! Tests that a slow apply blocks no other task, because consensus may run on a single thread.
#![allow(clippy::unwrap_used)]

use std::sync::mpsc;

use kontiki_proto::kontiki::store::v1::LeaseRevoke;
use kontiki_proto::kontiki::store::v1::proposal::Operation;

use super::*;
use crate::limits::IN_PLACE_KEYS_MAX;
use crate::state::tests::TestState;

/// Timeout after which a task is considered blocked.
const NEVER: Duration = Duration::from_secs(120);

/// Whether another task on a single-worker runtime runs while `work` is blocked on the lock guard
/// `held`.
fn lets_others_run<T>(held: T, work: impl FnOnce() + Send + 'static) -> bool {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let (sender, receiver) = mpsc::channel();
    let started = sender.clone();
    let working = runtime.spawn(async move {
        started.send(()).unwrap();
        work();
    });
    receiver.recv().unwrap();
    runtime.spawn(async move { sender.send(()) });
    let has_run = receiver.recv_timeout(NEVER).is_ok();
    drop(held);
    runtime.block_on(working).unwrap();
    has_run
}

#[test]
fn waiting_for_apply_lock_does_not_block_other_tasks() {
    let store = TestState::new();
    let state = store.state.as_ref().unwrap();
    let shared = Arc::clone(state);
    assert!(lets_others_run(state.memory.write(), move || assert_eq!(shared.lease_terms(1), None)));
}

#[test]
fn is_removed_does_not_block_during_apply() {
    let store = TestState::new();
    let state = store.state.as_ref().unwrap();
    let shared = Arc::clone(state);
    let (sender, receiver) = mpsc::channel();
    let applying = state.memory.write();
    let reading = std::thread::spawn(move || sender.send(shared.is_removed(2)));
    assert_eq!(receiver.recv_timeout(NEVER), Ok(false));
    drop(applying);
    reading.join().unwrap().unwrap();
}

#[test]
fn revoking_lease_with_many_keys_does_not_block_other_tasks() {
    let mut store = TestState::new();
    let put = |number: usize| {
        Operation::Put(pb::PutRequest {
            key: number.to_string().into(),
            lease: 1,
            ..Default::default()
        })
    };
    store.apply(&[Operation::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 10 })]);
    store.apply(&(0..=IN_PLACE_KEYS_MAX).map(put).collect::<Vec<_>>());
    let store = Arc::new(Mutex::new(store));
    let database = store.lock().state.as_ref().unwrap().database();
    let ending = store;
    let end = move || {
        drop(ending.lock().apply(&[Operation::LeaseRevoke(LeaseRevoke { id: 1, granted: 0 })]));
    };
    assert!(lets_others_run(database.counts.lock(), end));
    assert_eq!(database.keys(), 0);
}
