//! Responds to a registry's authentication challenges with a password or a token from its token
//! service, and renews expiring tokens.
//! <https://distribution.github.io/distribution/spec/auth/token/>,
//! <https://distribution.github.io/distribution/spec/auth/oauth/>

use std::time::{Duration, Instant};

use base64::{Engine, prelude::BASE64_STANDARD};
use http::{HeaderValue, Method, header};
use reqwest::Response;
use serde_json::Value;
use tokio::sync::Mutex;
use url::{Url, form_urlencoded};

use super::{
    RegistryError,
    challenge::{Challenge, TokenService},
    error::redacted,
    transport::{REDIRECTS_MAX, Request, Transport, read_body, redirect_target},
};
use crate::runtime::RegistryAuth;

/// Maximum size of a token service response.
const TOKEN_BYTES_MAX: usize = 1 << 20;

/// The authorization for one origin. Concurrent requests share one token request.
pub struct Authorizer {
    credentials: RegistryAuth,
    /// The scope that allows pulls from the repository.
    scope: String,
    grant: Mutex<Option<Grant>>,
}

struct Grant {
    challenge: Challenge,
    header: HeaderValue,
    renew_at: Option<Instant>,
}

/// The authorization to send in response to a challenge.
pub struct Authorization {
    /// Value of `Authorization`.
    pub header: HeaderValue,
    /// False if the header was reused from a concurrent request and may have expired.
    pub is_fresh: bool,
}

impl Authorizer {
    pub fn new(credentials: Option<RegistryAuth>, scope: String) -> Self {
        Self { credentials: credentials.unwrap_or_default(), scope, grant: Mutex::new(None) }
    }

    /// The `Authorization` for the next request. There is none before the first challenge.
    pub async fn header(
        &self,
        transport: &Transport<'_>,
    ) -> Result<Option<HeaderValue>, RegistryError> {
        let mut grant = self.grant.lock().await;
        if let Some(expired) =
            grant.take_if(|grant| grant.renew_at.is_some_and(|time| time <= Instant::now()))
        {
            *grant = self.obtain_grant(transport, expired.challenge).await?;
        }
        Ok(grant.as_ref().map(|grant| grant.header.clone()))
    }

    /// Returns the authorization for retrying a challenged request, which was sent with the header
    /// `rejected`. Returns `None` if the challenge requires credentials and none are available.
    pub async fn respond_to_challenge(
        &self,
        transport: &Transport<'_>,
        challenge: Challenge,
        rejected: Option<&HeaderValue>,
    ) -> Result<Option<Authorization>, RegistryError> {
        let mut grant = self.grant.lock().await;
        let is_fresh = grant.as_ref().is_none_or(|grant| Some(&grant.header) == rejected);
        if is_fresh {
            *grant = self.obtain_grant(transport, challenge).await?;
        }
        Ok(grant.as_ref().map(|grant| Authorization { header: grant.header.clone(), is_fresh }))
    }

    async fn obtain_grant(
        &self,
        transport: &Transport<'_>,
        challenge: Challenge,
    ) -> Result<Option<Grant>, RegistryError> {
        let started = Instant::now();
        let token = &self.credentials.registry_token;
        let (header, lifetime) = match (&challenge, self.basic_header()?) {
            (Challenge::Basic, Some(basic)) => (basic, None),
            _ if !token.is_empty() => (sensitive_header(&format!("Bearer {token}"))?, None),
            (Challenge::Basic, None) => return Ok(None),
            (Challenge::Bearer(service), _) => self.fetch_token(transport, service).await?,
        };
        let renew_at = lifetime.and_then(|lifetime| started.checked_add(lifetime - lifetime / 10));
        Ok(Some(Grant { challenge, header, renew_at }))
    }

    fn basic_header(&self) -> Result<Option<HeaderValue>, RegistryError> {
        let RegistryAuth { username, password, identity_token, .. } = &self.credentials;
        let secret = if password.is_empty() { identity_token } else { password };
        if username.is_empty() && secret.is_empty() {
            return Ok(None);
        }
        sensitive_header(&format!(
            "Basic {}",
            BASE64_STANDARD.encode(format!("{username}:{secret}"))
        ))
        .map(Some)
    }

    /// Returns the `Authorization` with a new token, and the token's lifetime.
    async fn fetch_token(
        &self,
        transport: &Transport<'_>,
        service: &TokenService,
    ) -> Result<(HeaderValue, Option<Duration>), RegistryError> {
        let realm =
            Url::parse(&service.realm).ok().filter(|url| matches!(url.scheme(), "http" | "https"));
        let realm = realm.ok_or_else(|| {
            RegistryError::Invalid("the Bearer challenge has no valid realm".to_owned())
        })?;
        let failure = format!("failed to fetch a token from {}", redacted(&realm));
        let (preferred, fallback) = self.token_requests(&realm, service)?;
        let mut response = send_token_request(transport, preferred).await?;
        let status = response.status();
        // Token services return any of these statuses for an unsupported HTTP method.
        if let Some(fallback) =
            fallback.filter(|_| matches!(status.as_u16(), 400 | 401 | 404 | 405))
        {
            response = send_token_request(transport, fallback).await?;
        }
        // Omit the response body from the error, because the realm URL can point to any server
        // reachable from the node.
        if !response.status().is_success() {
            let status =
                if matches!(status.as_u16(), 404 | 405) { response.status() } else { status };
            return Err(RegistryError::Status(status, format!("{failure}: {status}")));
        }
        let body: Value = serde_json::from_slice(&read_body(response, TOKEN_BYTES_MAX).await?)
            .unwrap_or_default();
        let token = ["access_token", "token"]
            .into_iter()
            .filter_map(|key| body[key].as_str())
            .find(|token| !token.is_empty());
        let token = token.ok_or_else(|| {
            RegistryError::Invalid(format!("{failure}: the response contains no token"))
        })?;
        let lifetime =
            body["expires_in"].as_u64().filter(|seconds| *seconds > 0).map(Duration::from_secs);
        Ok((sensitive_header(&format!("Bearer {token}"))?, lifetime))
    }

    /// The request for a token and its fallback: an OAuth2 POST first for an identity token, else a
    /// GET first.
    fn token_requests(
        &self,
        realm: &Url,
        service: &TokenService,
    ) -> Result<(Request, Option<Request>), RegistryError> {
        let mut scopes: Vec<&str> = service.scope.split_whitespace().collect();
        if !scopes.contains(&self.scope.as_str()) {
            scopes.push(&self.scope);
        }
        let service =
            Some(("service", service.service.as_str())).filter(|(_, name)| !name.is_empty());
        let mut get = Request::get(realm.clone()).with_authorization(self.basic_header()?);
        get.url
            .query_pairs_mut()
            .extend_pairs(service)
            .extend_pairs(scopes.iter().map(|scope| ("scope", scope)));
        let post = |grant: &[(&str, &str)]| {
            let mut form = form_urlencoded::Serializer::new(String::new());
            form.extend_pairs(grant).extend_pairs(service).append_pair("scope", &scopes.join(" "));
            let body = form.append_pair("client_id", "kontiki").finish();
            let content_type = (
                header::CONTENT_TYPE,
                HeaderValue::from_static("application/x-www-form-urlencoded"),
            );
            Request {
                method: Method::POST,
                url: realm.clone(),
                headers: [content_type].into_iter().collect(),
                body: Some(body),
            }
        };
        let refresh =
            |token: &str| post(&[("grant_type", "refresh_token"), ("refresh_token", token)]);
        let RegistryAuth { username, password, identity_token, .. } = &self.credentials;
        Ok(match (username.as_str(), password.as_str()) {
            _ if !identity_token.is_empty() => (refresh(identity_token), Some(get)),
            (_, "") => (get, None),
            // containerd's and Docker's notations for an identity token in the password field.
            ("" | "<token>", token) => (get, Some(refresh(token))),
            (username, password) => (
                get,
                Some(post(&[
                    ("grant_type", "password"),
                    ("username", username),
                    ("password", password),
                ])),
            ),
        })
    }
}

/// Sends a token request and follows redirects. A GET follows a cross-origin redirect without its
/// credentials. A POST does not follow it, because its body contains credentials.
async fn send_token_request(
    transport: &Transport<'_>,
    mut request: Request,
) -> Result<Response, RegistryError> {
    for _ in 0..=REDIRECTS_MAX {
        let response = transport.send(&request).await?;
        let Some(target) = redirect_target(&response) else { return Ok(response) };
        if target.origin() != request.url.origin() {
            if request.body.is_some() {
                return Ok(response);
            }
            request.headers.remove(header::AUTHORIZATION);
        }
        request.url = target;
    }
    Err(RegistryError::too_many_redirects(&request.url))
}

fn sensitive_header(text: &str) -> Result<HeaderValue, RegistryError> {
    let invalid = |_| {
        RegistryError::Invalid(
            "the token contains a character that is not allowed in a header".to_owned(),
        )
    };
    let mut value = HeaderValue::from_str(text).map_err(invalid)?;
    value.set_sensitive(true);
    Ok(value)
}
