//! Tests of the events that requests produce in the audit log file.
#![allow(clippy::unwrap_used)]

use http::{Method, Request, StatusCode};
use serde_json::{Value, json};

use super::*;
use crate::{auth::UserInfo, service::Handle, testing};

const POLICY: &str = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], \
                      rules: [{level: None, users: [system:apiserver]}, {level: RequestResponse, \
                      resources: [{group: '', resources: [configmaps]}]}, {level: Metadata}]}";

struct AuditedServer {
    handle: Handle,
    directory: tempfile::TempDir,
}

async fn start_server() -> AuditedServer {
    start_server_with(POLICY).await
}

async fn start_server_with(policy: &str) -> AuditedServer {
    let directory = tempfile::tempdir().unwrap();
    let settings = FileSettings::new(directory.path().join("audit.log"));
    let log =
        Log::new(Policy::parse(policy.as_bytes()).unwrap()).with_file(settings).await.unwrap();
    let handle =
        testing::server_with(crate::service::Options { audit: Some(log), ..testing::options() })
            .await;
    AuditedServer { handle, directory }
}

impl AuditedServer {
    /// Waits until the log has `count` events and returns them.
    async fn events(&self, count: usize) -> Vec<Value> {
        let path = self.directory.path().join("audit.log");
        testing::eventually(async || {
            let text = tokio::fs::read_to_string(&path).await.ok()?;
            let lines: Vec<Value> =
                text.lines().filter_map(|line| serde_json::from_str(line).ok()).collect();
            (lines.len() == count).then_some(lines)
        })
        .await
    }

    async fn request_as(
        &self,
        user: &UserInfo,
        method: Method,
        path: &str,
        body: &Value,
    ) -> (StatusCode, Value) {
        testing::call(&self.handle, user, method, path, body).await
    }
}

fn admin() -> UserInfo {
    UserInfo::authenticated("jane", ["system:masters"])
}

#[tokio::test]
async fn requests_are_logged_as_json_lines() {
    let log = start_server().await;
    let config_map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "a"},
        "data": {"k": "v"},
    });
    let (code, body) = log
        .request_as(&admin(), Method::POST, "/api/v1/namespaces/default/configmaps", &config_map)
        .await;
    assert_eq!(code, StatusCode::CREATED, "{body}");
    log.request_as(&admin(), Method::GET, "/version", &json!(null)).await;
    let lines = log.events(2).await;
    let created = &lines[0];
    assert_eq!(
        (&created["stage"], &created["level"]),
        (&json!("ResponseComplete"), &json!("RequestResponse"))
    );
    assert_eq!(
        (&created["user"]["username"], &created["verb"]),
        (&json!("jane"), &json!("create"))
    );
    let expected =
        json!({"resource": "configmaps", "namespace": "default", "name": "a", "apiVersion": "v1"});
    assert_eq!(
        created["objectRef"], expected,
        "the name of a created object comes from the request body"
    );
    assert_eq!(created["annotations"]["authorization.k8s.io/decision"], "allow");
    assert_eq!(
        (&created["requestObject"]["data"]["k"], &created["responseStatus"]["code"]),
        (&json!("v"), &json!(201))
    );
    assert!(created["responseObject"]["metadata"]["uid"].is_string());
    assert_eq!(
        (&lines[1]["requestURI"], &lines[1]["level"]),
        (&json!("/version"), &json!("Metadata"))
    );
    assert!(lines[1].get("requestObject").is_none());
}

#[tokio::test]
async fn patch_bodies_are_logged_and_whitespace_does_not_cause_truncation() {
    let log = start_server().await;
    let path = "/api/v1/namespaces/default/configmaps";
    let send = async |method: Method, path: &str, media_type: &str, body: String| {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", media_type)
            .body(body.into())
            .unwrap();
        let response = log.handle.call(admin(), request).await;
        assert!(response.status().is_success(), "{path}: {}", response.status());
    };
    let config_map =
        |value: &str| json!({"metadata": {"name": "a"}, "data": {"k": value}}).to_string();
    send(
        Method::POST,
        path,
        "application/json",
        format!("{}{}", " ".repeat(300 << 10), config_map("v")),
    )
    .await;
    send(
        Method::PATCH,
        &format!("{path}/a"),
        "application/merge-patch+json",
        json!({"data": {"k": "w"}}).to_string(),
    )
    .await;
    let operations = json!([{"op": "remove", "path": "/data/k"}]);
    send(
        Method::PATCH,
        &format!("{path}/a"),
        "application/json-patch+json",
        operations.to_string(),
    )
    .await;
    let applied = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {l: x}}".to_owned();
    send(
        Method::PATCH,
        &format!("{path}/a?fieldManager=m"),
        "application/apply-patch+yaml",
        applied,
    )
    .await;
    send(Method::PUT, &format!("{path}/a"), "application/json", config_map(&"v".repeat(300 << 10)))
        .await;
    let events = log.events(5).await;
    let sent = |index: usize| &events[index]["requestObject"];
    assert_eq!((&sent(0)["data"]["k"], &sent(1)["data"]["k"]), (&json!("v"), &json!("w")));
    assert_eq!((sent(2), &sent(3)["data"]["l"]), (&operations, &json!("x")));
    let truncated =
        |index: usize| events[index]["annotations"].get("audit.k8s.io/truncated").cloned();
    assert_eq!(
        (truncated(3), truncated(4)),
        (None, Some(json!("true"))),
        "only the oversized body is annotated as truncated"
    );
}

#[tokio::test]
async fn denials_and_admission_annotations_are_logged() {
    let log = start_server().await;
    let unprivileged = UserInfo::authenticated("joe", [""; 0]);
    log.request_as(
        &unprivileged,
        Method::GET,
        "/api/v1/namespaces/default/secrets/a",
        &json!(null),
    )
    .await;
    let labels = json!({"pod-security.kubernetes.io/audit": "baseline"});
    log.request_as(
        &admin(),
        Method::POST,
        "/api/v1/namespaces",
        &json!({"metadata": {"name": "a", "labels": labels}}),
    )
    .await;
    let service_account = json!({"metadata": {"name": "default"}});
    log.request_as(
        &UserInfo::apiserver(),
        Method::POST,
        "/api/v1/namespaces/a/serviceaccounts",
        &service_account,
    )
    .await;
    let pod = json!({
        "metadata": {"name": "p"},
        "spec": {"hostPID": true, "containers": [{"name": "c", "image": "a"}]},
    });
    let (code, body) =
        log.request_as(&admin(), Method::POST, "/api/v1/namespaces/a/pods", &pod).await;
    assert_eq!(code, StatusCode::CREATED, "{body}");
    let events = log.events(3).await;
    let denied = &events[0];
    assert_eq!(
        (&denied["responseStatus"]["reason"], &denied["responseStatus"]["code"]),
        (&json!("Forbidden"), &json!(403))
    );
    assert!(
        denied["responseStatus"]["message"].as_str().unwrap().contains("cannot get resource"),
        "{denied}"
    );
    assert_eq!(denied["annotations"]["authorization.k8s.io/decision"], "forbid");
    let annotations = &events[2]["annotations"];
    assert_eq!(annotations["pod-security.kubernetes.io/enforce-policy"], "privileged:latest");
    let violations =
        "would violate PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";
    assert_eq!(annotations["pod-security.kubernetes.io/audit-violations"], violations);
}

#[tokio::test]
async fn watch_is_logged_at_response_started_and_response_complete() {
    let log = start_server().await;
    let request = Request::get("/api/v1/namespaces/default/secrets?watch=true")
        .body(bytes::Bytes::new())
        .unwrap();
    let watch = log.handle.call(admin(), request).await;
    assert_eq!(log.events(1).await[0]["stage"], "ResponseStarted");
    drop(watch);
    let events = log.events(2).await;
    assert_eq!(
        (&events[1]["stage"], &events[1]["responseStatus"]["code"]),
        (&json!("ResponseComplete"), &json!(200))
    );
    assert_eq!(events[0]["auditID"], events[1]["auditID"]);
}

#[tokio::test]
async fn impersonated_user_and_constraint_are_logged() {
    let log = start_server().await;
    let post = async |path: &str, object: Value| {
        log.request_as(&UserInfo::apiserver(), Method::POST, path, &object).await
    };
    let rules = json!([
        {
            "apiGroups": ["authentication.k8s.io"],
            "resources": ["users"],
            "verbs": ["impersonate:user-info"],
        },
        {"nonResourceURLs": ["*"], "verbs": ["impersonate-on:user-info:get"]},
    ]);
    let group = "rbac.authorization.k8s.io";
    let name = "speakers";
    post(
        &format!("/apis/{group}/v1/clusterroles"),
        json!({"metadata": {"name": name}, "rules": rules}),
    )
    .await;
    let subject = json!({"kind": "User", "name": "joe", "apiGroup": group});
    let role = json!({"kind": "ClusterRole", "name": name, "apiGroup": group});
    let binding = json!({"metadata": {"name": name}, "subjects": [subject], "roleRef": role});
    post(&format!("/apis/{group}/v1/clusterrolebindings"), binding).await;
    let joe = UserInfo::authenticated("joe", [""; 0]);
    for (other, extra_uid) in [("ann", None), ("ann", Some("7"))] {
        let mut request = Request::get("/version").header("impersonate-user", other);
        if let Some(uid) = extra_uid {
            request = request.header("impersonate-uid", uid);
        }
        log.handle.call(joe.clone(), request.body(bytes::Bytes::new()).unwrap()).await;
    }
    let events = log.events(2).await;
    assert_eq!(
        (&events[0]["user"]["username"], &events[0]["impersonatedUser"]["username"]),
        (&json!("joe"), &json!("ann"))
    );
    assert_eq!(
        events[0]["authenticationMetadata"]["impersonationConstraint"],
        "impersonate:user-info"
    );
    assert_eq!(
        (&events[1]["responseStatus"]["code"], events[1].get("impersonatedUser")),
        (&json!(403), None),
        "{}",
        events[1]
    );
}

#[tokio::test]
async fn failed_authentication_is_logged() {
    let log = start_server().await;
    let info = crate::request::RequestInfo::parse(&Method::GET, &"/api/v1/pods".parse().unwrap());
    let headers =
        [(http::header::AUTHORIZATION, "Bearer x".parse().unwrap())].into_iter().collect();
    log.handle.server().record_unauthenticated(
        &info,
        &headers,
        None,
        &kontiki_api::status::Status::unauthorized(),
    );
    let event = &log.events(1).await[0];
    let expected =
        json!({"metadata": {}, "message": "Authentication failed, attempted: bearer", "code": 401});
    assert_eq!((&event["responseStatus"], &event["user"]), (&expected, &json!({})));
}

#[tokio::test]
async fn webhook_annotation_index_counts_non_matching_webhooks() {
    let log = start_server().await;
    let hook = |plural: &str| {
        let rules = json!([{
            "operations": ["CREATE"],
            "apiGroups": [""],
            "apiVersions": ["v1"],
            "resources": [plural],
        }]);
        json!({
            "name": format!("{plural}.example.com"),
            "rules": rules,
            "failurePolicy": "Ignore",
            "sideEffects": "None",
            "admissionReviewVersions": ["v1"],
            "clientConfig": {"service": {"namespace": "default", "name": "missing"}},
        })
    };
    for (name, hooks) in
        [("a", json!([hook("pods")])), ("b", json!([hook("secrets"), hook("configmaps")]))]
    {
        let path = "/apis/admissionregistration.k8s.io/v1/mutatingwebhookconfigurations";
        log.request_as(
            &UserInfo::apiserver(),
            Method::POST,
            path,
            &json!({"metadata": {"name": name}, "webhooks": hooks}),
        )
        .await;
    }
    log.handle.server().storage.catch_up().await.unwrap();
    log.request_as(
        &admin(),
        Method::POST,
        "/api/v1/namespaces/default/configmaps",
        &json!({"metadata": {"name": "m"}}),
    )
    .await;
    let annotations = &log.events(1).await[0]["annotations"];
    assert_eq!(
        annotations["failed-open.mutation.webhook.admission.k8s.io/round_0_index_2"],
        "configmaps.example.com",
        "{annotations}"
    );
}

#[tokio::test]
async fn name_field_selector_is_audited_as_read_of_that_object() {
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], \
                  rules: [{level: Metadata, resources: [{resources: [secrets], resourceNames: \
                  [a]}]}]}";
    let log = start_server_with(policy).await;
    for name in ["b", "a"] {
        let path =
            format!("/api/v1/namespaces/default/secrets?fieldSelector=metadata.name%3D{name}");
        log.request_as(&admin(), Method::GET, &path, &json!(null)).await;
    }
    let events = log.events(1).await;
    assert_eq!(
        (&events[0]["verb"], &events[0]["objectRef"]["name"]),
        (&json!("list"), &json!("a"))
    );
}

#[tokio::test]
async fn event_has_raw_uri_source_ips_and_truncated_user_agent() {
    let log = start_server().await;
    let uri = "/api/v1/namespaces/default/pods/p/exec?command=a%26container%3Db&command=%2Fc";
    let request = Request::get(uri)
        .header("user-agent", "x".repeat(100_000))
        .header("x-forwarded-for", "10.0.0.7, nobody, 10.0.0.8")
        .header("x-real-ip", "10.0.0.7")
        .extension("10.0.0.9:1234".parse::<std::net::SocketAddr>().unwrap());
    log.handle.call(admin(), request.body(bytes::Bytes::new()).unwrap()).await;
    let events = log.events(2).await;
    assert_eq!(events[1]["requestURI"], uri);
    assert_eq!(events[1]["userAgent"], format!("{}...TRUNCATED", "x".repeat(1024)));
    assert_eq!(events[1]["sourceIPs"], json!(["10.0.0.7", "10.0.0.8", "10.0.0.9"]));
}

#[tokio::test]
async fn omit_managed_fields_applies_to_lists_and_tables() {
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], \
                  omitManagedFields: true, rules: [{level: RequestResponse, users: [jane]}]}";
    let log = start_server_with(policy).await;
    let path = "/api/v1/namespaces/default/configmaps";
    let config_map = json!({"metadata": {"name": "a"}, "data": {"k": "v"}});
    let (_, created) = log
        .request_as(
            &UserInfo::apiserver(),
            Method::POST,
            &format!("{path}?fieldManager=m"),
            &config_map,
        )
        .await;
    assert!(created["metadata"]["managedFields"].is_array(), "{created}");
    for accept in ["application/json", "application/json;as=Table;v=v1;g=meta.k8s.io"] {
        let request =
            Request::get(path).header("accept", accept).body(bytes::Bytes::new()).unwrap();
        log.handle.call(admin(), request).await;
    }
    let events = log.events(2).await;
    for object in [
        &events[0]["responseObject"]["items"][0],
        &events[1]["responseObject"]["rows"][0]["object"],
    ] {
        assert_eq!(
            (&object["metadata"]["name"], object["metadata"].get("managedFields")),
            (&json!("a"), None)
        );
    }
}
