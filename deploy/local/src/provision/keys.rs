//! The keys in a local cluster's `pki` directory. They are created once, and a restored directory
//! is used as it is.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use kontiki_cluster::revocation::{ADMIN_USER, SUPERVISOR_USER};
use kontiki_host::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, write_atomically};
use kontiki_pki::{CertificateAuthority, CertificateKeyPair, LeafSubject, service_account_key};

/// Name of the file that configures encryption at rest.
pub const ENCRYPTION: &str = "encryption.yaml";

pub struct Keys {
    pub cluster_ca: CertificateAuthority,
    pub store_ca: CertificateAuthority,
    /// Signs the certificate with which servers pass a user's identity to aggregated API servers.
    pub front_proxy_ca: CertificateAuthority,
    pub service_account: ServiceAccountKeys,
    /// The contents of [`ENCRYPTION`].
    pub encryption: String,
    pub administrator: CertificateKeyPair,
}

/// The key pair for ServiceAccount tokens, as PEM.
pub struct ServiceAccountKeys {
    pub private: String,
    pub public: String,
}

impl Keys {
    pub fn read_or_generate(pki: &Path) -> Result<Self> {
        let cluster = CertificateAuthority::read_or_generate(pki, "ca", "kubernetes")?;
        let store = CertificateAuthority::read_or_generate(pki, "store-ca", "kontiki-store")?;
        ensure_certificate(
            pki,
            "store-client",
            &store,
            &LeafSubject { common_name: "store-client", ..LeafSubject::default() },
        )?;
        let administrator = LeafSubject {
            common_name: ADMIN_USER,
            organizations: &["system:masters"],
            ..LeafSubject::default()
        };
        ensure_certificate(
            pki,
            "supervisor",
            &cluster,
            &LeafSubject { common_name: SUPERVISOR_USER, ..administrator },
        )?;
        Ok(Self {
            administrator: ensure_certificate(pki, "admin", &cluster, &administrator)?,
            front_proxy_ca: CertificateAuthority::read_or_generate(
                pki,
                "front-proxy-ca",
                "front-proxy-ca",
            )?,
            service_account: ensure_service_account_keys(pki)?,
            encryption: ensure_encryption_configuration(pki)?,
            cluster_ca: cluster,
            store_ca: store,
        })
    }
}

fn ensure_service_account_keys(directory: &Path) -> Result<ServiceAccountKeys> {
    let private = directory.join("service-account.key");
    let public = directory.join("service-account.pub");
    if !private.exists() {
        let key = service_account_key()?;
        write_atomically(&public, key.public_key.as_bytes(), PUBLIC_FILE_MODE)?;
        write_atomically(&private, key.private_key.as_bytes(), SECRET_FILE_MODE)?;
    }
    let read =
        |path: &Path| fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
    Ok(ServiceAccountKeys { private: read(&private)?, public: read(&public)? })
}

/// Reads or generates the EncryptionConfiguration that all servers share. Unencrypted Secrets
/// remain readable.
fn ensure_encryption_configuration(directory: &Path) -> Result<String> {
    let path = directory.join(ENCRYPTION);
    if !path.exists() {
        let text = kontiki_pki::encryption_configuration()?;
        write_atomically(&path, text.as_bytes(), SECRET_FILE_MODE)?;
    }
    fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
}

/// Reads a certificate and its key, or signs and writes them if they do not exist.
pub fn ensure_certificate(
    directory: &Path,
    name: &str,
    ca: &CertificateAuthority,
    leaf: &LeafSubject<'_>,
) -> Result<CertificateKeyPair> {
    if directory.join(format!("{name}.key")).exists() {
        return CertificateKeyPair::read(directory, name);
    }
    let pair = ca.sign(leaf)?;
    pair.write(directory, name)?;
    Ok(pair)
}
