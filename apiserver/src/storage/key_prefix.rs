//! Support for `--etcd-prefix`: key prefixes other than `/registry`, which let several clusters
//! share one store.
//!
//! The rest of the server always uses `/registry` keys. This module rewrites them to the configured
//! prefix in requests, and back in responses. Invariant: data under another prefix is never
//! visible, although writes to it still advance the revision.

use std::{borrow::Cow, sync::Arc};

use async_trait::async_trait;
use bytes::Bytes;
use kontiki_proto::{
    etcdserverpb::{self as pb, request_op::Request, response_op::Response},
    mvccpb::KeyValue,
};
use kontiki_store::{
    error::Error,
    kv::{Kv, Leadership},
};
use tokio::sync::{mpsc, watch};

/// The default prefix, which the rest of this server always uses.
const DEFAULT_PREFIX: &str = "/registry";

/// The key prefix in the store, with a leading slash and no trailing slash.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct KeyPrefix(Arc<str>);

impl Default for KeyPrefix {
    fn default() -> Self {
        Self(DEFAULT_PREFIX.into())
    }
}

impl KeyPrefix {
    /// Normalizes `prefix` as kube-apiserver does: leading and trailing slashes are ignored.
    #[must_use]
    pub fn new(prefix: &str) -> Self {
        Self(
            prefix
                .split('/')
                .filter(|segment| !segment.is_empty())
                .flat_map(|segment| ["/", segment])
                .collect::<String>()
                .into(),
        )
    }

    /// Wraps `store` so that this prefix appears as `/registry`.
    #[must_use]
    pub fn wrap(&self, store: Arc<dyn Kv>) -> Arc<dyn Kv> {
        if *self.0 == *DEFAULT_PREFIX {
            store
        } else {
            Arc::new(PrefixedKv { prefix: self.clone(), store })
        }
    }

    /// Returns the actual store key, which encryption uses as authenticated data.
    pub(crate) fn store_key<'a>(&self, key: &'a str) -> Cow<'a, str> {
        key.strip_prefix(DEFAULT_PREFIX).map_or(key.into(), |rest| [&self.0, rest].concat().into())
    }

    /// Translates request keys to store keys. The compaction key has no prefix and is shared by all
    /// clusters.
    fn to_store_keys<const N: usize>(&self, keys: [&mut Bytes; N]) {
        for key in keys {
            if let Some(rest) = key.strip_prefix(DEFAULT_PREFIX.as_bytes()) {
                *key = [self.0.as_bytes(), rest].concat().into();
            }
        }
    }

    /// Translates a store key back to its `/registry` form. A key that belongs to another cluster
    /// is cleared.
    fn restore_key(&self, key: &mut Bytes) {
        match key.strip_prefix(self.0.as_bytes()).filter(|rest| rest.starts_with(b"/")) {
            Some(rest) => *key = [DEFAULT_PREFIX.as_bytes(), rest].concat().into(),
            None if key.starts_with(b"/") => key.clear(),
            None => {}
        }
    }

    fn restore_key_values<'a>(&self, pairs: impl IntoIterator<Item = &'a mut KeyValue>) {
        for key_value in pairs {
            self.restore_key(&mut key_value.key);
            if key_value.key.is_empty() {
                key_value.value.clear();
            }
        }
    }

    fn translate_request(&self, transaction: &mut pb::TxnRequest) {
        transaction
            .compare
            .iter_mut()
            .for_each(|compare| self.to_store_keys([&mut compare.key, &mut compare.range_end]));
        for operation in transaction.success.iter_mut().chain(&mut transaction.failure) {
            match &mut operation.request {
                Some(Request::RequestRange(range)) => {
                    self.to_store_keys([&mut range.key, &mut range.range_end]);
                }
                Some(Request::RequestPut(put)) => self.to_store_keys([&mut put.key]),
                Some(Request::RequestDeleteRange(range)) => {
                    self.to_store_keys([&mut range.key, &mut range.range_end]);
                }
                Some(Request::RequestTxn(inner)) => self.translate_request(inner),
                None => {}
            }
        }
    }

    fn translate_response(&self, transaction: &mut pb::TxnResponse) {
        for operation in &mut transaction.responses {
            match &mut operation.response {
                Some(Response::ResponseRange(range)) => self.restore_key_values(&mut range.kvs),
                Some(Response::ResponsePut(put)) => self.restore_key_values(&mut put.prev_kv),
                Some(Response::ResponseDeleteRange(range)) => {
                    self.restore_key_values(&mut range.prev_kvs);
                }
                Some(Response::ResponseTxn(inner)) => self.translate_response(inner),
                None => {}
            }
        }
    }
}

struct PrefixedKv {
    prefix: KeyPrefix,
    store: Arc<dyn Kv>,
}

#[async_trait]
impl Kv for PrefixedKv {
    async fn range(&self, mut request: pb::RangeRequest) -> Result<pb::RangeResponse, Error> {
        self.prefix.to_store_keys([&mut request.key, &mut request.range_end]);
        let mut response = self.store.range(request).await?;
        self.prefix.restore_key_values(&mut response.kvs);
        Ok(response)
    }

    async fn put(&self, mut request: pb::PutRequest) -> Result<pb::PutResponse, Error> {
        self.prefix.to_store_keys([&mut request.key]);
        let mut response = self.store.put(request).await?;
        self.prefix.restore_key_values(&mut response.prev_kv);
        Ok(response)
    }

    async fn delete_range(
        &self,
        mut request: pb::DeleteRangeRequest,
    ) -> Result<pb::DeleteRangeResponse, Error> {
        self.prefix.to_store_keys([&mut request.key, &mut request.range_end]);
        let mut response = self.store.delete_range(request).await?;
        self.prefix.restore_key_values(&mut response.prev_kvs);
        Ok(response)
    }

    async fn txn(&self, mut request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.prefix.translate_request(&mut request);
        let mut response = self.store.txn(request).await?;
        self.prefix.translate_response(&mut response);
        Ok(response)
    }

    async fn txn_over_quota(&self, mut request: pb::TxnRequest) -> Result<pb::TxnResponse, Error> {
        self.prefix.translate_request(&mut request);
        let mut response = self.store.txn_over_quota(request).await?;
        self.prefix.translate_response(&mut response);
        Ok(response)
    }

    async fn watch(
        &self,
        mut request: pb::WatchCreateRequest,
    ) -> Result<mpsc::Receiver<pb::WatchResponse>, Error> {
        self.prefix.to_store_keys([&mut request.key, &mut request.range_end]);
        let key_prefix = self.prefix.clone();
        let mut responses = self.store.watch(request).await?;
        let (sender, receiver) = mpsc::channel(1);
        tokio::spawn(async move {
            while let Some(mut response) = tokio::select! { response = responses.recv() => response, () = sender.closed() => None }
            {
                key_prefix.restore_key_values(
                    response
                        .events
                        .iter_mut()
                        .flat_map(|event| event.kv.iter_mut().chain(&mut event.prev_kv)),
                );
                if sender.send(response).await.is_err() {
                    return;
                }
            }
        });
        Ok(receiver)
    }

    async fn lease_time_to_live(
        &self,
        request: pb::LeaseTimeToLiveRequest,
    ) -> Result<pb::LeaseTimeToLiveResponse, Error> {
        let mut response = self.store.lease_time_to_live(request).await?;
        response.keys.iter_mut().for_each(|key| self.prefix.restore_key(key));
        Ok(response)
    }

    async fn compact(
        &self,
        request: pb::CompactionRequest,
    ) -> Result<pb::CompactionResponse, Error> {
        self.store.compact(request).await
    }

    async fn lease_grant(
        &self,
        request: pb::LeaseGrantRequest,
    ) -> Result<pb::LeaseGrantResponse, Error> {
        self.store.lease_grant(request).await
    }

    async fn lease_revoke(
        &self,
        request: pb::LeaseRevokeRequest,
    ) -> Result<pb::LeaseRevokeResponse, Error> {
        self.store.lease_revoke(request).await
    }

    async fn lease_keep_alive(&self, id: i64) -> Result<pb::LeaseKeepAliveResponse, Error> {
        self.store.lease_keep_alive(id).await
    }

    async fn lease_leases(&self) -> Result<pb::LeaseLeasesResponse, Error> {
        self.store.lease_leases().await
    }

    async fn member_list(&self) -> Result<pb::MemberListResponse, Error> {
        self.store.member_list().await
    }

    async fn status(&self) -> Result<pb::StatusResponse, Error> {
        self.store.status().await
    }

    async fn read_index(&self) -> Result<i64, Error> {
        self.store.read_index().await
    }

    fn leadership(&self) -> watch::Receiver<Leadership> {
        self.store.leadership()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use http::Method;
    use serde_json::{Value, json};

    use super::*;
    use crate::{auth::UserInfo, service::Options, testing};

    const CONFIG_MAPS_PATH: &str = "/api/v1/namespaces/default/configmaps";

    #[tokio::test]
    async fn clusters_sharing_a_store_are_isolated() {
        let store = testing::options().kv;
        let mut servers = Vec::new();
        for prefix in ["/registry", "/registry/a/", "b", "/bb"] {
            let kv = KeyPrefix::new(prefix).wrap(Arc::clone(&store));
            servers
                .push((prefix, testing::server_with(Options { kv, ..testing::options() }).await));
        }
        let user = UserInfo::apiserver();
        for (prefix, server) in &servers {
            for name in ["one", "two", "gone"] {
                let map =
                    json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": name}});
                assert_eq!(
                    testing::call(server, &user, Method::POST, CONFIG_MAPS_PATH, &map).await.0,
                    201
                );
                assert_eq!(
                    testing::call(server, &user, Method::POST, CONFIG_MAPS_PATH, &map).await.0,
                    409
                );
                let patch = json!({"data": {"of": prefix}});
                assert_eq!(
                    testing::call(
                        server,
                        &user,
                        Method::PATCH,
                        &format!("{CONFIG_MAPS_PATH}/{name}"),
                        &patch
                    )
                    .await
                    .0,
                    200
                );
            }
            assert_eq!(
                testing::call(
                    server,
                    &user,
                    Method::DELETE,
                    &format!("{CONFIG_MAPS_PATH}/gone"),
                    &Value::Null
                )
                .await
                .0,
                200
            );
        }
        // The cluster with the default prefix writes last: its store keys equal the other clusters'
        // internal keys.
        let patch = json!({"data": {"last": "yes"}});
        let (_, last) = testing::call(
            &servers[0].1,
            &user,
            Method::PATCH,
            &format!("{CONFIG_MAPS_PATH}/one"),
            &patch,
        )
        .await;
        let exact = format!(
            "?resourceVersionMatch=Exact&resourceVersion={}",
            last["metadata"]["resourceVersion"].as_str().unwrap()
        );
        testing::call(
            &servers[0].1,
            &user,
            Method::PATCH,
            &format!("{CONFIG_MAPS_PATH}/two"),
            &patch,
        )
        .await;
        for (prefix, server) in &servers {
            for query in ["", &exact] {
                let (_, list) = testing::call(
                    server,
                    &user,
                    Method::GET,
                    &format!("{CONFIG_MAPS_PATH}{query}"),
                    &Value::Null,
                )
                .await;
                let prefixes: Vec<_> = list["items"]
                    .as_array()
                    .unwrap()
                    .iter()
                    .map(|map| &map["data"]["of"])
                    .collect();
                assert_eq!(prefixes, [prefix; 2], "{query}");
            }
        }
        for key_prefix in ["/registry", "/registry/a", "/b", "/bb"] {
            let key = format!("{key_prefix}/configmaps/default/one").into();
            assert_eq!(
                store.range(pb::RangeRequest { key, ..Default::default() }).await.unwrap().count,
                1,
                "{key_prefix}"
            );
        }
    }
}
