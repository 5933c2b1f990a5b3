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
    pub cluster: Authority,
    pub store: Authority,
    /// Signs the certificate with which servers pass a user's identity to aggregated API servers.
    pub front_proxy: Authority,
    /// The private and the public key for ServiceAccount tokens.
    pub service_account: (String, String),
    /// The contents of [`ENCRYPTION`].
    pub encryption: String,
    pub administrator: Pair,
}

impl Keys {
    pub fn read_or_generate(pki: &Path) -> Result<Self> {
        let cluster = Authority::read_or_generate(pki, "ca", "kubernetes")?;
        let store = Authority::read_or_generate(pki, "store-ca", "kontiki-store")?;
        leaf(
            pki,
            "store-client",
            &store,
            &Leaf { common_name: "store-client", ..Leaf::default() },
        )?;
        let administrator =
            Leaf { common_name: ADMIN_USER, organizations: &["system:masters"], ..Leaf::default() };
        leaf(pki, "supervisor", &cluster, &Leaf { common_name: SUPERVISOR_USER, ..administrator })?;
        Ok(Self {
            administrator: leaf(pki, "admin", &cluster, &administrator)?,
            front_proxy: Authority::read_or_generate(pki, "front-proxy-ca", "front-proxy-ca")?,
            service_account: service_account_files(pki)?,
            encryption: encryption_configuration(pki)?,
            cluster,
            store,
        })
    }
}

fn service_account_files(directory: &Path) -> Result<(String, String)> {
    let private = directory.join("service-account.key");
    let public = directory.join("service-account.pub");
    if !private.exists() {
        let (key, public_key) = service_account_key()?;
        write_atomically(&public, public_key.as_bytes(), PUBLIC)?;
        write_atomically(&private, key.as_bytes(), SECRET)?;
    }
    let read =
        |path: &Path| fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
    Ok((read(&private)?, read(&public)?))
}

/// Reads or generates the EncryptionConfiguration that all servers share. Unencrypted Secrets
/// remain readable.
fn encryption_configuration(directory: &Path) -> Result<String> {
    let path = directory.join(ENCRYPTION);
    if !path.exists() {
        let text = kontiki_pki::encryption_configuration()?;
        write_atomically(&path, text.as_bytes(), SECRET)?;
    }
    fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
}

/// Reads a certificate and its key, or signs and writes them if they do not exist.
pub fn leaf(directory: &Path, name: &str, authority: &Authority, leaf: &Leaf<'_>) -> Result<Pair> {
    if directory.join(format!("{name}.key")).exists() {
        return Pair::read(directory, name);
    }
    let pair = authority.sign(leaf)?;
    pair.write(directory, name)?;
    Ok(pair)
}
