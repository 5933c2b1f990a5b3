//! Pulls an image into the store: its manifest, its configuration, and the layers that the store
//! does not have.
//!
//! Pulls of the same reference run one after another, and concurrent pulls from one registry
//! download a shared layer once.

mod sources;
#[cfg(test)]
mod tests;

use std::{collections::BTreeSet, io, sync::Arc};

use futures::{StreamExt, TryStreamExt, stream};
use oci_client::Reference;
use tokio::sync::Semaphore;

use self::sources::{Resolved, Sources};
use super::{
    ImageConfig, ImageRecord, ImageStore, config,
    ingest::Ingest,
    name,
    registries::Registries,
    registry::{Descriptor, Manifest, Proxies},
};
use crate::{
    key_locks::KeyLocks,
    runtime::{RegistryAuth, RuntimeError},
};

/// Default number of concurrent image pulls, matching the kubelet's default `registryPullQPS`.
pub const DEFAULT_PARALLEL_PULLS: usize = 5;
/// Maximum number of concurrent downloads per pull; containerd's default
/// `max_concurrent_downloads`.
const DOWNLOADS_MAX: usize = 3;
/// Maximum number of layers that one pull downloads or unpacks concurrently. Bounds the thread
/// count and the disk space used by compressed layers.
const LAYERS_IN_PROGRESS_MAX: usize = 5;
const CONFIG_BYTES_MAX: u64 = 4 << 20;

#[derive(Debug, thiserror::Error)]
enum PullError {
    #[error("{0}")]
    Io(#[from] io::Error),
    #[error("{0}")]
    Failed(String),
}

/// Called with an image's ID before the image becomes visible in the store. An error cancels the
/// pull.
pub type BeforeCommit<'a> = dyn Fn(&str) -> io::Result<()> + Sync + 'a;

/// Pulls images into a store.
pub struct Puller {
    store: Arc<ImageStore>,
    registries: Registries,
    proxies: Arc<Proxies>,
    pull_permits: Semaphore,
    reference_locks: KeyLocks,
    layer_locks: KeyLocks,
}

/// The state that the layers of one pull share.
struct Pull<'a> {
    reference: &'a Reference,
    sources: Sources<'a>,
    ingest: Arc<Ingest>,
    download_permits: Semaphore,
}

impl Puller {
    /// `proxy` is the URL of an HTTP proxy for all requests, except to the hosts in `NO_PROXY`.
    /// Without it, `HTTPS_PROXY` and `HTTP_PROXY` apply. At most `pulls_max` images are pulled
    /// concurrently.
    pub fn new(
        store: Arc<ImageStore>,
        registries: Registries,
        proxy: Option<String>,
        pulls_max: usize,
    ) -> Self {
        registries.warnings().iter().for_each(|warning| tracing::warn!("{warning}"));
        Self {
            store,
            registries,
            proxies: Arc::new(Proxies::new(proxy.as_deref(), |name| std::env::var(name).ok())),
            pull_permits: Semaphore::new(pulls_max.min(Semaphore::MAX_PERMITS)),
            reference_locks: KeyLocks::default(),
            layer_locks: KeyLocks::default(),
        }
    }

    /// Pulls an image. Contacts the registry even if the store has the image, because the tag may
    /// have moved or the credentials may be invalid.
    pub async fn pull(
        &self,
        image: &str,
        auth: Option<&RegistryAuth>,
        before_commit: &BeforeCommit<'_>,
    ) -> Result<Arc<ImageRecord>, RuntimeError> {
        let reference = name::parse(image)?;
        let full_name = reference.whole();
        let _exclusive = self.reference_locks.lock(&full_name).await;
        let pulled = Box::pin(self.pull_reference(&reference, auth, before_commit)).await;
        pulled.map_err(|error| {
            RuntimeError::ImagePull(format!(
                "failed to pull and unpack image \"{full_name}\": {error}"
            ))
        })
    }

    async fn pull_reference(
        &self,
        reference: &Reference,
        auth: Option<&RegistryAuth>,
        before_commit: &BeforeCommit<'_>,
    ) -> Result<Arc<ImageRecord>, PullError> {
        let _permit = self.pull_permits.acquire().await.map_err(io::Error::other)?;
        let mut sources = Sources::new(reference, auth, &self.registries, &self.proxies);
        let stored = self
            .store
            .find(&reference.whole())
            .filter(|image| self.store.find_complete(&image.id).is_some());
        let manifest = match sources.resolve(reference, stored.as_ref()).await? {
            Resolved::Manifest(manifest) => manifest,
            Resolved::Unchanged(image) => {
                before_commit(&image.id)?;
                return Ok(image);
            }
        };
        let (image, layers) = fetch_config(reference, &manifest, &sources).await?;
        let ingest = Arc::new(Ingest::new(&self.store, layers.clone()));
        let pull =
            Pull { reference, sources, ingest, download_permits: Semaphore::new(DOWNLOADS_MAX) };
        if self.store.find_complete(&image.id).is_none() {
            let mut seen = BTreeSet::new();
            let distinct: Vec<usize> =
                (0..layers.len()).filter(|index| seen.insert(&layers[*index])).collect();
            let fetch =
                |index: usize| self.fetch_layer(&pull, &manifest.layers[index], &layers[index]);
            stream::iter(distinct)
                .map(Ok)
                .try_for_each_concurrent(LAYERS_IN_PROGRESS_MAX, fetch)
                .await?;
        }
        // From here on the image is stored even if the caller cancels the pull.
        before_commit(&image.id)?;
        let ingest = pull.ingest;
        Ok(tokio::task::spawn_blocking(move || ingest.finish(image))
            .await
            .map_err(io::Error::other)??)
    }

    /// Downloads and unpacks a layer unless the store has it. `layer` is the digest of its
    /// uncompressed contents.
    async fn fetch_layer(
        &self,
        pull: &Pull<'_>,
        blob: &Descriptor,
        layer: &str,
    ) -> Result<(), PullError> {
        // Lock per registry, so that a stalled registry cannot block pulls of the same layer from
        // other registries.
        let _exclusive =
            self.layer_locks.lock(&format!("{} {layer}", pull.reference.registry())).await;
        if pull.ingest.has(layer) {
            return Ok(());
        }
        let file = self.store.staging().new_path();
        let permit = pull.download_permits.acquire().await.map_err(io::Error::other)?;
        // Create the file synchronously: an async create could complete after a cancelled pull has
        // cleaned up, leaking the file.
        let create = || std::fs::File::create(&*file).map(tokio::fs::File::from_std);
        pull.sources.download(blob, create).await.map_err(|error| match error {
            PullError::Io(error) => {
                PullError::Failed(format!("cannot write {}: {error}", file.display()))
            }
            other => other,
        })?;
        drop(permit);
        let ingest = Arc::clone(&pull.ingest);
        let digest = layer.to_owned();
        let unpacked = tokio::task::spawn_blocking(move || ingest.unpack(&digest, &file))
            .await
            .map_err(io::Error::other)?;
        unpacked
            .map_err(|error| PullError::Failed(format!("failed to extract layer {layer}: {error}")))
    }
}

/// Fetches an image's configuration. Returns its record, and the digests of its uncompressed
/// layers.
async fn fetch_config(
    reference: &Reference,
    manifest: &Manifest,
    sources: &Sources<'_>,
) -> Result<(ImageRecord, Vec<String>), PullError> {
    if manifest.config.size > CONFIG_BYTES_MAX {
        return Err(PullError::Failed(format!(
            "its configuration has more than {CONFIG_BYTES_MAX} bytes"
        )));
    }
    let config = sources.download(&manifest.config, || Ok(Vec::new())).await?;
    let layers = config::diff_ids(&config, manifest.layers.len())
        .map_err(|error| PullError::Failed(format!("{error:#}")))?;
    let repository = name::repository(reference);
    let image = ImageRecord {
        id: manifest.config.digest.clone(),
        origin: super::Origin::Pulled,
        tags: name::tagged_name(reference).into_iter().collect(),
        digests: manifest.digests.iter().map(|digest| format!("{repository}@{digest}")).collect(),
        config: ImageConfig::parse(&config)
            .map_err(|error| PullError::Failed(error.to_string()))?,
        ..ImageRecord::default()
    };
    Ok((image, layers))
}
