//! Requests, caches and renews pods' ServiceAccount tokens.

use std::{
    collections::HashMap,
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use k8s_openapi::api::core::v1::Pod;
use kontiki_api::resources::SERVICE_ACCOUNTS;
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;

use super::VolumeContext;
use crate::pods::model;

/// Maximum age of a token before renewal, as in Kubernetes.
const MAX_AGE: Duration = Duration::from_secs(24 * 3600);
/// The default `expirationSeconds`.
const DEFAULT_EXPIRATION_SECONDS: i64 = 3600;

/// A ServiceAccount token.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Token {
    /// The bearer token.
    pub text: String,
    /// The `expirationTimestamp`, in RFC 3339 format.
    pub expires: String,
}

/// The TokenRequest that the API server returns.
#[derive(Default, Deserialize)]
#[serde(default)]
struct TokenResponse {
    spec: TokenSpec,
    status: TokenStatus,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TokenSpec {
    expiration_seconds: Option<i64>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase")]
struct TokenStatus {
    token: Option<String>,
    expiration_timestamp: Option<String>,
}

struct CachedToken {
    token: Token,
    renew_at: Instant,
    expires_at: Instant,
}

/// Caches tokens until they expire, keyed by pod, audience and requested lifetime.
#[derive(Default)]
pub struct TokenCache(Mutex<HashMap<String, CachedToken>>);

impl TokenCache {
    /// Makes every token due for renewal. Each stays in use until its renewal succeeds.
    pub fn renew_all(&self, now: Instant) {
        self.0.lock().values_mut().for_each(|cached| cached.renew_at = now);
    }

    /// The cached token, if it is not due for renewal.
    fn fresh(&self, key: &str, now: Instant) -> Option<Token> {
        self.0
            .lock()
            .get(key)
            .filter(|cached| cached.renew_at > now)
            .map(|cached| cached.token.clone())
    }

    /// The cached token, if it has not expired.
    fn valid(&self, key: &str, now: Instant) -> Option<Token> {
        self.0
            .lock()
            .get(key)
            .filter(|cached| cached.expires_at > now)
            .map(|cached| cached.token.clone())
    }

    /// Caches a token that is valid for `lifetime` from `now`, and evicts expired ones.
    fn insert(&self, key: String, token: Token, lifetime: Duration, now: Instant) {
        let mut tokens = self.0.lock();
        tokens.retain(|_, cached| cached.expires_at > now);
        // Renew at 80% of the lifetime, as Kubernetes does.
        tokens.insert(
            key,
            CachedToken {
                token,
                renew_at: now + (lifetime * 4 / 5).min(MAX_AGE),
                expires_at: now + lifetime,
            },
        );
    }
}

/// Returns a ServiceAccount token bound to the pod, renewing it when due. An empty audience means
/// the API server.
pub async fn token(
    access: &VolumeContext<'_>,
    pod: &Pod,
    audience: &str,
    seconds: Option<i64>,
) -> Result<Token> {
    let audiences: Vec<&str> =
        Some(audience).into_iter().filter(|audience| !audience.is_empty()).collect();
    let seconds = seconds.unwrap_or(DEFAULT_EXPIRATION_SECONDS);
    let key = format!("{} {audiences:?} {seconds}", model::uid(pod));
    if let Some(cached_token) = access.tokens.fresh(&key, Instant::now()) {
        return Ok(cached_token);
    }
    match request_token(access, pod, &audiences, seconds).await {
        Ok((token, lifetime)) => {
            access.tokens.insert(key, token.clone(), lifetime, Instant::now());
            Ok(token)
        }
        Err(error) => {
            let Some(cached_token) = access.tokens.valid(&key, Instant::now()) else {
                return Err(error.context("failed to fetch token"));
            };
            tracing::warn!(
                pod = model::describe(pod),
                error = format!("{error:#}"),
                "cannot renew the pod's token yet; the current one is still valid"
            );
            Ok(cached_token)
        }
    }
}

async fn request_token(
    access: &VolumeContext<'_>,
    pod: &Pod,
    audiences: &[&str],
    seconds: i64,
) -> Result<(Token, Duration)> {
    let service_account = pod
        .spec
        .as_ref()
        .and_then(|spec| spec.service_account_name.as_deref())
        .unwrap_or("default");
    let request = json!({
        "apiVersion": "authentication.k8s.io/v1",
        "kind": "TokenRequest",
        "spec": {
            "audiences": audiences,
            "expirationSeconds": seconds,
            "boundObjectRef": {
                "apiVersion": "v1",
                "kind": "Pod",
                "name": model::name(pod),
                "uid": model::uid(pod),
            },
        },
    });
    let created: Result<TokenResponse, _> = access
        .client
        .create_subresource(
            SERVICE_ACCOUNTS,
            model::namespace(pod),
            service_account,
            "token",
            &request,
        )
        .await;
    parse_response(created?, seconds).context("the response contains no token")
}

/// Extracts the token and its lifetime from a response. The API server may grant less than was
/// requested.
fn parse_response(response: TokenResponse, requested_seconds: i64) -> Option<(Token, Duration)> {
    let text = response.status.token?;
    let expires = response.status.expiration_timestamp.unwrap_or_default();
    let seconds = response.spec.expiration_seconds.unwrap_or(requested_seconds);
    Some((Token { text, expires }, Duration::from_secs(u64::try_from(seconds).unwrap_or_default())))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn token_renewal_is_based_on_granted_lifetime() {
        let response = json!({
            "spec": {"expirationSeconds": 3600},
            "status": {"token": "t", "expirationTimestamp": "then"},
        });
        let (token, lifetime) =
            parse_response(serde_json::from_value(response).unwrap(), 86_400).unwrap();
        assert_eq!(parse_response(TokenResponse::default(), 600), None);
        let tokens = TokenCache::default();
        let started_at = Instant::now();
        tokens.insert("a".into(), token.clone(), lifetime, started_at);
        let after = |seconds| started_at + Duration::from_secs(seconds);
        assert_eq!(
            (tokens.fresh("a", after(2879)), tokens.fresh("a", after(2880))),
            (Some(token.clone()), None)
        );
        assert_eq!(
            (tokens.valid("a", after(3599)), tokens.valid("a", after(3600))),
            (Some(token.clone()), None)
        );
        tokens.insert("long".into(), token, Duration::from_secs(10 * 86_400), started_at);
        assert_eq!(tokens.fresh("long", started_at + MAX_AGE), None);
    }

    #[test]
    fn forced_renewal_keeps_the_token_as_a_fallback() {
        let tokens = TokenCache::default();
        let now = Instant::now();
        tokens.insert("a".into(), Token { text: "t".into(), expires: String::new() }, MAX_AGE, now);
        assert!(tokens.fresh("a", now).is_some());
        tokens.renew_all(now);
        assert!(tokens.fresh("a", now).is_none() && tokens.valid("a", now).is_some());
    }
}
