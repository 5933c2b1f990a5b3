//! The token controller: populates ServiceAccount token Secrets. Every server runs it with
//! optimistic updates; the first write wins.
//!
//! A Secret is synced when it is written, when its ServiceAccount is deleted, when the CA changes,
//! and after a failed sync. Invariant: a Secret is deleted only if its ServiceAccount is known to
//! be gone; if the lookup fails, the controller retries later.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
    time::Duration,
};

use jiff::Timestamp;
use kontiki_api::{
    object::meta,
    registry::{self, Resource},
    resources::{CONFIG_MAPS, ResourceKey, SECRETS, SERVICE_ACCOUNTS},
    status::Status,
};
use serde_json::Value;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::{
    Objects, StoredObjects,
    keys::Keys,
    legacy::{self, SecretAction},
};
use crate::{
    cache::{CachedObject, Change, Event, ResourceCache, WindowCursor},
    storage::{KeyClaims, Mutation, Storage, keys::collection, keys::object as key_of},
};

/// The ConfigMap that holds the API server's CA bundle in every namespace.
const ROOT_CA_CONFIG_MAP: &str = "kube-root-ca.crt";
/// Retry interval, before jitter. The store elects a new leader within seconds.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);

/// Runs the controller in the background until cancelled.
pub fn start(storage: Storage, keys: Arc<Keys>, cancel: CancellationToken) {
    tokio::spawn(async move {
        tokio::select! {
            () = cancel.cancelled() => {}
            () = run(&storage, &keys) => {}
        }
    });
}

async fn run(storage: &Storage, keys: &Keys) {
    let Some(resource) = registry::find_by_key(&SECRETS) else { return };
    let kinds = [SECRETS, SERVICE_ACCOUNTS];
    let [Some(mut secret_events), Some(mut service_account_events)] =
        kinds.map(|key| EventReader::new(storage, &key))
    else {
        return;
    };
    let Some(mut root_cas) = RootCas::new(storage) else { return };
    let mut changes = storage.caches.changes_of(&kinds);
    let mut pending = BTreeSet::new();
    let mut retry = tokio::time::interval(RETRY_INTERVAL.mul_f64(rand::random_range(0.75..1.25)));
    retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let secrets = tokio::select! {
            () = changes.changed() => affected_secrets(&mut secret_events, &mut service_account_events),
            // Secrets that have since been deleted are skipped.
            _ = retry.tick(), if !(pending.is_empty() && root_cas.synced_from.is_empty()) => {
                pending.extend(root_cas.take_outdated(&secret_events.cache));
                std::mem::take(&mut pending).iter().filter_map(|key: &String| secret_events.cache.get(key)).collect()
            }
        };
        for object in secrets.iter().filter(|object| is_token_secret(object)) {
            let secret = object.encoded.value();
            let namespace = meta::namespace(&secret);
            let name = meta::name(&secret);
            root_cas
                .synced_from
                .insert(key_of(resource, namespace, name), root_cas.current_in(namespace));
            let result = sync_secret(storage, keys, resource, &secret).await;
            let result = result.inspect_err(|status| {
                tracing::debug!(
                    namespace,
                    name,
                    %status,
                    "cannot populate the token Secret",
                );
            });
            if result.is_err() {
                pending.insert(key_of(resource, namespace, name));
            }
        }
    }
}

/// Tracks the CA ConfigMap that each Secret was populated from. Polls, because a watch would add
/// cost to every ConfigMap write.
struct RootCas {
    config_maps: Arc<ResourceCache>,
    /// The CA ConfigMap at each Secret's last sync, indexed by the Secret's store key.
    synced_from: BTreeMap<String, Option<Arc<CachedObject>>>,
}

impl RootCas {
    fn new(storage: &Storage) -> Option<Self> {
        Some(Self {
            config_maps: storage.caches.get(registry::find_by_key(&CONFIG_MAPS)?)?,
            synced_from: BTreeMap::new(),
        })
    }

    fn current_in(&self, namespace: &str) -> Option<Arc<CachedObject>> {
        self.config_maps.get(&key_of(self.config_maps.resource, namespace, ROOT_CA_CONFIG_MAP))
    }

    /// Removes and returns the keys of Secrets that were deleted, or whose CA ConfigMap was created
    /// or changed.
    fn take_outdated(&mut self, secrets: &ResourceCache) -> Vec<String> {
        let mut outdated = Vec::new();
        for (key, synced_from) in std::mem::take(&mut self.synced_from) {
            let current = secrets.get(&key).map(|secret| self.current_in(secret.namespace()));
            if current.is_some_and(|current| {
                current.as_ref().map(Arc::as_ptr) == synced_from.as_ref().map(Arc::as_ptr)
            }) {
                self.synced_from.insert(key, synced_from);
            } else {
                outdated.push(key);
            }
        }
        outdated
    }
}

fn is_token_secret(secret: &CachedObject) -> bool {
    secret.fields.contains(legacy::SECRET_TYPE)
}

/// A resource's cache and a read position in its events.
struct EventReader {
    cache: Arc<ResourceCache>,
    window: Option<WindowCursor>,
}

impl EventReader {
    fn new(storage: &Storage, key: &ResourceKey) -> Option<Self> {
        Some(Self { cache: storage.caches.get(registry::find_by_key(key)?)?, window: None })
    }

    /// Events since the last call; `None` on the first call or if events were missed.
    fn events(&mut self) -> Option<Vec<Arc<Event>>> {
        let events =
            self.window.as_mut().and_then(|window| self.cache.read(window, usize::MAX).ok());
        if events.is_none() {
            self.window = Some(self.cache.snapshot_and_cursor().1);
        }
        events
    }
}

/// Secrets affected by events since the last call; all Secrets if the events are unavailable.
fn affected_secrets(
    secrets: &mut EventReader,
    service_accounts: &mut EventReader,
) -> Vec<Arc<CachedObject>> {
    let (Some(secret_events), Some(service_account_events)) =
        (secrets.events(), service_accounts.events())
    else {
        return secrets.cache.snapshot().values().cloned().collect();
    };
    let token_secrets_in_namespace = |other: &CachedObject| -> Vec<Arc<CachedObject>> {
        let prefix = collection(secrets.cache.resource, other.namespace());
        secrets
            .cache
            .snapshot()
            .with_prefix(&prefix)
            .filter(|secret| is_token_secret(secret))
            .cloned()
            .collect()
    };
    let mut affected: Vec<_> =
        secret_events.iter().filter_map(|event| put_object(event)).cloned().collect();
    for event in &service_account_events {
        if let Change::Delete(service_account) = &event.change {
            let belongs_to_it = |secret: &Arc<CachedObject>| {
                legacy::service_account_name_of(&secret.encoded.value()) == service_account.name()
            };
            affected.extend(
                token_secrets_in_namespace(service_account).into_iter().filter(belongs_to_it),
            );
        }
    }
    affected
}

fn put_object(event: &Event) -> Option<&Arc<CachedObject>> {
    match &event.change {
        Change::Put(object, _) => Some(object),
        Change::Delete(_) => None,
    }
}

/// Deletes a Secret, or marks it for deletion if it has finalizers.
fn delete_or_mark(mut secret: Value) -> Mutation {
    if meta::finalizers(&secret).next().is_none() {
        return Mutation::Remove(secret, KeyClaims::default());
    }
    if !meta::is_deleting(&secret) {
        meta::set(&mut secret, "deletionTimestamp", meta::time(Timestamp::now()));
        meta::set(&mut secret, "deletionGracePeriodSeconds", 0);
    }
    Mutation::Store(secret, KeyClaims::default())
}

/// Populates a token Secret, or deletes it if its ServiceAccount is gone.
async fn sync_secret(
    storage: &Storage,
    keys: &Keys,
    resource: &'static Resource,
    secret: &Value,
) -> Result<(), Status> {
    if meta::is_deleting(secret) {
        return Ok(());
    }
    let namespace = meta::namespace(secret);
    let name = meta::name(secret);
    let uid = meta::uid(secret);
    let objects = StoredObjects { storage: storage.clone() };
    let service_account = objects
        .get_latest(&SERVICE_ACCOUNTS, namespace, legacy::service_account_name_of(secret))
        .await?;
    let ca_bundle = objects.get_latest(&CONFIG_MAPS, namespace, ROOT_CA_CONFIG_MAP).await?;
    let ca_bundle = ca_bundle
        .as_ref()
        .map_or("", |config_map| config_map["data"]["ca.crt"].as_str().unwrap_or_default());
    if legacy::populate_secret(secret, service_account.as_ref(), ca_bundle, |_| Some(String::new()))
        == SecretAction::Nothing
    {
        return Ok(());
    }
    let change = |current: Value| {
        let sign = |claims: &legacy::LegacyClaims| keys.sign_legacy(claims).ok();
        // A Secret that was recreated or moved to another ServiceAccount is handled by its own
        // event.
        let is_same = meta::uid(&current) == uid
            && legacy::service_account_name_of(&current) == legacy::service_account_name_of(secret);
        let action = if is_same {
            legacy::populate_secret(&current, service_account.as_ref(), ca_bundle, sign)
        } else {
            SecretAction::Nothing
        };
        Ok(match action {
            SecretAction::Nothing => Mutation::Store(current, KeyClaims::default()),
            SecretAction::Remove => delete_or_mark(current),
            SecretAction::Store(filled) => Mutation::Store(filled, KeyClaims::default()),
        })
    };
    match storage.update_with(resource, namespace, name, change).await {
        Err(status) if status.code != 404 => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::Ordering;

    use base64::{Engine, prelude::BASE64_STANDARD};
    use http::Method;
    use kontiki_store::kv::Kv;
    use serde_json::json;

    use super::*;
    use crate::{auth::UserInfo, service::Handle, service::Options, testing};

    #[tokio::test]
    async fn secret_is_kept_while_service_account_lookup_fails() {
        let store = Arc::new(testing::faulty::FaultyStore::default());
        let kv: Arc<dyn Kv> = store.clone();
        let handle = testing::server_with(Options { kv, ..testing::options() }).await;
        let post = async |plural: &str, object: Value| {
            let path = format!("/api/v1/namespaces/default/{plural}");
            let (code, body) =
                testing::call(&handle, &UserInfo::apiserver(), Method::POST, &path, &object).await;
            assert_eq!(code, 201, "{body}");
        };
        let secret = |name: &str, service_account: &str| {
            let annotations = json!({ "kubernetes.io/service-account.name": service_account });
            json!({
                "metadata": { "name": name, "annotations": annotations },
                "type": legacy::SECRET_TYPE,
            })
        };
        let secrets = registry::find_by_key(&SECRETS).unwrap();
        let storage = &handle.server().storage;
        let find = |name: &str| {
            storage.get_cached(secrets, "default", name).ok().map(|current| current.encoded.value())
        };
        let has_token = async |name: &str| {
            testing::eventually(async || find(name)?["data"]["token"].as_str().map(str::to_owned))
                .await
        };
        for service_account in ["builder", "leaver"] {
            post("serviceaccounts", json!({ "metadata": { "name": service_account } })).await;
            post("secrets", secret(service_account, service_account)).await;
        }
        let token = has_token("builder").await;
        has_token("leaver").await;

        store.has_no_leader.store(true, Ordering::Relaxed);
        let touch = |mut current: Value| {
            current["metadata"]["labels"] =
                json!({ "kubernetes.io/legacy-token-last-used": "2026-01-01" });
            Ok(Mutation::Store(current, KeyClaims::default()))
        };
        storage.update_with(secrets, "default", "builder", touch).await.unwrap();
        // Wait for two failed reads: the ServiceAccount and the CA, or the ServiceAccount twice.
        testing::eventually(async || {
            (store.failed_read_indexes.load(Ordering::Relaxed) >= 2).then_some(())
        })
        .await;
        store.has_no_leader.store(false, Ordering::Relaxed);

        let path = "/api/v1/namespaces/default/serviceaccounts/leaver";
        testing::call(&handle, &UserInfo::apiserver(), Method::DELETE, path, &Value::Null).await;
        testing::eventually(async || find("leaver").is_none().then_some(())).await;
        assert_eq!(
            has_token("builder").await,
            token,
            "the token is kept because its ServiceAccount was never deleted"
        );
    }

    async fn send(handle: &Handle, method: Method, path: &str, body: Value) {
        let path = format!("/api/v1/namespaces/default/{path}");
        let (code, response) =
            testing::call(handle, &UserInfo::apiserver(), method, &path, &body).await;
        assert!(code.is_success(), "{response}");
    }

    fn stored(handle: &Handle, name: &str) -> Option<Value> {
        let current = handle
            .server()
            .storage
            .get_cached(registry::find_by_key(&SECRETS)?, "default", name)
            .ok()?;
        Some(current.encoded.value())
    }

    /// Creates a ServiceAccount and a token Secret with the same name, and waits for the token.
    async fn create_token_secret(handle: &Handle, name: &str, finalizers: &[&str]) {
        send(handle, Method::POST, "serviceaccounts", json!({ "metadata": { "name": name } }))
            .await;
        let annotations = json!({ "kubernetes.io/service-account.name": name });
        let metadata =
            json!({ "name": name, "annotations": annotations, "finalizers": finalizers });
        send(
            handle,
            Method::POST,
            "secrets",
            json!({ "metadata": metadata, "type": legacy::SECRET_TYPE }),
        )
        .await;
        testing::eventually(async || {
            stored(handle, name).filter(|secret| secret["data"]["token"].is_string())
        })
        .await;
    }

    #[tokio::test]
    async fn secret_is_deleted_with_service_account_respecting_finalizers() {
        let handle = testing::server().await;
        create_token_secret(&handle, "free", &[]).await;
        create_token_secret(&handle, "held", &["example.com/backup"]).await;
        create_token_secret(&handle, "other", &[]).await;
        send(&handle, Method::DELETE, "serviceaccounts/free", Value::Null).await;
        send(&handle, Method::DELETE, "serviceaccounts/held", Value::Null).await;
        testing::eventually(async || stored(&handle, "free").is_none().then_some(())).await;
        testing::eventually(async || stored(&handle, "held").filter(meta::is_deleting)).await;
        send(&handle, Method::PATCH, "secrets/held", json!({ "metadata": { "finalizers": null } }))
            .await;
        testing::eventually(async || stored(&handle, "held").is_none().then_some(())).await;
        assert!(stored(&handle, "other").is_some());
    }

    #[tokio::test]
    async fn secret_gets_ca_bundle_created_later() {
        let handle = testing::server().await;
        create_token_secret(&handle, "builder", &[]).await;
        send(
            &handle,
            Method::POST,
            "configmaps",
            json!({ "metadata": { "name": ROOT_CA_CONFIG_MAP }, "data": { "ca.crt": "late" } }),
        )
        .await;
        let encoded = BASE64_STANDARD.encode("late");
        testing::eventually(async || {
            stored(&handle, "builder").filter(|secret| secret["data"]["ca.crt"] == encoded)
        })
        .await;
    }

    #[tokio::test]
    async fn secret_is_updated_when_ca_bundle_changes() {
        let handle = testing::server().await;
        send(
            &handle,
            Method::POST,
            "configmaps",
            json!({ "metadata": { "name": ROOT_CA_CONFIG_MAP }, "data": { "ca.crt": "old" } }),
        )
        .await;
        create_token_secret(&handle, "builder", &[]).await;
        let first = stored(&handle, "builder").unwrap();
        send(
            &handle,
            Method::PATCH,
            &format!("configmaps/{ROOT_CA_CONFIG_MAP}"),
            json!({ "data": { "ca.crt": "new" } }),
        )
        .await;
        let is_new = |secret: &Value| secret["data"]["ca.crt"] == BASE64_STANDARD.encode("new");
        let second = testing::eventually(async || stored(&handle, "builder").filter(is_new)).await;
        assert_eq!(second["data"]["token"], first["data"]["token"]);
    }
}
