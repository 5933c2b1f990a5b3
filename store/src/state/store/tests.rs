//! Tests that a slow apply blocks no other task, because consensus may run on a single thread.
#![allow(clippy::unwrap_used)]

use std::sync::mpsc;

use kontiki_proto::kontiki::store::v1::LeaseRevoke;
use kontiki_proto::kontiki::store::v1::proposal::Operation;

use super::*;
use crate::limits::IN_PLACE_KEYS_MAX;
use crate::state::tests::Real;

/// Timeout after which a task is considered blocked.
const NEVER: Duration = Duration::from_secs(120);

/// Whether another task on a single-worker runtime runs while `work` is blocked on the lock guard
/// `held`.
fn lets_others_run<T>(held: T, work: impl FnOnce() + Send + 'static) -> bool {
    let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).build().unwrap();
    let (tell, receiver) = mpsc::channel();
    let begun = tell.clone();
    let working = runtime.spawn(async move {
        begun.send(()).unwrap();
        work();
    });
    receiver.recv().unwrap();
    runtime.spawn(async move { tell.send(()) });
    let has_run = receiver.recv_timeout(NEVER).is_ok();
    drop(held);
    runtime.block_on(working).unwrap();
    has_run
}

#[test]
fn waiting_for_apply_lock_does_not_block_other_tasks() {
    let real = Real::new();
    let state = real.state.as_ref().unwrap();
    let shared = Arc::clone(state);
    assert!(lets_others_run(state.memory.write(), move || assert_eq!(shared.lease_terms(1), None)));
}

#[test]
fn is_removed_does_not_block_during_apply() {
    let real = Real::new();
    let state = real.state.as_ref().unwrap();
    let shared = Arc::clone(state);
    let (tell, receiver) = mpsc::channel();
    let applying = state.memory.write();
    let asking = std::thread::spawn(move || tell.send(shared.is_removed(2)));
    assert_eq!(receiver.recv_timeout(NEVER), Ok(false));
    drop(applying);
    asking.join().unwrap().unwrap();
}

#[test]
fn revoking_lease_with_many_keys_does_not_block_other_tasks() {
    let mut real = Real::new();
    let put = |number: usize| {
        Operation::Put(pb::PutRequest {
            key: number.to_string().into(),
            lease: 1,
            ..Default::default()
        })
    };
    real.apply(&[Operation::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 10 })]);
    real.apply(&(0..=IN_PLACE_KEYS_MAX).map(put).collect::<Vec<_>>());
    let real = Arc::new(Mutex::new(real));
    let database = real.lock().state.as_ref().unwrap().database();
    let ending = real.clone();
    let end = move || {
        drop(ending.lock().apply(&[Operation::LeaseRevoke(LeaseRevoke { id: 1, granted: 0 })]))
    };
    assert!(lets_others_run(database.counts.lock(), end));
    assert_eq!(database.keys(), 0);
}
