//! Tests of admission policies through the API, with an in-memory store.
#![allow(clippy::unwrap_used)]

use std::time::Duration;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Method, Request};
use serde_json::{Value, json};

use crate::{
    auth::UserInfo,
    authorization::{
        chain::{AuthorizationConfig, AuthorizerConfig},
        webhook,
    },
    service::{Handle, Options},
    settings::Settings,
    testing::{
        self, BufferedResponse,
        extension::{self, Extension},
    },
};

const MAPS: &str = "/api/v1/namespaces/default/configmaps";
const POLICIES: &str = "/apis/admissionregistration.k8s.io/v1";

async fn post(handle: &Handle, path: &str, body: &Value) -> BufferedResponse {
    testing::send(handle, Method::POST, path, &[], body.to_string()).await
}

/// Creates an object that admission depends on, and waits until it is cached.
async fn configure(handle: &Handle, path: &str, body: &Value) {
    let made = post(handle, path, body).await;
    assert_eq!(made.code, 201, "{}", made.json());
    let revision: i64 =
        made.json()["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
    handle.server().storage.wait_for(revision).await.unwrap();
}

/// A policy on new ConfigMaps that takes ConfigMaps as parameters.
fn policy(spec: Value) -> Value {
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["configmaps"],
    });
    let mut policy = json!({
        "metadata": { "name": "p" },
        "spec": {
            "paramKind": { "apiVersion": "v1", "kind": "ConfigMap" },
            "matchConstraints": { "resourceRules": [rule] },
        },
    });
    policy["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    policy
}

fn binding(reference: Value, spec: Value) -> Value {
    let mut binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "paramRef": reference },
    });
    binding["spec"].as_object_mut().unwrap().extend(spec.as_object().unwrap().clone());
    binding
}

fn map(name: &str, labels: Value, data: Value) -> Value {
    json!({ "metadata": { "name": name, "labels": labels }, "data": data })
}

/// Starts a server with two parameter ConfigMaps, each of which applies to one object name.
async fn with_parameters() -> Handle {
    let handle = testing::server().await;
    for (name, about) in [("one", "x"), ("other", "y")] {
        configure(
            &handle,
            MAPS,
            &map(name, json!({ "param": "yes" }), json!({ "about": about, "value": name })),
        )
        .await;
    }
    handle
}

fn selected() -> Value {
    json!({ "selector": { "matchLabels": { "param": "yes" } }, "parameterNotFoundAction": "Deny" })
}

#[tokio::test]
async fn match_conditions_are_evaluated_per_parameter() {
    let handle = with_parameters().await;
    let conditions =
        json!([{ "name": "about", "expression": "object.metadata.name == params.data.about" }]);
    let validations =
        json!([{ "expression": "false", "messageExpression": "'says ' + params.data.value" }]);
    let policy = policy(json!({ "matchConditions": conditions, "validations": validations }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy).await;
    let binding = binding(selected(), json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    for (name, expected) in [("x", "says one"), ("y", "says other")] {
        let answer = post(&handle, MAPS, &map(name, json!({}), json!({}))).await;
        let message = answer.json()["message"].as_str().unwrap_or_default().to_owned();
        assert!(
            answer.code == 422 && message.ends_with(expected),
            "{name}: {} {message}",
            answer.code
        );
    }
    assert_eq!(post(&handle, MAPS, &map("z", json!({}), json!({}))).await.code, 201);
}

#[tokio::test]
async fn mutations_apply_only_for_parameters_that_match_conditions() {
    let handle = with_parameters().await;
    let conditions =
        json!([{ "name": "about", "expression": "object.metadata.name == params.data.about" }]);
    let mutation = json!({
        "patchType": "ApplyConfiguration",
        "applyConfiguration": { "expression": "Object{data: {'says': params.data.value}}" },
    });
    let spec = json!({
        "matchConditions": conditions,
        "mutations": [mutation],
        "reinvocationPolicy": "Never",
    });
    configure(&handle, &format!("{POLICIES}/mutatingadmissionpolicies"), &policy(spec)).await;
    configure(
        &handle,
        &format!("{POLICIES}/mutatingadmissionpolicybindings"),
        &binding(selected(), json!({})),
    )
    .await;
    for (name, expected) in [("x", json!("one")), ("y", json!("other")), ("z", Value::Null)] {
        let answer = post(&handle, MAPS, &map(name, json!({}), json!({}))).await.json();
        assert_eq!(answer["data"]["says"], expected, "{name}: {answer}");
    }
}

#[tokio::test]
async fn missing_parameters_deny_even_if_binding_only_warns() {
    let handle = testing::server().await;
    let policy = policy(json!({ "validations": [{ "expression": "true" }] }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy).await;
    let binding = binding(selected(), json!({ "validationActions": ["Warn"] }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    let answer = post(&handle, MAPS, &map("x", json!({}), json!({}))).await;
    let message = answer.json()["message"].as_str().unwrap_or_default().to_owned();
    assert!(
        answer.code == 422 && message.contains("no params found for policy binding"),
        "{} {message}",
        answer.code
    );
}

#[tokio::test]
async fn policy_can_deny_pod_proxy_requests() {
    let handle = testing::server().await;
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CONNECT"],
        "resources": ["pods/proxy"],
    });
    let validations =
        json!([{ "expression": "!object.path.startsWith('/secret')", "message": "closed" }]);
    let policy = json!({ "metadata": { "name": "p" }, "spec": {
        "matchConstraints": { "resourceRules": [rule] }, "validations": validations,
    } });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy).await;
    let binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "validationActions": ["Deny"] },
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    for (path, code, expected) in
        [("secret/x", 422, "denied request: closed"), ("open", 404, "pods \"a\" not found")]
    {
        let path = format!("/api/v1/namespaces/default/pods/a/proxy/{path}");
        let answer = testing::send(&handle, Method::GET, &path, &[], String::new()).await;
        let message = answer.json()["message"].as_str().unwrap_or_default().to_owned();
        assert!(
            answer.code == code && message.ends_with(expected),
            "{path}: {} {message}",
            answer.code
        );
    }
}

#[tokio::test]
async fn namespace_creation_resolves_parameters_in_the_new_namespace() {
    let handle = testing::server().await;
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["namespaces"],
    });
    let spec = json!({
        "matchConstraints": { "resourceRules": [rule] },
        "validations": [{ "expression": "true" }],
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy(spec)).await;
    let binding = binding(
        json!({ "name": "none", "parameterNotFoundAction": "Allow" }),
        json!({ "validationActions": ["Deny"] }),
    );
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    let made = post(&handle, "/api/v1/namespaces", &json!({ "metadata": { "name": "a" } })).await;
    assert_eq!(made.code, 201, "{}", made.json());
}

#[tokio::test]
async fn mutation_cannot_change_object_kind() {
    let applied = |expression: &str| {
        json!({
            "patchType": "ApplyConfiguration",
            "applyConfiguration": { "expression": expression },
        })
    };
    let patched = |expression: &str| {
        json!({
            "patchType": "JSONPatch",
            "jsonPatch": { "expression": expression },
        })
    };
    for (mutation, code) in [
        (applied("Object{kind: 'Secret'}"), 201),
        (patched("[JSONPatch{op: 'remove', path: '/kind'}]"), 201),
        (patched("[JSONPatch{op: 'replace', path: '/kind', value: 'Secret'}]"), 500),
        // A mutation cannot add unknown fields either.
        (patched("[JSONPatch{op: 'add', path: '/dota', value: {'a': 'b'}}]"), 500),
    ] {
        let handle = testing::server().await;
        let spec =
            json!({ "paramKind": null, "mutations": [mutation], "reinvocationPolicy": "Never" });
        configure(&handle, &format!("{POLICIES}/mutatingadmissionpolicies"), &policy(spec)).await;
        let binding = json!({ "metadata": { "name": "b" }, "spec": { "policyName": "p" } });
        configure(&handle, &format!("{POLICIES}/mutatingadmissionpolicybindings"), &binding).await;
        let answer = post(&handle, MAPS, &map("a", json!({}), json!({}))).await;
        assert_eq!(answer.code, code, "{}", answer.json());
        assert!(code != 201 || answer.json()["kind"] == "ConfigMap", "{}", answer.json());
    }
}

#[tokio::test]
async fn policies_apply_to_webhook_configurations_but_not_to_policy_bindings() {
    let handle = testing::server().await;
    let rule = json!({
        "apiGroups": ["*"],
        "apiVersions": ["*"],
        "operations": ["CREATE"],
        "resources": ["*"],
    });
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "validations": [{ "expression": "false" }],
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy(spec)).await;
    let binding = |name: &str| {
        json!({
            "metadata": { "name": name },
            "spec": { "policyName": "p", "validationActions": ["Deny"] },
        })
    };
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding("a"))
        .await;
    let webhooks = json!({ "metadata": { "name": "w" } });
    assert_eq!(
        post(&handle, &format!("{POLICIES}/validatingwebhookconfigurations"), &webhooks).await.code,
        422
    );
    assert_eq!(
        post(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding("b"))
            .await
            .code,
        201
    );
}

#[tokio::test]
async fn delete_collection_has_no_request_name_and_eviction_skips_delete_policies() {
    let handle = testing::server().await;
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["DELETE"],
        "resources": ["configmaps", "pods"],
    });
    let named =
        "!has(request.name) && request.options.dryRun == ['All'] && oldObject.metadata.name == 'a'";
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "validations": [{ "expression": named }],
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy(spec)).await;
    let binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "validationActions": ["Deny"] },
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({
        "metadata": { "name": "a" },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    for (path, object) in [
        ("/api/v1/namespaces/default/serviceaccounts", &map("default", json!({}), Value::Null)),
        (pods, &pod),
    ] {
        configure(&handle, path, object).await;
    }
    configure(&handle, MAPS, &map("a", json!({}), json!({}))).await;
    for (path, expected) in [
        (format!("{MAPS}?dryRun=All"), 200),
        (format!("{MAPS}/a?dryRun=All"), 422),
        (format!("{pods}/a"), 422),
    ] {
        let answer = testing::send(&handle, Method::DELETE, &path, &[], String::new()).await;
        assert_eq!(answer.code, expected, "{path}: {}", answer.json());
    }
    let refused = testing::send(&handle, Method::DELETE, pods, &[], String::new()).await.json();
    assert!(
        refused["message"].as_str().unwrap().starts_with("pods \"Unknown\" is forbidden: "),
        "{refused}"
    );
    let evicted =
        post(&handle, &format!("{pods}/a/eviction"), &json!({ "metadata": { "name": "a" } })).await;
    assert_eq!(evicted.code, 201, "{}", evicted.json());
}

#[tokio::test]
async fn cel_authorizer_uses_authorization_webhooks() {
    let extension = Extension::start(&["localhost"], None, |request: Request<Bytes>| async move {
        let review: Value = serde_json::from_slice(request.body()).unwrap();
        let allowed = review["spec"]["resourceAttributes"]["verb"] == "tickle";
        extension::json(200, &json!({ "status": { "allowed": allowed } }))
    })
    .await;
    let minute = Duration::from_secs(60);
    let authority = AuthorizerConfig::Webhook(webhook::Settings {
        name: "tickler".to_owned(),
        server: extension.kubeconfig_server("/"),
        version: "v1".to_owned(),
        authorized_ttl: minute,
        unauthorized_ttl: minute,
        timeout: minute,
        is_strict: true,
        conditions: Vec::new(),
    });
    let authorities =
        AuthorizationConfig { order: vec![AuthorizerConfig::Roles, authority], file: None };
    let settings = Settings { authorities, ..Settings::default() };
    let handle = testing::server_with(Options { settings, ..testing::options() }).await;
    let account = "authorizer.serviceAccount('default', 'a').group('').resource('pods')";
    let validations =
        json!([{ "expression": format!("{account}.check(object.metadata.name).allowed()") }]);
    let policy = policy(json!({ "paramKind": null, "validations": validations }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy).await;
    let binding = binding(Value::Null, json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    for (name, expected) in [("tickle", 201), ("poke", 422)] {
        let answer = post(&handle, MAPS, &map(name, json!({}), json!({}))).await;
        assert_eq!(answer.code, expected, "{name}: {}", answer.json());
    }
}

#[tokio::test]
async fn mutation_cannot_change_csr_requester() {
    let handle = testing::server().await;
    let rule = json!({
        "apiGroups": ["*"],
        "apiVersions": ["*"],
        "operations": ["CREATE"],
        "resources": ["*"],
    });
    let expression = "[JSONPatch{op: 'add', path: '/spec/username', value: 'system:node:a'}]";
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "reinvocationPolicy": "IfNeeded",
        "mutations": [{ "patchType": "JSONPatch", "jsonPatch": { "expression": expression } }],
    });
    configure(&handle, &format!("{POLICIES}/mutatingadmissionpolicies"), &policy(spec)).await;
    configure(
        &handle,
        &format!("{POLICIES}/mutatingadmissionpolicybindings"),
        &binding(Value::Null, json!({})),
    )
    .await;
    let key = rcgen::KeyPair::generate().unwrap();
    let pem = rcgen::CertificateParams::default().serialize_request(&key).unwrap().pem().unwrap();
    let spec = json!({
        "request": BASE64_STANDARD.encode(pem),
        "signerName": "example.com/a",
        "usages": ["client auth"],
    });
    let requested = json!({ "metadata": { "name": "a" }, "spec": spec });
    let made = post(&handle, "/apis/certificates.k8s.io/v1/certificatesigningrequests", &requested)
        .await
        .json();
    assert_eq!(made["spec"]["username"], json!(UserInfo::apiserver().name), "{made}");
}

#[tokio::test]
async fn cel_authorizer_applies_role_bindings_to_their_namespace_object() {
    const GROUP: &str = "rbac.authorization.k8s.io";
    let handle = testing::server().await;
    let roles = format!("/apis/{GROUP}/v1/namespaces/default");
    let rule = json!({ "apiGroups": [""], "resources": ["namespaces"], "verbs": ["patch"] });
    configure(
        &handle,
        &format!("{roles}/roles"),
        &json!({ "metadata": { "name": "r" }, "rules": [rule] }),
    )
    .await;
    let granted = json!({
        "metadata": { "name": "r" }, "roleRef": { "apiGroup": GROUP, "kind": "Role", "name": "r" },
        "subjects": [{ "apiGroup": GROUP, "kind": "User", "name": "jane" }],
    });
    configure(&handle, &format!("{roles}/rolebindings"), &granted).await;
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["UPDATE"],
        "resources": ["namespaces"],
    });
    let validations =
        json!([{ "expression": "authorizer.requestResource.check('patch').allowed()" }]);
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "validations": validations,
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy(spec)).await;
    let binding = binding(Value::Null, json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    let jane = UserInfo::authenticated("jane", [""; 0]);
    let labels = json!({ "metadata": { "labels": { "a": "b" } } });
    let (code, body) = testing::eventually(async || {
        let answer =
            testing::call(&handle, &jane, Method::PATCH, "/api/v1/namespaces/default", &labels)
                .await;
        (answer.0 != 403).then_some(answer)
    })
    .await;
    assert_eq!(code, 200, "{body}");
}

#[tokio::test]
async fn object_selector_never_matches_connect_requests() {
    let handle = testing::server().await;
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CONNECT"],
        "resources": ["pods/proxy"],
    });
    let selector = json!({ "matchExpressions": [{ "key": "spared", "operator": "DoesNotExist" }] });
    let constraints = json!({ "resourceRules": [rule], "objectSelector": selector });
    let spec = json!({
        "paramKind": null,
        "matchConstraints": constraints,
        "validations": [{ "expression": "false" }],
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy(spec)).await;
    let binding = binding(Value::Null, json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    let answer = testing::send(
        &handle,
        Method::GET,
        "/api/v1/namespaces/default/pods/a/proxy/x",
        &[],
        String::new(),
    )
    .await;
    assert_eq!(answer.code, 404, "it is admitted, and there is no such pod: {}", answer.json());
}

#[tokio::test]
async fn parameters_are_converted_to_param_kind_version() {
    let schema = json!({ "openAPIV3Schema": { "type": "object" } });
    let version = |name: &str| {
        json!({
            "name": name,
            "served": true,
            "storage": name == "v1",
            "schema": schema,
        })
    };
    let definition = json!({ "metadata": { "name": "foos.example.com" }, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": { "plural": "foos", "kind": "Foo" },
        "versions": [version("v1"), version("v2")],
    } });
    let custom =
        json!({ "apiVersion": "example.com/v1", "kind": "Foo", "metadata": { "name": "a" } });
    let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "d" });
    let scaler = json!({
        "metadata": { "name": "a" },
        "spec": { "scaleTargetRef": target, "maxReplicas": 2 },
    });
    for (path, object, named, kind) in [
        ("/apis/example.com/v1/namespaces/default/foos", custom, "example.com/v2", "Foo"),
        (
            "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers",
            scaler,
            "autoscaling/v1",
            "HorizontalPodAutoscaler",
        ),
    ] {
        let handle = testing::server().await;
        configure(&handle, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &definition)
            .await;
        testing::eventually(async || {
            (post(&handle, path, &object).await.code == 201).then_some(())
        })
        .await;
        let validations =
            json!([{ "expression": "false", "messageExpression": "'as ' + params.apiVersion" }]);
        let policy = policy(json!({
            "paramKind": { "apiVersion": named, "kind": kind },
            "validations": validations,
        }));
        configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy).await;
        let reference = json!({ "name": "a", "parameterNotFoundAction": "Deny" });
        let binding = binding(reference, json!({ "validationActions": ["Deny"] }));
        configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding)
            .await;
        let answer = post(&handle, MAPS, &map("x", json!({}), json!({}))).await.json();
        assert!(answer["message"].as_str().unwrap().ends_with(&format!("as {named}")), "{answer}");
    }
}

#[tokio::test]
async fn token_request_is_defaulted_before_admission_and_capped_after() {
    let settings = Settings { token_life_max: Duration::from_secs(1000), ..Settings::default() };
    let handle = testing::server_with(Options { settings, ..testing::options() }).await;
    let rule = json!({
        "apiGroups": [""],
        "apiVersions": ["v1"],
        "operations": ["CREATE"],
        "resources": ["serviceaccounts/token"],
    });
    let usual = "object.metadata.name == 'a' && object.spec.expirationSeconds <= 3600 && \
                 size(object.spec.audiences) > 0";
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "validations": [{ "expression": usual }],
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy(spec)).await;
    let binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "validationActions": ["Deny"] },
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
    let accounts = "/api/v1/namespaces/default/serviceaccounts";
    configure(&handle, accounts, &json!({ "metadata": { "name": "a" } })).await;
    let path = format!("{accounts}/a/token");
    let refused = post(&handle, &path, &json!({ "spec": { "expirationSeconds": 7200 } })).await;
    assert_eq!(refused.code, 422, "{}", refused.json());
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
    let given =
        "object.spec.clusterIP != 'None' && object.spec.ports.all(port, port.nodePort >= 30000)";
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "validations": [{ "expression": given }],
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy(spec)).await;
    let binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "validationActions": ["Deny"] },
    });
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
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
    let more =
        service("NodePort", json!([{ "name": "a", "port": 80 }, { "name": "b", "port": 81 }]))
            .to_string();
    let media = [("content-type", "application/merge-patch+json")];
    let patched =
        testing::send(&handle, Method::PATCH, &format!("{services}/a"), &media, more).await;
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
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicies"), &policy(spec)).await;
    let binding = binding(Value::Null, json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{POLICIES}/validatingadmissionpolicybindings"), &binding).await;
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
        let answer = testing::send(
            &handle,
            Method::PUT,
            &format!("{deployments}/a/scale"),
            &[],
            scale.to_string(),
        )
        .await;
        assert_eq!(answer.code, code, "{scale}: {}", answer.json());
    }
}

#[tokio::test]
async fn claim_status_fields_removed_by_mutation_need_no_permission() {
    const GROUP: &str = "rbac.authorization.k8s.io";
    let handle = testing::server().await;
    let roles = format!("/apis/{GROUP}/v1/namespaces/default");
    let parts = ["resourceclaims/status"];
    let rule = json!({ "apiGroups": ["resource.k8s.io"], "resources": parts, "verbs": ["patch"] });
    configure(
        &handle,
        &format!("{roles}/roles"),
        &json!({ "metadata": { "name": "r" }, "rules": [rule] }),
    )
    .await;
    let granted = json!({
        "metadata": { "name": "r" }, "roleRef": { "apiGroup": GROUP, "kind": "Role", "name": "r" },
        "subjects": [{ "apiGroup": GROUP, "kind": "User", "name": "jane" }],
    });
    configure(&handle, &format!("{roles}/rolebindings"), &granted).await;
    let rule = json!({
        "apiGroups": ["resource.k8s.io"],
        "apiVersions": ["v1"],
        "operations": ["UPDATE"],
        "resources": parts,
    });
    let expression = "[JSONPatch{op: 'remove', path: '/status/allocation'}]";
    let spec = json!({
        "paramKind": null,
        "matchConstraints": { "resourceRules": [rule] },
        "reinvocationPolicy": "Never",
        "mutations": [{ "patchType": "JSONPatch", "jsonPatch": { "expression": expression } }],
    });
    configure(&handle, &format!("{POLICIES}/mutatingadmissionpolicies"), &policy(spec)).await;
    configure(
        &handle,
        &format!("{POLICIES}/mutatingadmissionpolicybindings"),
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
        let answer = testing::call(&handle, &jane, Method::PATCH, &path, &allocated).await;
        (answer.0 != 403).then_some(answer)
    })
    .await;
    assert!(code == 200 && body["status"]["allocation"].is_null(), "{body}");
}
