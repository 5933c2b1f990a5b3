//! The keys in a local cluster's `pki` directory. They are created once, and a restored directory
//! is used as it is.

use std::{fs, path::Path};

use anyhow::{Context, Result};
use kontiki_cluster::revocation::{ADMIN_USER, SUPERVISOR_USER};
use kontiki_host::files::{PUBLIC, SECRET, write_atomically};
use kontiki_pki::{Authority, Leaf, Pair, service_account_key};

/// Name of the file that configures encryption at rest.
pub const ENCRYPTION: &str = "encryption.yaml";

pub struct Keys {
    #[deprecated(note = "cluster=>cluster_ca")]
    pub cluster: Authority,
    #[deprecated(note = "store=>store_ca")]
    pub store: Authority,
    /// Signs the certificate with which servers pass a user's identity to aggregated API servers.
    #[deprecated(note = "front_proxy=>front_proxy_ca")]
    pub front_proxy: Authority,
    pub service_account: ServiceAccountKeys,
    /// The contents of [`ENCRYPTION`].
    pub encryption: String,
    pub administrator: Pair,
}

/// The key pair for ServiceAccount tokens, as PEM.
pub struct ServiceAccountKeys {
    pub private: String,
    pub public: String,
}

impl Keys {
    pub fn read_or_generate(pki: &Path) -> Result<Self> {
        let cluster = Authority::read_or_generate(pki, "ca", "kubernetes")?;
        let store = Authority::read_or_generate(pki, "store-ca", "kontiki-store")?;
        ensure_certificate(
            pki,
            "store-client",
            &store,
            &Leaf { common_name: "store-client", ..Leaf::default() },
        )?;
        let administrator =
            Leaf { common_name: ADMIN_USER, organizations: &["system:masters"], ..Leaf::default() };
        ensure_certificate(
            pki,
            "supervisor",
            &cluster,
            &Leaf { common_name: SUPERVISOR_USER, ..administrator },
        )?;
        Ok(Self {
            administrator: ensure_certificate(pki, "admin", &cluster, &administrator)?,
            front_proxy: Authority::read_or_generate(pki, "front-proxy-ca", "front-proxy-ca")?,
            service_account: ensure_service_account_keys(pki)?,
            encryption: ensure_encryption_configuration(pki)?,
            cluster,
            store,
        })
    }
}

fn ensure_service_account_keys(directory: &Path) -> Result<ServiceAccountKeys> {
    let private = directory.join("service-account.key");
    let public = directory.join("service-account.pub");
    if !private.exists() {
        let key = service_account_key()?;
        write_atomically(&public, key.public_key.as_bytes(), PUBLIC)?;
        write_atomically(&private, key.private_key.as_bytes(), SECRET)?;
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
        write_atomically(&path, text.as_bytes(), SECRET)?;
    }
    fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
}

/// Reads a certificate and its key, or signs and writes them if they do not exist.
pub fn ensure_certificate(
    directory: &Path,
    name: &str,
    ca: &Authority,
    leaf: &Leaf<'_>,
) -> Result<Pair> {
    if directory.join(format!("{name}.key")).exists() {
        return Pair::read(directory, name);
    }
    let pair = ca.sign(leaf)?;
    pair.write(directory, name)?;
    Ok(pair)
}
