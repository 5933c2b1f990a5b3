//! Tests that requests over many keys match the model, and read and retain no more than they need.
#![allow(clippy::unwrap_used)]

use std::ops::Range;

use futures::executor::block_on;
use kontiki_proto::kontiki::store::v1::LeaseRevoke;
use kontiki_proto::kontiki::store::v1::proposal::Operation;
use pb::compare::{CompareResult, TargetUnion};
use pb::request_op::Request;

use super::*;
use crate::limits::WATCH_BATCH_EVENTS_MAX;
use crate::memory::model::Model;
use crate::state::database::{KEYS, REVISIONS};
use crate::state::tests::TestState;
use crate::state::{history, keys};
use crate::watch::History;

fn key(number: usize) -> Bytes {
    format!("key/{number:03}").into()
}

fn put(number: usize, value: impl Into<Bytes>, lease: i64) -> Request {
    Request::RequestPut(pb::PutRequest {
        key: key(number),
        value: value.into(),
        lease,
        ..Default::default()
    })
}

fn remove(numbers: Range<usize>) -> Request {
    Request::RequestDeleteRange(pb::DeleteRangeRequest {
        key: key(numbers.start),
        range_end: key(numbers.end),
        prev_kv: false,
    })
}

fn transaction(requests: impl IntoIterator<Item = Request>) -> pb::TxnRequest {
    let success =
        requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
    pb::TxnRequest { success, ..Default::default() }
}

fn first(limit: i64) -> pb::RangeRequest {
    pb::RangeRequest { key: key(0), range_end: key(999), limit, ..Default::default() }
}

fn everything() -> KeyRange {
    KeyRange::new(&key(0), &key(999))
}

/// Applies transactions as one entry and compares the responses with the model's responses.
fn apply_to_both(
    store: &mut TestState,
    model: &mut Model,
    transactions: impl IntoIterator<Item = pb::TxnRequest>,
) {
    let transactions: Vec<_> = transactions.into_iter().collect();
    let responses =
        store.apply(&transactions.iter().cloned().map(Operation::Txn).collect::<Vec<_>>());
    for (request, answer) in transactions.iter().zip(responses) {
        assert_eq!(answer.unwrap(), format!("{:?}", model.txn(request).unwrap()), "{request:?}");
    }
}

/// Returns a state and a model with the even keys below 100, with many ties on the sort targets.
fn filled() -> (TestState, Model) {
    let mut store = TestState::new();
    let mut model = Model::new();
    let puts =
        |step: usize| (0..70).map(move |number| number * 37 % 50 * 2).skip(step * 10).take(10);
    let writes = (0..7)
        .map(|step| transaction(puts(step).map(|number| put(number, (number % 7).to_string(), 0))));
    apply_to_both(&mut store, &mut model, writes);
    (store, model)
}

/// Deletes, updates and adds keys near the start of the range, far into it and past the last key.
fn changes() -> pb::TxnRequest {
    transaction([
        remove(0..5),
        put(6, "9", 0),
        put(7, "", 0),
        remove(60..63),
        put(80, "", 0),
        put(81, "9", 0),
        put(200, "3", 0),
    ])
}

#[test]
fn all_range_variants_see_pending_writes() {
    let (mut store, mut model) = filled();
    let mut reads = vec![changes()];
    for (sort_order, sort_target) in
        (0..3).flat_map(|order| (0..5).map(move |target| (order, target)))
    {
        for (limit, max_create_revision) in
            [(0, 0), (0, 4), (1, 0), (1, 4), (3, 0), (47, 0), (48, 0), (i64::MAX, 0)]
        {
            let request =
                pb::RangeRequest { sort_order, sort_target, max_create_revision, ..first(limit) };
            let variants = [
                pb::RangeRequest { keys_only: true, ..request.clone() },
                pb::RangeRequest { count_only: true, ..request.clone() },
                pb::RangeRequest { revision: 5, ..request.clone() },
                request,
            ];
            reads.push(transaction(variants.map(Request::RequestRange)));
        }
    }
    apply_to_both(&mut store, &mut model, reads);
}

#[test]
fn range_comparison_must_hold_for_every_key() {
    let (mut store, mut model) = filled();
    let below_nine = |(from, to)| {
        let result = CompareResult::Less as i32;
        let target = CompareTarget::Value as i32;
        let target_union = Some(TargetUnion::Value("9".into()));
        let compare =
            vec![pb::Compare { result, target, key: key(from), target_union, range_end: key(to) }];
        pb::TxnRequest { compare, ..Default::default() }
    };
    let conditions = [(0, 5), (0, 20), (7, 81), (7, 82), (82, 999)].map(below_nine);
    apply_to_both(&mut store, &mut model, [changes()].into_iter().chain(conditions.clone()));
    let holds = conditions
        .map(|request| store.state.as_ref().unwrap().read_only_txn(&request).unwrap().succeeded);
    assert_eq!(holds, [false, false, true, false, true]);
}

#[test]
fn page_after_pending_write_reads_no_values_beyond_its_limit() {
    let (mut store, mut model) = filled();
    let database = store.state.as_ref().unwrap().database();
    let mut batch = rocksdb::WriteBatch::default();
    // A truncated record, which fails any attempt to decode it.
    batch.put_cf(&database.family(KEYS).unwrap(), keys::version(&key(90), model.revision()), [1]);
    database.write(batch).unwrap();
    apply_to_both(
        &mut store,
        &mut model,
        [changes(), transaction([Request::RequestRange(first(3))])],
    );
}

#[test]
fn sorted_range_with_limit_keeps_few_keys_in_memory() {
    let (store, model) = filled();
    let request = pb::RangeRequest { sort_target: SortTarget::Create as i32, ..first(1) };
    let found = collect(
        &store.state.as_ref().unwrap().database(),
        &Overlay::new(),
        &request,
        model.revision(),
    )
    .unwrap();
    assert!(found.count == 50 && found.kvs.len() < 4, "{} of {}", found.kvs.len(), found.count);
}

#[test]
fn watch_receives_all_previous_values_of_oversized_deletion() {
    const BYTES: usize = RECENT_EVENTS_BYTES_MAX / 4;
    for removal in [
        Operation::Txn(transaction([remove(0..999)])),
        Operation::LeaseRevoke(LeaseRevoke { id: 1, granted: 0 }),
    ] {
        let mut store = TestState::new();
        let state = store.state.clone().unwrap();
        store.apply(&[Operation::LeaseGrant(pb::LeaseGrantRequest { id: 1, ttl: 10 })]);
        // Write one at a time, so that the last values are in recent history, where they are
        // counted only once.
        for number in (0..8).rev() {
            store.apply(&[Operation::Txn(transaction([put(number, vec![7; BYTES], 1)]))]);
        }
        let taken =
            collect_for_delete(&state.database(), &Overlay::new(), &everything(), 9).unwrap().kvs;
        assert_eq!(
            taken.iter().map(|kv| kv.value.len() / BYTES).collect::<Vec<_>>(),
            [1, 1, 1, 1, 1, 0, 0, 0]
        );
        store.apply(&[removal]);
        let runtime = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let events = runtime.block_on(state.events(&everything(), 10, 10, true)).unwrap().events;
        assert_eq!(
            events
                .iter()
                .map(|event| event.prev_kv.as_ref().unwrap().value.len())
                .collect::<Vec<_>>(),
            [BYTES; 8]
        );
        store.apply(&[Operation::Txn(transaction([put(0, "", 0)]))]);
        // Outside a Tokio runtime, this only succeeds if it is served from memory.
        assert_eq!(block_on(state.events(&everything(), 11, 11, true)).unwrap().events.len(), 1);
    }
}

#[test]
fn single_key_history_does_not_use_revision_index() {
    let (mut store, mut model) = filled();
    let again = (0..=WATCH_BATCH_EVENTS_MAX).map(|_| transaction([put(2, "", 0)]));
    apply_to_both(&mut store, &mut model, [changes()].into_iter().chain(again).chain([changes()]));
    let database = store.state.as_ref().unwrap().database();
    let last = model.revision();
    let mut batch = rocksdb::WriteBatch::default();
    batch.delete_range_cf(
        &database.family(REVISIONS).unwrap(),
        keys::revision(0, 0),
        keys::revision(i64::MAX, 0),
    );
    database.write(batch).unwrap();
    for number in [0, 1, 2, 6, 200] {
        let one = KeyRange::new(&key(number), &Bytes::new());
        for (from, to) in [(1, last), (2, 8), (9, 9), (last - 1, last)] {
            let mut events = vec![];
            let mut next = from;
            while next <= to {
                let batch = history::read(&database, &one, next, to).unwrap();
                assert!(batch.events.len() <= WATCH_BATCH_EVENTS_MAX && batch.next <= to + 1);
                events.extend(batch.events);
                next = batch.next;
            }
            assert_eq!(events, model.events(&one, from, to), "{number} from {from} to {to}");
        }
    }
}
