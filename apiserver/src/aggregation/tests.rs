//! Tests that register, call and remove an aggregated API server, through an API server with an
//! in-memory store.
#![allow(clippy::unwrap_used)]

use std::sync::{
    Arc,
    atomic::{AtomicUsize, Ordering},
};

use bytes::Bytes;
use http::{Method, Request, Response, StatusCode};
use http_body_util::Full;
use serde_json::{Value, json};

use super::Trust;
use crate::{
    auth::UserInfo,
    service::{Handle, Options},
    settings::Settings,
    testing::{
        self, call, eventually,
        extension::{CLIENT_NAME_HEADER, Extension, TestCa, json as answer_json},
        send,
    },
};

const API_SERVICES: &str = "/apis/apiregistration.k8s.io/v1/apiservices";
const FLUNDERS: &str = "/apis/wardle.example.com/v1alpha1/namespaces/default/flunders";

/// A sample aggregated API server: serves discovery and OpenAPI, and echoes requests for flunders.
async fn sample_apiserver(request: Request<Bytes>) -> Response<Full<Bytes>> {
    let header_values = |name: &str| {
        let values = request.headers().get_all(name).iter();
        values.map(|value| value.to_str().unwrap().to_owned()).collect::<Vec<_>>()
    };
    match request.uri().path() {
        "/apis/wardle.example.com/v1alpha1" => answer_json(
            200,
            &json!({
                "kind": "APIResourceList",
                "groupVersion": "wardle.example.com/v1alpha1",
                "resources": [
                    {
                        "name": "flunders",
                        "singularName": "flunder",
                        "namespaced": true,
                        "kind": "Flunder",
                        "verbs": ["get", "list"],
                    },
                ],
            }),
        ),
        "/openapi/v3" => {
            let path = "apis/wardle.example.com/v1alpha1";
            answer_json(
                200,
                &json!({
                    "paths": {
                        path: { "serverRelativeURL": format!("/openapi/v3/{path}?hash=1") },
                    },
                }),
            )
        }
        "/openapi/v3/apis/wardle.example.com/v1alpha1" => {
            answer_json(200, &json!({ "openapi": "3.0.0", "mine": true }))
        }
        "/openapi/v2" => answer_json(
            200,
            &json!({
                "paths": { "/apis/wardle.example.com/v1alpha1/flunders": {}, "/version": {} },
                "definitions": {},
            }),
        ),
        FLUNDERS => {
            let echoed = json!({
                "method": request.method().as_str(),
                "query": request.uri().query(),
                "body": String::from_utf8_lossy(request.body()),
                "user": header_values("x-remote-user"),
                "groups": header_values("x-remote-group"),
                "extra": header_values("x-remote-extra-scopes"),
                "authorization": header_values("authorization"),
                "client": header_values(CLIENT_NAME_HEADER),
            });
            answer_json(201, &echoed)
        }
        "/apis/wardle.example.com/v1alpha1/flunders" => Response::builder()
            .status(302)
            .header("location", "https://elsewhere/")
            .body(Full::default())
            .unwrap(),
        _ => answer_json(404, &json!({})),
    }
}

fn api_service(extension: &Extension) -> Value {
    json!({
        "apiVersion": "apiregistration.k8s.io/v1",
        "kind": "APIService",
        "metadata": { "name": "v1alpha1.wardle.example.com" },
        "spec": {
            "group": "wardle.example.com",
            "version": "v1alpha1",
            "groupPriorityMinimum": 2000,
            "versionPriority": 200,
            "service": { "namespace": "default", "name": "sample-api", "port": extension.port },
            "caBundle": extension.ca.bundle(),
        },
    })
}

async fn call_as_admin(handle: &Handle, method: Method, path: &str, body: &Value) -> (u16, Value) {
    let (code, body) = call(handle, &UserInfo::apiserver(), method, path, body).await;
    (code.as_u16(), body)
}

/// Waits until an APIService's `Available` condition has the reason `expected`.
async fn wait_for_reason(handle: &Handle, name: &str, expected: &str) -> Value {
    eventually(async || {
        let (_, service) =
            call_as_admin(handle, Method::GET, &format!("{API_SERVICES}/{name}"), &Value::Null)
                .await;
        let available = service["status"]["conditions"]
            .as_array()?
            .iter()
            .find(|entry| entry["type"] == "Available")?
            .clone();
        (available["reason"] == expected).then_some(available)
    })
    .await
}

#[tokio::test]
async fn aggregated_api_is_proxied_with_user_identity_and_listed_in_discovery() {
    let clients = TestCa::new();
    let identity = clients.sign("front-proxy-client", &[]);
    let trust = Trust { identity: Some(identity.resolver().unwrap()), ..Trust::default() };
    let handle = testing::server_with(Options { trust, ..testing::options() }).await;
    let extension =
        Extension::start(&["sample-api.default.svc"], Some(&clients), sample_apiserver).await;
    let (code, body) =
        call_as_admin(&handle, Method::POST, API_SERVICES, &api_service(&extension)).await;
    assert_eq!(code, 201, "{body}");
    let missing = wait_for_reason(&handle, "v1alpha1.wardle.example.com", "ServiceNotFound").await;
    assert_eq!(missing["message"], "service/sample-api in \"default\" is not present");
    let rejected = send(&handle, Method::GET, FLUNDERS, &[], Bytes::new()).await;
    assert_eq!(
        (rejected.code, rejected.body.as_ref()),
        (StatusCode::SERVICE_UNAVAILABLE, b"service unavailable\n".as_slice())
    );
    let (_, list) =
        call_as_admin(&handle, Method::GET, "/apis/wardle.example.com", &Value::Null).await;
    assert_eq!(list["preferredVersion"]["version"], "v1alpha1", "{list}");

    let service = json!({
        "metadata": { "name": "sample-api" },
        "spec": { "type": "ExternalName", "externalName": "localhost" },
    });
    let (code, body) =
        call_as_admin(&handle, Method::POST, "/api/v1/namespaces/default/services", &service).await;
    assert_eq!(code, 201, "{body}");
    let passed = wait_for_reason(&handle, "v1alpha1.wardle.example.com", "Passed").await;
    assert_eq!(
        (&passed["status"], &passed["message"]),
        (&json!("True"), &json!("all checks passed"))
    );

    // The condition reaches the caches shortly after it is visible in the store.
    let echoed = eventually(async || {
        let mut user = UserInfo::authenticated("ann", ["system:masters"]);
        user.extra.insert("scopes".to_owned(), vec!["a".to_owned()]);
        let request = Request::post(format!("{FLUNDERS}?pretty=true"))
            .header("authorization", "Bearer secret")
            .header("x-remote-user", "root")
            .body(Bytes::from_static(b"{\"a\":1}"))
            .unwrap();
        let response = handle.call(user, request).await;
        let code = response.status().as_u16();
        let body = http_body_util::BodyExt::collect(response.into_body()).await.unwrap().to_bytes();
        (code == 201).then(|| serde_json::from_slice::<Value>(&body).unwrap())
    })
    .await;
    let expected = json!({
        "method": "POST",
        "query": "pretty=true",
        "body": "{\"a\":1}",
        "user": ["ann"],
        "groups": ["system:masters", "system:authenticated"],
        "extra": ["a"],
        "authorization": [],
        "client": ["front-proxy-client"],
    });
    assert_eq!(echoed, expected);
    let redirected =
        send(&handle, Method::GET, "/apis/wardle.example.com/v1alpha1/flunders", &[], Bytes::new())
            .await;
    assert_eq!(redirected.code, StatusCode::BAD_GATEWAY);
    let unprivileged = UserInfo::authenticated("nobody", [""; 0]);
    let (code, _) = call(&handle, &unprivileged, Method::GET, FLUNDERS, &Value::Null).await;
    assert_eq!(code, StatusCode::FORBIDDEN, "the request is authorized before it is proxied");

    let accept = "application/json;g=apidiscovery.k8s.io;v=v2;as=APIGroupDiscoveryList";
    let groups = eventually(async || {
        let groups =
            send(&handle, Method::GET, "/apis", &[("accept", accept)], Bytes::new()).await.json();
        let entry_of_group = groups["items"]
            .as_array()?
            .iter()
            .find(|entry| entry["metadata"]["name"] == "wardle.example.com")?
            .clone();
        (entry_of_group["versions"][0]["freshness"] == "Current").then_some(entry_of_group)
    })
    .await;
    assert_eq!(groups["versions"][0]["resources"][0]["responseKind"]["kind"], "Flunder");
    let (_, list) =
        call_as_admin(&handle, Method::GET, "/apis/wardle.example.com/v1alpha1", &Value::Null)
            .await;
    assert_eq!(list["resources"][0]["name"], "flunders");
    let path = "apis/wardle.example.com/v1alpha1";
    let (_, index) = call_as_admin(&handle, Method::GET, "/openapi/v3", &Value::Null).await;
    assert_eq!(index["paths"][path]["serverRelativeURL"], format!("/openapi/v3/{path}?hash=1"));
    let (_, document) =
        call_as_admin(&handle, Method::GET, &format!("/openapi/v3/{path}"), &Value::Null).await;
    assert_eq!(document["mine"], true);
    let (_, document) = call_as_admin(&handle, Method::GET, "/openapi/v2", &Value::Null).await;
    assert!(
        document["paths"][format!("/{path}/flunders")].is_object()
            && document["paths"]["/apis/apps/v1/deployments"].is_object()
    );

    let (code, body) = call_as_admin(
        &handle,
        Method::DELETE,
        &format!("{API_SERVICES}/v1alpha1.wardle.example.com"),
        &Value::Null,
    )
    .await;
    assert_eq!(code, 200, "{body}");
    eventually(async || {
        (call_as_admin(&handle, Method::GET, FLUNDERS, &Value::Null).await.0 == 404).then_some(())
    })
    .await;
    let (code, _) =
        call_as_admin(&handle, Method::GET, "/apis/wardle.example.com", &Value::Null).await;
    assert_eq!(code, 404);
}

#[tokio::test]
async fn watches_on_unresponsive_backend_do_not_hold_flow_control_seats() {
    let settings = Settings { requests_max: 30, ..Settings::default() };
    let handle = testing::server_with(Options { settings, ..testing::options() }).await;
    let started = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&started);
    let unresponsive = move |request: Request<Bytes>| {
        let count = Arc::clone(&count);
        async move {
            if request.uri().query().is_some_and(|query| query.contains("watch")) {
                count.fetch_add(1, Ordering::SeqCst);
                std::future::pending::<()>().await;
            }
            sample_apiserver(request).await
        }
    };
    let extension = Extension::start(&["sample-api.default.svc"], None, unresponsive).await;
    let name = json!({
        "metadata": { "name": "sample-api" },
        "spec": { "type": "ExternalName", "externalName": "localhost" },
    });
    let rule = json!({ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] });
    let role =
        json!({ "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": "all" });
    let subject = json!({ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": "ann" });
    let binding = json!({ "metadata": { "name": "all" }, "roleRef": role, "subjects": [subject] });
    for (path, object) in [
        (
            "/apis/rbac.authorization.k8s.io/v1/clusterroles",
            json!({ "metadata": { "name": "all" }, "rules": [rule] }),
        ),
        ("/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding),
        ("/api/v1/namespaces/default/services", name),
        (API_SERVICES, api_service(&extension)),
    ] {
        let (code, body) = call_as_admin(&handle, Method::POST, path, &object).await;
        assert_eq!(code, 201, "{body}");
    }
    wait_for_reason(&handle, "v1alpha1.wardle.example.com", "Passed").await;
    eventually(async || {
        (call_as_admin(&handle, Method::GET, FLUNDERS, &Value::Null).await.0 == 201).then_some(())
    })
    .await;
    for _ in 0..40 {
        let handle = handle.clone();
        tokio::spawn(async move {
            let request =
                Request::get(format!("{FLUNDERS}?watch=true")).body(Bytes::new()).unwrap();
            handle.call(UserInfo::authenticated("ann", [""; 0]), request).await
        });
    }
    eventually(async || (started.load(Ordering::SeqCst) == 40).then_some(())).await;
}

#[tokio::test]
async fn backend_with_untrusted_certificate_is_unavailable() {
    let handle = testing::server().await;
    let extension = Extension::start(&["sample-api.default.svc"], None, sample_apiserver).await;
    let mut service = api_service(&extension);
    service["spec"]["caBundle"] = json!(TestCa::new().bundle());
    call_as_admin(&handle, Method::POST, API_SERVICES, &service).await;
    let name = json!({
        "metadata": { "name": "sample-api" },
        "spec": { "type": "ExternalName", "externalName": "localhost" },
    });
    call_as_admin(&handle, Method::POST, "/api/v1/namespaces/default/services", &name).await;
    let failed =
        wait_for_reason(&handle, "v1alpha1.wardle.example.com", "FailedDiscoveryCheck").await;
    let message = failed["message"].as_str().unwrap();
    assert!(message.contains("x509: certificate signed by unknown authority"), "{message}");
    let patch = json!({ "spec": { "caBundle": null, "insecureSkipTLSVerify": true } });
    let (code, body) = call_as_admin(
        &handle,
        Method::PATCH,
        &format!("{API_SERVICES}/v1alpha1.wardle.example.com"),
        &patch,
    )
    .await;
    assert_eq!(code, 200, "{body}");
    wait_for_reason(&handle, "v1alpha1.wardle.example.com", "Passed").await;
}

#[tokio::test]
async fn local_group_versions_have_api_services() {
    let handle = testing::server().await;
    let local = wait_for_reason(&handle, "v1.apps", "Local").await;
    assert_eq!(local["message"], "Local APIServices are always available");
    let (_, service) = call_as_admin(
        &handle,
        Method::GET,
        &format!("{API_SERVICES}/v2.autoscaling"),
        &Value::Null,
    )
    .await;
    assert_eq!(
        service["metadata"]["labels"]["kube-aggregator.kubernetes.io/automanaged"],
        "onstart"
    );
    assert_eq!(service["spec"]["groupPriorityMinimum"], 17_500);
    let version = json!({
        "name": "v1",
        "served": true,
        "storage": true,
        "schema": { "openAPIV3Schema": { "type": "object" } },
    });
    let crd = json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": { "name": "foos.example.com" },
        "spec": {
            "group": "example.com",
            "scope": "Namespaced",
            "names": { "plural": "foos", "kind": "Foo" },
            "versions": [version],
        },
    });
    let crds = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
    call_as_admin(&handle, Method::POST, crds, &crd).await;
    wait_for_reason(&handle, "v1.example.com", "Local").await;
    call_as_admin(&handle, Method::DELETE, &format!("{crds}/foos.example.com"), &Value::Null).await;
    let path = format!("{API_SERVICES}/v1.example.com");
    eventually(async || {
        (call_as_admin(&handle, Method::GET, &path, &Value::Null).await.0 == 404).then_some(())
    })
    .await;
}

#[tokio::test]
async fn metrics_api_is_served_without_api_service() {
    let handle = testing::server().await;
    let (_, groups) = call_as_admin(&handle, Method::GET, "/apis", &Value::Null).await;
    assert_eq!(groups["groups"].as_array().unwrap().last().unwrap()["name"], "metrics.k8s.io");
    let (_, list) =
        call_as_admin(&handle, Method::GET, "/apis/metrics.k8s.io/v1beta1", &Value::Null).await;
    assert_eq!(list["resources"][1]["kind"], "PodMetrics");
    let (code, body) =
        call_as_admin(&handle, Method::GET, "/apis/metrics.k8s.io/v1beta1/nodes/x", &Value::Null)
            .await;
    assert_eq!(
        (code, &body["message"]),
        (404, &json!("nodemetrics.metrics.k8s.io \"x\" not found"))
    );
    let (code, list) = call_as_admin(
        &handle,
        Method::GET,
        "/apis/metrics.k8s.io/v1beta1/pods?labelSelector=a%3Db",
        &Value::Null,
    )
    .await;
    assert_eq!(
        (code, &list["kind"], &list["items"]),
        (200, &json!("PodMetricsList"), &json!([])),
        "{list}"
    );
    let (code, _) =
        call_as_admin(&handle, Method::POST, "/apis/metrics.k8s.io/v1beta1/nodes", &json!({}))
            .await;
    assert_eq!(code, 405);
    let (_, document) = call_as_admin(
        &handle,
        Method::GET,
        "/openapi/v3/apis/metrics.k8s.io/v1beta1",
        &Value::Null,
    )
    .await;
    assert!(document["paths"]["/apis/metrics.k8s.io/v1beta1/nodes/{name}"]["get"].is_object());
}
