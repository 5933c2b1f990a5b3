//! Counts the keys of large ranges in RocksDB. Scans the subranges that have no cached count in
//! [`Counts`](crate::mvcc::counts::Counts), and caches the results.

use super::apply::Change;
use super::database::{COMPACTED, Database, StateError};
use super::{keys, view};
use crate::limits::SPAN_KEYS;
use crate::mvcc::counts::{Tally, Walk};
use crate::mvcc::range::KeyRange;

/// Counts the live keys of a multi-key range at a revision.
pub fn count(database: &Database, range: &KeyRange, revision: i64) -> Result<usize, StateError> {
    let Tally { known: mut count, unknown } = database.counts.lock().tally(range, revision);
    for part in unknown {
        let mut walk = Walk::new(part.clone(), SPAN_KEYS);
        view::each(database, &part, revision, usize::MAX, |key, _, _| {
            walk.pass(&keys::unescaped(key));
            Ok(())
        })?;
        count += walk.count();
        // Do not cache the result if the revision was compacted during the scan.
        if revision >= database.number(COMPACTED)? {
            database.counts.lock().learn(&walk, revision);
        }
    }
    Ok(count)
}

/// Records key creations and deletions. Must run before their revisions become readable.
pub fn note(database: &Database, changes: &[Change]) {
    let keys = usize::try_from(database.keys()).unwrap_or(0);
    let mut counts = database.counts.lock();
    for Change { revision, events, .. } in changes {
        for (event, kv) in events.iter().filter_map(|event| Some((event, event.kv.as_ref()?))) {
            let growth = isize::from(kv.version > 0) - isize::from(event.prev_kv.is_some());
            if growth != 0 {
                counts.note(*revision, &kv.key, growth);
            }
        }
    }
    counts.bound(keys);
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
    use crate::state::compact::Pace;
    use crate::state::database::KEYS;
    use crate::state::store::State;
    use crate::state::tests::Real;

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
        let (key, range_end) = (key(numbers.start), key(numbers.end));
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
    fn filled() -> Real {
        let mut real = Real::new();
        real.apply(&[transaction((0..MANY).map(put))]);
        real
    }

    fn state(real: &Real) -> &State {
        real.state.as_ref().unwrap()
    }

    /// Returns a page's `count`, checking that the in-process and encoded responses agree.
    fn left(real: &Real, from: usize, revision: i64) -> usize {
        let answer = state(real).range(&page(from, revision)).unwrap();
        let encoded = state(real).range_encoded(&page(from, revision), 0).unwrap().concat();
        assert_eq!(pb::RangeResponse::decode(encoded.as_slice()).unwrap(), answer);
        assert_eq!((answer.kvs.len(), answer.more), (10, true));
        usize::try_from(answer.count).unwrap()
    }

    #[test]
    fn page_count_is_correct_per_revision_without_rescanning() {
        let mut real = filled();
        assert_eq!(left(&real, 0, 0), MANY);
        real.apply(&[
            transaction([remove(1000..1100)]),
            transaction([put(1000), put(2000), put(MANY), remove(1000..1001)]),
        ]);
        // Delete a key directly in RocksDB, so that a rescan would give a different count.
        let database = state(&real).database();
        let mut batch = rocksdb::WriteBatch::default();
        batch.delete_cf(&database.family(KEYS).unwrap(), keys::version(&key(1500), 2));
        database.write(batch).unwrap();
        assert_eq!(
            [2, 3, 4].map(|revision| left(&real, 100, revision)),
            [MANY - 100, MANY - 200, MANY - 199]
        );
    }

    #[test]
    fn keys_deleted_before_restart_are_counted_at_older_revisions() {
        let mut real = filled();
        real.apply(&[transaction([remove(1000..1100)])]);
        state(&real).flush().unwrap();
        real.open();
        assert_eq!(
            [3, 2, 3].map(|revision| left(&real, 0, revision)),
            [MANY - 100, MANY, MANY - 100]
        );
    }

    #[test]
    fn scan_of_compacted_revision_does_not_corrupt_cached_counts() {
        let mut real = filled();
        let compact = Operation::Compact(pb::CompactionRequest { revision: 3, physical: false });
        real.apply(&[transaction((1000..1100).map(put)), compact]);
        state(&real).clean(&Pace::default());
        let all = KeyRange::new(&key(0), &"key0".into());
        assert_eq!(
            count(&state(&real).database(), &all, 2).unwrap(),
            MANY - 100,
            "the compacted versions have been deleted"
        );
        assert_eq!(left(&real, 0, 0), MANY);
    }

    #[test]
    fn txn_counting_before_a_write_does_not_corrupt_cached_counts() {
        let mut real = filled();
        let elsewhere =
            Request::RequestPut(pb::PutRequest { key: "elsewhere".into(), ..Default::default() });
        real.apply(&[transaction([
            elsewhere,
            Request::RequestRange(page(0, 0)),
            remove(1000..1100),
        ])]);
        assert_eq!([3, 2].map(|revision| left(&real, 0, revision)), [MANY - 100, MANY]);
    }
}
