//! OpenID Connect (OIDC) authentication: user tokens signed by an external issuer.
//!
//! In: an [`Issuer`] and tokens. Out: users. The issuer's keys are fetched when the first token is
//! presented, and again when a token names an unknown key. The pure [`issuer`] module interprets
//! the claims.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#openid-connect-tokens>

mod configuration;
mod file;
mod flags;
mod issuer;
mod reload;

use std::{
    hash::{Hash, Hasher},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, bail};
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
    TokenError, UserInfo,
    keys::{TOKEN_BYTES_MAX, validation},
};
use crate::{
    lasting_failures,
    outbound::{self, Target, tls},
};

/// Timeout of one request to the issuer.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// Delay before retrying a failed request.
const RETRY_DELAY: Duration = Duration::from_secs(10);
/// Minimum interval between key fetches, however many tokens have unknown key IDs.
const FETCH_INTERVAL_MIN: Duration = Duration::from_secs(1);
/// Key refresh interval; bounds how long a revoked key stays trusted.
const REFRESH_INTERVAL: Duration = Duration::from_secs(3600);
/// Maximum time that a request with an unknown key ID waits for a key refresh.
const KEY_WAIT_TIMEOUT: Duration = Duration::from_secs(5);

/// One of the issuer's keys.
struct Key {
    id: Option<String>,
    decoding: DecodingKey,
    jwk: Jwk,
}

/// Verifies tokens of one issuer.
pub struct OpenId {
    issuer: Issuer,
    /// Whether discovery has succeeded.
    is_discovered: watch::Sender<bool>,
    keys: watch::Sender<Arc<Vec<Key>>>,
    refresh_requested: Notify,
}

impl OpenId {
    /// Starts discovery and key refresh in the background.
    #[must_use]
    pub fn start(issuer: Issuer, shutdown: CancellationToken) -> Arc<Self> {
        Self::start_with(issuer, FETCH_INTERVAL_MIN, shutdown)
    }

    /// Like [`Self::start`], with `fetch_interval` as the minimum interval between key fetches.
    fn start_with(
        issuer: Issuer,
        fetch_interval: Duration,
        shutdown: CancellationToken,
    ) -> Arc<Self> {
        let this = Arc::new(Self {
            issuer,
            is_discovered: watch::Sender::default(),
            keys: watch::Sender::default(),
            refresh_requested: Notify::new(),
        });
        let refresher = Arc::clone(&this);
        tokio::spawn(async move {
            shutdown.run_until_cancelled(refresher.refresh_keys(fetch_interval)).await
        });
        this
    }

    async fn refresh_keys(&self, fetch_interval: Duration) {
        while let Err(error) = self.discover_jwks_uri().await {
            lasting_failures::OIDC.fail(&self.issuer.url, &error);
            tracing::warn!(
                issuer = self.issuer.url,
                error = format!("{error:#}"),
                "OIDC discovery failed; retrying"
            );
            tokio::time::sleep(RETRY_DELAY).await;
        }
        lasting_failures::OIDC.resolve(&self.issuer.url);
        self.is_discovered.send_replace(true);
        self.refresh_requested.notified().await;
        loop {
            let fetched = self.fetch_keys().await;
            lasting_failures::OIDC.record(&self.issuer.url, &fetched);
            let delay = match fetched {
                Ok(keys) => {
                    self.keys.send_replace(Arc::new(keys));
                    REFRESH_INTERVAL
                }
                Err(error) => {
                    tracing::warn!(
                        issuer = self.issuer.url,
                        error = format!("{error:#}"),
                        "cannot fetch the OIDC signing keys; retrying"
                    );
                    RETRY_DELAY
                }
            };
            tokio::time::sleep(fetch_interval).await;
            // A refresh requested during the pause ends this wait immediately.
            let _ = tokio::time::timeout(delay, self.refresh_requested.notified()).await;
        }
    }

    /// Waits until discovery succeeds.
    async fn ready(&self) {
        let _ = self.is_discovered.subscribe().wait_for(|is_discovered| *is_discovered).await;
    }

    /// Fetches the discovery document and returns its `jwks_uri`.
    async fn discover_jwks_uri(&self) -> anyhow::Result<String> {
        let document = self.get(&self.issuer.discovery_url).await?;
        if document["issuer"] != self.issuer.url.as_str() {
            bail!("the discovery document names a different issuer: {}", document["issuer"]);
        }
        let jwks_uri =
            document["jwks_uri"].as_str().context("the discovery document has no jwks_uri")?;
        Ok(jwks_uri.to_owned())
    }

    async fn fetch_keys(&self) -> anyhow::Result<Vec<Key>> {
        let set = self.get(&self.discover_jwks_uri().await?).await?;
        let keys = set["keys"].as_array().into_iter().flatten();
        // Skip keys that do not parse, such as those not meant for signatures.
        let keys = keys.filter_map(|key| serde_json::from_value::<Jwk>(key.clone()).ok());
        let decode = |key: Jwk| {
            Some(Key {
                decoding: DecodingKey::from_jwk(&key).ok()?,
                id: key.common.key_id.clone(),
                jwk: key,
            })
        };
        Ok(keys.filter_map(decode).collect())
    }

    async fn get(&self, url: &str) -> anyhow::Result<Value> {
        let target = Target::from_client_config(&json!({ "url": url }))?;
        let trust = if self.issuer.ca_bundle.is_empty() {
            tls::Trust::SystemRoots
        } else {
            tls::Trust::CaBundle(&self.issuer.ca_bundle)
        };
        let request =
            Request::get(&target.path).body(Full::new(Bytes::new())).map_err(anyhow::Error::msg)?;
        let address = target.authority();
        let response = outbound::exchange(
            &address,
            &target,
            tls::config(trust, None)?,
            request,
            REQUEST_TIMEOUT,
        )
        .await;
        let response = response.with_context(|| format!("Get {url:?}"))?;
        if response.code != StatusCode::OK {
            bail!("Get {url:?}: {}", response.code);
        }
        serde_json::from_slice(&response.body).with_context(|| format!("Get {url:?}"))
    }

    /// Authenticates a token; `None` if it is not from this issuer.
    pub async fn user(&self, token: &str, now: Timestamp) -> Option<Result<UserInfo, TokenError>> {
        if token.len() > TOKEN_BYTES_MAX
            || unverified_claims(token)?["iss"] != self.issuer.url.as_str()
        {
            return None;
        }
        let claims = match self.verify(token) {
            None if self.lacks_key_for(token) => {
                let is_refreshed = self.wait_for_keys().await;
                let claims = self.verify(token);
                if claims.is_none() && !is_refreshed {
                    return Some(Err(TokenError::unavailable(
                        "the signing keys of its issuer cannot be fetched",
                    )));
                }
                claims
            }
            verified => verified,
        };
        let Some(claims) = claims else {
            return Some(Err(TokenError::invalid(
                "oidc: verify token: failed to verify signature",
            )));
        };
        Some(
            self.issuer
                .user(&claims, now)
                .map_err(|error| TokenError::invalid(format!("{error:#}"))),
        )
    }

    /// Hashes this issuer's identity, which a reload of the configuration changes, and its signing
    /// keys.
    pub fn hash_keys(&self, hasher: &mut impl Hasher) {
        std::ptr::hash(self, hasher);
        self.keys.borrow().iter().for_each(|key| key.jwk.hash(hasher));
    }

    /// Returns a token's claims if its signature is valid.
    fn verify(&self, token: &str) -> Option<Map<String, Value>> {
        let header = jsonwebtoken::decode_header(token).ok()?;
        let algorithm =
            Some(header.alg).filter(|algorithm| self.issuer.algorithms.contains(algorithm))?;
        let keys = Arc::clone(&self.keys.borrow());
        let mut candidates = keys.iter().filter(|key| header.kid.is_none() || key.id == header.kid);
        candidates
            .find_map(|key| jsonwebtoken::decode(token, &key.decoding, &validation(algorithm)).ok())
            .map(|decoded| decoded.claims)
    }

    /// Whether a token's key ID is missing or unknown. A bad signature with a known key does not
    /// warrant a refresh.
    fn lacks_key_for(&self, token: &str) -> bool {
        let key_id = jsonwebtoken::decode_header(token).ok().and_then(|header| header.kid);
        key_id
            .is_none_or(|name| !self.keys.borrow().iter().any(|key| key.id.as_ref() == Some(&name)))
    }

    /// Requests a rate-limited key refresh and waits for it, up to [`KEY_WAIT_TIMEOUT`]. Returns
    /// whether it succeeded.
    async fn wait_for_keys(&self) -> bool {
        let mut keys = self.keys.subscribe();
        self.refresh_requested.notify_one();
        tokio::time::timeout(KEY_WAIT_TIMEOUT, keys.changed()).await.is_ok()
    }
}

fn unverified_claims(token: &str) -> Option<Value> {
    serde_json::from_slice(&URL_SAFE_NO_PAD.decode(token.split('.').nth(1)?).ok()?).ok()
}

/// The `exp` claim of a token that has been verified; `None` if it is out of range.
pub(super) fn expiry(token: &str) -> Option<Timestamp> {
    Timestamp::from_second(unverified_claims(token)?["exp"].as_f64()?.ceil() as i64).ok()
}

#[cfg(test)]
pub(crate) mod tests;
