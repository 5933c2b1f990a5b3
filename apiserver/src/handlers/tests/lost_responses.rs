//! Tests of writes whose outcome is unknown because the store's response was lost.

use std::sync::{Arc, atomic::Ordering};

use super::*;
use crate::{service::Options, testing::faulty::FaultyStore};

/// Starts two servers on one store: the first loses store responses, the second does not.
async fn servers() -> (Arc<FaultyStore>, Handle, Handle) {
    let kv = Arc::new(FaultyStore::losing_responses());
    let handle =
        testing::server_with(Options { kv: Arc::clone(&kv) as _, ..testing::options() }).await;
    let other = testing::additional_server(Options {
        kv: Arc::new(kv.inner.clone()),
        ..testing::options()
    })
    .await;
    (kv, handle, other)
}

async fn patch(handle: &Handle, path: &str, media: &str, patch: &Value) -> BufferedResponse {
    testing::send(handle, Method::PATCH, path, &[("content-type", media)], patch.to_string()).await
}

async fn delete(handle: &Handle, path: &str) -> BufferedResponse {
    testing::send(handle, Method::DELETE, path, &[], "").await
}

/// Asserts kube-apiserver's response to a store error. It must have no `Retry-After`, or clients
/// would resend automatically.
fn assert_unknown_outcome(response: &BufferedResponse) {
    let body = response.json();
    assert_eq!(
        (response.code, &body["reason"]),
        (StatusCode::INTERNAL_SERVER_ERROR, &Value::Null),
        "{body}"
    );
    assert_eq!(body["message"], "etcdserver: request timed out, possibly due to connection lost");
    assert!(response.headers.get("retry-after").is_none());
}

async fn put(handle: &Handle, map: &Value) -> BufferedResponse {
    testing::send(handle, Method::PUT, &format!("{CONFIG_MAPS_PATH}/a"), &[], map.to_string()).await
}

#[tokio::test]
async fn write_with_lost_response_is_reported_as_successful() {
    let (_, handle, _) = servers().await;
    let created = post(&handle, CONFIG_MAPS_PATH, &config_map("a")).await;
    assert_eq!(
        (created.code, post(&handle, CONFIG_MAPS_PATH, &config_map("a")).await.code),
        (StatusCode::CREATED, StatusCode::CONFLICT)
    );
    let mut map = created.json();
    map["data"]["k"] = json!("w");
    let changed = put(&handle, &map).await;
    assert_eq!(
        (changed.code, get(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.json()),
        (StatusCode::OK, changed.json())
    );
    assert_eq!(put(&handle, &map).await.json()["reason"], "Conflict");
    assert_eq!(delete(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.code, StatusCode::OK);
    assert_eq!(delete(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.code, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn create_with_lost_response_succeeds_despite_concurrent_writes() {
    let (kv, handle, other) = servers().await;
    let updater = other.clone();
    let path = format!("{CONFIG_MAPS_PATH}/a");
    let labels = json!({"metadata": {"labels": {"l": "1"}}});
    kv.after_txn("/registry/configmaps/default/a", async move {
        assert_eq!(
            patch(&updater, &path, "application/merge-patch+json", &labels).await.code,
            StatusCode::OK
        );
    });
    let created = post(&handle, CONFIG_MAPS_PATH, &config_map("a")).await;
    let now = get(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.json();
    assert_eq!(
        (created.code, &now["metadata"]["labels"]["l"]),
        (StatusCode::CREATED, &json!("1")),
        "{}",
        created.json()
    );
    assert_eq!(created.json()["metadata"]["uid"], now["metadata"]["uid"]);
    assert!(
        version(&created.json()) < version(&now),
        "the response contains the object as created, before the concurrent update"
    );

    // A concurrently deleted object is not recreated.
    let deleter = other.clone();
    let path = format!("{CONFIG_MAPS_PATH}/b");
    kv.after_txn("/registry/configmaps/default/b", async move {
        assert_eq!(delete(&deleter, &path).await.code, StatusCode::OK);
    });
    assert_eq!(post(&handle, CONFIG_MAPS_PATH, &config_map("b")).await.code, StatusCode::CREATED);
    assert_eq!(get(&handle, &format!("{CONFIG_MAPS_PATH}/b")).await.code, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn create_is_retried_when_store_request_is_lost() {
    let (kv, handle, _) = servers().await;
    kv.loses_request.store(true, Ordering::Relaxed);
    assert_eq!(post(&handle, CONFIG_MAPS_PATH, &config_map("a")).await.code, StatusCode::CREATED);
    assert_eq!(get(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.code, StatusCode::OK);
}

#[tokio::test]
async fn patch_with_lost_response_is_not_reapplied_after_concurrent_update() {
    let (kv, handle, other) = servers().await;
    let roles = "/apis/rbac.authorization.k8s.io/v1/namespaces/default/roles";
    let path = format!("{roles}/a");
    let rule = json!({"apiGroups": [""], "resources": ["pods"], "verbs": ["get"]});
    let role = json!({
        "apiVersion": "rbac.authorization.k8s.io/v1",
        "kind": "Role",
        "metadata": {"name": "a"},
        "rules": [rule],
    });
    assert_eq!(post(&handle, roles, &role).await.code, StatusCode::CREATED);
    let updater = other.clone();
    let changed = path.clone();
    let labels = json!({"metadata": {"labels": {"l": "1"}}});
    kv.after_txn("/registry/roles/default/a", async move {
        assert_eq!(
            patch(&updater, &changed, "application/merge-patch+json", &labels).await.code,
            StatusCode::OK
        );
    });
    let added = json!([{"op": "add", "path": "/rules/-", "value": rule}]);
    assert_unknown_outcome(&patch(&handle, &path, "application/json-patch+json", &added).await);
    assert_eq!(get(&handle, &path).await.json()["rules"].as_array().unwrap().len(), 2);
}

#[tokio::test]
async fn delete_with_lost_response_keeps_recreated_object() {
    let (kv, handle, other) = servers().await;
    post(&handle, CONFIG_MAPS_PATH, &config_map("a")).await;
    let creator = other.clone();
    kv.after_txn("/registry/configmaps/default/a", async move {
        assert_eq!(
            post(&creator, CONFIG_MAPS_PATH, &config_map("a")).await.code,
            StatusCode::CREATED
        );
    });
    assert_eq!(delete(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.code, StatusCode::OK);
    assert_eq!(
        get(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.code,
        StatusCode::OK,
        "the recreated object is not deleted"
    );
}
