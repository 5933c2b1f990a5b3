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
use super::{TlsError, chain};

/// A server or client certificate chain and key, whose files are checked for changes at each
/// handshake.
#[derive(Debug)]
pub struct ReloadingCert {
    cert: PathBuf,
    loaded: Reloading<(Arc<CertifiedKey>, Validity)>,
    /// Expiry status at the last handshake.
    age: Mutex<ExpiryStatus>,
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
        Ok(Arc::new(Self { cert, loaded, age: Mutex::default() }))
    }

    /// Returns the current chain and key, reloading them if the files changed. Keeps the previous
    /// pair if the new chain and key are invalid or do not match, e.g. when only one file has been
    /// updated so far.
    #[must_use]
    pub fn now(&self) -> Arc<CertifiedKey> {
        let loaded = self.loaded.now();
        let (identity, life) = &*loaded;
        let age = life.age(UnixTime::now());
        if std::mem::replace(&mut *self.age.lock(), age) != age {
            let cert = self.cert.display();
            match age {
                ExpiryStatus::Good => {}
                ExpiryStatus::Late => {
                    tracing::warn!(%cert, "the certificate expires soon: renew it")
                }
                ExpiryStatus::Over => {
                    tracing::warn!(
                        %cert,
                        "the certificate has expired and will be rejected: renew it",
                    )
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
    let (chain, private) = chain(cert, key)?;
    let identity = CertifiedKey::from_der(chain, private, provider)?;
    let life = Validity::of(&identity);
    Ok((Arc::new(identity), life))
}

impl ResolvesServerCert for ReloadingCert {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }
}

impl ResolvesClientCert for ReloadingCert {
    fn resolve(
        &self,
        _root_hint_subjects: &[&[u8]],
        _schemes: &[SignatureScheme],
    ) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
