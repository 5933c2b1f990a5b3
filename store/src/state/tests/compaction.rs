//! Tests that compacted or replaced data is deleted from the disk.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::*;

#[test]
fn physical_compaction_resumes_after_interruption() {
    let mut store = TestState::new();
    for key in ["a", "b", "c"].repeat(3) {
        store.apply(&[Operation::Put(pb::PutRequest {
            key: key.into(),
            value: "value".into(),
            ..Default::default()
        })]);
    }
    store.apply(&[Operation::Compact(pb::CompactionRequest { revision: 10, physical: false })]);
    let state = store.state.clone().unwrap();
    let bytes = || state.database().bytes();
    let all = bytes();
    let stopped = Throttle { step: 1, ..Throttle::default() };
    stopped.stop.cancel();
    state.compact_physically(&stopped);
    let some = bytes();
    assert!(some < all && some > all / 3, "{some} of {all} bytes remain after the first batch");
    state.compact_physically(&Throttle::default());
    assert_eq!(bytes(), all / 3, "one of each key's three versions remains");
}

#[tokio::test]
async fn compaction_during_running_cleanup_is_also_cleaned_up() {
    let mut store = TestState::new();
    for _ in 0..300 {
        store.apply(&[Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() })]);
    }
    let state = store.state.clone().unwrap();
    let all = state.database().bytes();
    let compact =
        |revision| Operation::Compact(pb::CompactionRequest { revision, physical: false });
    store.apply(&[compact(150)]);
    let first = state.clone();
    let throttle = Throttle { step: 1, pause: Duration::from_millis(1), ..Throttle::default() };
    let cleaning = tokio::task::spawn_blocking(move || first.compact_physically(&throttle));
    while !state.database().torn.load(Ordering::Relaxed) && !cleaning.is_finished() {
        tokio::task::yield_now().await;
    }
    store.apply(&[compact(301)]);
    state.compact_physically(&Throttle::default());
    cleaning.await.unwrap();
    assert!(state.database().bytes() < all / 100, "one version is left");
}

#[test]
fn replaced_state_is_deleted_after_its_last_reader() {
    let mut store = TestState::new();
    let mut sender = TestState::new();
    let put = [Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() })];
    store.apply(&put);
    let state = store.state.clone().unwrap();
    let reader = state.database();
    sender.apply(&put);
    sender.apply(&put);
    let received = state.outgoing_directory();
    sender.state.as_ref().unwrap().database().checkpoint(received.path()).unwrap();
    state.install(received.path()).unwrap();
    assert_eq!(store.state_directories().len(), 2);
    assert!(
        crate::state::view::digest(&reader, 2).is_ok(),
        "a reader of the old state keeps working"
    );
    drop(reader);
    assert_eq!(store.state_directories().len(), 1);
    drop(state);
    assert_eq!(store.open().current_revision(), 3, "the installed state survives a restart");
}
