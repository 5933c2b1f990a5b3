//! The writes that may exceed the store's quota, so that access can be withdrawn while the store is
//! full.
//!
//! They are the expulsion of a node, revocation and expulsion records, and a cluster
//! administrator's deletions, which must store a `deletionTimestamp` if the object has a finalizer
//! or a grace period. Other deletions store nothing and need no exemption.

use kontiki_api::{records, revocation, status::Status};
use kontiki_proto::etcdserverpb as pb;
use kontiki_store::error::Error as StoreError;

use super::Storage;

/// The store keys of all records start with this.
const RECORD_KEY_PREFIX: &str = "/registry/secrets/kube-system/";

/// Whether the store's quota applies to a write.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Quota {
    Enforced,
    Exempt,
}

impl Quota {
    /// Exempts revocation and expulsion records. `ClusterRecords` admission reserves their names
    /// for cluster administrators.
    pub(super) fn for_key(key: &str) -> Self {
        let withdraws_access = |name: &str| {
            name.starts_with(revocation::SECRET_PREFIX)
                || name.starts_with(&records::secret_name(records::EXPULSION, ""))
        };
        if key.strip_prefix(RECORD_KEY_PREFIX).is_some_and(withdraws_access) {
            Self::Exempt
        } else {
            Self::Enforced
        }
    }
}

impl Storage {
    pub(super) async fn txn(
        &self,
        request: pb::TxnRequest,
        quota: Quota,
    ) -> Result<pb::TxnResponse, StoreError> {
        match quota {
            Quota::Enforced => self.kv.txn(request).await,
            Quota::Exempt => self.kv.txn_over_quota(request).await,
        }
    }
}

/// Whether a write was rejected because the store is over its quota.
#[must_use]
pub fn is_store_full(status: &Status) -> bool {
    status.code == 500 && status.message.ends_with(&StoreError::NoSpace.to_string())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::{Arc, atomic::Ordering};

    use http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::{
        auth::UserInfo,
        service::Options,
        testing::{self, faulty::FaultyStore},
    };

    const SECRETS: &str = "/api/v1/namespaces/kube-system/secrets";
    const SERVICE_ACCOUNTS_PATH: &str = "/api/v1/namespaces/default/serviceaccounts";

    #[tokio::test]
    async fn full_store_accepts_only_withdrawals_of_access() {
        let store = Arc::new(FaultyStore::default());
        let handle =
            testing::server_with(Options { kv: store.clone(), ..testing::options() }).await;
        let admin = UserInfo::apiserver();
        let carol = UserInfo::authenticated("carol", [""; 0]);
        let plain = |name: &str| json!({ "metadata": { "name": name } });
        let finalized = |name: &str| {
            json!({
                "metadata": { "name": name, "finalizers": ["example.com/hold"] },
            })
        };
        let record = |kind: &str| records::encode(kind, "a", &json!({ "role": "agent" })).unwrap();
        testing::grant_all_resources(&handle, "carol").await;
        for (path, object) in [
            (SECRETS, record(records::NODE)),
            ("/api/v1/nodes", finalized("a")),
            (SERVICE_ACCOUNTS_PATH, plain("plain")),
            (SERVICE_ACCOUNTS_PATH, finalized("held")),
        ] {
            assert_eq!(
                testing::call(&handle, &admin, Method::POST, path, &object).await.0,
                201,
                "{object}"
            );
        }

        store.is_full.store(true, Ordering::Relaxed);
        let held = format!("{SERVICE_ACCOUNTS_PATH}/held");
        let label = json!({ "metadata": { "labels": { "a": "b" } } });
        for (user, method, path, body, expected) in [
            (&admin, Method::POST, SECRETS, record("revocation"), 201),
            (&admin, Method::PATCH, &format!("{SECRETS}/kontiki-revocation-a"), label.clone(), 200),
            (&admin, Method::POST, SECRETS, record("token"), 500),
            (&carol, Method::POST, SECRETS, plain("kontiki-revocation-b"), 403),
            (
                &carol,
                Method::POST,
                "/api/v1/namespaces/default/secrets",
                plain("kontiki-revocation-b"),
                500,
            ),
            (&carol, Method::DELETE, &format!("{SERVICE_ACCOUNTS_PATH}/plain"), Value::Null, 200),
            (&carol, Method::DELETE, &held, Value::Null, 500),
            (&admin, Method::DELETE, &held, Value::Null, 200),
            (&carol, Method::PATCH, &held, label.clone(), 500),
            (&carol, Method::PATCH, &held, json!({ "metadata": { "finalizers": null } }), 200),
            (&carol, Method::DELETE, "/api/v1/nodes/a", Value::Null, 200),
            (&carol, Method::PATCH, "/api/v1/nodes/a", label, 500),
            (
                &admin,
                Method::PATCH,
                &format!("{SECRETS}/kontiki-expulsion-a"),
                finalized("kontiki-expulsion-a"),
                200,
            ),
        ] {
            let (code, response) = testing::call(&handle, user, method.clone(), path, &body).await;
            assert_eq!(code, expected, "{} {method} {path}: {response}", user.name);
        }
    }
}
