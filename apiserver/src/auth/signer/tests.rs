//! End-to-end tests of the external JWT signer, with a signer on a Unix socket in the test process.
#![allow(clippy::unwrap_used)]

use http::Method;
use jsonwebtoken::{Algorithm, EncodingKey};
use kontiki_proto::externaljwt::external_jwt_signer_server::{
    ExternalJwtSigner, ExternalJwtSignerServer,
};
use parking_lot::Mutex;
use rustls_pki_types::{SubjectPublicKeyInfoDer, pem::PemObject};
use serde_json::{Value, json};
use tokio::net::UnixListener;
use tokio_stream::wrappers::UnixListenerStream;
use tonic::Request;

use super::*;
use crate::{
    auth::{UserInfo, keys::Keys},
    service::{Handle, Options},
    testing,
};

/// The test signer's state: key ID, key pair, the JWT header's `typ`, and whether the key is
/// published.
struct SigningKey {
    id: &'static str,
    pair: rcgen::KeyPair,
    kind: &'static str,
    is_published: bool,
}

impl SigningKey {
    fn new(id: &'static str) -> Self {
        Self { id, pair: rcgen::KeyPair::generate().unwrap(), kind: "JWT", is_published: true }
    }
}

#[derive(Clone)]
struct FakeSigner(Arc<Mutex<SigningKey>>);

#[tonic::async_trait]
impl ExternalJwtSigner for FakeSigner {
    async fn sign(
        &self,
        request: Request<pb::SignJwtRequest>,
    ) -> Result<Response<pb::SignJwtResponse>, Status> {
        let signing_key = self.0.lock();
        let header = URL_SAFE_NO_PAD.encode(
            json!({"alg": "ES256", "kid": signing_key.id, "typ": signing_key.kind}).to_string(),
        );
        let signed = format!("{header}.{}", request.into_inner().claims);
        let key = EncodingKey::from_ec_der(&signing_key.pair.serialize_der());
        let signature =
            jsonwebtoken::crypto::sign(signed.as_bytes(), &key, Algorithm::ES256).unwrap();
        Ok(Response::new(pb::SignJwtResponse { header, signature }))
    }

    async fn fetch_keys(
        &self,
        _: Request<pb::FetchKeysRequest>,
    ) -> Result<Response<pb::FetchKeysResponse>, Status> {
        let signing_key = self.0.lock();
        let key = pb::Key {
            key_id: signing_key.id.to_owned(),
            key: SubjectPublicKeyInfoDer::from_pem_slice(
                signing_key.pair.public_key_pem().as_bytes(),
            )
            .unwrap()
            .to_vec()
            .into(),
            exclude_from_oidc_discovery: !signing_key.is_published,
        };
        let data_timestamp = Some(SystemTime::now().into());
        Ok(Response::new(pb::FetchKeysResponse {
            keys: vec![key],
            data_timestamp,
            refresh_hint_seconds: 3600,
        }))
    }

    async fn metadata(
        &self,
        _: Request<pb::MetadataRequest>,
    ) -> Result<Response<pb::MetadataResponse>, Status> {
        Ok(Response::new(pb::MetadataResponse { max_token_expiration_seconds: 7200 }))
    }
}

async fn call_as_admin(handle: &Handle, path: &str, body: Value) -> Value {
    testing::call(
        handle,
        &UserInfo::apiserver(),
        if body.is_null() { Method::GET } else { Method::POST },
        path,
        &body,
    )
    .await
    .1
}

async fn token(handle: &Handle) -> Value {
    call_as_admin(handle, "/api/v1/namespaces/default/serviceaccounts/a/token", json!({"spec": {}}))
        .await
}

async fn is_accepted(handle: &Handle, token: &Value) -> bool {
    let review = json!({"spec": {"token": token["status"]["token"]}});
    let response =
        call_as_admin(handle, "/apis/authentication.k8s.io/v1/tokenreviews", review).await;
    response["status"]["user"]["username"] == "system:serviceaccount:default:a"
}

#[tokio::test]
async fn external_signer_signs_tokens_and_rotates_keys() {
    let directory = tempfile::tempdir().unwrap();
    let socket = directory.path().join("signer");
    let signing_key = Arc::new(Mutex::new(SigningKey::new("one")));
    let signer = Arc::new(Signer::new(&socket));
    let mut registry = Registry::default();
    let fake_signer = FakeSigner(Arc::clone(&signing_key));
    let (lifetime, ()) = tokio::join!(signer.initialize(&mut registry), async {
        // Start the signer late, so that the client has to wait for it.
        let stream = UnixListenerStream::new(UnixListener::bind(&socket).unwrap());
        let server = tonic::transport::Server::builder()
            .add_service(ExternalJwtSignerServer::new(fake_signer));
        tokio::spawn(server.serve_with_incoming(stream));
    });
    assert_eq!(lifetime.unwrap(), Duration::from_secs(7200));
    let keys = Arc::new(Keys::from_signer(Arc::clone(&signer)));
    let handle =
        testing::server_with(Options { service_account_keys: keys, ..testing::options() }).await;
    call_as_admin(
        &handle,
        "/api/v1/namespaces/default/serviceaccounts",
        json!({"metadata": {"name": "a"}}),
    )
    .await;
    let first = token(&handle).await;
    assert!(is_accepted(&handle, &first).await, "{first}");
    assert_eq!(
        call_as_admin(&handle, "/openid/v1/jwks", Value::Null).await["keys"][0]["kid"],
        "one"
    );

    *signing_key.lock() = SigningKey::new("two");
    let second = token(&handle).await;
    assert!(is_accepted(&handle, &second).await, "the rotated key is fetched: {second}");
    assert!(!is_accepted(&handle, &first).await, "a token signed with the retired key is rejected");

    let prefix = "Internal error occurred: failed to generate token: while validating header: ";
    signing_key.lock().kind = "ABC";
    assert_eq!(token(&handle).await["message"], format!("{prefix}bad type"));
    *signing_key.lock() = SigningKey { is_published: false, ..SigningKey::new("three") };
    let excluded = "key used for signing JWT (kid: three) is excluded from OIDC discovery docs";
    assert_eq!(token(&handle).await["message"], format!("{prefix}{excluded}"));
}

#[tokio::test(start_paused = true)]
async fn key_lookups_fail_fast_after_first_wait_for_unavailable_signer() {
    let directory = tempfile::tempdir().unwrap();
    let signer = Arc::new(Signer::new(&directory.path().join("signer")));
    let started_at = tokio::time::Instant::now();
    let responses = futures::future::join_all((0..100).map(|_| signer.has_key("strange"))).await;
    assert!(responses.iter().all(|has_it| !has_it));
    let first = started_at.elapsed();
    assert!(first <= CALL_TIMEOUT * 2, "concurrent lookups share one wait: {first:?}");
    assert!(!signer.has_key("strange").await);
    assert_eq!(started_at.elapsed(), first, "a later lookup fails without waiting");
}
