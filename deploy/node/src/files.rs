//! Helpers for reading configured files. Every error includes the path.

use std::{
    fs,
    os::unix::fs::PermissionsExt,
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, ensure};
use kontiki_host::lasting_failures::{Operation, Scope};
use kontiki_host::reload::Reloading;
use kontiki_store::tls::ReloadingCert;
use rustls::crypto::ring;

/// Paths of a PEM certificate and its private key.
pub type CertKeyPaths = (PathBuf, PathBuf);

pub fn read(path: &Path) -> Result<Vec<u8>> {
    fs::read(path).with_context(|| format!("read {}", path.display()))
}

pub fn read_text(path: &Path) -> Result<String> {
    fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

/// Loads a certificate that is reloaded when its files change, so that a renewal needs no restart.
pub fn reloading_certificate((certificate, key): &CertKeyPaths) -> Result<Arc<ReloadingCert>> {
    let provider = Arc::new(ring::default_provider());
    let loaded = ReloadingCert::new(certificate.clone(), key.clone(), provider);
    loaded.with_context(|| format!("use {} with {}", certificate.display(), key.display()))
}

/// Loads a PEM CA bundle that is reloaded when its file changes.
pub(crate) fn reloading_ca(path: &Path) -> Result<Reloading<String>> {
    let path = path.to_owned();
    Reloading::new(vec![path.clone()], move || -> Result<String> {
        let pem = read_text(&path)?;
        ensure!(
            pem.contains("-----END CERTIFICATE-----"),
            "{} holds no PEM certificate",
            path.display()
        );
        Ok(pem)
    })
}

const RESTRICT: Operation = Operation::new(
    Scope::Process,
    "restrict a data directory to its owner",
    "other users may read it until you run `chmod 700` on it and restart the process",
);

/// Restricts a data directory to its owner: it holds the cluster's objects or the containers'
/// files.
pub fn restrict_to_owner(directory: &Path) {
    if let Err(error) = fs::set_permissions(directory, fs::Permissions::from_mode(0o700)) {
        RESTRICT.fail(&directory.to_string_lossy(), &error);
        tracing::warn!(
            directory = %directory.display(),
            %error,
            "cannot restrict the data directory; other users may read it",
        );
    }
}

/// Flushes the whole file system that contains `path`, which makes a tree of new or moved files
/// durable.
pub fn sync_file_system(path: &Path) -> Result<()> {
    let synced = std::fs::File::open(path).and_then(|file| Ok(nix::unistd::syncfs(file)?));
    synced.with_context(|| format!("sync the file system of {}", path.display()))
}
