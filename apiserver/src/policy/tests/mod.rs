//! Tests of admission policies through the API, with an in-memory store.
#![allow(clippy::unwrap_used)]

mod resources;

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

const CONFIG_MAPS: &str = "/api/v1/namespaces/default/configmaps";
const ADMISSION_API: &str = "/apis/admissionregistration.k8s.io/v1";

async fn post(handle: &Handle, path: &str, body: &Value) -> BufferedResponse {
    testing::send(handle, Method::POST, path, &[], body.to_string()).await
}

/// Creates an object that admission depends on, and waits until it is cached.
async fn configure(handle: &Handle, path: &str, body: &Value) {
    let created = post(handle, path, body).await;
    assert_eq!(created.code, 201, "{}", created.json());
    let revision: i64 =
        created.json()["metadata"]["resourceVersion"].as_str().unwrap().parse().unwrap();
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

fn config_map(name: &str, labels: Value, data: Value) -> Value {
    json!({ "metadata": { "name": name, "labels": labels }, "data": data })
}

/// Starts a server with two parameter ConfigMaps, each of which applies to one object name.
async fn server_with_parameters() -> Handle {
    let handle = testing::server().await;
    for (name, about) in [("one", "x"), ("other", "y")] {
        configure(
            &handle,
            CONFIG_MAPS,
            &config_map(name, json!({ "param": "yes" }), json!({ "about": about, "value": name })),
        )
        .await;
    }
    handle
}

fn param_ref() -> Value {
    json!({ "selector": { "matchLabels": { "param": "yes" } }, "parameterNotFoundAction": "Deny" })
}

#[tokio::test]
async fn match_conditions_are_evaluated_per_parameter() {
    let handle = server_with_parameters().await;
    let conditions =
        json!([{ "name": "about", "expression": "object.metadata.name == params.data.about" }]);
    let validations =
        json!([{ "expression": "false", "messageExpression": "'says ' + params.data.value" }]);
    let policy = policy(json!({ "matchConditions": conditions, "validations": validations }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy).await;
    let binding = binding(param_ref(), json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    for (name, expected) in [("x", "says one"), ("y", "says other")] {
        let response = post(&handle, CONFIG_MAPS, &config_map(name, json!({}), json!({}))).await;
        let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
        assert!(
            response.code == 422 && message.ends_with(expected),
            "{name}: {} {message}",
            response.code
        );
    }
    assert_eq!(post(&handle, CONFIG_MAPS, &config_map("z", json!({}), json!({}))).await.code, 201);
}

#[tokio::test]
async fn mutations_apply_only_for_parameters_that_match_conditions() {
    let handle = server_with_parameters().await;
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
    configure(&handle, &format!("{ADMISSION_API}/mutatingadmissionpolicies"), &policy(spec)).await;
    configure(
        &handle,
        &format!("{ADMISSION_API}/mutatingadmissionpolicybindings"),
        &binding(param_ref(), json!({})),
    )
    .await;
    for (name, expected) in [("x", json!("one")), ("y", json!("other")), ("z", Value::Null)] {
        let response =
            post(&handle, CONFIG_MAPS, &config_map(name, json!({}), json!({}))).await.json();
        assert_eq!(response["data"]["says"], expected, "{name}: {response}");
    }
}

#[tokio::test]
async fn missing_parameters_deny_even_if_binding_only_warns() {
    let handle = testing::server().await;
    let policy = policy(json!({ "validations": [{ "expression": "true" }] }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy).await;
    let binding = binding(param_ref(), json!({ "validationActions": ["Warn"] }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    let response = post(&handle, CONFIG_MAPS, &config_map("x", json!({}), json!({}))).await;
    let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
    assert!(
        response.code == 422 && message.contains("no params found for policy binding"),
        "{} {message}",
        response.code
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
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy).await;
    let binding = json!({
        "metadata": { "name": "b" },
        "spec": { "policyName": "p", "validationActions": ["Deny"] },
    });
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    for (path, code, expected) in
        [("secret/x", 422, "denied request: closed"), ("open", 404, "pods \"a\" not found")]
    {
        let path = format!("/api/v1/namespaces/default/pods/a/proxy/{path}");
        let response = testing::send(&handle, Method::GET, &path, &[], String::new()).await;
        let message = response.json()["message"].as_str().unwrap_or_default().to_owned();
        assert!(
            response.code == code && message.ends_with(expected),
            "{path}: {} {message}",
            response.code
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
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy(spec))
        .await;
    let binding = binding(
        json!({ "name": "none", "parameterNotFoundAction": "Allow" }),
        json!({ "validationActions": ["Deny"] }),
    );
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    let created =
        post(&handle, "/api/v1/namespaces", &json!({ "metadata": { "name": "a" } })).await;
    assert_eq!(created.code, 201, "{}", created.json());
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
        configure(&handle, &format!("{ADMISSION_API}/mutatingadmissionpolicies"), &policy(spec))
            .await;
        let binding = json!({ "metadata": { "name": "b" }, "spec": { "policyName": "p" } });
        configure(&handle, &format!("{ADMISSION_API}/mutatingadmissionpolicybindings"), &binding)
            .await;
        let response = post(&handle, CONFIG_MAPS, &config_map("a", json!({}), json!({}))).await;
        assert_eq!(response.code, code, "{}", response.json());
        assert!(code != 201 || response.json()["kind"] == "ConfigMap", "{}", response.json());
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
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy(spec))
        .await;
    let binding = |name: &str| {
        json!({
            "metadata": { "name": name },
            "spec": { "policyName": "p", "validationActions": ["Deny"] },
        })
    };
    configure(
        &handle,
        &format!("{ADMISSION_API}/validatingadmissionpolicybindings"),
        &binding("a"),
    )
    .await;
    let webhooks = json!({ "metadata": { "name": "w" } });
    assert_eq!(
        post(&handle, &format!("{ADMISSION_API}/validatingwebhookconfigurations"), &webhooks)
            .await
            .code,
        422
    );
    assert_eq!(
        post(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding("b"))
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
    let expression =
        "!has(request.name) && request.options.dryRun == ['All'] && oldObject.metadata.name == 'a'";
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
    let pods = "/api/v1/namespaces/default/pods";
    let pod = json!({
        "metadata": { "name": "a" },
        "spec": { "containers": [{ "name": "c", "image": "i" }] },
    });
    for (path, object) in [
        (
            "/api/v1/namespaces/default/serviceaccounts",
            &config_map("default", json!({}), Value::Null),
        ),
        (pods, &pod),
    ] {
        configure(&handle, path, object).await;
    }
    configure(&handle, CONFIG_MAPS, &config_map("a", json!({}), json!({}))).await;
    for (path, expected) in [
        (format!("{CONFIG_MAPS}?dryRun=All"), 200),
        (format!("{CONFIG_MAPS}/a?dryRun=All"), 422),
        (format!("{pods}/a"), 422),
    ] {
        let response = testing::send(&handle, Method::DELETE, &path, &[], String::new()).await;
        assert_eq!(response.code, expected, "{path}: {}", response.json());
    }
    let denied = testing::send(&handle, Method::DELETE, pods, &[], String::new()).await.json();
    assert!(
        denied["message"].as_str().unwrap().starts_with("pods \"Unknown\" is forbidden: "),
        "{denied}"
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
    let authorizer = AuthorizerConfig::Webhook(webhook::Settings {
        name: "tickler".to_owned(),
        server: extension.kubeconfig_server("/"),
        version: "v1".to_owned(),
        authorized_ttl: minute,
        unauthorized_ttl: minute,
        timeout: minute,
        denies_on_failure: true,
        conditions: Vec::new(),
    });
    let authorization =
        AuthorizationConfig { order: vec![AuthorizerConfig::Rbac, authorizer], file: None };
    let settings = Settings { authorization, ..Settings::default() };
    let handle = testing::server_with(Options { settings, ..testing::options() }).await;
    let service_account = "authorizer.serviceAccount('default', 'a').group('').resource('pods')";
    let validations = json!([{
        "expression": format!("{service_account}.check(object.metadata.name).allowed()"),
    }]);
    let policy = policy(json!({ "paramKind": null, "validations": validations }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy).await;
    let binding = binding(Value::Null, json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    for (name, expected) in [("tickle", 201), ("poke", 422)] {
        let response = post(&handle, CONFIG_MAPS, &config_map(name, json!({}), json!({}))).await;
        assert_eq!(response.code, expected, "{name}: {}", response.json());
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
    configure(&handle, &format!("{ADMISSION_API}/mutatingadmissionpolicies"), &policy(spec)).await;
    configure(
        &handle,
        &format!("{ADMISSION_API}/mutatingadmissionpolicybindings"),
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
    let created =
        post(&handle, "/apis/certificates.k8s.io/v1/certificatesigningrequests", &requested)
            .await
            .json();
    assert_eq!(created["spec"]["username"], json!(UserInfo::apiserver().name), "{created}");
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
    let role_binding = json!({
        "metadata": { "name": "r" }, "roleRef": { "apiGroup": GROUP, "kind": "Role", "name": "r" },
        "subjects": [{ "apiGroup": GROUP, "kind": "User", "name": "jane" }],
    });
    configure(&handle, &format!("{roles}/rolebindings"), &role_binding).await;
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
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy(spec))
        .await;
    let binding = binding(Value::Null, json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    let jane = UserInfo::authenticated("jane", [""; 0]);
    let labels = json!({ "metadata": { "labels": { "a": "b" } } });
    let (code, body) = testing::eventually(async || {
        let response =
            testing::call(&handle, &jane, Method::PATCH, "/api/v1/namespaces/default", &labels)
                .await;
        (response.0 != 403).then_some(response)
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
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy(spec))
        .await;
    let binding = binding(Value::Null, json!({ "validationActions": ["Deny"] }));
    configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
        .await;
    let response = testing::send(
        &handle,
        Method::GET,
        "/api/v1/namespaces/default/pods/a/proxy/x",
        &[],
        String::new(),
    )
    .await;
    assert_eq!(response.code, 404, "it is admitted, and there is no such pod: {}", response.json());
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
    let crd = json!({ "metadata": { "name": "foos.example.com" }, "spec": {
        "group": "example.com", "scope": "Namespaced", "names": { "plural": "foos", "kind": "Foo" },
        "versions": [version("v1"), version("v2")],
    } });
    let custom =
        json!({ "apiVersion": "example.com/v1", "kind": "Foo", "metadata": { "name": "a" } });
    let target = json!({ "apiVersion": "apps/v1", "kind": "Deployment", "name": "d" });
    let hpa = json!({
        "metadata": { "name": "a" },
        "spec": { "scaleTargetRef": target, "maxReplicas": 2 },
    });
    for (path, object, expected, kind) in [
        ("/apis/example.com/v1/namespaces/default/foos", custom, "example.com/v2", "Foo"),
        (
            "/apis/autoscaling/v2/namespaces/default/horizontalpodautoscalers",
            hpa,
            "autoscaling/v1",
            "HorizontalPodAutoscaler",
        ),
    ] {
        let handle = testing::server().await;
        configure(&handle, "/apis/apiextensions.k8s.io/v1/customresourcedefinitions", &crd).await;
        testing::eventually(async || {
            (post(&handle, path, &object).await.code == 201).then_some(())
        })
        .await;
        let validations =
            json!([{ "expression": "false", "messageExpression": "'as ' + params.apiVersion" }]);
        let policy = policy(json!({
            "paramKind": { "apiVersion": expected, "kind": kind },
            "validations": validations,
        }));
        configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicies"), &policy).await;
        let reference = json!({ "name": "a", "parameterNotFoundAction": "Deny" });
        let binding = binding(reference, json!({ "validationActions": ["Deny"] }));
        configure(&handle, &format!("{ADMISSION_API}/validatingadmissionpolicybindings"), &binding)
            .await;
        let response =
            post(&handle, CONFIG_MAPS, &config_map("x", json!({}), json!({}))).await.json();
        assert!(
            response["message"].as_str().unwrap().ends_with(&format!("as {expected}")),
            "{response}"
        );
    }
}
