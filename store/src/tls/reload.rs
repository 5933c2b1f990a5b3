//! Reloads certificates when their files change, as etcd does, so that rotation needs no restart.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use kontiki_host::reload::Reloading;
use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::UnixTime;

use super::expiry::{ExpiryStatus, Validity};
use super::{TlsError, load_chain};

/// A server or client certificate chain and key, whose files are checked for changes at each
/// handshake.
#[derive(Debug)]
pub struct ReloadingCert {
    cert: PathBuf,
    loaded: Reloading<(Arc<CertifiedKey>, Validity)>,
    /// Expiry status at the last handshake.
    status: Mutex<ExpiryStatus>,
}

impl ReloadingCert {
    /// Loads the chain and key. Fails if they are not valid PEM or do not match.
    pub fn new(
        cert: PathBuf,
        key: PathBuf,
        provider: Arc<CryptoProvider>,
    ) -> Result<Arc<Self>, TlsError> {
        let file = cert.clone();
        let loaded =
            Reloading::new(vec![cert.clone(), key.clone()], move || read(&file, &key, &provider))?;
        Ok(Arc::new(Self { cert, loaded, status: Mutex::default() }))
    }

    /// Returns the current chain and key, reloading them if the files changed. Keeps the previous
    /// pair if the new chain and key are invalid or do not match, e.g. when only one file has been
    /// updated so far.
    #[must_use]
    pub fn current(&self) -> Arc<CertifiedKey> {
        let loaded = self.loaded.current();
        let (identity, validity) = &*loaded;
        let status = validity.status(UnixTime::now());
        if std::mem::replace(&mut *self.status.lock(), status) != status {
            let cert = self.cert.display();
            match status {
                ExpiryStatus::Valid => {}
                ExpiryStatus::RenewalDue => {
                    tracing::warn!(%cert, "the certificate expires soon: renew it");
                }
                ExpiryStatus::Expired => {
                    tracing::warn!(
                        %cert,
                        "the certificate has expired and will be rejected: renew it",
                    );
                }
            }
        }
        identity.clone()
    }
}

fn read(
    cert: &Path,
    key: &Path,
    provider: &CryptoProvider,
) -> Result<(Arc<CertifiedKey>, Validity), TlsError> {
    let (chain, private) = load_chain(cert, key)?;
    let identity = CertifiedKey::from_der(chain, private, provider)?;
    let validity = Validity::from_key(&identity);
    Ok((Arc::new(identity), validity))
}

impl ResolvesServerCert for ReloadingCert {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }
}

impl ResolvesClientCert for ReloadingCert {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.current())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
