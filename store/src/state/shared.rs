//! Shares a large response between clients: it is read and encoded once, and reused while it is
//! still being sent to any of them.
//!
//! After a restart of the API servers, or of a controller with many instances, many clients request
//! the same large lists at once. Nothing is cached for later: a response is freed once it has been
//! sent to its last client. Invariant: a client that joins a shared response gets what its own read
//! would have returned.

use std::collections::HashMap;
use std::sync::{Arc, OnceLock, Weak};

use bytes::Bytes;
use kontiki_proto::etcdserverpb as pb;
use parking_lot::Mutex;

use crate::error::Error;

/// Deduplication key: the request fields that determine the response for a given state.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct RequestKey {
    key: Bytes,
    range_end: Bytes,
    revision: i64,
    limit: i64,
    keys_only: bool,
    count_only: bool,
}

impl From<&pb::RangeRequest> for RequestKey {
    fn from(request: &pb::RangeRequest) -> Self {
        let pb::RangeRequest { key, range_end, revision, limit, keys_only, count_only, .. } =
            request;
        // Copy the keys: they are slices of the connection's read buffer and would pin it.
        Self {
            key: Bytes::copy_from_slice(key),
            range_end: Bytes::copy_from_slice(range_end),
            revision: *revision,
            limit: *limit,
            keys_only: *keys_only,
            count_only: *count_only,
        }
    }
}

/// An encoded range response without its header.
#[derive(Debug)]
pub struct Body {
    /// The revision of the state that was read.
    pub revision: i64,
    /// The encoded chunks that follow the header.
    pub pieces: Vec<Bytes>,
}

/// A shared response that is being read or sent.
#[derive(Debug, Default)]
pub struct Shared {
    body: OnceLock<Result<Body, Error>>,
}

impl Shared {
    /// Returns the body. The first caller runs `read`; the others block until it finishes.
    pub fn read(&self, read: impl FnOnce() -> Result<Body, Error>) -> Result<&Body, Error> {
        self.body.get_or_init(read).as_ref().map_err(Clone::clone)
    }

    /// The body's chunks; empty until the read has succeeded.
    #[must_use]
    pub fn pieces(&self) -> &[Bytes] {
        self.body.get().and_then(|body| body.as_ref().ok()).map_or(&[], |body| &body.pieces)
    }
}

/// Registry of in-flight shared responses.
#[derive(Debug, Default)]
pub struct Answers {
    under_way: Mutex<HashMap<RequestKey, Weak<Shared>>>,
}

impl Answers {
    /// Returns the in-flight response to an identical request, or registers a new one.
    pub fn join(&self, request: &pb::RangeRequest) -> Arc<Shared> {
        let key = RequestKey::from(request);
        let mut under_way = self.under_way.lock();
        if let Some(shared) = under_way.get(&key).and_then(Weak::upgrade) {
            return shared;
        }
        under_way.retain(|_, shared| shared.strong_count() > 0);
        let shared = Arc::default();
        under_way.insert(key, Arc::downgrade(&shared));
        shared
    }

    /// Unregisters `old`, so that later requests cannot join it.
    pub fn leave(&self, request: &pb::RangeRequest, old: &Arc<Shared>) {
        let key = RequestKey::from(request);
        let mut under_way = self.under_way.lock();
        if under_way.get(&key).is_some_and(|shared| std::ptr::eq(shared.as_ptr(), Arc::as_ptr(old)))
        {
            under_way.remove(&key);
        }
    }
}

/// A protobuf-encoded range response.
#[derive(Debug, Default)]
pub struct Encoded {
    /// Leading chunks that belong to this response only.
    pub own: Vec<Vec<u8>>,
    /// The remaining chunks, shared with other responses.
    pub shared: Option<Arc<Shared>>,
}

impl From<Vec<Vec<u8>>> for Encoded {
    fn from(own: Vec<Vec<u8>>) -> Self {
        Self { own, shared: None }
    }
}

impl Encoded {
    /// Joins a header and a shared body. A short body is copied, so that the response is sent as
    /// one chunk.
    #[must_use]
    pub fn joined(mut first: Vec<u8>, shared: Arc<Shared>) -> Self {
        if let [chunk] = shared.pieces()
            && chunk.len() <= first.capacity() - first.len()
        {
            first.extend_from_slice(chunk);
            return vec![first].into();
        }
        Self { own: vec![first], shared: Some(shared) }
    }

    /// Total length, including the reserved prefix.
    #[must_use]
    pub fn bytes(&self) -> usize {
        let shared =
            self.shared.as_ref().map_or(0, |shared| shared.pieces().iter().map(Bytes::len).sum());
        self.own.iter().map(Vec::len).sum::<usize>() + shared
    }

    /// Concatenates all chunks.
    #[cfg(test)]
    pub fn concat(&self) -> Vec<u8> {
        let shared = self.shared.iter().flat_map(|shared| shared.pieces()).map(AsRef::as_ref);
        self.own.iter().map(Vec::as_slice).chain(shared).collect::<Vec<_>>().concat()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::tests::Real;
    use super::*;
    use kontiki_proto::kontiki::store::v1::proposal::Operation;
    use prost::Message;

    fn put(real: &mut Real, key: &str, bytes: usize) {
        real.apply(&[Operation::Put(pb::PutRequest {
            key: key.to_owned().into(),
            value: vec![b'v'; bytes].into(),
            ..Default::default()
        })]);
    }

    #[test]
    fn shared_response_includes_all_earlier_writes() {
        let mut real = Real::new();
        for key in ["b", "c", "d"] {
            put(&mut real, key, 1000);
        }
        let all = pb::RangeRequest { key: "b".into(), range_end: "e".into(), ..Default::default() };
        let old = pb::RangeRequest { revision: 3, ..all.clone() };
        let read = |real: &Real, request: &pb::RangeRequest| {
            let state = real.state.as_ref().unwrap();
            let encoded = state.range_encoded(request, 0).unwrap();
            let answer = pb::RangeResponse::decode(encoded.concat().as_slice()).unwrap();
            assert_eq!(answer, state.range(request).unwrap());
            encoded.shared.unwrap()
        };
        let first = read(&real, &all);
        let then = read(&real, &old);
        assert!(Arc::ptr_eq(&first, &read(&real, &all)), "nothing was written");
        put(&mut real, "a", 1);
        assert!(Arc::ptr_eq(&first, &read(&real, &all)), "no key in the range was written");
        put(&mut real, "c", 1);
        let second = read(&real, &all);
        assert!(!Arc::ptr_eq(&first, &second));
        assert!(Arc::ptr_eq(&second, &read(&real, &all)));
        assert!(
            Arc::ptr_eq(&then, &read(&real, &old)),
            "a response at a past revision stays shareable"
        );
        drop((first, second));
        let reread = read(&real, &all);
        drop(reread);
        assert_eq!(
            real.state
                .as_ref()
                .unwrap()
                .answers
                .under_way
                .lock()
                .values()
                .filter_map(Weak::upgrade)
                .count(),
            1
        );
    }
}
