//! Reloads the client CAs when their files change, so that adding a CA before another one expires needs no restart.
//!
//! In: the CA files. Out: the TLS configuration for the next connection. An invalid file changes nothing.

use std::{
    path::{Path, PathBuf},
    sync::Arc,
};

use kontiki_store::tls::{Stamp, stamp};
use parking_lot::Mutex;
use rustls::server::ResolvesServerCert;

use super::{FrontProxy, Tls, TlsError, server_config};

/// Where authorities stand, as PEM.
pub struct CaFiles {
    /// Who signs certificates of users, unless they are known by tokens alone.
    pub users: Option<PathBuf>,
    /// Who signs those of front proxies, and what is known of these otherwise.
    pub front_proxy: Option<(PathBuf, Arc<FrontProxy>)>,
}

/// How the server speaks TLS, whatever the files say.
pub struct Serving {
    /// Gives its certificate.
    pub resolver: Arc<dyn ResolvesServerCert>,
    /// Whether TLS 1.2 is refused.
    pub only_tls13: bool,
    /// Names of the cipher suites that TLS 1.2 may have; none is all.
    pub cipher_suites: Vec<String>,
}

/// TLS as the files say it at each connection.
pub struct ReloadingTls {
    files: CaFiles,
    serving: Serving,
    last: Mutex<Last>,
}

struct Last {
    /// The files that were read last, whether they were any good or not.
    stamps: [Option<Stamp>; 2],
    /// What the last good ones have said.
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
    /// Reads the files for the first time.
    ///
    /// # Errors
    /// They are not there, or are no authorities.
    pub fn new(files: CaFiles, serving: Serving) -> Result<Arc<Self>, TlsError> {
        // What changes while it is read is read again.
        let stamps = files.stamps();
        let tls = files.tls(&serving)?;
        Ok(Arc::new(Self { files, serving, last: Mutex::new(Last { stamps, tls }) }))
    }

    /// For a connection that begins now.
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
