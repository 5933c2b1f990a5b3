//! External JWT signer for ServiceAccount tokens: a process on a Unix socket that holds the private key.
//!
//! In: claims. Out: tokens, and the keys that verify them. The keys are refetched according to the signer's refresh hint, and
//! when a token names an unknown key; the last keys remain valid while the signer is unreachable.
//! <https://kubernetes.io/docs/reference/access-authn-authz/service-accounts-admin/>

mod metrics;

use std::{
    path::Path,
    sync::Arc,
    time::{Duration, Instant, SystemTime},
};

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

/// How long it has to begin.
const BEGIN_DEADLINE: Duration = Duration::from_secs(60);
/// How long it has for anything else.
const DEADLINE: Duration = Duration::from_secs(10);
/// When a signer that does not listen is called again.
const PAUSE: Duration = Duration::from_millis(100);
/// When keys that could not be fetched are asked for again.
const RETRY: Duration = Duration::from_secs(10);
/// Longest name of a key.
const KEY_ID_BYTES_MAX: usize = 1024;
/// Shortest life of tokens that a signer has to grant.
const LIFE_SECONDS_MIN: i64 = 600;

type Client = ExternalJwtSignerClient<Channel>;

/// A signer.
pub struct Signer {
    client: Client,
    known: RwLock<Known>,
    /// Held by whoever fetches keys: why that failed the last time.
    fetching: tokio::sync::Mutex<Option<Failure>>,
    metrics: Metrics,
}

/// What verifies its tokens.
#[derive(Clone)]
pub struct Known {
    /// The keys.
    pub keys: Arc<Vec<PublicKey>>,
    /// When they were asked for; other keys have another time.
    pub since: Instant,
    /// How long they are good.
    pub life: Duration,
}

/// Keys that could not be fetched.
struct Failure {
    at: Instant,
    why: String,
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
    /// The one that listens on a socket; an `@` at the beginning stands for a socket without a file. Nothing is connected yet. To
    /// be called where tokio runs.
    #[must_use]
    pub fn new(socket: &Path) -> Self {
        let nothing = Known { keys: Arc::default(), since: Instant::now(), life: Duration::ZERO };
        Self {
            client: Client::new(plugin::channel(socket)),
            known: RwLock::new(nothing),
            fetching: tokio::sync::Mutex::default(),
            metrics: Metrics::default(),
        }
    }

    /// Waits for its keys, and says how long its tokens may live at most.
    ///
    /// # Errors
    /// It does not answer, or its answers make no sense.
    pub async fn begin(&self, registry: &mut Registry) -> Result<Duration, String> {
        self.metrics.register(registry);
        self.fetch(BEGIN_DEADLINE).await?;
        let ask = |mut client: Client| async move { client.metadata(pb::MetadataRequest {}).await };
        let answer = self.call("Metadata", DEADLINE, DEADLINE, ask).await;
        let seconds = answer.map_err(|status| plugin::error_message(&status))?.max_token_expiration_seconds;
        match u64::try_from(seconds) {
            Ok(life) if seconds >= LIFE_SECONDS_MIN => Ok(Duration::from_secs(life)),
            _ => Err(format!(
                "max token life supported by external-jwt-signer ({seconds}s) is less than acceptable (min {LIFE_SECONDS_MIN}s)"
            )),
        }
    }

    /// Fetches the keys again whenever it is time.
    pub async fn follow(self: Arc<Self>, shutdown: CancellationToken) {
        let mut rest = self.known().life;
        while shutdown.run_until_cancelled(tokio::time::sleep(rest)).await.is_some() {
            let fetched = shutdown.run_until_cancelled(self.fetch(DEADLINE)).await;
            rest = match fetched {
                Some(Err(error)) => {
                    tracing::warn!(error, "cannot fetch keys from the external JWT signer; keeping the cached keys");
                    RETRY
                }
                _ => self.known().life,
            };
        }
    }

    /// What is known now.
    pub fn known(&self) -> Known {
        self.known.read().clone()
    }

    fn find<T>(&self, id: &str, told: impl Fn(&PublicKey) -> T) -> Option<T> {
        self.known.read().keys.iter().find(|key| key.id == id).map(told)
    }

    /// Whether a key is known, if need be after the signer was asked for it.
    pub async fn has(&self, id: &str) -> bool {
        self.find(id, |_| ()).is_some() || self.fetch(DEADLINE).await.is_ok() && self.find(id, |_| ()).is_some()
    }

    /// A token with these claims.
    ///
    /// # Errors
    /// In kube-apiserver's words.
    pub async fn sign(&self, claims: &Claims) -> Result<String, String> {
        let claims = URL_SAFE_NO_PAD.encode(serde_json::to_vec(claims).map_err(|error| error.to_string())?);
        let request = pb::SignJwtRequest { claims: claims.clone() };
        let ask = |mut client: Client| {
            let request = request.clone();
            async move { client.sign(request).await }
        };
        let answer = self.call("Sign", DEADLINE, DEADLINE, ask).await;
        let code = answer.as_ref().err().map(|status| plugin::code_name(status.code()));
        let token = match answer {
            Ok(signed) => self.assembled(signed, &claims).await,
            Err(status) => Err(format!("while signing jwt: {}", plugin::error_message(&status))),
        };
        self.metrics.signed(code.as_deref(), token.is_ok());
        token
    }

    async fn assembled(&self, signed: pb::SignJwtResponse, claims: &str) -> Result<String, String> {
        let id = check_header(&signed.header).map_err(|why| format!("while validating header: {why}"))?;
        if self.has(&id).await && self.find(&id, |key| key.is_published) == Some(false) {
            return Err(format!(
                "while validating header: key used for signing JWT (kid: {id}) is excluded from OIDC discovery docs"
            ));
        }
        if signed.signature.is_empty() {
            return Err("empty signature returned".to_owned());
        }
        Ok(format!("{}.{claims}.{}", signed.header, signed.signature))
    }

    /// Fetches the keys, unless somebody else has since this was wanted, or has failed to. Anybody can send tokens with keys that
    /// are not known: only the first waits for a signer that does not listen.
    async fn fetch(&self, deadline: Duration) -> Result<(), String> {
        let wanted = Instant::now();
        let mut failed = self.fetching.lock().await;
        if self.known.read().since > wanted {
            return Ok(());
        }
        let patience = match &*failed {
            Some(failure) if failure.at > wanted => return Err(failure.why.clone()),
            Some(_) => Duration::ZERO,
            None => deadline,
        };
        let fetched = self.fetch_now(deadline, patience).await;
        *failed = fetched.as_ref().err().map(|why| Failure { at: Instant::now(), why: why.clone() });
        fetched
    }

    async fn fetch_now(&self, deadline: Duration, patience: Duration) -> Result<(), String> {
        let since = Instant::now();
        let ask = |mut client: Client| async move { client.fetch_keys(pb::FetchKeysRequest {}).await };
        let answer = self.call("FetchKeys", deadline, patience, ask).await;
        let code = answer.as_ref().err().map(|status| plugin::code_name(status.code()));
        let read = match answer {
            Ok(answer) => read(&answer, since),
            Err(status) => {
                Err(format!("while getting externally supported jwt signing keys: {}", plugin::error_message(&status)))
            }
        };
        self.metrics.fetched(code.as_deref(), read.as_ref().ok().map(|(_, time)| *time));
        *self.known.write() = read?.0;
        Ok(())
    }

    /// Calls it, and waits so long for it where it does not listen yet.
    async fn call<T, F>(
        &self,
        method: &'static str,
        deadline: Duration,
        patience: Duration,
        call: impl Fn(Client) -> F,
    ) -> Result<T, Status>
    where
        F: Future<Output = Result<Response<T>, Status>>,
    {
        let begun = tokio::time::Instant::now();
        loop {
            let answer = plugin::within(deadline.saturating_sub(begun.elapsed()), call(self.client.clone())).await;
            let code = answer.as_ref().err().map_or(Code::Ok, Status::code);
            if code == Code::Unavailable && begun.elapsed() + PAUSE < patience {
                tokio::time::sleep(PAUSE).await;
                continue;
            }
            self.metrics.called(method, &plugin::code_name(code), begun.elapsed());
            return answer;
        }
    }
}

/// The name of the key in a token's first part, if that is one that tokens may have.
fn check_header(text: &str) -> Result<String, String> {
    let text = URL_SAFE_NO_PAD.decode(text).map_err(|error| format!("while unwrapping header: {error}"))?;
    let header: Header = serde_json::from_slice(&text).map_err(|error| format!("while parsing header JSON: {error}"))?;
    match header {
        Header { typ, .. } if typ != "JWT" => Err("bad type".to_owned()),
        Header { kid, .. } if kid.is_empty() => Err("key id missing".to_owned()),
        Header { kid, .. } if kid.len() > KEY_ID_BYTES_MAX => Err("key id longer than 1 kb".to_owned()),
        Header { alg, kid, .. } if ["RS256", "ES256", "ES384", "ES512"].contains(&alg.as_str()) => Ok(kid),
        Header { alg, .. } => Err(format!("bad signing algorithm {alg:?}")),
    }
}

/// The keys in an answer, and when their signer has heard of them.
fn read(answer: &pb::FetchKeysResponse, since: Instant) -> Result<(Known, SystemTime), String> {
    let life = u64::try_from(answer.refresh_hint_seconds).ok().filter(|seconds| *seconds > 0);
    let life = life.ok_or_else(|| format!("found invalid refresh hint ({}s)", answer.refresh_hint_seconds))?;
    if answer.keys.is_empty() {
        return Err("found no keys".to_owned());
    }
    let time = answer.data_timestamp.and_then(|time| SystemTime::try_from(time).ok()).ok_or("invalid data timestamp")?;
    let key = |key: &pb::Key| {
        if key.key_id.is_empty() || key.key_id.len() > KEY_ID_BYTES_MAX {
            return Err(format!("found invalid public key id {:?}", key.key_id));
        }
        let known = PublicKey::of_der(&key.key).map_err(|error| format!("while parsing external public keys: {error}"))?;
        Ok(known.called(&key.key_id, !key.exclude_from_oidc_discovery))
    };
    let keys = answer.keys.iter().map(key).collect::<Result<Vec<_>, String>>()?;
    Ok((Known { keys: Arc::new(keys), since, life: Duration::from_secs(life) }, time))
}

#[cfg(test)]
mod tests;
