//! Tests with real webhook servers (TLS on loopback), called by an API server with an in-memory
//! store.
#![allow(clippy::unwrap_used)]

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

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const CONFIGURATIONS: &str = "/apis/admissionregistration.k8s.io/v1";

async fn ask(handle: &Handle, method: Method, path: &str, body: &Value) -> (u16, Value) {
    let (code, body) =
        call(handle, &UserInfo::authenticated("ann", ["system:masters"]), method, path, body).await;
    (code.as_u16(), body)
}

fn map(name: &str, labels: Value) -> Value {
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
            let who = &review["request"]["userInfo"]["username"];
            response["status"] =
                json!({ "code": 418, "message": format!("{who} may not"), "reason": "Teapot" });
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
                json!(request.uri().query().is_some_and(|query| query.len() == "timeout=9s".len()))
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

fn hook(name: &str, client: Value, own: Value) -> Value {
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
    for (field, value) in own.as_object().into_iter().flatten() {
        hook[field] = value.clone();
    }
    hook
}

/// Creates a webhook configuration and waits until it is cached, and thus in effect.
async fn configure(handle: &Handle, kind: &str, hooks: &[Value]) {
    let plural = format!("{}s", kind.to_lowercase());
    let body = json!({ "metadata": { "name": "hooks" }, "webhooks": hooks });
    let (code, body) =
        ask(handle, Method::POST, &format!("{CONFIGURATIONS}/{plural}"), &body).await;
    assert_eq!(code, 201, "{body}");
    let revision: i64 = body["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    handle.server().storage.wait_for(revision).await.unwrap();
}

#[tokio::test]
async fn validating_webhooks_deny_and_honour_failure_policy() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    let at = |path: &str| server.client_config(path);
    let mut stranger = at("/deny");
    stranger["caBundle"] = json!(TestCa::new().bundle());
    let ignored = json!({ "failurePolicy": "Ignore" });
    let quick = json!({ "timeoutSeconds": 1 });
    let condition = json!([{ "name": "named", "expression": "object.metadata.name != 'spared'" }]);
    let hooks = [
        hook("deny.example.com", at("/deny"), json!({ "matchConditions": condition })),
        hook("silent.example.com", at("/silent"), quick),
        hook(
            "late.example.com",
            at("/silent"),
            json!({ "timeoutSeconds": 1, "failurePolicy": "Ignore" }),
        ),
        hook("broken.example.com", at("/broken"), json!({})),
        hook("spared.example.com", at("/broken"), ignored),
        hook("other.example.com", at("/other"), json!({})),
        hook("stranger.example.com", stranger, json!({})),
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
    let works = cases.map(|(name, label, code, words)| {
        let handle = &handle;
        async move {
            let (found, body) =
                ask(handle, Method::POST, MAPS, &map(name, json!({ "hook": label }))).await;
            let message = body["message"].as_str().unwrap_or_default();
            assert!(found == code && message.contains(words), "{name}: {found} {body}");
        }
    });
    futures::future::join_all(works).await;
    let (code, _) = ask(
        &handle,
        Method::PATCH,
        &format!("{MAPS}/unlabelled"),
        &json!({ "metadata": { "labels": { "hook": "deny" } } }),
    )
    .await;
    assert_eq!(code, 200, "the webhook's rules match only CREATE");
    let wrong = hook(
        "wrong.example.com",
        at("/deny"),
        json!({ "matchConditions": [{ "name": "x", "expression": "... [] bad" }] }),
    );
    let body = json!({ "metadata": { "name": "wrong" }, "webhooks": [wrong] });
    let (code, body) = ask(
        &handle,
        Method::POST,
        &format!("{CONFIGURATIONS}/validatingwebhookconfigurations"),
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
        let sent_request = &review["request"];
        let message = ["/name", "/resource/resource", "/subResource"]
            .map(|field| sent_request.pointer(field).and_then(Value::as_str));
        let status = json!({ "message": message.map(Option::unwrap_or_default).join("|") });
        let response = json!({ "uid": sent_request["uid"], "allowed": false, "status": status });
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
    let own = json!({ "rules": rules, "objectSelector": {} });
    let hook = hook("name.example.com", server.await.client_config("/"), own);
    configure(&handle, "ValidatingWebhookConfiguration", &[hook]).await;
    let binding = json!({ "metadata": { "name": "a" }, "target": { "kind": "Node", "name": "n" } });
    let review = json!({ "metadata": { "name": "a" }, "spec": { "token": "t" } });
    for (path, body, words) in [
        ("/api/v1/namespaces/default/bindings", &binding, "a|bindings|"),
        ("/api/v1/namespaces/default/pods/a/binding", &binding, "a|pods|binding"),
        ("/apis/authentication.k8s.io/v1/tokenreviews", &review, "a|tokenreviews|"),
    ] {
        let (code, body) = ask(&handle, Method::POST, path, body).await;
        let message = format!("admission webhook \"name.example.com\" denied the request: {words}");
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
    let (_, made) = ask(&handle, Method::POST, MAPS, &map("a", json!({}))).await;
    let revision: i64 = made["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    configure(&handle, "ValidatingWebhookConfiguration", &[deny]).await;
    handle.server().storage.wait_for(revision).await.unwrap();
    let path = format!("{MAPS}/a");
    let change = json!({ "data": { "a": "c" } });
    for (method, body) in
        [(Method::PATCH, change), (Method::DELETE, Value::Null), (Method::PUT, made)]
    {
        let before = reviews.load(Ordering::Relaxed);
        assert_eq!(ask(&handle, method.clone(), &path, &body).await.0, 418, "{method}");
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
    let (code, body) =
        ask(&handle, Method::POST, MAPS, &map("patched", json!({ "hook": "patch" }))).await;
    assert_eq!((code, &body["data"]), (201, &json!({ "a": "b", "mutated": "CREATE" })), "{body}");
    let (_, stored) = ask(&handle, Method::GET, &format!("{MAPS}/patched"), &Value::Null).await;
    assert_eq!(stored["data"]["mutated"], "CREATE");
    assert_eq!(stored["metadata"]["managedFields"][0]["operation"], "Update", "{stored}");
    let change = json!({ "data": { "c": "d" } });
    let (_, body) = ask(&handle, Method::PATCH, &format!("{MAPS}/patched"), &change).await;
    assert_eq!(body["data"], json!({ "a": "b", "c": "d", "mutated": "UPDATE" }), "{body}");
    let owned = &body["metadata"]["managedFields"][0]["fieldsV1"]["f:data"];
    assert_eq!(
        *owned,
        json!({ ".": {}, "f:a": {}, "f:c": {} }),
        "fields that a webhook adds have no manager"
    );
    let (_, body) = ask(&handle, Method::POST, MAPS, &map("plain", json!({}))).await;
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
    let (code, made) = ask(&handle, Method::POST, MAPS, &unnamed).await;
    assert_eq!((code, &made["data"]["seen"]), (201, &json!("0")), "{made}");
    assert!(
        made["metadata"]["name"].as_str().unwrap().starts_with("a-")
            && made["metadata"]["uid"].is_string(),
        "{made}"
    );
    for (what, code, words) in [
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
        let (found, body) =
            ask(&handle, Method::POST, MAPS, &map(what, json!({ "do": what }))).await;
        assert_eq!((found, body["message"].as_str().unwrap()), (code, words));
    }
}

#[tokio::test]
async fn kind_removed_by_webhook_is_restored() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    let hooks = [hook("seen.example.com", server.client_config("/seen"), json!({}))];
    configure(&handle, "MutatingWebhookConfiguration", &hooks).await;
    let (code, made) =
        ask(&handle, Method::POST, MAPS, &map("a", json!({ "hook": "seen", "do": "lose" }))).await;
    assert_eq!(
        (code, &made["kind"], &made["dota"]),
        (201, &json!("ConfigMap"), &Value::Null),
        "{made}"
    );
}

#[tokio::test]
async fn injected_container_is_defaulted_by_reinvoked_plugins() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    let account = json!({ "metadata": { "name": "default" } });
    assert_eq!(
        ask(&handle, Method::POST, "/api/v1/namespaces/default/serviceaccounts", &account).await.0,
        201
    );
    let range = json!({
        "metadata": { "name": "r" },
        "spec": { "limits": [{ "type": "Container", "default": { "cpu": "500m" } }] },
    });
    assert_eq!(
        ask(&handle, Method::POST, "/api/v1/namespaces/default/limitranges", &range).await.0,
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
    let (code, pod) = ask(&handle, Method::POST, "/api/v1/namespaces/default/pods", &pod).await;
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

/// A conversion webhook that maps `host` in `v1` to `address` in `v2` and back.
async fn converter(request: Request<Bytes>) -> Response<Full<Bytes>> {
    let review: Value = serde_json::from_slice(request.body()).unwrap();
    let wanted = &review["request"]["desiredAPIVersion"];
    let convert = |object: &Value| {
        let mut object = object.clone();
        let (from, to) =
            if wanted == "example.com/v2" { ("host", "address") } else { ("address", "host") };
        object["apiVersion"] = wanted.clone();
        // Makes a round trip observable.
        object["metadata"]["labels"]["via"] = json!(from);
        if let Some(value) = object["spec"].as_object_mut().and_then(|spec| spec.remove(from)) {
            object["spec"][to] = value;
        }
        object
    };
    let objects: Vec<Value> =
        review["request"]["objects"].as_array().unwrap().iter().map(convert).collect();
    let failed = objects.iter().any(|object| object["spec"]["bad"] == true);
    let result = if failed {
        json!({ "status": "Failure", "message": "no such address" })
    } else {
        json!({ "status": "Success" })
    };
    let response =
        json!({ "uid": review["request"]["uid"], "result": result, "convertedObjects": objects });
    answer_json(
        200,
        &json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "ConversionReview",
            "response": response,
        }),
    )
}

#[tokio::test]
async fn conversion_webhook_converts_between_versions() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, converter).await;
    let version = |name: &str, storage: bool, field: &str| {
        let mut spec = json!({
            "type": "object",
            "properties": { field: { "type": "string" }, "bad": { "type": "boolean" } },
        });
        if !storage {
            spec["properties"]["lost"] = json!({ "type": "string" });
            spec["properties"]["note"] =
                json!({ "type": "string", "default": "what is written in this version gets it" });
        }
        let schema =
            json!({ "openAPIV3Schema": { "type": "object", "properties": { "spec": spec } } });
        let selectable = json!([{ "jsonPath": format!(".spec.{field}") }]);
        json!({
            "name": name,
            "served": true,
            "storage": storage,
            "schema": schema,
            "selectableFields": selectable,
        })
    };
    let client = server.client_config("/convert");
    let definition = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": "links.example.com" },
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": { "plural": "links", "kind": "Link" },
            "versions": [version("v1", true, "host"), version("v2", false, "address")],
            "conversion": {
                "strategy": "Webhook",
                "webhook": { "clientConfig": client, "conversionReviewVersions": ["v1"] },
            },
        },
    });
    let (code, body) = ask(
        &handle,
        Method::POST,
        "/apis/apiextensions.k8s.io/v1/customresourcedefinitions",
        &definition,
    )
    .await;
    assert_eq!(code, 201, "{body}");
    let path = |version: &str| format!("/apis/example.com/{version}/namespaces/default/links");
    eventually(async || {
        (ask(&handle, Method::GET, &path("v2"), &Value::Null).await.0 == 200).then_some(())
    })
    .await;
    let link = json!({
        "apiVersion": "example.com/v1",
        "kind": "Link",
        "metadata": { "name": "a" },
        "spec": { "host": "h" },
    });
    let (code, body) = ask(&handle, Method::POST, &path("v1"), &link).await;
    assert_eq!(code, 201, "{body}");
    let (_, found) = ask(&handle, Method::GET, &format!("{}/a", path("v2")), &Value::Null).await;
    assert_eq!(
        (&found["spec"], &found["apiVersion"]),
        (&json!({ "address": "h" }), &json!("example.com/v2"))
    );
    let stored = ask(&handle, Method::GET, &format!("{}/a", path("v1")), &Value::Null).await;
    let change = json!({ "spec": { "address": "j" } });
    let dry = format!("{}/a?dryRun=All", path("v2"));
    let (code, shown) = ask(&handle, Method::PATCH, &dry, &change).await;
    assert_eq!((code, &shown["spec"]["address"]), (200, &json!("j")), "{shown}");
    assert_eq!(
        ask(&handle, Method::GET, &format!("{}/a", path("v1")), &Value::Null).await,
        stored,
        "a dry run stores nothing"
    );
    let second = json!({
        "apiVersion": "example.com/v2",
        "kind": "Link",
        "metadata": { "name": "b" },
        "spec": { "address": "i", "lost": "x" },
    });
    let (code, body) =
        ask(&handle, Method::POST, &format!("{}?dryRun=All", path("v2")), &second).await;
    assert_eq!(
        (code, &body["spec"]),
        (201, &json!({ "address": "i" })),
        "fields lost in conversion to the storage version are not returned: {body}"
    );
    let (code, body) = ask(&handle, Method::POST, &path("v2"), &second).await;
    assert_eq!((code, &body["spec"]), (201, &json!({ "address": "i" })), "{body}");
    let (_, list) = ask(&handle, Method::GET, &path("v1"), &Value::Null).await;
    let hosts: Vec<_> = list["items"]
        .as_array()
        .unwrap()
        .iter()
        .map(|item| item["spec"]["host"].as_str().unwrap())
        .collect();
    assert_eq!(hosts, ["h", "i"]);
    let by_address = format!("{}?fieldSelector=spec.address%3Di", path("v2"));
    let (_, selected) = ask(&handle, Method::GET, &by_address, &Value::Null).await;
    assert_eq!(selected["items"].as_array().unwrap().len(), 1, "{selected}");
    assert_eq!(
        selected["items"][0]["metadata"]["name"], "b",
        "field selectors apply to the requested version"
    );
    let (code, _) = ask(&handle, Method::DELETE, &by_address, &Value::Null).await;
    let (_, left) = ask(&handle, Method::GET, &path("v1"), &Value::Null).await;
    assert_eq!((code, left["items"].as_array().unwrap().len()), (200, 1), "{left}");
    let bad = json!({
        "apiVersion": "example.com/v2",
        "kind": "Link",
        "metadata": { "name": "c" },
        "spec": { "bad": true },
    });
    let (code, body) = ask(&handle, Method::POST, &path("v2"), &bad).await;
    assert!(
        code == 500 && body["message"].as_str().unwrap().contains("failed: no such address"),
        "{code} {body}"
    );
}

#[tokio::test]
async fn webhook_timeout_is_capped_by_request_deadline() {
    let handle = testing::server().await;
    let server = Extension::start(&["localhost"], None, webhook).await;
    configure(
        &handle,
        "ValidatingWebhookConfiguration",
        &[hook("hurry.example.com", server.client_config("/hurry"), json!({}))],
    )
    .await;
    for (parameter, expected) in [("", 400), ("?timeout=9s", 201)] {
        let response = ask(
            &handle,
            Method::POST,
            &format!("{MAPS}{parameter}"),
            &map("a", json!({ "hook": "hurry" })),
        )
        .await;
        assert_eq!(response.0, expected, "{}", response.1);
    }
}

#[tokio::test]
async fn short_request_timeout_does_not_bypass_fail_open_webhook() {
    let server = Extension::start(&["localhost"], None, webhook).await;
    for kind in ["MutatingWebhookConfiguration", "ValidatingWebhookConfiguration"] {
        let handle = testing::server().await;
        let hooks = [hook(
            "silent.example.com",
            server.client_config("/silent"),
            json!({ "failurePolicy": "Ignore" }),
        )];
        configure(&handle, kind, &hooks).await;
        let hurried = format!("{MAPS}?timeout=50ms");
        let (code, body) =
            ask(&handle, Method::POST, &hurried, &map("a", json!({ "hook": "silent" }))).await;
        assert_eq!(code, 504, "{kind}: {body}");
        assert_eq!(
            ask(&handle, Method::GET, &format!("{MAPS}/a"), &Value::Null).await.0,
            404,
            "{kind}"
        );
    }
}

#[tokio::test]
async fn webhook_calls_use_kubeconfig_credentials() {
    let server = Extension::start(&["localhost"], None, webhook).await;
    let webhooks = "{apiVersion: apiserver.config.k8s.io/v1, kind: WebhookAdmissionConfiguration, \
                    kubeConfigFile: /users}";
    let plugin = format!("{{name: ValidatingAdmissionWebhook, configuration: {webhooks}}}");
    let text = format!(
        "{{apiVersion: apiserver.k8s.io/v1alpha1, kind: AdmissionConfiguration, plugins: \
         [{plugin}]}}"
    );
    let users = format!(
        "{{users: [{{name: 'localhost:{}', user: {{token: mine}}}}, {{name: '*', user: {{token: \
         x}}}}]}}",
        server.port
    );
    let mut options = testing::options();
    options.settings.admission =
        crate::admission::Configuration::parse(text.as_bytes(), move |_| {
            Ok(users.clone().into_bytes())
        })
        .unwrap();
    let handle = testing::server_with(options).await;
    configure(
        &handle,
        "ValidatingWebhookConfiguration",
        &[hook("token.example.com", server.client_config("/token"), json!({}))],
    )
    .await;
    let (code, body) =
        ask(&handle, Method::POST, MAPS, &map("a", json!({ "hook": "token" }))).await;
    assert_eq!(code, 201, "{body}");
}

#[tokio::test]
async fn webhook_behind_kubernetes_service_is_called_over_loopback() {
    let handle = testing::server().await;
    let client = json!({
        "service": {
            "namespace": "default",
            "name": "kubernetes",
            "path": "/apis/validators.example.com/v1/reviews",
        },
    });
    configure(
        &handle,
        "ValidatingWebhookConfiguration",
        &[hook("itself.example.com", client, json!({}))],
    )
    .await;
    let (code, body) =
        ask(&handle, Method::POST, MAPS, &map("a", json!({ "hook": "itself" }))).await;
    let message = body["message"].as_str().unwrap();
    assert!(
        code == 500 && message.ends_with("the server could not find the requested resource"),
        "{code} {message}"
    );
}
