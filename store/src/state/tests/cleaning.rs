//! Tests that compacted or replaced data is deleted from the disk.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::*;

#[test]
fn physical_compaction_resumes_after_interruption() {
    let mut real = Real::new();
    for key in ["a", "b", "c"].repeat(3) {
        real.apply(&[Operation::Put(pb::PutRequest {
            key: key.into(),
            value: "value".into(),
            ..Default::default()
        })]);
    }
    real.apply(&[Operation::Compact(pb::CompactionRequest { revision: 10, physical: false })]);
    let state = real.state.clone().unwrap();
    let bytes = || state.database().bytes();
    let all = bytes();
    let stopped = Pace { step: 1, ..Pace::default() };
    stopped.stop.cancel();
    state.clean(&stopped);
    let some = bytes();
    assert!(some < all && some > all / 3, "{some} of {all} bytes remain after the first batch");
    state.clean(&Pace::default());
    assert_eq!(bytes(), all / 3, "one of each key's three versions remains");
}

#[tokio::test]
async fn compaction_during_running_cleanup_is_also_cleaned_up() {
    let mut real = Real::new();
    for _ in 0..300 {
        real.apply(&[Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() })]);
    }
    let state = real.state.clone().unwrap();
    let all = state.database().bytes();
    let compact =
        |revision| Operation::Compact(pb::CompactionRequest { revision, physical: false });
    real.apply(&[compact(150)]);
    let first = state.clone();
    let pace = Pace { step: 1, pause: Duration::from_millis(1), ..Pace::default() };
    let cleaning = tokio::task::spawn_blocking(move || first.clean(&pace));
    while !state.database().torn.load(Ordering::Relaxed) && !cleaning.is_finished() {
        tokio::task::yield_now().await;
    }
    real.apply(&[compact(301)]);
    state.clean(&Pace::default());
    cleaning.await.unwrap();
    assert!(state.database().bytes() < all / 100, "one version is left");
}

#[test]
fn replaced_state_is_deleted_after_its_last_reader() {
    let mut real = Real::new();
    let mut sender = Real::new();
    let put = [Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() })];
    real.apply(&put);
    let state = real.state.clone().unwrap();
    let reader = state.database();
    sender.apply(&put);
    sender.apply(&put);
    let received = state.outgoing();
    sender.state.as_ref().unwrap().database().checkpoint(received.path()).unwrap();
    state.install(received.path()).unwrap();
    assert_eq!(real.folders().len(), 2);
    assert!(
        crate::state::view::digest(&reader, 2).is_ok(),
        "a reader of the old state keeps working"
    );
    drop(reader);
    assert_eq!(real.folders().len(), 1);
    drop(state);
    assert_eq!(real.open().current_revision(), 3, "the installed state survives a restart");
}
