//! Webhook token authentication: sends a TokenReview to the webhook and caches its responses for a
//! limited time.
//! <https://kubernetes.io/docs/reference/access-authn-authz/authentication/#webhook-token-authentication>

use std::time::{Duration, Instant};

use serde_json::{Value, json};
use sha2::{Digest, Sha256};

use super::{
    TokenError, UserInfo,
    user::{GROUP_AUTHENTICATED, GROUP_UNAUTHENTICATED, USER_ANONYMOUS},
};
use crate::outbound::{kubeconfig::Server, ttl_cache::TtlCache};

/// Timeout of a webhook request.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);

/// Configuration of the token webhook.
#[derive(Clone, Debug)]
pub struct Settings {
    pub server: Server,
    /// TokenReview API version: `v1` or `v1beta1`.
    pub version: String,
    /// How long responses are cached.
    pub cache_ttl: Duration,
}

/// A token webhook client with a response cache.
pub struct TokenWebhook {
    settings: Settings,
    /// Responses by the hash of token and audiences.
    cache: TtlCache<[u8; 32], ReviewResult>,
}

/// The result of a successful TokenReview.
#[derive(Clone, Debug, PartialEq)]
pub struct WebhookUser {
    pub user: UserInfo,
    /// The requested audiences for which the token is valid.
    pub audiences: Vec<String>,
}

/// The reason why a TokenReview response yields no user.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
enum Rejection {
    #[error("the webhook did not authenticate the token")]
    Unauthenticated,
    /// Holds the response's `status.error`.
    #[error("{0}")]
    WebhookError(String),
    #[error("token audiences do not match")]
    AudienceMismatch,
    /// Holds the message from decoding `status.user`.
    #[error("{0}")]
    MalformedUser(String),
}

impl From<Rejection> for TokenError {
    fn from(rejection: Rejection) -> Self {
        match rejection {
            Rejection::WebhookError(message) | Rejection::MalformedUser(message) => {
                Self::invalid(message)
            }
            other => Self::invalid(other.to_string()),
        }
    }
}

type ReviewResult = Result<WebhookUser, Rejection>;

impl TokenWebhook {
    #[must_use]
    pub fn new(settings: Settings) -> Self {
        Self { settings, cache: TtlCache::default() }
    }

    /// How long a changed verdict can go unnoticed.
    #[must_use]
    pub fn cache_ttl(&self) -> Duration {
        self.settings.cache_ttl
    }

    /// Authenticates a token for at least one of `audiences`. `api_audiences` are the API server's
    /// audiences.
    pub async fn user(
        &self,
        token: &str,
        audiences: &[String],
        api_audiences: &[String],
    ) -> Result<WebhookUser, TokenError> {
        let mut key = Sha256::new_with_prefix(token);
        audiences.iter().for_each(|audience| key.update(format!("\n{audience}")));
        let key: [u8; 32] = key.finalize().into();
        if let Some(result) = self.cache.get(&key, Instant::now()) {
            return result.map_err(TokenError::from);
        }
        let review = json!({
            "apiVersion": format!("authentication.k8s.io/{}", self.settings.version),
            "kind": "TokenReview",
            "metadata": {},
            "spec": { "token": token, "audiences": audiences },
        });
        // Failed requests are not cached.
        let response =
            self.settings.server.post_with_retries(&review, REQUEST_TIMEOUT).await.map_err(
                |failure| {
                    let error = format!("{:#}", failure.error);
                    tracing::debug!(error, "the token webhook failed");
                    // Some webhooks reject a token with one of these codes instead of a
                    // TokenReview.
                    if failure.code.is_some_and(|code| matches!(code.as_u16(), 400 | 401 | 403)) {
                        TokenError::invalid(error)
                    } else {
                        TokenError::unavailable("the token webhook failed")
                    }
                },
            )?;
        let result = parse_review(&response, audiences, api_audiences);
        self.cache.insert(key, result.clone(), self.settings.cache_ttl, Instant::now());
        result.map_err(TokenError::from)
    }
}

/// Interprets a TokenReview response. If it lists no audiences, the API server's own are assumed.
fn parse_review(review: &Value, audiences: &[String], api_audiences: &[String]) -> ReviewResult {
    let status = &review["status"];
    if status["authenticated"] != true {
        let error = status["error"].as_str().unwrap_or_default();
        return Err(if error.is_empty() {
            Rejection::Unauthenticated
        } else {
            Rejection::WebhookError(error.to_owned())
        });
    }
    let mut token_audiences: Vec<&str> =
        status["audiences"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    if token_audiences.is_empty() {
        token_audiences = api_audiences.iter().map(String::as_str).collect();
    }
    let audiences: Vec<String> = audiences
        .iter()
        .filter(|audience| token_audiences.contains(&audience.as_str()))
        .cloned()
        .collect();
    if audiences.is_empty() {
        return Err(Rejection::AudienceMismatch);
    }
    let mut user: UserInfo = serde_json::from_value(status["user"].clone())
        .map_err(|error| Rejection::MalformedUser(error.to_string()))?;
    if user.name != USER_ANONYMOUS
        && !user.is_in(GROUP_UNAUTHENTICATED)
        && !user.is_in(GROUP_AUTHENTICATED)
    {
        user.groups.push(GROUP_AUTHENTICATED.to_owned());
    }
    Ok(WebhookUser { user, audiences })
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::sync::atomic::{AtomicUsize, Ordering};

    use bytes::Bytes;
    use http::Request;

    use super::*;
    use crate::testing::extension::{Extension, json as answer_json};

    #[test]
    fn review_response_yields_user_or_error() {
        let api_audiences = ["api".to_owned()];
        let parse_review = |status: Value| {
            parse_review(&json!({ "status": status }), &api_audiences, &api_audiences)
        };
        let user = parse_review(
            json!({ "authenticated": true, "user": { "username": "ann", "groups": ["a"] } }),
        )
        .unwrap()
        .user;
        assert_eq!(
            (user.name.as_str(), user.groups),
            ("ann", vec!["a".to_owned(), GROUP_AUTHENTICATED.to_owned()])
        );
        assert_eq!(
            parse_review(json!({ "authenticated": false, "error": "expired" })),
            Err(Rejection::WebhookError("expired".to_owned()))
        );
        let other_audience = json!({ "authenticated": true, "audiences": ["vault"], "user": {} });
        assert_eq!(parse_review(other_audience), Err(Rejection::AudienceMismatch));
        let anonymous = parse_review(
            json!({ "authenticated": true, "user": { "username": "system:anonymous" } }),
        )
        .unwrap();
        assert_eq!((anonymous.user.groups.len(), anonymous.audiences), (0, api_audiences.to_vec()));
    }

    #[tokio::test]
    async fn failed_webhook_does_not_invalidate_a_token() {
        for (code, is_invalid) in [(403, true), (502, false)] {
            let webhook =
                Extension::start(&["localhost"], None, move |_: Request<Bytes>| async move {
                    answer_json(code, &json!({}))
                })
                .await;
            let settings = Settings {
                server: webhook.kubeconfig_server("/review"),
                version: "v1".into(),
                cache_ttl: Duration::ZERO,
            };
            let error = TokenWebhook::new(settings).user("token", &[], &[]).await.unwrap_err();
            assert_eq!(matches!(error, TokenError::Invalid(_)), is_invalid, "{error:?}");
        }
    }

    #[tokio::test]
    async fn responses_are_cached_per_token_and_audiences() {
        static CALLS: AtomicUsize = AtomicUsize::new(0);
        let webhook =
            Extension::start(&["localhost"], None, |request: Request<Bytes>| async move {
                CALLS.fetch_add(1, Ordering::Relaxed);
                let review: Value = serde_json::from_slice(request.body()).unwrap();
                let is_valid = review["spec"]["token"] == "good";
                answer_json(
                    200,
                    &json!({
                        "status": { "authenticated": is_valid, "user": { "username": "ann" } },
                    }),
                )
            })
            .await;
        let server = webhook.kubeconfig_server("/review");
        let authenticator = TokenWebhook::new(Settings {
            server,
            version: "v1".into(),
            cache_ttl: Duration::from_secs(60),
        });
        let api_audiences = ["api".to_owned()];
        for _ in 0..3 {
            assert_eq!(
                authenticator.user("good", &api_audiences, &api_audiences).await.unwrap().user.name,
                "ann"
            );
            assert!(authenticator.user("bad", &api_audiences, &api_audiences).await.is_err());
        }
        assert_eq!(CALLS.load(Ordering::Relaxed), 2);
        let other_audience =
            authenticator.user("good", &["vault".to_owned()], &api_audiences).await;
        assert_eq!(
            other_audience,
            Err(TokenError::invalid("token audiences do not match")),
            "a cached response does not apply to other audiences"
        );
    }
}
