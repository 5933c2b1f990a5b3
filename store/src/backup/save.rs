//! Client side of a snapshot: requests it from a member and writes it to a file.

use std::fs::File;
use std::io::{ErrorKind, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use hyper_util::rt::TokioIo;
use kontiki_proto::etcdserverpb as pb;
use pb::maintenance_client::MaintenanceClient;
use tokio::net::UnixStream;
use tonic::transport::{Certificate, Channel, ClientTlsConfig, Endpoint, Identity};

use super::BackupError;
use crate::address::{Address, EndpointUrl};
use crate::limits::PEER_MESSAGE_BYTES_MAX;

/// Connection settings for a member.
#[derive(Clone, Debug, Default)]
pub struct Client {
    /// The member's client URL.
    pub endpoint: String,
    /// Path to the store's CA certificate.
    pub cacert: Option<PathBuf>,
    /// Paths to the client certificate and key.
    pub identity: Option<(PathBuf, PathBuf)>,
}

impl Client {
    /// Saves a snapshot, using a temporary name until it is complete. The file has mode 0600,
    /// because it contains every secret in the store.
    pub async fn save(&self, file: &Path) -> Result<(), BackupError> {
        let channel = self.connect().await?;
        let mut client =
            MaintenanceClient::new(channel).max_decoding_message_size(PEER_MESSAGE_BYTES_MAX);
        let mut chunks =
            client.snapshot(pb::SnapshotRequest {}).await.map_err(Box::new)?.into_inner();
        let mut partial = file.as_os_str().to_owned();
        partial.push(".part");
        let download = async {
            let mut output = File::options()
                .write(true)
                .create(true)
                .truncate(true)
                .mode(0o600)
                .open(&partial)?;
            while let Some(chunk) = chunks.message().await.map_err(Box::new)? {
                output.write_all(&chunk.blob)?;
            }
            output.sync_all()?;
            verify_and_rename(Path::new(&partial), file)
        };
        let result = download.await;
        if result.is_err() {
            drop(std::fs::remove_file(&partial));
        }
        result
    }

    async fn connect(&self) -> Result<Channel, BackupError> {
        let url: Option<EndpointUrl> = self.endpoint.parse().ok();
        let Some(EndpointUrl { address: Address::File(path), tls }) = &url else {
            let endpoint = Endpoint::from_shared(self.endpoint.clone())?;
            return Ok(self.with_tls(endpoint, None)?.connect().await?);
        };
        // The authority is irrelevant on a Unix socket; the scheme selects TLS.
        let endpoint =
            Endpoint::from_static(if *tls { "https://localhost" } else { "http://localhost" });
        let endpoint = self.with_tls(endpoint, url.as_ref().map(EndpointUrl::host))?;
        let path = path.clone();
        let connector = tower::service_fn(move |_| {
            let path = path.clone();
            async move { UnixStream::connect(path).await.map(TokioIo::new) }
        });
        Ok(endpoint.connect_with_connector(connector).await?)
    }

    /// Applies the configured certificates. `host` overrides the URL's host as the expected server
    /// name.
    fn with_tls(&self, endpoint: Endpoint, host: Option<&str>) -> Result<Endpoint, BackupError> {
        let Some(cacert) = &self.cacert else { return Ok(endpoint) };
        let mut tls =
            ClientTlsConfig::new().ca_certificate(Certificate::from_pem(std::fs::read(cacert)?));
        if let Some((cert, key)) = &self.identity {
            tls = tls.identity(Identity::from_pem(std::fs::read(cert)?, std::fs::read(key)?));
        }
        if let Some(host) = host {
            tls = tls.domain_name(host);
        }
        Ok(endpoint.tls_config(tls)?)
    }
}

/// Verifies the download's checksum before renaming it, because the rename may overwrite the last
/// good snapshot.
fn verify_and_rename(partial: &Path, file: &Path) -> Result<(), BackupError> {
    super::check_hash(&mut File::open(partial)?)?;
    std::fs::rename(partial, file)?;
    let Some(dir) = crate::directory::parent(file) else { return Ok(()) };
    // Tolerate write-only directories and file systems that cannot sync directories.
    let tolerated = [ErrorKind::PermissionDenied, ErrorKind::InvalidInput, ErrorKind::Unsupported];
    match File::open(dir).and_then(|dir| dir.sync_all()) {
        Err(error) if tolerated.contains(&error.kind()) => Ok(()),
        synced => Ok(synced?),
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use sha2::{Digest, Sha256};

    use super::*;

    #[test]
    fn only_a_verified_snapshot_replaces_the_existing_file() {
        let directory = tempfile::tempdir().unwrap();
        let partial = directory.path().join("s.db.part");
        let file = directory.path().join("s.db");
        std::fs::write(&file, "good").unwrap();
        let mut snapshot = vec![7_u8; 1024];
        let sum: [u8; 32] = Sha256::digest(&snapshot).into();
        snapshot.extend(sum);
        for length in [0, 512 + 32, 1024] {
            std::fs::write(&partial, &snapshot[..length]).unwrap();
            assert!(verify_and_rename(&partial, &file).is_err(), "{length}");
            assert_eq!(std::fs::read(&file).unwrap(), b"good");
        }
        std::fs::write(&partial, &snapshot).unwrap();
        verify_and_rename(&partial, &file).unwrap();
        assert_eq!(std::fs::read(&file).unwrap(), snapshot);
    }
}
