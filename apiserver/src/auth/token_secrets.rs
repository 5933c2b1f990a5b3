//! Keeps Secrets of tokens filled. Every server does, by optimistic changes: the first one wins.
//!
//! In: Secrets that were written, and those of the last time that failed. Invariant: a Secret goes only where its account is known
//! to be gone; who cannot find out looks again later.

use std::{collections::BTreeSet, sync::Arc, time::Duration};

use kontiki_api::{
    object::meta,
    registry::{self, Resource},
    resources::{CONFIG_MAPS, SECRETS, SERVICE_ACCOUNTS},
    status::Status,
};
use serde_json::Value;
use tokio::time::MissedTickBehavior;
use tokio_util::sync::CancellationToken;

use super::{
    Objects, StoredObjects,
    keys::Keys,
    legacy::{self, Filling},
};
use crate::{
    cache::{CachedObject, Change, ResourceCache, Window},
    storage::{Guard, Outcome, Storage, keys::object as key_of},
};

/// Where every namespace has the certificate of the API's authority.
const ROOT_CA: &str = "kube-root-ca.crt";
/// Before what has failed is tried again, with jitter: a store that has lost its leader has another one within seconds.
const PAUSE: Duration = Duration::from_secs(2);

/// Fills until `cancel`.
pub fn start(storage: Storage, keys: Arc<Keys>, cancel: CancellationToken) {
    tokio::spawn(async move {
        tokio::select! {
            () = cancel.cancelled() => {}
            () = follow(&storage, &keys) => {}
        }
    });
}

async fn follow(storage: &Storage, keys: &Keys) {
    let Some(resource) = registry::of(&SECRETS) else { return };
    let Some(cache) = storage.caches.of(resource) else { return };
    let mut news = storage.caches.news_of(&[SECRETS]);
    let (mut window, mut failed) = (None, BTreeSet::new());
    let mut again = tokio::time::interval(PAUSE.mul_f64(rand::random_range(0.75..1.25)));
    again.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        let secrets = tokio::select! {
            () = news.changed() => written(&cache, &mut window),
            // One that is gone by now needs nothing.
            _ = again.tick(), if !failed.is_empty() => {
                std::mem::take(&mut failed).iter().filter_map(|key: &String| cache.get(key)).collect()
            }
        };
        for object in secrets.iter().filter(|object| object.fields.iter().any(|field| **field == *legacy::SECRET_TYPE)) {
            let secret = object.encoded.value();
            if let Err(status) = fill(storage, keys, resource, &secret).await {
                let (namespace, name) = (meta::namespace(&secret), meta::name(&secret));
                tracing::debug!(namespace, name, %status, "a Secret may have no token yet");
                failed.insert(key_of(resource, namespace, name));
            }
        }
    }
}

/// Secrets that were written since the last time; all of them where nobody knows which.
fn written(cache: &ResourceCache, window: &mut Option<Window>) -> Vec<Arc<CachedObject>> {
    if let Some(Ok(events)) = window.as_mut().map(|window| cache.read(window, usize::MAX)) {
        let put = |change: &Change| match change {
            Change::Put(object, _) => Some(Arc::clone(object)),
            Change::Delete(_) => None,
        };
        return events.iter().filter_map(|event| put(&event.change)).collect();
    }
    let (objects, position) = cache.snapshot_and_window();
    *window = Some(position);
    objects.values().cloned().collect()
}

/// Gives a Secret what it lacks, or takes it away with its account.
///
/// # Errors
/// Nobody knows what has become of the account, or of the write.
async fn fill(storage: &Storage, keys: &Keys, resource: &'static Resource, secret: &Value) -> Result<(), Status> {
    let (namespace, name, uid) = (meta::namespace(secret), meta::name(secret), meta::uid(secret));
    let objects = StoredObjects { storage: storage.clone() };
    let account = objects.fresh(&SERVICE_ACCOUNTS, namespace, legacy::account_of(secret)).await?;
    let authority = objects.fresh(&CONFIG_MAPS, namespace, ROOT_CA).await?;
    let authority = authority.as_ref().map_or("", |map| map["data"]["ca.crt"].as_str().unwrap_or_default());
    if legacy::fill(secret, account.as_ref(), authority, |_| Some(String::new())) == Filling::Nothing {
        return Ok(());
    }
    let change = |found: Value| {
        let sign = |claims: &legacy::LegacyClaims| keys.sign_legacy(claims).ok();
        // A namesake has an event of its own.
        let filling =
            if meta::uid(&found) == uid { legacy::fill(&found, account.as_ref(), authority, sign) } else { Filling::Nothing };
        Ok(match filling {
            Filling::Nothing => Outcome::Store(found, Guard::default()),
            Filling::Remove => Outcome::Remove(found, Guard::default()),
            Filling::Store(filled) => Outcome::Store(filled, Guard::default()),
        })
    };
    match storage.change(resource, namespace, name, change).await {
        Err(status) if status.code != 404 => Err(status),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::Ordering;

    use http::Method;
    use kontiki_store::kv::Kv;
    use serde_json::json;

    use super::*;
    use crate::{auth::UserInfo, service::Options, testing};

    #[tokio::test]
    async fn a_secret_outlives_the_time_in_which_nobody_knows_of_its_account() {
        let store = Arc::new(testing::faulty::FaultyStore::default());
        let kv: Arc<dyn Kv> = store.clone();
        let handle = testing::server_of(Options { kv, ..testing::options() }).await;
        let post = async |plural: &str, object: Value| {
            let path = format!("/api/v1/namespaces/default/{plural}");
            let (code, body) = testing::call(&handle, &UserInfo::apiserver(), Method::POST, &path, &object).await;
            assert_eq!(code, 201, "{body}");
        };
        let secret = |name: &str, account: &str| {
            let annotations = json!({ "kubernetes.io/service-account.name": account });
            json!({ "metadata": { "name": name, "annotations": annotations }, "type": legacy::SECRET_TYPE })
        };
        let secrets = registry::of(&SECRETS).unwrap();
        let storage = &handle.server().storage;
        let find = |name: &str| storage.get_cached(secrets, "default", name).ok().map(|found| found.encoded.value());
        let has_token =
            async |name: &str| testing::eventually(async || find(name)?["data"]["token"].as_str().map(str::to_owned)).await;
        for account in ["builder", "leaver"] {
            post("serviceaccounts", json!({ "metadata": { "name": account } })).await;
            post("secrets", secret(account, account)).await;
        }
        let token = has_token("builder").await;
        has_token("leaver").await;

        store.has_no_leader.store(true, Ordering::Relaxed);
        let touch = |mut found: Value| {
            found["metadata"]["labels"] = json!({ "kubernetes.io/legacy-token-last-used": "2026-01-01" });
            Ok(Outcome::Store(found, Guard::default()))
        };
        storage.change(secrets, "default", "builder", touch).await.unwrap();
        // The account and the authority, or the account twice.
        testing::eventually(async || (store.reads_refused.load(Ordering::Relaxed) >= 2).then_some(())).await;
        store.has_no_leader.store(false, Ordering::Relaxed);

        let path = "/api/v1/namespaces/default/serviceaccounts/leaver";
        testing::call(&handle, &UserInfo::apiserver(), Method::DELETE, path, &Value::Null).await;
        storage.change(secrets, "default", "leaver", touch).await.unwrap();
        testing::eventually(async || find("leaver").is_none().then_some(())).await;
        assert_eq!(has_token("builder").await, token, "its account was there all the time");
    }
}
