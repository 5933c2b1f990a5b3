//! End-to-end tests of encryption at rest: stored values, reads and key rotation.
#![allow(clippy::unwrap_used)]

use std::sync::Arc;

use base64::{Engine, prelude::BASE64_STANDARD};
use bytes::Bytes;
use http::{Method, StatusCode};
use jiff::Timestamp;
use kontiki_proto::etcdserverpb as pb;
use prometheus_client::registry::Registry;
use serde_json::{Value, json};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::{Activator, Encryption, Rules, metrics, metrics::Metrics, reload::Reloader};
use crate::{
    service::{Handle, Options},
    storage::key_prefix::KeyPrefix,
    testing::{self, BufferedResponse, eventually},
};

const SECRETS: &str = "/api/v1/namespaces/default/secrets";
const KEY: &str = "/registry/secrets/default/s";

/// A base64-encoded key that repeats `byte` 32 times.
fn secret(byte: u8) -> String {
    BASE64_STANDARD.encode([byte; 32])
}

fn rule(resources: &[&str], providers: &[Value]) -> Value {
    json!({ "resources": resources, "providers": providers })
}

fn keys(provider: &str, keys: &[(&str, u8)]) -> Value {
    let keys: Vec<Value> =
        keys.iter().map(|(name, byte)| json!({ "name": name, "secret": secret(*byte) })).collect();
    json!({ provider: { "keys": keys } })
}

fn kms(version: &str, name: &str, endpoint: &str) -> Value {
    json!({ "kms": { "apiVersion": version, "name": name, "endpoint": endpoint } })
}

fn configuration(rules: &[Value]) -> String {
    json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": rules,
    })
    .to_string()
}

fn rules(rules: &[Value]) -> Arc<Rules> {
    Arc::new(Rules::parse(configuration(rules).as_bytes()).unwrap())
}

/// A server with a configuration that the test can change.
async fn server(rules: Arc<Rules>) -> (Handle, watch::Sender<Arc<Rules>>) {
    let (sender, receiver) = watch::channel(rules);
    let encryption = Encryption::new(receiver, Metrics::new("a"), true, KeyPrefix::default());
    let handle = testing::server_with(Options { encryption, ..testing::options() }).await;
    (handle, sender)
}

async fn stored(handle: &Handle, key: &str) -> Bytes {
    let request =
        pb::RangeRequest { key: Bytes::copy_from_slice(key.as_bytes()), ..Default::default() };
    handle.server().options.kv.range(request).await.unwrap().kvs[0].value.clone()
}

async fn send_json(handle: &Handle, method: Method, path: &str, body: &Value) -> BufferedResponse {
    let media_type =
        if method == Method::PATCH { "application/merge-patch+json" } else { "application/json" };
    let body = if body.is_null() { String::new() } else { body.to_string() };
    testing::send(handle, method, path, &[("content-type", media_type)], body).await
}

async fn create(handle: &Handle, name: &str) -> Value {
    let secret = json!({
        "apiVersion": "v1",
        "kind": "Secret",
        "metadata": {"name": name},
        "stringData": {"a": "hidden"},
    });
    let response = send_json(handle, Method::POST, SECRETS, &secret).await;
    assert_eq!(response.code, StatusCode::CREATED);
    response.json()
}

async fn read(handle: &Handle, name: &str) -> BufferedResponse {
    send_json(handle, Method::GET, &format!("{SECRETS}/{name}"), &Value::Null).await
}

fn contains(bytes: &[u8], text: &str) -> bool {
    bytes.windows(text.len()).any(|window| window == text.as_bytes())
}

#[test]
fn ciphertext_is_bound_to_full_store_key_including_prefix() {
    let secrets = kontiki_api::registry::find_by_key(&kontiki_api::resources::SECRETS).unwrap();
    let rules = watch::channel(rules(&[rule(&["secrets"], &[keys("aesgcm", &[("one", 1)])])])).1;
    let [default, other] = [KeyPrefix::default(), KeyPrefix::new("/b")]
        .map(|root| Encryption::new(rules.clone(), Metrics::new("a"), false, root));
    let encrypted = other.encrypt(secrets, "/registry/secrets/a/s", "{}".into()).unwrap();
    assert!(other.decrypt(secrets, "/registry/secrets/a/s", &encrypted).is_ok());
    assert!(default.decrypt(secrets, "/b/secrets/a/s", &encrypted).is_ok());
    assert!(default.decrypt(secrets, "/registry/secrets/a/s", &encrypted).is_err());
}

#[tokio::test]
async fn secret_is_stored_encrypted_and_served_decrypted() {
    for (provider, prefix) in [
        ("aescbc", "k8s:enc:aescbc:v1:one:"),
        ("aesgcm", "k8s:enc:aesgcm:v1:one:"),
        ("secretbox", "k8s:enc:secretbox:v1:one:"),
    ] {
        let only =
            rules(&[rule(&["secrets"], &[keys(provider, &[("one", 1)]), json!({"identity": {}})])]);
        let (handle, _sender) = server(only).await;
        let created = create(&handle, "s").await;
        let bytes = stored(&handle, KEY).await;
        assert!(bytes.starts_with(prefix.as_bytes()), "{provider}");
        assert!(!contains(&bytes, "Secret") && !contains(&bytes, "aGlkZGVu"), "{provider}");
        assert_eq!(read(&handle, "s").await.json(), created);
        // Resources without a rule are stored in plaintext.
        let config_map = json!({
            "apiVersion": "v1",
            "kind": "ConfigMap",
            "metadata": {"name": "m"},
            "data": {"a": "seen"},
        });
        send_json(&handle, Method::POST, "/api/v1/namespaces/default/configmaps", &config_map)
            .await;
        assert!(contains(&stored(&handle, "/registry/configmaps/default/m").await, "seen"));
    }
}

#[tokio::test]
async fn no_op_update_reencrypts_stale_value() {
    let plain =
        rules(&[rule(&["secrets"], &[json!({"identity": {}}), keys("aescbc", &[("one", 1)])])]);
    let (handle, sender) = server(plain).await;
    let first = create(&handle, "s").await;
    assert!(contains(&stored(&handle, KEY).await, "aGlkZGVu"));
    let unchanged = async |handle: &Handle| {
        let path = format!("{SECRETS}/s");
        let object = read(handle, "s").await.json();
        let response = send_json(handle, Method::PUT, &path, &object).await;
        assert_eq!(response.code, StatusCode::OK);
        response.json()["metadata"]["resourceVersion"].clone()
    };
    // A value written by the first provider is not rewritten.
    assert_eq!(unchanged(&handle).await, first["metadata"]["resourceVersion"]);
    let mut last = first["metadata"]["resourceVersion"].clone();
    for (providers, prefix) in [
        (vec![keys("aescbc", &[("one", 1)]), json!({"identity": {}})], "k8s:enc:aescbc:v1:one:"),
        // Rotate to a new key.
        (vec![keys("aescbc", &[("two", 2), ("one", 1)])], "k8s:enc:aescbc:v1:two:"),
        // Switch to another provider.
        (
            vec![keys("secretbox", &[("three", 3)]), keys("aescbc", &[("two", 2)])],
            "k8s:enc:secretbox:v1:three:",
        ),
        // Turn encryption off.
        (vec![json!({"identity": {}}), keys("secretbox", &[("three", 3)])], "{\"kind\":\"Secret\""),
    ] {
        sender.send_replace(rules(&[rule(&["secrets"], &providers)]));
        assert_eq!(read(&handle, "s").await.json()["data"]["a"], "aGlkZGVu");
        let version = unchanged(&handle).await;
        assert_ne!(version, last, "{prefix}");
        assert!(stored(&handle, KEY).await.starts_with(prefix.as_bytes()), "{prefix}");
        assert_eq!(
            unchanged(&handle).await,
            version,
            "{prefix}: a second no-op update does not rewrite the value"
        );
        last = version;
    }
}

#[tokio::test]
async fn undecryptable_object_returns_500_until_key_is_restored() {
    let one = || rules(&[rule(&["secrets"], &[keys("aesgcm", &[("one", 1)])])]);
    let (handle, sender) = server(one()).await;
    create(&handle, "s").await;
    create(&handle, "t").await;
    let encrypted = stored(&handle, KEY).await;
    // Copy the ciphertext to another key directly in the store, so that it fails authentication.
    let moved = pb::PutRequest {
        key: Bytes::from_static(b"/registry/secrets/default/u"),
        value: encrypted,
        ..Default::default()
    };
    handle.server().options.kv.put(moved).await.unwrap();
    let failed = read(&handle, "u").await;
    let message = failed.json()["message"].as_str().unwrap().to_owned();
    assert_eq!(failed.code, StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(message, "Internal error occurred: cipher: message authentication failed");
    let list = send_json(&handle, Method::GET, SECRETS, &Value::Null).await;
    assert_eq!(
        list.json()["message"],
        "Internal error occurred: unable to transform key \"/registry/secrets/default/u\": \
         cipher: message authentication failed"
    );
    let watch =
        send_json(&handle, Method::GET, &format!("{SECRETS}?watch=true"), &Value::Null).await;
    assert_eq!(watch.code, StatusCode::INTERNAL_SERVER_ERROR);
    for (method, body) in
        [(Method::DELETE, Value::Null), (Method::PATCH, json!({"data": {"a": null}}))]
    {
        let response = send_json(&handle, method, &format!("{SECRETS}/u"), &body).await;
        assert_eq!(response.code, StatusCode::INTERNAL_SERVER_ERROR);
    }
    // Other objects, and lists of other namespaces, are unaffected.
    assert_eq!(read(&handle, "t").await.code, StatusCode::OK);
    assert_eq!(
        send_json(&handle, Method::GET, "/api/v1/namespaces/kube-system/secrets", &Value::Null)
            .await
            .code,
        StatusCode::OK
    );
    let delete = pb::DeleteRangeRequest {
        key: Bytes::from_static(b"/registry/secrets/default/u"),
        ..Default::default()
    };
    handle.server().options.kv.delete_range(delete).await.unwrap();
    assert_eq!(send_json(&handle, Method::GET, SECRETS, &Value::Null).await.code, StatusCode::OK);
    // Removing a key makes its values unreadable; restoring it makes them readable again.
    sender.send_replace(rules(&[rule(&["secrets"], &[keys("aesgcm", &[("two", 2)])])]));
    let encrypted = stored(&handle, "/registry/secrets/default/t").await;
    let rewrite = pb::PutRequest {
        key: Bytes::from_static(b"/registry/secrets/default/t"),
        value: encrypted,
        ..Default::default()
    };
    handle.server().options.kv.put(rewrite).await.unwrap();
    let message = read(&handle, "t").await.json()["message"].as_str().unwrap().to_owned();
    assert_eq!(
        message,
        "Internal error occurred: no matching key was found for the provided AES transformer"
    );
    sender.send_replace(one());
    eventually(async || (read(&handle, "t").await.code == StatusCode::OK).then_some(())).await;
    assert_eq!(
        send_json(&handle, Method::GET, SECRETS, &Value::Null).await.json()["items"]
            .as_array()
            .unwrap()
            .len(),
        2
    );
}

#[tokio::test]
async fn reading_encrypted_value_without_configuration_fails() {
    let handle = testing::server().await;
    let value = Bytes::from_static(b"k8s:enc:aescbc:v1:one:xyz");
    let put =
        pb::PutRequest { key: Bytes::from_static(KEY.as_bytes()), value, ..Default::default() };
    handle.server().options.kv.put(put).await.unwrap();
    let message = read(&handle, "s").await.json()["message"].as_str().unwrap().to_owned();
    assert_eq!(
        message,
        "Internal error occurred: identity transformer tried to read encrypted data"
    );
}

#[tokio::test]
async fn wildcard_rules_cover_unlisted_resources() {
    let all = rules(&[
        rule(&["configmaps"], &[json!({"identity": {}})]),
        rule(&["*.apps"], &[keys("aescbc", &[("apps", 1)])]),
        rule(&["*.*"], &[keys("secretbox", &[("all", 2)])]),
    ]);
    let (handle, _sender) = server(all).await;
    create(&handle, "s").await;
    assert!(stored(&handle, KEY).await.starts_with(b"k8s:enc:secretbox:v1:all:"));
    let config_map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": {"name": "m"}});
    send_json(&handle, Method::POST, "/api/v1/namespaces/default/configmaps", &config_map).await;
    assert!(stored(&handle, "/registry/configmaps/default/m").await.starts_with(b"{"));
    let revision = json!({
        "apiVersion": "apps/v1",
        "kind": "ControllerRevision",
        "metadata": {"name": "r"},
        "data": {},
        "revision": 1,
    });
    send_json(
        &handle,
        Method::POST,
        "/apis/apps/v1/namespaces/default/controllerrevisions",
        &revision,
    )
    .await;
    assert!(
        stored(&handle, "/registry/controllerrevisions/default/r")
            .await
            .starts_with(b"k8s:enc:aescbc:v1:apps:")
    );
    // An IPAddress is encrypted too, although it is written in the Service's transaction.
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s"},
        "spec": {"clusterIP": "10.96.0.77", "ports": [{"port": 80}]}});
    send_json(&handle, Method::POST, "/api/v1/namespaces/default/services", &service).await;
    assert!(
        stored(&handle, "/registry/ipaddresses/10.96.0.77")
            .await
            .starts_with(b"k8s:enc:secretbox:v1:all:")
    );
    let address = send_json(
        &handle,
        Method::GET,
        "/apis/networking.k8s.io/v1/ipaddresses/10.96.0.77",
        &Value::Null,
    )
    .await;
    assert_eq!(address.json()["spec"]["parentRef"]["name"], "s");
}

#[tokio::test]
async fn changed_file_is_reloaded_and_invalid_file_is_ignored() {
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("encryption.yaml");
    let write = |rules: &[Value]| std::fs::write(&path, configuration(rules)).unwrap();
    let one = || rule(&["secrets"], &[keys("aescbc", &[("one", 1)])]);
    write(&[one()]);
    let (sender, receiver) = watch::channel(rules(&[one()]));
    let metrics = Metrics::new("a");
    let mut registry = Registry::default();
    metrics.register(&mut registry);
    let hash = metrics::hash(&std::fs::read(&path).unwrap());
    let activator = Activator { rules: sender, metrics, shutdown: CancellationToken::new() };
    let mut reload = Reloader::new(path.clone(), hash, activator);
    let has_rule = |plural: &str| receiver.borrow().chain_for("", plural).is_some();
    reload.reload_if_changed(Timestamp::UNIX_EPOCH).await.unwrap();
    assert!(!receiver.has_changed().unwrap(), "an unchanged file is not reloaded");
    write(&[one(), rule(&["configmaps"], &[json!({"identity": {}})])]);
    reload.reload_if_changed(Timestamp::UNIX_EPOCH).await.unwrap();
    assert!(has_rule("secrets") && has_rule("configmaps"));
    std::fs::write(&path, "kind: Other").unwrap();
    assert!(reload.reload_if_changed(Timestamp::UNIX_EPOCH).await.is_err());
    assert!(has_rule("secrets") && has_rule("configmaps"));
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    for status in ["success", "failure"] {
        let line = format!(
            "apiserver_encryption_config_controller_automatic_reloads_total{{status=\"{status}\""
        );
        assert!(text.contains(&line), "{text}");
    }
}

#[tokio::test]
async fn transformations_are_counted_in_metrics() {
    let (_sender, receiver) =
        watch::channel(rules(&[rule(&["secrets"], &[keys("aescbc", &[("one", 1)])])]));
    let metrics = Metrics::new("a");
    let mut registry = Registry::default();
    metrics.register(&mut registry);
    let encryption = Encryption::new(receiver, metrics, false, KeyPrefix::default());
    let handle = testing::server_with(Options { encryption, ..testing::options() }).await;
    create(&handle, "s").await;
    assert_eq!(read(&handle, "s").await.code, StatusCode::OK);
    let mut text = String::new();
    prometheus_client::encoding::text::encode(&mut text, &registry).unwrap();
    for (direction, prefix) in [
        ("to_storage", "k8s:enc:aescbc:v1:"),
        ("from_storage", "k8s:enc:aescbc:v1:"),
        ("to_storage", "one:"),
    ] {
        let line = format!(
            "apiserver_storage_transformation_operations_total{{resource=\"secrets\",\
             transformation_type=\"{direction}\",transformer_prefix=\"{prefix}\",status=\"OK\"}}"
        );
        assert!(text.contains(&line), "{line}\n{text}");
    }
}

#[test]
fn validation_errors_match_kubernetes_and_redact_secrets() {
    let identity = || json!({"identity": {}});
    let short = || json!({"aescbc": {"keys": [{"name": "a", "secret": "c2hvcnQ="}]}});
    for (entries, expected) in [
        (vec![], "resources: Required value: at least one resources is required"),
        (
            vec![rule(&[], &[identity()])],
            "resources[0].resources: Required value: at least one resources[0].resources is \
             required",
        ),
        (vec![rule(&["secrets"], &[])], "resources[0].providers: Required value"),
        (
            vec![rule(&["secrets"], &[short()])],
            "resources[0].providers[0].aescbc.keys[0].secret: Invalid value: \"REDACTED\": secret \
             is not of the expected length, got 5, expected one of [16 24 32]",
        ),
        (
            vec![rule(
                &["secrets"],
                &[json!({"secretbox": {"keys": [{"name": "", "secret": "!"}]}})],
            )],
            "resources[0].providers[0].secretbox.keys[0].name: Required value: name is a \
             mandatory field for a key, resources[0].providers[0].secretbox.keys[0].secret: \
             Invalid value: \"REDACTED\": secrets must be base64 encoded",
        ),
        (
            vec![rule(&["secrets"], &[json!({"aesgcm": {"keys": []}})])],
            "resources[0].providers[0].aesgcm.keys: Required value",
        ),
        (
            vec![rule(&["secrets"], &[json!({"identity": {}, "aescbc": {"keys": []}})])],
            "more than one provider specified",
        ),
        (
            vec![rule(&["secrets"], &[json!({})])],
            "provider does not contain any of the expected providers",
        ),
        (
            vec![rule(&["secrets"], &[kms("v1", "x", "unix:///x")])],
            "KMSv1 is deprecated and not supported. Use KMSv2 instead.",
        ),
        (
            vec![rule(&["secrets"], &[kms("v2", "a:b", "unix:///x")])],
            "invalid KMS provider name a:b, must not contain ':'",
        ),
        (
            vec![rule(&["secrets"], &[kms("v2", "x", "http:///x")])],
            "resources[0].providers[0].kms.endpoint: Invalid value: \"http:///x\": unsupported \
             scheme \"http\" for KMS provider, only unix is supported",
        ),
        (
            vec![rule(&["secrets"], &[kms("v2", "x", "unix:///x"), kms("v2", "x", "unix:///y")])],
            "resources[0].providers[1].kms.name: Invalid value: \"x\": duplicate KMS provider \
             name x, names must be unique",
        ),
        (
            vec![rule(&["*"], &[identity()])],
            "use '*.' to encrypt all the resources from core API group",
        ),
        (
            vec![rule(&["Secrets"], &[identity()])],
            "resource name should not contain capital letters",
        ),
        (
            vec![rule(&["events.events.k8s.io"], &[identity()])],
            "Use 'events' instead in the config file",
        ),
        (
            vec![rule(&["secrets.*"], &[identity()])],
            "encrypting the same resource across groups is not supported",
        ),
        (
            vec![rule(&["secrets", "secrets"], &[identity()])],
            "the same resource cannot be specified multiple times",
        ),
        (
            vec![rule(&["secrets", "*."], &[identity()])],
            "using overlapping resources such as 'secrets' and '*.'",
        ),
        (
            vec![rule(&["*."], &[identity()]), rule(&["secrets"], &[identity()])],
            "resource \"secrets\" is masked by earlier rule \"*.\"",
        ),
        (
            vec![rule(&["*.*"], &[identity()]), rule(&["deployments.apps"], &[identity()])],
            "resource \"deployments.apps\" is masked by earlier rule \"*.*\"",
        ),
    ] {
        let error = Rules::parse(configuration(&entries).as_bytes()).err().unwrap().to_string();
        assert!(error.contains(expected), "{error}");
        assert!(!error.contains("c2hvcnQ"), "{error}");
    }
    for text in [
        "",
        "kind: EncryptionConfiguration",
        "apiVersion: apiserver.config.k8s.io/v1\nkind: EncryptionConfiguration\nresorces: []",
    ] {
        assert!(Rules::parse(text.as_bytes()).is_err(), "{text}");
    }
}

#[test]
fn trailing_newline_in_key_is_ignored() {
    let secrets = kontiki_api::registry::find_by_key(&kontiki_api::resources::SECRETS).unwrap();
    let [bare, with_newline] = ["", "\r\n"].map(|end| {
        let provider = json!({
            "aesgcm": { "keys": [{ "name": "one", "secret": format!("{}{end}", secret(1)) }] },
        });
        let rules = watch::channel(rules(&[rule(&["secrets"], &[provider])])).1;
        Encryption::new(rules, Metrics::new("a"), false, KeyPrefix::default())
    });
    let encrypted = bare.encrypt(secrets, KEY, "{}".into()).unwrap();
    assert!(with_newline.decrypt(secrets, KEY, &encrypted).is_ok());
}
