//! Resolves a tag or a digest to the image manifest for this machine.
//! <https://github.com/opencontainers/image-spec/blob/main/manifest.md>

use http::{HeaderMap, HeaderValue, Method, header};
use serde::Deserialize;

use super::{
    Registry, RegistryError,
    platform::{self, Platform},
    transport::{header_text, read_body},
};
use crate::images::digest::Hasher;

/// Maximum manifest size: twice the size that registries are required to accept.
const MANIFEST_BYTES_MAX: usize = 8 << 20;
/// Maximum nesting depth of indexes.
const NESTING_MAX: usize = 4;
/// Maximum number of platforms listed in an error message.
const LISTED_PLATFORMS_MAX: usize = 16;
const MEDIA_TYPES: &str = "application/vnd.oci.image.index.v1+json, \
                           application/vnd.oci.image.manifest.v1+json, \
                           application/vnd.docker.distribution.manifest.list.v2+json, \
                           application/vnd.docker.distribution.manifest.v2+json, */*";

/// A reference to a blob or to another manifest.
#[derive(Debug, Default, Deserialize)]
pub struct Descriptor {
    pub digest: String,
    /// Size in bytes.
    pub size: u64,
    /// The URLs of a foreign layer, outside the registry.
    pub urls: Option<Vec<String>>,
    platform: Option<Platform>,
}

/// The manifest of an image for one platform.
#[derive(Debug)]
pub struct Manifest {
    pub config: Descriptor,
    /// The layers, lowest first.
    pub layers: Vec<Descriptor>,
    /// The digests of the enclosing indexes, outermost first, followed by the manifest's digest.
    pub digests: Vec<String>,
}

/// An index or a manifest, distinguished by the fields present because `mediaType` is optional.
#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Document {
    schema_version: Option<u64>,
    manifests: Option<Vec<Descriptor>>,
    config: Option<Descriptor>,
    layers: Option<Vec<Descriptor>>,
}

impl Registry<'_> {
    /// The digest that a tag or digest resolves to, if the registry reports it. Docker Hub does not
    /// count this as a pull.
    pub async fn resolve(&self, reference: &str) -> Result<Option<String>, RegistryError> {
        let response = self.request(Method::HEAD, "manifests", reference, accept_header()).await?;
        Ok(header_text(&response, "docker-content-digest").map(str::to_owned))
    }

    /// Fetches the manifest for this machine's platform. Each document requested by digest is
    /// verified against that digest.
    pub async fn manifest(&self, reference: &str) -> Result<Manifest, RegistryError> {
        let mut reference = reference.to_owned();
        let mut digests = Vec::new();
        for _ in 0..=NESTING_MAX {
            let body = self.manifest_body(&reference).await?;
            let mut hasher = Hasher::for_digest(&reference);
            hasher.update(&body);
            let digest = hasher.finish();
            let is_tag = digests.is_empty() && !reference.contains(':');
            if !is_tag && digest != reference {
                return Err(RegistryError::Invalid(format!(
                    "manifest {reference:.140} has the digest {digest}"
                )));
            }
            digests.push(digest);
            let invalid =
                |problem: &str| RegistryError::Invalid(format!("invalid manifest: {problem:.200}"));
            match serde_json::from_slice(&body).map_err(|error| invalid(&error.to_string()))? {
                Document { config: Some(config), layers, .. } => {
                    return Ok(Manifest { config, layers: layers.unwrap_or_default(), digests });
                }
                Document { manifests: Some(entries), .. } => {
                    reference = select(&entries)?.digest.clone();
                }
                Document { schema_version: Some(1), .. } => {
                    return Err(invalid(
                        "Docker's schema 1 is not supported; rebuild and push the image with a \
                         current tool",
                    ));
                }
                Document { .. } => {
                    return Err(invalid("it is neither an image manifest nor an index"));
                }
            }
        }
        Err(RegistryError::Invalid(format!("more than {NESTING_MAX} nested indexes")))
    }

    /// Fetches a manifest, retrying once if reading the body is interrupted.
    async fn manifest_body(&self, reference: &str) -> Result<Vec<u8>, RegistryError> {
        let request = || self.request(Method::GET, "manifests", reference, accept_header());
        match read_body(request().await?, MANIFEST_BYTES_MAX).await {
            Err(RegistryError::Transport(_)) => {
                read_body(request().await?, MANIFEST_BYTES_MAX).await
            }
            result => result,
        }
    }
}

fn accept_header() -> HeaderMap {
    [(header::ACCEPT, HeaderValue::from_static(MEDIA_TYPES))].into_iter().collect()
}

fn select(entries: &[Descriptor]) -> Result<&Descriptor, RegistryError> {
    let platforms = entries.iter().map(|entry| entry.platform.as_ref());
    let supported = platform::supported();
    platform::select(platforms.clone(), &supported).map(|index| &entries[index]).ok_or_else(|| {
        let offered: Vec<String> =
            platforms.flatten().take(LISTED_PLATFORMS_MAX).map(Platform::to_string).collect();
        let native = &supported[0];
        let offered = offered.join(", ");
        RegistryError::Invalid(format!(
            "no match for platform in manifest: the node is {native}, the image has [{offered}]"
        ))
    })
}
