//! Tests of what a node can read of other nodes' pods, through the full request path.
#![allow(clippy::unwrap_used)]

use std::{collections::VecDeque, time::Duration};

use bytes::Bytes;
use http::{Method, Request};
use http_body_util::BodyExt;
use kontiki_api::object::{items, meta, text};
use serde_json::{Value, json};

use crate::{
    auth::{UserInfo, user::GROUP_NODES},
    bootstrap::node_grant,
    response::Body,
    service::Handle,
    testing,
};

const ALL_PODS: &str = "/api/v1/pods";
const PODS: &str = "/api/v1/namespaces/default/pods";
const POLICIES: &str = "/apis/networking.k8s.io/v1/namespaces/default/networkpolicies";

fn node(name: &str) -> UserInfo {
    UserInfo::authenticated(format!("system:node:{name}"), [GROUP_NODES])
}

async fn write(handle: &Handle, method: Method, path: &str, body: Value) {
    let (code, response) = testing::call(handle, &UserInfo::apiserver(), method, path, &body).await;
    assert!(code.is_success(), "{path}: {response}");
}

async fn get(handle: &Handle, user: &UserInfo, path: &str) -> (u16, Value) {
    let (code, response) = testing::call(handle, user, Method::GET, path, &Value::Null).await;
    (code.as_u16(), response)
}

/// Creates a pod without an address. Its `app` label and its port have the pod's name.
async fn create_pod(handle: &Handle, path: &str, name: &str, node: &str) {
    let env = json!([{"name": "KEY", "value": "private"}]);
    let ports = json!([{"name": name, "containerPort": 80}]);
    let pod = json!({
        "metadata": {"name": name, "labels": {"app": name}, "annotations": {"note": "private"}},
        "spec": {
            "nodeName": node,
            "containers": [{"name": "private", "image": "private", "env": env, "ports": ports}],
        },
    });
    write(handle, Method::POST, path, pod).await;
}

/// `db` runs on node `a`. `web`, `batch` and `kube-public/probe` run on node `b`.
async fn cluster() -> Handle {
    let handle = testing::server().await;
    node_grant::tests::create_role(&handle).await;
    for namespace in ["default", "kube-public"] {
        let path = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        write(&handle, Method::POST, &path, json!({"metadata": {"name": "default"}})).await;
    }
    for (path, name, node, ip) in [
        (PODS, "db", "a", "10.244.0.2"),
        (PODS, "web", "b", "10.244.1.2"),
        (PODS, "batch", "b", "10.244.1.3"),
        ("/api/v1/namespaces/kube-public/pods", "probe", "b", "10.244.1.4"),
    ] {
        create_pod(&handle, path, name, node).await;
        let status = json!({"status": {"podIP": ip, "podIPs": [{"ip": ip}]}});
        write(&handle, Method::PATCH, &format!("{path}/{name}/status"), status).await;
    }
    handle
}

fn app(name: &str) -> Value {
    json!({"matchLabels": {"app": name}})
}

fn ingress_from(peer: Value) -> Value {
    json!({"ingress": [{"from": [peer]}]})
}

fn labelled(app: &str) -> Value {
    json!({"metadata": {"labels": {"app": app}}})
}

/// Creates a policy that selects the pod `name` and has its name.
async fn create_policy(handle: &Handle, name: &str, mut spec: Value) {
    spec["podSelector"] = app(name);
    write(handle, Method::POST, POLICIES, json!({"metadata": {"name": name}, "spec": spec})).await;
}

fn watch_path(version: &str) -> String {
    format!(
        "{ALL_PODS}?watch=true&allowWatchBookmarks=true&timeoutSeconds=300&\
         resourceVersion={version}"
    )
}

/// A watch of node `a`.
struct Watcher {
    body: Body,
    events: VecDeque<Value>,
}

impl Watcher {
    async fn open(handle: &Handle, version: &str) -> Self {
        let response = handle
            .call(node("a"), Request::get(watch_path(version)).body(Bytes::new()).unwrap())
            .await;
        assert_eq!(response.status().as_u16(), 200);
        Self { body: response.into_body(), events: VecDeque::new() }
    }

    /// Checks the next event and returns its resource version.
    async fn expect(&mut self, event_type: &str, name: &str) -> String {
        if self.events.is_empty() {
            let frame = tokio::time::timeout(Duration::from_secs(30), self.body.frame())
                .await
                .unwrap()
                .unwrap()
                .unwrap();
            let data = frame.into_data().unwrap();
            self.events = std::str::from_utf8(&data)
                .unwrap()
                .lines()
                .map(|line| line.parse::<Value>().unwrap())
                .collect();
        }
        let event = self.events.pop_front().unwrap();
        assert_eq!((text(&event, "/type"), meta::name(&event["object"])), (event_type, name));
        assert!(!event.to_string().contains("private"), "{event}");
        text(&event, "/object/metadata/resourceVersion").to_owned()
    }
}

#[tokio::test]
async fn node_lists_only_its_pods_and_the_peers_of_their_policies() {
    let handle = cluster().await;
    // This policy selects no pod of node `a`.
    create_policy(&handle, "web", ingress_from(json!({"namespaceSelector": {}}))).await;
    let public = json!({"matchLabels": {"kubernetes.io/metadata.name": "kube-public"}});
    let block = json!({"ipBlock": {"cidr": "10.0.0.0/8"}});
    for (spec, expected) in [
        (json!({}), "db"),
        (json!({"ingress": [{"ports": [{"port": "web"}]}]}), "db"),
        (ingress_from(json!({"podSelector": app("web")})), "db web"),
        (ingress_from(json!({"podSelector": {}})), "batch db web"),
        (ingress_from(json!({"namespaceSelector": public})), "db probe"),
        (ingress_from(json!({"namespaceSelector": {}, "podSelector": app("probe")})), "db probe"),
        (json!({"egress": [{"to": [block]}]}), "db"),
        (json!({"egress": [{"to": [block], "ports": [{"port": "web"}]}]}), "db web"),
        (json!({"egress": [{"ports": [{"port": "probe"}]}]}), "db probe"),
        (
            json!({
                "egress": [{"to": [{"podSelector": app("web")}], "ports": [{"port": "probe"}]}],
            }),
            "db web",
        ),
        (json!({"policyTypes": ["Ingress"], "egress": [{"to": [{"podSelector": {}}]}]}), "db"),
    ] {
        create_policy(&handle, "db", spec.clone()).await;
        let (_, list) = get(&handle, &node("a"), "/api/v1/pods?limit=500").await;
        assert_eq!(
            items(&list, "/items").map(meta::name).collect::<Vec<_>>().join(" "),
            expected,
            "{spec}: {list}"
        );
        assert!(!list.to_string().contains("private"), "{list}");
        write(&handle, Method::DELETE, &format!("{POLICIES}/db"), Value::Null).await;
    }
}

#[tokio::test]
async fn node_reads_only_the_projection_of_a_peer() {
    let handle = cluster().await;
    create_policy(&handle, "db", ingress_from(json!({"podSelector": app("web")}))).await;
    let (_, list) = get(&handle, &node("a"), ALL_PODS).await;
    let web = &list["items"][1];
    let ports = json!([{"name": "web", "protocol": "TCP", "containerPort": 80}]);
    assert_eq!(web["metadata"]["labels"], json!({"app": "web"}));
    assert_eq!(
        web["spec"],
        json!({"nodeName": "b", "hostNetwork": false, "containers": [{"ports": ports}]})
    );
    assert_eq!(web["status"], json!({"podIPs": [{"ip": "10.244.1.2"}]}));
    for path in [
        PODS,
        "/api/v1/namespaces/default/pods/web",
        "/api/v1/watch/pods",
        "/api/v1/pods?labelSelector=app",
        "/api/v1/pods?fieldSelector=spec.nodeName%3Db",
    ] {
        assert_eq!(get(&handle, &node("a"), path).await.0, 403, "{path}");
    }
    assert_eq!(
        get(&handle, &node("a"), "/api/v1/watch/namespaces/default/pods/web/policy-peers").await.0,
        404
    );
    let (_, local_pods) =
        get(&handle, &node("a"), "/api/v1/pods?fieldSelector=spec.nodeName%3Da").await;
    assert_eq!(local_pods["items"][0]["spec"]["containers"][0]["env"][0]["value"], "private");
}

#[tokio::test]
async fn view_requires_a_node_identity_and_the_role() {
    let handle = cluster().await;
    for user in [
        node(""),
        UserInfo::authenticated("a", [GROUP_NODES]),
        UserInfo::authenticated("system:node:a", ["other"]),
    ] {
        assert_eq!(get(&handle, &user, ALL_PODS).await.0, 403, "{}", user.name);
    }
    assert_eq!(get(&handle, &node("a"), ALL_PODS).await.0, 200);
    assert_eq!(get(&testing::server().await, &node("a"), ALL_PODS).await.0, 403);
}

#[tokio::test]
async fn watch_reflects_changes_of_pods_policies_and_namespaces() {
    let handle = cluster().await;
    let mut watcher = Watcher::open(&handle, "0").await;
    watcher.expect("ADDED", "db").await;
    let peers = json!([{"podSelector": app("web")}, {"namespaceSelector": app("monitoring")}]);
    create_policy(&handle, "db", json!({"ingress": [{"from": peers}]})).await;
    watcher.expect("ADDED", "web").await;
    // An annotation is not projected, so it causes no event.
    write(
        &handle,
        Method::PATCH,
        &format!("{PODS}/web"),
        json!({"metadata": {"annotations": {"x": "y"}}}),
    )
    .await;
    for (path, label, event_type, name) in [
        ("/api/v1/namespaces/default/pods/batch", "web", "ADDED", "batch"),
        ("/api/v1/namespaces/default/pods/batch", "batch", "DELETED", "batch"),
        ("/api/v1/namespaces/kube-public", "monitoring", "ADDED", "probe"),
        ("/api/v1/namespaces/kube-public/pods/probe", "other", "MODIFIED", "probe"),
        ("/api/v1/namespaces/kube-public", "other", "DELETED", "probe"),
        ("/api/v1/namespaces/default/pods/db", "unselected", "MODIFIED", "db"),
    ] {
        write(&handle, Method::PATCH, path, labelled(label)).await;
        watcher.expect(event_type, name).await;
    }
    watcher.expect("DELETED", "web").await;
    // A pod's peers are sent before it has an address.
    create_policy(&handle, "queue", ingress_from(json!({"podSelector": app("batch")}))).await;
    create_pod(&handle, PODS, "queue", "a").await;
    watcher.expect("ADDED", "batch").await;
    watcher.expect("ADDED", "queue").await;
    write(
        &handle,
        Method::PATCH,
        &format!("{PODS}/batch/status"),
        json!({"status": {"phase": "Failed"}}),
    )
    .await;
    watcher.expect("DELETED", "batch").await;
}

#[tokio::test]
async fn watch_resumes_on_any_server_unless_it_has_missed_a_change() {
    let handle = cluster().await;
    let (_, list) = get(&handle, &node("a"), ALL_PODS).await;
    let listed = text(&list, "/metadata/resourceVersion");
    create_policy(&handle, "db", ingress_from(json!({"podSelector": app("web")}))).await;
    let current = Watcher::open(&handle, listed).await.expect("ADDED", "web").await;

    let other = testing::additional_server(handle.server().options.clone()).await;
    testing::eventually(async || (get(&other, &node("b"), ALL_PODS).await.0 == 200).then_some(()))
        .await;
    // "5" is a store revision, as from a list of all pods.
    for version in [listed, "5"] {
        assert_eq!(get(&other, &node("a"), &watch_path(version)).await.0, 410);
    }
    let mut watcher = Watcher::open(&other, &current).await;
    write(&handle, Method::PATCH, &format!("{PODS}/web"), labelled("other")).await;
    watcher.expect("DELETED", "web").await;
    // The version of a view does not resume a watch of all pods.
    assert_eq!(
        get(&other, &UserInfo::apiserver(), &watch_path(&current)).await.1["object"]["code"],
        410
    );
}
