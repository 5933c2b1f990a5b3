//! Tests of deletion: preconditions, responses and finalizers.

use super::*;

async fn delete(handle: &Handle, path: &str) -> BufferedResponse {
    testing::send(handle, Method::DELETE, path, &[], "").await
}

async fn patch(handle: &Handle, path: &str, body: &Value) -> BufferedResponse {
    let headers = [("content-type", "application/merge-patch+json")];
    testing::send(handle, Method::PATCH, path, &headers, body.to_string()).await
}

/// Starts a server with a terminating ConfigMap that a finalizer blocks.
async fn with_terminating_config_map() -> Handle {
    let handle = testing::server().await;
    let map = json!({"metadata": {"name": "a", "finalizers": ["example.com/wait"]}});
    assert_eq!(post(&handle, CONFIG_MAPS_PATH, &map).await.code, StatusCode::CREATED);
    assert_eq!(delete(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.code, StatusCode::OK);
    handle
}

#[tokio::test]
async fn delete_checks_preconditions_from_query() {
    let handle = with_config_maps(&["a"]).await;
    for (query, expected_message) in [
        ("uid=another", "the UID in the precondition (another)"),
        ("resourceVersion=1", "the ResourceVersion"),
    ] {
        let rejected = delete(&handle, &format!("{CONFIG_MAPS_PATH}/a?{query}")).await;
        assert_eq!(rejected.code, StatusCode::CONFLICT, "{query}");
        assert!(rejected.json()["message"].as_str().unwrap().contains(expected_message), "{query}");
    }
    let map = get(&handle, &format!("{CONFIG_MAPS_PATH}/a")).await.json();
    let matching_path = format!(
        "{CONFIG_MAPS_PATH}/a?uid={}&resourceVersion={}",
        map["metadata"]["uid"].as_str().unwrap(),
        version(&map)
    );
    let deleted = delete(&handle, &matching_path).await;
    assert_eq!((deleted.code, &deleted.json()["code"]), (StatusCode::OK, &Value::Null));
}

#[tokio::test]
async fn removing_last_finalizer_deletes_and_returns_updated_object() {
    let handle = with_terminating_config_map().await;
    let path = format!("{CONFIG_MAPS_PATH}/a");
    let change = json!({"metadata": {"finalizers": null}, "data": {"k": "new"}});
    for (query, left) in [("?dryRun=All", StatusCode::OK), ("", StatusCode::NOT_FOUND)] {
        let response = patch(&handle, &format!("{path}{query}"), &change).await;
        assert_eq!(response.code, StatusCode::OK, "{query}");
        assert_eq!(
            (&response.json()["metadata"]["finalizers"], &response.json()["data"]["k"]),
            (&Value::Null, &json!("new")),
            "{query}"
        );
        assert_eq!(get(&handle, &path).await.code, left, "{query}");
    }
}

#[tokio::test]
async fn create_conflicts_with_terminating_or_existing_object() {
    let handle = with_terminating_config_map().await;
    for query in ["", "?dryRun=All"] {
        let rejected = post(&handle, &format!("{CONFIG_MAPS_PATH}{query}"), &config_map("a")).await;
        assert_eq!(
            rejected.json()["message"],
            "object is being deleted: configmaps \"a\" already exists",
            "{query}"
        );
    }
    let mut generated = config_map("b");
    generated["metadata"]["generateName"] = json!("b-");
    assert_eq!(post(&handle, CONFIG_MAPS_PATH, &generated).await.code, StatusCode::CREATED);
    let expected_message = "configmaps \"b\" already exists, the server was not able to generate \
                            a unique name for the object";
    assert_eq!(
        post(&handle, CONFIG_MAPS_PATH, &generated).await.json()["message"],
        expected_message
    );
}

#[tokio::test]
async fn update_cannot_set_deletion_timestamp() {
    let handle = with_config_maps(&["a"]).await;
    let change = json!({"metadata": {"deletionTimestamp": "2020-01-01T00:00:00Z"}});
    let rejected = patch(&handle, &format!("{CONFIG_MAPS_PATH}/a"), &change).await;
    let expected_message = "ConfigMap \"a\" is invalid: metadata.deletionTimestamp: Invalid value: \
                 \"2020-01-01T00:00:00Z\": field is immutable";
    assert_eq!(rejected.json()["message"], expected_message);
}

#[tokio::test]
async fn namespace_finalize_updates_both_finalizer_lists_but_not_status() {
    let handle = testing::server().await;
    let path = "/api/v1/namespaces/n";
    let namespace = json!({"metadata": {"name": "n", "finalizers": ["example.com/wait"]}});
    assert_eq!(post(&handle, "/api/v1/namespaces", &namespace).await.code, StatusCode::CREATED);
    assert_eq!(delete(&handle, path).await.code, StatusCode::OK);
    let finalize = async |finalizers: Value| {
        let body = json!({
            "metadata": {"name": "n"},
            "spec": {"finalizers": finalizers},
            "status": {"phase": "Active"},
        });
        let headers = [("content-type", "application/json")];
        testing::send(&handle, Method::PUT, &format!("{path}/finalize"), &headers, body.to_string())
            .await
            .json()
    };
    let held = finalize(json!(["kubernetes"])).await;
    assert_eq!(
        (&held["metadata"]["finalizers"], &held["status"]["phase"]),
        (&Value::Null, &json!("Terminating")),
        "{held}"
    );
    finalize(json!([])).await;
    assert_eq!(get(&handle, path).await.code, StatusCode::NOT_FOUND);
}

#[tokio::test]
async fn dry_run_or_invalid_eviction_leaves_pod_unchanged() {
    let handle = testing::server().await;
    post(
        &handle,
        "/api/v1/namespaces/default/serviceaccounts",
        &json!({"metadata": {"name": "default"}}),
    )
    .await;
    let pod =
        json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    let pod = post(&handle, "/api/v1/namespaces/default/pods", &pod).await.json();
    let path = "/api/v1/namespaces/default/pods/a";
    for (namespace, dry_run, code) in [
        ("default", json!(["All", "All"]), StatusCode::CREATED),
        ("default", json!(["true"]), StatusCode::UNPROCESSABLE_ENTITY),
        ("other", json!([]), StatusCode::BAD_REQUEST),
    ] {
        let eviction = json!({
            "metadata": {"name": "a", "namespace": namespace},
            "deleteOptions": {"dryRun": dry_run},
        });
        assert_eq!(
            post(&handle, &format!("{path}/eviction"), &eviction).await.code,
            code,
            "{eviction}"
        );
        assert_eq!(version(&get(&handle, path).await.json()), version(&pod), "{eviction}");
    }
}

#[tokio::test]
async fn namespace_without_finalizers_is_removed_by_second_delete() {
    let handle = testing::server().await;
    let path = "/api/v1/namespaces/n";
    let namespace = json!({"metadata": {"name": "n"}, "spec": {"finalizers": []}});
    assert_eq!(post(&handle, "/api/v1/namespaces", &namespace).await.code, StatusCode::CREATED);
    let finalized = testing::send(
        &handle,
        Method::PUT,
        &format!("{path}/finalize"),
        &[],
        namespace.to_string(),
    )
    .await;
    assert_eq!(finalized.code, StatusCode::OK);
    assert_eq!(delete(&handle, path).await.code, StatusCode::OK);
    assert_eq!(get(&handle, path).await.json()["status"]["phase"], "Terminating");
    assert_eq!(delete(&handle, path).await.code, StatusCode::OK);
    assert_eq!(get(&handle, path).await.code, StatusCode::NOT_FOUND);
}

/// Starts a server with a pod `a` that has a finalizer. Also returns the pod's path.
async fn with_finalizer_pod() -> (Handle, &'static str) {
    let handle = testing::server().await;
    post(
        &handle,
        "/api/v1/namespaces/default/serviceaccounts",
        &json!({"metadata": {"name": "default"}}),
    )
    .await;
    let metadata = json!({"name": "a", "finalizers": ["example.com/stay"]});
    let pod = json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(
        post(&handle, "/api/v1/namespaces/default/pods", &pod).await.code,
        StatusCode::CREATED
    );
    (handle, "/api/v1/namespaces/default/pods/a")
}

#[tokio::test]
async fn repeated_eviction_keeps_disruption_target_transition_time() {
    let (handle, path) = with_finalizer_pod().await;
    let since = "2020-01-01T00:00:00Z";
    let target = json!({"type": "DisruptionTarget", "status": "True", "lastTransitionTime": since});
    let marked =
        patch(&handle, &format!("{path}/status"), &json!({"status": {"conditions": [target]}}))
            .await;
    assert_eq!(marked.code, StatusCode::OK, "{}", marked.json());
    assert_eq!(
        post(&handle, &format!("{path}/eviction"), &json!({"metadata": {"name": "a"}})).await.code,
        StatusCode::CREATED
    );
    let pod = get(&handle, path).await.json();
    let target = kontiki_api::object::condition(&pod, "DisruptionTarget").unwrap();
    assert_eq!(
        (&target["reason"], &target["lastTransitionTime"]),
        (&json!("EvictionByEvictionAPI"), &json!(since))
    );
}

#[tokio::test]
async fn eviction_rejects_unsafe_delete_option() {
    let (handle, path) = with_finalizer_pod().await;
    let option = "ignoreStoreReadErrorWithClusterBreakingPotential";
    let eviction = json!({"metadata": {"name": "a"}, "deleteOptions": {option: true}});
    let rejected = post(&handle, &format!("{path}/eviction"), &eviction).await.json();
    let message =
        "Invalid value: true: can not be set for pod eviction, try after removing the option";
    assert_eq!(
        rejected["message"],
        format!("Eviction.policy \"a\" is invalid: deleteOptions.{option}: {message}")
    );
}
