//! Tests of certificate, token and anonymous authentication.
#![allow(clippy::unwrap_used)]
use std::collections::BTreeMap;

use async_trait::async_trait;
use base64::Engine;
use kontiki_api::resources::{self, ResourceKey};
use serde_json::{Value, json};

use super::*;
use crate::auth::{reviews, token_request};

/// Objects by plural and name. The cache is empty, so every lookup reads the store.
struct FakeObjects(BTreeMap<(&'static str, &'static str), Value>);

#[async_trait]
impl Objects for FakeObjects {
    fn get_cached(&self, _key: &ResourceKey, _namespace: &str, _name: &str) -> Option<Value> {
        None
    }

    async fn get_latest(
        &self,
        key: &ResourceKey,
        _namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, Status> {
        Ok(self.0.get(&(key.plural, name)).cloned())
    }

    async fn set_label(
        &self,
        _key: &ResourceKey,
        _object: &Value,
        _label: (&str, &str),
    ) -> Result<(), Status> {
        Ok(())
    }
}

fn authenticator(objects: &[(&'static str, &'static str, Value)]) -> Authenticator {
    let keys =
        Keys::from_pem(rcgen::KeyPair::generate().unwrap().serialize_pem().as_bytes()).unwrap();
    Authenticator::new(
        Arc::new(keys),
        "https://issuer".into(),
        Vec::new(),
        Arc::new(fake_objects(objects)),
    )
}

fn service_account() -> (&'static str, &'static str, Value) {
    (
        "serviceaccounts",
        "builder",
        json!({"metadata": {"namespace": "a", "name": "builder", "uid": "1"}}),
    )
}

fn pod(uid: &str, service_account: &str) -> (&'static str, &'static str, Value) {
    let spec = json!({"serviceAccountName": service_account, "nodeName": "n"});
    (
        "pods",
        "web",
        json!({"metadata": {"namespace": "a", "name": "web", "uid": uid}, "spec": spec}),
    )
}

fn at(text: &str) -> Timestamp {
    text.parse().unwrap()
}

async fn request(authenticator: &Authenticator, spec: Value) -> Result<Value, Status> {
    token_request::issue(
        authenticator,
        "a",
        "builder",
        json!({"spec": spec}),
        at("2026-01-01T00:00:00Z"),
    )
    .await
    .map(|issued| issued.response)
}

fn bearer(token: &str) -> HeaderMap {
    HeaderMap::from_iter([(header::AUTHORIZATION, format!("Bearer {token}").parse().unwrap())])
}

#[tokio::test]
async fn requested_token_is_valid_until_expiry() {
    let authenticator = authenticator(&[
        service_account(),
        pod("2", "builder"),
        ("nodes", "n", json!({"metadata": {"uid": "3"}})),
    ]);
    let reference = json!({"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": "2"});
    let response =
        request(&authenticator, json!({"expirationSeconds": 3607, "boundObjectRef": reference}))
            .await
            .unwrap();
    assert_eq!(response["status"]["expirationTimestamp"], "2026-01-01T01:00:07Z");
    let headers = bearer(response["status"]["token"].as_str().unwrap());
    let user = authenticator
        .authenticate(&Peer::default(), "/", &headers, at("2026-01-01T01:00:06Z"))
        .await
        .unwrap()
        .user;
    assert_eq!(user.name, "system:serviceaccount:a:builder");
    assert_eq!(user.extra["authentication.kubernetes.io/node-name"], ["n"]);
    assert_eq!(user.extra["authentication.kubernetes.io/node-uid"], ["3"]);
    let late = authenticator
        .authenticate(&Peer::default(), "/", &headers, at("2026-01-01T01:00:07Z"))
        .await;
    assert_eq!(late, Err(Status::unauthorized()));
}

#[tokio::test]
async fn extended_pod_token_is_accepted_as_stale_after_an_hour() {
    let base = authenticator(&[service_account(), pod("2", "builder")]);
    let authenticator = base.with_settings(&Settings::default());
    let reference = json!({"apiVersion": "v1", "kind": "Pod", "name": "web"});
    let late = at("2026-01-01T02:00:07Z");
    for (audiences, seconds, is_accepted) in [
        (json!(null), 3607, true),
        (json!(null), 3600, false),
        (json!(["https://issuer", "vault"]), 3607, false),
    ] {
        let spec = json!({
            "expirationSeconds": seconds,
            "boundObjectRef": reference,
            "audiences": audiences,
        });
        let response = request(&authenticator, spec).await.unwrap();
        assert!(
            response["status"]["expirationTimestamp"]
                .as_str()
                .unwrap()
                .starts_with("2026-01-01T01:00:0"),
            "the reported expiry is one hour, so that kubelets renew the token"
        );
        let headers = bearer(response["status"]["token"].as_str().unwrap());
        let authenticated = authenticator.authenticate(&Peer::default(), "/", &headers, late).await;
        let annotations = authenticated.map(|authenticated| authenticated.audit_annotations.0);
        let expected_text =
            "subject: system:serviceaccount:a:builder, seconds after warning threshold: 3600"
                .to_owned();
        let expected = if is_accepted {
            Ok(vec![(STALE_TOKEN_ANNOTATION, expected_text)])
        } else {
            Err(Status::unauthorized())
        };
        assert_eq!(annotations, expected, "{audiences} {seconds}");
    }
}

#[tokio::test]
async fn token_is_invalidated_when_bound_object_is_deleted() {
    let mut authenticator = authenticator(&[service_account(), pod("2", "builder")]);
    let reference = json!({"kind": "Pod", "name": "web"});
    let response = request(&authenticator, json!({"boundObjectRef": reference})).await.unwrap();
    let headers = bearer(response["status"]["token"].as_str().unwrap());
    let now = at("2026-01-01T00:00:10Z");
    assert!(authenticator.authenticate(&Peer::default(), "/", &headers, now).await.is_ok());
    for objects in [
        vec![service_account()],
        vec![service_account(), pod("4", "builder")],
        vec![pod("2", "builder")],
    ] {
        authenticator.objects = Arc::new(FakeObjects(
            objects.into_iter().map(|(plural, name, object)| ((plural, name), object)).collect(),
        ));
        assert_eq!(
            authenticator.authenticate(&Peer::default(), "/", &headers, now).await,
            Err(Status::unauthorized())
        );
    }
}

#[tokio::test]
async fn token_from_former_issuer_is_accepted() {
    let mut authenticator = authenticator(&[service_account()]);
    let response = request(&authenticator, json!({})).await.unwrap();
    let headers = bearer(response["status"]["token"].as_str().unwrap());
    let now = at("2026-01-01T00:00:10Z");
    authenticator.issuer = "https://new".into();
    authenticator.audiences = vec!["https://new".into()];
    assert_eq!(
        authenticator.authenticate(&Peer::default(), "/", &headers, now).await,
        Err(Status::unauthorized())
    );
    let settings =
        Settings { former_issuers: vec!["https://issuer".into()], ..Settings::default() };
    let authenticator = authenticator.with_settings(&settings);
    assert!(authenticator.authenticate(&Peer::default(), "/", &headers, now).await.is_ok());
    let response = request(&authenticator, json!({})).await.unwrap();
    assert_eq!(response["spec"]["audiences"], json!(["https://new", "https://issuer"]));
}

#[tokio::test]
async fn invalid_token_requests_are_rejected() {
    let authenticator = authenticator(&[service_account(), pod("2", "other")]);
    let pod = |uid: &str| json!({"apiVersion": "v1", "kind": "Pod", "name": "web", "uid": uid});
    let cases = [
        (
            json!({"expirationSeconds": 5}),
            "TokenRequest.authentication.k8s.io \"\" is invalid: spec.expirationSeconds: Invalid \
             value: 5: may not specify a duration less than 10 minutes",
        ),
        (
            json!({"boundObjectRef": pod("2")}),
            "cannot bind token for serviceaccount \"builder\" to pod running with different \
             serviceaccount name.",
        ),
        (
            json!({"boundObjectRef": {"kind": "Pod", "apiVersion": "v1", "name": "gone"}}),
            "pods \"gone\" not found",
        ),
        (
            json!({"boundObjectRef": {"kind": "Pod", "apiVersion": "v1"}}),
            "Name parameter required.",
        ),
        (
            json!({"boundObjectRef": {"kind": "Event", "apiVersion": "v1", "name": "x"}}),
            "cannot bind token to object of type /v1, Kind=Event",
        ),
    ];
    for (spec, message) in cases {
        assert_eq!(request(&authenticator, spec).await.unwrap_err().message, message);
    }
}

#[tokio::test]
async fn no_credentials_is_anonymous_and_certificate_takes_precedence() {
    let authenticator = authenticator(&[service_account()]);
    let now = at("2026-01-01T00:00:00Z");
    let anonymous = authenticator
        .authenticate(&Peer::default(), "/", &HeaderMap::new(), now)
        .await
        .unwrap()
        .user;
    assert_eq!(*anonymous, UserInfo::anonymous());
    assert_eq!(
        authenticator.authenticate(&Peer::default(), "/", &bearer("x"), now).await,
        Err(Status::unauthorized())
    );
    let admin = UserInfo::authenticated("admin", [""; 0]);
    assert_eq!(
        authenticator
            .authenticate(
                &Peer { user: Some(admin.clone().into()), ..Peer::default() },
                "/",
                &bearer("x"),
                now
            )
            .await,
        Ok(admin.into())
    );
}

#[tokio::test]
async fn certificate_expiry_is_enforced_on_open_connections() {
    let front_proxy = Some(Arc::new(FrontProxy::default()));
    let authenticator = authenticator(&[service_account()]).with_front_proxy(front_proxy);
    let admin = UserInfo::authenticated("admin", [""; 0]);
    let expires_at = Some(at("2026-01-01T00:00:00Z"));
    let peer =
        Peer { user: Some(admin.into()), is_front_proxy: true, is_untrusted: false, expires_at };
    let user_headers = HeaderMap::from_iter([(
        http::HeaderName::from_static("x-remote-user"),
        http::HeaderValue::from_static("ann"),
    )]);
    for (headers, name) in [(HeaderMap::new(), "admin"), (user_headers, "ann")] {
        let user = async |now: &str| {
            authenticator
                .authenticate(&peer, "/", &headers, at(now))
                .await
                .map(|authenticated| authenticated.user.name.clone())
        };
        assert_eq!(user("2026-01-01T00:00:00Z").await, Ok(name.to_owned()));
        assert_eq!(user("2026-01-01T00:00:01Z").await, Err(Status::unauthorized()));
    }
    // The metric lets operators alert before certificates expire.
    let mut registry = prometheus_client::registry::Registry::default();
    authenticator.metrics.register(&mut registry);
    authenticator
        .authenticate(&peer, "/", &HeaderMap::new(), at("2025-12-31T23:15:00Z"))
        .await
        .unwrap();
    let exposition = kontiki_metrics::encode_registry(&registry).unwrap();
    assert!(
        exposition
            .contains("apiserver_client_certificate_expiration_seconds_bucket{le=\"1800.0\"} 1"),
        "{exposition}"
    );
    assert!(
        exposition
            .contains("apiserver_client_certificate_expiration_seconds_bucket{le=\"3600.0\"} 2"),
        "{exposition}"
    );
}

#[tokio::test]
async fn web_socket_subprotocol_token_authenticates() {
    let authenticator = authenticator(&[service_account()]);
    let response = request(&authenticator, json!({})).await.unwrap();
    let token = base64::prelude::BASE64_URL_SAFE_NO_PAD
        .encode(response["status"]["token"].as_str().unwrap());
    let token = format!("base64url.bearer.authorization.k8s.io.{token}");
    let now = at("2026-01-01T00:00:10Z");
    for (protocols, name) in [
        (format!("{token}, v5.channel.k8s.io"), Some("system:serviceaccount:a:builder")),
        (token, None),
    ] {
        let headers = [
            (header::UPGRADE, "websocket".parse().unwrap()),
            (header::SEC_WEBSOCKET_PROTOCOL, protocols.parse().unwrap()),
        ];
        let authenticated = authenticator
            .authenticate(&Peer::default(), "/", &HeaderMap::from_iter(headers), now)
            .await;
        assert_eq!(
            authenticated.ok().map(|authenticated| authenticated.user.name.clone()).as_deref(),
            name
        );
    }
}

#[tokio::test]
async fn anonymous_access_can_be_limited_to_paths() {
    let settings =
        Settings { anonymous: Anonymous::Paths(vec!["/livez".into()]), ..Settings::default() };
    let authenticator = authenticator(&[]).with_settings(&settings);
    let now = at("2026-01-01T00:00:00Z");
    for (path, is_allowed) in [("/livez", true), ("/livez/ping", false), ("/api", false)] {
        let authenticated =
            authenticator.authenticate(&Peer::default(), path, &HeaderMap::new(), now).await;
        assert_eq!(authenticated.is_ok(), is_allowed, "{path}");
    }
}

#[tokio::test]
async fn token_review_checks_token_and_audiences() {
    let authenticator = authenticator(&[service_account()]);
    let now = at("2026-01-01T00:00:00Z");
    let token =
        request(&authenticator, json!({"audiences": ["vault"]})).await.unwrap()["status"]["token"]
            .clone();
    let cases = [
        (json!({"token": token, "audiences": ["vault", "other"]}), true, json!(["vault"])),
        (json!({"token": token}), false, Value::Null),
        (json!({"token": "x"}), false, Value::Null),
    ];
    for (spec, authenticated, audiences) in cases {
        let key = kontiki_api::registry::reviews::TOKEN_REVIEWS;
        let user = UserInfo::anonymous();
        let response = reviews::evaluate(&authenticator, &key, &user, json!({"spec": spec}), now)
            .await
            .unwrap();
        assert_eq!(response["status"]["authenticated"].as_bool().unwrap_or(false), authenticated);
        assert_eq!(response["status"]["audiences"], audiences);
    }
    assert_eq!(resources::SERVICE_ACCOUNTS.plural, "serviceaccounts");
}

#[tokio::test]
async fn user_headers_are_trusted_only_from_front_proxy() {
    let front_proxy = Some(Arc::new(FrontProxy::default()));
    let authenticator = authenticator(&[service_account()]).with_front_proxy(front_proxy);
    let now = at("2026-01-01T00:00:00Z");
    let user_headers = HeaderMap::from_iter([(
        http::HeaderName::from_static("x-remote-user"),
        http::HeaderValue::from_static("ann"),
    )]);
    let proxy = Peer { is_front_proxy: true, is_untrusted: true, ..Peer::default() };
    let user = async |peer: &Peer, headers: &HeaderMap| {
        authenticator
            .authenticate(peer, "/", headers, now)
            .await
            .map(|authenticated| authenticated.user.name.clone())
    };
    assert_eq!(user(&proxy, &user_headers).await.unwrap(), "ann");
    assert_eq!(user(&proxy, &HeaderMap::new()).await, Err(Status::unauthorized()));
    let admin =
        Peer { user: Some(UserInfo::authenticated("admin", [""; 0]).into()), ..Peer::default() };
    assert_eq!(user(&admin, &user_headers).await.unwrap(), "admin");
    assert_eq!(user(&Peer::default(), &user_headers).await.unwrap(), "system:anonymous");
    let both = Peer { is_front_proxy: true, ..admin };
    assert_eq!(
        user(&both, &user_headers).await.unwrap(),
        "ann",
        "the headers take precedence if one CA signs both users and the front proxy"
    );
    let mut headers = user_headers;
    authenticator.clear_headers(&mut headers);
    assert!(headers.is_empty());
}

#[tokio::test]
async fn static_token_is_valid_only_for_api_server_audiences() {
    let token_file = TokenFile::parse(b"secret,ann,1,admins").unwrap();
    let authenticator =
        authenticator(&[]).with_settings(&Settings { token_file, ..Settings::default() });
    let now = Timestamp::UNIX_EPOCH;
    let user = async |token| {
        authenticator
            .authenticate(&Peer::default(), "/api", &bearer(token), now)
            .await
            .map(|authenticated| authenticated.user)
    };
    let ann = user("secret").await.unwrap();
    assert!(ann.name == "ann" && ann.is_in("admins"));
    assert_eq!(user("secrets").await.unwrap_err().code, 401);
    for (audiences, is_valid) in [(json!([]), true), (json!(["elsewhere"]), false)] {
        let review = json!({"spec": {"token": "secret", "audiences": audiences}});
        let response = reviews::evaluate(
            &authenticator,
            &kontiki_api::registry::reviews::TOKEN_REVIEWS,
            &ann,
            review,
            now,
        )
        .await
        .unwrap();
        assert_eq!(response["status"]["user"]["username"] == "ann", is_valid, "{response}");
    }
}

/// Separate contents for the cache and the store, in that order.
struct SplitObjects(FakeObjects, FakeObjects);

#[async_trait]
impl Objects for SplitObjects {
    fn get_cached(&self, key: &ResourceKey, _namespace: &str, name: &str) -> Option<Value> {
        self.0.0.get(&(key.plural, name)).cloned()
    }

    async fn get_latest(
        &self,
        key: &ResourceKey,
        namespace: &str,
        name: &str,
    ) -> Result<Option<Value>, Status> {
        self.1.get_latest(key, namespace, name).await
    }

    async fn set_label(
        &self,
        _key: &ResourceKey,
        _object: &Value,
        _label: (&str, &str),
    ) -> Result<(), Status> {
        Ok(())
    }
}

fn fake_objects(objects: &[(&'static str, &'static str, Value)]) -> FakeObjects {
    FakeObjects(
        objects.iter().map(|(plural, name, object)| ((*plural, *name), object.clone())).collect(),
    )
}

#[tokio::test]
async fn token_request_ignores_stale_cache() {
    let mut authenticator = authenticator(&[]);
    let recreated = ("serviceaccounts", "builder", json!({"metadata": {"uid": "5"}}));
    authenticator.objects = Arc::new(SplitObjects(
        fake_objects(&[service_account(), pod("2", "builder")]),
        fake_objects(&[recreated, pod("6", "builder")]),
    ));
    let reference = json!({"kind": "Pod", "name": "web", "uid": "6"});
    let response = request(&authenticator, json!({"boundObjectRef": reference})).await.unwrap();
    assert_eq!(response["metadata"]["uid"], "5");
    authenticator.objects =
        Arc::new(SplitObjects(fake_objects(&[service_account()]), fake_objects(&[])));
    assert_eq!(request(&authenticator, json!({})).await.unwrap_err().code, 404);
}

#[tokio::test]
async fn token_review_accepts_bootstrap_tokens_if_enabled() {
    let mut secret = json!({"type": "bootstrap.kubernetes.io/token", "metadata": {}, "data": {}});
    let data = [
        ("token-id", "abcdef"),
        ("token-secret", "0123456789abcdef"),
        ("usage-bootstrap-authentication", "true"),
    ];
    for (key, value) in data {
        secret["data"][key] = json!(base64::prelude::BASE64_STANDARD.encode(value));
    }
    let mut authenticator = authenticator(&[]);
    authenticator.objects = Arc::new(SplitObjects(
        fake_objects(&[("secrets", "bootstrap-token-abcdef", secret)]),
        fake_objects(&[]),
    ));
    let key = kontiki_api::registry::reviews::TOKEN_REVIEWS;
    let user = UserInfo::anonymous();
    for is_enabled in [true, false] {
        authenticator.bootstrap_tokens = is_enabled;
        let review = json!({"spec": {"token": "abcdef.0123456789abcdef"}});
        let response =
            reviews::evaluate(&authenticator, &key, &user, review, Timestamp::UNIX_EPOCH)
                .await
                .unwrap();
        assert_eq!(
            response["status"]["user"]["username"] == "system:bootstrap:abcdef",
            is_enabled,
            "{response}"
        );
    }
}

#[tokio::test]
async fn corrupted_token_is_rejected() {
    let authenticator = authenticator(&[service_account()]);
    let response = request(&authenticator, json!({})).await.unwrap();
    let valid = response["status"]["token"].as_str().unwrap();
    let now = at("2026-01-01T00:00:10Z");
    assert!(
        authenticator
            .validate_service_account_token(valid, authenticator.audiences(), now)
            .await
            .is_ok()
    );
    for bytes in crate::testing::corruption::corrupted_copies(valid.as_bytes(), 150) {
        let token = String::from_utf8_lossy(&bytes);
        let error = authenticator
            .validate_service_account_token(&token, authenticator.audiences(), now)
            .await
            .err();
        assert_eq!(error, Some(TokenError::invalid("invalid bearer token")), "{token}");
    }
}
