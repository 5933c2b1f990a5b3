//! Reloads the client CAs when their files change, so that a CA can be rotated without a restart.
//!
//! In: the CA files. Out: the TLS configuration for the next connection. If a file is invalid, the
//! previous configuration is kept.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_host::reload::Reloading;
use rustls::server::ResolvesServerCert;

use super::{FrontProxy, Tls, TlsError, server_config};

/// Paths of the PEM CA bundles.
pub struct CaFiles {
    /// The client CA; `None` disables client certificate authentication.
    pub client_ca: Option<PathBuf>,
    /// The front proxy CA and the other request header settings.
    pub front_proxy: Option<(PathBuf, Arc<FrontProxy>)>,
}

/// TLS settings that do not depend on the CA files.
pub struct ServingOptions {
    /// Provides the serving certificate.
    pub resolver: Arc<dyn ResolvesServerCert>,
    /// Whether TLS 1.2 is refused.
    pub only_tls13: bool,
    /// Allowed TLS 1.2 cipher suites; empty allows all.
    pub cipher_suites: Vec<String>,
}

/// A TLS configuration that checks the CA files for changes on each connection.
pub struct ReloadingTls(Reloading<Tls>);

impl CaFiles {
    fn load(&self, serving: &ServingOptions) -> Result<Tls, TlsError> {
        let read = |path: &Path| {
            std::fs::read(path).map_err(|error| TlsError::Read(path.to_owned(), error))
        };
        let front_proxy = self.front_proxy.as_ref().map(|(path, settings)| {
            let ca_bundle = String::from_utf8_lossy(&read(path)?).into_owned();
            Ok::<_, TlsError>(Arc::new(FrontProxy { ca_bundle, ..FrontProxy::clone(settings) }))
        });
        let client_ca = self.client_ca.as_deref().map(read).transpose()?;
        server_config(client_ca.as_deref(), front_proxy.transpose()?, serving)
    }
}

impl ReloadingTls {
    /// Loads the initial configuration.
    pub fn new(files: CaFiles, serving: ServingOptions) -> Result<Arc<Self>, TlsError> {
        let paths = files
            .client_ca
            .iter()
            .chain(files.front_proxy.iter().map(|(path, _)| path))
            .cloned()
            .collect();
        Ok(Arc::new(Self(Reloading::new(paths, move || files.load(&serving))?)))
    }

    /// Returns the configuration for a new connection, reloading it if the files changed.
    #[must_use]
    pub fn current(&self) -> Tls {
        Tls::clone(&self.0.current())
    }
}
