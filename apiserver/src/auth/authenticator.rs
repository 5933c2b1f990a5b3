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
const STALE_TOKEN_ANNOTATION: &str = "authentication.k8s.io/stale-token";

/// A token authentication failure.
#[derive(Clone, Debug, PartialEq)]
pub enum TokenError {
    /// The token is invalid; holds the reason, for logs and TokenReviews.
    Invalid(Cow<'static, str>),
    /// A lookup failed, so the token's validity is unknown.
    Unavailable(Box<Status>),
}

impl TokenError {
    pub(super) fn invalid(reason: impl Into<Cow<'static, str>>) -> Self {
        Self::Invalid(reason.into())
    }

    /// A 503, because a 401 would make the client discard a token that may be valid.
    pub(super) fn unavailable(cause: &str) -> Self {
        Self::Unavailable(Box::new(
            Status::service_unavailable(format!("cannot verify the token yet: {cause}"))
                .with_retry_after(1),
        ))
    }

    fn lookup_failed(status: Status) -> Self {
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
    pub audit_annotations: EarlyAnnotations,
    pub credential: Credential,
}

impl Authenticated {
    fn with_credential(credential: Credential, user: UserInfo) -> Self {
        Self { credential, ..user.into() }
    }
}

impl<T: Into<Arc<UserInfo>>> From<T> for Authenticated {
    fn from(user: T) -> Self {
        Self {
            user: user.into(),
            warning: None,
            audit_annotations: EarlyAnnotations::default(),
            credential: Credential::Connection,
        }
    }
}

/// A validated ServiceAccount token.
#[derive(Clone, Debug)]
pub struct ServiceAccountToken {
    pub claims: Arc<Claims>,
    /// Warning to add to the response.
    pub warning: Option<&'static str>,
    /// Audit annotations.
    pub audit_annotations: EarlyAnnotations,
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
    extended_token_lifetime: Option<Duration>,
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
            extended_token_lifetime: None,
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
    pub fn with_settings(mut self, settings: &Settings) -> Self {
        self.anonymous.clone_from(&settings.anonymous);
        self.bootstrap_tokens = settings.bootstrap_tokens;
        self.has_controllers = settings.has_controllers;
        self.extended_token_lifetime = settings.extended_token_lifetime;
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
    pub fn extended_token_lifetime(&self) -> Option<Duration> {
        self.extended_token_lifetime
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
        let has_expired = peer.has_expired(now);
        if let Some(front_proxy) =
            self.front_proxy.as_ref().filter(|_| peer.is_front_proxy && !has_expired)
            && let Some(user) = front_proxy.headers.user(headers)
        {
            return Ok(user.into());
        }
        if let Some(user) = peer.user.as_ref().filter(|_| !has_expired) {
            if let Some(expires_at) = peer.expires_at {
                self.metrics
                    .certificate_expiration
                    .observe(expires_at.duration_since(now).as_secs_f64());
            }
            return Ok(Arc::clone(user).into());
        }
        let Some(token) = presented_token(headers)? else {
            // An expired or untrusted certificate is rejected, not treated as anonymous.
            let is_rejected = has_expired || peer.is_untrusted || !self.anonymous.allows(path);
            return if is_rejected {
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
            TokenError::Unavailable(status) => *status,
        })
    }

    /// Authenticates a bearer token of any kind for the API server's own audiences.
    pub async fn authenticate_token(
        &self,
        token: &str,
        now: Timestamp,
    ) -> Result<Authenticated, TokenError> {
        if let Some(result) = self.authenticate_user_token(token, now).await {
            return result;
        }
        match self.validate_service_account_token(token, &self.audiences, now).await {
            Ok(ServiceAccountToken { claims, warning, audit_annotations: annotations }) => {
                Ok(Authenticated {
                    user: claims.user().into(),
                    warning,
                    audit_annotations: annotations,
                    credential: Credential::ServiceAccount(claims),
                })
            }
            Err(invalid @ TokenError::Invalid(_)) => {
                match self.webhook_user(token, &self.audiences).await {
                    Ok(reviewed) => reviewed
                        .map(|reviewed| {
                            Authenticated::with_credential(Credential::Webhook, reviewed.user)
                        })
                        .ok_or(invalid),
                    Err(status) => Err(TokenError::Unavailable(Box::new(status))),
                }
            }
            Err(unavailable) => Err(unavailable),
        }
    }

    /// Authenticates a static, bootstrap or OIDC token; `None` for any other token.
    pub async fn authenticate_user_token(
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
                    .map(|user| Authenticated::with_credential(Credential::BootstrapToken, user))
                    .map_err(TokenError::lookup_failed),
            );
        }
        for issuer in self.openid.as_ref()?.current().iter() {
            if let Some(result) = issuer.user(token, now).await {
                return Some(
                    result.map(|user| Authenticated::with_credential(Credential::OpenId, user)),
                );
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
            Err(TokenError::Unavailable(status))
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
            issuers.current().iter().for_each(|issuer| issuer.hash_keys(&mut hasher));
        }
        hasher.finish()
    }

    /// Validates a ServiceAccount token for `audiences`, including its bound objects.
    pub async fn validate_service_account_token(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<ServiceAccountToken, TokenError> {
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
        let Some(claims) = claims else {
            return self.validate_legacy_token(token, audiences, now).await;
        };
        let issuer = self
            .former_issuers
            .iter()
            .find(|former_issuer| **former_issuer == claims.iss)
            .unwrap_or(&self.issuer);
        claims
            .validate(issuer, audiences, now)
            .map_err(|error| TokenError::invalid(error.to_string()))?;
        if self.is_reserved(&claims.sub) {
            return Err(TokenError::invalid(controllers::RESERVED));
        }
        let objects_exist = bound::check(&claims.bound, self.objects(), now)
            .await
            .map_err(TokenError::lookup_failed)?;
        if !objects_exist {
            return Err(TokenError::invalid(INVALIDATED));
        }
        let annotations = self.stale_annotations(&claims, now);
        Ok(ServiceAccountToken { claims, warning: None, audit_annotations: annotations })
    }
}

impl Authenticator {
    /// Counts an extended token as valid or stale, and returns the audit annotation for a stale
    /// one.
    fn stale_annotations(&self, claims: &Claims, now: Timestamp) -> EarlyAnnotations {
        let Some(seconds_stale) = claims.bound.warnafter.map(|after| now.as_second() - after)
        else {
            return EarlyAnnotations::default();
        };
        if seconds_stale <= 0 {
            self.metrics.valid.inc();
            return EarlyAnnotations::default();
        }
        self.metrics.stale.inc();
        EarlyAnnotations(vec![(
            STALE_TOKEN_ANNOTATION,
            format!("subject: {}, seconds after warning threshold: {seconds_stale}", claims.sub),
        )])
    }

    /// Validates a legacy Secret-based token, which is valid only for the API server's own
    /// audiences.
    async fn validate_legacy_token(
        &self,
        token: &str,
        audiences: &[String],
        now: Timestamp,
    ) -> Result<ServiceAccountToken, TokenError> {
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
        let (secret, service_account) = self.legacy_token_objects(&claims, token).await?;
        let usage = legacy::classify_use(&secret, &service_account, now);
        if let Some(day) = &usage.last_used
            && let Err(status) =
                self.objects.set_label(&SECRETS, &secret, (legacy::LAST_USED_LABEL, day)).await
        {
            tracing::warn!(
                namespace = claims.namespace,
                name = claims.secret,
                %status,
                "cannot record legacy token use",
            );
        }
        if let Some(reason) = usage.rejection {
            self.metrics.invalid.inc();
            return Err(TokenError::Invalid(Cow::Owned(reason)));
        }
        self.metrics.legacy.inc();
        if usage.is_generated {
            self.metrics.generated.inc()
        } else {
            self.metrics.manual.inc()
        };
        let warning = usage.is_generated.then_some(legacy::GENERATED_TOKEN_WARNING);
        let kind = if usage.is_generated {
            legacy::GENERATED_SECRET_ANNOTATION
        } else {
            legacy::MANUAL_SECRET_ANNOTATION
        };
        let annotations = EarlyAnnotations(vec![
            (legacy::SUBJECT_ANNOTATION, claims.subject()),
            (kind, claims.secret.clone()),
        ]);
        Ok(ServiceAccountToken {
            claims: Arc::new(claims.into_claims(&self.audiences)),
            warning,
            audit_annotations: annotations,
        })
    }

    /// Gets and checks a legacy token's Secret and ServiceAccount.
    async fn legacy_token_objects(
        &self,
        claims: &LegacyClaims,
        token: &str,
    ) -> Result<(Value, Value), TokenError> {
        let namespace = claims.namespace.as_str();
        let if_valid = |secret: Option<Value>, service_account: Option<Value>| {
            if claims.is_valid(token, secret.as_ref(), service_account.as_ref()) {
                secret.zip(service_account)
            } else {
                None
            }
        };
        let cached = |key, name| self.objects.get_cached(key, namespace, name);
        if let Some(objects) = if_valid(
            cached(&SECRETS, &claims.secret),
            cached(&SERVICE_ACCOUNTS, &claims.service_account),
        ) {
            return Ok(objects);
        }
        let fresh = async |key, name: &str| {
            self.objects.get_latest(key, namespace, name).await.map_err(TokenError::lookup_failed)
        };
        let secret = fresh(&SECRETS, &claims.secret).await?;
        let service_account = fresh(&SERVICE_ACCOUNTS, &claims.service_account).await?;
        if_valid(secret, service_account).ok_or(TokenError::invalid(INVALIDATED))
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
