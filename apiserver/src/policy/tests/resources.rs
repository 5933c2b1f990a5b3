//! Tests of policies on resources and subresources that have their own write path.

use super::*;

#[tokio::test]
async fn token_request_is_defaulted_before_admission_and_capped_after() {
    let settings =
        Settings { token_lifetime_max: Duration::from_secs(1000), ..Settings::default() };
    let handle = testing::server_with(Options { settings, ..testing::options() }).await;
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["serviceaccounts/token"],
    });
    let expression = "object.metadata.name == 'a' && object.spec.expirationSeconds <= 3600 && \
                 size(object.spec.audiences) > 0";
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "validations": [{ "expression": expression }],
    });
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy(spec))
        .await;
    let binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "validationActions": ["Deny"] },
    });
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    let service_accounts = "/api/v1/namespaces/default/serviceaccounts";
    configure(&handle, service_accounts, &json!({ "metadata": { "name": "a" } })).await;
    let path = format!("{service_accounts}/a/token");
    let denied = post(&handle, &path, &json!({ "spec": { "expirationSeconds": 7200 } })).await;
    assert_eq!(denied.code, 422, "{}", denied.json());
    let issued = post(&handle, &path, &json!({ "spec": {} })).await.json();
    assert_eq!(issued["spec"]["expirationSeconds"], 1000, "{issued}");
}

#[tokio::test]
async fn service_is_validated_with_allocated_ip_and_node_ports() {
    let handle = testing::server().await;
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE", "UPDATE"],
        "resources": ["services"],
    });
    let expression =
        "object.spec.clusterIP != 'None' && object.spec.ports.all(port, port.nodePort >= 30000)";
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "validations": [{ "expression": expression }],
    });
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy(spec))
        .await;
    let binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "validationActions": ["Deny"] },
    });
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    let services = "/api/v1/namespaces/default/services";
    let service = |kind: &str, ports: Value| {
        json!({
            "metadata": { "name": "a" },
            "spec": { "type": kind, "ports": ports },
        })
    };
    assert_eq!(
        post(&handle, services, &service("ClusterIP", json!([{ "port": 80 }]))).await.code,
        422
    );
    configure(&handle, services, &service("NodePort", json!([{ "name": "a", "port": 80 }]))).await;
    let two_ports =
        service("NodePort", json!([{ "name": "a", "port": 80 }, { "name": "b", "port": 81 }]))
            .to_string();
    let headers = [("content-type", "application/merge-patch+json")];
    let patched =
        testing::send(&handle, Method::PATCH, &format!("{services}/a"), &headers, two_ports).await;
    assert_eq!(patched.code, 200, "{}", patched.json());
}

#[tokio::test]
async fn scale_is_validated_with_stored_status_not_client_status() {
    let handle = testing::server().await;
    let rule = json!({
        "apiGroups": ["apps"],
        "apiVersions": ["v1"],
        "operations": ["UPDATE"],
        "resources": ["*/scale"],
    });
    let validations =
        json!([{ "expression": "object.status.selector != 'app=a' || object.spec.replicas <= 3" }]);
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "validations": validations,
    });
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy(spec))
        .await;
    let binding = binding(Value::Null, json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    let deployments = "/apis/apps/v1/namespaces/default/deployments";
    let labels = json!({ "app": "a" });
    let template = json!({
        "metadata": { "labels": labels },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    let spec = json!({ "selector": { "matchLabels": labels }, "template": template });
    configure(&handle, deployments, &json!({ "metadata": { "name": "a" }, "spec": spec })).await;
    for (namespace, replicas, code) in [("default", 4, 422), ("other", 3, 400), ("default", 3, 200)]
    {
        let metadata = json!({ "name": "a", "namespace": namespace });
        let status = json!({ "selector": "app=b" });
        let scale =
            json!({ "metadata": metadata, "spec": { "replicas": replicas }, "status": status });
        let response = testing::send(
            &handle,
            Method::PUT,
            &format!("{deployments}/a/scale"),
            &[],
            scale.to_string(),
        )
        .await;
        assert_eq!(response.code, code, "{scale}: {}", response.json());
    }
}

#[tokio::test]
async fn claim_status_fields_removed_by_mutation_need_no_permission() {
    const GROUP: &str = "rbac.authorization.k8s.io";
    let handle = testing::server().await;
    let roles = format!("/apis/{GROUP}/v1/namespaces/default");
    let resources = ["resourceclaims/status"];
    let rule =
        json!({ "apiGroups": ["resource.k8s.io"], "resources": resources, "verbs": ["patch"] });
    configure(
        &handle,
        &format!("{roles}/roles"),
        &json!({ "metadata": { "name": "r" }, "rules": [rule] }),
    )
    .await;
    let role_binding = json!({
        "metadata": { "name": "r" }, "roleRef": { "apiGroup": GROUP, "kind": "Role", "name": "r" },
        "subjects": [{ "apiGroup": GROUP, "kind": "User", "name": "jane" }],
    });
    configure(&handle, &format!("{roles}/rolebindings"), &role_binding).await;
    let rule = json!({
        "apiGroups": ["resource.k8s.io"],
        "apiVersions": ["v1"],
        "operations": ["UPDATE"],
        "resources": resources,
    });
    let expression = "[JSONPatch{op: 'remove', path: '/status/allocation'}]";
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "reinvocationPolicy": "Never",
        "mutations": [{ "patchType": "JSONPatch", "jsonPatch": { "expression": expression } }],
    });
    configure(&handle, &format!("{ADMISSION_API}/mutatingadmissionpolicies"), &policy(spec)).await;
    configure(
        &handle,
        &format!("{ADMISSION_API}/mutatingadmissionpolicybindings"),
        &binding(Value::Null, json!({})),
    )
    .await;
    let claims = "/apis/resource.k8s.io/v1/namespaces/default/resourceclaims";
    let request = json!({ "name": "gpu", "exactly": { "deviceClassName": "gpu.example.com" } });
    configure(
        &handle,
        claims,
        &json!({ "metadata": { "name": "a" }, "spec": { "devices": { "requests": [request] } } }),
    )
    .await;
    let result =
        json!({ "request": "gpu", "driver": "gpu.example.com", "pool": "n", "device": "0" });
    let allocated = json!({ "status": { "allocation": { "devices": { "results": [result] } } } });
    let jane = UserInfo::authenticated("jane", [""; 0]);
    let path = format!("{claims}/a/status");
    let (code, body) = testing::eventually(async || {
        let response = testing::call(&handle, &jane, Method::PATCH, &path, &allocated).await;
        (response.0 != 403).then_some(response)
    })
    .await;
    assert!(code == 200 && body["status"]["allocation"].is_null(), "{body}");
}
