//! Tests that a stream ends with the token that opened it, on a connection that it shares with
//! other users.
#![allow(clippy::unwrap_used)]

use base64::{Engine, prelude::BASE64_URL_SAFE_NO_PAD};
use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::client::conn::http2;
use hyper_util::rt::TokioExecutor;
use kontiki_host::reload::Reloading;
use kontiki_proto::api as pb;
use prost::Message;
use serde_json::{Value, json};
use tokio::io::{AsyncReadExt, AsyncWriteExt};

use super::{tests::connect_with, *};
use crate::{
    auth::{claims::Claims, keys::Keys, openid, token_webhook},
    service::Options,
    testing::{
        self,
        extension::{Extension, json as json_response},
    },
};

const STEP_TIMEOUT: Duration = Duration::from_secs(30);
const WATCH: &str = "/api/v1/namespaces?watch=true";
const SERVICE_ACCOUNTS_PATH: &str = "/api/v1/namespaces/default/serviceaccounts";
const SECRETS: &str = "/api/v1/namespaces/default/secrets";

/// A server, and one HTTP/2 connection to it without a client certificate.
struct Fixture {
    handle: Handle,
    connection: http2::SendRequest<Full<Bytes>>,
}

impl Fixture {
    async fn start(options: Options) -> Self {
        let handle = testing::server_with(options).await;
        let stream = TokioIo::new(connect_with(&handle, Peer::default(), IDLE_TIMEOUT));
        let (connection, driver) = http2::handshake(TokioExecutor::new(), stream).await.unwrap();
        tokio::spawn(driver);
        Self { handle, connection }
    }

    async fn call_as_admin(&self, method: Method, path: &str, body: Value) -> Value {
        let (code, response) =
            testing::call(&self.handle, &UserInfo::apiserver(), method, path, &body).await;
        assert!(code.is_success(), "{path}: {response}");
        response
    }

    /// Creates an authorized ServiceAccount and returns a token for it.
    async fn create_service_account(&self, name: &str) -> String {
        self.call_as_admin(
            Method::POST,
            SERVICE_ACCOUNTS_PATH,
            json!({ "metadata": { "name": name } }),
        )
        .await;
        testing::grant_all_resources(
            &self.handle,
            &format!("system:serviceaccount:default:{name}"),
        )
        .await;
        self.token(name, Value::Null).await
    }

    async fn token(&self, service_account: &str, bound_to: Value) -> String {
        let request = json!({ "spec": { "boundObjectRef": bound_to } });
        let response = self
            .call_as_admin(
                Method::POST,
                &format!("{SERVICE_ACCOUNTS_PATH}/{service_account}/token"),
                request,
            )
            .await;
        response["status"]["token"].as_str().unwrap().to_owned()
    }

    async fn open(&self, request: http::request::Builder, token: &str, body: Bytes) -> Incoming {
        let request = request
            .header("authorization", format!("Bearer {token}"))
            .body(Full::new(body))
            .unwrap();
        let response = self.connection.clone().send_request(request).await.unwrap();
        assert_eq!(response.status(), 200);
        response.into_body()
    }

    async fn watch(&self, token: &str) -> Incoming {
        self.open(Request::get(format!("https://a{WATCH}")), token, Bytes::new()).await
    }

    /// Opens a watch, and waits for the token's first check, so that only a later trigger can end
    /// it.
    async fn watch_after_first_check(&self, token: &str) -> Incoming {
        let watch = self.watch(token).await;
        testing::eventually(async || {
            self.handle.server().token_streams.are_checked().then_some(())
        })
        .await;
        watch
    }

    /// Asserts that a watch still delivers events.
    async fn assert_open(&self, watch: &mut Incoming, marker: &str) {
        self.call_as_admin(
            Method::POST,
            "/api/v1/namespaces",
            json!({ "metadata": { "name": marker } }),
        )
        .await;
        let mut received = String::new();
        while !received.contains(marker) {
            let frame = tokio::time::timeout(STEP_TIMEOUT, watch.frame())
                .await
                .unwrap()
                .expect("the watch has ended")
                .unwrap();
            received += &String::from_utf8_lossy(frame.data_ref().unwrap());
        }
    }
}

/// Asserts that a stream ends without an error, and returns its trailers.
async fn assert_ends(stream: Incoming, description: &str) -> Option<http::HeaderMap> {
    tokio::time::timeout(STEP_TIMEOUT, stream.collect())
        .await
        .expect(description)
        .unwrap()
        .trailers()
        .cloned()
}

#[tokio::test]
async fn watch_ends_when_a_bound_object_is_deleted() {
    let fixture = Fixture::start(testing::options()).await;
    let mut unaffected = fixture.watch(&fixture.create_service_account("app").await).await;
    let mut watches = vec![(
        format!("{SERVICE_ACCOUNTS_PATH}/other"),
        fixture.watch(&fixture.create_service_account("other").await).await,
    )];
    let pod_spec =
        json!({ "serviceAccountName": "app", "containers": [{ "name": "a", "image": "a" }] });
    for (kind, collection, object) in [
        (
            "Pod",
            "/api/v1/namespaces/default/pods",
            json!({ "metadata": { "name": "a" }, "spec": pod_spec }),
        ),
        ("Secret", SECRETS, json!({ "metadata": { "name": "a" } })),
        (
            "Node",
            "/api/v1/nodes",
            json!({ "metadata": { "name": "a", "finalizers": ["example.com/hold"] } }),
        ),
    ] {
        fixture.call_as_admin(Method::POST, collection, object).await;
        let token =
            fixture.token("app", json!({ "apiVersion": "v1", "kind": kind, "name": "a" })).await;
        watches.push((format!("{collection}/a"), fixture.watch_after_first_check(&token).await));
    }
    for (index, (path, mut watch)) in watches.into_iter().enumerate() {
        fixture.assert_open(&mut watch, &format!("marker-{index}")).await;
        fixture.call_as_admin(Method::DELETE, &path, Value::Null).await;
        assert_ends(watch, &path).await;
    }
    fixture.assert_open(&mut unaffected, "last").await;
    drop(unaffected);
    testing::eventually(async || fixture.handle.server().token_streams.is_empty().then_some(()))
        .await;
}

#[tokio::test]
async fn pods_watch_ends_only_if_its_terminating_node_is_expelled() {
    let fixture = Fixture::start(testing::options()).await;
    fixture.create_service_account("app").await;
    let mut watches = Vec::new();
    for (name, annotations) in [
        ("joined", json!({ kontiki_api::records::JOINED_ANNOTATION: "true" })),
        ("other", json!({})),
    ] {
        let metadata =
            json!({ "name": name, "annotations": annotations, "finalizers": ["example.com/hold"] });
        fixture.call_as_admin(Method::POST, "/api/v1/nodes", json!({ "metadata": metadata })).await;
        let spec = json!({
            "nodeName": name,
            "serviceAccountName": "app",
            "containers": [{ "name": "a", "image": "a" }],
        });
        fixture
            .call_as_admin(
                Method::POST,
                "/api/v1/namespaces/default/pods",
                json!({ "metadata": { "name": name }, "spec": spec }),
            )
            .await;
        let token =
            fixture.token("app", json!({ "apiVersion": "v1", "kind": "Pod", "name": name })).await;
        watches.push(fixture.watch_after_first_check(&token).await);
    }
    for name in ["other", "joined"] {
        fixture.call_as_admin(Method::DELETE, &format!("/api/v1/nodes/{name}"), Value::Null).await;
    }
    assert_ends(watches.remove(0), "the watch from the expelled node").await;
    fixture.assert_open(&mut watches[0], "marker").await;
}

#[tokio::test]
async fn watch_ends_when_the_deletion_has_left_the_caches_window() {
    let fixture = Fixture::start(testing::options()).await;
    fixture.create_service_account("app").await;
    fixture.call_as_admin(Method::POST, SECRETS, json!({ "metadata": { "name": "a" } })).await;
    let token =
        fixture.token("app", json!({ "apiVersion": "v1", "kind": "Secret", "name": "a" })).await;
    let watch = fixture.watch_after_first_check(&token).await;
    // With the clock stopped, no trigger runs before the large Secrets have displaced the deletion.
    tokio::time::pause();
    fixture.call_as_admin(Method::DELETE, &format!("{SECRETS}/a"), Value::Null).await;
    for index in 0..10 {
        let secret = json!({
            "metadata": { "name": format!("large-{index}") },
            "data": { "a": "A".repeat(1 << 20) },
        });
        fixture.call_as_admin(Method::POST, SECRETS, secret).await;
    }
    assert_ends(watch, "the watch").await;
}

#[tokio::test]
async fn grpc_and_websocket_watches_end_when_their_token_expires() {
    let fixture = Fixture::start(testing::options()).await;
    let long_lived = fixture.create_service_account("app").await;
    let keys = fixture.handle.server().authenticator.keys();
    let claims = Claims {
        exp: Timestamp::now().as_second() + 5,
        ..Claims::clone(&keys.verify(&long_lived).unwrap())
    };
    let token = keys.sign(&claims).unwrap();

    let resource =
        pb::Resource { version: "v1".into(), resource: "namespaces".into(), ..Default::default() };
    let message =
        pb::WatchRequest { resource: Some(resource), ..Default::default() }.encode_to_vec();
    let framed = [&[0, 0, 0, 0, u8::try_from(message.len()).unwrap()], &message[..]].concat();
    let call = Request::post("https://a/kontiki.api.v1.Resources/Watch")
        .header("content-type", "application/grpc");
    let grpc = fixture.open(call, &token, framed.into()).await;

    let mut socket = connect_with(&fixture.handle, Peer::default(), IDLE_TIMEOUT);
    let protocols = format!(
        "base64url.bearer.authorization.k8s.io.{}, other",
        BASE64_URL_SAFE_NO_PAD.encode(&token)
    );
    let upgrade = "connection: upgrade\r\nupgrade: websocket\r\nsec-websocket-key: a";
    let request = format!(
        "GET {WATCH} HTTP/1.1\r\n\
         host: a\r\n\
         {upgrade}\r\n\
         sec-websocket-protocol: {protocols}\r\n\
         \r\n"
    );
    socket.write_all(request.as_bytes()).await.unwrap();
    let mut renewed = fixture.watch(&long_lived).await;

    let mut received = Vec::new();
    tokio::time::timeout(STEP_TIMEOUT, socket.read_to_end(&mut received)).await.unwrap().unwrap();
    assert!(received.starts_with(b"HTTP/1.1 101"), "{}", String::from_utf8_lossy(&received));
    let trailers = assert_ends(grpc, "the gRPC watch").await.unwrap();
    assert_eq!(trailers["grpc-status"], "14", "clients resume a watch after UNAVAILABLE");
    fixture.assert_open(&mut renewed, "marker").await;
}

#[tokio::test]
async fn watch_ends_when_its_signing_key_is_removed() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("key");
    let replace_key = || {
        let pem = rcgen::KeyPair::generate().unwrap().serialize_pem();
        kontiki_host::files::write_atomically(
            &path,
            pem.as_bytes(),
            kontiki_host::files::SECRET_FILE_MODE,
        )
        .unwrap();
    };
    replace_key();
    let file = path.clone();
    let files =
        Reloading::new(vec![path.clone()], move || Keys::from_pem(&std::fs::read(&file).unwrap()))
            .unwrap();
    let fixture = Fixture::start(Options {
        service_account_keys: Arc::new(Keys::from_files(files)),
        ..testing::options()
    })
    .await;
    let watch = fixture.watch_after_first_check(&fixture.create_service_account("app").await).await;
    replace_key();
    assert_ends(watch, "the watch").await;
}

#[tokio::test]
async fn watch_ends_with_its_bootstrap_token_or_the_webhooks_verdict() {
    let verdict = Arc::new(AtomicBool::new(true));
    let shared = Arc::clone(&verdict);
    let webhook = Extension::start(&["localhost"], None, move |request: Request<Bytes>| {
        let review: Value = serde_json::from_slice(request.body()).unwrap();
        let is_valid = review["spec"]["token"] == "opaque" && shared.load(Ordering::Relaxed);
        async move {
            json_response(
                200,
                &json!({ "status": { "authenticated": is_valid, "user": { "username": "ann" } } }),
            )
        }
    })
    .await;
    let mut options = testing::options();
    options.settings.bootstrap_tokens = true;
    options.settings.token_webhook = Some(token_webhook::Settings {
        server: webhook.kubeconfig_server("/"),
        version: "v1".into(),
        cache_ttl: Duration::ZERO,
    });
    let fixture = Fixture::start(options).await;
    let secrets = "/api/v1/namespaces/kube-system/secrets";
    let data = json!({
        "token-id": "abcdef",
        "token-secret": "0123456789abcdef",
        "usage-bootstrap-authentication": "true",
    });
    let secret = json!({
        "metadata": { "name": "bootstrap-token-abcdef" },
        "type": "bootstrap.kubernetes.io/token",
        "stringData": data,
    });
    fixture.call_as_admin(Method::POST, secrets, secret).await;
    for user in ["ann", "system:bootstrap:abcdef"] {
        testing::grant_all_resources(&fixture.handle, user).await;
    }
    let bootstrap = fixture.watch("abcdef.0123456789abcdef").await;
    let mut opaque = fixture.watch_after_first_check("opaque").await;

    fixture
        .call_as_admin(Method::DELETE, &format!("{secrets}/bootstrap-token-abcdef"), Value::Null)
        .await;
    assert_ends(bootstrap, "the bootstrap token's watch").await;
    fixture.assert_open(&mut opaque, "marker").await;
    verdict.store(false, Ordering::Relaxed);
    assert_ends(opaque, "the webhook token's watch").await;
}

#[tokio::test]
async fn oidc_watch_ends_with_its_token_or_its_issuer() {
    let signer = openid::tests::Signer::new();
    let (issuer, url, _) = openid::tests::start(&signer).await;
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("authentication.yaml");
    let configure = |issuers: Value| {
        let text = json!({
            "apiVersion": "apiserver.config.k8s.io/v1",
            "kind": "AuthenticationConfiguration",
            "jwt": issuers,
        });
        std::fs::write(&path, text.to_string()).unwrap();
        text.to_string().into_bytes()
    };
    let text = configure(json!([{
        "issuer": {
            "url": url,
            "audiences": ["kube"],
            "certificateAuthority": issuer.ca.certificate,
        },
        "claimMappings": { "username": { "claim": "sub", "prefix": "" } },
    }]));
    let mut options = testing::options();
    let service_account_issuer = options.issuer.clone();
    options.settings.issuers =
        openid::AuthenticationConfig::parse(&text, &service_account_issuer).unwrap().issuers;
    options.settings.issuers_file = Some(openid::ConfigurationFile {
        path: path.clone(),
        text,
        service_account_issuer,
        anonymous: None,
    });
    let fixture = Fixture::start(options).await;
    testing::grant_all_resources(&fixture.handle, "ann").await;
    let token = |seconds: i64| {
        signer.sign(&json!({
            "iss": url,
            "aud": "kube",
            "sub": "ann",
            "exp": Timestamp::now().as_second() + seconds,
        }))
    };
    let mut long_lived = fixture.watch(&token(3600)).await;

    assert_ends(fixture.watch(&token(4)).await, "the expired token's watch").await;
    fixture.assert_open(&mut long_lived, "marker").await;
    configure(json!([]));
    assert_ends(long_lived, "the removed issuer's watch").await;
}
