//! Encryption at rest: objects are stored as the configuration specifies, transparently to the rest
//! of the server.
//!
//! In: an EncryptionConfiguration; a resource, a store key and a value. Out: the stored form of the
//! value, or its plaintext. The format is the same as in Kubernetes, so a cluster can migrate in
//! either direction with its keys. Start reading at [`Encryption`].
//!
//! Invariant: the cache holds only plaintext objects, and no plaintext is written for a resource
//! whose first provider encrypts. Without a configuration, values pass through unchanged and
//! without a copy.

mod chain;
mod cipher;
mod config;
mod error;
mod kms;
mod kms_config;
mod metrics;
mod reload;
mod resources;
#[cfg(test)]
mod tests;

use std::{
    path::PathBuf,
    sync::{Arc, OnceLock},
};

use anyhow::{Context, anyhow};
use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki_api::registry::Resource;
use prometheus_client::registry::Registry;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use crate::storage::key_prefix::KeyPrefix;
pub use chain::Decrypted;
use chain::TransformContext;
pub use config::{ConfigError, Rules};
pub use error::{CipherError, TransformError};
use metrics::Metrics;

#[derive(Clone, Debug)]
pub struct Settings {
    /// Path to the EncryptionConfiguration.
    pub path: PathBuf,
    /// Whether the file is read again when it changes.
    pub automatic_reload: bool,
    /// Name of this server, for metric labels.
    pub server: String,
    /// The store's key prefix. Needed because a ciphertext is bound to its full key.
    pub key_prefix: KeyPrefix,
}

/// Failure to load the encryption configuration at startup.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The file cannot be read.
    #[error("read encryption configuration {0}")]
    Read(PathBuf, #[source] std::io::Error),
    /// The configuration is invalid.
    #[error("{0}")]
    Config(PathBuf, #[source] ConfigError),
}

/// Encrypts and decrypts stored values. Cheap to clone; the default does not encrypt.
#[derive(Clone, Default)]
pub struct Encryption {
    configured: Option<Arc<Configured>>,
}

struct Configured {
    rules: watch::Receiver<Arc<Rules>>,
    metrics: Metrics,
    automatic_reload: bool,
    /// Shared with the task that polls the file; unset without automatic reload.
    reload: OnceLock<Arc<Mutex<reload::Reloader>>>,
    key_prefix: KeyPrefix,
}

impl Encryption {
    /// Loads the configuration and, with `automatic_reload`, polls it for changes.
    pub fn start(
        settings: Settings,
        registry: &mut Registry,
        shutdown: CancellationToken,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(Self::load(settings, registry, shutdown))
    }

    async fn load(
        settings: Settings,
        registry: &mut Registry,
        shutdown: CancellationToken,
    ) -> Result<Self, StartError> {
        let read = tokio::fs::read(&settings.path).await;
        let text = read.map_err(|error| StartError::Read(settings.path.clone(), error))?;
        let rules = Rules::parse(&text)
            .map_err(|error| StartError::Config(settings.path.clone(), error))?;
        let metrics = Metrics::new(&settings.server);
        metrics.register(registry);
        let hash = metrics::hash(&text);
        metrics.reloads.set_active_hash(&hash);
        let activator = Activator {
            rules: watch::channel(Arc::default()).0,
            metrics: metrics.clone(),
            shutdown: shutdown.clone(),
        };
        if let Err(error) = activator.check_providers(&rules).await {
            // Not fatal: a plugin may start after this server.
            tracing::warn!(error = format!("{error:#}"), "KMS provider is unhealthy");
        }
        activator.activate(rules);
        let encryption = Self::new(
            activator.rules.subscribe(),
            metrics,
            settings.automatic_reload,
            settings.key_prefix,
        );
        if let Some(configured) =
            encryption.configured.as_ref().filter(|configured| configured.automatic_reload)
        {
            let reload = configured.reload.get_or_init(|| {
                Arc::new(Mutex::new(reload::Reloader::new(settings.path, hash, activator)))
            });
            tokio::spawn(reload::run(Arc::clone(reload), shutdown));
        }
        Ok(encryption)
    }

    fn new(
        rules: watch::Receiver<Arc<Rules>>,
        metrics: Metrics,
        automatic_reload: bool,
        key_prefix: KeyPrefix,
    ) -> Self {
        Self {
            configured: Some(Arc::new(Configured {
                rules,
                metrics,
                automatic_reload,
                reload: OnceLock::new(),
                key_prefix,
            })),
        }
    }

    /// Reloads the file without waiting for the next poll. On success, its contents are in effect.
    ///
    /// # Errors
    /// Automatic reload is off, or the file is unreadable or invalid.
    pub async fn reload(&self) -> anyhow::Result<()> {
        let reload = self.configured.as_ref().and_then(|configured| configured.reload.get());
        reload
            .context("automatic reload is off")?
            .lock()
            .await
            .reload_if_changed(jiff::Timestamp::now())
            .await
    }

    /// Subscribes to configuration changes. Never fires if encryption is not configured.
    #[must_use]
    pub fn changes(&self) -> Changes {
        Changes(self.configured.as_ref().map(|configured| configured.rules.clone()))
    }

    /// Encrypts a value for storage under `key`.
    pub fn encrypt(
        &self,
        resource: &Resource,
        key: &str,
        value: Bytes,
    ) -> Result<Bytes, TransformError> {
        self.with_chain(resource, key, |chain| match chain {
            Some((chain, context)) => chain.encrypt(&value, context),
            None => Ok(value),
        })
    }

    /// The result of the KMS health check; `None` if the check does not apply.
    #[must_use]
    pub fn health(&self) -> Option<anyhow::Result<()>> {
        let configured = self.configured.as_ref()?;
        let rules = Arc::clone(&configured.rules.borrow());
        let health_errors = rules
            .kms_services
            .iter()
            .enumerate()
            .filter_map(|(index, service)| Some((index, service.health_error()?)));
        let errors = health_errors
            .map(|(index, health_error)| anyhow!("kms-provider-{index}: {health_error}"));

        // A reload may add KMS providers, so with automatic reload the check exists from startup.
        (configured.automatic_reload || !rules.kms_services.is_empty())
            .then(|| error::aggregate(errors))
    }

    /// Decrypts and caches a value's KMS seed, if it has one. Call this before
    /// [`Encryption::decrypt`] for each value.
    pub async fn load_seed(&self, stored: &Bytes) {
        let Some(configured) =
            self.configured.as_ref().filter(|_| stored.starts_with(kms::PREFIX.as_bytes()))
        else {
            return;
        };
        let rules = Arc::clone(&configured.rules.borrow());
        if let Some((service, value)) = rules.kms_service_for(stored) {
            service.load_seed(&value, &configured.metrics.kms).await;
        }
    }

    /// Decrypts a value stored under `key`, converting kube-apiserver's storage encoding to the
    /// native one.
    pub fn decrypt(
        &self,
        resource: &Resource,
        key: &str,
        stored: &Bytes,
    ) -> Result<Decrypted, TransformError> {
        let decrypted = self.with_chain(resource, key, |chain| match chain {
            Some((chain, context)) => chain.decrypt(stored, context),
            None => chain::read_plaintext(stored),
        })?;
        Ok(Decrypted { value: resource.to_native_form(decrypted.value), stale: decrypted.stale })
    }

    fn with_chain<T>(
        &self,
        resource: &Resource,
        key: &str,
        operation: impl FnOnce(Option<(&chain::Chain, TransformContext<'_>)>) -> T,
    ) -> T {
        let Some(configured) = &self.configured else { return operation(None) };
        let stored_as = &resource.stored_as;
        let rules = Arc::clone(&configured.rules.borrow());
        let Some(chain) = rules.chain_for(stored_as.group, stored_as.plural) else {
            return operation(None);
        };
        let name = resources::GroupResource {
            group: stored_as.group.to_owned(),
            resource: stored_as.plural.to_owned(),
        };
        let key = &configured.key_prefix.store_key(key);
        operation(Some((
            chain,
            TransformContext { key, resource: &name.to_string(), metrics: &configured.metrics },
        )))
    }
}

/// Activates configurations.
struct Activator {
    rules: watch::Sender<Arc<Rules>>,
    metrics: Metrics,
    shutdown: CancellationToken,
}

impl Activator {
    /// Runs the initial health check of every KMS provider in `rules`.
    async fn check_providers(&self, rules: &Rules) -> anyhow::Result<()> {
        let checks =
            rules.kms_services.iter().map(|service| service.check_health(&self.metrics.kms));
        let results = futures::future::join_all(checks).await;
        error::aggregate(results.into_iter().filter_map(Result::err))
    }

    /// Activates `rules` and starts polling their KMS providers.
    fn activate(&self, rules: Rules) {
        for service in &rules.kms_services {
            let changes = self.rules.clone();
            // Signal a configuration change, so that subscribers retry unreadable values.
            let wake = move || changes.send_modify(|_| {});
            service.spawn_poller(self.metrics.kms.clone(), wake, self.shutdown.clone());
        }
        self.rules.send_replace(Arc::new(rules));
    }
}

/// A subscription to configuration changes.
pub struct Changes(Option<watch::Receiver<Arc<Rules>>>);

impl Changes {
    /// Waits for the next change. Never completes if no change is possible.
    pub async fn next(&mut self) {
        if let Some(rules) = &mut self.0
            && rules.changed().await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}
