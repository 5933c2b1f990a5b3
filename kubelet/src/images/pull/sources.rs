//! Fallback between the endpoints of an image, for its manifest and for each blob.

use std::{cmp::Reverse, io, sync::Arc};

use oci_client::Reference;
use tokio::io::AsyncWrite;
use url::Url;

use super::PullError;
use crate::{
    images::{
        ImageRecord, name,
        registries::Registries,
        registry::{Descriptor, Manifest, Proxies, Registry, RegistryError},
    },
    runtime::RegistryAuth,
};

/// Maximum number of URLs tried for a foreign layer.
const EXTERNAL_URLS_MAX: usize = 3;

/// The endpoints of one pull, in the order in which they are tried.
pub struct Sources<'a>(Vec<Registry<'a>>);

pub enum Resolved {
    /// The reference still names the stored image.
    Unchanged(Arc<ImageRecord>),
    Manifest(Manifest),
}

impl<'a> Sources<'a> {
    pub fn new(
        image: &Reference,
        auth: Option<&RegistryAuth>,
        registries: &'a Registries,
        proxies: &'a Arc<Proxies>,
    ) -> Self {
        let endpoints = registries.endpoints(image).into_iter();
        Self(endpoints.map(|endpoint| Registry::new(endpoint, auth, registries, proxies)).collect())
    }

    /// Resolves a reference at the first endpoint that has it. That endpoint becomes the first
    /// choice for blobs.
    pub async fn resolve(
        &mut self,
        image: &Reference,
        stored: Option<&Arc<ImageRecord>>,
    ) -> Result<Resolved, PullError> {
        let mut failures = Vec::new();
        for (index, registry) in self.0.iter().enumerate() {
            if index + 1 == self.0.len() {
                registry.prefer_retries();
            }
            match resolve_at(registry, image, stored).await {
                Ok(resolved) => {
                    registry.prefer_retries();
                    self.0.rotate_left(index);
                    return Ok(resolved);
                }
                Err(error) => failures.push(log_failure(registry, error)),
            }
        }
        Err(PullError::Failed(format!(
            "failed to resolve reference \"{image}\": {}",
            summarize_failures(&image.whole(), failures)
        )))
    }

    /// Downloads a blob from the first endpoint that serves a valid copy, falling back to the
    /// descriptor's foreign layer URLs. `create` returns an empty writer for each attempt.
    pub async fn download<W: AsyncWrite + Unpin>(
        &self,
        blob: &Descriptor,
        create: impl Fn() -> io::Result<W>,
    ) -> Result<W, PullError> {
        let urls: Vec<Url> = blob
            .urls
            .iter()
            .flatten()
            .filter_map(|url| url.parse().ok())
            .take(EXTERNAL_URLS_MAX)
            .collect();
        let mut locations: Vec<(&Registry, Option<&Url>)> =
            self.0.iter().map(|registry| (registry, None)).collect();
        if let Some(first) = self.0.first() {
            locations.extend(urls.iter().map(|url| (first, Some(url))));
        }
        let mut failures = Vec::new();
        for (registry, external) in locations {
            let mut out = create()?;
            match registry.download(blob, external, &mut out).await {
                Ok(()) => return Ok(out),
                Err(RegistryError::Io(error)) => return Err(error.into()),
                Err(error) => failures.push(log_failure(registry, error)),
            }
        }
        Err(PullError::Failed(format!(
            "failed to download {:.140}: {}",
            blob.digest,
            summarize_failures("blob", failures)
        )))
    }
}

async fn resolve_at(
    registry: &Registry<'_>,
    image: &Reference,
    stored: Option<&Arc<ImageRecord>>,
) -> Result<Resolved, RegistryError> {
    let reference = image.digest().or(image.tag()).unwrap_or("latest");
    if let Some(stored) = stored {
        match registry.resolve(reference).await {
            Ok(Some(digest))
                if stored.digests.contains(&format!("{}@{digest}", name::repository(image))) =>
            {
                return Ok(Resolved::Unchanged(Arc::clone(stored)));
            }
            Err(error) if error.is_unavailable() => return Err(error),
            // Fall back to GET: some registries do not implement HEAD, and a HEAD response has no
            // error details.
            _ => {}
        }
    }
    registry.manifest(reference).await.map(Resolved::Manifest)
}

/// An error and the host of its endpoint.
struct Failure {
    host: String,
    error: RegistryError,
}

fn log_failure(registry: &Registry, error: RegistryError) -> Failure {
    tracing::debug!(endpoint = %registry.root(), %error, "a registry endpoint failed");
    Failure { host: registry.root().authority().to_owned(), error }
}

/// Formats the most relevant error in containerd's wording, followed by the errors of the other
/// endpoints.
fn summarize_failures(subject: &str, mut failures: Vec<Failure>) -> String {
    failures.sort_by_key(|failure| Reverse(failure.error.relevance()));
    let Some((Failure { error: primary, .. }, others)) = failures.split_first() else {
        return "the registry's address is invalid".to_owned();
    };
    let is_missing = |error: &RegistryError| matches!(error, RegistryError::NotFound);
    let message =
        if is_missing(primary) { format!("{subject}: {primary}") } else { primary.to_string() };
    let others = others.iter().filter(|other| !(is_missing(primary) && is_missing(&other.error)));
    let others: Vec<String> =
        others.map(|Failure { host, error }| format!("{host}: {error}")).collect();
    if others.is_empty() {
        message
    } else {
        format!("{message} (other endpoints: {})", others.join("; "))
    }
}
