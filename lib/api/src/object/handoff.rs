//! Passes the watch cache's objects to a client in the server's process without encoding them.

use std::{
    collections::VecDeque,
    sync::{Arc, Mutex, PoisonError},
};

use super::Encoded;

/// An object of the watch cache.
pub struct SharedObject {
    pub namespace: String,
    pub name: String,
    pub encoded: Encoded,
}

/// An extension of a list or watch request, which network transports ignore. The server may push
/// objects here instead of writing them into the response: a list then has no items, and a watch
/// event has [`Self::PLACEHOLDER`] as its object. The page size, or the response's backpressure,
/// bounds the queue.
#[derive(Clone, Default)]
pub struct Handoff(Arc<Mutex<VecDeque<SharedObject>>>);

impl Handoff {
    pub const PLACEHOLDER: &[u8] = b"null";

    pub fn push(&self, namespace: &str, name: &str, encoded: &Encoded) {
        let object = SharedObject {
            namespace: namespace.to_owned(),
            name: name.to_owned(),
            encoded: encoded.clone(),
        };
        self.0.lock().unwrap_or_else(PoisonError::into_inner).push_back(object);
    }

    /// Takes the oldest object.
    pub fn pop(&self) -> Option<SharedObject> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).pop_front()
    }
}
