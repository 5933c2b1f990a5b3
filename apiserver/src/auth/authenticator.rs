//! Authenticates a request: determines its user from the credentials that it presents.

use std::{
    borrow::Cow,
    hash::{DefaultHasher, Hasher},
    sync::Arc,
    time::Duration,
};

use http::{HeaderMap, header};
use jiff::Timestamp;
use kontiki_api::{
    resources::{SECRETS, SERVICE_ACCOUNTS},
    status::Status,
};
use serde_json::Value;

use super::{
    FrontProxy, Objects, Peer, UserInfo, bootstrap_token, bound,
    claims::Claims,
    controllers,
    front_proxy::UserHeaders,
    keys::Keys,
    legacy::{self, LegacyClaims},
    metrics::TokenMetrics,
    openid::Issuers,
    token_file::TokenFile,
    token_webhook::{TokenWebhook, WebhookUser},
    user::Anonymous,
    web_socket,
};
use crate::{audit::EarlyAnnotations, settings::Settings};

/// Error message for a token whose bound objects were deleted.
const INVALIDATED: &str = "service account token has been invalidated";

/// Audit annotation for the use of a token that should have been renewed.
const STALE: &str = "authentication.k8s.io/stale-token";

/// A token authentication failure.
#[derive(Clone, Debug, PartialEq)]
pub enum TokenError {
    /// The token is invalid; holds the reason, for logs and TokenReviews.
    Invalid(Cow<'static, str>),
    /// A lookup failed, so the token's validity is unknown.
    Unknown(Box<Status>),
}

impl TokenError {
    pub(super) fn invalid(reason: impl Into<Cow<'static, str>>) -> Self {
        Self::Invalid(reason.into())
    }

    /// A 503, because a 401 would make the client discard a token that may be valid.
    pub(super) fn unavailable(cause: &str) -> Self {
        Self::Unknown(Box::new(
            Status::service_unavailable(format!("cannot verify the token yet: {cause}"))
                .with_retry_after(1),
        ))
    }

    fn unknown(status: Status) -> Self {
        Self::unavailable(&status.message)
    }
}

/// The kind of credential that authenticated a request, which determines how it can become invalid.
#[derive(Clone, Debug, Default, PartialEq)]
pub enum Credential {
    /// Valid as long as its connection: a client certificate, a front proxy's headers, a static
    /// token, or none.
    #[default]
    Connection,
    BootstrapToken,
    OpenId,
    ServiceAccount(Arc<Claims>),
    Webhook,
}

/// The result of successful authentication.
#[derive(Clone, Debug, PartialEq)]
pub struct Authenticated {
    pub user: Arc<UserInfo>,
    /// Warning to add to the response.
    pub warning: Option<&'static str>,
    /// Audit annotations.
    pub notes: EarlyAnnotations,
    pub credential: Credential,
}

impl Authenticated {
    fn by(credential: Credential, user: UserInfo) -> Self {
        Self { credential, ..user.into() }
    }
}

impl<T: Into<Arc<UserInfo>>> From<T> for Authenticated {
    fn from(user: T) -> Self {
        Self {
            user: user.into(),
            warning: None,
            notes: EarlyAnnotations::default(),
            credential: Credential::Connection,
        }
    }
}

/// A validated ServiceAccount token.
#[derive(Clone, Debug)]
pub struct Token {
    pub claims: Arc<Claims>,
    /// Warning to add to the response.
    pub warning: Option<&'static str>,
    /// Audit annotations.
    pub notes: EarlyAnnotations,
}

/// The ServiceAccount token keys and all configured authentication methods.
pub struct Authenticator {
    keys: Arc<Keys>,
    issuer: String,
    /// Previous issuer names, whose tokens are still accepted.
    former_issuers: Vec<String>,
    audiences: Vec<String>,
    objects: Arc<dyn Objects>,
    /// Request header authentication settings.
    front_proxy: Option<Arc<FrontProxy>>,
    /// The paths on which anonymous requests are allowed.
    anonymous: Anonymous,
    /// Whether bootstrap tokens are accepted.
    bootstrap_tokens: bool,
    /// Whether the controllers run in this process.
    has_controllers: bool,
    /// Extended lifetime of auto-mounted pod tokens, which kubelets renew hourly; `None` if
    /// extension is disabled.
    extended_token_life: Option<Duration>,
    /// Static tokens.
    token_file: TokenFile,
    /// External OIDC issuers.
    openid: Option<Arc<Issuers>>,
    /// Fallback for tokens that no other method recognizes.
    webhook: Option<TokenWebhook>,
    pub metrics: TokenMetrics,
}

impl Authenticator {
    /// Creates an authenticator that accepts ServiceAccount tokens for any of `audiences`. An empty
    /// list defaults to the issuer.
    #[must_use]
    pub fn new(
        keys: Arc<Keys>,
        issuer: String,
        audiences: Vec<String>,
        objects: Arc<dyn Objects>,
    ) -> Self {
        let audiences = if audiences.is_empty() { vec![issuer.clone()] } else { audiences };
        Self {
            keys,
            issuer,
            former_issuers: Vec::new(),
            audiences,
            objects,
            front_proxy: None,
            anonymous: Anonymous::Everywhere,
            bootstrap_tokens: false,
            has_controllers: false,
            extended_token_life: None,
            token_file: TokenFile::default(),
            openid: None,
            webhook: None,
            metrics: TokenMetrics::default(),
        }
    }

    /// Enables request header authentication.
    #[must_use]
    pub fn with_front_proxy(mut self, front_proxy: Option<Arc<FrontProxy>>) -> Self {
        self.front_proxy = front_proxy;
        self
    }

    /// Accepts tokens from external OIDC issuers.
    #[must_use]
    pub fn with_issuers(self, issuers: Arc<Issuers>) -> Self {
        Self { openid: Some(issuers), ..self }
    }

    /// Applies the server's authentication settings.
    #[must_use]
    pub fn with(mut self, settings: &Settings) -> Self {
        self.anonymous.clone_from(&settings.anonymous);
        self.bootstrap_tokens = settings.bootstrap_tokens;
        self.has_controllers = settings.has_controllers;
        self.extended_token_life = settings.extended_token_life;
        self.former_issuers.clone_from(&settings.former_issuers);
        if settings.audiences.is_empty() {
            self.audiences.extend_from_slice(&settings.former_issuers);
        }
        self.token_file.clone_from(&settings.token_file);
        self.webhook = settings.token_webhook.clone().map(TokenWebhook::new);
        self
    }

    /// Removes identity headers and WebSocket tokens, so that backends never receive them from a
    /// client.
    pub fn clear_headers(&self, headers: &mut HeaderMap) {
        web_socket::clear(headers);
        UserHeaders::default().clear(headers);
        if let Some(front_proxy) = &self.front_proxy {
            front_proxy.headers.clear(headers);
        }
    }

    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// The `iss` claim of new ServiceAccount tokens.
    #[must_use]
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// Extended lifetime of auto-mounted pod tokens, which kubelets renew hourly; `None` if
    /// extension is disabled.
    #[must_use]
    pub fn extended_token_life(&self) -> Option<Duration> {
        self.extended_token_life
    }

    /// The API server's own audiences.
    #[must_use]
    pub fn audiences(&self) -> &[String] {
        &self.audiences
    }

    /// Whether only an in-process controller may have this user name.
    pub(crate) fn is_reserved(&self, user: &str) -> bool {
        controllers::is_reserved(user, self.has_controllers)
    }

    /// The lookup for objects that tokens are bound to.
    #[must_use]
    pub fn objects(&self) -> &dyn Objects {
        self.objects.as_ref()
    }

    /// Authenticates a request. `path` determines whether anonymous access is allowed.
    pub async fn authenticate(
        &self,
        peer: &Peer,
        path: &str,
        headers: &HeaderMap,
        now: Timestamp,
    ) -> Result<Authenticated, Status> {
        let has_ended = peer.has_ended(now);
        if let Some(front_proxy) =
            self.front_proxy.as_ref().filter(|_| peer.is_front_proxy && !has_ended)
            && let Some(user) = front_proxy.headers.user(headers)
        {
            return Ok(user.into());
        }
        if let Some(user) = peer.user.as_ref().filter(|_| !has_ended) {
            if let Some(ends) = peer.ends {
                self.metrics.certificates.observe(ends.duration_since(now).as_secs_f64());
            }
            return Ok(Arc::clone(user).into());
        }
        let Some(token) = presented_token(headers)? else {
            // An expired or untrusted certificate is rejected, not treated as anonymous.
            let refused = has_ended || peer.is_untrusted || !self.anonymous.admits(path);
            return if refused {
                Err(Status::unauthorized())
            } else {
                Ok(UserInfo::anonymous().into())
            };
        };
        self.authenticate_token(&token, now).await.map_err(|error| match error {
            TokenError::Invalid(reason) => {
                tracing::debug!(%reason, "rejected a bearer token");
                Status::unauthorized()
            }
            TokenError::Unknown(status) => *status,
        })
    }

    /// Authenticates a bearer token of any kind for the API server's own audiences.
    pub async fn authenticate_token(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Result<Authenticated, TokenError> {
        if let Some(result) = self.user_of(token, now).await {
            return result;
        }
        match self.token(token, &self.audiences, now).await {
            Ok(Token { claims, warning, notes }) => Ok(Authenticated {
                user: claims.user().into(),
                warning,
                notes,
                credential: Credential::ServiceAccount(claims),
            }),
            Err(invalid @ TokenError::Invalid(_)) => {
                match self.webhook_user(token, &self.audiences).await {
                    Ok(known) => known
                        .map(|known| Authenticated::by(Credential::Webhook, known.user))
                        .ok_or(invalid),
                    Err(status) => Err(TokenError::Unknown(Box::new(status))),
                }
            }
            Err(unknown) => Err(unknown),
        }
    }

    /// Authenticates a static, bootstrap or OIDC token; `None` for any other token.
    pub async fn user_of(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Option<Result<Authenticated, TokenError>> {
        if let Some(user) = self.token_file.user(token) {
            return Some(Ok(user.clone().into()));
        }
        if self.bootstrap_tokens
            && let Some(result) =
                bootstrap_token::user(self.objects(), token, now).await.transpose()
        {
            return Some(
                result
                    .map(|user| Authenticated::by(Credential::BootstrapToken, user))
                    .map_err(TokenError::unknown),
            );
        }
        for issuer in self.openid.as_ref()?.now().iter() {
            if let Some(result) = issuer.user(token, now).await {
                return Some(result.map(|user| Authenticated::by(Credential::OpenId, user)));
            }
        }
        None
    }

    /// Authenticates a token that is no valid ServiceAccount token with the webhook, if one is
    /// configured.
    ///
    /// # Errors
    /// 503 if the webhook fails, unless this cluster signed the token and so has already rejected
    /// it.
    pub async fn webhook_user(
        &self,
        token: &str,
        audiences: &[String],
    ) -> Result<Option<WebhookUser>, Status> {
        let Some(webhook) = &self.webhook else { return Ok(None) };
        match webhook.user(token, audiences, &self.audiences).await {
            Ok(user) => Ok(Some(user)),
            Err(TokenError::Unknown(status))
                if self.keys.verify(token).is_none()
                    && self.keys.verify_legacy(token).is_none() =>
            {
                Err(*status)
            }
            Err(error) => {
                tracing::debug!(?error, "webhook token authentication failed");
                Ok(None)
            }
        }
    }

    /// How long the webhook's verdicts are cached; zero without a webhook.
    pub(super) fn webhook_cache_ttl(&self) -> Duration {
        self.webhook.as_ref().map_or(Duration::ZERO, TokenWebhook::cache_ttl)
    }

    /// A hash that changes with the ServiceAccount keys, the OIDC configuration and the issuers'
    /// keys.
    pub(super) fn trust_hash(&self) -> u64 {
        let mut hasher = DefaultHasher::new();
        self.keys.hash_ids(&mut hasher);
        if let Some(issuers) = &self.openid {
            issuers.now().iter().for_each(|issuer| issuer.hash_keys(&mut hasher));
        }
        hasher.finish()
    }

    /// Validates a ServiceAccount token for `audiences`, including its bound objects.
    pub async fn token(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Token, TokenError> {
        let claims = match self.keys.verify(token) {
            None => match Box::pin(self.keys.refresh_for_token(token, &self.issuer)).await {
                Some(true) => self.keys.verify(token),
                Some(false) => None,
                None => {
                    return Err(TokenError::unavailable(
                        "the external signer's keys cannot be fetched",
                    ));
                }
            },
            claims => claims,
        };
        let Some(claims) = claims else { return self.legacy_token(token, audiences, now).await };
        let issuer = self
            .former_issuers
            .iter()
            .find(|former| **former == claims.iss)
            .unwrap_or(&self.issuer);
        claims
            .check(issuer, audiences, now)
            .map_err(|error| TokenError::invalid(error.to_string()))?;
        if self.is_reserved(&claims.sub) {
            return Err(TokenError::invalid(controllers::RESERVED));
        }
        let stands =
            bound::check(&claims.bound, self.objects(), now).await.map_err(TokenError::unknown)?;
        if !stands {
            return Err(TokenError::invalid(INVALIDATED));
        }
        let notes = self.stale_annotations(&claims, now);
        Ok(Token { claims, warning: None, notes })
    }
}

impl Authenticator {
    /// Counts an extended token as valid or stale, and returns the audit annotation for a stale
    /// one.
    fn stale_annotations(&self, claims: &Claims, now: Timestamp) -> EarlyAnnotations {
        let Some(late) = claims.bound.warnafter.map(|after| now.as_second() - after) else {
            return EarlyAnnotations::default();
        };
        if late <= 0 {
            self.metrics.valid.inc();
            return EarlyAnnotations::default();
        }
        self.metrics.stale.inc();
        EarlyAnnotations(vec![(
            STALE,
            format!("subject: {}, seconds after warning threshold: {late}", claims.sub),
        )])
    }

    /// Validates a legacy Secret-based token, which is valid only for the API server's own
    /// audiences.
    async fn legacy_token(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<Token, TokenError> {
        let claims =
            self.keys.verify_legacy(token).ok_or(TokenError::invalid("invalid bearer token"))?;
        if !audiences.iter().any(|audience| self.audiences.contains(audience)) {
            return Err(TokenError::invalid("token audiences do not match"));
        }
        // kube-controller-manager uses no token Secrets, so a server without controllers refuses
        // these too.
        if controllers::is_reserved(&claims.subject(), true) {
            return Err(TokenError::invalid(controllers::RESERVED));
        }
        let (secret, account) = self.legacy_token_objects(&claims, token).await?;
        let usage = legacy::used(&secret, &account, now);
        if let Some(day) = &usage.day
            && let Err(status) =
                self.objects.label(&SECRETS, &secret, (legacy::LAST_USED, day)).await
        {
            tracing::warn!(
                namespace = claims.namespace,
                name = claims.secret,
                %status,
                "cannot record legacy token use",
            );
        }
        if let Some(reason) = usage.invalid {
            self.metrics.invalid.inc();
            return Err(TokenError::Invalid(Cow::Owned(reason)));
        }
        self.metrics.legacy.inc();
        if usage.is_generated {
            self.metrics.generated.inc()
        } else {
            self.metrics.manual.inc()
        };
        let warning = usage.is_generated.then_some(legacy::GENERATED);
        let kind =
            if usage.is_generated { legacy::GENERATED_SECRET } else { legacy::MANUAL_SECRET };
        let notes = EarlyAnnotations(vec![
            (legacy::SUBJECT, claims.subject()),
            (kind, claims.secret.clone()),
        ]);
        Ok(Token { claims: Arc::new(claims.into_claims(&self.audiences)), warning, notes })
    }

    /// Gets and checks a legacy token's Secret and ServiceAccount.
    async fn legacy_token_objects(
        &self,
        claims: &LegacyClaims,
        token: &str,
    ) -> Result<(Value, Value), TokenError> {
        let namespace = claims.namespace.as_str();
        let both = |secret: Option<Value>, account: Option<Value>| {
            if claims.is_valid(token, secret.as_ref(), account.as_ref()) {
                secret.zip(account)
            } else {
                None
            }
        };
        let cached = |key, name| self.objects.cached(key, namespace, name);
        if let Some(found) =
            both(cached(&SECRETS, &claims.secret), cached(&SERVICE_ACCOUNTS, &claims.account))
        {
            return Ok(found);
        }
        let fresh = async |key, name: &str| {
            self.objects.fresh(key, namespace, name).await.map_err(TokenError::unknown)
        };
        let secret = fresh(&SECRETS, &claims.secret).await?;
        let account = fresh(&SERVICE_ACCOUNTS, &claims.account).await?;
        both(secret, account).ok_or(TokenError::invalid(INVALIDATED))
    }
}

/// The token in the `Authorization` header, or else in a WebSocket subprotocol.
pub(super) fn presented_token(headers: &HeaderMap) -> Result<Option<Cow<'_, str>>, Status> {
    match bearer_token(headers) {
        Some(token) => Ok(Some(Cow::Borrowed(token))),
        None => Ok(web_socket::token(headers)?.map(Cow::Owned)),
    }
}

/// The request's bearer token. Other `Authorization` schemes are ignored, leaving the request
/// anonymous.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim();
    let (scheme, token) = value.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests;
