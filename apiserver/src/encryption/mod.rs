//! Encryption at rest: objects are stored as the configuration specifies, transparently to the rest of the server.
//!
//! In: an EncryptionConfiguration; a resource, a store key and a value. Out: the stored form of the value, or its plaintext. The
//! format is Kubernetes', so a cluster can migrate in either direction with its keys. Start reading at [`Encryption`].
//!
//! Invariant: the cache holds only plaintext objects, and the store holds no plaintext object of a resource whose first provider
//! encrypts. Without a configuration, values pass through unchanged and without a copy.

mod chain;
mod cipher;
mod config;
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

use bytes::Bytes;
use futures::future::BoxFuture;
use kontiki_api::registry::Resource;
use prometheus_client::registry::Registry;
use tokio::sync::{Mutex, watch};
use tokio_util::sync::CancellationToken;

use crate::storage::root::Root;
pub use chain::Opened;
use chain::Place;
pub use config::{ConfigError, Rules};
use metrics::Metrics;

/// Where the configuration is, and how it is kept.
#[derive(Clone, Debug)]
pub struct Settings {
    /// The file.
    pub path: PathBuf,
    /// Whether the file is read again when it changes.
    pub automatic_reload: bool,
    /// Name of this server, for its counters.
    pub server: String,
    /// What keys begin with in the store: a value is bound to its key.
    pub root: Root,
}

/// Why encryption cannot begin.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The file cannot be read.
    #[error("read encryption configuration {0}")]
    Read(PathBuf, #[source] std::io::Error),
    /// What it says cannot be used.
    #[error("{0}")]
    Config(PathBuf, #[source] ConfigError),
}

/// Turns values into stored ones and back. Cheap to clone; the default stores them as they are.
#[derive(Clone, Default)]
pub struct Encryption {
    configured: Option<Arc<Configured>>,
}

struct Configured {
    rules: watch::Receiver<Arc<Rules>>,
    metrics: Metrics,
    reloads: bool,
    /// Shared with the task that polls the file; unset without automatic reload.
    reload: OnceLock<Arc<Mutex<reload::Reload>>>,
    root: Root,
}

impl Encryption {
    /// Reads the configuration, and reads it again whenever it changes if that is asked for.
    ///
    /// # Errors
    /// It cannot be read, or breaks its rules.
    pub fn start(
        settings: Settings,
        registry: &mut Registry,
        shutdown: CancellationToken,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(Self::read(settings, registry, shutdown))
    }

    async fn read(settings: Settings, registry: &mut Registry, shutdown: CancellationToken) -> Result<Self, StartError> {
        let read = tokio::fs::read(&settings.path).await;
        let text = read.map_err(|error| StartError::Read(settings.path.clone(), error))?;
        let rules = Rules::parse(&text).map_err(|error| StartError::Config(settings.path.clone(), error))?;
        let metrics = Metrics::new(&settings.server);
        metrics.register(registry);
        let hash = metrics::hash(&text);
        metrics.reloads.in_force(&hash);
        let force = Force { rules: watch::channel(Arc::default()).0, metrics: metrics.clone(), shutdown: shutdown.clone() };
        if let Err(error) = force.prime(&rules).await {
            // Plugins may start after this server; what needs them waits.
            tracing::warn!(error, "KMS provider is unhealthy");
        }
        force.put(rules);
        let encryption = Self::of(force.rules.subscribe(), metrics, settings.automatic_reload, settings.root);
        if let Some(configured) = encryption.configured.as_ref().filter(|configured| configured.reloads) {
            let reload = configured.reload.get_or_init(|| Arc::new(Mutex::new(reload::Reload::new(settings.path, hash, force))));
            tokio::spawn(reload::run(Arc::clone(reload), shutdown));
        }
        Ok(encryption)
    }

    fn of(rules: watch::Receiver<Arc<Rules>>, metrics: Metrics, reloads: bool, root: Root) -> Self {
        Self { configured: Some(Arc::new(Configured { rules, metrics, reloads, reload: OnceLock::new(), root })) }
    }

    /// Reloads the file without waiting for the next poll. On success, its contents are in effect.
    ///
    /// # Errors
    /// Automatic reload is off, or the file is unreadable or invalid.
    pub async fn reload(&self) -> Result<(), String> {
        let reload = self.configured.as_ref().and_then(|configured| configured.reload.get());
        reload.ok_or("automatic reload is off")?.lock().await.look(jiff::Timestamp::now()).await
    }

    /// Wakes when another configuration is in force; never without one.
    #[must_use]
    pub fn changes(&self) -> Changes {
        Changes(self.configured.as_ref().map(|configured| configured.rules.clone()))
    }

    /// A value as it is stored under a key.
    ///
    /// # Errors
    /// The provider cannot encrypt it.
    pub fn seal(&self, resource: &Resource, key: &str, value: Bytes) -> Result<Bytes, String> {
        self.with(resource, key, |chain| match chain {
            Some((chain, place)) => chain.seal(&value, place),
            None => Ok(value),
        })
    }

    /// What is wrong with key management services; `None` where the server has no check of them.
    #[must_use]
    pub fn health(&self) -> Option<Result<(), String>> {
        let configured = self.configured.as_ref()?;
        let rules = Arc::clone(&configured.rules.borrow());
        let problems = rules.services.iter().enumerate().filter_map(|(index, service)| Some((index, service.problem()?)));
        let words = kms::joined(problems.map(|(index, problem)| format!("kms-provider-{index}: {problem}")).collect());
        // A configuration that may come to name such services has their check from the beginning.
        (configured.reloads || !rules.services.is_empty()).then(|| words.map_or(Ok(()), Err))
    }

    /// Has decrypted what [`Encryption::open`] needs for a value: asked before it, for each value.
    pub async fn unlock(&self, stored: &Bytes) {
        let Some(configured) = self.configured.as_ref().filter(|_| stored.starts_with(kms::PREFIX.as_bytes())) else { return };
        let rules = Arc::clone(&configured.rules.borrow());
        if let Some((service, value)) = rules.service_of(stored) {
            service.unlock(&value, &configured.metrics.kms).await;
        }
    }

    /// A value that was stored under a key, as it was; one that a kube-apiserver has stored in its own form, as this server does.
    ///
    /// # Errors
    /// No provider can read it.
    pub fn open(&self, resource: &Resource, key: &str, stored: &Bytes) -> Result<Opened, String> {
        let opened = self.with(resource, key, |chain| match chain {
            Some((chain, place)) => chain.open(stored, place),
            None => chain::open_plain(stored),
        })?;
        Ok(Opened { value: resource.to_native_form(opened.value), stale: opened.stale })
    }

    fn with<T>(&self, resource: &Resource, key: &str, act: impl FnOnce(Option<(&chain::Chain, Place<'_>)>) -> T) -> T {
        let Some(configured) = &self.configured else { return act(None) };
        let stored_as = &resource.stored_as;
        let rules = Arc::clone(&configured.rules.borrow());
        let Some(chain) = rules.of(stored_as.group, stored_as.plural) else { return act(None) };
        let name = resources::GroupResource { group: stored_as.group.to_owned(), resource: stored_as.plural.to_owned() };
        let key = &configured.root.stored(key);
        act(Some((chain, Place { key, resource: &name.to_string(), metrics: &configured.metrics })))
    }
}

/// Puts configurations in force.
struct Force {
    rules: watch::Sender<Arc<Rules>>,
    metrics: Metrics,
    shutdown: CancellationToken,
}

impl Force {
    /// Asks all key management services of a configuration how they are.
    async fn prime(&self, rules: &Rules) -> Result<(), String> {
        let checks = rules.services.iter().map(|service| service.check(&self.metrics.kms));
        let checked = futures::future::join_all(checks).await;
        kms::joined(checked.into_iter().filter_map(Result::err).collect()).map_or(Ok(()), Err)
    }

    /// From now on this one holds; its services are asked again and again.
    fn put(&self, rules: Rules) {
        for service in &rules.services {
            let changes = self.rules.clone();
            // Whoever could not read a value looks again, as after a change.
            let wake = move || changes.send_modify(|_| {});
            service.keep(self.metrics.kms.clone(), wake, self.shutdown.clone());
        }
        self.rules.send_replace(Arc::new(rules));
    }
}

/// Changes of the configuration, as one hears of them.
pub struct Changes(Option<watch::Receiver<Arc<Rules>>>);

impl Changes {
    /// Waits for the next; for ever where none can come.
    pub async fn next(&mut self) {
        if let Some(rules) = &mut self.0
            && rules.changed().await.is_ok()
        {
            return;
        }
        std::future::pending::<()>().await;
    }
}
