//! Tests with an OIDC issuer served over TLS on loopback, and tokens that it did or did not sign.
#![allow(clippy::unwrap_used)]

use http::StatusCode;
use jsonwebtoken::{Algorithm, EncodingKey, Header};
use parking_lot::Mutex;

use super::*;
use crate::{
    auth::keys::Keys,
    testing::extension::{Extension, json as answer_json},
};

pub struct Signer {
    keys: Keys,
    signing: EncodingKey,
}

impl Signer {
    pub fn new() -> Self {
        let pem = rcgen::KeyPair::generate().unwrap().serialize_pem();
        let keys = Keys::from_pem(pem.as_bytes()).unwrap();
        Self { keys, signing: EncodingKey::from_ec_pem(pem.as_bytes()).unwrap() }
    }

    pub fn sign(&self, claims: &Value) -> String {
        let kid = self.keys.jwks()["keys"][0]["kid"].as_str().map(str::to_owned);
        jsonwebtoken::encode(
            &Header { kid, ..Header::new(Algorithm::ES256) },
            claims,
            &self.signing,
        )
        .unwrap()
    }
}

/// The URL and JWKS that the test issuer serves.
type Published = Arc<Mutex<(String, Value)>>;

/// Starts an issuer that serves the signer's keys, and returns it with its URL.
pub async fn start(signer: &Signer) -> (Extension, String, Published) {
    let published = Arc::new(Mutex::new((String::new(), signer.keys.jwks())));
    let served = Arc::clone(&published);
    let server = Extension::start(&["localhost"], None, move |request: Request<Bytes>| {
        let (url, keys) = served.lock().clone();
        async move {
            match request.uri().path() {
                "/.well-known/openid-configuration" => {
                    answer_json(200, &json!({"issuer": url, "jwks_uri": format!("{url}/keys")}))
                }
                "/keys" => answer_json(200, &keys),
                _ => answer_json(StatusCode::NOT_FOUND.as_u16(), &Value::Null),
            }
        }
    })
    .await;
    let url = format!("https://localhost:{}", server.port);
    published.lock().0.clone_from(&url);
    (server, url, published)
}

/// The test issuer rotates its signing key; tokens signed with the new key must authenticate
/// without a restart.
#[tokio::test]
async fn tokens_authenticate_before_and_after_key_rotation() {
    let first = Signer::new();
    let second = Signer::new();
    let unknown_signer = Signer::new();
    let (server, url, published) = start(&first).await;
    let settings = Settings {
        issuer_url: url.clone(),
        client_id: "kube".into(),
        ca_bundle: server.ca.certificate.clone().into_bytes(),
        username_claim: "sub".into(),
        username_prefix: "-".into(),
        signing_algorithms: vec!["ES256".into()],
        ..Settings::default()
    };
    let openid = OpenId::start_with(
        Issuer::from_flags(settings).unwrap().unwrap(),
        Duration::from_millis(10),
        CancellationToken::new(),
    );
    let now = Timestamp::now();
    let claims = json!({"iss": url, "aud": "kube", "sub": "ann", "exp": now.as_second() + 60});
    assert_eq!(openid.user(&first.sign(&claims), now).await.unwrap().unwrap().name, "ann");
    assert!(
        openid.user(&first.sign(&json!({"iss": "https://other.example"})), now).await.is_none()
    );
    assert!(openid.user("no token", now).await.is_none());
    published.lock().1 = second.keys.jwks();
    assert_eq!(openid.user(&second.sign(&claims), now).await.unwrap().unwrap().name, "ann");
    assert!(openid.user(&unknown_signer.sign(&claims), now).await.unwrap().is_err());
}

#[tokio::test]
async fn token_is_not_rejected_while_the_issuers_keys_are_unavailable() {
    let settings = Settings {
        issuer_url: "https://issuer.invalid".into(),
        client_id: "kube".into(),
        username_claim: "sub".into(),
        signing_algorithms: vec!["ES256".into()],
        ..Settings::default()
    };
    // Without its background task, the verifier never fetches the keys.
    let openid = OpenId {
        issuer: Issuer::from_flags(settings).unwrap().unwrap(),
        is_discovered: watch::Sender::default(),
        keys: watch::Sender::default(),
        refresh_requested: Notify::new(),
    };
    tokio::time::pause();
    let token = Signer::new().sign(&json!({"iss": "https://issuer.invalid"}));
    let result = openid.user(&token, Timestamp::now()).await.unwrap();
    assert!(
        matches!(&result, Err(TokenError::Unavailable(status)) if status.code == 503),
        "{result:?}"
    );
}
