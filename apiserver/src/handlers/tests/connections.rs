//! Tests of the authorization of connections to pods, such as `exec`.
use super::*;
use crate::auth::UserInfo;

#[tokio::test]
async fn exec_requires_create_permission_even_over_get() {
    let handle = testing::server().await;
    let path = "/api/v1/namespaces/default/pods/a/exec?command=id";
    for (user, verb) in [("reader", "get"), ("operator", "*")] {
        let rules = json!([{ "apiGroups": [""], "resources": ["pods/exec"], "verbs": [verb] }]);
        let role = json!({ "metadata": { "name": user }, "rules": rules });
        let reference =
            json!({ "apiGroup": "rbac.authorization.k8s.io", "kind": "ClusterRole", "name": user });
        let subject =
            json!({ "apiGroup": "rbac.authorization.k8s.io", "kind": "User", "name": user });
        let binding =
            json!({ "metadata": { "name": user }, "roleRef": reference, "subjects": [subject] });
        for (plural, object) in [("clusterroles", role), ("clusterrolebindings", binding)] {
            let response =
                post(&handle, &format!("/apis/rbac.authorization.k8s.io/v1/{plural}"), &object)
                    .await;
            assert_eq!(response.code, StatusCode::CREATED, "{}", response.json());
        }
    }
    let request_with = async |name: &str| {
        // A WebSocket begins with a GET.
        let (code, status) = testing::call(
            &handle,
            &UserInfo::authenticated(name, [""; 0]),
            Method::GET,
            path,
            &Value::Null,
        )
        .await;
        (code.as_u16(), status["message"].as_str().unwrap_or_default().to_owned())
    };
    let (code, message) = request_with("reader").await;
    assert_eq!(code, 403);
    assert!(message.contains("cannot create resource \"pods/exec\""), "{message}");
    assert_eq!(request_with("operator").await, (404, "pods \"a\" not found".to_owned()));
}

#[tokio::test]
async fn post_to_watch_path_is_rejected() {
    let handle = testing::server().await;
    for (path, code) in
        [("pods/a/proxy/x", StatusCode::NOT_FOUND), ("pods", StatusCode::METHOD_NOT_ALLOWED)]
    {
        let path = format!("/api/v1/watch/namespaces/default/{path}");
        let rejected = testing::send(&handle, Method::POST, &path, &[], "").await;
        let message = rejected.json()["message"].as_str().unwrap_or_default().to_owned();
        assert!(
            rejected.code == code && message.starts_with("the server "),
            "{path}: {} {message}",
            rejected.code
        );
    }
}
