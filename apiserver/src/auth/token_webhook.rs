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
const DEADLINE: Duration = Duration::from_secs(10);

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

    /// Authenticates a token for at least one of `audiences`. `own` are the API server's audiences.
    pub async fn user(
        &self,
        token: &str,
        audiences: &[String],
        own: &[String],
    ) -> Result<WebhookUser, TokenError> {
        let mut key = Sha256::new_with_prefix(token);
        audiences.iter().for_each(|audience| key.update(format!("\n{audience}")));
        let key: [u8; 32] = key.finalize().into();
        if let Some(answer) = self.cache.get(&key, Instant::now()) {
            return answer.map_err(TokenError::from);
        }
        let review = json!({
            "apiVersion": format!("authentication.k8s.io/{}", self.settings.version),
            "kind": "TokenReview",
            "metadata": {},
            "spec": { "token": token, "audiences": audiences },
        });
        // Failed requests are not cached.
        let response =
            self.settings.server.post_with_retries(&review, DEADLINE).await.map_err(|failure| {
                let error = format!("{:#}", failure.error);
                tracing::debug!(error, "the token webhook failed");
                // Some webhooks reject a token with one of these codes instead of a TokenReview.
                if failure.code.is_some_and(|code| matches!(code.as_u16(), 400 | 401 | 403)) {
                    TokenError::invalid(error)
                } else {
                    TokenError::unavailable("the token webhook failed")
                }
            })?;
        let answer = read(&response, audiences, own);
        self.cache.insert(key, answer.clone(), self.settings.cache_ttl, Instant::now());
        answer.map_err(TokenError::from)
    }
}

/// Interprets a TokenReview response. If it lists no audiences, the API server's own are assumed.
fn read(review: &Value, audiences: &[String], own: &[String]) -> ReviewResult {
    let status = &review["status"];
    if status["authenticated"] != true {
        let error = status["error"].as_str().unwrap_or_default();
        return Err(if error.is_empty() {
            Rejection::Unauthenticated
        } else {
            Rejection::WebhookError(error.to_owned())
        });
    }
    let mut meant: Vec<&str> =
        status["audiences"].as_array().into_iter().flatten().filter_map(Value::as_str).collect();
    if meant.is_empty() {
        meant = own.iter().map(String::as_str).collect();
    }
    let audiences: Vec<String> =
        audiences.iter().filter(|audience| meant.contains(&audience.as_str())).cloned().collect();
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
        let own = ["api".to_owned()];
        let read = |status: Value| read(&json!({ "status": status }), &own, &own);
        let user =
            read(json!({ "authenticated": true, "user": { "username": "ann", "groups": ["a"] } }))
                .unwrap()
                .user;
        assert_eq!(
            (user.name.as_str(), user.groups),
            ("ann", vec!["a".to_owned(), GROUP_AUTHENTICATED.to_owned()])
        );
        assert_eq!(
            read(json!({ "authenticated": false, "error": "expired" })),
            Err(Rejection::WebhookError("expired".to_owned()))
        );
        let elsewhere = json!({ "authenticated": true, "audiences": ["vault"], "user": {} });
        assert_eq!(read(elsewhere), Err(Rejection::AudienceMismatch));
        let nobody =
            read(json!({ "authenticated": true, "user": { "username": "system:anonymous" } }))
                .unwrap();
        assert_eq!((nobody.user.groups.len(), nobody.audiences), (0, own.to_vec()));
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
        static ASKED: AtomicUsize = AtomicUsize::new(0);
        let webhook =
            Extension::start(&["localhost"], None, |request: Request<Bytes>| async move {
                ASKED.fetch_add(1, Ordering::Relaxed);
                let review: Value = serde_json::from_slice(request.body()).unwrap();
                let known = review["spec"]["token"] == "good";
                answer_json(
                    200,
                    &json!({ "status": { "authenticated": known, "user": { "username": "ann" } } }),
                )
            })
            .await;
        let server = webhook.kubeconfig_server("/review");
        let asks = TokenWebhook::new(Settings {
            server,
            version: "v1".into(),
            cache_ttl: Duration::from_secs(60),
        });
        let own = ["api".to_owned()];
        for _ in 0..3 {
            assert_eq!(asks.user("good", &own, &own).await.unwrap().user.name, "ann");
            assert!(asks.user("bad", &own, &own).await.is_err());
        }
        assert_eq!(ASKED.load(Ordering::Relaxed), 2);
        let elsewhere = asks.user("good", &["vault".to_owned()], &own).await;
        assert_eq!(
            elsewhere,
            Err(TokenError::invalid("token audiences do not match")),
            "a cached response does not apply to other audiences"
        );
    }
}
