//! Reloads certificates when their files change, as etcd does, so that rotation needs no restart.

use std::fs;
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use parking_lot::Mutex;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::CryptoProvider;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use rustls_pki_types::UnixTime;

use super::expiry::{ExpiryStatus, Validity};
use super::{TlsError, chain};

/// A server or client certificate chain and key, whose files are checked for changes at each handshake.
#[derive(Debug)]
pub struct ReloadingCert {
    cert: PathBuf,
    key: PathBuf,
    provider: Arc<CryptoProvider>,
    read: Mutex<Read>,
}

#[derive(Debug)]
struct Read {
    /// Stamps of the files at the last load attempt, successful or not.
    files: Option<[Stamp; 2]>,
    /// The last chain and key that loaded successfully.
    identity: Arc<CertifiedKey>,
    life: Validity,
    /// Expiry status at the last handshake.
    age: ExpiryStatus,
}

/// File metadata for change detection: device, inode, length and mtime (seconds, nanoseconds).
pub type Stamp = (u64, u64, u64, i64, i64);

/// Returns a file's current stamp, or `None` if its metadata is unreadable.
#[must_use]
pub fn stamp(path: &Path) -> Option<Stamp> {
    let file = fs::metadata(path).ok()?;
    Some((file.dev(), file.ino(), file.len(), file.mtime(), file.mtime_nsec()))
}

impl ReloadingCert {
    /// Loads the chain and key. Fails if they are not valid PEM or do not match.
    pub fn new(cert: PathBuf, key: PathBuf, provider: Arc<CryptoProvider>) -> Result<Arc<Self>, TlsError> {
        // Take the stamps first, so that a change during the read triggers a reload.
        let files = files(&cert, &key);
        let identity = read(&cert, &key, &provider)?;
        let read = Read { files, life: Validity::of(&identity), age: ExpiryStatus::Good, identity };
        Ok(Arc::new(Self { cert, key, provider, read: Mutex::new(read) }))
    }

    /// Returns the current chain and key, reloading them if the files changed. Keeps the previous pair if the new chain and key
    /// are invalid or do not match, e.g. when only one file has been updated so far.
    #[must_use]
    pub fn now(&self) -> Arc<CertifiedKey> {
        let files = files(&self.cert, &self.key);
        let mut last = self.read.lock();
        if files != last.files {
            last.files = files;
            match read(&self.cert, &self.key, &self.provider) {
                Ok(identity) => {
                    tracing::info!(cert = %self.cert.display(), "reloaded the certificate after its file changed");
                    last.life = Validity::of(&identity);
                    last.identity = identity;
                }
                Err(error) => tracing::warn!(
                    cert = %self.cert.display(), key = %self.key.display(), %error,
                    "cannot load the changed certificate; keeping the previous one"
                ),
            }
        }
        let age = last.life.age(UnixTime::now());
        if std::mem::replace(&mut last.age, age) != age {
            let cert = self.cert.display();
            match age {
                ExpiryStatus::Good => {}
                ExpiryStatus::Late => tracing::warn!(%cert, "the certificate expires soon: renew it"),
                ExpiryStatus::Over => tracing::warn!(%cert, "the certificate has expired and will be rejected: renew it"),
            }
        }
        last.identity.clone()
    }
}

fn files(cert: &Path, key: &Path) -> Option<[Stamp; 2]> {
    Some([stamp(cert)?, stamp(key)?])
}

fn read(cert: &Path, key: &Path, provider: &CryptoProvider) -> Result<Arc<CertifiedKey>, TlsError> {
    let (chain, private) = chain(cert, key)?;
    Ok(Arc::new(CertifiedKey::from_der(chain, private, provider)?))
}

impl ResolvesServerCert for ReloadingCert {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }
}

impl ResolvesClientCert for ReloadingCert {
    fn resolve(&self, _root_hint_subjects: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(self.now())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
