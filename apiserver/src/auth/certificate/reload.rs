//! Reloads the client CAs when their files change, so that a CA can be rotated without a restart.
//!
//! In: the CA files. Out: the TLS configuration for the next connection. If a file is invalid, the previous configuration is
//! kept.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_store::tls::{Stamp, stamp};
use parking_lot::Mutex;
use rustls::server::ResolvesServerCert;

use super::{FrontProxy, Tls, TlsError, server_config};

/// Paths of the PEM CA bundles.
pub struct CaFiles {
    /// The client CA; `None` disables client certificate authentication.
    pub users: Option<PathBuf>,
    /// The front proxy CA and the other request header settings.
    pub front_proxy: Option<(PathBuf, Arc<FrontProxy>)>,
}

/// TLS settings that do not depend on the CA files.
pub struct Serving {
    /// Provides the serving certificate.
    pub resolver: Arc<dyn ResolvesServerCert>,
    /// Whether TLS 1.2 is refused.
    pub only_tls13: bool,
    /// Allowed TLS 1.2 cipher suites; empty allows all.
    pub cipher_suites: Vec<String>,
}

/// A TLS configuration that checks the CA files for changes on each connection.
pub struct ReloadingTls {
    files: CaFiles,
    serving: Serving,
    last: Mutex<Last>,
}

struct Last {
    /// File stamps at the last load attempt, successful or not.
    stamps: [Option<Stamp>; 2],
    /// The last valid configuration.
    tls: Tls,
}

impl CaFiles {
    fn stamps(&self) -> [Option<Stamp>; 2] {
        [self.users.as_deref().and_then(stamp), self.front_proxy.as_ref().and_then(|(path, _)| stamp(path))]
    }

    fn tls(&self, serving: &Serving) -> Result<Tls, TlsError> {
        let read = |path: &Path| std::fs::read(path).map_err(|error| TlsError::Read(path.to_owned(), error));
        let front_proxy = self.front_proxy.as_ref().map(|(path, known)| {
            let authority = String::from_utf8_lossy(&read(path)?).into_owned();
            Ok::<_, TlsError>(Arc::new(FrontProxy { authority, ..FrontProxy::clone(known) }))
        });
        let users = self.users.as_deref().map(read).transpose()?;
        server_config(users.as_deref(), front_proxy.transpose()?, serving)
    }
}

impl ReloadingTls {
    /// Loads the initial configuration.
    pub fn new(files: CaFiles, serving: Serving) -> Result<Arc<Self>, TlsError> {
        // Take the stamps first, so that a change during the read triggers a reload.
        let stamps = files.stamps();
        let tls = files.tls(&serving)?;
        Ok(Arc::new(Self { files, serving, last: Mutex::new(Last { stamps, tls }) }))
    }

    /// Returns the configuration for a new connection, reloading it if the files changed.
    #[must_use]
    pub fn now(&self) -> Tls {
        let stamps = self.files.stamps();
        let mut last = self.last.lock();
        if stamps != last.stamps {
            last.stamps = stamps;
            let path = self.files.users.as_deref().map(|path| tracing::field::display(path.display()));
            match self.files.tls(&self.serving) {
                Ok(tls) => {
                    tracing::info!(path, "reloaded the client CAs because their files changed");
                    last.tls = tls;
                }
                Err(error) => tracing::warn!(
                    path,
                    error = &error as &dyn std::error::Error,
                    "cannot reload the client CAs; keeping the previous ones"
                ),
            }
        }
        last.tls.clone()
    }
}
