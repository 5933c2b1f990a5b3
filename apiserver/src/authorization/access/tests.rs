//! Tests of a server that cannot confirm a denial or a token with a quorum.
#![allow(clippy::unwrap_used)]

use std::sync::atomic::Ordering;

use http::{HeaderMap, Method, header};
use jiff::Timestamp;
use serde_json::{Value, json};

use super::*;
use crate::{
    auth::Peer,
    service::{Handle, Options},
    testing::{self, faulty::FaultyStore},
};

async fn start() -> (Handle, Arc<FaultyStore>) {
    let store = Arc::new(FaultyStore::default());
    let mut options = Options { kv: store.clone(), ..testing::options() };
    options.settings.bootstrap_tokens = true;
    (testing::server_with(options).await, store)
}

#[tokio::test]
async fn denial_without_a_quorum_is_503() {
    let (handle, store) = start().await;
    let carol = UserInfo::authenticated("carol", [""; 0]);
    let dave = UserInfo::authenticated("dave", [""; 0]);
    let list = "/api/v1/configmaps?resourceVersion=0";
    let reviews = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let review = json!({
        "spec": { "user": "dave", "resourceAttributes": { "verb": "list", "resource": "pods" } },
    });
    let record = json!({ "metadata": { "name": "kontiki-token-1" } });
    testing::grant_all_resources(&handle, "carol").await;
    for has_leader in [true, false] {
        store.has_no_leader.store(!has_leader, Ordering::Relaxed);
        for (user, method, path, body, with_leader, without_leader) in [
            (&carol, Method::GET, list, &Value::Null, 200, 200),
            (&dave, Method::GET, list, &Value::Null, 403, 503),
            (&carol, Method::POST, reviews, &review, 201, 503),
            (&carol, Method::POST, "/api/v1/namespaces/kube-system/secrets", &record, 403, 503),
        ] {
            let (code, response) = testing::call(&handle, user, method, path, body).await;
            assert_eq!(
                code,
                if has_leader { with_leader } else { without_leader },
                "{} {path}: {response}",
                user.name
            );
        }
        let request = http::Request::get(list)
            .header("impersonate-user", "carol")
            .body(bytes::Bytes::new())
            .unwrap();
        assert_eq!(
            handle.call(dave.clone(), request).await.status(),
            if has_leader { 403 } else { 503 }
        );
    }
}

#[tokio::test]
async fn unknown_bootstrap_token_without_a_quorum_is_503() {
    let (handle, store) = start().await;
    for (has_leader, token, expected) in [
        (true, "abcdef.0123456789abcdef", 401),
        (false, "abcdef.0123456789abcdef", 503),
        (false, "other", 401),
    ] {
        store.has_no_leader.store(!has_leader, Ordering::Relaxed);
        let headers = HeaderMap::from_iter([(
            header::AUTHORIZATION,
            format!("Bearer {token}").parse().unwrap(),
        )]);
        let result = handle
            .server()
            .authenticator
            .authenticate(&Peer::default(), "/", &headers, Timestamp::now())
            .await;
        assert_eq!(result.unwrap_err().code, expected, "{token}");
    }
}
