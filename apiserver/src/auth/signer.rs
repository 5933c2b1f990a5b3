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

/// Timeout of the initial key fetch, including the signer's startup.
const BEGIN_DEADLINE: Duration = Duration::from_secs(60);
/// Timeout of all other calls.
const DEADLINE: Duration = Duration::from_secs(10);
/// Retry delay while the signer is not listening.
const PAUSE: Duration = Duration::from_millis(100);
/// Retry delay after a failed key refresh.
const RETRY: Duration = Duration::from_secs(10);
const KEY_ID_BYTES_MAX: usize = 1024;
/// The lowest acceptable value of the signer's maximum token lifetime.
const LIFE_SECONDS_MIN: i64 = 600;

type Client = ExternalJwtSignerClient<Channel>;

/// A client of the external signer, with its cached public keys.
pub struct Signer {
    client: Client,
    known: RwLock<CachedKeys>,
    /// Serializes key fetches, and holds the last fetch's failure, if any.
    fetching: tokio::sync::Mutex<Option<Failure>>,
    metrics: Metrics,
}

/// The signer's cached verification keys.
#[derive(Clone)]
pub struct CachedKeys {
    pub keys: Arc<Vec<PublicKey>>,
    /// Start time of the fetch; also identifies this key set.
    pub since: Instant,
    /// The signer's refresh hint.
    pub life: Duration,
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
        let nothing =
            CachedKeys { keys: Arc::default(), since: Instant::now(), life: Duration::ZERO };
        Self {
            client: Client::new(plugin::channel(socket)),
            known: RwLock::new(nothing),
            fetching: tokio::sync::Mutex::default(),
            metrics: Metrics::default(),
        }
    }

    /// Fetches the initial keys and returns the signer's maximum token lifetime.
    pub async fn begin(&self, registry: &mut Registry) -> anyhow::Result<Duration> {
        self.metrics.register(registry);
        self.fetch(BEGIN_DEADLINE).await?;
        let ask = |mut client: Client| async move { client.metadata(pb::MetadataRequest {}).await };
        let answer = self.call("Metadata", DEADLINE, DEADLINE, ask).await;
        let seconds = answer
            .map_err(|status| anyhow!(plugin::error_message(&status)))?
            .max_token_expiration_seconds;
        match u64::try_from(seconds) {
            Ok(life) if seconds >= LIFE_SECONDS_MIN => Ok(Duration::from_secs(life)),
            _ => Err(anyhow!(
                "max token life supported by external-jwt-signer ({seconds}s) is less than \
                 acceptable (min {LIFE_SECONDS_MIN}s)"
            )),
        }
    }

    /// Refreshes the keys according to the refresh hint, until shutdown.
    pub async fn follow(self: Arc<Self>, shutdown: CancellationToken) {
        let mut rest = self.known().life;
        while shutdown.run_until_cancelled(tokio::time::sleep(rest)).await.is_some() {
            let fetched = shutdown.run_until_cancelled(self.fetch(DEADLINE)).await;
            rest = match fetched {
                Some(Err(error)) => {
                    tracing::warn!(
                        error = format!("{error:#}"),
                        "cannot fetch keys from the external JWT signer; keeping the cached keys"
                    );
                    RETRY
                }
                _ => self.known().life,
            };
        }
    }

    pub fn known(&self) -> CachedKeys {
        self.known.read().clone()
    }

    fn find<T>(&self, id: &str, project: impl Fn(&PublicKey) -> T) -> Option<T> {
        self.known.read().keys.iter().find(|key| key.id == id).map(project)
    }

    /// Whether the signer has a key with this ID, refetching the keys on a cache miss.
    pub async fn has(&self, id: &str) -> bool {
        self.look_up(id).await == Some(true)
    }

    /// Like [`Self::has`], but returns `None` if the key is not cached and the signer is
    /// unavailable.
    pub async fn look_up(&self, id: &str) -> Option<bool> {
        if self.find(id, |_| ()).is_none() {
            self.fetch(DEADLINE).await.ok()?;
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
        let ask = |mut client: Client| {
            let request = request.clone();
            async move { client.sign(request).await }
        };
        let answer = self.call("Sign", DEADLINE, DEADLINE, ask).await;
        let code = answer.as_ref().err().map(|status| plugin::code_name(status.code()));
        let token = match answer {
            Ok(signed) => self.assembled(signed, &claims).await,
            Err(status) => Err(anyhow!("while signing jwt: {}", plugin::error_message(&status))),
        };
        self.metrics.signed(code.as_deref(), token.is_ok());
        token
    }

    async fn assembled(&self, signed: pb::SignJwtResponse, claims: &str) -> anyhow::Result<String> {
        let id = check_header(&signed.header).context("while validating header")?;
        if self.has(&id).await && self.find(&id, |key| key.is_published) == Some(false) {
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
    async fn fetch(&self, deadline: Duration) -> anyhow::Result<()> {
        let wanted = Instant::now();
        let mut failed = self.fetching.lock().await;
        if self.known.read().since > wanted {
            return Ok(());
        }
        let timeout = match &*failed {
            Some(failure) if failure.at > wanted => bail!("{}", failure.message),
            Some(_) => Duration::ZERO,
            None => deadline,
        };
        let fetched = self.fetch_now(deadline, timeout).await;
        *failed = fetched
            .as_ref()
            .err()
            .map(|error| Failure { at: Instant::now(), message: format!("{error:#}") });
        fetched
    }

    async fn fetch_now(&self, deadline: Duration, timeout: Duration) -> anyhow::Result<()> {
        let since = Instant::now();
        let ask =
            |mut client: Client| async move { client.fetch_keys(pb::FetchKeysRequest {}).await };
        let answer = self.call("FetchKeys", deadline, timeout, ask).await;
        let code = answer.as_ref().err().map(|status| plugin::code_name(status.code()));
        let read = match answer {
            Ok(answer) => read(&answer, since),
            Err(status) => Err(anyhow!(
                "while getting externally supported jwt signing keys: {}",
                plugin::error_message(&status)
            )),
        };
        self.metrics.fetched(code.as_deref(), read.as_ref().ok().map(|(_, time)| *time));
        let (keys, _) = read?;
        *self.known.write() = keys;
        Ok(())
    }

    /// Calls the signer, retrying for up to `timeout` while it is unavailable.
    async fn call<T, F>(
        &self,
        method: &'static str,
        deadline: Duration,
        timeout: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let begun = tokio::time::Instant::now();
        loop {
            let answer =
                plugin::within(deadline.saturating_sub(begun.elapsed()), call(self.client.clone()))
                    .await;
            let code = answer.as_ref().err().map_or(Code::Ok, Status::code);
            if code == Code::Unavailable && begun.elapsed() + PAUSE < timeout {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            self.metrics.called(method, &plugin::code_name(code), begun.elapsed());
            return answer;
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
fn read(
    answer: &pb::FetchKeysResponse,
    since: Instant,
) -> anyhow::Result<(CachedKeys, SystemTime)> {
    let life = u64::try_from(answer.refresh_hint_seconds).ok().filter(|seconds| *seconds > 0);
    let life = life.with_context(|| {
        format!("found invalid refresh hint ({}s)", answer.refresh_hint_seconds)
    })?;
    if answer.keys.is_empty() {
        bail!("found no keys");
    }
    let time = answer
        .data_timestamp
        .and_then(|time| SystemTime::try_from(time).ok())
        .context("invalid data timestamp")?;
    let key = |key: &pb::Key| {
        if key.key_id.is_empty() || key.key_id.len() > KEY_ID_BYTES_MAX {
            bail!("found invalid public key id {:?}", key.key_id);
        }
        let known = PublicKey::of_der(&key.key)
            .map_err(|error| anyhow!("while parsing external public keys: {error}"))?;
        Ok(known.called(&key.key_id, !key.exclude_from_oidc_discovery))
    };
    let keys = answer.keys.iter().map(key).collect::<anyhow::Result<Vec<_>>>()?;
    Ok((CachedKeys { keys: Arc::new(keys), since, life: Duration::from_secs(life) }, time))
}

#[cfg(test)]
mod tests;
