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

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{SharedResponse as Shared, SharedResponses as Answers};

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
pub struct SharedResponse {
    body: OnceLock<Result<Body, Error>>,
}

impl SharedResponse {
    /// Returns the body. The first caller runs `read`; the others block until it finishes.
    pub fn read(&self, read: impl FnOnce() -> Result<Body, Error>) -> Result<&Body, Error> {
        self.body.get_or_init(read).as_ref().map_err(Clone::clone)
    }

    /// The body's chunks; empty until the read has succeeded.
    #[must_use]
    pub fn chunks(&self) -> &[Bytes] {
        self.body.get().and_then(|body| body.as_ref().ok()).map_or(&[], |body| &body.pieces)
    }
}

/// Registry of in-flight shared responses.
#[derive(Debug, Default)]
pub struct SharedResponses {
    in_flight: Mutex<HashMap<RequestKey, Weak<SharedResponse>>>,
}

impl SharedResponses {
    /// Returns the in-flight response to an identical request, or registers a new one.
    pub fn join(&self, request: &pb::RangeRequest) -> Arc<SharedResponse> {
        let key = RequestKey::from(request);
        let mut in_flight = self.in_flight.lock();
        if let Some(shared) = in_flight.get(&key).and_then(Weak::upgrade) {
            return shared;
        }
        in_flight.retain(|_, shared| shared.strong_count() > 0);
        let shared = Arc::default();
        in_flight.insert(key, Arc::downgrade(&shared));
        shared
    }

    /// Unregisters `old`, so that later requests cannot join it.
    pub fn leave(&self, request: &pb::RangeRequest, old: &Arc<SharedResponse>) {
        let key = RequestKey::from(request);
        let mut in_flight = self.in_flight.lock();
        if in_flight.get(&key).is_some_and(|shared| std::ptr::eq(shared.as_ptr(), Arc::as_ptr(old)))
        {
            in_flight.remove(&key);
        }
    }
}

/// A protobuf-encoded range response.
#[derive(Debug, Default)]
pub struct Encoded {
    /// Leading chunks that belong to this response only.
    pub own: Vec<Vec<u8>>,
    /// The remaining chunks, shared with other responses.
    pub shared: Option<Arc<SharedResponse>>,
}

impl From<Vec<Vec<u8>>> for Encoded {
    fn from(chunks: Vec<Vec<u8>>) -> Self {
        Self { own: chunks, shared: None }
    }
}

impl Encoded {
    /// Joins a header and a shared body. A short body is copied, so that the response is sent as
    /// one chunk.
    #[must_use]
    pub fn joined(mut first: Vec<u8>, shared: Arc<SharedResponse>) -> Self {
        if let [chunk] = shared.chunks()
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
            self.shared.as_ref().map_or(0, |shared| shared.chunks().iter().map(Bytes::len).sum());
        self.own.iter().map(Vec::len).sum::<usize>() + shared
    }

    /// Concatenates all chunks.
    #[cfg(test)]
    pub fn concat(&self) -> Vec<u8> {
        let shared = self.shared.iter().flat_map(|shared| shared.chunks()).map(AsRef::as_ref);
        self.own.iter().map(Vec::as_slice).chain(shared).collect::<Vec<_>>().concat()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::super::tests::TestState;
    use super::*;
    use kontiki_proto::kontiki::store::v1::proposal::Operation;
    use prost::Message;

    fn put(store: &mut TestState, key: &str, bytes: usize) {
        store.apply(&[Operation::Put(pb::PutRequest {
            key: key.to_owned().into(),
            value: vec![b'v'; bytes].into(),
            ..Default::default()
        })]);
    }

    #[test]
    fn shared_response_includes_all_earlier_writes() {
        let mut store = TestState::new();
        for key in ["b", "c", "d"] {
            put(&mut store, key, 1000);
        }
        let all = pb::RangeRequest { key: "b".into(), range_end: "e".into(), ..Default::default() };
        let old = pb::RangeRequest { revision: 3, ..all.clone() };
        let read = |store: &TestState, request: &pb::RangeRequest| {
            let state = store.state.as_ref().unwrap();
            let encoded = state.range_encoded(request, 0).unwrap();
            let response = pb::RangeResponse::decode(encoded.concat().as_slice()).unwrap();
            assert_eq!(response, state.range(request).unwrap());
            encoded.shared.unwrap()
        };
        let first = read(&store, &all);
        let then = read(&store, &old);
        assert!(Arc::ptr_eq(&first, &read(&store, &all)), "nothing was written");
        put(&mut store, "a", 1);
        assert!(Arc::ptr_eq(&first, &read(&store, &all)), "no key in the range was written");
        put(&mut store, "c", 1);
        let second = read(&store, &all);
        assert!(!Arc::ptr_eq(&first, &second));
        assert!(Arc::ptr_eq(&second, &read(&store, &all)));
        assert!(
            Arc::ptr_eq(&then, &read(&store, &old)),
            "a response at a past revision stays shareable"
        );
        drop((first, second));
        let reread = read(&store, &all);
        drop(reread);
        assert_eq!(
            store
                .state
                .as_ref()
                .unwrap()
                .shared_responses
                .in_flight
                .lock()
                .values()
                .filter_map(Weak::upgrade)
                .count(),
            1
        );
    }
}
