//! Reads from the state machine at any revision that is not compacted. A read never waits for an
//! entry that is being applied.

use bytes::BufMut;
use kontiki_proto::etcdserverpb as pb;
use prost::Message;

use super::encoded::{self, Answer};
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
const READS_MAX: u32 = 10;

impl State {
    /// Reads the current state, retrying if a concurrent compaction or snapshot installation may
    /// have removed data that the read needed. `read` returns the oldest revision that it accessed,
    /// and its result.
    fn read_consistent<T>(
        &self,
        mut read: impl FnMut(&ReadView) -> Result<(i64, T), Error>,
    ) -> Result<T, Error> {
        for _ in 0..READS_MAX {
            let (oldest, found) = read(&self.present())?;
            if oldest >= self.compacted() {
                return Ok(found);
            }
        }
        Err(Error::Compacted)
    }

    /// Serves a range request from local state.
    pub fn range(&self, request: &pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.read_consistent(|present| {
            let revision =
                operations::readable(request.revision, present.revision, present.compacted)?;
            let found = range_scan::found(&present.database, &Overlay::new(), request, revision)
                .map_err(|error| self.unreadable(&error))?;
            let count = i64::try_from(found.count).unwrap_or(i64::MAX);
            let mut response = select::finish(request, found.kvs, count);
            response.header = Some(self.header(present.revision));
            Ok((revision, response))
        })
    }

    /// Like [`Self::range`], but returns the encoded response after `room` reserved bytes. Blocks
    /// while an identical read is in progress.
    pub fn range_encoded(&self, request: &pb::RangeRequest, room: usize) -> Result<Encoded, Error> {
        let Some(limit) = select::plain_limit(request) else {
            let answer = self.range(request)?;
            let mut bytes = Vec::with_capacity(room + answer.encoded_len());
            bytes.put_bytes(0, room);
            answer.encode_raw(&mut bytes);
            return Ok(vec![bytes].into());
        };
        let range = KeyRange::new(&request.key, &request.range_end);
        if range.end != RangeEnd::Single {
            return self.range_shared(request, &range, limit, room);
        }
        self.read_consistent(|present| {
            let revision =
                operations::readable(request.revision, present.revision, present.compacted)?;
            let mut answer = Answer::new(encoded::head(room, &self.header(present.revision)));
            let count = match self.recent_version(&range.start, revision) {
                Some(found) => {
                    found.iter().take(limit).for_each(|kv| add(request, &mut answer, &kv.into()));
                    usize::from(found.is_some())
                }
                None => self.visit(present, &range, revision, limit, |found| {
                    add(request, &mut answer, found)
                })?,
            };
            Ok((revision, finish(request, answer, limit, count).into()))
        })
    }

    /// Reads a multi-key range, sharing the response with identical concurrent requests.
    fn range_shared(
        &self,
        request: &pb::RangeRequest,
        range: &KeyRange,
        limit: usize,
        room: usize,
    ) -> Result<Encoded, Error> {
        // The response must include all writes up to this point.
        let now = self.present();
        operations::readable(request.revision, now.revision, now.compacted)?;
        loop {
            let shared = self.answers.join(request);
            let body = shared
                .read(|| self.body(request, range, limit))
                .inspect_err(|_| self.answers.leave(request, &shared))?;
            if request.revision > 0 || self.is_unchanged(range, body.revision, now.revision) {
                let header = self.header(body.revision.max(now.revision));
                return Ok(Encoded::joined(encoded::head(room, &header), shared));
            }
            // The shared response is stale, so unregister it. The next read starts after `now`, so
            // one retry is enough.
            self.answers.leave(request, &shared);
        }
    }

    /// Reads and encodes a response without its header.
    fn body(
        &self,
        request: &pb::RangeRequest,
        range: &KeyRange,
        limit: usize,
    ) -> Result<Body, Error> {
        self.read_consistent(|present| {
            let revision =
                operations::readable(request.revision, present.revision, present.compacted)?;
            let mut answer = Answer::new(Vec::with_capacity(encoded::FIRST_BYTES));
            let count = self
                .visit(present, range, revision, limit, |found| add(request, &mut answer, found))?;
            let chunks = finish(request, answer, limit, count)
                .into_iter()
                .map(buffer_pool::written)
                .collect();
            Ok((revision, Body { revision: present.revision, pieces: chunks }))
        })
    }

    fn visit(
        &self,
        present: &ReadView,
        range: &KeyRange,
        revision: i64,
        limit: usize,
        call: impl FnMut(&Version<'_>),
    ) -> Result<usize, Error> {
        view::visit(&present.database, range, revision, limit, call)
            .map_err(|error| self.unreadable(&error))
    }

    /// Whether a read is cheap enough to run on the calling thread.
    #[must_use]
    pub fn is_small(request: &pb::RangeRequest) -> bool {
        KeyRange::new(&request.key, &request.range_end).end == RangeEnd::Single
    }

    /// Serves a read-only transaction.
    pub fn read_only_txn(&self, request: &pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.read_consistent(|present| {
            let ReadView { database, revision, compacted } = present;
            let answer = operations::read_only(database, request, *revision, *compacted);
            let mut response = answer.map_err(|error| self.unreadable(&error))??;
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
        self.read_consistent(|present| {
            let at = operations::readable(revision, present.revision, present.compacted)?;
            let hash =
                view::digest(&present.database, at).map_err(|error| self.unreadable(&error))?;
            let compact_revision = present.compacted;
            let last_revision = present.revision;
            Ok((
                at,
                kontiki_proto::kontiki::store::v1::HashResponse {
                    hash,
                    compact_revision,
                    revision: at,
                    last_revision,
                },
            ))
        })
    }
}

/// Appends a key to the response, without its value if `keys_only` is set.
fn add(request: &pb::RangeRequest, answer: &mut Answer, found: &Version<'_>) {
    answer.add(&Version { value: if request.keys_only { &[] } else { found.value }, ..*found });
}

/// Completes the response for a range of `count` keys, of which at most `limit` are returned.
fn finish(request: &pb::RangeRequest, answer: Answer, limit: usize, count: usize) -> Vec<Vec<u8>> {
    answer.finish(!request.count_only && count > limit, i64::try_from(count).unwrap_or(i64::MAX))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicBool, Ordering};

    use kontiki_proto::kontiki::store::v1::proposal::Operation;

    use super::super::compact::Pace;
    use super::super::tests::Real;
    use super::*;

    /// Returns the header revision and the key's `mod_revision` from each read path. Every revision
    /// modifies that key.
    fn read_all_ways(state: &State) -> Vec<(i64, Option<i64>)> {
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
        let answers = [
            state.range(&one).unwrap(),
            state.range(&all).unwrap(),
            encoded(&one),
            encoded(&all),
            within,
        ];
        answers
            .iter()
            .map(|found| {
                (found.header.unwrap().revision, found.kvs.first().map(|kv| kv.mod_revision))
            })
            .collect()
    }

    /// Reads concurrently with `work` and asserts that every response is consistent.
    fn reading_meanwhile(state: &State, work: impl FnOnce()) {
        let done = AtomicBool::new(false);
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !done.load(Ordering::Relaxed) {
                    for (revision, found) in read_all_ways(state) {
                        assert_eq!(found, Some(revision));
                    }
                }
            });
            work();
            done.store(true, Ordering::Relaxed);
        });
    }

    /// Updates the key and compacts all its earlier versions.
    fn replace(real: &mut Real) {
        real.apply(&[Operation::Put(pb::PutRequest { key: "a".into(), ..Default::default() })]);
        let revision = real.state.as_ref().unwrap().current_revision();
        real.apply(&[Operation::Compact(pb::CompactionRequest { revision, physical: false })]);
        real.state.as_ref().unwrap().clean_all(&Pace::default());
    }

    #[test]
    fn read_concurrent_with_compaction_is_consistent() {
        let mut real = Real::new();
        replace(&mut real);
        let state = real.state.clone().unwrap();
        reading_meanwhile(&state, || (0..1000).for_each(|_| replace(&mut real)));
    }

    #[test]
    fn read_concurrent_with_snapshot_install_is_consistent() {
        let mut sender = Real::new();
        let mut receiver = Real::new();
        replace(&mut receiver);
        let state = receiver.state.clone().unwrap();
        reading_meanwhile(&state, || {
            for _ in 0..20 {
                replace(&mut sender);
                replace(&mut sender);
                let checkpoint = state.outgoing();
                sender.state.as_ref().unwrap().database().checkpoint(checkpoint.path()).unwrap();
                state.install(checkpoint.path()).unwrap();
            }
        });
    }
}
