//! Reloads certificate revocation lists (CRLs) when their file changes. As in etcd, a change
//! applies from the next handshake.

use std::sync::Arc;

use parking_lot::Mutex;
use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::{Error, RootCertStore};

use super::{Stamp, TlsFiles, client_verifier, stamp};

/// Provides a client certificate verifier that tracks the CRL file.
#[derive(Debug)]
pub(super) struct Revocation {
    files: TlsFiles,
    roots: Arc<RootCertStore>,
    provider: Arc<CryptoProvider>,
    loaded: Mutex<Option<LoadedVerifier>>,
}

/// The stamp of the last loaded file, and the verifier built from it.
type LoadedVerifier = (Stamp, Arc<dyn ClientCertVerifier>);

impl Revocation {
    /// Returns `None` if no CRL file is configured.
    pub(super) fn from_files(
        files: &TlsFiles,
        roots: Arc<RootCertStore>,
        provider: Arc<CryptoProvider>,
    ) -> Option<Self> {
        files.revoked.is_some().then(|| Self {
            files: files.clone(),
            roots,
            provider,
            loaded: Mutex::new(None),
        })
    }

    /// Returns a verifier for the current CRL file. Fails closed while the file is unreadable,
    /// because any certificate could be revoked.
    pub(super) fn current(&self) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        let file = self.files.revoked.as_deref().and_then(stamp);
        let mut last = self.loaded.lock();
        if let Some((_, verifier)) = last.as_ref().filter(|(loaded, _)| Some(*loaded) == file) {
            return Ok(verifier.clone());
        }
        let verifier =
            client_verifier(&self.files, &self.roots, &self.provider).map_err(|error| {
                Error::General(format!("cannot use the certificate revocation list: {error}"))
            })?;
        *last = file.map(|file| (file, verifier.clone()));
        Ok(verifier)
    }
}
