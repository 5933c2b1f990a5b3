//! Authenticates a request: determines its user from the credentials that it presents.

use std::{borrow::Cow, sync::Arc, time::Duration};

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
    front_proxy::UserHeaders,
    keys::Keys,
    legacy::{self, LegacyClaims},
    metrics::TokenMetrics,
    openid::Issuers,
    token_file::TokenFile,
    token_webhook::{Known, TokenWebhook},
    user::Anonymous,
    web_socket,
};
use crate::{audit::EarlyAnnotations, settings::Settings};

/// What is said of a token whose objects are gone.
const INVALIDATED: &str = "service account token has been invalidated";

/// Annotation of the audit event: a token was used that should have been renewed.
const STALE: &str = "authentication.k8s.io/stale-token";

/// Why a token speaks for nobody.
#[derive(Clone, Debug, PartialEq)]
pub enum TokenError {
    /// The token is bad; the text says why, for logs and token reviews.
    Invalid(Cow<'static, str>),
    /// It could not be found out.
    Unknown(Box<Status>),
}

impl TokenError {
    fn invalid(reason: &'static str) -> Self {
        Self::Invalid(Cow::Borrowed(reason))
    }

    fn unknown(status: Status) -> Self {
        Self::Unknown(Box::new(status))
    }
}

/// Who a request comes from.
#[derive(Clone, Debug, PartialEq)]
pub struct Authenticated {
    /// The user.
    pub user: Arc<UserInfo>,
    /// What that user is told beside the answer.
    pub warning: Option<&'static str>,
    /// What the audit log is told.
    pub notes: EarlyAnnotations,
}

impl<T: Into<Arc<UserInfo>>> From<T> for Authenticated {
    fn from(user: T) -> Self {
        Self { user: user.into(), warning: None, notes: EarlyAnnotations::default() }
    }
}

/// A token that is good: what it says, and what its user is told.
#[derive(Clone, Debug)]
pub struct Token {
    /// What it says.
    pub claims: Arc<Claims>,
    /// What its user is told.
    pub warning: Option<&'static str>,
    /// What the audit log is told.
    pub notes: EarlyAnnotations,
}

/// Service accounts' keys and the rules of their tokens.
pub struct Authenticator {
    keys: Arc<Keys>,
    issuer: String,
    /// Names that the issuer had before.
    former_issuers: Vec<String>,
    audiences: Vec<String>,
    objects: Arc<dyn Objects>,
    /// Where front proxies name users.
    front_proxy: Option<Arc<FrontProxy>>,
    /// Whether who shows nothing is let in.
    anonymous: Anonymous,
    /// Whether nodes may join with tokens of Secrets.
    bootstrap_tokens: bool,
    /// How long tokens of pods are good that are renewed each hour, where that is longer.
    extended_token_life: Option<Duration>,
    /// Users whose tokens stand in a file.
    token_file: TokenFile,
    /// Who knows the tokens of users.
    openid: Option<Arc<Issuers>>,
    /// Who knows the tokens that nobody here knows.
    webhook: Option<TokenWebhook>,
    /// What is counted.
    pub metrics: TokenMetrics,
}

impl Authenticator {
    /// `audiences` are the API server's own: what a token must be meant for to be good here.
    #[must_use]
    pub fn new(keys: Arc<Keys>, issuer: String, audiences: Vec<String>, objects: Arc<dyn Objects>) -> Self {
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
            extended_token_life: None,
            token_file: TokenFile::default(),
            openid: None,
            webhook: None,
            metrics: TokenMetrics::default(),
        }
    }

    /// Believes front proxies.
    #[must_use]
    pub fn with_front_proxy(mut self, front_proxy: Option<Arc<FrontProxy>>) -> Self {
        self.front_proxy = front_proxy;
        self
    }

    /// Believes issuers elsewhere.
    #[must_use]
    pub fn with_issuers(self, issuers: Arc<Issuers>) -> Self {
        Self { openid: Some(issuers), ..self }
    }

    /// Lets in whom the settings let in.
    #[must_use]
    pub fn with(mut self, settings: &Settings) -> Self {
        (self.anonymous, self.bootstrap_tokens) = (settings.anonymous.clone(), settings.bootstrap_tokens);
        self.extended_token_life = settings.extended_token_life;
        self.former_issuers.clone_from(&settings.former_issuers);
        if settings.audiences.is_empty() {
            self.audiences.extend_from_slice(&settings.former_issuers);
        }
        self.token_file.clone_from(&settings.token_file);
        self.webhook = settings.token_webhook.clone().map(TokenWebhook::new);
        self
    }

    /// Takes away the headers that a user could stand in: nobody behind this server is to believe them.
    pub fn clear_headers(&self, headers: &mut HeaderMap) {
        web_socket::clear(headers);
        UserHeaders::default().clear(headers);
        if let Some(front_proxy) = &self.front_proxy {
            front_proxy.headers.clear(headers);
        }
    }

    /// The keys.
    #[must_use]
    pub fn keys(&self) -> &Keys {
        &self.keys
    }

    /// Who issues tokens here.
    #[must_use]
    pub fn issuer(&self) -> &str {
        &self.issuer
    }

    /// How long tokens of pods are good that are renewed each hour, where that is longer.
    #[must_use]
    pub fn extended_token_life(&self) -> Option<Duration> {
        self.extended_token_life
    }

    /// The API server's own audiences.
    #[must_use]
    pub fn audiences(&self) -> &[String] {
        &self.audiences
    }

    /// Where bound objects are looked up.
    #[must_use]
    pub fn objects(&self) -> &dyn Objects {
        self.objects.as_ref()
    }

    /// The user of a request for that path.
    pub async fn authenticate(
        &self,
        peer: &Peer,
        path: &str,
        headers: &HeaderMap,
        now: Timestamp,
    ) -> Result<Authenticated, Status> {
        let has_ended = peer.has_ended(now);
        if let Some(front_proxy) = self.front_proxy.as_ref().filter(|_| peer.is_front_proxy && !has_ended)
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
        let token = bearer_token(headers);
        let from_browser = if token.is_none() { web_socket::token(headers)? } else { None };
        let Some(token) = token.or(from_browser.as_deref()) else {
            // Who shows something that is not believed is refused, and not taken for somebody who shows nothing.
            let refused = has_ended || peer.is_stranger || !self.anonymous.admits(path);
            return if refused { Err(Status::unauthorized()) } else { Ok(UserInfo::anonymous().into()) };
        };
        if let Some(user) = self.user_of(token, now).await {
            return user.map(Authenticated::from).map_err(|reason| {
                tracing::debug!(reason, "rejected a user token");
                Status::unauthorized()
            });
        }
        match self.token(token, &self.audiences, now).await {
            Ok(token) => Ok(Authenticated { user: token.claims.user().into(), warning: token.warning, notes: token.notes }),
            Err(TokenError::Invalid(reason)) => {
                if let Some(known) = self.webhook_user(token, &self.audiences).await {
                    return Ok(known.user.into());
                }
                tracing::debug!(%reason, "rejected a bearer token");
                Err(Status::unauthorized())
            }
            Err(TokenError::Unknown(status)) => Err(*status),
        }
    }

    /// The user of a bootstrap token, one of the file, or one that an issuer elsewhere has signed; `None` for another kind.
    pub async fn user_of(&self, token: &str, now: Timestamp) -> Option<Result<UserInfo, String>> {
        if let Some(user) = self.bootstrap_tokens.then(|| bootstrap_token::user(self.objects(), token, now)).flatten() {
            return Some(Ok(user));
        }
        if let Some(user) = self.token_file.user(token) {
            return Some(Ok(user.clone()));
        }
        for issuer in self.openid.as_ref()?.now().iter() {
            if let Some(user) = issuer.user(token, now).await {
                return Some(user);
            }
        }
        None
    }

    /// The user of a token that the webhook knows, if there is one.
    pub async fn webhook_user(&self, token: &str, audiences: &[String]) -> Option<Known> {
        let answer = self.webhook.as_ref()?.user(token, audiences, &self.audiences).await;
        answer.inspect_err(|reason| tracing::debug!(reason, "webhook token authentication failed")).ok()
    }

    /// Checks a token for some audiences, its bound objects included.
    pub async fn token(&self, token: &str, audiences: &[String], now: Timestamp) -> Result<Token, TokenError> {
        let claims = match self.keys.verify(token) {
            None if Box::pin(self.keys.learn(token, &self.issuer)).await => self.keys.verify(token),
            claims => claims,
        };
        let Some(claims) = claims else { return self.legacy_token(token, audiences, now).await };
        let issuer = self.former_issuers.iter().find(|former| **former == claims.iss).unwrap_or(&self.issuer);
        claims.check(issuer, audiences, now).map_err(TokenError::invalid)?;
        let stands = bound::check(&claims.bound, self.objects(), now).await.map_err(TokenError::unknown)?;
        if !stands {
            return Err(TokenError::invalid(INVALIDATED));
        }
        let notes = self.lateness(&claims, now);
        Ok(Token { claims, warning: None, notes })
    }
}

impl Authenticator {
    /// What is written down of a token that should have been renewed before.
    fn lateness(&self, claims: &Claims, now: Timestamp) -> EarlyAnnotations {
        let Some(late) = claims.bound.warnafter.map(|after| now.as_second() - after) else { return EarlyAnnotations::default() };
        if late <= 0 {
            self.metrics.valid.inc();
            return EarlyAnnotations::default();
        }
        self.metrics.stale.inc();
        EarlyAnnotations(vec![(STALE, format!("subject: {}, seconds after warning threshold: {late}", claims.sub))])
    }

    /// Checks a token that lives in a Secret. It is meant for the API server's own audiences.
    async fn legacy_token(&self, token: &str, audiences: &[String], now: Timestamp) -> Result<Token, TokenError> {
        let claims = self.keys.verify_legacy(token).ok_or(TokenError::invalid("invalid bearer token"))?;
        if !audiences.iter().any(|audience| self.audiences.contains(audience)) {
            return Err(TokenError::invalid("token audiences do not match"));
        }
        let (secret, account) = self.behind(&claims, token).await?;
        let usage = legacy::used(&secret, &account, now);
        if let Some(day) = &usage.day
            && let Err(status) = self.objects.label(&SECRETS, &secret, (legacy::LAST_USED, day)).await
        {
            tracing::warn!(namespace = claims.namespace, name = claims.secret, %status, "cannot record legacy token use");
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
        let kind = if usage.is_generated { legacy::GENERATED_SECRET } else { legacy::MANUAL_SECRET };
        let notes = EarlyAnnotations(vec![(legacy::SUBJECT, claims.subject()), (kind, claims.secret.clone())]);
        Ok(Token { claims: Arc::new(claims.into_claims(&self.audiences)), warning, notes })
    }

    /// The Secret and the account that stand behind a token.
    async fn behind(&self, claims: &LegacyClaims, token: &str) -> Result<(Value, Value), TokenError> {
        let namespace = claims.namespace.as_str();
        let both = |secret: Option<Value>, account: Option<Value>| {
            if claims.stands(token, secret.as_ref(), account.as_ref()) { secret.zip(account) } else { None }
        };
        let cached = |key, name| self.objects.cached(key, namespace, name);
        if let Some(found) = both(cached(&SECRETS, &claims.secret), cached(&SERVICE_ACCOUNTS, &claims.account)) {
            return Ok(found);
        }
        let fresh = async |key, name: &str| self.objects.fresh(key, namespace, name).await.map_err(TokenError::unknown);
        let (secret, account) = (fresh(&SECRETS, &claims.secret).await?, fresh(&SERVICE_ACCOUNTS, &claims.account).await?);
        both(secret, account).ok_or(TokenError::invalid(INVALIDATED))
    }
}

/// The bearer token of a request. Another scheme is no token: the request is anonymous.
fn bearer_token(headers: &HeaderMap) -> Option<&str> {
    let value = headers.get(header::AUTHORIZATION)?.to_str().ok()?.trim();
    let (scheme, token) = value.split_once(' ')?;
    let token = token.trim();
    (scheme.eq_ignore_ascii_case("bearer") && !token.is_empty()).then_some(token)
}

#[cfg(test)]
mod tests;
