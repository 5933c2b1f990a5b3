//! Test helpers: an API server with an in-memory store.
#![allow(clippy::unwrap_used)]

pub mod corruption;
pub mod extension;
pub mod faulty;
pub mod members;

use std::sync::Arc;

use bytes::Bytes;
use http::{Method, Request, StatusCode, header};
use http_body_util::BodyExt;
use kontiki_store::memory::MemoryStore;
use prometheus_client::registry::Registry;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use crate::{
    addresses::ServiceNetworks,
    auth::{UserInfo, keys::Keys},
    service::{self, Handle, Options},
};

/// Options of a server at 10.0.0.1.
pub fn options() -> Options {
    let key = rcgen::KeyPair::generate().unwrap();
    Options {
        kv: Arc::new(MemoryStore::new()),
        advertise: "10.0.0.1:6443".parse().unwrap(),
        service_networks: ServiceNetworks::parse("10.96.0.0/16", [10, 0, 0, 1].into()).unwrap(),
        service_account_keys: Arc::new(Keys::from_pem(key.serialize_pem().as_bytes()).unwrap()),
        issuer: "https://kubernetes.default.svc.cluster.local".into(),
        kubelet: None,
        audit: None,
        encryption: crate::encryption::Encryption::default(),
        trust: crate::aggregation::Trust::default(),
        settings: crate::settings::Settings::default(),
    }
}

/// Starts a server with synced caches and the system namespaces.
pub async fn server() -> Handle {
    server_with(options()).await
}

/// Starts an additional server on an already initialized store.
pub async fn additional_server(options: Options) -> Handle {
    let handle = service::start(options, Registry::default(), CancellationToken::new());
    let caches = &handle.server().storage.caches;
    caches.revision().wait_for(|revision| *revision > 0).await.unwrap();
    handle
}

/// Like `server`, with custom options.
pub async fn server_with(options: Options) -> Handle {
    let handle = additional_server(options).await;
    for name in ["default", "kube-system", "kube-public", "kube-node-lease"] {
        let namespace = serde_json::json!({
            "apiVersion": "v1",
            "kind": "Namespace",
            "metadata": { "name": name },
        });
        let (code, body) =
            call(&handle, &UserInfo::apiserver(), Method::POST, "/api/v1/namespaces", &namespace)
                .await;
        assert_eq!(code, StatusCode::CREATED, "{body}");
    }
    handle
}

/// Sends a JSON request as `user`.
pub async fn call(
    handle: &Handle,
    user: &UserInfo,
    method: Method,
    path: &str,
    body: &Value,
) -> (StatusCode, Value) {
    let media =
        if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { Bytes::new() } else { Bytes::from(body.to_string()) };
    let request = Request::builder()
        .method(method)
        .uri(path)
        .header(header::CONTENT_TYPE, media)
        .body(body)
        .unwrap();
    let response = handle.call(user.clone(), request).await;
    let code = response.status();
    let body = response.into_body().collect().await.unwrap().to_bytes();
    (code, serde_json::from_slice(&body).unwrap_or(Value::Null))
}

/// Allows `user` every verb on every resource, but on no non-resource URL.
pub async fn grant_all_resources(handle: &Handle, user: &str) {
    let group = "rbac.authorization.k8s.io";
    let metadata = serde_json::json!({ "name": user });
    let role = serde_json::json!({
        "metadata": metadata,
        "rules": [{ "apiGroups": ["*"], "resources": ["*"], "verbs": ["*"] }],
    });
    let binding = serde_json::json!({
        "metadata": metadata,
        "roleRef": { "apiGroup": group, "kind": "ClusterRole", "name": user },
        "subjects": [{ "apiGroup": group, "kind": "User", "name": user }],
    });
    for (plural, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
        let (code, body) = call(
            handle,
            &UserInfo::apiserver(),
            Method::POST,
            &format!("/apis/{group}/v1/{plural}"),
            &object,
        )
        .await;
        assert_eq!(code, StatusCode::CREATED, "{body}");
    }
}

/// Polls until the closure returns `Some`, yielding to background tasks. Panics after 10 seconds.
pub async fn eventually<T>(mut poll: impl AsyncFnMut() -> Option<T>) -> T {
    let wait = async {
        loop {
            if let Some(value) = poll().await {
                return value;
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(std::time::Duration::from_secs(10), wait).await.unwrap()
}

/// A raw, buffered response.
pub struct BufferedResponse {
    pub code: StatusCode,
    pub headers: http::HeaderMap,
    pub body: Bytes,
}

impl BufferedResponse {
    /// Parses the body as JSON; null if it is invalid.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or(Value::Null)
    }
}

/// Sends a request with arbitrary headers as the API server's own user.
pub async fn send(
    handle: &Handle,
    method: Method,
    path: &str,
    headers: &[(&str, &str)],
    body: impl Into<Bytes>,
) -> BufferedResponse {
    let mut request = Request::builder().method(method).uri(path);
    for (name, value) in headers {
        request = request.header(*name, *value);
    }
    let response = handle.call(UserInfo::apiserver(), request.body(body.into()).unwrap()).await;
    let (head, body) = response.into_parts();
    BufferedResponse {
        code: head.status,
        headers: head.headers,
        body: body.collect().await.unwrap().to_bytes(),
    }
}
