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
const ROOT_CA: &str = "kube-root-ca.crt";
/// Retry interval, before jitter. The store elects a new leader within seconds.
const PAUSE: Duration = Duration::from_secs(2);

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
    let Some(resource) = registry::of(&SECRETS) else { return };
    let kinds = [SECRETS, SERVICE_ACCOUNTS];
    let [Some(mut own), Some(mut accounts)] = kinds.map(|key| Watched::of(storage, &key)) else {
        return;
    };
    let Some(mut authorities) = RootCas::of(storage) else { return };
    let mut changes = storage.caches.changes_of(&kinds);
    let mut wanting = BTreeSet::new();
    let mut again = tokio::time::interval(PAUSE.mul_f64(rand::random_range(0.75..1.25)));
    again.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let secrets = tokio::select! {
            () = changes.changed() => affected_secrets(&mut own, &mut accounts),
            // Secrets that have since been deleted are skipped.
            _ = again.tick(), if !(wanting.is_empty() && authorities.given.is_empty()) => {
                wanting.extend(authorities.take_outdated(&own.cache));
                std::mem::take(&mut wanting).iter().filter_map(|key: &String| own.cache.get(key)).collect()
            }
        };
        for object in secrets.iter().filter(|object| is_for_token(object)) {
            let secret = object.encoded.value();
            let namespace = meta::namespace(&secret);
            let name = meta::name(&secret);
            authorities
                .given
                .insert(key_of(resource, namespace, name), authorities.now_in(namespace));
            let filled = fill(storage, keys, resource, &secret).await;
            let filled = filled.inspect_err(|status| {
                tracing::debug!(
                    namespace,
                    name,
                    %status,
                    "cannot populate the token Secret",
                )
            });
            if filled.is_err() {
                wanting.insert(key_of(resource, namespace, name));
            }
        }
    }
}

/// Tracks the CA ConfigMap that each Secret was populated from. Polls, because a watch would add
/// cost to every ConfigMap write.
struct RootCas {
    maps: Arc<ResourceCache>,
    /// The CA ConfigMap at each Secret's last sync, indexed by the Secret's store key.
    given: BTreeMap<String, Option<Arc<CachedObject>>>,
}

impl RootCas {
    fn of(storage: &Storage) -> Option<Self> {
        Some(Self { maps: storage.caches.of(registry::of(&CONFIG_MAPS)?)?, given: BTreeMap::new() })
    }

    fn now_in(&self, namespace: &str) -> Option<Arc<CachedObject>> {
        self.maps.get(&key_of(self.maps.resource, namespace, ROOT_CA))
    }

    /// Removes and returns the keys of Secrets that were deleted, or whose CA ConfigMap was created
    /// or changed.
    fn take_outdated(&mut self, secrets: &ResourceCache) -> Vec<String> {
        let mut outdated = Vec::new();
        for (key, given) in std::mem::take(&mut self.given) {
            let now = secrets.get(&key).map(|secret| self.now_in(secret.namespace()));
            if now
                .is_some_and(|now| now.as_ref().map(Arc::as_ptr) == given.as_ref().map(Arc::as_ptr))
            {
                self.given.insert(key, given);
            } else {
                outdated.push(key);
            }
        }
        outdated
    }
}

fn is_for_token(secret: &CachedObject) -> bool {
    secret.fields.contains(legacy::SECRET_TYPE)
}

/// A resource's cache and a read position in its events.
struct Watched {
    cache: Arc<ResourceCache>,
    window: Option<WindowCursor>,
}

impl Watched {
    fn of(storage: &Storage, key: &ResourceKey) -> Option<Self> {
        Some(Self { cache: storage.caches.of(registry::of(key)?)?, window: None })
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
fn affected_secrets(secrets: &mut Watched, accounts: &mut Watched) -> Vec<Arc<CachedObject>> {
    let (Some(of_secrets), Some(of_accounts)) = (secrets.events(), accounts.events()) else {
        return secrets.cache.snapshot().values().cloned().collect();
    };
    let beside = |other: &CachedObject| -> Vec<Arc<CachedObject>> {
        let prefix = collection(secrets.cache.resource, other.namespace());
        secrets
            .cache
            .snapshot()
            .under(&prefix)
            .filter(|secret| is_for_token(secret))
            .cloned()
            .collect()
    };
    let mut found: Vec<_> = of_secrets.iter().filter_map(|event| written(event)).cloned().collect();
    for event in &of_accounts {
        if let Change::Delete(account) = &event.change {
            let is_own = |secret: &Arc<CachedObject>| {
                legacy::account_of(&secret.encoded.value()) == account.name()
            };
            found.extend(beside(account).into_iter().filter(is_own));
        }
    }
    found
}

fn written(event: &Event) -> Option<&Arc<CachedObject>> {
    match &event.change {
        Change::Put(object, _) => Some(object),
        Change::Delete(_) => None,
    }
}

/// Deletes a Secret, or marks it for deletion if it has finalizers.
fn deleted(mut secret: Value) -> Mutation {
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
async fn fill(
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
    let account = objects.fresh(&SERVICE_ACCOUNTS, namespace, legacy::account_of(secret)).await?;
    let authority = objects.fresh(&CONFIG_MAPS, namespace, ROOT_CA).await?;
    let authority =
        authority.as_ref().map_or("", |map| map["data"]["ca.crt"].as_str().unwrap_or_default());
    if legacy::fill(secret, account.as_ref(), authority, |_| Some(String::new()))
        == SecretAction::Nothing
    {
        return Ok(());
    }
    let change = |found: Value| {
        let sign = |claims: &legacy::LegacyClaims| keys.sign_legacy(claims).ok();
        // A Secret that was recreated or moved to another ServiceAccount is handled by its own
        // event.
        let is_same =
            meta::uid(&found) == uid && legacy::account_of(&found) == legacy::account_of(secret);
        let filling = if is_same {
            legacy::fill(&found, account.as_ref(), authority, sign)
        } else {
            SecretAction::Nothing
        };
        Ok(match filling {
            SecretAction::Nothing => Mutation::Store(found, KeyClaims::default()),
            SecretAction::Remove => deleted(found),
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
        let secret = |name: &str, account: &str| {
            let annotations = json!({ "kubernetes.io/service-account.name": account });
            json!({
                "metadata": { "name": name, "annotations": annotations },
                "type": legacy::SECRET_TYPE,
            })
        };
        let secrets = registry::of(&SECRETS).unwrap();
        let storage = &handle.server().storage;
        let find = |name: &str| {
            storage.get_cached(secrets, "default", name).ok().map(|found| found.encoded.value())
        };
        let has_token = async |name: &str| {
            testing::eventually(async || find(name)?["data"]["token"].as_str().map(str::to_owned))
                .await
        };
        for account in ["builder", "leaver"] {
            post("serviceaccounts", json!({ "metadata": { "name": account } })).await;
            post("secrets", secret(account, account)).await;
        }
        let token = has_token("builder").await;
        has_token("leaver").await;

        store.has_no_leader.store(true, Ordering::Relaxed);
        let touch = |mut found: Value| {
            found["metadata"]["labels"] =
                json!({ "kubernetes.io/legacy-token-last-used": "2026-01-01" });
            Ok(Mutation::Store(found, KeyClaims::default()))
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
        let (code, answer) =
            testing::call(handle, &UserInfo::apiserver(), method, &path, &body).await;
        assert!(code.is_success(), "{answer}");
    }

    fn stored(handle: &Handle, name: &str) -> Option<Value> {
        let found =
            handle.server().storage.get_cached(registry::of(&SECRETS)?, "default", name).ok()?;
        Some(found.encoded.value())
    }

    /// Creates a ServiceAccount and a token Secret with the same name, and waits for the token.
    async fn filled(handle: &Handle, name: &str, finalizers: &[&str]) {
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
        filled(&handle, "free", &[]).await;
        filled(&handle, "held", &["example.com/backup"]).await;
        filled(&handle, "other", &[]).await;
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
        filled(&handle, "builder", &[]).await;
        send(
            &handle,
            Method::POST,
            "configmaps",
            json!({ "metadata": { "name": ROOT_CA }, "data": { "ca.crt": "late" } }),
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
            json!({ "metadata": { "name": ROOT_CA }, "data": { "ca.crt": "old" } }),
        )
        .await;
        filled(&handle, "builder", &[]).await;
        let first = stored(&handle, "builder").unwrap();
        send(
            &handle,
            Method::PATCH,
            &format!("configmaps/{ROOT_CA}"),
            json!({ "data": { "ca.crt": "new" } }),
        )
        .await;
        let is_new = |secret: &Value| secret["data"]["ca.crt"] == BASE64_STANDARD.encode("new");
        let second = testing::eventually(async || stored(&handle, "builder").filter(is_new)).await;
        assert_eq!(second["data"]["token"], first["data"]["token"]);
    }
}
