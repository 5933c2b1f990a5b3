//! Tests that each optional plugin, once enabled, rejects or mutates what its Kubernetes
//! documentation describes.
#![allow(clippy::unwrap_used)]

use http::{Method, StatusCode};
use serde_json::{Value, json};

use crate::{auth::UserInfo, service::Handle, settings::Settings, testing};

const PODS: &str = "/api/v1/namespaces/default/pods";

async fn server_with_plugin(plugin: &str, admission: &str) -> Handle {
    let file = format!(
        "{{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: \
         [{admission}]}}"
    );
    let admission = crate::admission::Configuration::parse(file.as_bytes(), |_| {
        Err(std::io::ErrorKind::NotFound.into())
    })
    .unwrap();
    let settings =
        Settings { enabled_plugins: vec![plugin.to_owned()], admission, ..Settings::default() };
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

fn pod(name: &str, extra: Value) -> Value {
    let mut pod = json!({
        "metadata": { "name": name },
        "spec": { "containers": [{ "name": "c", "image": "a:1" }] },
    });
    for (field, value) in extra.as_object().into_iter().flatten() {
        pod["spec"][field] = value.clone();
    }
    pod
}

#[tokio::test]
async fn optional_plugins_are_disabled_by_default() {
    let handle = server_with_plugin("NodeRestriction", "").await;
    let (_, created) = post(&handle, PODS, pod("a", json!({}))).await;
    assert_eq!(created["spec"]["containers"][0]["imagePullPolicy"], "IfNotPresent", "{created}");
}

#[tokio::test]
async fn images_are_always_pulled() {
    let handle = server_with_plugin("AlwaysPullImages", "").await;
    let (_, created) = post(&handle, PODS, pod("a", json!({}))).await;
    assert_eq!(created["spec"]["containers"][0]["imagePullPolicy"], "Always", "{created}");
}

#[tokio::test]
async fn extended_resource_request_adds_toleration() {
    let handle = server_with_plugin("ExtendedResourceToleration", "").await;
    let amounts = json!({ "example.com/gpu": "1" });
    let container = json!({
        "name": "c",
        "image": "a",
        "resources": { "requests": amounts, "limits": amounts },
    });
    let (_, created) = post(&handle, PODS, pod("a", json!({ "containers": [container] }))).await;
    let expected =
        json!({ "key": "example.com/gpu", "operator": "Exists", "effect": "NoSchedule" });
    assert!(created["spec"]["tolerations"].as_array().unwrap().contains(&expected), "{created}");
}

#[tokio::test]
async fn hard_anti_affinity_is_limited_to_hostname_topology() {
    let handle = server_with_plugin("LimitPodHardAntiAffinityTopology", "").await;
    let anti_affinity = |key: &str| {
        let term = json!({ "topologyKey": key, "labelSelector": {} });
        json!({
            "affinity": {
                "podAntiAffinity": { "requiredDuringSchedulingIgnoredDuringExecution": [term] },
            },
        })
    };
    let (code, rejection) =
        post(&handle, PODS, pod("a", anti_affinity("topology.kubernetes.io/zone"))).await;
    assert_eq!(code, 403, "{rejection}");
    assert_eq!(post(&handle, PODS, pod("a", anti_affinity("kubernetes.io/hostname"))).await.0, 201);
}

#[tokio::test]
async fn service_external_ips_are_denied() {
    let handle = server_with_plugin("DenyServiceExternalIPs", "").await;
    let service = |extra: Value| {
        let mut service =
            json!({ "metadata": { "name": "s" }, "spec": { "ports": [{ "port": 80 }] } });
        service["spec"]["externalIPs"] = extra;
        service
    };
    let path = "/api/v1/namespaces/default/services";
    let (code, rejection) = post(&handle, path, service(json!(["192.0.2.1"]))).await;
    let message = "services \"s\" is forbidden: Use of external IPs is denied by admission control";
    assert_eq!((code.as_u16(), &rejection["message"]), (403, &json!(message)));
    assert_eq!(post(&handle, path, service(json!([]))).await.0, 201);
}

#[tokio::test]
async fn namespace_is_auto_provisioned_on_first_create() {
    let handle = server_with_plugin("NamespaceAutoProvision", "").await;
    let (code, created) =
        post(&handle, "/api/v1/namespaces/new/configmaps", json!({ "metadata": { "name": "a" } }))
            .await;
    assert_eq!(code, 201, "{created}");
}

#[tokio::test]
async fn pod_node_selector_is_merged_and_enforced() {
    let selectors = "{clusterDefaultNodeSelector: 'disk=fast', default: 'disk=fast,zone=a'}";
    let handle = server_with_plugin(
        "PodNodeSelector",
        &format!(
            "{{name: PodNodeSelector, configuration: {{podNodeSelectorPluginConfig: {selectors}}}}}"
        ),
    )
    .await;
    let (_, created) =
        post(&handle, PODS, pod("a", json!({ "nodeSelector": { "zone": "a" } }))).await;
    assert_eq!(
        created["spec"]["nodeSelector"],
        json!({ "disk": "fast", "zone": "a" }),
        "{created}"
    );
    for (selector, suffix) in [
        (json!({ "disk": "slow" }), "conflicts with its namespace node label selector"),
        (json!({ "zone": "b" }), "conflict with its namespace whitelist"),
    ] {
        let (code, rejection) =
            post(&handle, PODS, pod("b", json!({ "nodeSelector": selector }))).await;
        assert!(
            code == 403 && rejection["message"].as_str().unwrap().ends_with(suffix),
            "{rejection}"
        );
    }
}

#[tokio::test]
async fn cluster_default_tolerations_and_allowlist_are_applied() {
    let allowlist = "{key: a, operator: Exists}, {key: node.kubernetes.io/not-ready, operator: \
                 Exists}, {key: node.kubernetes.io/unreachable, operator: Exists}";
    let configuration =
        format!("{{default: [{{key: a, operator: Exists}}], whitelist: [{allowlist}]}}");
    let handle = server_with_plugin(
        "PodTolerationRestriction",
        &format!("{{name: PodTolerationRestriction, configuration: {configuration}}}"),
    )
    .await;
    let (code, created) = post(&handle, PODS, pod("a", json!({}))).await;
    assert_eq!(code, 201, "{created}");
    assert!(
        created["spec"]["tolerations"]
            .as_array()
            .unwrap()
            .contains(&json!({ "key": "a", "operator": "Exists" })),
        "{created}"
    );
    let (code, rejection) = post(
        &handle,
        PODS,
        pod("b", json!({ "tolerations": [{ "key": "b", "operator": "Exists" }] })),
    )
    .await;
    assert!(
        code == 500
            && rejection["message"]
                .as_str()
                .unwrap()
                .ends_with("conflict with its cluster whitelist"),
        "{rejection}"
    );
}

#[tokio::test]
async fn events_over_rate_limit_get_429() {
    let limit =
        "{name: EventRateLimit, configuration: {limits: [{type: Namespace, qps: 1, burst: 1}]}}";
    let handle = server_with_plugin("EventRateLimit", limit).await;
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
    let handle = server_with_plugin("OwnerReferencesPermissionEnforcement", "").await;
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
    let (code, created) =
        testing::call(&handle, &ann, Method::POST, path, &owned("a", false)).await;
    assert_eq!(code, 201, "{created}");
    let (code, rejection) =
        testing::call(&handle, &ann, Method::POST, path, &owned("b", true)).await;
    assert!(
        code == 403
            && rejection["message"].as_str().unwrap().contains("cannot set blockOwnerDeletion"),
        "{rejection}"
    );
}
