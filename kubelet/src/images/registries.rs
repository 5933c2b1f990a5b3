//! Registry configuration in the format of k3s' `registries.yaml`: mirrors, rewrites, credentials
//! and TLS.
//!
//! Maps an image reference to the endpoints that are tried in order, the registry's own endpoint
//! last. <https://docs.k3s.io/installation/private-registry>

mod address;
mod bundle;
pub mod containerd;
mod file;
mod rewrite;
#[cfg(test)]
mod tests;
mod tls;
mod yaml;

use std::{
    collections::BTreeMap,
    io,
    path::{Path, PathBuf},
};

use oci_client::Reference;
use url::Url;

use self::{address::Address, rewrite::Rewrite};
pub(super) use self::{address::is_loopback, tls::Tls};
use crate::runtime::RegistryAuth;

/// Key of the entry that applies to every host without an entry of its own.
const WILDCARD: &str = "*";

/// A validated `registries.yaml`, with the contents of the TLS files that it references.
#[derive(Clone, Debug, Default)]
pub struct Registries {
    /// Mirrors, keyed by the registry host in image names.
    mirrors: BTreeMap<String, Mirror>,
    /// Credentials and TLS settings, keyed by endpoint host.
    configs: BTreeMap<String, HostConfig>,
    warnings: Vec<String>,
}

#[derive(Clone, Debug, Default)]
struct Mirror {
    endpoints: Vec<Address>,
    rewrites: Vec<Rewrite>,
}

#[derive(Clone, Debug, Default)]
pub(super) struct HostConfig {
    pub auth: Option<RegistryAuth>,
    pub tls: Option<Tls>,
}

impl HostConfig {
    /// Fills in a missing `auth` or `tls` from `other`.
    fn or(self, other: Self) -> Self {
        Self { auth: self.auth.or(other.auth), tls: self.tls.or(other.tls) }
    }
}

/// Why a configuration is rejected. Each message includes its cause, and none includes a
/// credential.
#[derive(Debug, thiserror::Error)]
pub enum RegistriesError {
    /// The file is missing, unreadable or not text.
    #[error("cannot read {0}: {1}")]
    Read(PathBuf, io::Error),
    /// An error in the contents of a file.
    #[error("{0}: {1}")]
    File(PathBuf, Box<Self>),
    /// The text is not YAML.
    #[error("invalid YAML: {0}")]
    Syntax(serde_norway::Error),
    /// The path of a key, and what is wrong with its value.
    #[error("{0}: {1}")]
    Invalid(String, String),
}

/// One location of an image's repository.
#[derive(Clone, Debug)]
pub(super) struct Endpoint {
    /// Root of the registry API, usually ending in `/v2`.
    pub root: Url,
    /// For a loopback registry of unknown scheme: the root with the other scheme.
    pub alternate: Option<Url>,
    /// The repository, after rewrites.
    pub repository: String,
    /// For a mirror: the registry in the image's name, sent as the `ns` query parameter.
    pub namespace: Option<String>,
    pub auth: Option<RegistryAuth>,
    pub tls: Option<Tls>,
}

impl Registries {
    /// Reads and validates a file. Relative paths in it are resolved against its directory.
    pub fn read(path: &Path) -> Result<Self, RegistriesError> {
        let text = std::fs::read(path)
            .and_then(yaml::decode)
            .map_err(|error| RegistriesError::Read(path.to_owned(), error))?;
        let parsed = Self::parse(&text, path.parent().unwrap_or(Path::new("")));
        let mut registries =
            parsed.map_err(|error| RegistriesError::File(path.to_owned(), Box::new(error)))?;
        registries
            .warnings
            .iter_mut()
            .for_each(|warning| *warning = format!("{}: {warning}", path.display()));
        Ok(registries)
    }

    /// Validates a configuration and loads its TLS files. Relative paths are resolved against
    /// `directory`.
    pub fn parse(text: &str, directory: &Path) -> Result<Self, RegistriesError> {
        file::parse(&yaml::parse_documents(text).map_err(RegistriesError::Syntax)?, directory)
    }

    /// Merges `other` into this configuration. On conflict, `other` replaces a registry's whole
    /// mirror entry; a host's `auth` and `tls` are replaced independently.
    pub fn merge(&mut self, other: Self) {
        self.mirrors.extend(other.mirrors);
        for (host, config) in other.configs {
            let existing = self.configs.remove(&host).unwrap_or_default();
            self.configs.insert(host, config.or(existing));
        }
        self.warnings.extend(other.warnings);
    }

    /// Settings that k3s accepts but that have no effect, as messages for the user.
    pub fn warnings(&self) -> &[String] {
        &self.warnings
    }

    /// The endpoints of an image, in the order in which they are tried.
    pub(super) fn endpoints(&self, image: &Reference) -> Vec<Endpoint> {
        let registry = image.registry().to_ascii_lowercase();
        let mirror = address::aliases(&registry)
            .into_iter()
            .chain([WILDCARD])
            .find_map(|name| self.mirrors.get(name));
        let default = Address::default_for_registry(&registry);
        let mut endpoints: Vec<Endpoint> = Vec::new();
        for address in mirror.into_iter().flat_map(|mirror| &mirror.endpoints).chain(&default) {
            let matching_default = default.as_ref().filter(|default| default.is_same(address));
            let rewrites = mirror
                .filter(|_| matching_default.is_none())
                .map_or(&[][..], |mirror| &mirror.rewrites);
            let config = self
                .host_config(&address.root)
                .or_else(|| self.configs.get(WILDCARD).cloned())
                .unwrap_or_default();
            let alternate = matching_default.unwrap_or(address).alternate.clone();
            for root in address.roots() {
                let endpoint = Endpoint {
                    root,
                    alternate: alternate.clone(),
                    repository: rewrite::apply(rewrites, image.repository()),
                    namespace: (!address::aliases(&registry).contains(&&*address.host))
                        .then(|| image.registry().to_owned()),
                    auth: address.auth.clone().or_else(|| config.auth.clone()),
                    tls: config.tls.clone(),
                };
                if !endpoints.iter().any(|earlier| {
                    earlier.root == endpoint.root && earlier.repository == endpoint.repository
                }) {
                    endpoints.push(endpoint);
                }
            }
        }
        endpoints
    }

    /// The entry that names a URL's host, with or without the scheme's default port. The wildcard
    /// is not considered.
    pub(super) fn host_config(&self, url: &Url) -> Option<HostConfig> {
        let host = url.host_str()?;
        let with_port = format!("{host}:{}", url.port_or_known_default()?);
        let without_port = if url.port().is_none() { address::aliases(host) } else { Vec::new() };
        let names = [with_port.as_str()].into_iter().chain(without_port);
        names.filter_map(|name| self.configs.get(name).cloned()).reduce(HostConfig::or)
    }
}

/// Compares configurations by the output of `bundle`, so TLS files are compared by contents and
/// warnings are ignored.
impl PartialEq for Registries {
    fn eq(&self, other: &Self) -> bool {
        self.bundle(Path::new("")) == other.bundle(Path::new(""))
    }
}

impl Eq for Registries {}
