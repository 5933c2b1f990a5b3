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
    write::{compare, delete, get, is_absent, put, range_key_value},
};
use crate::addresses::AllocationError;

/// Maximum number of claimed or released keys in one operation list of a transaction.
const WRITES_PER_TXN_MAX: usize = 64;

/// The keys that one write claims and releases.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyClaims {
    /// Keys to claim. They must not exist yet.
    pub acquire: Vec<Claim>,
    /// Keys to delete.
    pub release: Vec<String>,
    /// The range read that showed the keys in `acquire` to be unallocated. Required for more than
    /// [`KeyClaims::UNCHECKED_CLAIMS_MAX`] keys.
    pub range_read: Option<RangeRead>,
}

/// A key to claim and the value to store under it.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Claim {
    pub key: String,
    pub value: Bytes,
    /// The error to report if the key is taken; `None` if another key can be allocated instead.
    pub conflict_error: Option<AllocationError>,
}

/// A prior read of all keys under a prefix. The write fails if a key was created under the prefix
/// after the read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RangeRead {
    pub prefix: &'static str,
    /// The store revision of the read.
    pub revision: i64,
}

impl RangeRead {
    fn no_new_keys(self) -> pb::Compare {
        let next = pb::compare::TargetUnion::CreateRevision(self.revision + 1);
        let single_key = compare(self.prefix, pb::compare::CompareTarget::Create, next);
        pb::Compare {
            result: pb::compare::CompareResult::Less as i32,
            range_end: keys::range_end(self.prefix),
            ..single_key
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

impl KeyClaims {
    /// Maximum number of keys that a write can claim without a prior range read.
    pub const UNCHECKED_CLAIMS_MAX: usize = 32;

    /// The claims that `range_read` does not cover. Each needs its own comparison.
    fn unchecked_claims(&self) -> impl Iterator<Item = &Claim> {
        self.acquire.iter().filter(|claim| {
            !self.range_read.is_some_and(|range_read| claim.key.starts_with(range_read.prefix))
        })
    }
}

impl Storage {
    /// Adds the comparisons and writes of `key_claims` to a transaction. If a claim's value is an
    /// API object, it is encrypted as configured for its resource.
    pub(super) fn add_key_claims(
        &self,
        request: &mut pb::TxnRequest,
        key_claims: &KeyClaims,
    ) -> Result<(), Status> {
        request.compare.extend(
            key_claims
                .unchecked_claims()
                .map(|claim| is_absent(&claim.key))
                .chain(key_claims.range_read.map(RangeRead::no_new_keys)),
        );
        let mut writes = Vec::with_capacity(key_claims.acquire.len() + key_claims.release.len());
        for claim in &key_claims.acquire {
            let value = match self.caches.resource_of(&claim.key) {
                Some(resource) => self.encrypt(resource, &claim.key, claim.value.clone())?,
                None => claim.value.clone(),
            };
            writes.push(put(&claim.key, value, 0));
        }
        writes.extend(key_claims.release.iter().map(|key| delete(key)));
        request.success.extend(nest_writes(writes));
        Ok(())
    }
}

/// Splits writes into nested transactions if there are too many for one list.
fn nest_writes(writes: Vec<pb::RequestOp>) -> Vec<pb::RequestOp> {
    if writes.len() <= WRITES_PER_TXN_MAX {
        return writes;
    }
    let nested = |batch: &[pb::RequestOp]| {
        let inner = pb::TxnRequest { success: batch.to_vec(), ..pb::TxnRequest::default() };
        pb::RequestOp { request: Some(pb::request_op::Request::RequestTxn(inner)) }
    };
    writes.chunks(WRITES_PER_TXN_MAX).map(nested).collect()
}

/// Makes the transaction's failure branch read the object and any keys that conflict with its
/// claims.
pub(super) fn read_conflicts_on_failure(
    request: &mut pb::TxnRequest,
    key: &str,
    key_claims: &KeyClaims,
) {
    request.failure.push(get(key));
    request.failure.extend(
        key_claims
            .unchecked_claims()
            .map(|claim| get(&claim.key))
            .chain(key_claims.range_read.map(RangeRead::read_new_key)),
    );
}

/// Returns the errors for claimed keys that already exist, based on the reads that
/// [`read_conflicts_on_failure`] added.
pub(super) fn conflict_errors(
    txn_response: &pb::TxnResponse,
    key_claims: &KeyClaims,
) -> Vec<AllocationError> {
    let responses = txn_response.responses.iter().skip(1);
    let conflicts = key_claims
        .unchecked_claims()
        .zip(responses)
        .filter(|(_, response)| range_key_value(response).is_some());
    conflicts.filter_map(|(claim, _)| claim.conflict_error.clone()).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_api::{registry, resources::CONFIG_MAPS};
    use serde_json::json;

    use super::*;
    use crate::{storage::WriteResult, testing};

    #[tokio::test]
    async fn claim_fails_if_a_key_was_created_after_the_range_read() {
        let handle = testing::server().await;
        let storage = &handle.server().storage;
        let resource = registry::find_by_key(&CONFIG_MAPS).unwrap();
        let create = async |name: &str, revision: i64| {
            let object = json!({
                "kind": "ConfigMap",
                "apiVersion": "v1",
                "metadata": {"namespace": "default", "name": name},
            });
            let claim = |index: usize| Claim {
                key: format!("/registry/seats/{index}"),
                ..Claim::default()
            };
            let range_read = Some(RangeRead { prefix: "/registry/seats/", revision });
            let key_claims = KeyClaims {
                acquire: (0..200).map(claim).collect(),
                release: Vec::new(),
                range_read,
            };
            storage
                .create(
                    resource,
                    &storage.prepare(resource, object).await.unwrap(),
                    &key_claims,
                    &[],
                )
                .await
                .unwrap()
        };
        let read_revision = storage.kv.read_index().await.unwrap();
        assert!(matches!(create("first", read_revision).await, Some(WriteResult::Stored(_))));
        assert!(matches!(
            create("second", read_revision).await,
            Some(WriteResult::AllocationConflict(_))
        ));
    }
}
