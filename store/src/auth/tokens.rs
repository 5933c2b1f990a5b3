//! Authentication tokens, issued after a password check. Simple tokens are stored by every member;
//! JWTs are stateless and verified by signature.

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, Instant};

use jsonwebtoken::{Algorithm, DecodingKey, EncodingKey, Header, Validation};
use parking_lot::Mutex;
use rand::Rng;
use rand::distr::Alphabetic;
use ring::rand::SystemRandom;
use ring::signature::{self, EcdsaKeyPair, Ed25519KeyPair, KeyPair, RsaKeyPair};
use rustls_pki_types::PrivateKeyDer;
use rustls_pki_types::pem::PemObject;
use serde::{Deserialize, Serialize};

use super::Caller;
use crate::error::Error;

/// Idle lifetime of a simple token; etcd's default.
const SIMPLE_TTL: Duration = Duration::from_secs(300);
/// Number of random characters in a simple token.
const RANDOM_CHARS: usize = 16;
/// Maximum number of stored simple tokens. The least recently used is evicted first.
const TOKENS_MAX: usize = 10_000;

/// The provider that issues and verifies tokens.
pub enum Tokens {
    /// Random tokens that each member stores until they expire from inactivity.
    Simple(Simple),
    /// Signed, stateless tokens.
    Jwt(Box<Jwt>),
}

impl Default for Tokens {
    fn default() -> Self {
        Self::Simple(Simple { ttl: SIMPLE_TTL, entries: Mutex::default() })
    }
}

/// An invalid token configuration.
#[derive(Debug, thiserror::Error)]
pub enum TokenError {
    /// An unknown token type, or an invalid or missing option.
    #[error("invalid --auth-token: {0}")]
    Option(String),
    /// A key is unusable.
    #[error("cannot use the key {path}: {reason}")]
    Key {
        /// Path of the key file.
        path: String,
        /// Why the key is unusable.
        reason: String,
    },
}

impl Tokens {
    /// Reads etcd's `--auth-token`: `simple`, or
    /// `jwt,sign-method=RS256,priv-key=FILE,pub-key=FILE,ttl=10m`.
    pub fn new(option: &str, simple_ttl: Duration) -> Result<Self, TokenError> {
        let mut parts = option.split(',');
        match parts.next().unwrap_or_default() {
            "" | "simple" => {
                Ok(Self::Simple(Simple { ttl: simple_ttl, entries: Mutex::default() }))
            }
            "jwt" => Jwt::new(parts).map(|jwt| Self::Jwt(Box::new(jwt))),
            other => Err(TokenError::Option(format!("unknown token type {other:?}"))),
        }
    }

    /// Issues a token. A simple token is valid only after it has been replicated to the members.
    pub fn issue(
        &self,
        user: &str,
        revision: u64,
        index: u64,
        now_unix: u64,
    ) -> Result<String, Error> {
        match self {
            Self::Simple(_) => {
                let random: String = rand::rng()
                    .sample_iter(Alphabetic)
                    .take(RANDOM_CHARS)
                    .map(char::from)
                    .collect();
                Ok(format!("{random}.{index}"))
            }
            Self::Jwt(jwt) => jwt.issue(user, revision, now_unix),
        }
    }

    /// Whether tokens must be replicated to the members.
    #[must_use]
    pub fn needs_replication(&self) -> bool {
        matches!(self, Self::Simple(_))
    }

    /// Stores a simple token. Does nothing for JWTs.
    pub fn store(&self, user: &str, token: &str, now: Instant) {
        if let Self::Simple(simple) = self {
            simple.store(user, token, now);
        }
    }

    /// Invalidates the simple tokens of `user`, or of all users if `None`.
    pub fn invalidate(&self, user: Option<&str>) {
        if let Self::Simple(simple) = self {
            simple
                .entries
                .lock()
                .retain(|_, (name, _)| user.is_some_and(|user| name.as_ref() != user));
        }
    }

    /// Verifies a token and returns its user. A simple token carries no auth revision, so the
    /// current permissions apply.
    pub fn verify(&self, token: &str, now: Instant) -> Result<Caller, Error> {
        match self {
            Self::Simple(simple) => simple.verify(token, now),
            Self::Jwt(jwt) => jwt.verify(token),
        }
    }

    /// Whether a token may have been issued by a member that has applied more of the log than the
    /// local member, which still has auth disabled. `applied` and `revision` are the local member's
    /// applied index and auth revision.
    #[must_use]
    pub fn is_ahead(&self, token: &str, applied: u64, revision: u64) -> bool {
        match self {
            Self::Simple(_) => {
                let index = token.rsplit_once('.').and_then(|(_, index)| index.parse::<u64>().ok());
                index.is_some_and(|index| index > applied)
            }
            // Enabling auth does not advance the auth revision, so a token with the local revision
            // may also come from a member that is ahead. Disabling auth does advance it.
            Self::Jwt(jwt) => {
                matches!(
                    jwt.verify(token),
                    Ok(
                        Caller::User { revision: Some(issued_revision), .. }
                    ) if issued_revision >= revision,
                )
            }
        }
    }
}

/// Stored simple tokens, with their users and expiry times.
pub struct Simple {
    ttl: Duration,
    entries: Mutex<HashMap<String, (Arc<str>, Instant)>>,
}

impl Simple {
    fn store(&self, user: &str, token: &str, now: Instant) {
        let mut entries = self.entries.lock();
        if entries.len() >= TOKENS_MAX {
            entries.retain(|_, (_, expires_at)| *expires_at > now);
        }
        if entries.len() >= TOKENS_MAX
            && let Some(oldest) = entries
                .iter()
                .min_by_key(|(_, (_, expires_at))| *expires_at)
                .map(|(token, _)| token.clone())
        {
            entries.remove(&oldest);
        }
        entries.insert(token.to_owned(), (Arc::from(user), now + self.ttl));
    }

    fn verify(&self, token: &str, now: Instant) -> Result<Caller, Error> {
        let mut entries = self.entries.lock();
        match entries.get_mut(token) {
            Some((user, expires_at)) if *expires_at > now => {
                *expires_at = now + self.ttl;
                Ok(Caller::User { name: user.clone(), revision: None })
            }
            _ => {
                entries.remove(token);
                Err(Error::InvalidAuthToken)
            }
        }
    }
}

/// Signs and verifies JWTs.
pub struct Jwt {
    algorithm: Algorithm,
    encoding_key: Option<EncodingKey>,
    decoding_key: DecodingKey,
    ttl: Duration,
}

#[derive(Serialize, Deserialize)]
struct Claims {
    username: String,
    revision: u64,
    exp: u64,
}

impl Jwt {
    fn new<'a>(options: impl Iterator<Item = &'a str>) -> Result<Self, TokenError> {
        let mut values: HashMap<&str, &str> = HashMap::new();
        for option in options {
            let (key, value) = option.split_once('=').ok_or_else(|| {
                TokenError::Option(format!("{option:?} is not of the form KEY=VALUE"))
            })?;
            values.insert(key, value);
        }
        let missing = |name: &str| TokenError::Option(format!("{name} is missing"));
        let method = values.get("sign-method").ok_or_else(|| missing("sign-method"))?;
        let algorithm: Algorithm = method
            .parse()
            .map_err(|_| TokenError::Option(format!("unknown sign-method {method:?}")))?;
        let ttl = values.get("ttl").map_or(Ok(Duration::from_secs(300)), |ttl| {
            crate::duration::parse(ttl)
                .ok_or_else(|| TokenError::Option(format!("ttl {ttl:?} is not a valid duration")))
        })?;
        let private = values.get("priv-key").copied().filter(|path| !path.is_empty());
        let public = values.get("pub-key").copied().filter(|path| !path.is_empty());
        if is_symmetric(algorithm) {
            // The secret allows impersonating any user, so it must not be a public key or empty.
            let path = private.ok_or_else(|| missing("priv-key"))?;
            let secret = read_key_file(path)?;
            if secret.is_empty() {
                return Err(TokenError::Key {
                    path: path.to_owned(),
                    reason: "the file is empty".to_owned(),
                });
            }
            let encoding_key = EncodingKey::from_secret(&secret);
            let decoding_key = DecodingKey::from_secret(&secret);
            return Ok(Self { algorithm, encoding_key: Some(encoding_key), decoding_key, ttl });
        }
        let encoding_key = private.map(|path| signing_key(algorithm, path)).transpose()?;
        let decoding_key = match (public, private) {
            (Some(path), _) => verifying_key(algorithm, path)?,
            (None, Some(path)) => derive_verifying_key(algorithm, path)?,
            (None, None) => return Err(missing("priv-key or pub-key")),
        };
        if let Some((encoding_key, path)) = encoding_key.as_ref().zip(private) {
            check_key_pair(algorithm, encoding_key, &decoding_key).map_err(|error| {
                TokenError::Key { path: path.to_owned(), reason: error.to_string() }
            })?;
        }
        Ok(Self { algorithm, encoding_key, decoding_key, ttl })
    }

    fn issue(&self, username: &str, revision: u64, now_unix: u64) -> Result<String, Error> {
        let encoding_key = self.encoding_key.as_ref().ok_or(Error::AuthFailed)?;
        let claims =
            Claims { username: username.to_owned(), revision, exp: now_unix + self.ttl.as_secs() };
        jsonwebtoken::encode(&Header::new(self.algorithm), &claims, encoding_key)
            .map_err(|_| Error::AuthFailed)
    }

    fn verify(&self, token: &str) -> Result<Caller, Error> {
        let mut validation = Validation::new(self.algorithm);
        validation.leeway = 0;
        let data = jsonwebtoken::decode::<Claims>(token, &self.decoding_key, &validation)
            .map_err(|_| Error::InvalidAuthToken)?;
        Ok(Caller::User { name: data.claims.username.into(), revision: Some(data.claims.revision) })
    }
}

fn is_symmetric(algorithm: Algorithm) -> bool {
    matches!(algorithm, Algorithm::HS256 | Algorithm::HS384 | Algorithm::HS512)
}

fn read_key_file(path: &str) -> Result<Vec<u8>, TokenError> {
    std::fs::read(Path::new(path))
        .map_err(|error| TokenError::Key { path: path.to_owned(), reason: error.to_string() })
}

fn signing_key(algorithm: Algorithm, path: &str) -> Result<EncodingKey, TokenError> {
    let pem = read_key_file(path)?;
    let key = match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => EncodingKey::from_ec_pem(&pem),
        Algorithm::EdDSA => EncodingKey::from_ed_pem(&pem),
        _ => EncodingKey::from_rsa_pem(&pem),
    };
    key.map_err(|error| TokenError::Key { path: path.to_owned(), reason: error.to_string() })
}

fn verifying_key(algorithm: Algorithm, path: &str) -> Result<DecodingKey, TokenError> {
    let pem = read_key_file(path)?;
    let key = match algorithm {
        Algorithm::ES256 | Algorithm::ES384 => DecodingKey::from_ec_pem(&pem),
        Algorithm::EdDSA => DecodingKey::from_ed_pem(&pem),
        _ => DecodingKey::from_rsa_pem(&pem),
    };
    key.map_err(|error| TokenError::Key { path: path.to_owned(), reason: error.to_string() })
}

/// Derives the verification key from a private key.
fn derive_verifying_key(algorithm: Algorithm, path: &str) -> Result<DecodingKey, TokenError> {
    let unusable = |reason: String| TokenError::Key { path: path.to_owned(), reason };
    let private = PrivateKeyDer::from_pem_slice(&read_key_file(path)?)
        .map_err(|error| unusable(error.to_string()))?;
    let secret = private.secret_der();
    let on_curve = |curve: &'static signature::EcdsaSigningAlgorithm| {
        let pair = EcdsaKeyPair::from_pkcs8(curve, secret, &SystemRandom::new());
        pair.map(|pair| DecodingKey::from_ec_der(pair.public_key().as_ref()))
    };
    let key = match algorithm {
        Algorithm::ES256 => on_curve(&signature::ECDSA_P256_SHA256_FIXED_SIGNING),
        Algorithm::ES384 => on_curve(&signature::ECDSA_P384_SHA384_FIXED_SIGNING),
        Algorithm::EdDSA => Ed25519KeyPair::from_pkcs8_maybe_unchecked(secret)
            .map(|pair| DecodingKey::from_ed_der(pair.public_key().as_ref())),
        _ => {
            let pair = RsaKeyPair::from_pkcs8(secret).or_else(|_| RsaKeyPair::from_der(secret));
            pair.map(|pair| DecodingKey::from_rsa_der(pair.public_key().as_ref()))
        }
    };
    key.map_err(|error| unusable(error.to_string()))
}

/// Checks that the keys form a pair. Otherwise a member would reject every token that it issues.
fn check_key_pair(
    algorithm: Algorithm,
    encoding_key: &EncodingKey,
    decoding_key: &DecodingKey,
) -> anyhow::Result<()> {
    let signature = jsonwebtoken::crypto::sign(b"", encoding_key, algorithm)?;
    let is_pair = jsonwebtoken::crypto::verify(&signature, b"", decoding_key, algorithm)?;
    anyhow::ensure!(is_pair, "public and private keys don't match");
    Ok(())
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    const TTL: Duration = Duration::from_secs(300);

    #[test]
    fn simple_token_ttl_is_refreshed_on_use() {
        let tokens = Tokens::new("simple", TTL).unwrap();
        let now = Instant::now();
        let token = tokens.issue("u", 1, 7, 0).unwrap();
        assert!(token.ends_with(".7"));
        assert!(
            tokens.is_ahead(&token, 6, 1)
                && !tokens.is_ahead(&token, 7, 1)
                && !tokens.is_ahead("letters", 0, 1)
        );
        assert_eq!(
            tokens.verify(&token, now),
            Err(Error::InvalidAuthToken),
            "the token is not registered"
        );
        tokens.store("u", &token, now);
        let user = Caller::User { name: "u".into(), revision: None };
        assert_eq!(tokens.verify(&token, now + TTL / 2), Ok(user.clone()));
        assert_eq!(tokens.verify(&token, now + TTL), Ok(user));
        assert_eq!(tokens.verify(&token, now + 3 * TTL), Err(Error::InvalidAuthToken));
        tokens.store("u", &token, now);
        tokens.invalidate(Some("u"));
        assert_eq!(tokens.verify(&token, now), Err(Error::InvalidAuthToken));
    }

    #[test]
    fn jwt_carries_user_revision_and_expiry() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        std::fs::write(&path, "a secret").unwrap();
        let tokens =
            Tokens::new(&format!("jwt,sign-method=HS256,priv-key={},ttl=10m", path.display()), TTL)
                .unwrap();
        let far_ahead = 40_000_000_000;
        let token = tokens.issue("u", 4, 0, far_ahead).unwrap();
        assert_eq!(
            tokens.verify(&token, Instant::now()),
            Ok(Caller::User { name: "u".into(), revision: Some(4) })
        );
        let old = tokens.issue("u", 4, 0, 0).unwrap();
        assert_eq!(tokens.verify(&old, Instant::now()), Err(Error::InvalidAuthToken));
        assert!(
            tokens.is_ahead(&token, 0, 4)
                && !tokens.is_ahead(&token, 0, 5)
                && !tokens.is_ahead(&old, 0, 4)
        );
        for bad in ["jwt", "jwt,sign-method=XX", "jwt,sign-method=RS256", "other", "jwt,x"] {
            assert!(Tokens::new(bad, TTL).is_err(), "{bad}");
        }
    }

    #[test]
    fn public_key_is_optional_but_must_match_private_key() {
        let directory = tempfile::tempdir().unwrap();
        let file = |name: &str, pem: String| {
            let path = directory.path().join(name);
            std::fs::write(&path, pem).unwrap();
            path.display().to_string()
        };
        let kinds = [
            ("ES256", &rcgen::PKCS_ECDSA_P256_SHA256),
            ("ES384", &rcgen::PKCS_ECDSA_P384_SHA384),
            ("EdDSA", &rcgen::PKCS_ED25519),
        ];
        for (method, kind) in kinds {
            let [matching, other] =
                [kind, kind].map(|kind| rcgen::KeyPair::generate_for(kind).unwrap());
            let private_only = format!(
                "jwt,sign-method={method},priv-key={}",
                file("private", matching.serialize_pem())
            );
            let with = |name: &str, key: &rcgen::KeyPair| {
                format!("{private_only},pub-key={}", file(name, key.public_key_pem()))
            };
            for option in [&private_only, &with("own", &matching)] {
                let tokens = Tokens::new(option, TTL).unwrap();
                let token = tokens.issue("u", 4, 0, 40_000_000_000).unwrap();
                assert!(tokens.verify(&token, Instant::now()).is_ok(), "{option}");
            }
            let rejected = Tokens::new(&with("other", &other), TTL).err().unwrap();
            assert!(
                rejected.to_string().ends_with("public and private keys don't match"),
                "{rejected}"
            );
        }
    }

    #[test]
    fn hmac_rejects_empty_secret_and_public_key() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("key");
        for (option, content) in [("priv-key", ""), ("pub-key", "a public key")] {
            std::fs::write(&path, content).unwrap();
            assert!(
                Tokens::new(&format!("jwt,sign-method=HS256,{option}={}", path.display()), TTL)
                    .is_err(),
                "{option}"
            );
        }
    }
}
