//! Tests with real webhook servers (TLS on loopback), called by an API server with an in-memory
//! store.
#![allow(clippy::unwrap_used)]

mod conversion;
mod transport;

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Method, Request, Response};
use http_body_util::Full;
use serde_json::{Value, json};

use crate::{
    auth::UserInfo,
    service::Handle,
    testing::{
        self, call, eventually,
        extension::{Extension, TestCa, json as answer_json},
    },
};

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ADMISSION_API: &str = "/apis/admissionregistration.k8s.io/v1";

async fn call_as_admin(handle: &Handle, method: Method, path: &str, body: &Value) -> (u16, Value) {
    let (code, body) =
        call(handle, &UserInfo::authenticated("ann", ["system:masters"]), method, path, body).await;
    (code.as_u16(), body)
}

fn config_map(name: &str, labels: Value) -> Value {
    json!({ "metadata": { "name": name, "labels": labels }, "data": { "a": "b" } })
}

/// A test webhook that denies, patches, hangs or returns an invalid response, depending on the
/// path.
async fn webhook(request: Request<Bytes>) -> Response<Full<Bytes>> {
    let review: Value = serde_json::from_slice(request.body()).unwrap_or_default();
    let mut response = json!({ "uid": review["request"]["uid"], "allowed": true });
    match request.uri().path() {
        "/deny" => {
            response["allowed"] = json!(false);
            let user = &review["request"]["userInfo"]["username"];
            response["status"] =
                json!({ "code": 418, "message": format!("{user} may not"), "reason": "Teapot" });
            response["warnings"] = json!(["mind the label"]);
        }
        "/patch" => {
            // The patch also makes `managedFields` invalid.
            let patch = json!([
                { "op": "add", "path": "/data/mutated", "value": review["request"]["operation"] },
                { "op": "add", "path": "/metadata/managedFields/0/operation", "value": "Mutate" },
            ]);
            response["patchType"] = json!("JSONPatch");
            response["patch"] = json!(BASE64_STANDARD.encode(patch.to_string()));
        }
        "/sidecar" => {
            let patch = json!([{
                "op": "add",
                "path": "/spec/containers/-",
                "value": { "name": "sidecar", "image": "x" },
            }]);
            response["patchType"] = json!("JSONPatch");
            response["patch"] = json!(BASE64_STANDARD.encode(patch.to_string()));
        }
        // Records how many containers have volume mounts.
        "/mounts" => {
            let containers = review["request"]["object"]["spec"]["containers"].as_array().unwrap();
            let count =
                containers.iter().filter(|container| container["volumeMounts"].is_array()).count();
            let patch = json!([{
                "op": "add",
                "path": "/metadata/annotations",
                "value": { "mounts": count.to_string() },
            }]);
            response["patchType"] = json!("JSONPatch");
            response["patch"] = json!(BASE64_STANDARD.encode(patch.to_string()));
        }
        // Records how many server-assigned fields are set, or returns an invalid patch selected by
        // the `do` label.
        "/seen" => {
            let metadata = &review["request"]["object"]["metadata"];
            let seen = ["name", "uid", "creationTimestamp"]
                .iter()
                .filter(|field| metadata.get(**field).is_some());
            let patch = match metadata["labels"]["do"].as_str() {
                Some("move") => {
                    json!([{
                        "op": "replace",
                        "path": "/metadata/namespace",
                        "value": "kube-system",
                    }])
                }
                Some("turn") => json!([{ "op": "replace", "path": "/kind", "value": "Secret" }]),
                Some("lose") => {
                    json!([
                        { "op": "remove", "path": "/kind" },
                        { "op": "add", "path": "/dota", "value": 1 },
                    ])
                }
                Some("miss") => {
                    json!([{ "op": "add", "path": "/metadata/annotations/a", "value": "b" }])
                }
                _ => {
                    json!([{
                        "op": "add",
                        "path": "/data/seen",
                        "value": seen.count().to_string(),
                    }])
                }
            };
            response["patchType"] = json!("JSONPatch");
            response["patch"] = json!(BASE64_STANDARD.encode(patch.to_string()));
        }
        "/token" => {
            let token =
                request.headers().get("authorization").and_then(|token| token.to_str().ok());
            response["allowed"] = json!(token == Some("Bearer mine"));
        }
        // Allows the request only if the timeout is below the configured ten seconds.
        "/hurry" => {
            response["allowed"] =
                json!(request.uri().query().is_some_and(|query| query.len() == "timeout=9s".len()));
        }
        "/silent" => std::future::pending().await,
        "/broken" => return answer_json(500, &json!({ "x": 1 })),
        _ => response["uid"] = json!("another"),
    }
    answer_json(
        200,
        &json!({
            "apiVersion": "admission.k8s.io/v1",
            "kind": "AdmissionReview",
            "response": response,
        }),
    )
}

fn hook(name: &str, client: Value, overrides: Value) -> Value {
    let mut hook = json!({
        "name": name,
        "clientConfig": client,
        "sideEffects": "None",
        "admissionReviewVersions": ["v1"],
        "objectSelector": { "matchLabels": { "hook": name.split('.').next() } },
        "rules": [{
            "operations": ["CREATE"],
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": ["configmaps"],
        }],
    });
    for (field, value) in overrides.as_object().into_iter().flatten() {
        hook[field] = value.clone();
    }
    hook
}

/// Creates a webhook configuration and waits until it is cached, and thus in effect.
async fn configure(handle: &Handle, kind: &str, hooks: &[Value]) {
    let plural = format!("{}s", kind.to_lowercase());
    let body = json!({ "metadata": { "name": "hooks" }, "webhooks": hooks });
    let (code, body) =
        call_as_admin(handle, Method::POST, &format!("{ADMISSION_API}/{plural}"), &body).await;
    assert_eq!(code, 201, "{body}");
    let revision: i64 = body["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    handle.server().storage.wait_for(revision).await.unwrap();
}

#[tokio::test]
async fn validating_webhooks_deny_and_honour_failure_policy() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    let client_config = |path: &str| server.client_config(path);
    let mut untrusted = client_config("/deny");
    untrusted["caBundle"] = json!(TestCa::new().bundle());
    let ignored = json!({ "failurePolicy": "Ignore" });
    let short = json!({ "timeoutSeconds": 1 });
    let condition = json!([{ "name": "named", "expression": "object.metadata.name != 'spared'" }]);
    let hooks = [
        hook("deny.example.com", client_config("/deny"), json!({ "matchConditions": condition })),
        hook("silent.example.com", client_config("/silent"), short),
        hook(
            "late.example.com",
            client_config("/silent"),
            json!({ "timeoutSeconds": 1, "failurePolicy": "Ignore" }),
        ),
        hook("broken.example.com", client_config("/broken"), json!({})),
        hook("spared.example.com", client_config("/broken"), ignored),
        hook("other.example.com", client_config("/other"), json!({})),
        hook("stranger.example.com", untrusted, json!({})),
    ];
    configure(&handle, "ValidatingWebhookConfiguration", &hooks).await;
    let cases = [
        ("unlabelled", "none", 201, ""),
        (
            "denied",
            "deny",
            418,
            "admission webhook \"deny.example.com\" denied the request: \"ann\" may not",
        ),
        ("spared", "deny", 201, ""),
        ("silent", "silent", 500, "context deadline exceeded"),
        ("late", "late", 201, ""),
        (
            "broken",
            "broken",
            500,
            "failed calling webhook \"broken.example.com\": failed to call webhook: an error on \
             the server",
        ),
        ("ignored", "spared", 201, ""),
        ("other", "other", 500, "received invalid webhook response: expected response.uid="),
        ("stranger", "stranger", 500, "x509: certificate signed by unknown authority"),
    ];
    let checks = cases.map(|(name, label, code, expected_message)| {
        let handle = &handle;
        async move {
            let (actual, body) = call_as_admin(
                handle,
                Method::POST,
                CONFIG_MAPS,
                &config_map(name, json!({ "hook": label })),
            )
            .await;
            let message = body["message"].as_str().unwrap_or_default();
            assert!(
                actual == code && message.contains(expected_message),
                "{name}: {actual} {body}"
            );
        }
    });
    futures::future::join_all(checks).await;
    let (code, _) = call_as_admin(
        &handle,
        Method::PATCH,
        &format!("{CONFIG_MAPS}/unlabelled"),
        &json!({ "metadata": { "labels": { "hook": "deny" } } }),
    )
    .await;
    assert_eq!(code, 200, "the webhook's rules match only CREATE");
    let invalid = hook(
        "wrong.example.com",
        client_config("/deny"),
        json!({ "matchConditions": [{ "name": "x", "expression": "... [] bad" }] }),
    );
    let body = json!({ "metadata": { "name": "wrong" }, "webhooks": [invalid] });
    let (code, body) = call_as_admin(
        &handle,
        Method::POST,
        &format!("{ADMISSION_API}/validatingwebhookconfigurations"),
        &body,
    )
    .await;
    assert!(
        code == 422 && body["message"].as_str().unwrap().contains("compilation failed"),
        "{body}"
    );
}

#[tokio::test]
async fn bindings_and_reviews_are_admitted_with_their_name_and_resource() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, |request: Request<Bytes>| async move {
        let review: Value = serde_json::from_slice(request.body()).unwrap();
        let admission_request = &review["request"];
        let message = ["/name", "/resource/resource", "/subResource"]
            .map(|field| admission_request.pointer(field).and_then(Value::as_str));
        let status = json!({ "message": message.map(Option::unwrap_or_default).join("|") });
        let response =
            json!({ "uid": admission_request["uid"], "allowed": false, "status": status });
        answer_json(
            200,
            &json!({
                "apiVersion": "admission.k8s.io/v1",
                "kind": "AdmissionReview",
                "response": response,
            }),
        )
    });
    let resources = ["bindings", "pods/binding", "tokenreviews"];
    let rules = json!([{
        "operations": ["CREATE"],
        "apiGroups": ["*"],
        "apiVersions": ["*"],
        "resources": resources,
    }]);
    let overrides = json!({ "rules": rules, "objectSelector": {} });
    let hook = hook("name.example.com", server.await.client_config("/"), overrides);
    configure(&handle, "ValidatingWebhookConfiguration", &[hook]).await;
    let binding = json!({ "metadata": { "name": "a" }, "target": { "kind": "Node", "name": "n" } });
    let review = json!({ "metadata": { "name": "a" }, "spec": { "token": "t" } });
    for (path, body, expected_message) in [
        ("/api/v1/namespaces/default/bindings", &binding, "a|bindings|"),
        ("/api/v1/namespaces/default/pods/a/binding", &binding, "a|pods|binding"),
        ("/apis/authentication.k8s.io/v1/tokenreviews", &review, "a|tokenreviews|"),
    ] {
        let (code, body) = call_as_admin(&handle, Method::POST, path, body).await;
        let message = format!(
            "admission webhook \"name.example.com\" denied the request: {expected_message}"
        );
        assert_eq!((code, &body["message"]), (400, &json!(message)), "{body}");
    }
}

#[tokio::test]
async fn denied_update_or_delete_calls_the_webhook_exactly_once() {
    let handle = testing::server().await;
    let reviews = Arc::new(AtomicUsize::new(0));
    let counted = Arc::clone(&reviews);
    let server = Extension::start(&["localhost"], None, move |request| {
        counted.fetch_add(1, Ordering::Relaxed);
        webhook(request)
    });
    let server = server.await;
    let rules = json!([{
        "operations": ["UPDATE", "DELETE"],
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "resources": ["configmaps"],
    }]);
    let deny = hook(
        "deny.example.com",
        server.client_config("/deny"),
        json!({ "rules": rules, "objectSelector": {} }),
    );
    let (_, created) =
        call_as_admin(&handle, Method::POST, CONFIG_MAPS, &config_map("a", json!({}))).await;
    let revision: i64 = created["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    configure(&handle, "ValidatingWebhookConfiguration", &[deny]).await;
    handle.server().storage.wait_for(revision).await.unwrap();
    let path = format!("{CONFIG_MAPS}/a");
    let change = json!({ "data": { "a": "c" } });
    for (method, body) in
        [(Method::PATCH, change), (Method::DELETE, Value::Null), (Method::PUT, created)]
    {
        let before = reviews.load(Ordering::Relaxed);
        assert_eq!(call_as_admin(&handle, method.clone(), &path, &body).await.0, 418, "{method}");
        assert_eq!(reviews.load(Ordering::Relaxed) - before, 1, "{method}");
    }
}

#[tokio::test]
async fn mutating_webhook_patches_are_persisted() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    let rules = json!([{
        "operations": ["CREATE", "UPDATE"],
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "resources": ["configmaps"],
    }]);
    let hooks =
        [hook("patch.example.com", server.client_config("/patch"), json!({ "rules": rules }))];
    configure(&handle, "MutatingWebhookConfiguration", &hooks).await;
    let (code, body) = call_as_admin(
        &handle,
        Method::POST,
        CONFIG_MAPS,
        &config_map("patched", json!({ "hook": "patch" })),
    )
    .await;
    assert_eq!((code, &body["data"]), (201, &json!({ "a": "b", "mutated": "CREATE" })), "{body}");
    let (_, stored) =
        call_as_admin(&handle, Method::GET, &format!("{CONFIG_MAPS}/patched"), &Value::Null).await;
    assert_eq!(stored["data"]["mutated"], "CREATE");
    assert_eq!(stored["metadata"]["managedFields"][0]["operation"], "Update", "{stored}");
    let change = json!({ "data": { "c": "d" } });
    let (_, body) =
        call_as_admin(&handle, Method::PATCH, &format!("{CONFIG_MAPS}/patched"), &change).await;
    assert_eq!(body["data"], json!({ "a": "b", "c": "d", "mutated": "UPDATE" }), "{body}");
    let owned = &body["metadata"]["managedFields"][0]["fieldsV1"]["f:data"];
    assert_eq!(
        *owned,
        json!({ ".": {}, "f:a": {}, "f:c": {} }),
        "fields that a webhook adds have no manager"
    );
    let (_, body) =
        call_as_admin(&handle, Method::POST, CONFIG_MAPS, &config_map("plain", json!({}))).await;
    assert_eq!(body["data"], json!({ "a": "b" }));
}

#[tokio::test]
async fn webhook_gets_no_server_assigned_fields_and_cannot_change_kind_or_namespace() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    let all = json!({ "objectSelector": {} });
    configure(
        &handle,
        "MutatingWebhookConfiguration",
        &[hook("seen.example.com", server.client_config("/seen"), all)],
    )
    .await;
    let unnamed = json!({ "metadata": { "generateName": "a-" }, "data": { "a": "b" } });
    let (code, created) = call_as_admin(&handle, Method::POST, CONFIG_MAPS, &unnamed).await;
    assert_eq!((code, &created["data"]["seen"]), (201, &json!("0")), "{created}");
    assert!(
        created["metadata"]["name"].as_str().unwrap().starts_with("a-")
            && created["metadata"]["uid"].is_string(),
        "{created}"
    );
    for (action, code, expected_message) in [
        (
            "move",
            400,
            "the namespace of the provided object does not match the namespace sent on the request",
        ),
        ("turn", 500, "converting (v1.Secret) to (core.ConfigMap): unknown conversion"),
        (
            "miss",
            500,
            "Internal error occurred: add operation does not apply: doc is missing path: \
             \"/metadata/annotations/a\": missing value",
        ),
    ] {
        let (actual, body) = call_as_admin(
            &handle,
            Method::POST,
            CONFIG_MAPS,
            &config_map(action, json!({ "do": action })),
        )
        .await;
        assert_eq!((actual, body["message"].as_str().unwrap()), (code, expected_message));
    }
}

#[tokio::test]
async fn kind_removed_by_webhook_is_restored() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    let hooks = [hook("seen.example.com", server.client_config("/seen"), json!({}))];
    configure(&handle, "MutatingWebhookConfiguration", &hooks).await;
    let (code, created) = call_as_admin(
        &handle,
        Method::POST,
        CONFIG_MAPS,
        &config_map("a", json!({ "hook": "seen", "do": "lose" })),
    )
    .await;
    assert_eq!(
        (code, &created["kind"], &created["dota"]),
        (201, &json!("ConfigMap"), &Value::Null),
        "{created}"
    );
}

#[tokio::test]
async fn injected_container_is_defaulted_by_reinvoked_plugins() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    let service_account = json!({ "metadata": { "name": "default" } });
    assert_eq!(
        call_as_admin(
            &handle,
            Method::POST,
            "/api/v1/namespaces/default/serviceaccounts",
            &service_account
        )
        .await
        .0,
        201
    );
    let range = json!({
        "metadata": { "name": "r" },
        "spec": { "limits": [{ "type": "Container", "default": { "cpu": "500m" } }] },
    });
    assert_eq!(
        call_as_admin(&handle, Method::POST, "/api/v1/namespaces/default/limitranges", &range)
            .await
            .0,
        201
    );
    let rules = json!([{
        "operations": ["CREATE"],
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "resources": ["pods"],
    }]);
    let on_pods = |name: &str, path: &str, policy: &str| {
        hook(
            name,
            server.client_config(path),
            json!({ "objectSelector": {}, "rules": rules, "reinvocationPolicy": policy }),
        )
    };
    let hooks = [
        on_pods("mounts.example.com", "/mounts", "IfNeeded"),
        on_pods("sidecar.example.com", "/sidecar", "Never"),
    ];
    configure(&handle, "MutatingWebhookConfiguration", &hooks).await;

    let pod = json!({
        "metadata": { "name": "a" },
        "spec": { "containers": [{ "name": "own", "image": "x" }] },
    });
    let (code, pod) =
        call_as_admin(&handle, Method::POST, "/api/v1/namespaces/default/pods", &pod).await;
    assert_eq!(code, 201, "{pod}");
    let containers = pod["spec"]["containers"].as_array().unwrap();
    assert_eq!(
        containers.len(),
        2,
        "a webhook with reinvocationPolicy Never is not reinvoked: {pod}"
    );
    let volumes = pod["spec"]["volumes"].as_array().unwrap();
    assert_eq!(volumes.len(), 1, "{pod}");
    for container in containers {
        assert_eq!(container["volumeMounts"][0]["name"], volumes[0]["name"], "{pod}");
        assert_eq!(container["resources"]["limits"]["cpu"], "500m", "{pod}");
    }
    assert_eq!(
        pod["metadata"]["annotations"]["mounts"], "2",
        "the IfNeeded webhook is reinvoked with the injected container: {pod}"
    );
}
