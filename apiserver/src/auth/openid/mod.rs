//! OpenID Connect (OIDC) authentication: user tokens signed by an external issuer.
//!
//! In: an [`Issuer`] and tokens. Out: users. The issuer's keys are fetched when the first token is presented, and again when a
//! token names an unknown key. The pure [`issuer`] module interprets the claims.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#openid-connect-tokens>

mod configuration;
mod file;
mod flags;
mod issuer;
mod reload;

use std::{sync::Arc, time::Duration};

use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use bytes::Bytes;
use http::{Request, StatusCode};
use http_body_util::Full;
use jiff::Timestamp;
use jsonwebtoken::{DecodingKey, jwk::Jwk};
use serde_json::{Map, Value, json};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

pub use self::{
    configuration::{AuthenticationConfig, ConfigError},
    flags::Settings,
    issuer::Issuer,
    reload::{ConfigurationFile, Issuers},
};
use super::{
    UserInfo,
    keys::{TOKEN_BYTES_MAX, validation},
};
use crate::outbound::{self, Target, tls};

/// How long the issuer may take for one answer.
const DEADLINE: Duration = Duration::from_secs(30);
/// Before it is asked again that did not answer.
const PAUSE: Duration = Duration::from_secs(10);
/// The least time between two questions for its keys, whatever tokens name.
const KEYS_PAUSE: Duration = Duration::from_secs(1);
/// Keys that were taken back are forgotten after so long.
const REFRESH: Duration = Duration::from_secs(3600);
/// How long a request waits for a key that may be new.
const PATIENCE: Duration = Duration::from_secs(5);

/// One of the issuer's keys.
struct Key {
    id: Option<String>,
    decoding: DecodingKey,
}

/// Verifies tokens of one issuer.
pub struct OpenId {
    issuer: Issuer,
    /// Whether it has said where its keys are.
    is_found: watch::Sender<bool>,
    keys: watch::Sender<Arc<Vec<Key>>>,
    wanted: Notify,
}

impl OpenId {
    /// Begins to look for the issuer.
    #[must_use]
    pub fn start(issuer: Issuer, shutdown: CancellationToken) -> Arc<Self> {
        Self::start_with(issuer, KEYS_PAUSE, shutdown)
    }

    /// `pause` is the time between two questions for keys at least.
    fn start_with(issuer: Issuer, pause: Duration, shutdown: CancellationToken) -> Arc<Self> {
        let own =
            Arc::new(Self { issuer, is_found: watch::Sender::default(), keys: watch::Sender::default(), wanted: Notify::new() });
        let follower = Arc::clone(&own);
        tokio::spawn(async move { shutdown.run_until_cancelled(follower.follow(pause)).await });
        own
    }

    async fn follow(&self, pause: Duration) {
        while let Err(error) = self.place().await {
            tracing::warn!(issuer = self.issuer.url, error, "OIDC discovery failed; retrying");
            tokio::time::sleep(PAUSE).await;
        }
        self.is_found.send_replace(true);
        self.wanted.notified().await;
        loop {
            let rest = match self.fetch().await {
                Ok(keys) => {
                    self.keys.send_replace(Arc::new(keys));
                    REFRESH
                }
                Err(error) => {
                    tracing::warn!(issuer = self.issuer.url, error, "cannot fetch the OIDC signing keys; retrying");
                    PAUSE
                }
            };
            tokio::time::sleep(pause).await;
            // Who has asked for a key since is heard now.
            let _ = tokio::time::timeout(rest, self.wanted.notified()).await;
        }
    }

    /// Waits until the issuer was found.
    async fn ready(&self) {
        let _ = self.is_found.subscribe().wait_for(|is_found| *is_found).await;
    }

    /// Where its keys are.
    async fn place(&self) -> Result<String, String> {
        let document = self.get(&self.issuer.document).await?;
        if document["issuer"] != self.issuer.url.as_str() {
            return Err(format!("the discovery document names a different issuer: {}", document["issuer"]));
        }
        let place = document["jwks_uri"].as_str().ok_or("the discovery document has no jwks_uri")?;
        Ok(place.to_owned())
    }

    async fn fetch(&self) -> Result<Vec<Key>, String> {
        let set = self.get(&self.place().await?).await?;
        let keys = set["keys"].as_array().into_iter().flatten();
        // Others are for something else than signatures.
        let keys = keys.filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
        Ok(keys.filter_map(|key| Some(Key { decoding: DecodingKey::from_jwk(&key).ok()?, id: key.common.key_id })).collect())
    }

    async fn get(&self, url: &str) -> Result<Value, String> {
        let target = Target::of_client_config(&json!({ "url": url }))?;
        let trust = if self.issuer.authorities.is_empty() {
            tls::Trust::Machine
        } else {
            tls::Trust::Authorities(&self.issuer.authorities)
        };
        let request = Request::get(&target.path).body(Full::new(Bytes::new())).map_err(|error| error.to_string())?;
        let address = target.authority();
        let answer = outbound::exchange(&address, &target, tls::config(trust, None)?, request, DEADLINE).await;
        let answer = answer.map_err(|error| format!("Get {url:?}: {error}"))?;
        if answer.code != StatusCode::OK {
            return Err(format!("Get {url:?}: {}", answer.code));
        }
        serde_json::from_slice(&answer.body).map_err(|error| format!("Get {url:?}: {error}"))
    }

    /// The user of a token; `None` for a token of somebody else.
    pub async fn user(&self, token: &str, now: Timestamp) -> Option<Result<UserInfo, String>> {
        if token.len() > TOKEN_BYTES_MAX || unverified_issuer(token)? != self.issuer.url {
            return None;
        }
        let claims = match self.verify(token) {
            None if self.lacks_key_of(token) => {
                self.wait_for_keys().await;
                self.verify(token)
            }
            verified => verified,
        };
        let Some(claims) = claims else { return Some(Err("oidc: verify token: failed to verify signature".to_owned())) };
        Some(self.issuer.user(&claims, now))
    }

    /// What a token says that one of the keys has signed.
    fn verify(&self, token: &str) -> Option<Map<String, Value>> {
        let header = jsonwebtoken::decode_header(token).ok()?;
        let algorithm = Some(header.alg).filter(|algorithm| self.issuer.algorithms.contains(algorithm))?;
        let keys = Arc::clone(&self.keys.borrow());
        let mut named = keys.iter().filter(|key| header.kid.is_none() || key.id == header.kid);
        named
            .find_map(|key| jsonwebtoken::decode(token, &key.decoding, &validation(algorithm)).ok())
            .map(|decoded| decoded.claims)
    }

    /// Whether a token may be signed with a key that is new: a bad signature of a known one is no reason to wait.
    fn lacks_key_of(&self, token: &str) -> bool {
        let named = jsonwebtoken::decode_header(token).ok().and_then(|header| header.kid);
        named.is_none_or(|name| !self.keys.borrow().iter().any(|key| key.id.as_ref() == Some(&name)))
    }

    /// Lets the keys be fetched again, if that has not just been done.
    async fn wait_for_keys(&self) {
        let mut keys = self.keys.subscribe();
        self.wanted.notify_one();
        let _ = tokio::time::timeout(PATIENCE, keys.changed()).await;
    }
}

/// Who says that he has signed a token.
fn unverified_issuer(token: &str) -> Option<String> {
    let claims: Value = serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()?;
    claims["iss"].as_str().map(str::to_owned)
}

#[cfg(test)]
mod tests;
