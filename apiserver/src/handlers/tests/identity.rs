//! Tests of SelfSubjectReview, TokenReview and the discovery of token signing keys.

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};

use super::*;
use crate::auth::UserInfo;

const SERVICE_ACCOUNTS_PATH: &str = "/api/v1/namespaces/default/serviceaccounts";

/// Creates the ServiceAccount `a` and returns a token for the audience `vault`.
async fn token(handle: &Handle) -> String {
    let service_account =
        post(handle, SERVICE_ACCOUNTS_PATH, &json!({"metadata": {"name": "a"}})).await.json();
    handle.server().storage.wait_for(version(&service_account)).await.unwrap();
    let issued = post(
        handle,
        &format!("{SERVICE_ACCOUNTS_PATH}/a/token"),
        &json!({"spec": {"audiences": ["vault"]}}),
    )
    .await;
    assert_eq!(issued.code, StatusCode::CREATED, "{}", issued.json());
    issued.json()["status"]["token"].as_str().unwrap().to_owned()
}

#[tokio::test]
async fn self_subject_review_returns_caller_and_ignores_submitted_status() {
    let handle = testing::server().await;
    let path = "/apis/authentication.k8s.io/v1/selfsubjectreviews";
    let mut ann = UserInfo::authenticated("ann", ["system:masters"]);
    ann.extra.insert("scopes".to_owned(), vec!["all".to_owned()]);
    let review = json!({"metadata": {}, "status": {"userInfo": {"username": "bob", "uid": "0"}}});
    let (code, response) = testing::call(&handle, &ann, Method::POST, path, &review).await;
    assert_eq!(code, StatusCode::CREATED, "{response}");
    let expected = json!({
        "username": "ann",
        "groups": ["system:masters", "system:authenticated"],
        "extra": {"scopes": ["all"]},
    });
    assert_eq!(response["status"]["userInfo"], expected);
}

#[tokio::test]
async fn token_review_accepts_only_the_requested_audience() {
    let handle = testing::server().await;
    let token = token(&handle).await;
    for (audience, user) in
        [("vault", json!("system:serviceaccount:default:a")), ("other", Value::Null)]
    {
        let review = json!({"spec": {"token": token, "audiences": [audience]}});
        let response = post(&handle, "/apis/authentication.k8s.io/v1/tokenreviews", &review).await;
        let status = response.json()["status"].take();
        assert_eq!(response.code, StatusCode::CREATED, "{}", response.json());
        assert_eq!(
            (status["authenticated"] == true, &status["user"]["username"]),
            (user.is_string(), &user),
            "{status}"
        );
    }
}

#[tokio::test]
async fn oidc_discovery_publishes_the_token_signing_key() {
    let handle = testing::server().await;
    let token = token(&handle).await;
    let part = |index: usize| -> Value {
        serde_json::from_slice(
            &BASE64_URL_SAFE_NO_PAD.decode(token.split('.').nth(index).unwrap()).unwrap(),
        )
        .unwrap()
    };
    let head = part(0);
    let claims = part(1);
    let document = get(&handle, "/.well-known/openid-configuration").await.json();
    assert_eq!(document["issuer"], claims["iss"]);
    assert_eq!(document["id_token_signing_alg_values_supported"], json!([head["alg"]]));
    let path = document["jwks_uri"]
        .as_str()
        .unwrap()
        .strip_prefix(claims["iss"].as_str().unwrap())
        .unwrap();
    assert_eq!(path, "/openid/v1/jwks");
    let keys = get(&handle, path).await;
    assert_eq!(keys.headers["content-type"], "application/jwk-set+json");
    let key = keys.json()["keys"][0].take();
    assert!(key["kid"].is_string() && key["kid"] == head["kid"], "{key} for {head}");
    assert!(key["x"].is_string() && key["d"].is_null(), "only the public key is published: {key}");
}
