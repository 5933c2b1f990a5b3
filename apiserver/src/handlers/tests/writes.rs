//! Tests of creates, updates and deletes: names, resource versions and dry runs.

use std::sync::Arc;

use super::*;
use crate::testing::faulty::FaultyStore;

async fn put(handle: &Handle, path: &str, body: &Value) -> BufferedResponse {
    testing::send(handle, Method::PUT, path, &[], body.to_string()).await
}

#[tokio::test]
async fn resource_version_and_create_on_update_rules_depend_on_kind() {
    let handle = with_config_maps(&["a"]).await;
    let mut map = config_map("a");
    map["data"]["k"] = json!("w");
    // Without a resourceVersion, the update is unconditional.
    assert_eq!(put(&handle, &format!("{CONFIG_MAPS_PATH}/a"), &map).await.json()["data"]["k"], "w");
    map["metadata"]["resourceVersion"] = json!("1");
    let stale = put(&handle, &format!("{CONFIG_MAPS_PATH}/a"), &map).await.json();
    assert_eq!(stale["reason"], "Conflict");
    map["metadata"] = json!({"name": "a", "uid": "another"});
    let another = put(&handle, &format!("{CONFIG_MAPS_PATH}/a"), &map).await.json();
    let expected_message = "Operation cannot be fulfilled on configmaps \"a\": StorageError: \
                            invalid object, Code: 4, Key: /configmaps/default/a,";
    assert!(another["message"].as_str().unwrap().starts_with(expected_message), "{another}");
    assert_eq!(
        put(&handle, &format!("{CONFIG_MAPS_PATH}/b"), &config_map("b")).await.code,
        StatusCode::NOT_FOUND
    );
    let leases = "/apis/coordination.k8s.io/v1/namespaces/default/leases";
    let lease = json!({
        "apiVersion": "coordination.k8s.io/v1",
        "kind": "Lease",
        "metadata": {"name": "l"},
        "spec": {},
    });
    assert_eq!(put(&handle, &format!("{leases}/l"), &lease).await.code, StatusCode::CREATED);
    let rejected = put(&handle, &format!("{leases}/l"), &lease).await.json();
    assert_eq!(
        rejected["message"],
        "leases.coordination.k8s.io \"l\" is invalid: metadata.resourceVersion: Invalid value: 0: \
         must be specified for an update"
    );
    map["metadata"] = json!({"name": "x", "resourceVersion": "5"});
    assert_eq!(
        post(&handle, CONFIG_MAPS_PATH, &map).await.json()["message"],
        "resourceVersion should not be set on objects to be created"
    );
    map["data"] = json!({"no key": "v"});
    assert_eq!(
        post(&handle, CONFIG_MAPS_PATH, &map).await.code,
        StatusCode::UNPROCESSABLE_ENTITY,
        "validation errors take precedence over the resourceVersion error"
    );
    let text = json!({
        "apiVersion": "/v1",
        "kind": "ConfigMap",
        "metadata": {"name": "x", "resourceVersion": "none"},
    });
    let created = post(&handle, CONFIG_MAPS_PATH, &text).await;
    assert_eq!((created.code, &created.json()["apiVersion"]), (StatusCode::CREATED, &json!("v1")));
}

#[tokio::test]
async fn a_dry_run_stores_nothing() {
    let handle = with_config_maps(&["a"]).await;
    let before = get(&handle, CONFIG_MAPS_PATH).await.json();
    let created = post(&handle, &format!("{CONFIG_MAPS_PATH}?dryRun=All"), &config_map("b")).await;
    assert_eq!(
        (created.code, &created.json()["metadata"]["resourceVersion"]),
        (StatusCode::CREATED, &Value::Null)
    );
    let empty_dry_run =
        post(&handle, &format!("{CONFIG_MAPS_PATH}?dryRun="), &config_map("b")).await;
    let expected_message = "CreateOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: \
                            [\"\"]: supported values: \"All\"";
    assert_eq!(
        empty_dry_run.json()["message"],
        expected_message,
        "an empty dryRun value must be rejected"
    );
    let conflict = post(&handle, &format!("{CONFIG_MAPS_PATH}?dryRun=All"), &config_map("a")).await;
    assert_eq!(
        (conflict.code, &conflict.json()["reason"]),
        (StatusCode::CONFLICT, &json!("AlreadyExists"))
    );
    assert_eq!(
        put(&handle, &format!("{CONFIG_MAPS_PATH}/a?dryRun=All"), &config_map("a")).await.code,
        StatusCode::OK
    );
    assert_eq!(
        testing::send(
            &handle,
            Method::DELETE,
            &format!("{CONFIG_MAPS_PATH}/a?dryRun=All"),
            &[],
            ""
        )
        .await
        .code,
        StatusCode::OK
    );
    assert_eq!(
        testing::send(&handle, Method::DELETE, &format!("{CONFIG_MAPS_PATH}?dryRun=All"), &[], "")
            .await
            .code,
        StatusCode::OK
    );
    let options = json!({"kind": "DeleteOptions", "apiVersion": "v1", "dryRun": ["All"]});
    assert_eq!(
        testing::send(
            &handle,
            Method::DELETE,
            &format!("{CONFIG_MAPS_PATH}/a"),
            &[],
            options.to_string()
        )
        .await
        .code,
        StatusCode::OK
    );
    assert_eq!(get(&handle, CONFIG_MAPS_PATH).await.json()["items"], before["items"]);
}

#[tokio::test]
async fn dry_run_patch_returns_result_without_storing_it() {
    let handle = with_config_maps(&["a"]).await;
    let before = get(&handle, CONFIG_MAPS_PATH).await.json();
    let applied = |name: &str| {
        json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": name},
            "data": {"k": "w"},
        })
    };
    for (media, name, more, patch, code) in [
        ("merge-patch+json", "a", "", json!({"data": {"k": "w"}}), 200),
        ("strategic-merge-patch+json", "a", "", json!({"data": {"k": "w"}}), 200),
        (
            "json-patch+json",
            "a",
            "",
            json!([{"op": "replace", "path": "/data/k", "value": "w"}]),
            200,
        ),
        ("apply-patch+yaml", "a", "&fieldManager=m&force=true", applied("a"), 200),
        ("apply-patch+yaml", "b", "&fieldManager=m", applied("b"), 201),
    ] {
        let path = format!("{CONFIG_MAPS_PATH}/{name}?dryRun=All{more}");
        let media = format!("application/{media}");
        let response = testing::send(
            &handle,
            Method::PATCH,
            &path,
            &[("content-type", media.as_str())],
            patch.to_string(),
        )
        .await;
        assert!(
            response.code.as_u16() == code && response.json()["data"]["k"] == "w",
            "{media}: {}",
            response.json()
        );
        assert_eq!(
            get(&handle, CONFIG_MAPS_PATH).await.json()["items"],
            before["items"],
            "{media}"
        );
    }
}

#[tokio::test]
async fn generated_name_conflicts_are_retried_up_to_eight_attempts() {
    let store = Arc::new(FaultyStore::default());
    let handle =
        testing::server_with(crate::service::Options { kv: store.clone(), ..testing::options() })
            .await;
    let unnamed = json!({"metadata": {"generateName": "web-"}});
    store.inject_conflicts("/configmaps/default/web-", 7);
    let created = post(&handle, CONFIG_MAPS_PATH, &unnamed).await;
    assert_eq!(created.code, StatusCode::CREATED, "{}", created.json());
    assert_eq!(
        names(&get(&handle, CONFIG_MAPS_PATH).await.json()).len(),
        8,
        "seven conflicting objects plus the created object"
    );
    store.inject_conflicts("/configmaps/default/web-", 8);
    let rejected = post(&handle, CONFIG_MAPS_PATH, &unnamed).await.json();
    assert_eq!(
        (&rejected["reason"], &rejected["details"]["retryAfterSeconds"]),
        (&json!("AlreadyExists"), &json!(1))
    );
    assert!(
        rejected["message"]
            .as_str()
            .unwrap()
            .ends_with("not able to generate a unique name for the object"),
        "{rejected}"
    );
}

#[tokio::test]
async fn delete_options_are_validated_and_applied() {
    let handle = with_config_maps(&["a", "b"]).await;
    let delete = async |path: &str, options: Value| {
        testing::send(&handle, Method::DELETE, path, &[], options.to_string()).await.json()
    };
    let path_a = format!("{CONFIG_MAPS_PATH}/a");
    for (options, message) in [
        (
            json!({"propagationPolicy": "Some"}),
            "propagationPolicy: Unsupported value: \"Some\": supported values: \"Foreground\", \
             \"Background\", \"Orphan\", \"nil\"",
        ),
        (
            json!({"propagationPolicy": "Orphan", "orphanDependents": true}),
            "propagationPolicy: Invalid value: \"Orphan\": orphanDependents and \
             deletionPropagation cannot be both set",
        ),
        (json!({"dryRun": ["x"]}), "dryRun: Unsupported value: [\"x\"]: supported values: \"All\""),
    ] {
        let rejected = delete(&path_a, options).await;
        assert_eq!(
            rejected["message"],
            format!("DeleteOptions.meta.k8s.io \"\" is invalid: {message}")
        );
    }
    let conflict = delete(&path_a, json!({"preconditions": {"resourceVersion": "1"}})).await;
    assert_eq!(conflict["reason"], "Conflict");
    let retained = delete(&path_a, json!({"propagationPolicy": "Foreground"})).await;
    assert_eq!(retained["metadata"]["finalizers"], json!(["foregroundDeletion"]));
    let deleted =
        delete(&format!("{CONFIG_MAPS_PATH}?fieldSelector=metadata.name%3Db"), json!({})).await;
    assert_eq!(names(&deleted), ["b"]);
}

#[tokio::test]
async fn malformed_bodies_are_rejected_with_kubernetes_errors() {
    let handle = with_config_maps(&["a"]).await;
    let text = [("content-type", "text/plain")];
    let rejected = testing::send(&handle, Method::POST, CONFIG_MAPS_PATH, &text, "x").await;
    assert_eq!(rejected.code, StatusCode::UNSUPPORTED_MEDIA_TYPE);
    assert_eq!(
        rejected.json()["message"],
        "the body of the request was in an unknown format - accepted media types include: \
         application/json, application/yaml, application/vnd.kubernetes.protobuf"
    );
    let deep = format!("{}1{}", r#"{"data":"#.repeat(10_000), "}".repeat(10_000));
    assert_eq!(
        testing::send(&handle, Method::POST, CONFIG_MAPS_PATH, &[], deep).await.code,
        StatusCode::BAD_REQUEST
    );
    let merge = [("content-type", "application/merge-patch+json")];
    assert_eq!(
        testing::send(&handle, Method::PATCH, &format!("{CONFIG_MAPS_PATH}/a"), &merge, "{")
            .await
            .code,
        StatusCode::BAD_REQUEST
    );
    assert_eq!(
        testing::send(&handle, Method::POST, &format!("{CONFIG_MAPS_PATH}/a"), &[], "{}")
            .await
            .code,
        StatusCode::METHOD_NOT_ALLOWED
    );
}

#[tokio::test]
async fn duplicate_fields_produce_warnings_or_strict_errors() {
    let handle = with_config_maps(&["a"]).await;
    let yaml = [("content-type", "application/yaml")];
    let body = "metadata:\n  name: b\n  name: c\ndata:\n  k: v\nmore: 1\ndata:\n  k: w\n";
    let rejected = testing::send(
        &handle,
        Method::POST,
        &format!("{CONFIG_MAPS_PATH}?fieldValidation=Strict"),
        &yaml,
        body,
    )
    .await
    .json();
    let duplicates =
        ["line 3: key \"name\" already set in map", "line 7: key \"data\" already set in map"];
    let expected_message = format!(
        "strict decoding error: yaml: unmarshal errors:\n  {}\n  {}, unknown field \"more\"",
        duplicates[0], duplicates[1]
    );
    assert_eq!(
        rejected["message"],
        format!("ConfigMap in version \"v1\" cannot be handled as a ConfigMap: {expected_message}")
    );
    let warnings = |response: &BufferedResponse| {
        response
            .headers
            .get_all("warning")
            .iter()
            .map(|text| format!("{text:?}"))
            .collect::<Vec<_>>()
    };
    let created = testing::send(&handle, Method::POST, CONFIG_MAPS_PATH, &yaml, body).await;
    assert_eq!((created.code, warnings(&created).len()), (StatusCode::CREATED, 3));
    let merge = [("content-type", "application/merge-patch+json")];
    let patched = testing::send(
        &handle,
        Method::PATCH,
        &format!("{CONFIG_MAPS_PATH}/a"),
        &merge,
        r#"{"data": {"k": "x", "k": "y"}}"#,
    )
    .await;
    assert!(warnings(&patched)[0].contains("duplicate field"), "{:?}", warnings(&patched));
    let wrong = r#"{"data": {"no key": "x"}, "more": 1}"#;
    let rejected =
        testing::send(&handle, Method::PATCH, &format!("{CONFIG_MAPS_PATH}/a"), &merge, wrong)
            .await;
    assert_eq!(
        (rejected.code, warnings(&rejected).len()),
        (StatusCode::UNPROCESSABLE_ENTITY, 1),
        "a rejected request also returns warnings"
    );
}

#[tokio::test]
async fn token_request_and_binding_must_match_their_path() {
    let handle = testing::server().await;
    let service_accounts = "/api/v1/namespaces/default/serviceaccounts";
    let service_account =
        post(&handle, service_accounts, &json!({"metadata": {"name": "a"}})).await.json();
    let token = async |metadata: Value| {
        post(&handle, &format!("{service_accounts}/a/token"), &json!({ "metadata": metadata }))
            .await
            .json()
    };
    assert_eq!(
        token(json!({"uid": service_account["metadata"]["uid"]})).await["metadata"]["uid"],
        service_account["metadata"]["uid"]
    );
    for (metadata, message) in [
        (
            json!({"name": "b"}),
            "metadata.name: Invalid value: \"b\": must match the service account name if specified",
        ),
        (
            json!({"uid": "x"}),
            "the UID in the token request (x) does not match the UID of the service account",
        ),
        (
            json!({"namespace": "b"}),
            "the namespace of the provided object does not match the namespace sent on the request",
        ),
    ] {
        let rejected = token(metadata).await;
        assert!(rejected["message"].as_str().unwrap().contains(message), "{rejected}");
    }
    let binding = json!({"metadata": {"name": "b"}, "target": {"name": "n"}});
    let rejected =
        post(&handle, "/api/v1/namespaces/default/pods/a/binding", &binding).await.json();
    assert_eq!(rejected["message"], "name in URL does not match name in Binding object");
    let command = "/api/v1/namespaces/default/pods/a/exec?command=true&dryRun=All";
    assert_eq!(
        post(&handle, command, &Value::Null).await.json()["message"],
        "dryRun is not supported"
    );
}

#[tokio::test]
async fn eviction_validates_delete_options_and_uid_precondition() {
    let handle = testing::server().await;
    let service_account = json!({"metadata": {"name": "default"}});
    post(&handle, "/api/v1/namespaces/default/serviceaccounts", &service_account).await;
    let pod =
        json!({"metadata": {"name": "a"}, "spec": {"containers": [{"name": "c", "image": "i"}]}});
    assert_eq!(
        post(&handle, "/api/v1/namespaces/default/pods", &pod).await.code,
        StatusCode::CREATED
    );
    for (options, code) in [
        (json!("now"), StatusCode::BAD_REQUEST),
        (json!({"preconditions": {"uid": "another"}}), StatusCode::CONFLICT),
        (json!({"gracePeriodSeconds": 0}), StatusCode::CREATED),
    ] {
        let eviction = json!({ "metadata": {"name": "a"}, "deleteOptions": options });
        let response = post(&handle, "/api/v1/namespaces/default/pods/a/eviction", &eviction).await;
        assert_eq!(response.code, code, "{eviction}: {}", response.json());
    }
}

#[tokio::test]
async fn concurrent_evictions_within_budget_all_succeed() {
    const PODS: usize = 60;
    let handle = testing::server().await;
    post(
        &handle,
        "/api/v1/namespaces/default/serviceaccounts",
        &json!({"metadata": {"name": "default"}}),
    )
    .await;
    let pods = "/api/v1/namespaces/default/pods";
    let budgets = "/apis/policy/v1/namespaces/default/poddisruptionbudgets";
    let report = async |path: String, status: Value| {
        let merge = [("content-type", "application/merge-patch+json")];
        let response = testing::send(
            &handle,
            Method::PATCH,
            &path,
            &merge,
            json!({ "status": status }).to_string(),
        )
        .await;
        assert_eq!(response.code, StatusCode::OK, "{}", response.json());
    };
    for index in 0..PODS {
        let metadata = json!({"name": format!("p{index}"), "labels": {"app": "web"}});
        let pod =
            json!({"metadata": metadata, "spec": {"containers": [{"name": "c", "image": "i"}]}});
        assert_eq!(post(&handle, pods, &pod).await.code, StatusCode::CREATED);
        let status =
            json!({"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]});
        report(format!("{pods}/p{index}/status"), status).await;
    }
    let budget = json!({
        "metadata": {"name": "b"},
        "spec": {"minAvailable": 0, "selector": {"matchLabels": {"app": "web"}}},
    });
    assert_eq!(post(&handle, budgets, &budget).await.code, StatusCode::CREATED);
    let counts = json!({
        "observedGeneration": 1,
        "disruptionsAllowed": PODS,
        "currentHealthy": PODS,
        "desiredHealthy": 0,
        "expectedPods": PODS,
    });
    report(format!("{budgets}/b/status"), counts).await;
    // A consistent list waits until the cache contains the budget.
    get(&handle, budgets).await;
    let evictions = (0..PODS).map(async |index| {
        let eviction = json!({"metadata": {"name": format!("p{index}")}});
        post(&handle, &format!("{pods}/p{index}/eviction"), &eviction).await.code
    });
    assert!(
        futures::future::join_all(evictions).await.iter().all(|code| *code == StatusCode::CREATED)
    );
    assert_eq!(
        get(&handle, &format!("{budgets}/b")).await.json()["status"]["disruptionsAllowed"],
        0
    );
}

#[tokio::test]
async fn pod_subresource_patch_with_wrong_uid_is_rejected() {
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
    let patch = async |subresource: &str, uid: &Value| {
        let patch = json!({"metadata": {"uid": uid}, "status": {"phase": "Failed"}}).to_string();
        let media = ("content-type", "application/strategic-merge-patch+json");
        let path = "/api/v1/namespaces/default/pods/a";
        testing::send(&handle, Method::PATCH, &format!("{path}/{subresource}"), &[media], patch)
            .await
            .json()
    };
    for subresource in ["status", "ephemeralcontainers", "resize"] {
        let rejected = patch(subresource, &json!("another")).await;
        let expected_message =
            "Pod \"a\" is invalid: metadata.uid: Invalid value: \"another\": field is immutable";
        assert_eq!(
            rejected["message"], expected_message,
            "{subresource}: a kubelet may send a patch for an earlier pod with the same name"
        );
    }
    assert_eq!(patch("status", &pod["metadata"]["uid"]).await["status"]["phase"], "Failed");
}

#[tokio::test]
async fn update_creates_missing_lease_unless_uid_is_set() {
    let handle = testing::server().await;
    let path = "/apis/coordination.k8s.io/v1/namespaces/default/leases/a";
    let put = async |metadata: Value| {
        testing::send(&handle, Method::PUT, path, &[], json!({ "metadata": metadata }).to_string())
            .await
    };
    let rejected = put(json!({"name": "a", "resourceVersion": "1", "uid": "gone"})).await;
    assert_eq!(rejected.code, StatusCode::CONFLICT);
    assert!(
        rejected.json()["message"]
            .as_str()
            .unwrap()
            .ends_with("UID in precondition: gone, UID in object meta: ")
    );
    let created = put(json!({"name": "a", "resourceVersion": "1"})).await;
    assert_eq!(created.code, StatusCode::CREATED);
    assert!(version(&created.json()) > 1);
}

/// A ConfigMap with one `managedFields` entry whose `field` is set to `value`.
fn with_managed_fields(name: &str, field: &str, value: &str) -> Value {
    let mut entry = json!({
        "manager": "other",
        "operation": "Apply",
        "apiVersion": "v1",
        "fieldsType": "FieldsV1",
        "fieldsV1": {"f:data": {"f:other": {}}},
    });
    entry[field] = json!(value);
    let mut map = config_map(name);
    map["metadata"]["managedFields"] = json!([entry]);
    map
}

#[tokio::test]
async fn update_rejects_long_or_unprintable_managed_fields_names() {
    let handle = with_config_maps(&["a"]).await;
    let path = format!("{CONFIG_MAPS_PATH}/a");
    for (field, value, expected_message) in [
        ("manager", "x".repeat(129), "Too long: may not be more than 128 bytes"),
        ("manager", "a\nb".to_owned(), "invalid character U+000A (at position 1)"),
        ("subresource", "x".repeat(257), "Too long: may not be more than 256 bytes"),
    ] {
        let rejected = put(&handle, &path, &with_managed_fields("a", field, &value)).await.json();
        assert_eq!(rejected["code"], 422, "{rejected}");
        assert_eq!(
            rejected["details"]["causes"][0]["field"],
            format!("metadata.managedFields[0].{field}")
        );
        assert!(rejected["message"].as_str().unwrap().ends_with(expected_message), "{rejected}");
    }
    // Entries that cannot be parsed are ignored.
    for field in ["operation", "fieldsType"] {
        let retained = put(&handle, &path, &with_managed_fields("a", field, "None")).await.json();
        assert_eq!(retained["metadata"]["managedFields"][0]["operation"], "Update", "{retained}");
    }
    assert_eq!(
        put(&handle, &path, &with_managed_fields("a", "manager", &"x".repeat(128))).await.code,
        StatusCode::OK
    );
}

#[tokio::test]
async fn create_rejects_overlong_field_manager_name() {
    let handle = testing::server().await;
    let rejected =
        post(&handle, CONFIG_MAPS_PATH, &with_managed_fields("a", "manager", &"x".repeat(129)))
            .await
            .json();
    assert_eq!(
        rejected["details"]["causes"][0]["field"], "metadata.managedFields[0].manager",
        "{rejected}"
    );
    assert_eq!(
        post(&handle, CONFIG_MAPS_PATH, &with_managed_fields("a", "manager", "short")).await.code,
        StatusCode::CREATED
    );
}
