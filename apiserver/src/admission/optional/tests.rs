//! Tests that each optional plugin, once enabled, rejects or mutates what its Kubernetes
//! documentation describes.
#![allow(clippy::unwrap_used)]

use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::{auth::UserInfo, service::Handle, settings::Settings, testing};

const PODS: &str = "/api/v1/namespaces/default/pods";

async fn with(plugin: &str, admission: &str) -> Handle {
    let file = format!(
        "{{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: \
         [{admission}]}}"
    );
    let admission = crate::admission::Configuration::parse(file.as_bytes(), |_| {
        Err(std::io::ErrorKind::NotFound.into())
    })
    .unwrap();
    let settings =
        Settings { plugins_on: vec![plugin.to_owned()], admission, ..Settings::default() };
    let handle =
        testing::server_with(crate::service::Options { settings, ..testing::options() }).await;
    post(
        &handle,
        "/api/v1/namespaces/default/serviceaccounts",
        json!({ "metadata": { "name": "default" } }),
    )
    .await;
    handle
}

async fn post(handle: &Handle, path: &str, object: Value) -> (StatusCode, Value) {
    testing::call(handle, &UserInfo::apiserver(), Method::POST, path, &object).await
}

fn pod(name: &str, more: Value) -> Value {
    let mut pod = json!({
        "metadata": { "name": name },
        "spec": { "containers": [{ "name": "c", "image": "a:1" }] },
    });
    for (field, value) in more.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod
}

#[tokio::test]
async fn optional_plugins_are_disabled_by_default() {
    let handle = with("NodeRestriction", "").await;
    let (_, made) = post(&handle, PODS, pod("a", json!({}))).await;
    assert_eq!(made["spec"]["containers"][0]["imagePullPolicy"], "IfNotPresent", "{made}");
}

#[tokio::test]
async fn images_are_always_pulled() {
    let handle = with("AlwaysPullImages", "").await;
    let (_, made) = post(&handle, PODS, pod("a", json!({}))).await;
    assert_eq!(made["spec"]["containers"][0]["imagePullPolicy"], "Always", "{made}");
}

#[tokio::test]
async fn extended_resource_request_adds_toleration() {
    let handle = with("ExtendedResourceToleration", "").await;
    let amounts = json!({ "example.com/gpu": "1" });
    let container = json!({
        "name": "c",
        "image": "a",
        "resources": { "requests": amounts, "limits": amounts },
    });
    let (_, made) = post(&handle, PODS, pod("a", json!({ "containers": [container] }))).await;
    let wanted = json!({ "key": "example.com/gpu", "operator": "Exists", "effect": "NoSchedule" });
    assert!(made["spec"]["tolerations"].as_array().unwrap().contains(&wanted), "{made}");
}

#[tokio::test]
async fn hard_anti_affinity_is_limited_to_hostname_topology() {
    let handle = with("LimitPodHardAntiAffinityTopology", "").await;
    let away = |key: &str| {
        let term = json!({ "topologyKey": key, "labelSelector": {} });
        json!({
            "affinity": {
                "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term] },
            },
        })
    };
    let (code, refused) = post(&handle, PODS, pod("a", away("topology.kubernetes.io/zone"))).await;
    assert_eq!(code, 403, "{refused}");
    assert_eq!(post(&handle, PODS, pod("a", away("kubernetes.io/hostname"))).await.0, 201);
}

#[tokio::test]
async fn service_external_ips_are_denied() {
    let handle = with("DenyServiceExternalIPs", "").await;
    let service = |more: Value| {
        let mut service =
            json!({ "metadata": { "name": "s" }, "spec": { "ports": [{ "port": 80 }] } });
        service["spec"]["externalIPs"] = more;
        service
    };
    let path = "/api/v1/namespaces/default/services";
    let (code, refused) = post(&handle, path, service(json!(["192.0.2.1"]))).await;
    let message = "services \"s\" is forbidden: Use of external IPs is denied by admission control";
    assert_eq!((code.as_u16(), &refused["message"]), (403, &json!(message)));
    assert_eq!(post(&handle, path, service(json!([]))).await.0, 201);
}

#[tokio::test]
async fn namespace_is_auto_provisioned_on_first_create() {
    let handle = with("NamespaceAutoProvision", "").await;
    let (code, made) =
        post(&handle, "/api/v1/namespaces/new/configmaps", json!({ "metadata": { "name": "a" } }))
            .await;
    assert_eq!(code, 201, "{made}");
}

#[tokio::test]
async fn pod_node_selector_is_merged_and_enforced() {
    let selectors = "{clusterDefaultNodeSelector: 'disk=fast', default: 'disk=fast,zone=a'}";
    let handle = with(
        "PodNodeSelector",
        &format!(
            "{{name: PodNodeSelector, configuration: {{podNodeSelectorPluginConfig: {selectors}}}}}"
        ),
    )
    .await;
    let (_, made) = post(&handle, PODS, pod("a", json!({ "nodeSelector": { "zone": "a" } }))).await;
    assert_eq!(made["spec"]["nodeSelector"], json!({ "disk": "fast", "zone": "a" }), "{made}");
    for (selector, part) in [
        (json!({ "disk": "slow" }), "conflicts with its namespace node label selector"),
        (json!({ "zone": "b" }), "conflict with its namespace whitelist"),
    ] {
        let (code, refused) =
            post(&handle, PODS, pod("b", json!({ "nodeSelector": selector }))).await;
        assert!(code == 403 && refused["message"].as_str().unwrap().ends_with(part), "{refused}");
    }
}

#[tokio::test]
async fn cluster_default_tolerations_and_allowlist_are_applied() {
    let known = "{key: a, operator: Exists}, {key: node.kubernetes.io/not-ready, operator: \
                 Exists}, {key: node.kubernetes.io/unreachable, operator: Exists}";
    let configuration =
        format!("{{default: [{{key: a, operator: Exists}}], whitelist: [{known}]}}");
    let handle = with(
        "PodTolerationRestriction",
        &format!("{{name: PodTolerationRestriction, configuration: {configuration}}}"),
    )
    .await;
    let (code, made) = post(&handle, PODS, pod("a", json!({}))).await;
    assert_eq!(code, 201, "{made}");
    assert!(
        made["spec"]["tolerations"]
            .as_array()
            .unwrap()
            .contains(&json!({ "key": "a", "operator": "Exists" })),
        "{made}"
    );
    let (code, refused) = post(
        &handle,
        PODS,
        pod("b", json!({ "tolerations": [{ "key": "b", "operator": "Exists" }] })),
    )
    .await;
    assert!(
        code == 500
            && refused["message"]
                .as_str()
                .unwrap()
                .ends_with("conflict with its cluster whitelist"),
        "{refused}"
    );
}

#[tokio::test]
async fn events_over_rate_limit_get_429() {
    let limit =
        "{name: EventRateLimit, configuration: {limits: [{type: Namespace, qps: 1, burst: 1}]}}";
    let handle = with("EventRateLimit", limit).await;
    let event = json!({
        "metadata": { "generateName": "e" },
        "involvedObject": { "namespace": "default" },
    });
    let path = "/api/v1/namespaces/default/events";
    let mut codes = Vec::new();
    for _ in 0..20 {
        codes.push(post(&handle, path, event.clone()).await.0.as_u16());
    }
    assert!(codes[0] == 201 && codes.contains(&429), "{codes:?}");
}

#[tokio::test]
async fn block_owner_deletion_requires_finalizers_permission() {
    let handle = with("OwnerReferencesPermissionEnforcement", "").await;
    let role = json!({
        "metadata": { "name": "makers" },
        "rules": [{ "apiGroups": [""], "resources": ["configmaps"], "verbs": ["create"] }],
    });
    post(&handle, "/apis/rbac.authorization.k8s.io/v1/clusterroles", role).await;
    let binding = json!({
        "metadata": { "name": "makers" },
        "subjects": [{ "kind": "User", "name": "ann", "apiGroup": "rbac.authorization.k8s.io" }],
        "roleRef": {
            "kind": "ClusterRole",
            "name": "makers",
            "apiGroup": "rbac.authorization.k8s.io",
        },
    });
    post(&handle, "/apis/rbac.authorization.k8s.io/v1/clusterrolebindings", binding).await;
    let owned = |name: &str, blocks: bool| {
        let owner = json!({
            "apiVersion": "v1",
            "kind": "Secret",
            "name": "o",
            "uid": "1",
            "blockOwnerDeletion": blocks,
        });
        json!({ "metadata": { "name": name, "ownerReferences": [owner] } })
    };
    let path = "/api/v1/namespaces/default/configmaps";
    let ann = UserInfo::authenticated("ann", [""; 0]);
    let (code, made) = testing::call(&handle, &ann, Method::POST, path, &owned("a", false)).await;
    assert_eq!(code, 201, "{made}");
    let (code, refused) = testing::call(&handle, &ann, Method::POST, path, &owned("b", true)).await;
    assert!(
        code == 403
            && refused["message"].as_str().unwrap().contains("cannot set blockOwnerDeletion"),
        "{refused}"
    );
}
