//! Additional keys that a write claims or releases in the same transaction, such as the IP
//! addresses and ports of a Service.
//!
//! The store allows 128 operations per transaction branch, counting the operations of enclosing
//! transactions (etcd's `--max-txn-ops`). A Service may have thousands of ports, so port keys are
//! written in nested transactions and checked with a single range comparison.

use bytes::Bytes;
use kontiki_api::status::Status;
use kontiki_proto::etcdserverpb as pb;

use super::{
    Storage, keys,
    write::{compare, delete, get, is_absent, pair, put},
};
use crate::addresses::AllocationError;

/// Maximum number of guard writes in one operation list of a transaction.
const WRITES_AT_ONCE: usize = 64;

/// The keys that one write claims and releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Guard {
    /// Keys to claim. They must not exist yet.
    pub take: Vec<Claim>,
    /// Keys to delete.
    pub release: Vec<String>,
    /// The range read that showed the keys in `take` to be unallocated. Required for more than
    /// [`Guard::UNSEEN_MAX`] keys.
    pub seen: Option<Seen>,
}

/// A key to claim and the value to store under it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    pub key: String,
    pub value: Bytes,
    /// The error to report if the key is taken; `None` if another key can be allocated instead.
    pub refusal: Option<AllocationError>,
}

/// A prior read of all keys under a prefix. The write fails if a key was created under the prefix
/// after the read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Seen {
    pub prefix: &'static str,
    /// The store revision of the read.
    pub revision: i64,
}

impl Seen {
    fn no_new_keys(self) -> pb::Compare {
        let next = pb::compare::TargetUnion::CreateRevision(self.revision + 1);
        let of_one = compare(self.prefix, pb::compare::CompareTarget::Create, next);
        pb::Compare {
            result: pb::compare::CompareResult::Less as i32,
            range_end: keys::range_end(self.prefix),
            ..of_one
        }
    }

    fn read_new_key(self) -> pb::RequestOp {
        let range = pb::RangeRequest {
            key: Bytes::from_static(self.prefix.as_bytes()),
            range_end: keys::range_end(self.prefix),
            min_create_revision: self.revision + 1,
            limit: 1,
            ..pb::RangeRequest::default()
        };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestRange(range)) }
    }
}

impl Guard {
    /// Maximum number of keys that a write can claim without a prior range read.
    pub const UNSEEN_MAX: usize = 32;

    /// The claims that `seen` does not cover. Each needs its own comparison.
    fn unseen(&self) -> impl Iterator<Item = &Claim> {
        self.take
            .iter()
            .filter(|claim| !self.seen.is_some_and(|seen| claim.key.starts_with(seen.prefix)))
    }
}

impl Storage {
    /// Adds the guard's comparisons and writes to a transaction. If a claim's value is an API
    /// object, it is encrypted as configured for its resource.
    pub(super) fn add_guard(
        &self,
        request: &mut pb::TxnRequest,
        guard: &Guard,
    ) -> Result<(), Status> {
        request.compare.extend(
            guard
                .unseen()
                .map(|claim| is_absent(&claim.key))
                .chain(guard.seen.map(Seen::no_new_keys)),
        );
        let mut writes = Vec::with_capacity(guard.take.len() + guard.release.len());
        for claim in &guard.take {
            let value = match self.caches.resource_of(&claim.key) {
                Some(resource) => self.seal(resource, &claim.key, claim.value.clone())?,
                None => claim.value.clone(),
            };
            writes.push(put(&claim.key, value, 0));
        }
        writes.extend(guard.release.iter().map(|key| delete(key)));
        request.success.extend(bundled(writes));
        Ok(())
    }
}

/// Splits writes into nested transactions if there are too many for one list.
fn bundled(writes: Vec<pb::RequestOp>) -> Vec<pb::RequestOp> {
    if writes.len() <= WRITES_AT_ONCE {
        return writes;
    }
    let within = |some: &[pb::RequestOp]| {
        let inner = pb::TxnRequest { success: some.to_vec(), ..pb::TxnRequest::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(inner)) }
    };
    writes.chunks(WRITES_AT_ONCE).map(within).collect()
}

/// Makes the transaction's failure branch read the object and any keys that conflict with its
/// claims.
pub(super) fn read_conflicts_on_failure(request: &mut pb::TxnRequest, key: &str, guard: &Guard) {
    request.failure.push(get(key));
    request.failure.extend(
        guard.unseen().map(|claim| get(&claim.key)).chain(guard.seen.map(Seen::read_new_key)),
    );
}

/// Returns the errors for claimed keys that already exist, based on the reads that
/// [`read_conflicts_on_failure`] added.
pub(super) fn refusals(answer: &pb::TxnResponse, guard: &Guard) -> Vec<AllocationError> {
    let answers = answer.responses.iter().skip(1);
    let taken = guard.unseen().zip(answers).filter(|(_, response)| pair(response).is_some());
    taken.filter_map(|(claim, _)| claim.refusal.clone()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_api::{registry, resources::CONFIG_MAPS};
    use serde_json::json;

    use super::*;
    use crate::{storage::Written, testing};

    #[tokio::test]
    async fn claim_fails_if_a_key_was_created_after_the_range_read() {
        let handle = testing::server().await;
        let storage = &handle.server().storage;
        let resource = registry::of(&CONFIG_MAPS).unwrap();
        let create = async |name: &str, revision: i64| {
            let object = json!({
                "kind": "ConfigMap",
                "apiVersion": "v1",
                "metadata": {"namespace": "default", "name": name},
            });
            let claim = |number: usize| Claim {
                key: format!("/registry/seats/{number}"),
                ..Claim::default()
            };
            let seen = Some(Seen { prefix: "/registry/seats/", revision });
            let guard = Guard { take: (0..200).map(claim).collect(), release: Vec::new(), seen };
            storage
                .create(resource, &storage.prepare(resource, object).await.unwrap(), &guard, &[])
                .await
                .unwrap()
        };
        let looked = storage.kv.read_index().await.unwrap();
        assert!(matches!(create("first", looked).await, Some(Written::Stored(_))));
        assert!(matches!(create("second", looked).await, Some(Written::Taken(_))));
    }
}
