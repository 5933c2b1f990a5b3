//! Maintains the ConfigMap that records the date on which tracking of legacy token use began. Token
//! cleanup must not assume that a token was unused before that date.
//!
//! Every server runs this controller; the first write wins. Recreating a deleted ConfigMap is rate
//! limited, because another API server implementation in the cluster may be configured to remove
//! it.

use std::time::Duration;

use anyhow::{Context, anyhow};
use bytes::Bytes;
use http::{Method, Request, StatusCode};
use jiff::{Timestamp, civil::Date};
use kontiki_api::resources::CONFIG_MAPS;
use serde_json::{Value, json};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use super::{UserInfo, legacy};
use crate::{
    cache::WatchScope,
    service::Handle,
    storage::{Storage, keys},
};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "kube-apiserver-legacy-service-account-token-tracking";
/// Minimum interval between creations of the ConfigMap.
const CREATION_INTERVAL: Duration = Duration::from_secs(30 * 60);
/// Delay before retrying a failed sync.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The action to take on the ConfigMap.
#[derive(Debug, PartialEq)]
enum Action {
    Nothing,
    Create(Value),
    Repair(Value),
    Wait(Duration),
}

/// Chooses the action for the current ConfigMap. `since_creation` is the time since this server
/// last created it.
fn plan(existing: Option<&Value>, since_creation: Option<Duration>, now: Timestamp) -> Action {
    let since = legacy::utc_date(now);
    match existing {
        Some(config_map)
            if config_map["data"]["since"]
                .as_str()
                .is_some_and(|day| day.parse::<Date>().is_ok()) =>
        {
            Action::Nothing
        }
        Some(config_map) => {
            let mut config_map = config_map.clone();
            if !config_map["data"].is_object() {
                config_map["data"] = json!({});
            }
            config_map["data"]["since"] = json!(since);
            Action::Repair(config_map)
        }
        None => match since_creation.and_then(|ago| CREATION_INTERVAL.checked_sub(ago)) {
            Some(delay) => Action::Wait(delay),
            None => Action::Create(json!({
                "apiVersion": "v1",
                "kind": "ConfigMap",
                "metadata": { "name": NAME, "namespace": NAMESPACE },
                "data": { "since": since },
            })),
        },
    }
}

/// Reconciles the ConfigMap until cancelled.
pub async fn run(handle: Handle, cancel: CancellationToken) {
    tokio::select! {
        () = cancel.cancelled() => {}
        () = reconcile_forever(&handle) => {}
    }
}

async fn reconcile_forever(handle: &Handle) {
    let storage = &handle.server().storage;
    let Some(resource) = kontiki_api::registry::find_by_key(&CONFIG_MAPS) else { return };
    let Some(cache) = storage.caches.get(resource) else { return };
    let key = keys::object(resource, NAMESPACE, NAME);
    let (_, _, subscription) = cache.snapshot_and_subscribe(WatchScope::Object(key.clone()));
    let mut created_at: Option<Instant> = None;
    loop {
        let delay = match sync(handle, storage, &key, created_at).await {
            Ok(SyncResult::UpToDate) => None,
            Ok(SyncResult::Created) => {
                created_at = Some(Instant::now());
                None
            }
            Ok(SyncResult::RetryAfter(delay)) => Some(delay),
            Err(error) => {
                tracing::debug!(
                    message = format!("{error:#}"),
                    "cannot sync the legacy token tracking ConfigMap"
                );
                Some(RETRY_DELAY)
            }
        };
        tokio::select! {
            () = subscription.wait_for_events() => {
                // Discard the events; only the current state matters.
                let _ = subscription.take(usize::MAX);
            }
            () = tokio::time::sleep(delay.unwrap_or_default()), if delay.is_some() => {}
        }
    }
}

enum SyncResult {
    UpToDate,
    Created,
    RetryAfter(Duration),
}

async fn sync(
    handle: &Handle,
    storage: &Storage,
    key: &str,
    created_at: Option<Instant>,
) -> anyhow::Result<SyncResult> {
    storage.catch_up().await.map_err(|status| anyhow!(status.message))?;
    let resource = storage.caches.resource_of(key).context("ConfigMaps are not served")?;
    let current = storage
        .caches
        .get(resource)
        .and_then(|cache| cache.get(key))
        .map(|object| object.encoded.value());
    let path = |name: &str| CONFIG_MAPS.path(NAMESPACE, name);
    match plan(
        current.as_ref(),
        created_at.map(|created_at| created_at.elapsed()),
        Timestamp::now(),
    ) {
        Action::Nothing => Ok(SyncResult::UpToDate),
        Action::Wait(delay) => Ok(SyncResult::RetryAfter(delay)),
        Action::Create(config_map) => {
            match write(handle, Method::POST, &path(""), &config_map).await? {
                StatusCode::CREATED => Ok(SyncResult::Created),
                StatusCode::CONFLICT => Ok(SyncResult::UpToDate),
                code => Err(anyhow!("{code}")),
            }
        }
        Action::Repair(config_map) => {
            match write(handle, Method::PUT, &path(NAME), &config_map).await? {
                StatusCode::OK | StatusCode::CONFLICT | StatusCode::NOT_FOUND => {
                    Ok(SyncResult::UpToDate)
                }
                code => Err(anyhow!("{code}")),
            }
        }
    }
}

async fn write(
    handle: &Handle,
    method: Method,
    path: &str,
    object: &Value,
) -> anyhow::Result<StatusCode> {
    let request =
        Request::builder().method(method).uri(path).header("content-type", "application/json");
    let request = request.body(Bytes::from(object.to_string())).map_err(anyhow::Error::msg)?;
    Ok(handle.call(UserInfo::apiserver(), request).await.status())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use base64::{Engine, prelude::BASE64_STANDARD};
    use http::{HeaderMap, header};

    use super::*;
    use crate::auth::Peer;
    use crate::testing::{self, eventually};

    #[test]
    fn invalid_date_is_repaired_and_recreation_is_rate_limited() {
        let now: Timestamp = "2026-03-01T12:00:00Z".parse().unwrap();
        let config_map = |data: Value| json!({"metadata": {"name": NAME}, "data": data});
        assert_eq!(
            plan(Some(&config_map(json!({"since": "2020-01-31"}))), None, now),
            Action::Nothing
        );
        for data in [Value::Null, json!({"since": "soon"}), json!({"since": "2020-02-31"})] {
            let Action::Repair(repaired) = plan(Some(&config_map(data)), None, now) else {
                panic!("it is not repaired")
            };
            assert_eq!(repaired["data"]["since"], "2026-03-01");
        }
        assert!(matches!(plan(None, None, now), Action::Create(_)));
        let minutes = |minutes: u64| Some(Duration::from_secs(minutes * 60));
        assert_eq!(plan(None, minutes(20), now), Action::Wait(Duration::from_secs(600)));
        assert!(matches!(plan(None, minutes(31), now), Action::Create(_)));
    }

    /// Creates a token Secret and waits for its token.
    async fn token(handle: &Handle, secret: &str) -> String {
        let name = json!({"name": secret});
        let path = "/api/v1/namespaces/default/secrets";
        let service_account =
            json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": "builder"}});
        testing::send(
            handle,
            Method::POST,
            "/api/v1/namespaces/default/serviceaccounts",
            &[],
            service_account.to_string(),
        )
        .await;
        let mut object = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "metadata": name,
            "type": legacy::SECRET_TYPE,
        });
        object["metadata"]["annotations"] =
            json!({"kubernetes.io/service-account.name": "builder"});
        testing::send(handle, Method::POST, path, &[], object.to_string()).await;
        let encoded = eventually(async || {
            let secret = testing::send(handle, Method::GET, &format!("{path}/{secret}"), &[], "")
                .await
                .json();
            secret["data"]["token"].as_str().map(str::to_owned)
        });
        String::from_utf8(BASE64_STANDARD.decode(encoded.await).unwrap()).unwrap()
    }

    async fn merge(handle: &Handle, path: &str, patch: Value) {
        let media = [("content-type", "application/merge-patch+json")];
        assert_eq!(
            testing::send(handle, Method::PATCH, path, &media, patch.to_string()).await.code,
            StatusCode::OK
        );
        // Tokens are validated against the watch cache.
        handle.server().storage.catch_up().await.unwrap();
    }

    #[tokio::test]
    async fn token_use_sets_last_used_label_and_invalidated_token_is_rejected() {
        let handle = testing::server().await;
        let token = token(&handle, "s").await;
        let headers = HeaderMap::from_iter([(
            header::AUTHORIZATION,
            format!("Bearer {token}").parse().unwrap(),
        )]);
        let now: Timestamp = "2026-03-01T12:00:00Z".parse().unwrap();
        let authenticator = &handle.server().authenticator;
        let current =
            authenticator.authenticate(&Peer::default(), "/", &headers, now).await.unwrap();
        assert_eq!(
            (current.user.name.as_str(), current.warning),
            ("system:serviceaccount:default:builder", None)
        );
        let path = "/api/v1/namespaces/default/secrets/s";
        let label =
            testing::send(&handle, Method::GET, path, &[], "").await.json()["metadata"]["labels"]
                [legacy::LAST_USED_LABEL]
                .clone();
        assert_eq!(label, "2026-03-01");
        // A Secret that the ServiceAccount lists counts as auto-generated.
        merge(
            &handle,
            "/api/v1/namespaces/default/serviceaccounts/builder",
            json!({"secrets": [{"name": "s"}]}),
        )
        .await;
        let current =
            authenticator.authenticate(&Peer::default(), "/", &headers, now).await.unwrap();
        assert_eq!(current.warning, Some(legacy::GENERATED_TOKEN_WARNING));
        assert_eq!(
            current.audit_annotations.0[1].0,
            "authentication.k8s.io/legacy-token-autogenerated-secret"
        );
        let mark = |value: Value| {
            json!({
                "metadata": {"labels": {"kubernetes.io/legacy-token-invalid-since": value}},
            })
        };
        merge(&handle, path, mark(json!("2026-02-01"))).await;
        assert!(authenticator.authenticate(&Peer::default(), "/", &headers, now).await.is_err());
        merge(&handle, path, mark(Value::Null)).await;
        assert!(authenticator.authenticate(&Peer::default(), "/", &headers, now).await.is_ok());
        let counts = &authenticator.metrics;
        assert_eq!(
            (
                counts.manual.get(),
                counts.generated.get(),
                counts.invalid.get(),
                counts.legacy.get()
            ),
            (1, 2, 1, 3)
        );
    }

    #[tokio::test]
    async fn tracking_config_map_is_created_and_repaired() {
        let handle = testing::server().await;
        tokio::spawn(run(handle.clone(), CancellationToken::new()));
        let path = CONFIG_MAPS.path(NAMESPACE, NAME);
        let since = async || {
            let config_map = testing::send(&handle, Method::GET, &path, &[], "").await.json();
            config_map["data"]["since"]
                .as_str()
                .filter(|day| day.parse::<Date>().is_ok())
                .map(str::to_owned)
        };
        let day = eventually(since).await;
        merge(&handle, &path, json!({"data": {"since": "never"}})).await;
        assert!(eventually(since).await >= day);
    }
}
