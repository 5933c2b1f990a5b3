//! Tests of entries whose outcome depends on earlier entries: transactions, alarms and lease
//! expiry.

use super::*;
use crate::raft::types::{Membership, Payload};

#[test]
fn txn_can_combine_delete_all_with_puts() {
    let mut store = TestState::new();
    let put = |key: &'static str| {
        Request::RequestPut(pb::PutRequest { key: key.into(), ..Default::default() })
    };
    let everything = || {
        Request::RequestDeleteRange(pb::DeleteRangeRequest {
            key: "\0".into(),
            range_end: "\0".into(),
            prev_kv: false,
        })
    };
    let transaction = |requests: Vec<Request>| {
        let success =
            requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
        Operation::Txn(pb::TxnRequest { success, ..Default::default() })
    };
    store.apply(&[
        transaction(vec![put("a"), put("b")]),
        transaction(vec![everything(), put("b"), put("c")]),
    ]);
    store.apply(&[transaction(vec![put("d"), everything()])]);
    let state = store.state.clone().unwrap();
    let all = KeyRange::new(&"\0".into(), &"\0".into());
    let events = crate::state::history::read(&state.database(), &all, 3, 4).unwrap().events;
    let received = events
        .iter()
        .map(|event| event.kv.as_ref().unwrap())
        .map(|kv| (kv.mod_revision, &*kv.key, kv.version));
    let expected: [(i64, &[u8], i64); 6] =
        [(3, b"a", 0), (3, b"b", 1), (3, b"c", 1), (4, b"d", 0), (4, b"b", 0), (4, b"c", 0)];
    assert_eq!(received.collect::<Vec<_>>(), expected);
    let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
    let recent = runtime.block_on(state.events(&all, 3, 4, false)).unwrap().events;
    assert_eq!(
        recent.iter().map(|event| &event.kv).collect::<Vec<_>>(),
        events.iter().map(|event| &event.kv).collect::<Vec<_>>()
    );
}

#[test]
fn alarm_of_removed_member_stays_cleared_after_restart() {
    let mut store = TestState::new();
    let membership = |members: &[u64]| {
        let voters = members.iter().copied().collect::<std::collections::BTreeSet<u64>>();
        Payload::Membership(Membership::new_with_defaults(vec![voters], members.iter().copied()))
    };
    let raise = || {
        let action = pb::alarm_request::AlarmAction::Activate as i32;
        let alarm = pb::AlarmType::Corrupt as i32;
        Operation::Alarm(pb::AlarmRequest { action, member_id: 2, alarm })
    };
    store.index += 1;
    store.apply_entry(membership(&[1, 2]));
    store.apply(&[raise()]);
    assert_eq!(store.state.as_ref().unwrap().alarms().len(), 1);
    store.index += 1;
    store.apply_entry(membership(&[1]));
    store.apply(&[raise()]);
    assert!(
        store.state.as_ref().unwrap().alarms().is_empty(),
        "an alarm applied after its member's removal is ignored"
    );
    assert!(
        store.open().alarms().is_empty(),
        "the alarm stays cleared after a restart, as on the other members"
    );
}

#[test]
fn lease_expiry_does_not_revoke_later_lease_with_same_id() {
    let mut store = TestState::new();
    let grant = || Operation::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 10 });
    let end = |granted| Operation::LeaseRevoke(wire_pb::LeaseRevoke { id: 1, granted });
    let granted = |store: &TestState| {
        store.state.as_ref().unwrap().leases().first().map(|((_, granted), ..)| *granted)
    };
    store.apply(&[grant()]);
    let first = granted(&store).unwrap();
    store.apply(&[end(first)]);
    assert_eq!(granted(&store), None);
    store.apply(&[grant()]);
    store.open();
    assert_eq!(
        store.apply(&[end(first)]),
        [Err(Error::LeaseNotFound)],
        "a duplicate expiry of the first grant is rejected"
    );
    let second = granted(&store).unwrap();
    assert_ne!(first, second);
    assert_eq!(
        store.apply(&[end(0)]),
        [Ok("()".to_owned())],
        "a client's revoke matches any grant of the ID"
    );
}
