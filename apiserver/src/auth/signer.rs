//! External JWT signer for ServiceAccount tokens: a process on a Unix socket that holds the private
//! key.
//!
//! In: claims. Out: tokens, and the keys that verify them. The keys are refetched according to the
//! signer's refresh hint, and when a token names an unknown key; the last keys remain valid while
//! the signer is unreachable.
//! <https://kubernetes.io/docs/reference/access-authn-authz/service-accounts-admin/>

mod metrics;

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

use anyhow::{Context, anyhow, bail};
use base64::{Engine, engine::general_purpose::URL_SAFE_NO_PAD};
use kontiki_proto::{
    externaljwt::{self as pb, external_jwt_signer_client::ExternalJwtSignerClient},
    plugin,
};
use parking_lot::RwLock;
use prometheus_client::registry::Registry;
use serde::Deserialize;
use tokio_util::sync::CancellationToken;
use tonic::{Code, Response, Status, transport::Channel};

use self::metrics::Metrics;
use super::{claims::Claims, public_key::PublicKey};
use crate::lasting_failures;

/// Timeout of the initial key fetch, including the signer's startup.
const STARTUP_TIMEOUT: Duration = Duration::from_secs(60);
/// Timeout of all other calls.
const CALL_TIMEOUT: Duration = Duration::from_secs(10);
/// Retry delay while the signer is not listening.
const CONNECT_RETRY_DELAY: Duration = Duration::from_millis(100);
/// Retry delay after a failed key refresh.
const REFRESH_RETRY_DELAY: Duration = Duration::from_secs(10);
const KEY_ID_BYTES_MAX: usize = 1024;
/// The lowest acceptable value of the signer's maximum token lifetime.
const LIFETIME_SECONDS_MIN: i64 = 600;

type Client = ExternalJwtSignerClient<Channel>;

/// A client of the external signer, with its cached public keys.
pub struct Signer {
    client: Client,
    cached_keys: RwLock<CachedKeys>,
    /// Serializes key fetches, and holds the last fetch's failure, if any.
    fetching: tokio::sync::Mutex<Option<Failure>>,
    metrics: Metrics,
}

/// The signer's cached verification keys.
#[derive(Clone)]
pub struct CachedKeys {
    pub keys: Arc<Vec<PublicKey>>,
    /// Start time of the fetch; also identifies this key set.
    pub fetched_at: Instant,
    /// The signer's refresh hint.
    pub refresh_hint: Duration,
}

/// A failed key fetch.
struct Failure {
    at: Instant,
    message: String,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Header {
    #[serde(default)]
    alg: String,
    #[serde(default)]
    kid: String,
    #[serde(default)]
    typ: String,
}

impl Signer {
    /// Creates a client that connects lazily to `socket`; a leading `@` denotes an abstract socket.
    /// Must be called within a Tokio runtime.
    #[must_use]
    pub fn new(socket: &Path) -> Self {
        let empty = CachedKeys {
            keys: Arc::default(),
            fetched_at: Instant::now(),
            refresh_hint: Duration::ZERO,
        };
        Self {
            client: Client::new(plugin::channel(socket)),
            cached_keys: RwLock::new(empty),
            fetching: tokio::sync::Mutex::default(),
            metrics: Metrics::default(),
        }
    }

    /// Fetches the initial keys and returns the signer's maximum token lifetime.
    pub async fn initialize(&self, registry: &mut Registry) -> anyhow::Result<Duration> {
        self.metrics.register(registry);
        self.fetch(STARTUP_TIMEOUT).await?;
        let rpc = |mut client: Client| async move { client.metadata(pb::MetadataRequest {}).await };
        let response = self.call("Metadata", CALL_TIMEOUT, CALL_TIMEOUT, rpc).await;
        let seconds = response
            .map_err(|status| anyhow!(plugin::error_message(&status)))?
            .max_token_expiration_seconds;
        match u64::try_from(seconds) {
            Ok(lifetime) if seconds >= LIFETIME_SECONDS_MIN => Ok(Duration::from_secs(lifetime)),
            _ => Err(anyhow!(
                "max token life supported by external-jwt-signer ({seconds}s) is less than \
                 acceptable (min {LIFETIME_SECONDS_MIN}s)"
            )),
        }
    }

    /// Refreshes the keys according to the refresh hint, until shutdown.
    pub async fn refresh_keys(self: Arc<Self>, shutdown: CancellationToken) {
        let mut delay = self.cached_keys().refresh_hint;
        while shutdown.run_until_cancelled(tokio::time::sleep(delay)).await.is_some() {
            let fetched = shutdown.run_until_cancelled(self.fetch(CALL_TIMEOUT)).await;
            if let Some(fetched) = &fetched {
                lasting_failures::JWT_SIGNER.record("", fetched);
            }
            delay = match fetched {
                Some(Err(error)) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "cannot fetch keys from the external JWT signer; keeping the cached keys"
                    );
                    REFRESH_RETRY_DELAY
                }
                _ => self.cached_keys().refresh_hint,
            };
        }
    }

    pub fn cached_keys(&self) -> CachedKeys {
        self.cached_keys.read().clone()
    }

    fn find<T>(&self, id: &str, project: impl Fn(&PublicKey) -> T) -> Option<T> {
        self.cached_keys.read().keys.iter().find(|key| key.id == id).map(project)
    }

    /// Whether the signer has a key with this ID, refetching the keys on a cache miss.
    pub async fn has_key(&self, id: &str) -> bool {
        self.try_has_key(id).await == Some(true)
    }

    /// Like [`Self::has_key`], but returns `None` if the key is not cached and the signer is
    /// unavailable.
    pub async fn try_has_key(&self, id: &str) -> Option<bool> {
        if self.find(id, |_| ()).is_none() {
            self.fetch(CALL_TIMEOUT).await.ok()?;
        }
        Some(self.find(id, |_| ()).is_some())
    }

    /// Returns a signed token with these claims.
    ///
    /// # Errors
    /// The call fails or its response is invalid; the message matches kube-apiserver's.
    pub async fn sign(&self, claims: &Claims) -> anyhow::Result<String> {
        let claims =
            URL_SAFE_NO_PAD.encode(serde_json::to_vec(claims).map_err(anyhow::Error::msg)?);
        let request = pb::SignJwtRequest { claims: claims.clone() };
        let rpc = |mut client: Client| {
            let request = request.clone();
            async move { client.sign(request).await }
        };
        let response = self.call("Sign", CALL_TIMEOUT, CALL_TIMEOUT, rpc).await;
        let code = response.as_ref().err().map(|status| plugin::code_name(status.code()));
        let token = match response {
            Ok(signed) => self.assemble_token(signed, &claims).await,
            Err(status) => Err(anyhow!("while signing jwt: {}", plugin::error_message(&status))),
        };
        self.metrics.record_sign(code.as_deref(), token.is_ok());
        token
    }

    async fn assemble_token(
        &self,
        signed: pb::SignJwtResponse,
        claims: &str,
    ) -> anyhow::Result<String> {
        let id = check_header(&signed.header).context("while validating header")?;
        if self.has_key(&id).await && self.find(&id, |key| key.is_published) == Some(false) {
            bail!(
                "while validating header: key used for signing JWT (kid: {id}) is excluded from \
                 OIDC discovery docs"
            );
        }
        if signed.signature.is_empty() {
            bail!("empty signature returned");
        }
        Ok(format!("{}.{claims}.{}", signed.header, signed.signature))
    }

    /// Fetches the keys, or reuses the result of a concurrent fetch. After a failure, later fetches
    /// do not wait for an unavailable signer, because any client can trigger a fetch by sending a
    /// token with an unknown key ID.
    async fn fetch(&self, call_timeout: Duration) -> anyhow::Result<()> {
        let requested_at = Instant::now();
        let mut last_failure = self.fetching.lock().await;
        if self.cached_keys.read().fetched_at > requested_at {
            return Ok(());
        }
        let retry_timeout = match &*last_failure {
            Some(failure) if failure.at > requested_at => bail!("{}", failure.message),
            Some(_) => Duration::ZERO,
            None => call_timeout,
        };
        let fetched = self.fetch_now(call_timeout, retry_timeout).await;
        *last_failure = fetched
            .as_ref()
            .err()
            .map(|error| Failure { at: Instant::now(), message: format!("{error:#}") });
        fetched
    }

    async fn fetch_now(
        &self,
        call_timeout: Duration,
        retry_timeout: Duration,
    ) -> anyhow::Result<()> {
        let fetched_at = Instant::now();
        let rpc =
            |mut client: Client| async move { client.fetch_keys(pb::FetchKeysRequest {}).await };
        let response = self.call("FetchKeys", call_timeout, retry_timeout, rpc).await;
        let code = response.as_ref().err().map(|status| plugin::code_name(status.code()));
        let parsed = match response {
            Ok(response) => parse_keys(&response, fetched_at),
            Err(status) => Err(anyhow!(
                "while getting externally supported jwt signing keys: {}",
                plugin::error_message(&status)
            )),
        };
        self.metrics.record_fetch(code.as_deref(), parsed.as_ref().ok().map(|(_, time)| *time));
        let (keys, _) = parsed?;
        *self.cached_keys.write() = keys;
        Ok(())
    }

    /// Calls the signer, retrying for up to `retry_timeout` while it is unavailable.
    async fn call<T, F>(
        &self,
        method: &'static str,
        call_timeout: Duration,
        retry_timeout: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let started_at = tokio::time::Instant::now();
        loop {
            let response = plugin::within(
                call_timeout.saturating_sub(started_at.elapsed()),
                call(self.client.clone()),
            )
            .await;
            let code = response.as_ref().err().map_or(Code::Ok, Status::code);
            if code == Code::Unavailable
                && started_at.elapsed() + CONNECT_RETRY_DELAY < retry_timeout
            {
                tokio::time::sleep(CONNECT_RETRY_DELAY).await;
                continue;
            }
            self.metrics.record_call(method, &plugin::code_name(code), started_at.elapsed());
            return response;
        }
    }
}

/// Validates an encoded JWT header and returns its key ID.
fn check_header(text: &str) -> anyhow::Result<String> {
    let text = URL_SAFE_NO_PAD.decode(text).context("while unwrapping header")?;
    let header: Header = serde_json::from_slice(&text).context("while parsing header JSON")?;
    match header {
        Header { typ, .. } if typ != "JWT" => Err(anyhow!("bad type")),
        Header { kid, .. } if kid.is_empty() => Err(anyhow!("key id missing")),
        Header { kid, .. } if kid.len() > KEY_ID_BYTES_MAX => {
            Err(anyhow!("key id longer than 1 kb"))
        }
        Header { alg, kid, .. } if ["RS256", "ES256", "ES384", "ES512"].contains(&alg.as_str()) => {
            Ok(kid)
        }
        Header { alg, .. } => Err(anyhow!("bad signing algorithm {alg:?}")),
    }
}

/// Validates a `FetchKeys` response. Returns the keys and the time at which the signer loaded them.
fn parse_keys(
    response: &pb::FetchKeysResponse,
    fetched_at: Instant,
) -> anyhow::Result<(CachedKeys, SystemTime)> {
    let refresh_hint =
        u64::try_from(response.refresh_hint_seconds).ok().filter(|seconds| *seconds > 0);
    let refresh_hint = refresh_hint.with_context(|| {
        format!("found invalid refresh hint ({}s)", response.refresh_hint_seconds)
    })?;
    if response.keys.is_empty() {
        bail!("found no keys");
    }
    let time = response
        .data_timestamp
        .and_then(|time| SystemTime::try_from(time).ok())
        .context("invalid data timestamp")?;
    let key = |key: &pb::Key| {
        if key.key_id.is_empty() || key.key_id.len() > KEY_ID_BYTES_MAX {
            bail!("found invalid public key id {:?}", key.key_id);
        }
        let public_key = PublicKey::from_spki_der(&key.key)
            .map_err(|error| anyhow!("while parsing external public keys: {error}"))?;
        Ok(public_key.with_id(&key.key_id, !key.exclude_from_oidc_discovery))
    };
    let keys = response.keys.iter().map(key).collect::<anyhow::Result<Vec<_>>>()?;
    Ok((
        CachedKeys {
            keys: Arc::new(keys),
            fetched_at,
            refresh_hint: Duration::from_secs(refresh_hint),
        },
        time,
    ))
}

#[cfg(test)]
mod tests;
