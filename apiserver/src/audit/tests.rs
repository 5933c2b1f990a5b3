//! Tests of the events that requests produce in the audit log file.
#![allow(clippy::unwrap_used)]

use http::{Method, Request, StatusCode};
use serde_json::{Value, json};

use super::*;
use crate::{auth::UserInfo, service::Handle, testing};

const POLICY: &str = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], \
                      rules: [{level: None, users: [system:apiserver]}, {level: RequestResponse, \
                      resources: [{group: '', resources: [configmaps]}]}, {level: Metadata}]}";

struct Recorded {
    handle: Handle,
    directory: tempfile::TempDir,
}

async fn recorded() -> Recorded {
    recorded_by(POLICY).await
}

async fn recorded_by(policy: &str) -> Recorded {
    let directory = tempfile::tempdir().unwrap();
    let place = FileSettings::new(directory.path().join("audit.log"));
    let log = Log::new(Policy::parse(policy.as_bytes()).unwrap()).to_file(place).await.unwrap();
    let handle =
        testing::server_with(crate::service::Options { audit: Some(log), ..testing::options() })
            .await;
    Recorded { handle, directory }
}

impl Recorded {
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

    async fn ask(
        &self,
        user: &UserInfo,
        method: Method,
        path: &str,
        body: &Value,
    ) -> (StatusCode, Value) {
        testing::call(&self.handle, user, method, path, body).await
    }
}

fn master() -> UserInfo {
    UserInfo::authenticated("jane", ["system:masters"])
}

#[tokio::test]
async fn requests_are_logged_as_json_lines() {
    let log = recorded().await;
    let map = json!({
        "apiVersion": "v1",
        "kind": "ConfigMap",
        "metadata": {"name": "a"},
        "data": {"k": "v"},
    });
    let (code, body) =
        log.ask(&master(), Method::POST, "/api/v1/namespaces/default/configmaps", &map).await;
    assert_eq!(code, StatusCode::CREATED, "{body}");
    log.ask(&master(), Method::GET, "/version", &json!(null)).await;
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
    let log = recorded().await;
    let path = "/api/v1/namespaces/default/configmaps";
    let send = async |method: Method, path: &str, media: &str, body: String| {
        let request = Request::builder()
            .method(method)
            .uri(path)
            .header("content-type", media)
            .body(body.into())
            .unwrap();
        let answer = log.handle.call(master(), request).await;
        assert!(answer.status().is_success(), "{path}: {}", answer.status());
    };
    let map = |value: &str| json!({"metadata": {"name": "a"}, "data": {"k": value}}).to_string();
    send(Method::POST, path, "application/json", format!("{}{}", " ".repeat(300 << 10), map("v")))
        .await;
    send(
        Method::PATCH,
        &format!("{path}/a"),
        "application/merge-patch+json",
        json!({"data": {"k": "w"}}).to_string(),
    )
    .await;
    let steps = json!([{"op": "remove", "path": "/data/k"}]);
    send(Method::PATCH, &format!("{path}/a"), "application/json-patch+json", steps.to_string())
        .await;
    let applied = "{apiVersion: v1, kind: ConfigMap, metadata: {name: a}, data: {l: x}}".to_owned();
    send(
        Method::PATCH,
        &format!("{path}/a?fieldManager=m"),
        "application/apply-patch+yaml",
        applied,
    )
    .await;
    send(Method::PUT, &format!("{path}/a"), "application/json", map(&"v".repeat(300 << 10))).await;
    let events = log.events(5).await;
    let sent = |index: usize| &events[index]["requestObject"];
    assert_eq!((&sent(0)["data"]["k"], &sent(1)["data"]["k"]), (&json!("v"), &json!("w")));
    assert_eq!((sent(2), &sent(3)["data"]["l"]), (&steps, &json!("x")));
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
    let log = recorded().await;
    let nobody = UserInfo::authenticated("joe", [""; 0]);
    log.ask(&nobody, Method::GET, "/api/v1/namespaces/default/secrets/a", &json!(null)).await;
    let labels = json!({"pod-security.kubernetes.io/audit": "baseline"});
    log.ask(
        &master(),
        Method::POST,
        "/api/v1/namespaces",
        &json!({"metadata": {"name": "a", "labels": labels}}),
    )
    .await;
    let account = json!({"metadata": {"name": "default"}});
    log.ask(&UserInfo::apiserver(), Method::POST, "/api/v1/namespaces/a/serviceaccounts", &account)
        .await;
    let pod = json!({
        "metadata": {"name": "p"},
        "spec": {"hostPID": true, "containers": [{"name": "c", "image": "a"}]},
    });
    let (code, body) = log.ask(&master(), Method::POST, "/api/v1/namespaces/a/pods", &pod).await;
    assert_eq!(code, StatusCode::CREATED, "{body}");
    let events = log.events(3).await;
    let refused = &events[0];
    assert_eq!(
        (&refused["responseStatus"]["reason"], &refused["responseStatus"]["code"]),
        (&json!("Forbidden"), &json!(403))
    );
    assert!(
        refused["responseStatus"]["message"].as_str().unwrap().contains("cannot get resource"),
        "{refused}"
    );
    assert_eq!(refused["annotations"]["authorization.k8s.io/decision"], "forbid");
    let noted = &events[2]["annotations"];
    assert_eq!(noted["pod-security.kubernetes.io/enforce-policy"], "privileged:latest");
    let violations =
        "would violate PodSecurity \"baseline:latest\": host namespaces (hostPID=true)";
    assert_eq!(noted["pod-security.kubernetes.io/audit-violations"], violations);
}

#[tokio::test]
async fn watch_is_logged_at_response_started_and_response_complete() {
    let log = recorded().await;
    let request = Request::get("/api/v1/namespaces/default/secrets?watch=true")
        .body(bytes::Bytes::new())
        .unwrap();
    let watch = log.handle.call(master(), request).await;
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
    let log = recorded().await;
    let post = async |path: &str, object: Value| {
        log.ask(&UserInfo::apiserver(), Method::POST, path, &object).await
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
    for (other, more) in [("ann", None), ("ann", Some("7"))] {
        let mut request = Request::get("/version").header("impersonate-user", other);
        if let Some(uid) = more {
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
    let log = recorded().await;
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
    let log = recorded().await;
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
        log.ask(
            &UserInfo::apiserver(),
            Method::POST,
            path,
            &json!({"metadata": {"name": name}, "webhooks": hooks}),
        )
        .await;
    }
    log.handle.server().storage.catch_up().await.unwrap();
    log.ask(
        &master(),
        Method::POST,
        "/api/v1/namespaces/default/configmaps",
        &json!({"metadata": {"name": "m"}}),
    )
    .await;
    let noted = &log.events(1).await[0]["annotations"];
    assert_eq!(
        noted["failed-open.mutation.webhook.admission.k8s.io/round_0_index_2"],
        "configmaps.example.com",
        "{noted}"
    );
}

#[tokio::test]
async fn name_field_selector_is_audited_as_read_of_that_object() {
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], \
                  rules: [{level: Metadata, resources: [{resources: [secrets], resourceNames: \
                  [a]}]}]}";
    let log = recorded_by(policy).await;
    for name in ["b", "a"] {
        let path =
            format!("/api/v1/namespaces/default/secrets?fieldSelector=metadata.name%3D{name}");
        log.ask(&master(), Method::GET, &path, &json!(null)).await;
    }
    let events = log.events(1).await;
    assert_eq!(
        (&events[0]["verb"], &events[0]["objectRef"]["name"]),
        (&json!("list"), &json!("a"))
    );
}

#[tokio::test]
async fn event_has_raw_uri_source_ips_and_truncated_user_agent() {
    let log = recorded().await;
    let uri = "/api/v1/namespaces/default/pods/p/exec?command=a%26container%3Db&command=%2Fc";
    let request = Request::get(uri)
        .header("user-agent", "x".repeat(100_000))
        .header("x-forwarded-for", "10.0.0.7, nobody, 10.0.0.8")
        .header("x-real-ip", "10.0.0.7")
        .extension("10.0.0.9:1234".parse::<std::net::SocketAddr>().unwrap());
    log.handle.call(master(), request.body(bytes::Bytes::new()).unwrap()).await;
    let events = log.events(2).await;
    assert_eq!(events[1]["requestURI"], uri);
    assert_eq!(events[1]["userAgent"], format!("{}...TRUNCATED", "x".repeat(1024)));
    assert_eq!(events[1]["sourceIPs"], json!(["10.0.0.7", "10.0.0.8", "10.0.0.9"]));
}

#[tokio::test]
async fn omit_managed_fields_applies_to_lists_and_tables() {
    let policy = "{apiVersion: audit.k8s.io/v1, kind: Policy, omitStages: [RequestReceived], \
                  omitManagedFields: true, rules: [{level: RequestResponse, users: [jane]}]}";
    let log = recorded_by(policy).await;
    let path = "/api/v1/namespaces/default/configmaps";
    let map = json!({"metadata": {"name": "a"}, "data": {"k": "v"}});
    let (_, made) = log
        .ask(&UserInfo::apiserver(), Method::POST, &format!("{path}?fieldManager=m"), &map)
        .await;
    assert!(made["metadata"]["managedFields"].is_array(), "{made}");
    for accept in ["application/json", "application/json;as=Table;v=v1;g=meta.k8s.io"] {
        let request =
            Request::get(path).header("accept", accept).body(bytes::Bytes::new()).unwrap();
        log.handle.call(master(), request).await;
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
