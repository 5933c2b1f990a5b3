//! Reads from the state machine at any revision that is not compacted. A read never waits for an
//! entry that is being applied.

use bytes::BufMut;
use kontiki_proto::etcdserverpb as pb;
use prost::Message;

use super::encoded::{self, ResponseEncoder};
use super::keys::Version;
use super::operations;
use super::range_scan;
use super::shared::{Body, Encoded};
use super::store::{ReadView, State};
use super::view::{self, Overlay};
use crate::buffer_pool;
use crate::error::Error;
use crate::mvcc::range::{KeyRange, RangeEnd};
use crate::mvcc::select;
use crate::watch::History;

/// Maximum attempts of a read that races with compactions.
const READ_ATTEMPTS_MAX: u32 = 10;

impl State {
    /// Reads the current state, retrying if a concurrent compaction or snapshot installation may
    /// have removed data that the read needed. `read` returns the oldest revision that it accessed,
    /// and its result.
    fn read_consistent<T>(
        &self,
        mut read: impl FnMut(&ReadView) -> Result<(i64, T), Error>,
    ) -> Result<T, Error> {
        for _ in 0..READ_ATTEMPTS_MAX {
            let (oldest, found) = read(&self.read_view())?;
            if oldest >= self.compacted() {
                return Ok(found);
            }
        }
        Err(Error::Compacted)
    }

    /// Serves a range request from local state.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.read_consistent(|snapshot| {
            let revision = operations::resolve_revision(
                request.revision,
                snapshot.revision,
                snapshot.compacted,
            )?;
            let found = range_scan::collect(&snapshot.database, &Overlay::new(), request, revision)
                .map_err(|error| self.report_read_error(&error))?;
            let count = i64::try_from(found.count).unwrap_or(i64::MAX);
            let mut response = select::finish(request, found.kvs, count);
            response.header = Some(self.header(snapshot.revision));
            Ok((revision, response))
        })
    }

    /// Like [`Self::range`], but returns the encoded response after `prefix_bytes` reserved bytes.
    /// Blocks while an identical read is in progress.
    pub fn range_encoded(
        &self,
        request: &pb::RangeRequest,
        prefix_bytes: usize,
    ) -> Result<Encoded, Error> {
        let Some(limit) = select::plain_limit(request) else {
            let response = self.range(request)?;
            let mut bytes = Vec::with_capacity(prefix_bytes + response.encoded_len());
            bytes.put_bytes(0, prefix_bytes);
            response.encode_raw(&mut bytes);
            return Ok(vec![bytes].into());
        };
        let range = KeyRange::new(&request.key, &request.range_end);
        if range.end != RangeEnd::Single {
            return self.range_shared(request, &range, limit, prefix_bytes);
        }
        self.read_consistent(|snapshot| {
            let revision = operations::resolve_revision(
                request.revision,
                snapshot.revision,
                snapshot.compacted,
            )?;
            let mut encoder = ResponseEncoder::new(encoded::encode_header(
                prefix_bytes,
                &self.header(snapshot.revision),
            ));
            let count = match self.recent_version(&range.start, revision) {
                Some(found) => {
                    found.iter().take(limit).for_each(|kv| add(request, &mut encoder, &kv.into()));
                    usize::from(found.is_some())
                }
                None => self.visit(snapshot, &range, revision, limit, |found| {
                    add(request, &mut encoder, found);
                })?,
            };
            Ok((revision, finish(request, encoder, limit, count).into()))
        })
    }

    /// Reads a multi-key range, sharing the response with identical concurrent requests.
    fn range_shared(
        &self,
        request: &pb::RangeRequest,
        range: &KeyRange,
        limit: usize,
        prefix_bytes: usize,
    ) -> Result<Encoded, Error> {
        // The response must include all writes up to this point.
        let current = self.read_view();
        operations::resolve_revision(request.revision, current.revision, current.compacted)?;
        loop {
            let shared = self.shared_responses.join(request);
            let body = shared
                .read(|| self.body(request, range, limit))
                .inspect_err(|_| self.shared_responses.leave(request, &shared))?;
            if request.revision > 0 || self.is_unchanged(range, body.revision, current.revision) {
                let header = self.header(body.revision.max(current.revision));
                return Ok(Encoded::joined(encoded::encode_header(prefix_bytes, &header), shared));
            }
            // The shared response is stale, so unregister it. The next read starts after `current`,
            // so one retry is enough.
            self.shared_responses.leave(request, &shared);
        }
    }

    /// Reads and encodes a response without its header.
    fn body(
        &self,
        request: &pb::RangeRequest,
        range: &KeyRange,
        limit: usize,
    ) -> Result<Body, Error> {
        self.read_consistent(|snapshot| {
            let revision = operations::resolve_revision(
                request.revision,
                snapshot.revision,
                snapshot.compacted,
            )?;
            let mut encoder = ResponseEncoder::new(Vec::with_capacity(encoded::FIRST_CHUNK_BYTES));
            let count = self.visit(snapshot, range, revision, limit, |found| {
                add(request, &mut encoder, found);
            })?;
            let chunks = finish(request, encoder, limit, count)
                .into_iter()
                .map(buffer_pool::into_bytes)
                .collect();
            Ok((revision, Body { revision: snapshot.revision, pieces: chunks }))
        })
    }

    fn visit(
        &self,
        snapshot: &ReadView,
        range: &KeyRange,
        revision: i64,
        limit: usize,
        callback: impl FnMut(&Version<'_>),
    ) -> Result<usize, Error> {
        view::visit(&snapshot.database, range, revision, limit, callback)
            .map_err(|error| self.report_read_error(&error))
    }

    /// Whether a read is cheap enough to run on the calling thread.
    #[must_use]
    pub fn is_small(request: &pb::RangeRequest) -> bool {
        KeyRange::new(&request.key, &request.range_end).end == RangeEnd::Single
    }

    /// Serves a read-only transaction.
    pub fn read_only_txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.read_consistent(|snapshot| {
            let ReadView { database, revision, compacted } = snapshot;
            let result = operations::read_only(database, request, *revision, *compacted);
            let mut response = result.map_err(|error| self.report_read_error(&error))??;
            response.header = Some(self.header(*revision));
            // The transaction may have read any revision back to the compacted one.
            Ok((*compacted, response))
        })
    }

    /// Hashes the live keys and values at a revision; zero means the latest.
    pub fn hash(
        &self,
        revision: i64,
    ) -> Result<kontiki_proto::kontiki::store::v1::HashResponse, Error> {
        self.read_consistent(|snapshot| {
            let read_revision =
                operations::resolve_revision(revision, snapshot.revision, snapshot.compacted)?;
            let hash = view::digest(&snapshot.database, read_revision)
                .map_err(|error| self.report_read_error(&error))?;
            let compact_revision = snapshot.compacted;
            let last_revision = snapshot.revision;
            Ok((
                read_revision,
                kontiki_proto::kontiki::store::v1::HashResponse {
                    hash,
                    compact_revision,
                    revision: read_revision,
                    last_revision,
                },
            ))
        })
    }
}

/// Appends a key to the response, without its value if `keys_only` is set.
fn add(request: &pb::RangeRequest, encoder: &mut ResponseEncoder, found: &Version<'_>) {
    encoder.add(&Version { value: if request.keys_only { &[] } else { found.value }, ..*found });
}

/// Completes the response for a range of `count` keys, of which at most `limit` are returned.
fn finish(
    request: &pb::RangeRequest,
    encoder: ResponseEncoder,
    limit: usize,
    count: usize,
) -> Vec<Vec<u8>> {
    encoder.finish(!request.count_only && count > limit, i64::try_from(count).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicBool, Ordering};

    use kontiki_proto::kontiki::store::v1::proposal::Operation;

    use super::super::compact::Throttle;
    use super::super::tests::TestState;
    use super::*;

    /// Returns the header revision and the key's `mod_revision` from each read path. Every revision
    /// modifies that key.
    fn read_by_every_path(state: &State) -> Vec<(i64, Option<i64>)> {
        let one = pb::RangeRequest { key: "a".into(), ..Default::default() };
        let all = pb::RangeRequest { range_end: "b".into(), ..one.clone() };
        let nested =
            pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(all.clone())) };
        let txn = state
            .read_only_txn(&pb::TxnRequest { success: vec![nested], ..Default::default() })
            .unwrap();
        let Some(pb::response_op::Response::ResponseRange(within)) =
            txn.responses[0].response.clone()
        else {
            panic!("{txn:?}")
        };
        let encoded = |request| {
            pb::RangeResponse::decode(state.range_encoded(request, 0).unwrap().concat().as_slice())
                .unwrap()
        };
        let responses = [
            state.range(&one).unwrap(),
            state.range(&all).unwrap(),
            encoded(&one),
            encoded(&all),
            within,
        ];
        responses
            .iter()
            .map(|found| {
                (found.header.unwrap().revision, found.kvs.first().map(|kv| kv.mod_revision))
            })
            .collect()
    }

    /// Reads concurrently with `work` and asserts that every response is consistent.
    fn read_concurrently(state: &State, work: impl FnOnce()) {
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    for (revision, found) in read_by_every_path(state) {
                        assert_eq!(found, Some(revision));
                    }
                }
            });
            work();
            done.store(true, Ordering::Relaxed);
        });
    }

    /// Updates the key and compacts all its earlier versions.
    fn replace(store: &mut TestState) {
        store.apply(&[Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() })]);
        let revision = store.state.as_ref().unwrap().current_revision();
        store.apply(&[Operation::Compact(pb::CompactionRequest { revision, physical: false })]);
        store.state.as_ref().unwrap().finish_compaction(&Throttle::default());
    }

    #[test]
    fn read_concurrent_with_compaction_is_consistent() {
        let mut store = TestState::new();
        replace(&mut store);
        let state = store.state.clone().unwrap();
        read_concurrently(&state, || (0..1000).for_each(|_| replace(&mut store)));
    }

    #[test]
    fn read_concurrent_with_snapshot_install_is_consistent() {
        let mut sender = TestState::new();
        let mut receiver = TestState::new();
        replace(&mut receiver);
        let state = receiver.state.clone().unwrap();
        read_concurrently(&state, || {
            for _ in 0..20 {
                replace(&mut sender);
                replace(&mut sender);
                let checkpoint = state.outgoing_directory();
                sender.state.as_ref().unwrap().database().checkpoint(checkpoint.path()).unwrap();
                state.install(checkpoint.path()).unwrap();
            }
        });
    }
}
