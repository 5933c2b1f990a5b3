//! The keys that sign and verify ServiceAccount tokens.
//!
//! In: a PEM private key (ECDSA P-256 in PKCS#8, or RSA) shared by all servers, plus other trusted keys; or an external signer
//! that holds the keys. Out: tokens, and the claims of tokens with a valid signature. A signature is verified once and its
//! claims are cached by the token's hash; validity period and bound objects are checked on every request.

use std::{
    collections::{BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use jsonwebtoken::{Algorithm, EncodingKey, Header, Validation};
use parking_lot::Mutex;
use rustls_pki_types::{PrivateKeyDer, PrivatePkcs8KeyDer, pem::PemObject};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{claims::Claims, legacy::LegacyClaims, public_key::PublicKey, signer::Signer};

/// Signatures remembered as good: enough for every pod of a large cluster's busiest server.
const REMEMBERED_MAX: usize = 4096;
/// How long what is published of this server's own keys may be kept.
const PUBLISHED_FOR: Duration = Duration::from_secs(3600);
/// How ASN.1 names ECDSA keys of this kind: `id-ecPublicKey` with `prime256v1`.
pub(super) const P256: [u8; 21] =
    [0x30, 19, 6, 7, 0x2a, 0x86, 0x48, 0xce, 0x3d, 2, 1, 6, 8, 0x2a, 0x86, 0x48, 0xce, 0x3d, 3, 1, 7];
/// Longer tokens are refused unread.
pub(super) const TOKEN_BYTES_MAX: usize = 16 * 1024;

/// Why keys cannot be used, or a token not be signed.
#[derive(Debug, thiserror::Error)]
pub enum KeyError {
    /// Not the PEM of a private key.
    #[error("service account key: no private key in PEM")]
    NotPem(#[source] rustls_pki_types::pem::Error),
    /// A private key of another kind.
    #[error("service account key: neither ECDSA P-256 in PKCS#8 nor RSA")]
    Unsupported,
    /// Only whoever has the key signs.
    #[error("the token signing key is held by an external signer")]
    Elsewhere,
    /// The library refused.
    #[error("service account key: {0}")]
    Token(#[from] jsonwebtoken::errors::Error),
}

/// Signs and verifies tokens.
pub struct Keys {
    signing: Signing,
    remembered: Mutex<VerifiedTokens>,
}

enum Signing {
    /// With a key of this server. The first public one belongs to it, others to those who have signed tokens before.
    Here(EncodingKey, Arc<Vec<PublicKey>>),
    Elsewhere(Arc<Signer>),
}

/// Claims of tokens whose signature was good by keys of one time.
#[derive(Default)]
struct VerifiedTokens {
    since: Option<Instant>,
    claims: HashMap<[u8; 32], Arc<Claims>>,
}

impl VerifiedTokens {
    fn of(&self, since: Option<Instant>, hash: &[u8; 32]) -> Option<Arc<Claims>> {
        if self.since == since { self.claims.get(hash).cloned() } else { None }
    }
}

impl Keys {
    /// Reads the private key; the public one follows from it.
    pub fn from_pem(pem: &[u8]) -> Result<Self, KeyError> {
        let private = in_pkcs8(PrivateKeyDer::from_pem_slice(pem).map_err(KeyError::NotPem)?);
        let own = PublicKey::of_private(&private)?;
        let signing = match own.algorithm {
            Algorithm::ES256 => EncodingKey::from_ec_der(private.secret_der()),
            _ => EncodingKey::from_rsa_pem(pem)?,
        };
        Ok(Self { signing: Signing::Here(signing, Arc::new(vec![own])), remembered: Mutex::default() })
    }

    /// Those of a signer elsewhere.
    #[must_use]
    pub fn of_signer(signer: Arc<Signer>) -> Self {
        Self { signing: Signing::Elsewhere(signer), remembered: Mutex::default() }
    }

    /// Believes the keys of a file too, public or private ones.
    pub fn trusting(mut self, pem: &[u8]) -> Result<Self, KeyError> {
        let more = PublicKey::all(pem)?;
        if let Signing::Here(_, public) = &mut self.signing
            && let Some(public) = Arc::get_mut(public)
        {
            for key in more {
                if public.iter().all(|known| known.id != key.id) {
                    public.push(key);
                }
            }
        }
        Ok(self)
    }

    /// The keys that verify tokens, and since when these.
    fn public(&self) -> (Arc<Vec<PublicKey>>, Option<Instant>) {
        match &self.signing {
            Signing::Here(_, public) => (Arc::clone(public), None),
            Signing::Elsewhere(signer) => {
                let known = signer.known();
                (known.keys, Some(known.since))
            }
        }
    }

    /// Signs claims here.
    fn encode(&self, claims: &impl Serialize) -> Result<String, KeyError> {
        let Signing::Here(key, public) = &self.signing else { return Err(KeyError::Elsewhere) };
        let own = public.first().ok_or(KeyError::Unsupported)?;
        let header = Header { kid: Some(own.id.clone()), typ: None, ..Header::new(own.algorithm) };
        Ok(jsonwebtoken::encode(&header, claims, key)?)
    }

    /// Signs claims, or has them signed.
    ///
    /// # Errors
    /// In kube-apiserver's words.
    pub async fn issue(&self, claims: &Claims) -> Result<String, String> {
        match &self.signing {
            Signing::Here(..) => self.encode(claims).map_err(|error| error.to_string()),
            Signing::Elsewhere(signer) => signer.sign(claims).await,
        }
    }

    /// Signs claims.
    pub fn sign(&self, claims: &Claims) -> Result<String, KeyError> {
        self.encode(claims)
    }

    /// Signs the claims of a token that lives in a Secret.
    pub fn sign_legacy(&self, claims: &LegacyClaims) -> Result<String, KeyError> {
        self.encode(claims)
    }

    /// Claims of a token that was signed for a Secret.
    #[must_use]
    pub fn verify_legacy(&self, token: &str) -> Option<LegacyClaims> {
        decode(&self.public().0, token)
    }

    /// Whether a token names a key that a signer elsewhere has since this was asked first: it may be good now.
    pub async fn learn(&self, token: &str, issuer: &str) -> bool {
        let Signing::Elsewhere(signer) = &self.signing else { return false };
        let named = Some(token).filter(|token| token.len() <= TOKEN_BYTES_MAX && is_of(token, issuer));
        let named = named.and_then(|token| jsonwebtoken::decode_header(token).ok()?.kid);
        match named {
            Some(id) if !signer.known().keys.iter().any(|key| key.id == id) => signer.has(&id).await,
            _ => false,
        }
    }

    /// Claims of a token that one of the keys signed; `None` for any other text. Time, audience and bound
    /// objects are not looked at.
    #[must_use]
    pub fn verify(&self, token: &str) -> Option<Arc<Claims>> {
        if token.len() > TOKEN_BYTES_MAX {
            return None;
        }
        let hash: [u8; 32] = Sha256::digest(token.as_bytes()).into();
        let (public, since) = self.public();
        if let Some(claims) = self.remembered.lock().of(since, &hash) {
            return Some(claims);
        }
        let claims: Arc<Claims> = Arc::new(decode(&public, token)?);
        let mut remembered = self.remembered.lock();
        if remembered.since != since || remembered.claims.len() >= REMEMBERED_MAX {
            *remembered = VerifiedTokens { since, claims: HashMap::new() };
        }
        remembered.claims.insert(hash, Arc::clone(&claims));
        Some(claims)
    }

    /// The JSON web key set, as `/openid/v1/jwks` serves it.
    #[must_use]
    pub fn web_keys(&self) -> Value {
        let (public, _) = self.public();
        json!({"keys": public.iter().filter(|key| key.is_published).map(|key| &key.web_key).collect::<Vec<_>>()})
    }

    /// How long what is published of them may be kept.
    #[must_use]
    pub fn published_for(&self) -> Duration {
        match &self.signing {
            Signing::Here(..) => PUBLISHED_FOR,
            Signing::Elsewhere(signer) => {
                let known = signer.known();
                known.life.saturating_sub(known.since.elapsed())
            }
        }
    }
}

/// What a token says that one of these keys has signed.
fn decode<T: DeserializeOwned>(keys: &[PublicKey], token: &str) -> Option<T> {
    if token.len() > TOKEN_BYTES_MAX {
        return None;
    }
    let by = |key: &PublicKey| jsonwebtoken::decode::<T>(token, &key.decoding, &validation(key.algorithm)).ok();
    keys.iter().find_map(by).map(|decoded| decoded.claims)
}

/// Whether a token says of itself that it is this issuer's.
fn is_of(token: &str, issuer: &str) -> bool {
    let claims = token.split('.').nth(1).and_then(|claims| URL_SAFE_NO_PAD.decode(claims).ok());
    claims.and_then(|claims| serde_json::from_slice::<Value>(&claims).ok()).is_some_and(|claims| claims["iss"] == issuer)
}

/// A key as `openssl ecparam -genkey` writes it (RFC 5915), in the form that is read here (RFC 5208). The curve is P-256, or the key is
/// refused later on.
pub(super) fn in_pkcs8(key: PrivateKeyDer<'static>) -> PrivateKeyDer<'static> {
    const VERSION: [u8; 3] = [2, 1, 0];
    let PrivateKeyDer::Sec1(own) = &key else { return key };
    let private = der(4, own.secret_sec1_der());
    PrivatePkcs8KeyDer::from(der(0x30, &[&VERSION[..], &P256, &private].concat())).into()
}

/// A value of ASN.1 with its tag and its length, which is below 64 KiB.
pub(super) fn der(tag: u8, content: &[u8]) -> Vec<u8> {
    let [.., long, length] = content.len().to_be_bytes();
    let head: &[u8] = match (long, length) {
        (0, 0..128) => &[tag, length],
        (0, _) => &[tag, 0x81, length],
        _ => &[tag, 0x82, long, length],
    };
    [head, content].concat()
}

/// The signature alone: what claims mean is looked at elsewhere.
pub(super) fn validation(algorithm: Algorithm) -> Validation {
    let mut validation = Validation::new(algorithm);
    validation.validate_exp = false;
    validation.validate_aud = false;
    validation.required_spec_claims.clear();
    validation
}

/// The discovery document at `/.well-known/openid-configuration`. `keys_uri` is empty where the keys are found below the issuer.
#[must_use]
pub fn discovery_document(issuer: &str, keys_uri: &str, keys: &Keys) -> Value {
    let below = format!("{}/openid/v1/jwks", issuer.trim_end_matches('/'));
    let (public, _) = keys.public();
    let published = public.iter().filter(|key| key.is_published);
    let algorithms: BTreeSet<&str> = published.filter_map(|key| key.web_key["alg"].as_str()).collect();
    json!({
        "issuer": issuer,
        "jwks_uri": if keys_uri.is_empty() { below.as_str() } else { keys_uri },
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
    fn only_its_own_tokens_are_good() {
        let (keys, others) = (keys(), keys());
        let claims = Claims { sub: "a".into(), ..Claims::default() };
        let token = keys.sign(&claims).unwrap();
        for _ in 0..2 {
            assert_eq!(keys.verify(&token).as_deref(), Some(&claims));
        }
        assert_eq!(others.verify(&token), None);
        let mut parts: Vec<&str> = token.split('.').collect();
        let forged = base64(serde_json::to_string(&Claims { sub: "b".into(), ..claims }).unwrap().as_bytes());
        parts[1] = &forged;
        for bad in [parts.join("."), String::new(), "a.b.c".into(), format!("{}.{}.", base64(b"{\"alg\":\"none\"}"), parts[1])] {
            assert_eq!(keys.verify(&bad), None, "{bad}");
        }
    }

    #[test]
    fn tokens_of_other_keys_are_good_if_these_are_named() {
        let other = rcgen::KeyPair::generate().unwrap();
        let token = Keys::from_pem(other.serialize_pem().as_bytes()).unwrap().sign(&Claims::default()).unwrap();
        assert_eq!(keys().verify(&token), None);
        let certificate = rcgen::CertificateParams::new(Vec::new()).unwrap().self_signed(&other).unwrap();
        for pem in [other.public_key_pem(), other.serialize_pem(), certificate.pem()] {
            let keys = keys().trusting(pem.as_bytes()).unwrap().trusting(pem.as_bytes()).unwrap();
            assert_eq!(keys.verify(&token).as_deref(), Some(&Claims::default()));
            assert_eq!(keys.web_keys()["keys"].as_array().map(Vec::len), Some(2), "each is published once");
        }
        assert!(keys().trusting(b"no key").is_err());
    }

    #[test]
    fn keys_of_openssl_are_read() {
        let key = rcgen::KeyPair::generate().unwrap();
        // The key itself ends what rcgen writes.
        let whole = key.serialize_der();
        let own = &whole[whole.windows(6).position(|bytes| bytes[..3] == [0x30, 0x6b, 2] && bytes[3..] == [1, 1, 4]).unwrap()..];
        let text = base64::prelude::BASE64_STANDARD.encode(own);
        let pem = format!("-----BEGIN EC PRIVATE KEY-----\n{text}\n-----END EC PRIVATE KEY-----\n");
        let token = Keys::from_pem(pem.as_bytes()).unwrap().sign(&Claims::default()).unwrap();
        let same = Keys::from_pem(key.serialize_pem().as_bytes()).unwrap();
        assert_eq!(same.verify(&token).as_deref(), Some(&Claims::default()));
        let trusting = keys().trusting(pem.as_bytes()).unwrap();
        assert_eq!(trusting.verify(&token).as_deref(), Some(&Claims::default()));
    }

    #[test]
    fn a_key_has_the_name_that_kubernetes_gives_it() {
        const RSA: &str = "-----BEGIN PUBLIC KEY-----\n\
            MIGfMA0GCSqGSIb3DQEBAQUAA4GNADCBiQKBgQDce+7VW4yWsW84wv18vcr0ArL7\n\
            kC8Fi0lbKN0TGjcCJQ1m1bYXabwq1OdFsN++f3G75vuagLDc58pVjpSnHqNR8176\n\
            0yaOsCZWBFpvBh0xgX7/lRBSUx674WyTS/4b/KlFfKaE3YVcvuqQrbo+hFk5Crje\n\
            YZFiCbVZMEPC0bi3IQIDAQAB\n\
            -----END PUBLIC KEY-----";
        let pair = rcgen::KeyPair::generate().unwrap();
        let info = rustls_pki_types::SubjectPublicKeyInfoDer::from_pem_slice(pair.public_key_pem().as_bytes()).unwrap();
        let keys = Keys::from_pem(pair.serialize_pem().as_bytes()).unwrap().trusting(RSA.as_bytes()).unwrap();
        let published = keys.web_keys();
        let names: Vec<&str> = published["keys"].as_array().unwrap().iter().filter_map(|key| key["kid"].as_str()).collect();
        assert_eq!(names, [base64(&Sha256::digest(&info)).as_str(), "1wPSCA5RnQcYpMcgf5WbRih7bv2PgNOJgjT7uTGoTWs"]);
    }

    #[test]
    fn a_public_key_is_published() {
        let keys = keys();
        assert_eq!(keys.web_keys()["keys"][0]["alg"], "ES256");
        assert_eq!(discovery_document("https://a/", "", &keys)["jwks_uri"], "https://a/openid/v1/jwks");
        assert_eq!(discovery_document("https://a/", "https://b/keys", &keys)["jwks_uri"], "https://b/keys");
        assert!(Keys::from_pem(b"no key").is_err());
    }
}
