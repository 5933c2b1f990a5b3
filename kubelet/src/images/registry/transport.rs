//! Sends single HTTP requests with the configured TLS settings and proxy, and retries those that
//! fail transiently.

use std::{
    sync::{
        Arc,
        atomic::{AtomicBool, Ordering},
    },
    time::Duration,
};

use http::{HeaderMap, HeaderValue, Method, header};
use jiff::Timestamp;
use parking_lot::Mutex;
use reqwest::{Client, Proxy, Response, redirect::Policy};
use url::Url;

use super::{
    Proxies, RegistryError,
    error::redacted,
    retry::{Outcome, Retries, retry_after},
    verifier,
};
use crate::images::registries::{Endpoint, Registries, Tls, is_loopback};

/// Connection timeout, including the proxy tunnel setup and the TLS handshake.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(10);
/// Longest time without a byte from the server.
const READ_TIMEOUT: Duration = Duration::from_secs(60);
/// Maximum number of redirects, as in Go's HTTP client.
pub const REDIRECTS_MAX: usize = 10;

/// A request that can be sent more than once.
#[derive(Clone)]
pub struct Request {
    pub method: Method,
    pub url: Url,
    pub headers: HeaderMap,
    pub body: Option<String>,
}

impl Request {
    pub fn get(url: Url) -> Self {
        Self { method: Method::GET, url, headers: HeaderMap::new(), body: None }
    }

    /// A copy with an `Authorization` header, if there is one.
    pub fn with_authorization(&self, authorization: Option<HeaderValue>) -> Self {
        let mut request = self.clone();
        request.headers.extend(authorization.map(|value| (header::AUTHORIZATION, value)));
        request
    }
}

/// HTTP clients for one endpoint, also used for its token service and redirect targets.
pub struct Transport<'a> {
    /// The endpoint's TLS settings, used for every host that has none of its own.
    tls: Option<Tls>,
    /// Whether to skip certificate verification for loopback hosts without TLS settings. As in
    /// containerd, this applies if the endpoint also allows plain HTTP.
    trusts_loopback: bool,
    registries: &'a Registries,
    proxies: &'a Arc<Proxies>,
    clients: Mutex<Vec<(Tls, Client)>>,
    prefers_retries: AtomicBool,
}

impl<'a> Transport<'a> {
    pub fn new(endpoint: &Endpoint, registries: &'a Registries, proxies: &'a Arc<Proxies>) -> Self {
        Self {
            tls: endpoint.tls.clone(),
            trusts_loopback: endpoint.alternate.is_some(),
            registries,
            proxies,
            clients: Mutex::default(),
            prefers_retries: AtomicBool::new(false),
        }
    }

    pub fn prefer_retries(&self) {
        self.prefers_retries.store(true, Ordering::Relaxed);
    }

    pub fn prefers_retries(&self) -> bool {
        self.prefers_retries.load(Ordering::Relaxed)
    }

    /// Sends a request with retries and returns the last response, regardless of its status. Does
    /// not follow redirects.
    pub async fn send(&self, request: &Request) -> Result<Response, RegistryError> {
        self.proxies
            .select(&request.url)
            .map_err(|error| RegistryError::Invalid(error.to_string()))?;
        let client = self.client(&request.url)?;
        let mut retries = Retries::default();
        loop {
            let mut attempt = client
                .request(request.method.clone(), request.url.clone())
                .headers(request.headers.clone());
            if let Some(body) = &request.body {
                attempt = attempt.body(body.clone());
            }
            let result = attempt.send().await;
            let outcome = match &result {
                Ok(response) => {
                    Some(Outcome::Response(response.status(), retry_after_header(response)))
                }
                Err(error) => (error.is_request() && !error.is_connect() && !error.is_timeout())
                    .then_some(Outcome::Closed),
            };
            let Some(wait) = outcome.and_then(|outcome| {
                retries.next_delay(outcome, self.prefers_retries(), rand::random())
            }) else {
                return result.map_err(|error| RegistryError::transport(&request.url, error));
            };
            drop(result);
            tracing::info!(
                url = redacted(&request.url),
                ?outcome,
                ?wait,
                "retrying a registry request"
            );
            tokio::time::sleep(wait).await;
        }
    }

    fn client(&self, url: &Url) -> Result<Client, RegistryError> {
        let configured = self
            .registries
            .host_config(url)
            .and_then(|config| config.tls)
            .or_else(|| self.tls.clone());
        let tls = configured
            .unwrap_or_else(|| Tls::without_files(self.trusts_loopback && is_loopback(url)));
        let mut clients = self.clients.lock();
        if let Some((_, client)) = clients.iter().find(|(settings, _)| *settings == tls) {
            return Ok(client.clone());
        }
        let client = self.build(&tls)?;
        clients.push((tls, client.clone()));
        Ok(client)
    }

    fn build(&self, tls: &Tls) -> Result<Client, RegistryError> {
        let failed = |error: &dyn std::error::Error| {
            RegistryError::Invalid(format!("cannot create an HTTP client: {error}"))
        };
        let proxies = Arc::clone(self.proxies);
        Client::builder()
            .tls_backend_preconfigured(
                verifier::client_config(tls).map_err(|error| failed(&error))?,
            )
            .proxy(Proxy::custom(move |url| proxies.select(url).ok().flatten().cloned()))
            .redirect(Policy::none())
            .connect_timeout(CONNECT_TIMEOUT)
            .read_timeout(READ_TIMEOUT)
            .user_agent(concat!("kontiki/", env!("CARGO_PKG_VERSION")))
            .build()
            .map_err(|error| failed(&error))
    }
}

/// A response header, if it is present and is text.
pub fn header_text(response: &Response, name: impl header::AsHeaderName) -> Option<&str> {
    response.headers().get(name)?.to_str().ok()
}

fn retry_after_header(response: &Response) -> Option<Duration> {
    retry_after(
        header_text(response, header::RETRY_AFTER)?,
        header_text(response, header::DATE),
        Timestamp::now(),
    )
}

/// The HTTP or HTTPS URL that a response redirects to.
pub fn redirect_target(response: &Response) -> Option<Url> {
    let location =
        header_text(response, header::LOCATION).filter(|_| response.status().is_redirection())?;
    response.url().join(location).ok().filter(|target| matches!(target.scheme(), "http" | "https"))
}

/// Reads a body of at most `limit` bytes.
pub async fn read_body(mut response: Response, limit: usize) -> Result<Vec<u8>, RegistryError> {
    let url = response.url().clone();
    let mut body = Vec::new();
    while let Some(chunk) =
        response.chunk().await.map_err(|error| RegistryError::transport(&url, error))?
    {
        body.extend_from_slice(&chunk);
        if body.len() > limit {
            return Err(RegistryError::Invalid(format!(
                "the response of {} has more than {limit} bytes",
                redacted(&url)
            )));
        }
    }
    Ok(body)
}
