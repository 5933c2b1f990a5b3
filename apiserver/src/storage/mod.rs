//! The storage layer shared by REST and gRPC: consistent reads from the cache, and writes as optimistic store transactions.
//!
//! In: a resource, a name, and a change as a function of the current object. Out: the object's bytes with its new
//! resourceVersion, or a Status. If the object changed after the change was computed, the change is recomputed from a fresh
//! read, transparently to the caller.

pub mod continue_token;
mod create;
mod event_leases;
mod guard;
pub mod keys;
pub mod leader_loss;
mod read;
pub mod root;
mod write;

use std::sync::Arc;

use bytes::Bytes;
use kontiki_api::{registry::Resource, status::Status};
use kontiki_store::{error::Error as StoreError, kv::Kv};
use tokio::sync::watch;

use crate::{
    cache::Caches,
    encryption::{Encryption, Opened},
    outbound::{Connections, loopback::Loopback},
};

pub use create::taken;
pub use event_leases::EventLeases;
pub use guard::{Claim, Guard, Seen};
pub use read::{ListOptions, Page, VersionMatch};
pub use write::{Condition, Outcome, Transaction, Written};

/// Objects in the store and in the cache beside it. Cheap to clone.
#[derive(Clone)]
pub struct Storage {
    /// The store.
    pub kv: Arc<dyn Kv>,
    /// The caches that it feeds.
    pub caches: Arc<Caches>,
    /// How values lie in the store.
    pub encryption: Encryption,
    /// How long Events lie there.
    pub event_leases: Arc<EventLeases>,
    /// Whether this member has been without a leader for too long: what it has may be old, and it may not say so.
    pub cut_off: watch::Receiver<bool>,
    /// The ways to the webhooks that convert objects and admit them.
    pub connections: Arc<Connections>,
    /// The way to those of them that are behind this server itself.
    pub loopback: Loopback,
}

impl Storage {
    /// A value as it is put under a key.
    fn seal(&self, resource: &Resource, key: &str, value: Bytes) -> Result<Bytes, Status> {
        self.encryption.seal(resource, key, value).map_err(Status::internal_error)
    }

    /// A value that was found under a key.
    fn open(&self, resource: &Resource, key: &str, stored: &Bytes) -> Result<Opened, Status> {
        self.encryption.open(resource, key, stored).map_err(Status::internal_error)
    }
}

/// What the API says of a write when nobody knows whether it was done, in Kubernetes' words. It names no time after which to ask
/// again: clients would send the write a second time by themselves.
#[must_use]
pub fn unknown_outcome(error: &StoreError) -> Status {
    Status::failure(500, "", error.to_string())
}

/// Whether the store has refused an object for its size. It is kept without the owners of its fields then, if that is enough.
#[must_use]
pub fn is_too_large(status: &Status) -> bool {
    status.code == 500 && status.message == StoreError::RequestTooLarge.to_string()
}

/// What the API says when the store cannot do something.
#[must_use]
pub fn store_failure(error: &StoreError) -> Status {
    let message = error.to_string();
    if message.contains("required revision has been compacted") {
        return Status::expired("The resourceVersion for the provided list is too old.");
    }
    // The request was not: the store takes less than that.
    if matches!(error, StoreError::RequestTooLarge) {
        return Status::failure(500, "", message);
    }
    if message.contains("no leader") || message.contains("unavailable") || message.contains("shut") {
        return Status::service_unavailable(message);
    }
    if message.contains("timed out") || message.contains("timeout") {
        return Status::timeout(message, 1);
    }
    Status::internal_error(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_too_large_for_the_store_is_told_in_its_words() {
        let status = store_failure(&StoreError::RequestTooLarge);
        assert_eq!((status.code, status.reason.as_str()), (500, ""));
        assert_eq!(status.message, "etcdserver: request is too large");
        assert!(is_too_large(&status));
    }
}
