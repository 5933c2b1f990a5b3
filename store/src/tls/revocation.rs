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
    read: Mutex<Option<Read>>,
}

/// The stamp of the last loaded file, and the verifier built from it.
type Read = (Stamp, Arc<dyn ClientCertVerifier>);

impl Revocation {
    /// Returns `None` if no CRL file is configured.
    pub(super) fn of(
        files: &TlsFiles,
        roots: Arc<RootCertStore>,
        provider: Arc<CryptoProvider>,
    ) -> Option<Self> {
        files.revoked.is_some().then(|| Self {
            files: files.clone(),
            roots,
            provider,
            read: Mutex::new(None),
        })
    }

    /// Returns a verifier for the current CRL file. Fails closed while the file is unreadable,
    /// because any certificate could be revoked.
    pub(super) fn now(&self) -> Result<Arc<dyn ClientCertVerifier>, Error> {
        let file = self.files.revoked.as_deref().and_then(stamp);
        let mut last = self.read.lock();
        if let Some((_, verifier)) = last.as_ref().filter(|(read, _)| Some(*read) == file) {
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
