//! End-to-end tests of the KMS provider, with a plugin on a Unix socket in the test process.
#![allow(clippy::unwrap_used)]

use std::path::{Path, PathBuf};

use http::Method;
use kontiki_api::registry::{self, Resource};
use kontiki_proto::{
    etcdserverpb,
    kmsv2::{
        DecryptResponse, EncryptResponse, StatusRequest,
        key_management_service_server::{KeyManagementService, KeyManagementServiceServer},
    },
};
use prometheus_client::registry::Registry;
use serde_json::json;
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::{Request, Response, Status};

use super::*;
use crate::{
    encryption::{Encryption, Settings},
    service::Options,
    testing,
};

const PLAINTEXT: &[u8] =
    br#"{"kind":"Secret","apiVersion":"v1","metadata":{"name":"s"},"data":{"a":"dmFsdWU="}}"#;
const STORE_KEY: &str = "/registry/secrets/default/s";

/// A fake KMS plugin that encrypts by reversing the bytes. Holds the current key ID.
#[derive(Clone)]
struct ReversingPlugin(Arc<Mutex<String>>);

#[tonic::async_trait]
impl KeyManagementService for ReversingPlugin {
    async fn status(&self, _: Request<StatusRequest>) -> Result<Response<StatusResponse>, Status> {
        let key_id = self.0.lock().clone();
        Ok(Response::new(StatusResponse {
            version: "v2".to_owned(),
            healthz: "ok".to_owned(),
            key_id,
        }))
    }

    async fn encrypt(
        &self,
        request: Request<EncryptRequest>,
    ) -> Result<Response<EncryptResponse>, Status> {
        let key_id = self.0.lock().clone();
        let plaintext = request.into_inner().plaintext;
        let ciphertext = plaintext.iter().rev().copied().collect();
        let annotations = [("version.backwards.example".to_owned(), "1".into())].into();
        Ok(Response::new(EncryptResponse { ciphertext, key_id, annotations }))
    }

    async fn decrypt(
        &self,
        request: Request<DecryptRequest>,
    ) -> Result<Response<DecryptResponse>, Status> {
        let request = request.into_inner();
        if request.annotations["version.backwards.example"] != "1" {
            return Err(Status::invalid_argument("the annotation is lost"));
        }
        Ok(Response::new(DecryptResponse {
            plaintext: request.ciphertext.iter().rev().copied().collect(),
        }))
    }
}

/// Starts the fake plugin. Cancelling the returned token stops it.
fn plugin(socket: &Path, key: &Arc<Mutex<String>>) -> CancellationToken {
    let _ = std::fs::remove_file(socket);
    let stream = UnixListenerStream::new(UnixListener::bind(socket).unwrap());
    let stop = CancellationToken::new();
    let service = KeyManagementServiceServer::new(ReversingPlugin(Arc::clone(key)));
    let stopped = stop.clone().cancelled_owned();
    tokio::spawn(
        tonic::transport::Server::builder()
            .add_service(service)
            .serve_with_incoming_shutdown(stream, stopped),
    );
    stop
}

/// Starts one server's encryption, configured to encrypt Secrets with the plugin.
async fn start(directory: &Path) -> Encryption {
    let kms = json!({
        "apiVersion": "v2",
        "name": "back",
        "endpoint": format!("unix://{}", directory.join("socket").display()),
    });
    let rule =
        json!({ "resources": ["secrets"], "providers": [{ "kms": kms }, { "identity": {} }] });
    let file = json!({
        "apiVersion": "apiserver.config.k8s.io/v1",
        "kind": "EncryptionConfiguration",
        "resources": [rule],
    });
    let path: PathBuf = directory.join("encryption.yaml");
    std::fs::write(&path, file.to_string()).unwrap();
    let settings = Settings {
        path,
        automatic_reload: false,
        server: "a".to_owned(),
        key_prefix: Default::default(),
    };
    Encryption::start(settings, &mut Registry::default(), CancellationToken::new()).await.unwrap()
}

fn secrets() -> &'static Resource {
    registry::find("", "v1", "secrets").unwrap()
}

async fn open(encryption: &Encryption, stored: &Bytes) -> Result<Decrypted, TransformError> {
    encryption.load_seed(stored).await;
    encryption.decrypt(secrets(), STORE_KEY, stored)
}

#[tokio::test]
async fn servers_sharing_a_plugin_decrypt_each_others_values() {
    let directory = tempfile::tempdir().unwrap();
    let key = Arc::new(Mutex::new("one".to_owned()));
    let _plugin = plugin(&directory.path().join("socket"), &key);
    let first_server = start(directory.path()).await;
    let other = start(directory.path()).await;
    first_server.health().unwrap().unwrap();
    let stored = first_server.encrypt(secrets(), STORE_KEY, PLAINTEXT.into()).unwrap();
    assert!(stored.starts_with(b"k8s:enc:kms:v2:back:"), "{stored:?}");
    assert!(!stored.windows(6).any(|bytes| bytes == b"Secret"));
    for server in [&first_server, &other] {
        assert_eq!(
            open(server, &stored).await.unwrap(),
            Decrypted { value: PLAINTEXT.into(), stale: false }
        );
    }
    // The value is bound to its store key, and plaintext values remain readable.
    assert_eq!(
        other.decrypt(secrets(), "/registry/secrets/default/t", &stored).unwrap_err().to_string(),
        "cipher: message authentication failed"
    );
    assert!(open(&first_server, &PLAINTEXT.into()).await.unwrap().stale);
    // Old values are stale once a server has observed the key rotation.
    *key.lock() = "two".to_owned();
    let restarted = start(directory.path()).await;
    assert!(open(&restarted, &stored).await.unwrap().stale);
    let renewed = restarted.encrypt(secrets(), STORE_KEY, PLAINTEXT.into()).unwrap();
    assert!(!open(&restarted, &renewed).await.unwrap().stale);
}

#[tokio::test]
async fn key_change_rotates_seed_and_expired_seed_fails_writes() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let key = Arc::new(Mutex::new("one".to_owned()));
    let running = plugin(&socket, &key);
    let service = Service::new(PluginConfig {
        name: "back".to_owned(),
        path: socket,
        timeout: Duration::from_secs(3),
    });
    let metrics = Metrics::new("a".to_owned());
    let source = |stored: &Bytes| envelope::decode(stored.clone()).unwrap().encrypted_dek_source;
    let encrypt = |now: Timestamp| service.encrypt(PLAINTEXT, STORE_KEY.as_bytes(), now);
    assert_eq!(
        encrypt(Timestamp::now()).unwrap_err().to_string(),
        "got unexpected nil transformer"
    );
    service.check_health(&metrics).await.unwrap();
    let first = encrypt(Timestamp::now()).unwrap();
    service.check_health(&metrics).await.unwrap();
    assert_eq!(
        source(&encrypt(Timestamp::now()).unwrap()),
        source(&first),
        "the seed is reused while the key ID is unchanged"
    );
    *key.lock() = "two".to_owned();
    service.check_health(&metrics).await.unwrap();
    let second = encrypt(Timestamp::now()).unwrap();
    assert_ne!(source(&second), source(&first));
    assert_eq!(
        (
            service.decrypt(&first, STORE_KEY.as_bytes()).unwrap().stale,
            service.decrypt(&second, STORE_KEY.as_bytes()).unwrap().stale
        ),
        (true, false)
    );
    running.cancel();
    key.lock().clear();
    assert!(service.check_health(&metrics).await.is_err());
    assert!(encrypt(Timestamp::now()).is_ok(), "writes succeed until the seed expires");
    let later = Timestamp::now() + SignedDuration::from_mins(4);
    assert!(
        encrypt(later)
            .unwrap_err()
            .to_string()
            .starts_with("encryptedDEKSource with keyID hash \"sha256:")
    );
}

#[tokio::test]
async fn failed_decryption_is_retried_after_plugin_recovers() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("socket");
    let key = Arc::new(Mutex::new("one".to_owned()));
    let running = plugin(&socket, &key);
    let stored =
        start(directory.path()).await.encrypt(secrets(), STORE_KEY, PLAINTEXT.into()).unwrap();
    running.cancel();
    std::fs::remove_file(&socket).unwrap();
    let encryption = start(directory.path()).await;
    let mut changes = encryption.changes();
    let health_error = encryption.health().unwrap().unwrap_err().to_string();
    assert!(
        health_error
            .starts_with("kms-provider-0: failed to perform status section of the healthz check"),
        "{health_error}"
    );
    let error = open(&encryption, &stored).await.unwrap_err().to_string();
    assert!(
        error.starts_with("failed to decrypt DEK, error: rpc error: code = Unavailable"),
        "{error}"
    );
    let _running = plugin(&socket, &key);
    tokio::time::timeout(Duration::from_secs(30), changes.next()).await.unwrap();
    assert_eq!(open(&encryption, &stored).await.unwrap().value, PLAINTEXT);
    encryption.health().unwrap().unwrap();
}

#[tokio::test]
async fn server_serves_secret_encrypted_by_another_server() {
    let directory = tempfile::tempdir().unwrap();
    let _plugin = plugin(&directory.path().join("socket"), &Arc::new(Mutex::new("one".to_owned())));
    let encryption = start(directory.path()).await;
    let other = start(directory.path()).await;
    let handle = testing::server_with(Options { encryption, ..testing::options() }).await;
    let secret = r#"{"kind":"Secret","apiVersion":"v1","metadata":{"name":"s","namespace":"default"},"data":{"a":"dmFsdWU="}}"#;
    let value = other.encrypt(secrets(), STORE_KEY, secret.into()).unwrap();
    let put = etcdserverpb::PutRequest { key: STORE_KEY.into(), value, ..Default::default() };
    handle.server().options.kv.put(put).await.unwrap();
    let response =
        testing::send(&handle, Method::GET, "/api/v1/namespaces/default/secrets/s", &[], "").await;
    assert_eq!(response.json()["data"]["a"], "dmFsdWU=", "{:?}", response.body);
    let health = testing::send(&handle, Method::GET, "/readyz/kms-providers", &[], "").await;
    assert_eq!(&health.body[..], b"ok");
}
