//! Tests of the events that a watch receives from the on-disk state, and of the writes that wake
//! it.

use futures::FutureExt;
use kontiki_proto::mvccpb::Event;

use super::*;
use crate::watch::Watch;

#[test]
fn live_watch_loses_no_events_to_compaction() {
    let mut store = TestState::new();
    let state = store.state.clone().unwrap();
    let watch = |start_revision| {
        let request = pb::WatchCreateRequest {
            key: "a".into(),
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        Watch::new(state.clone(), &request)
    };
    let mut live_watch = watch(0);
    let put = || Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() });
    let newest = 4;
    let compact = Operation::Compact(pb::CompactionRequest { revision: newest, physical: false });
    for operation in [put(), put(), put(), compact] {
        store.apply(&[operation]);
    }
    assert_eq!((state.current_revision(), state.compacted()), (newest, newest));
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let batch = runtime.block_on(live_watch.read()).unwrap();
    assert!(!batch.canceled, "{}", batch.cancel_reason);
    assert_eq!(
        batch
            .events
            .iter()
            .map(|event| event.kv.as_ref().unwrap().mod_revision)
            .collect::<Vec<_>>(),
        [2, 3, newest]
    );
    let late = runtime.block_on(watch(2).read()).unwrap();
    assert_eq!(
        (late.canceled, late.compact_revision),
        (true, newest),
        "a new watch from a compacted revision is cancelled"
    );
    let oldest = runtime.block_on(watch(newest).read()).unwrap();
    let previous =
        |events: &[Event]| events.last().unwrap().prev_kv.as_ref().map(|kv| kv.mod_revision);
    assert_eq!(
        (previous(&batch.events), previous(&oldest.events)),
        (Some(newest - 1), None),
        "only the live watch receives the compacted previous value"
    );
}

#[test]
fn standalone_watch_is_woken_only_by_its_own_keys() {
    let mut store = TestState::new();
    let state = store.state.clone().unwrap();
    let mut watch = Watch::new(
        state.clone(),
        &pb::WatchCreateRequest { key: "own".into(), ..Default::default() },
    );
    let mut is_ready_after = |key: &'static str| {
        store.apply(&[Operation::Put(pb::PutRequest { key: key.into(), ..Default::default() })]);
        state.notify_subscribers();
        watch.ready().now_or_never().is_some()
    };
    assert_eq!(["other", "other", "own"].map(&mut is_ready_after), [false, false, true]);
    let batch = watch.read().now_or_never().flatten().unwrap();
    assert_eq!(
        batch
            .events
            .iter()
            .map(|event| event.kv.as_ref().unwrap().mod_revision)
            .collect::<Vec<_>>(),
        [4]
    );
}
