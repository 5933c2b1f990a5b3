//! Tests of the controllers' roles and of the reservation of their names.
#![allow(clippy::unwrap_used)]

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{Method, StatusCode};
use kontiki_api::object::meta;
use serde_json::{Value, json};

use super::*;
use crate::{
    Handle, Options, Settings,
    authorization::{Attributes, Index},
    bootstrap::roles,
    testing,
};

fn index() -> Index {
    let mut index = Index::default();
    for (key, object) in roles::defaults().into_iter().chain(roles::for_controllers()) {
        let namespace = object["metadata"]["namespace"].as_str().unwrap_or_default();
        let text = object.to_string();
        if key.kind.ends_with("Binding") {
            index.set_binding(namespace, meta::name(&object), Some(text.as_bytes()));
        } else {
            index.set_role(namespace, meta::name(&object), Some(text.as_bytes()));
        }
    }
    index
}

#[test]
fn every_controller_without_own_prefix_has_a_kubernetes_role() {
    let defaults = roles::defaults();
    for name in USERS.keys() {
        let role = format!("system:controller:{name}");
        assert_ne!(
            defaults.iter().any(|(_, object)| meta::name(object) == role),
            name.starts_with(KONTIKI_PREFIX),
            "{name}"
        );
    }
}

#[test]
fn controller_is_limited_to_its_own_roles() {
    let index = index();
    for (controller, [verb, group, resource, namespace], expected) in [
        ("replicaset-controller", ["create", "", "pods", "a"], true),
        ("replicaset-controller", ["patch", "apps", "replicasets/status", "a"], true),
        ("replicaset-controller", ["get", "", "secrets", "a"], false),
        ("deployment-controller", ["list", "", "events", "a"], true),
        ("deployment-controller", ["create", "", "pods", "a"], false),
        ("kontiki-failover-controller", ["delete", "", "pods", "a"], true),
        ("kontiki-failover-controller", ["delete", "", "nodes", ""], false),
        ("kontiki-cluster-autoscaler", ["create", "", "configmaps", "kube-system"], true),
        ("kontiki-cluster-autoscaler", ["create", "", "configmaps", "a"], false),
    ] {
        let [verb, group, resource, namespace] =
            [verb, group, resource, namespace].map(str::to_owned);
        let request = Attributes { verb, group, resource, namespace, ..Attributes::default() };
        assert_eq!(
            index.authorize(&user(controller).unwrap(), &request).is_allowed(),
            expected,
            "{controller}: {request:?}"
        );
    }
}

/// Two servers of one cluster. Only the second has controllers.
async fn servers() -> (Handle, Handle) {
    let options = testing::options();
    let kv = Arc::clone(&options.kv);
    let service_account_keys = Arc::clone(&options.service_account_keys);
    let settings = Settings { has_controllers: true, ..Settings::default() };
    let first = testing::server_with(options).await;
    (
        first,
        testing::additional_server(Options {
            kv,
            service_account_keys,
            settings,
            ..testing::options()
        })
        .await,
    )
}

async fn post(handle: &Handle, path: &str, body: Value) -> (StatusCode, Value) {
    testing::call(handle, &UserInfo::apiserver(), Method::POST, path, &body).await
}

async fn legacy_token(handle: &Handle, namespace: &str, name: &str) -> String {
    let secrets = format!("/api/v1/namespaces/{namespace}/secrets");
    let metadata =
        json!({"name": name, "annotations": {"kubernetes.io/service-account.name": name}});
    post(
        handle,
        &secrets,
        json!({"metadata": metadata, "type": "kubernetes.io/service-account-token"}),
    )
    .await;
    testing::eventually(async || {
        let secret =
            testing::send(handle, Method::GET, &format!("{secrets}/{name}"), &[], "").await.json();
        String::from_utf8(BASE64_STANDARD.decode(secret["data"]["token"].as_str()?).ok()?).ok()
    })
    .await
}

#[tokio::test]
async fn tokens_of_reserved_names_are_neither_issued_nor_accepted() {
    let (without_reservation, with_controllers) = servers().await;
    for (namespace, name, is_allowed) in [
        ("kube-system", "job-controller", false),
        ("kube-system", "cluster-autoscaler", true),
        ("default", "job-controller", true),
    ] {
        let service_accounts = format!("/api/v1/namespaces/{namespace}/serviceaccounts");
        post(&without_reservation, &service_accounts, json!({"metadata": {"name": name}})).await;
        let path = format!("{service_accounts}/{name}/token");
        let (code, response) = post(&with_controllers, &path, json!({"spec": {}})).await;
        assert_eq!(
            code,
            if is_allowed { StatusCode::CREATED } else { StatusCode::FORBIDDEN },
            "{response}"
        );
        let issued =
            post(&without_reservation, &path, json!({"spec": {}})).await.1["status"]["token"]
                .take();
        let legacy = Value::from(legacy_token(&without_reservation, namespace, name).await);
        for (token, without_controllers) in [(issued, true), (legacy, is_allowed)] {
            for (server, expected) in
                [(&without_reservation, without_controllers), (&with_controllers, is_allowed)]
            {
                let review = post(
                    server,
                    "/apis/authentication.k8s.io/v1/tokenreviews",
                    json!({"spec": {"token": token}}),
                )
                .await
                .1;
                assert_eq!(
                    review["status"]["authenticated"] == true,
                    expected,
                    "{namespace}/{name}: {review}"
                );
            }
        }
    }
}

#[tokio::test]
async fn reserved_names_cannot_be_impersonated() {
    let (without_reservation, with_controllers) = servers().await;
    for (server, name, expected) in [
        (&with_controllers, "job-controller", StatusCode::FORBIDDEN),
        (&with_controllers, "default", StatusCode::OK),
        (&without_reservation, "job-controller", StatusCode::OK),
        (&without_reservation, "kontiki-failover-controller", StatusCode::FORBIDDEN),
    ] {
        let service_account = format!("{USER_PREFIX}{name}");
        let headers = [
            ("impersonate-user", service_account.as_str()),
            ("impersonate-group", "system:masters"),
        ];
        let response = testing::send(server, Method::GET, "/api/v1/namespaces", &headers, "").await;
        assert_eq!(response.code, expected, "{name}: {}", response.json());
    }
}
