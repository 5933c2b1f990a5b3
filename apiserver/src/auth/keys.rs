//! The keys that sign and verify ServiceAccount tokens.
//!
//! In: a PEM private key (ECDSA P-256 in PKCS#8, or RSA) shared by all servers, plus other trusted
//! keys; or an external signer that holds the keys. Out: tokens, and the claims of tokens with a
//! valid signature. A signature is verified once and its claims are cached by the token's hash;
//! validity period and bound objects are checked on every request.

use std::{
    collections::{BTreeSet, HashMap},
    hash::{Hash, Hasher},
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header, Validation};
use kontiki_host::reload::Reloading;
use parking_lot::Mutex;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{claims::Claims, legacy::LegacyClaims, public_key::PublicKey, signer::Signer};

/// Capacity of the verified token cache: enough for every pod on a large cluster's busiest server.
const VERIFIED_CACHE_MAX: usize = 4096;
/// How long clients may cache this server's own public keys.
const JWKS_MAX_AGE: Duration = Duration::from_secs(3600);
/// DER algorithm identifier of ECDSA P-256 keys: `id-ecPublicKey` with `prime256v1`.
pub(super) const P256: [u8; 21] = [
    0x30, 19, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7,
];
/// Longer tokens are rejected without parsing.
pub(super) const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// A failure to load a key or sign a token.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// The PEM contains no private key.
    #[error("service account key: no private key in PEM")]
    NotPem(#[source] rustls_pki_types::pem::Error),
    /// Unsupported key type.
    #[error("service account key: neither ECDSA P-256 in PKCS#8 nor RSA")]
    Unsupported,
    /// Local signing is unavailable with an external signer.
    #[error("the token signing key is held by an external signer")]
    External,
    /// An error from the JWT library.
    #[error("service account key: {0}")]
    Token(#[from] jsonwebtoken::errors::Error),
}

/// Signs and verifies tokens.
pub struct Keys {
    signing: Signing,
    verified: Mutex<VerifiedTokens>,
}

enum Signing {
    /// A local signing key. The first public key is its counterpart; the others verify tokens
    /// signed with previous keys.
    Local(EncodingKey, Arc<Vec<PublicKey>>),
    External(Arc<Signer>),
    /// Local keys that follow their files. Each version has its own cache of verified tokens.
    Files(Reloading<Keys>),
}

/// The current verification keys.
struct KeySet {
    keys: Arc<Vec<PublicKey>>,
    /// When an external signer's keys were fetched; `None` for local keys.
    fetched_at: Option<Instant>,
}

/// Cached claims of the tokens verified with the key set that `fetched_at` identifies.
#[derive(Default)]
struct VerifiedTokens {
    fetched_at: Option<Instant>,
    claims: HashMap<[u8; 32], Arc<Claims>>,
}

impl VerifiedTokens {
    fn get(&self, fetched_at: Option<Instant>, hash: &[u8; 32]) -> Option<Arc<Claims>> {
        if self.fetched_at == fetched_at { self.claims.get(hash).cloned() } else { None }
    }
}

impl Keys {
    /// Parses the private key and derives the public key.
    pub fn from_pem(pem: &[u8]) -> Result<Self, KeyError> {
        let private = to_pkcs8(PrivateKeyDer::from_pem_slice(pem).map_err(KeyError::NotPem)?);
        let public_key = PublicKey::from_private_key(&private)?;
        let signing = match public_key.algorithm {
            Algorithm::ES256 => EncodingKey::from_ec_der(private.secret_der()),
            _ => EncodingKey::from_rsa_pem(pem)?,
        };
        Ok(Self {
            signing: Signing::Local(signing, Arc::new(vec![public_key])),
            verified: Mutex::default(),
        })
    }

    /// Uses the keys of an external signer.
    #[must_use]
    pub fn from_signer(signer: Arc<Signer>) -> Self {
        Self { signing: Signing::External(signer), verified: Mutex::default() }
    }

    /// Uses the local keys that `files` holds at each call.
    #[must_use]
    pub fn from_files(files: Reloading<Self>) -> Self {
        Self { signing: Signing::Files(files), verified: Mutex::default() }
    }

    /// Also trusts the public or private keys in `pem` for verification.
    pub fn with_verification_keys(mut self, pem: &[u8]) -> Result<Self, KeyError> {
        let additional = PublicKey::parse_all(pem)?;
        if let Signing::Local(_, public) = &mut self.signing
            && let Some(public) = Arc::get_mut(public)
        {
            for key in additional {
                if public.iter().all(|existing| existing.id != key.id) {
                    public.push(key);
                }
            }
        }
        Ok(self)
    }

    fn key_set(&self) -> KeySet {
        match &self.signing {
            Signing::Local(_, public) => KeySet { keys: Arc::clone(public), fetched_at: None },
            Signing::Files(files) => files.recent().key_set(),
            Signing::External(signer) => {
                let cached_keys = signer.cached_keys();
                KeySet { keys: cached_keys.keys, fetched_at: Some(cached_keys.fetched_at) }
            }
        }
    }

    /// Signs claims with the local key.
    fn encode(&self, claims: &impl Serialize) -> Result<String, KeyError> {
        let (key, public) = match &self.signing {
            Signing::Local(key, public) => (key, public),
            Signing::Files(files) => return files.current().encode(claims),
            Signing::External(_) => return Err(KeyError::External),
        };
        let public_key = public.first().ok_or(KeyError::Unsupported)?;
        let header = Header {
            kid: Some(public_key.id.clone()),
            typ: None,
            ..Header::new(public_key.algorithm)
        };
        Ok(jsonwebtoken::encode(&header, claims, key)?)
    }

    /// Signs claims locally or with the external signer.
    ///
    /// # Errors
    /// Signing failed; the message matches kube-apiserver's.
    pub async fn issue(&self, claims: &Claims) -> anyhow::Result<String> {
        match &self.signing {
            Signing::Local(..) | Signing::Files(_) => {
                self.encode(claims).map_err(anyhow::Error::msg)
            }
            Signing::External(signer) => signer.sign(claims).await,
        }
    }

    /// Signs claims with the local key; fails with an external signer.
    pub fn sign(&self, claims: &Claims) -> Result<String, KeyError> {
        self.encode(claims)
    }

    /// Signs the claims of a legacy Secret-based token.
    pub fn sign_legacy(&self, claims: &LegacyClaims) -> Result<String, KeyError> {
        self.encode(claims)
    }

    /// Verifies the signature of a legacy Secret-based token and returns its claims.
    #[must_use]
    pub fn verify_legacy(&self, token: &str) -> Option<LegacyClaims> {
        decode(&self.key_set().keys, token)
    }

    /// Checks the external signer for a token's unknown key ID. Returns true if it has the key, so
    /// that verification can be retried, and `None` if the signer is unavailable.
    pub async fn refresh_for_token(&self, token: &str, issuer: &str) -> Option<bool> {
        let Signing::External(signer) = &self.signing else { return Some(false) };
        let key_id =
            Some(token).filter(|token| token.len() <= TOKEN_BYTES_MAX && has_issuer(token, issuer));
        let key_id = key_id.and_then(|token| jsonwebtoken::decode_header(token).ok()?.kid);
        match key_id {
            Some(id) if !signer.cached_keys().keys.iter().any(|key| key.id == id) => {
                signer.try_has_key(&id).await
            }
            _ => Some(false),
        }
    }

    /// Hashes the IDs of the verification keys.
    pub fn hash_ids(&self, hasher: &mut impl Hasher) {
        self.key_set().keys.iter().for_each(|key| key.id.hash(hasher));
    }

    /// Returns a token's claims if its signature is valid. Does not check the validity period,
    /// audience or bound objects.
    #[must_use]
    pub fn verify(&self, token: &str) -> Option<Arc<Claims>> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        if let Signing::Files(files) = &self.signing {
            return files.recent().verify(token);
        }
        let hash: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let KeySet { keys: public, fetched_at } = self.key_set();
        if let Some(claims) = self.verified.lock().get(fetched_at, &hash) {
            return Some(claims);
        }
        let claims: Arc<Claims> = Arc::new(decode(&public, token)?);
        let mut verified = self.verified.lock();
        if verified.fetched_at != fetched_at || verified.claims.len() >= VERIFIED_CACHE_MAX {
            *verified = VerifiedTokens { fetched_at, claims: HashMap::new() };
        }
        verified.claims.insert(hash, Arc::clone(&claims));
        Some(claims)
    }

    /// The JSON web key set, as `/openid/v1/jwks` serves it.
    #[must_use]
    pub fn jwks(&self) -> Value {
        let public = self.key_set().keys;
        json!({
            "keys": public.iter()
                .filter(|key| key.is_published)
                .map(|key| &key.jwk)
                .collect::<Vec<_>>(),
        })
    }

    /// How long clients may cache the published keys.
    #[must_use]
    pub fn jwks_max_age(&self) -> Duration {
        match &self.signing {
            Signing::Local(..) | Signing::Files(_) => JWKS_MAX_AGE,
            Signing::External(signer) => {
                let cached_keys = signer.cached_keys();
                cached_keys.refresh_hint.saturating_sub(cached_keys.fetched_at.elapsed())
            }
        }
    }
}

/// Decodes a token's claims if one of `keys` signed it.
fn decode<T: DeserializeOwned>(keys: &[PublicKey], token: &str) -> Option<T> {
    if token.len() > TOKEN_BYTES_MAX {
        return None;
    }
    let decode_with = |key: &PublicKey| {
        jsonwebtoken::decode::<T>(token, &key.decoding, &validation(key.algorithm)).ok()
    };
    keys.iter().find_map(decode_with).map(|decoded| decoded.claims)
}

/// Whether a token's unverified `iss` claim equals `issuer`.
fn has_issuer(token: &str, issuer: &str) -> bool {
    let claims = token.split('.').nth(1).and_then(|claims| URL_SAFE_NO_PAD.decode(claims).ok());
    claims
        .and_then(|claims| serde_json::from_slice::<Value>(&claims).ok())
        .is_some_and(|claims| claims["iss"] == issuer)
}

/// Converts a SEC1 key (RFC 5915), as written by `openssl ecparam -genkey`, to PKCS#8 (RFC 5208).
/// Assumes P-256; other curves are rejected later.
pub(super) fn to_pkcs8(key: PrivateKeyDer<'static>) -> PrivateKeyDer<'static> {
    const VERSION: [u8; 3] = [2, 1, 0];
    let PrivateKeyDer::Sec1(sec1) = &key else { return key };
    let private = der(4, sec1.secret_sec1_der());
    PrivatePkcs8KeyDer::from(der(0x30, &[&VERSION[..], &P256, &private].concat())).into()
}

/// Encodes a DER tag, length and value. `content` must be shorter than 64 KiB.
pub(super) fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let [.., high, low] = content.len().to_be_bytes();
    let head: &[u8] = match (high, low) {
        (0, 0..128) => &[tag, low],
        (0, _) => &[tag, 0x81, low],
        _ => &[tag, 0x82, high, low],
    };
    [head, content].concat()
}

/// Validates only the signature; the claims are checked separately.
pub(super) fn validation(algorithm: Algorithm) -> Validation {
    let mut validation = Validation::new(algorithm);
    validation.validate_exp = false;
    validation.validate_aud = false;
    validation.required_spec_claims.clear();
    validation
}

/// The discovery document at `/.well-known/openid-configuration`. An empty `jwks_uri` defaults to
/// `ISSUER/openid/v1/jwks`.
#[must_use]
pub fn discovery_document(issuer: &str, jwks_uri: &str, keys: &Keys) -> Value {
    let default_uri = format!("{}/openid/v1/jwks", issuer.trim_end_matches('/'));
    let public = keys.key_set().keys;
    let published = public.iter().filter(|key| key.is_published);
    let algorithms: BTreeSet<&str> = published.filter_map(|key| key.jwk["alg"].as_str()).collect();
    json!({
        "issuer": issuer,
        "jwks_uri": if jwks_uri.is_empty() { default_uri.as_str() } else { jwks_uri },
        "response_types_supported": ["id_token"],
        "subject_types_supported": ["public"],
        "id_token_signing_alg_values_supported": algorithms,
    })
}

pub(super) fn base64(bytes: &[u8]) -> String {
    URL_SAFE_NO_PAD.encode(bytes)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn keys() -> Keys {
        Keys::from_pem(rcgen::KeyPair::generate().unwrap().serialize_pem().as_bytes()).unwrap()
    }

    #[test]
    fn verify_accepts_only_tokens_signed_by_own_key() {
        let other_keys = keys();
        let keys = keys();
        let claims = Claims { sub: "a".into(), ..Claims::default() };
        let token = keys.sign(&claims).unwrap();
        for _ in 0..2 {
            assert_eq!(keys.verify(&token).as_deref(), Some(&claims));
        }
        assert_eq!(other_keys.verify(&token), None);
        let mut parts: Vec<&str> = token.split('.').collect();
        let forged = base64(
            serde_json::to_string(&Claims { sub: "b".into(), ..claims }).unwrap().as_bytes(),
        );
        parts[1] = &forged;
        for bad in [
            parts.join("."),
            String::new(),
            "a.b.c".into(),
            format!("{}.{}.", base64(b"{\"alg\":\"none\"}"), parts[1]),
        ] {
            assert_eq!(keys.verify(&bad), None, "{bad}");
        }
    }

    #[test]
    fn tokens_signed_by_additional_trusted_keys_are_accepted() {
        let other = rcgen::KeyPair::generate().unwrap();
        let token = Keys::from_pem(other.serialize_pem().as_bytes())
            .unwrap()
            .sign(&Claims::default())
            .unwrap();
        assert_eq!(keys().verify(&token), None);
        let certificate =
            rcgen::CertificateParams::new(Vec::new()).unwrap().self_signed(&other).unwrap();
        for pem in [other.public_key_pem(), other.serialize_pem(), certificate.pem()] {
            let keys = keys()
                .with_verification_keys(pem.as_bytes())
                .unwrap()
                .with_verification_keys(pem.as_bytes())
                .unwrap();
            assert_eq!(keys.verify(&token).as_deref(), Some(&Claims::default()));
            assert_eq!(
                keys.jwks()["keys"].as_array().map(Vec::len),
                Some(2),
                "duplicate keys are published once"
            );
        }
        assert!(keys().with_verification_keys(b"no key").is_err());
    }

    #[test]
    fn openssl_sec1_keys_are_accepted() {
        let key = rcgen::KeyPair::generate().unwrap();
        // The SEC1 key is at the end of rcgen's PKCS#8 output.
        let pkcs8 = key.serialize_der();
        let public_key = &pkcs8[pkcs8
            .windows(6)
            .position(|bytes| bytes[..3] == [0x30, 0x6b, 2] && bytes[3..] == [1, 1, 4])
            .unwrap()..];
        let text = base64::prelude::BASE64_STANDARD.encode(public_key);
        let pem = format!("-----BEGIN EC PRIVATE KEY-----\n{text}\n-----END EC PRIVATE KEY-----\n");
        let token = Keys::from_pem(pem.as_bytes()).unwrap().sign(&Claims::default()).unwrap();
        let same = Keys::from_pem(key.serialize_pem().as_bytes()).unwrap();
        assert_eq!(same.verify(&token).as_deref(), Some(&Claims::default()));
        let trusting = keys().with_verification_keys(pem.as_bytes()).unwrap();
        assert_eq!(trusting.verify(&token).as_deref(), Some(&Claims::default()));
    }

    #[test]
    fn key_id_matches_kubernetes() {
        const RSA: &str = "-----BEGIN PUBLIC KEY-----\n\
            MIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQDce+7VW4yWsW84wv18vcr0ArL7\n\
            kC8Fi0lbKN0TGjcCJQ1m1bYXabwq1OdFsN++f3G75vuagLDc58pVjpSnHqNR8176\n\
            0yaOsCZWBFpvBh0xgX7/lRBSUx674WyTS/4b/KlFfKaE3YVcvuqQrbo+hFk5Crje\n\
            YZFiCbVZMEPC0bi3IQIDAQAB\n\
            -----END PUBLIC KEY-----";
        let pair = rcgen::KeyPair::generate().unwrap();
        let info = rustls_pki_types::SubjectPublicKeyInfoDer::from_pem_slice(
            pair.public_key_pem().as_bytes(),
        )
        .unwrap();
        let keys = Keys::from_pem(pair.serialize_pem().as_bytes())
            .unwrap()
            .with_verification_keys(RSA.as_bytes())
            .unwrap();
        let published = keys.jwks();
        let names: Vec<&str> = published["keys"]
            .as_array()
            .unwrap()
            .iter()
            .filter_map(|key| key["kid"].as_str())
            .collect();
        assert_eq!(
            names,
            [
                base64(&Sha256::digest(&info)).as_str(),
                "1wPSCA5RnQcYpMcgf5WbRih7bv2PgNOJgjT7uTGoTWs"
            ]
        );
    }

    #[test]
    fn public_key_is_published_in_jwks_and_discovery() {
        let keys = keys();
        assert_eq!(keys.jwks()["keys"][0]["alg"], "ES256");
        assert_eq!(
            discovery_document("https://a/", "", &keys)["jwks_uri"],
            "https://a/openid/v1/jwks"
        );
        assert_eq!(
            discovery_document("https://a/", "https://b/keys", &keys)["jwks_uri"],
            "https://b/keys"
        );
        assert!(Keys::from_pem(b"no key").is_err());
    }
}
