//! The key management service (KMS) provider: a local plugin holds the key, and this server
//! encrypts with seeds that only the plugin can decrypt.
//!
//! In: values, and the plugin's status. Out: Kubernetes KMS v2 envelopes. One seed is used for all
//! values until the plugin reports another key. If the plugin is unresponsive for too long, writes
//! fail; reads with cached seeds keep working.
//! <https://kubernetes.io/docs/tasks/administer-cluster/kms-provider/>

mod envelope;
pub mod metrics;
mod plugin;
mod seeds;
#[cfg(test)]
mod tests;

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use anyhow::{Context, anyhow};
use bytes::Bytes;
use jiff::{SignedDuration, Timestamp};
use kontiki_proto::kmsv2::{
    DecryptRequest, EncryptRequest, EncryptedDekSourceType, EncryptedObject, StatusResponse,
};
use parking_lot::Mutex;
use prost::Message;
use tokio_util::sync::CancellationToken;

use self::{envelope::DataKey, metrics::Metrics, plugin::Plugin, seeds::SeedCache};
use super::{
    chain::Decrypted,
    error::{TransformError, aggregate},
    metrics::hash,
};
use crate::lasting_failures;

pub use plugin::PluginConfig;

/// Prefix of KMS-encrypted values, followed by the provider name and a colon.
pub const PREFIX: &str = "k8s:enc:kms:v2:";
/// Status poll interval for a healthy plugin.
const HEALTHY_POLL_INTERVAL: Duration = Duration::from_secs(20);
/// Status poll interval for an unhealthy plugin.
const UNHEALTHY_POLL_INTERVAL: Duration = Duration::from_secs(3);
/// How long a seed remains valid for writes after the plugin last confirmed its key ID.
const SEED_TTL: SignedDuration = SignedDuration::from_mins(3);

/// The seed used to encrypt new values.
struct CurrentSeed {
    key: Arc<DataKey>,
    /// Template envelope with empty `encrypted_data`.
    envelope: EncryptedObject,
    expires_at: Timestamp,
}

#[derive(Default)]
struct State {
    current: Option<CurrentSeed>,
    /// The KMS API version that the plugin first reported.
    version: String,
    health_error: Option<String>,
}

/// A KMS provider: the plugin client and its cache of decrypted seeds.
pub struct Service {
    plugin: Plugin,
    state: Mutex<State>,
    seeds: Mutex<SeedCache>,
}

impl Service {
    /// Creates the provider without contacting the plugin.
    pub fn new(address: PluginConfig) -> Self {
        Self { plugin: Plugin::new(address), state: Mutex::default(), seeds: Mutex::default() }
    }

    /// The provider name in the configuration.
    pub fn name(&self) -> &str {
        &self.plugin.config.name
    }

    /// The error from the last health check, if any.
    pub fn health_error(&self) -> Option<String> {
        self.state.lock().health_error.clone()
    }

    /// Encrypts a value into an envelope bound to the store key `store_key`.
    pub fn encrypt(
        &self,
        value: &[u8],
        store_key: &[u8],
        now: Timestamp,
    ) -> Result<Bytes, TransformError> {
        let (key, envelope) = {
            let state = self.state.lock();
            let current = state
                .current
                .as_ref()
                .context("got unexpected nil transformer")
                .map_err(TransformError::kms)?;
            if now > current.expires_at {
                let key = hash(current.envelope.key_id.as_bytes());
                let expires_at = current.expires_at;
                return Err(TransformError::kms(anyhow!(
                    "encryptedDEKSource with keyID hash {key:?} expired at {expires_at:.0} \
                     (current time is {now:.0})"
                )));
            }
            (Arc::clone(&current.key), current.envelope.clone())
        };
        Ok(EncryptedObject { encrypted_data: key.encrypt(value, store_key)?, ..envelope }
            .encode_to_vec()
            .into())
    }

    /// Decrypts an envelope. [`Service::load_seed`] must have cached its seed.
    pub fn decrypt(&self, stored: &Bytes, store_key: &[u8]) -> Result<Decrypted, TransformError> {
        let object = envelope::decode(stored.clone()).map_err(TransformError::kms)?;
        let cached = self.seeds.lock().get(&envelope::source_id(&object));
        let key = cached
            .context("failed to decrypt DEK, error: the DEK source is not in the cache")
            .map_err(TransformError::kms)??;
        let value = key.decrypt(&object.encrypted_data, store_key)?.into();
        let differs = |current: &CurrentSeed| {
            let latest = &current.envelope;
            latest.key_id != object.key_id
                || latest.encrypted_dek_source_type != object.encrypted_dek_source_type
        };
        Ok(Decrypted { value, stale: self.state.lock().current.as_ref().is_some_and(differs) })
    }

    /// Calls the plugin to decrypt an envelope's seed, unless a result or error is already cached.
    pub async fn load_seed(&self, stored: &Bytes, metrics: &Metrics) {
        let Ok(object) = envelope::decode(stored.clone()) else { return };
        let id = envelope::source_id(&object);
        if self.seeds.lock().get(&id).is_some() {
            return;
        }
        let kind = object.encrypted_dek_source_type();
        let request = DecryptRequest {
            ciphertext: object.encrypted_dek_source,
            uid: uuid::Uuid::new_v4().to_string(),
            key_id: object.key_id,
            annotations: object.annotations,
        };
        let decrypted = self.plugin.decrypt(metrics, request).await;
        let decrypted = decrypted.context("failed to decrypt DEK, error");
        let key =
            decrypted.and_then(|response| DataKey::new(kind, &response.plaintext)).map(Arc::new);
        self.cache_seed(id, key.map_err(TransformError::kms), metrics);
    }

    fn cache_seed(&self, id: [u8; 32], key: seeds::DecryptedSeed, metrics: &Metrics) {
        let mut seeds = self.seeds.lock();
        seeds.put(id, key);
        metrics.set_cache_size(self.name(), seeds.len());
    }

    /// Checks the plugin's status, and rotates the seed if its key ID has changed.
    ///
    /// # Errors
    /// The plugin is unhealthy. The current seed remains in use until it expires.
    pub async fn check_health(&self, metrics: &Metrics) -> anyhow::Result<()> {
        let result = self.probe(metrics).await;
        self.state.lock().health_error = result.as_ref().err().map(|error| format!("{error:#}"));
        result
    }

    async fn probe(&self, metrics: &Metrics) -> anyhow::Result<()> {
        let name = self.name();
        let status = self.plugin.status(metrics).await.with_context(|| {
            format!(
                "failed to perform status section of the healthz check for KMS Provider {name}, \
                 error"
            )
        })?;
        let mut errors = self.state.lock().validate_status(&status);
        match envelope::check_key_id(&status.key_id) {
            Err(error) => {
                metrics.record_invalid_key_id(
                    name,
                    if status.key_id.is_empty() { "empty" } else { "too_long" },
                );
                let key_id_hash = if status.key_id.is_empty() {
                    String::new()
                } else {
                    hash(status.key_id.as_bytes())
                };
                errors.push(error.context(format!("got invalid KMSv2 KeyID hash {key_id_hash:?}")));
            }
            Ok(()) => errors.extend(self.renew_seed(&status.key_id, metrics).await.err()),
        }
        aggregate(errors).with_context(|| format!("kmsv2 Provider {name} is not healthy, error"))
    }

    /// Extends the seed's validity if the key ID is unchanged; otherwise generates a new seed.
    async fn renew_seed(&self, key_id: &str, metrics: &Metrics) -> anyhow::Result<()> {
        let now = Timestamp::now();
        let expires_at = now.saturating_add(SEED_TTL).unwrap_or(now);
        {
            let mut state = self.state.lock();
            let previous = state.current.as_ref().map(|current| current.envelope.key_id.clone());
            metrics.record_key_id(self.name(), key_id, previous.as_deref(), now);
            if let Some(current) =
                state.current.as_mut().filter(|current| current.envelope.key_id == key_id)
            {
                current.expires_at = expires_at;
                return Ok(());
            }
        }
        let (key, seed) = DataKey::generate();
        let request = EncryptRequest { plaintext: seed, uid: uuid::Uuid::new_v4().to_string() };
        let uid = request.uid.clone();
        let context = || format!("failed to rotate DEK uid={uid:?}");
        let response = self.plugin.encrypt(metrics, request).await;
        let response = response.context("failed to encrypt DEK, error").with_context(context)?;
        let envelope = EncryptedObject {
            encrypted_data: Bytes::new(),
            key_id: response.key_id,
            encrypted_dek_source: response.ciphertext,
            annotations: response.annotations,
            encrypted_dek_source_type: EncryptedDekSourceType::HkdfSha256XnonceAesGcmSeed.into(),
        };
        envelope::check(&envelope).with_context(context)?;
        if envelope.key_id != key_id {
            let status_hash = hash(key_id.as_bytes());
            let encrypt_hash = hash(envelope.key_id.as_bytes());
            return Err(anyhow!(
                "statusKeyIDHash={status_hash:?}, encryptKeyIDHash={encrypt_hash:?}"
            )
            .context(context()));
        }
        let key = Arc::new(key);
        self.cache_seed(envelope::source_id(&envelope), Ok(Arc::clone(&key)), metrics);
        self.state.lock().current = Some(CurrentSeed { key, envelope, expires_at });
        Ok(())
    }

    /// Spawns a task that polls the plugin until `shutdown` or until the provider is dropped. Calls
    /// `wake` when failed decryptions should be retried.
    pub fn spawn_poller(
        self: &Arc<Self>,
        metrics: Metrics,
        wake: impl Fn() + Send + 'static,
        shutdown: CancellationToken,
    ) {
        let service = Arc::downgrade(self);
        let mut was_healthy = self.health_error().is_none();
        tokio::spawn(async move {
            loop {
                tokio::select! {
                    () = shutdown.cancelled() => return,
                    () = tokio::time::sleep(if was_healthy { HEALTHY_POLL_INTERVAL } else { UNHEALTHY_POLL_INTERVAL }) => {}
                }
                let Some(service) = service.upgrade() else { return };
                let result = service.check_health(&metrics).await;
                lasting_failures::KMS.record(service.name(), &result);
                if let Err(error) = &result {
                    tracing::warn!(
                        provider = service.name(),
                        error = format!("{error:#}"),
                        "KMS provider is unhealthy"
                    );
                }
                let is_healthy = result.is_ok();
                if is_healthy
                    && service.seeds.lock().evict_failed_if_due(Instant::now(), !was_healthy)
                {
                    wake();
                }
                was_healthy = is_healthy;
            }
        });
    }
}

impl State {
    /// Validates the health and API version in a Status response, and returns the errors.
    fn validate_status(&mut self, status: &StatusResponse) -> Vec<anyhow::Error> {
        let mut errors = Vec::new();
        let StatusResponse { version, healthz, .. } = status;
        if healthz != "ok" {
            errors.push(anyhow!("got unexpected healthz status: {healthz}"));
        }
        if !["v2", "v2beta1"].contains(&version.as_str()) {
            errors.push(anyhow!("expected KMSv2 API version v2, got {version}"));
            return errors;
        }
        if self.version.is_empty() {
            self.version.clone_from(version);
        }
        if self.version != *version {
            let first = &self.version;
            errors.push(anyhow!(
                "KMSv2 API version should not change after the initial status response version \
                 {first}, got {version}"
            ));
        }
        errors
    }
}
