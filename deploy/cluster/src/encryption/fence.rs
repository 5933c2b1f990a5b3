//! A store wrapper for the API server that rejects writes encrypted with a fenced (superseded) key.
//!
//! A Secret may be encrypted before its server switches keys and reach the store only after the
//! re-encryption pass, or a server may start with an outdated `encryption.yaml`. In both cases the
//! Secret would become undecryptable once the old key is removed, so the fence is checked in the
//! write's transaction.

use std::sync::Arc;

use async_trait::async_trait;
use kontiki_proto::etcdserverpb::{self as pb, request_op::Request, response_op::Response};
use kontiki_store::{
    error::Error,
    kv::{Kv, Leadership},
};
use tokio::sync::{mpsc, watch};

use super::{keyring, storage};

/// The store key whose existence fences the encryption key `name`.
pub(super) fn fence_key(name: &str) -> String {
    format!("/kontiki/encryption/fenced/{name}")
}

/// Wraps the store for an API server. Only transactions are checked, because the API server writes
/// all objects in transactions.
pub fn wrap_store(store: impl Kv) -> Arc<dyn Kv> {
    Arc::new(FencedStore(store))
}

struct FencedStore<S>(S);

fn encryption_key(request: &pb::TxnRequest) -> Option<&str> {
    request.success.iter().find_map(|operation| match &operation.request {
        Some(Request::RequestPut(put)) => keyring::key_name(&put.value),
        _ => None,
    })
}

/// Commits `request` with `commit`, unless its encryption key is fenced.
async fn commit_unless_fenced<F>(
    request: pb::TxnRequest,
    commit: impl FnOnce(pb::TxnRequest) -> F,
) -> Result<pb::TxnResponse, Error>
where
    F: Future<Output = Result<pb::TxnResponse, Error>>,
{
    let Some(fence_key) = encryption_key(&request).map(fence_key) else {
        return commit(request).await;
    };
    let outer = commit(storage::transaction(
        vec![storage::mod_revision_equals(fence_key, 0)],
        vec![Request::RequestTxn(request)],
    ))
    .await?;
    match outer.responses.into_iter().next().and_then(|operation| operation.response) {
        Some(Response::ResponseTxn(inner)) => Ok(pb::TxnResponse { header: outer.header, ..inner }),
        // The API server responds with 503 to an error that contains "unavailable".
        _ => Err(Error::Internal(
            "writing Secrets is unavailable until this server loads the new encryption key"
                .to_owned(),
        )),
    }
}

#[async_trait]
impl<S: Kv> Kv for FencedStore<S> {
    async fn txn(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        commit_unless_fenced(request, |request| self.0.txn(request)).await
    }

    async fn txn_over_quota(&self, request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        commit_unless_fenced(request, |request| self.0.txn_over_quota(request)).await
    }

    async fn range(&self, request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.0.range(request).await
    }

    async fn put(&self, request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.0.put(request).await
    }

    async fn delete_range(
        &self,
        request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        self.0.delete_range(request).await
    }

    async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        self.0.compact(request).await
    }

    async fn watch(
        &self,
        request: pb::WatchCreateRequest,
    ) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
        self.0.watch(request).await
    }

    async fn lease_grant(
        &self,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Error> {
        self.0.lease_grant(request).await
    }

    async fn lease_revoke(
        &self,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Error> {
        self.0.lease_revoke(request).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.0.lease_keep_alive(id).await
    }

    async fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        self.0.lease_time_to_live(request).await
    }

    async fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Error> {
        self.0.lease_leases().await
    }

    async fn member_list(&self) -> Result<pb::MemberListResponse, Error> {
        self.0.member_list().await
    }

    async fn status(&self) -> Result<pb::StatusResponse, Error> {
        self.0.status().await
    }

    async fn read_index(&self) -> Result<i64, Error> {
        self.0.read_index().await
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.0.leadership()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_apiserver::storage::store_failure;
    use kontiki_store::memory::MemoryStore;

    use super::*;

    #[tokio::test]
    async fn only_writes_with_a_fenced_key_fail() {
        let store = wrap_store(MemoryStore::new());
        let create = |key: &'static str, value: &'static str| {
            store.txn(storage::transaction(
                vec![storage::mod_revision_equals(key, 0)],
                vec![storage::put(key, value)],
            ))
        };
        let created = create("a", "k8s:enc:aesgcm:v1:old:data").await.unwrap();
        assert!(created.succeeded && created.header.unwrap().revision > 0);
        assert!(!create("a", "k8s:enc:aesgcm:v1:old:data").await.unwrap().succeeded);

        store
            .put(pb::PutRequest { key: fence_key("old").into(), ..Default::default() })
            .await
            .unwrap();
        assert_eq!(
            store_failure(&create("b", "k8s:enc:aesgcm:v1:old:data").await.unwrap_err()).code,
            503
        );
        assert!(create("b", "k8s:enc:aesgcm:v1:older:data").await.unwrap().succeeded);
        assert!(create("c", "{}").await.unwrap().succeeded);
    }
}
