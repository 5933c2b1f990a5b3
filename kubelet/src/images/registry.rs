//! Client for one endpoint of a registry: builds requests, handles authentication challenges and
//! follows redirects.
//!
//! Any user who can create pods can choose the registry, and all pods share the node's memory and
//! disk, so every response has a size limit. Credentials are stored per origin and are not
//! forwarded on a cross-origin redirect, except for an endpoint's upgrade to HTTPS or a loopback
//! registry's alternate scheme.
//! <https://github.com/opencontainers/distribution-spec/blob/main/spec.md>

mod auth;
mod challenge;
mod download;
mod error;
mod manifest;
#[cfg(test)]
pub mod mock;
mod platform;
mod proxy;
mod retry;
#[cfg(test)]
mod tests;
mod transport;
mod verifier;

use std::{
    collections::HashMap,
    sync::{Arc, OnceLock},
};

use http::{HeaderMap, Method, StatusCode};
use parking_lot::Mutex;
use reqwest::Response;
use url::{Origin, Url};

use self::{
    auth::Authorizer,
    challenge::Challenge,
    transport::{REDIRECTS_MAX, Request, Transport, redirect_target},
};
pub use self::{
    error::RegistryError,
    manifest::{Descriptor, Manifest},
    proxy::Proxies,
};
use super::registries::{Endpoint, Registries};
use crate::runtime::RegistryAuth;

/// Maximum number of authentication challenges handled per request. A second challenge is handled
/// only if the registry rejects a token reused from a concurrent request.
const CHALLENGES_MAX: usize = 4;

/// A repository at one endpoint, for the duration of one pull.
pub struct Registry<'a> {
    endpoint: Endpoint,
    registries: &'a Registries,
    transport: Transport<'a>,
    /// The endpoint's root or its alternate, once one of them has responded.
    root: OnceLock<Url>,
    authorizers: Mutex<HashMap<Origin, Arc<Authorizer>>>,
}

impl<'a> Registry<'a> {
    /// `credentials` take precedence over those that are configured for the endpoint.
    pub fn new(
        mut endpoint: Endpoint,
        credentials: Option<&RegistryAuth>,
        registries: &'a Registries,
        proxies: &'a Arc<Proxies>,
    ) -> Self {
        endpoint.auth = credentials.cloned().or(endpoint.auth);
        let transport = Transport::new(&endpoint, registries, proxies);
        Self {
            endpoint,
            registries,
            transport,
            root: OnceLock::new(),
            authorizers: Mutex::default(),
        }
    }

    /// Root of the endpoint's API.
    pub fn root(&self) -> &Url {
        self.root.get().unwrap_or(&self.endpoint.root)
    }

    /// Enables retries of server errors and failed connections. They are off by default, because
    /// falling back to the next endpoint is faster.
    pub fn prefer_retries(&self) {
        self.transport.prefer_retries();
    }

    /// Requests `REPOSITORY/kind/name`. Any status other than 2xx is an error.
    async fn request(
        &self,
        method: Method,
        kind: &str,
        name: &str,
        headers: HeaderMap,
    ) -> Result<Response, RegistryError> {
        let request = |root: &Url| {
            let mut url = root.clone();
            if let Ok(mut path) = url.path_segments_mut() {
                path.extend(
                    self.endpoint.repository.split('/').filter(|segment| !segment.is_empty()),
                )
                .extend([kind, name]);
            }
            if let Some(namespace) = &self.endpoint.namespace {
                url.query_pairs_mut().append_pair("ns", namespace);
            }
            Request { method: method.clone(), url, headers: headers.clone(), body: None }
        };
        let result = self.send_following_redirects(request(self.root())).await;
        match (result, self.endpoint.alternate.as_ref().filter(|_| self.root.get().is_none())) {
            (Err(first), Some(alternate)) if first.may_be_wrong_scheme() => {
                match self.send_following_redirects(request(alternate)).await {
                    Err(second) if second.may_be_wrong_scheme() => {
                        Err(RegistryError::Transport(format!("{first}; {second}")))
                    }
                    result => {
                        self.root.get_or_init(|| alternate.clone());
                        result
                    }
                }
            }
            (result, _) => {
                self.root.get_or_init(|| self.endpoint.root.clone());
                result
            }
        }
    }

    /// Sends a request and follows redirects. Any final status other than 2xx is an error.
    async fn send_following_redirects(
        &self,
        mut request: Request,
    ) -> Result<Response, RegistryError> {
        for _ in 0..=REDIRECTS_MAX {
            let response = self.send_authorized(&request).await?;
            match redirect_target(&response) {
                Some(target) => request.url = target,
                None if response.status().is_success() => return Ok(response),
                None => return Err(RegistryError::from_response(&request.method, response).await),
            }
        }
        Err(RegistryError::too_many_redirects(&request.url))
    }

    /// Sends a request with the `Authorization` header for its origin. On a challenge,
    /// authenticates if possible and resends the request.
    async fn send_authorized(&self, request: &Request) -> Result<Response, RegistryError> {
        let authorizer = self.authorizer(&request.url);
        let mut sent = authorizer.header(&self.transport).await?;
        let mut response = self.transport.send(&request.with_authorization(sent.clone())).await?;
        let may_be_hidden =
            matches!(response.status(), StatusCode::FORBIDDEN | StatusCode::NOT_FOUND);
        if may_be_hidden
            && sent.is_none()
            && self.endpoint.auth.is_some()
            && self.belongs_to_endpoint(&request.url)
        {
            return Ok(self.send_after_probe(request, &authorizer).await.unwrap_or(response));
        }
        for _ in 0..CHALLENGES_MAX {
            let Some(challenge) = Challenge::from_response(&response) else { break };
            let Some(authorization) =
                authorizer.respond_to_challenge(&self.transport, challenge, sent.as_ref()).await?
            else {
                break;
            };
            sent = Some(authorization.header);
            response = self.transport.send(&request.with_authorization(sent.clone())).await?;
            if authorization.is_fresh {
                break;
            }
        }
        Ok(response)
    }

    /// Fetches a challenge from the API root and resends the request with credentials. Some
    /// registries return 403 or 404 to anonymous clients for private repositories, and send a
    /// challenge only at the root.
    async fn send_after_probe(
        &self,
        request: &Request,
        authorizer: &Authorizer,
    ) -> Option<Response> {
        let probe =
            Request::get(request.url.join(&format!("{}/", self.endpoint.root.path())).ok()?);
        let challenge = Challenge::from_response(&self.transport.send(&probe).await.ok()?)?;
        let authorization =
            authorizer.respond_to_challenge(&self.transport, challenge, None).await.ok()??;
        let response = self
            .transport
            .send(&request.with_authorization(Some(authorization.header)))
            .await
            .ok()?;
        (response.status() != StatusCode::UNAUTHORIZED).then_some(response)
    }

    /// Whether a URL belongs to the endpoint: it has the same origin, or is its upgrade to HTTPS.
    fn belongs_to_endpoint(&self, url: &Url) -> bool {
        [&self.endpoint.root].into_iter().chain(&self.endpoint.alternate).any(|root| {
            root.host() == url.host()
                && root.port() == url.port()
                && (root.scheme() == url.scheme() || url.scheme() == "https")
        })
    }

    /// Returns the authorizer for a URL's origin. A redirect target outside the endpoint gets only
    /// credentials configured for its exact host, not the wildcard entry.
    fn authorizer(&self, url: &Url) -> Arc<Authorizer> {
        let create = || {
            let configured = || self.registries.host_config(url)?.auth;
            let credentials = if self.belongs_to_endpoint(url) {
                self.endpoint.auth.clone()
            } else {
                configured()
            };
            // For a root such as `/v2/project`, the registry sees the project as part of the
            // repository.
            let prefix = self
                .endpoint
                .root
                .path()
                .split_once("/v2/")
                .map(|(_, prefix)| format!("{prefix}/"));
            let scope = format!(
                "repository:{}{}:pull",
                prefix.unwrap_or_default(),
                self.endpoint.repository
            );
            Arc::new(Authorizer::new(credentials, scope))
        };
        Arc::clone(self.authorizers.lock().entry(url.origin()).or_insert_with(create))
    }
}
