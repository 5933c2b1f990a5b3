//! Tests of server-side apply and field managers.

use bytes::Bytes;
use http_body_util::Full;

use super::*;
use crate::testing::extension::{self, Extension};

const DEPLOYMENTS: &str = "/apis/apps/v1/namespaces/default/deployments";

fn deployment(replicas: Option<i64>) -> Value {
    let mut object = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": { "name": "web" },
        "spec": {
            "selector": { "matchLabels": { "app": "web" } },
            "template": {
                "metadata": { "labels": { "app": "web" } },
                "spec": { "containers": [{ "name": "c", "image": "i" }] },
            },
        },
    });
    if let Some(replicas) = replicas {
        object["spec"]["replicas"] = json!(replicas);
    }
    object
}

async fn apply(handle: &Handle, path: &str, query: &str, config: &Value) -> BufferedResponse {
    let media = ("content-type", "application/apply-patch+yaml");
    testing::send(handle, Method::PATCH, &format!("{path}?{query}"), &[media], config.to_string())
        .await
}

async fn merge(handle: &Handle, path: &str, patch: &Value) -> BufferedResponse {
    let headers =
        [("content-type", "application/merge-patch+json"), ("user-agent", "tool/v1 (linux)")];
    testing::send(handle, Method::PATCH, path, &headers, patch.to_string()).await
}

fn managers(object: &Value) -> Vec<String> {
    let entries = object["metadata"]["managedFields"].as_array().cloned().unwrap_or_default();
    let part = |entry: &Value, name: &str| entry[name].as_str().unwrap_or_default().to_owned();
    entries
        .iter()
        .map(|entry| {
            ["manager", "operation", "subresource"].map(|name| part(entry, name)).join(" ")
        })
        .collect()
}

#[tokio::test]
async fn apply_creates_updates_and_detects_conflicts() {
    let handle = testing::server().await;
    let path = &format!("{DEPLOYMENTS}/web");
    let created = apply(&handle, path, "fieldManager=one", &deployment(Some(1))).await;
    assert_eq!(created.code, StatusCode::CREATED, "{}", created.json());
    assert_eq!(managers(&created.json()), ["one Apply "]);
    let reapplied = apply(&handle, path, "fieldManager=one", &deployment(Some(1))).await;
    assert_eq!((reapplied.code, reapplied.json()), (StatusCode::OK, created.json()));
    let rejected = apply(&handle, path, "fieldManager=two", &deployment(Some(2))).await;
    assert_eq!(rejected.code, StatusCode::CONFLICT);
    assert_eq!(
        rejected.json()["message"],
        "Apply failed with 1 conflict: conflict with \"one\": .spec.replicas"
    );
    assert_eq!(rejected.json()["details"]["causes"][0]["reason"], "FieldManagerConflict");
    let forced =
        apply(&handle, path, "fieldManager=two&force=true", &deployment(Some(2))).await.json();
    assert_eq!(
        (&forced["spec"]["replicas"], &forced["metadata"]["generation"]),
        (&json!(2), &json!(2))
    );
    // An omitted field with no other manager reverts to its default.
    let without_replicas = apply(&handle, path, "fieldManager=two", &deployment(None)).await.json();
    assert_eq!(without_replicas["spec"]["replicas"], 1);
    let changed = merge(&handle, path, &json!({"spec": {"paused": true}})).await.json();
    assert!(managers(&changed).contains(&"tool Update ".to_owned()), "{changed}");
    let yaml = "apiVersion: apps/v1\n\
                kind: Deployment\n\
                metadata:\n  name: web\n\
                spec:\n  paused: false\n  paused: true\n";
    let media = [("content-type", "application/apply-patch+yaml")];
    let strict = format!("{path}?fieldManager=x&fieldValidation=Strict");
    let rejected = testing::send(&handle, Method::PATCH, &strict, &media, yaml).await;
    assert_eq!(rejected.code, StatusCode::BAD_REQUEST);
    assert!(
        rejected.json()["message"]
            .as_str()
            .unwrap()
            .contains("line 7: key \"paused\" already set in map")
    );
}

#[tokio::test]
async fn subresources_have_separate_managed_fields_entries() {
    let handle = testing::server().await;
    let path = &format!("{DEPLOYMENTS}/web");
    assert_eq!(
        post(&handle, &format!("{DEPLOYMENTS}?fieldManager=maker"), &deployment(Some(1)))
            .await
            .code,
        StatusCode::CREATED
    );
    let status = json!({
        "apiVersion": "apps/v1",
        "kind": "Deployment",
        "metadata": {"name": "web"},
        "status": {"replicas": 1},
    });
    let response =
        apply(&handle, &format!("{path}/status"), "fieldManager=controller", &status).await;
    assert_eq!(response.json()["status"]["replicas"], 1, "{}", response.json());
    assert_eq!(managers(&response.json()), ["controller Apply status", "maker Update "]);
    let scale = json!({
        "apiVersion": "autoscaling/v1",
        "kind": "Scale",
        "metadata": {"name": "web"},
        "spec": {"replicas": 4},
    });
    let rejected = apply(&handle, &format!("{path}/scale"), "fieldManager=hpa", &scale).await;
    assert_eq!(rejected.code, StatusCode::CONFLICT, "{}", rejected.json());
    let scaled =
        apply(&handle, &format!("{path}/scale"), "fieldManager=hpa&force=true", &scale).await;
    assert_eq!(scaled.json()["spec"]["replicas"], 4, "{}", scaled.json());
    let object = get(&handle, path).await.json();
    assert_eq!((object["spec"]["replicas"].as_i64(), managers(&object).len()), (Some(4), 3));
    assert!(managers(&object).contains(&"hpa Apply scale".to_owned()), "{:?}", managers(&object));
    // An empty list clears all field ownership.
    let cleared = merge(&handle, path, &json!({"metadata": {"managedFields": []}})).await.json();
    assert_eq!(managers(&cleared), Vec::<String>::new());
}

#[tokio::test]
async fn invalid_apply_requests_are_rejected() {
    let handle = with_config_maps(&["a"]).await;
    let config = config_map("a");
    for (query, code, message) in [
        (
            "",
            422,
            "PatchOptions.meta.k8s.io \"\" is invalid: fieldManager: Required value: is required \
             for apply patch",
        ),
        (
            "fieldManager=x&dryRun=Some",
            422,
            "PatchOptions.meta.k8s.io \"\" is invalid: dryRun: Unsupported value: [\"Some\"]: \
             supported values: \"All\"",
        ),
    ] {
        let rejected =
            apply(&handle, &format!("{CONFIG_MAPS_PATH}/a"), query, &config).await.json();
        assert_eq!(
            (rejected["code"].as_i64().unwrap(), rejected["message"].as_str().unwrap()),
            (code, message)
        );
    }
    let forced = merge(&handle, &format!("{CONFIG_MAPS_PATH}/a?force=true"), &json!({})).await;
    assert_eq!(forced.code, StatusCode::UNPROCESSABLE_ENTITY);
    let created =
        post(&handle, &format!("{CONFIG_MAPS_PATH}?force=true"), &config_map("forced")).await;
    assert_eq!(created.code, StatusCode::CREATED, "a create ignores the force parameter");
    let other =
        apply(&handle, &format!("{CONFIG_MAPS_PATH}/b"), "fieldManager=x", &config).await.json();
    assert_eq!(
        other["message"],
        "the name of the object (a) does not match the name on the URL (b)"
    );
    let cbor = testing::send(
        &handle,
        Method::PATCH,
        &format!("{CONFIG_MAPS_PATH}/a"),
        &[("content-type", "application/apply-patch+cbor")],
        "",
    )
    .await;
    assert_eq!(cbor.code, StatusCode::UNSUPPORTED_MEDIA_TYPE);
    assert_eq!(cbor.json()["message"], "415: Unsupported Media Type");
    assert_eq!(cbor.json()["details"], json!({}));
}

#[tokio::test]
async fn field_ownership_is_tracked_across_api_versions() {
    let handle = testing::server().await;
    let path = |version: &str| {
        format!("/apis/autoscaling/{version}/namespaces/default/horizontalpodautoscalers/a")
    };
    let hpa = |version: &str, spec: Value| {
        json!({
            "apiVersion": format!("autoscaling/{version}"), "kind": "HorizontalPodAutoscaler",
            "metadata": { "name": "a" }, "spec": spec,
        })
    };
    let target = json!({"apiVersion": "apps/v1", "kind": "Deployment", "name": "web"});
    let first = hpa(
        "v1",
        json!({"maxReplicas": 3, "scaleTargetRef": target, "targetCPUUtilizationPercentage": 50}),
    );
    let created = apply(&handle, &path("v1"), "fieldManager=one", &first).await;
    assert_eq!(created.code, StatusCode::CREATED, "{}", created.json());
    let entry = &get(&handle, &path("v2")).await.json()["metadata"]["managedFields"][0];
    assert_eq!(
        (&entry["apiVersion"], entry["fieldsV1"]["f:spec"].get("f:metrics")),
        (&json!("autoscaling/v1"), None)
    );
    let metric = |utilization: i64| {
        let target = json!({"type": "Utilization", "averageUtilization": utilization});
        json!([{"type": "Resource", "resource": {"name": "cpu", "target": target}}])
    };
    let other = hpa("v2", json!({"metrics": metric(60)}));
    let rejected = apply(&handle, &path("v2"), "fieldManager=two", &other).await;
    let message = rejected.json()["message"].as_str().unwrap().to_owned();
    assert_eq!(
        message,
        "Apply failed with 1 conflict: conflict with \"one\": .spec.targetCPUUtilizationPercentage"
    );
    let forced = apply(&handle, &path("v2"), "fieldManager=two&force=true", &other).await.json();
    assert_eq!(managers(&forced), ["one Apply ", "two Apply "]);
    // An update through v1 takes ownership of the CPU target from the manager that applied it
    // through v2.
    let changed =
        merge(&handle, &path("v1"), &json!({"spec": {"targetCPUUtilizationPercentage": 70}}))
            .await
            .json();
    assert_eq!(managers(&changed), ["one Apply ", "tool Update "], "{changed}");
    assert_eq!(get(&handle, &path("v2")).await.json()["spec"]["metrics"], metric(70));
}

#[tokio::test]
async fn first_status_apply_assigns_no_manager_to_existing_spec() {
    let handle = testing::server().await;
    let path = &format!("{DEPLOYMENTS}/web");
    post(&handle, DEPLOYMENTS, &deployment(Some(1))).await;
    merge(&handle, path, &json!({"metadata": {"managedFields": [{}]}})).await;
    let status = json!({"apiVersion": "apps/v1", "kind": "Deployment", "status": {"replicas": 1}});
    let response =
        apply(&handle, &format!("{path}/status"), "fieldManager=controller", &status).await.json();
    assert_eq!(managers(&response), ["controller Apply status"]);
    let applied = apply(&handle, path, "fieldManager=one", &deployment(Some(2))).await;
    assert_eq!(applied.code, StatusCode::OK, "no manager owns the replicas: {}", applied.json());
}

#[tokio::test]
async fn server_generated_job_labels_have_no_manager() {
    let handle = testing::server().await;
    let jobs = "/apis/batch/v1/namespaces/default/jobs";
    let owned = async |name: &str, labels: Value| {
        let template = json!({
            "metadata": {"labels": labels},
            "spec": {"restartPolicy": "Never", "containers": [{"name": "c", "image": "i"}]},
        });
        let job = json!({
            "apiVersion": "batch/v1",
            "kind": "Job",
            "metadata": {"name": name},
            "spec": {"template": template},
        });
        let created = post(&handle, jobs, &job).await.json();
        created["metadata"]["managedFields"][0]["fieldsV1"]["f:metadata"]["f:labels"].clone()
    };
    assert_eq!(owned("a", json!({"app": "x"})).await, json!({".": {}, "f:app": {}}));
    assert_eq!(owned("b", json!({"job-name": "b"})).await, json!({".": {}, "f:job-name": {}}));
}

#[tokio::test]
async fn oversized_last_applied_annotation_is_dropped() {
    const ANNOTATION: &str = "kubectl.kubernetes.io/last-applied-configuration";
    let handle = testing::server().await;
    let mut before = config_map("a");
    let mut config = config_map("a");
    before["metadata"]["annotations"] = json!({ ANNOTATION: config.to_string(), "other": "stays" });
    assert_eq!(post(&handle, CONFIG_MAPS_PATH, &before).await.code, StatusCode::CREATED);
    config["data"]["large"] = json!("x".repeat(300_000));
    let response =
        apply(&handle, &format!("{CONFIG_MAPS_PATH}/a"), "fieldManager=kubectl", &config).await;
    assert_eq!(response.code, StatusCode::OK, "{}", response.json()["message"]);
    assert_eq!(response.json()["metadata"]["annotations"], json!({"other": "stays"}));
}

#[tokio::test]
async fn an_apply_cannot_change_the_uid() {
    let handle = with_config_maps(&["a"]).await;
    let mut config = config_map("a");
    config["metadata"]["uid"] = json!("another");
    let rejected =
        apply(&handle, &format!("{CONFIG_MAPS_PATH}/a"), "fieldManager=x", &config).await.json();
    assert_eq!(
        rejected["message"],
        "ConfigMap \"a\" is invalid: metadata.uid: Invalid value: \"another\": field is immutable"
    );
}

/// A webhook that denies requests with the same codes as storage errors.
async fn deny_with_storage_codes(request: http::Request<Bytes>) -> http::Response<Full<Bytes>> {
    let review: Value = serde_json::from_slice(request.body()).unwrap();
    let (code, reason) = if review["request"]["operation"] == "CREATE" {
        (409, "AlreadyExists")
    } else {
        (404, "NotFound")
    };
    let response = json!({
        "uid": review["request"]["uid"],
        "allowed": false,
        "status": {"code": code, "reason": reason},
    });
    extension::json(
        200,
        &json!({
            "apiVersion": "admission.k8s.io/v1",
            "kind": "AdmissionReview",
            "response": response,
        }),
    )
}

#[tokio::test]
async fn apply_returns_webhook_denials_with_404_or_409() {
    let handle = with_config_maps(&["a"]).await;
    let webhook = Extension::start(&["localhost"], None, deny_with_storage_codes).await;
    let hook = json!({
        "name": "a.example.com",
        "clientConfig": webhook.client_config("/a"),
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "rules": [{
            "operations": ["CREATE", "UPDATE"],
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": ["configmaps"],
        }],
    });
    let path = "/apis/admissionregistration.k8s.io/v1/validatingwebhookconfigurations";
    let created = post(&handle, path, &json!({"metadata": {"name": "hooks"}, "webhooks": [hook]}))
        .await
        .json();
    handle.server().storage.wait_for(version(&created)).await.unwrap();
    for (name, reason) in [("a", "NotFound"), ("b", "AlreadyExists")] {
        let rejected = apply(
            &handle,
            &format!("{CONFIG_MAPS_PATH}/{name}"),
            "fieldManager=x",
            &config_map(name),
        )
        .await
        .json();
        assert_eq!(
            rejected["message"],
            format!("admission webhook \"a.example.com\" denied the request: {reason}")
        );
    }
}
