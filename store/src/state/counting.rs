//! Counts the keys of large ranges in RocksDB. Scans the subranges that have no cached count in
//! [`Counts`](crate::mvcc::counts::Counts), and caches the results.

use super::apply::Change;
use super::database::{COMPACTED, Database, StateError};
use super::{keys, view};
use crate::limits::SPAN_KEYS;
use crate::mvcc::counts::{CachedCount, CountingScan};
use crate::mvcc::range::KeyRange;

/// Counts the live keys of a multi-key range at a revision.
pub fn count(database: &Database, range: &KeyRange, revision: i64) -> Result<usize, StateError> {
    let CachedCount { known: mut count, unknown } = database.counts.lock().lookup(range, revision);
    for subrange in unknown {
        let mut scan = CountingScan::new(subrange.clone(), SPAN_KEYS);
        view::for_each_record(database, &subrange, revision, usize::MAX, |key, _, _| {
            scan.add_key(&keys::unescaped(key));
            Ok(())
        })?;
        count += scan.count();
        // Do not cache the result if the revision was compacted during the scan.
        if revision >= database.read_i64(COMPACTED)? {
            database.counts.lock().record_scan(&scan, revision);
        }
    }
    Ok(count)
}

/// Records key creations and deletions. Must run before their revisions become readable.
pub fn record_changes(database: &Database, changes: &[Change]) {
    let keys = usize::try_from(database.keys()).unwrap_or(0);
    let mut counts = database.counts.lock();
    for Change { revision, events, .. } in changes {
        for (event, kv) in events.iter().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            let delta = isize::from(kv.version > 0) - isize::from(event.prev_kv.is_some());
            if delta != 0 {
                counts.record_delta(*revision, &kv.key, delta);
            }
        }
    }
    counts.reset_if_oversized(keys);
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::ops::Range;

    use bytes::Bytes;
    use kontiki_proto::etcdserverpb::{self as pb, request_op::Request};
    use kontiki_proto::kontiki::store::v1::proposal::Operation;
    use prost::Message;

    use super::*;
    use crate::state::compact::Throttle;
    use crate::state::database::KEYS;
    use crate::state::store::State;
    use crate::state::tests::TestState;

    const MANY: usize = 5 * SPAN_KEYS;

    fn key(number: usize) -> Bytes {
        format!("key/{number:05}").into()
    }

    fn transaction(requests: impl IntoIterator<Item = Request>) -> Operation {
        let success =
            requests.into_iter().map(|request| pb::RequestOp { request: Some(request) }).collect();
        Operation::Txn(pb::TxnRequest { success, ..Default::default() })
    }

    fn put(number: usize) -> Request {
        Request::RequestPut(pb::PutRequest { key: key(number), ..Default::default() })
    }

    fn remove(numbers: Range<usize>) -> Request {
        let range_end = key(numbers.end);
        let key = key(numbers.start);
        Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: false })
    }

    fn page(from: usize, revision: i64) -> pb::RangeRequest {
        pb::RangeRequest {
            key: key(from),
            range_end: "key0".into(),
            limit: 10,
            revision,
            ..Default::default()
        }
    }

    /// Returns a state with `MANY` keys at revision 2.
    fn filled() -> TestState {
        let mut store = TestState::new();
        store.apply(&[transaction((0..MANY).map(put))]);
        store
    }

    fn state(store: &TestState) -> &State {
        store.state.as_ref().unwrap()
    }

    /// Returns a page's `count`, checking that the in-process and encoded responses agree.
    fn remaining(store: &TestState, from: usize, revision: i64) -> usize {
        let response = state(store).range(&page(from, revision)).unwrap();
        let encoded = state(store).range_encoded(&page(from, revision), 0).unwrap().concat();
        assert_eq!(pb::RangeResponse::decode(encoded.as_slice()).unwrap(), response);
        assert_eq!((response.kvs.len(), response.more), (10, true));
        usize::try_from(response.count).unwrap()
    }

    #[test]
    fn page_count_is_correct_per_revision_without_rescanning() {
        let mut store = filled();
        assert_eq!(remaining(&store, 0, 0), MANY);
        store.apply(&[
            transaction([remove(1000..1100)]),
            transaction([put(1000), put(2000), put(MANY), remove(1000..1001)]),
        ]);
        // Delete a key directly in RocksDB, so that a rescan would give a different count.
        let database = state(&store).database();
        let mut batch = rocksdb::WriteBatch::default();
        batch.delete_cf(&database.family(KEYS).unwrap(), keys::version(&key(1500), 2));
        database.write(batch).unwrap();
        assert_eq!(
            [2, 3, 4].map(|revision| remaining(&store, 100, revision)),
            [MANY - 100, MANY - 200, MANY - 199]
        );
    }

    #[test]
    fn keys_deleted_before_restart_are_counted_at_older_revisions() {
        let mut store = filled();
        store.apply(&[transaction([remove(1000..1100)])]);
        state(&store).flush().unwrap();
        store.open();
        assert_eq!(
            [3, 2, 3].map(|revision| remaining(&store, 0, revision)),
            [MANY - 100, MANY, MANY - 100]
        );
    }

    #[test]
    fn scan_of_compacted_revision_does_not_corrupt_cached_counts() {
        let mut store = filled();
        let compact = Operation::Compact(pb::CompactionRequest { revision: 3, physical: false });
        store.apply(&[transaction((1000..1100).map(put)), compact]);
        state(&store).compact_physically(&Throttle::default());
        let all = KeyRange::new(&key(0), &"key0".into());
        assert_eq!(
            count(&state(&store).database(), &all, 2).unwrap(),
            MANY - 100,
            "the compacted versions have been deleted"
        );
        assert_eq!(remaining(&store, 0, 0), MANY);
    }

    #[test]
    fn txn_counting_before_a_write_does_not_corrupt_cached_counts() {
        let mut store = filled();
        let elsewhere =
            Request::RequestPut(pb::PutRequest { key: "elsewhere".into(), ..Default::default() });
        store.apply(&[transaction([
            elsewhere,
            Request::RequestRange(page(0, 0)),
            remove(1000..1100),
        ])]);
        assert_eq!([3, 2].map(|revision| remaining(&store, 0, revision)), [MANY - 100, MANY]);
    }
}
