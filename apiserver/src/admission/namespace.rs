//! `NamespaceLifecycle`: rejects the creation of objects in a namespace that does not exist or is
//! terminating.
//!
//! A terminating namespace has a marker key in the store, from the write that starts its deletion
//! to the one that removes it. Every create checks that key in its transaction, so an object that
//! was admitted just before cannot be stored after the namespace was emptied. Other changes to the
//! namespace do not conflict with creates.

use async_trait::async_trait;
use kontiki_api::{
    object::meta, registry::reviews::LOCAL_SUBJECT_ACCESS_REVIEWS, resources::NAMESPACES,
    status::Status,
};
use serde_json::Value;

use super::{Context, Operation, Plugin, Request, lookup};
use crate::storage::{Claim, Condition, KeyClaims};

/// Namespaces that cannot be deleted.
const IMMORTAL: [&str; 3] = ["default", "kube-system", "kube-public"];

/// Key prefix of the markers of terminating namespaces, followed by the namespace's UID.
const TERMINATING_PREFIX: &str = "/registry/kontiki.io/ending-namespaces/";

/// Creates the marker key in the transaction that starts a namespace's deletion.
#[must_use]
pub fn start_termination(namespace: &Value) -> KeyClaims {
    let key = format!("{TERMINATING_PREFIX}{}", meta::uid(namespace));
    let claim = Claim { key, value: meta::name(namespace).to_owned().into(), conflict_error: None };
    KeyClaims { acquire: vec![claim], ..KeyClaims::default() }
}

/// Deletes the marker key in the transaction that removes a namespace.
#[must_use]
pub fn release(namespace: &Value) -> KeyClaims {
    KeyClaims {
        release: vec![format!("{TERMINATING_PREFIX}{}", meta::uid(namespace))],
        ..KeyClaims::default()
    }
}

pub struct NamespaceLifecycle;

#[async_trait]
impl Plugin for NamespaceLifecycle {
    fn name(&self) -> &'static str {
        "NamespaceLifecycle"
    }

    fn handles(&self, request: &Request<'_>) -> bool {
        match request.operation {
            // Access reviews are allowed in any namespace, including a terminating one.
            Operation::Create => {
                request.resource.key.namespaced && !request.is(&LOCAL_SUBJECT_ACCESS_REVIEWS)
            }
            Operation::Delete => request.is(&NAMESPACES),
            Operation::Update | Operation::Connect => false,
        }
    }

    async fn mutate(
        &self,
        context: &Context,
        request: &Request<'_>,
        _: &mut Value,
        _: &Value,
    ) -> Result<(), Status> {
        if request.operation == Operation::Delete {
            return if IMMORTAL.contains(&request.name) {
                Err(request.forbidden("this namespace may not be deleted"))
            } else {
                Ok(())
            };
        }
        match lookup::find_encoded(&context.storage, &NAMESPACES, "", request.namespace).await? {
            None => Err(not_found_error(request)),
            Some(namespace) if namespace.header.is_deleting => Err(terminating_error(request)),
            Some(namespace) => {
                let marker_key = [TERMINATING_PREFIX, namespace.uid()].concat();
                request.add_preconditions([
                    Condition::Present(namespace.key.to_string()),
                    Condition::Absent(marker_key),
                ]);
                Ok(())
            }
        }
    }
}

/// The error for an admitted create whose namespace started terminating or was removed before the
/// commit.
pub async fn precondition_error(context: &Context, request: &Request<'_>) -> Status {
    // This server's cache may be stale.
    if let Err(status) = context.storage.catch_up().await {
        return status;
    }
    match lookup::find_encoded(&context.storage, &NAMESPACES, "", request.namespace).await {
        Ok(Some(namespace)) if namespace.header.is_deleting => terminating_error(request),
        Ok(_) => not_found_error(request),
        Err(status) => status,
    }
}

fn not_found_error(request: &Request<'_>) -> Status {
    Status::not_found("", "namespaces", request.namespace)
}

fn terminating_error(request: &Request<'_>) -> Status {
    let namespace = request.namespace;
    let reason = format!(
        "unable to create new content in namespace {namespace} because it is being terminated"
    );
    let message = format!("namespace {namespace} is being terminated");
    request.forbidden(reason).with_cause("NamespaceTerminating", message, "metadata.namespace")
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::Arc;

    use http::{Method, StatusCode};
    use serde_json::{Value, json};

    use crate::{
        auth::UserInfo,
        service::Options,
        testing::{self, faulty::FaultyStore},
    };

    #[tokio::test]
    async fn create_is_rejected_in_missing_or_terminating_namespace() {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let create = async |namespace: &str| {
            let object = json!({"metadata": {"name": "x"}});
            let path = format!("/api/v1/namespaces/{namespace}/configmaps");
            testing::call(&handle, &user, Method::POST, &path, &object).await
        };
        assert_eq!(create("nowhere").await.1["message"], "namespaces \"nowhere\" not found");
        let namespace = json!({"metadata": {"name": "a", "finalizers": ["x.y/z"]}});
        testing::call(&handle, &user, Method::POST, "/api/v1/namespaces", &namespace).await;
        assert_eq!(create("a").await.0, StatusCode::CREATED);
        testing::call(&handle, &user, Method::DELETE, "/api/v1/namespaces/a", &json!(null)).await;
        let (code, body) = testing::eventually(async || {
            let object = json!({"metadata": {"generateName": "y-"}});
            let response = testing::call(
                &handle,
                &user,
                Method::POST,
                "/api/v1/namespaces/a/configmaps",
                &object,
            )
            .await;
            (response.0 == StatusCode::FORBIDDEN).then_some(response)
        })
        .await;
        assert_eq!(code, StatusCode::FORBIDDEN, "{body}");
        assert_eq!(body["details"]["causes"][0]["reason"], "NamespaceTerminating");
        assert_eq!(body["details"]["causes"][0]["field"], "metadata.namespace");
        let (_, body) = testing::call(
            &handle,
            &user,
            Method::DELETE,
            "/api/v1/namespaces/default",
            &json!(null),
        )
        .await;
        assert_eq!(
            body["message"],
            "namespaces \"default\" is forbidden: this namespace may not be deleted"
        );
    }

    #[tokio::test]
    async fn create_fails_if_namespace_is_deleted_after_admission() {
        let kv = Arc::<FaultyStore>::default();
        let handle =
            testing::server_with(Options { kv: Arc::clone(&kv) as _, ..testing::options() }).await;
        let other = testing::additional_server(Options {
            kv: Arc::new(kv.inner.clone()),
            ..testing::options()
        })
        .await;
        let user = UserInfo::apiserver();
        for name in ["a", "b"] {
            let namespace = json!({"metadata": {"name": name}});
            testing::call(&handle, &user, Method::POST, "/api/v1/namespaces", &namespace).await;
        }
        // `concurrent_requests` changes the namespace through another server, between the object's
        // admission and its write.
        let create =
            async |namespace: &str,
                   name: &str,
                   concurrent_requests: Vec<(Method, &'static str, Value)>| {
                let other = other.clone();
                let path = format!("/api/v1/namespaces/{namespace}");
                let maps = format!("{path}/configmaps");
                kv.before_txn(&format!("/registry/configmaps/{namespace}/{name}"), async move {
                    for (method, suffix, body) in concurrent_requests {
                        let (code, body) = testing::call(
                            &other,
                            &UserInfo::apiserver(),
                            method,
                            &format!("{path}{suffix}"),
                            &body,
                        )
                        .await;
                        assert_eq!(code, StatusCode::OK, "{body}");
                    }
                });
                testing::call(
                    &handle,
                    &user,
                    Method::POST,
                    &maps,
                    &json!({"metadata": {"name": name}}),
                )
                .await
            };
        let labels = || (Method::PATCH, "", json!({"metadata": {"labels": {"l": "1"}}}));
        let deletion = || (Method::DELETE, "", Value::Null);
        assert_eq!(
            create("a", "kept", vec![labels()]).await.0,
            StatusCode::CREATED,
            "a concurrent label update does not block the create"
        );
        let (code, body) = create("a", "late", vec![deletion()]).await;
        assert_eq!(
            (code, &body["details"]["causes"][0]["reason"]),
            (StatusCode::FORBIDDEN, &json!("NamespaceTerminating"))
        );
        let finalized = json!({"metadata": {"name": "b"}, "spec": {"finalizers": []}});
        let (code, body) =
            create("b", "late", vec![deletion(), (Method::PUT, "/finalize", finalized)]).await;
        assert_eq!(
            (code, &body["message"]),
            (StatusCode::NOT_FOUND, &json!("namespaces \"b\" not found"))
        );
        let (_, list) =
            testing::call(&other, &user, Method::GET, "/api/v1/configmaps", &Value::Null).await;
        let names: Vec<_> =
            list["items"].as_array().unwrap().iter().map(|map| &map["metadata"]["name"]).collect();
        assert_eq!(names, ["kept"]);
    }

    #[tokio::test]
    async fn custom_resource_named_like_access_review_requires_namespace() {
        let handle = testing::server().await;
        let user = UserInfo::apiserver();
        let crd = json!({
            "apiVersion": "apiextensions.k8s.io/v1",
            "kind": "CustomResourceDefinition",
            "metadata": {"name": "localsubjectaccessreviews.example.com"},
            "spec": {
                "group": "example.com",
                "scope": "Namespaced",
                "names": {"plural": "localsubjectaccessreviews", "kind": "Like"},
                "versions": [{
                    "name": "v1",
                    "served": true,
                    "storage": true,
                    "schema": {"openAPIV3Schema": {"type": "object"}},
                }],
            },
        });
        let path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions";
        let (code, body) = testing::call(&handle, &user, Method::POST, path, &crd).await;
        assert_eq!(code, StatusCode::CREATED, "{body}");
        let path = "/apis/example.com/v1/namespaces/nowhere/localsubjectaccessreviews";
        let is_served = async || {
            testing::call(&handle, &user, Method::GET, path, &Value::Null).await.0 == StatusCode::OK
        };
        testing::eventually(async || is_served().await.then_some(())).await;
        let object =
            json!({"apiVersion": "example.com/v1", "kind": "Like", "metadata": {"name": "a"}});
        let (_, body) = testing::call(&handle, &user, Method::POST, path, &object).await;
        assert_eq!(body["message"], "namespaces \"nowhere\" not found");
    }
}
