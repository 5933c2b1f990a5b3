//! The keys that all servers share: four CAs, the ServiceAccount signing key and the encryption
//! key.

use std::{collections::BTreeMap, path::Path};

use anyhow::{Context, Result};
use kontiki_host::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, remove_if_exists, write_atomically};
use kontiki_node::files::read_text;
use kontiki_pki::CertificateAuthority;

/// The CA that signs API server and user certificates. It is the only CA that clients trust.
pub const CA: &str = "ca";
/// Signs node certificates. A node chooses its IP SANs, so a separate CA keeps it from
/// impersonating an API server.
pub const NODE_CA: &str = "node-ca";
/// Signs the store members' certificates, so that node and user certificates give no access to the
/// store.
pub const STORE_CA: &str = "store-ca";
/// Signs the client certificate for aggregated API servers.
pub const FRONT_PROXY_CA: &str = "front-proxy-ca";
/// During a rotation, the former [`CA`], which signs the API's certificate until the operator
/// confirms.
pub const SERVING_CA: &str = "serving-ca";
/// The file stem and the common name of each CA.
pub const CA_NAMES: [(&str, &str); 4] = [
    (CA, "kubernetes"),
    (NODE_CA, "kontiki-nodes"),
    (STORE_CA, "kontiki-store"),
    (FRONT_PROXY_CA, "front-proxy-ca"),
];
/// Further keys that verify ServiceAccount tokens.
pub const SERVICE_ACCOUNT_PUBLIC: &str = "service-account.rotation.pub";
/// The hashes with which tokens pinned the cluster's earlier CAs, one per line.
pub const FORMER_PINS: &str = "former-pins";
pub const SERVICE_ACCOUNT_KEY: &str = "service-account.key";
pub const ENCRYPTION: &str = "encryption.yaml";

const FILES: [&str; 10] = [
    "ca.crt",
    "ca.key",
    "node-ca.crt",
    "node-ca.key",
    "store-ca.crt",
    "store-ca.key",
    "front-proxy-ca.crt",
    "front-proxy-ca.key",
    SERVICE_ACCOUNT_KEY,
    ENCRYPTION,
];
/// Files that a rotation of the CAs creates.
const OPTIONAL_FILES: [&str; 2] = [SERVICE_ACCOUNT_PUBLIC, FORMER_PINS];

/// The permissions of the file `name`.
pub fn file_mode(name: &str) -> u32 {
    if name.ends_with(".crt") { PUBLIC_FILE_MODE } else { SECRET_FILE_MODE }
}

/// The certificate that signs, of a CA's bundle.
pub fn first_certificate(bundle: &str) -> &str {
    bundle.split_inclusive("-----END CERTIFICATE-----\n").next().unwrap_or_default()
}

/// The CA that signs the API's certificate.
pub fn serving_ca(pki: &Path) -> Result<CertificateAuthority> {
    CertificateAuthority::read(
        pki,
        if pki.join(format!("{SERVING_CA}.key")).exists() { SERVING_CA } else { CA },
    )
}

/// Creates the keys that `pki` lacks.
pub fn generate(pki: &Path) -> Result<()> {
    for (name, common_name) in CA_NAMES {
        CertificateAuthority::read_or_generate(pki, name, common_name)?;
    }
    if !pki.join(SERVICE_ACCOUNT_KEY).exists() {
        write_atomically(
            &pki.join(SERVICE_ACCOUNT_KEY),
            kontiki_pki::service_account_key()?.private_key.as_bytes(),
            SECRET_FILE_MODE,
        )?;
    }
    if !pki.join(ENCRYPTION).exists() {
        write_atomically(
            &pki.join(ENCRYPTION),
            kontiki_pki::encryption_configuration()?.as_bytes(),
            SECRET_FILE_MODE,
        )?;
    }
    Ok(())
}

/// Replaces the store's CA, so that former members cannot connect to this server's store.
pub fn replace_store_ca(pki: &Path) -> Result<()> {
    remove_if_exists(&pki.join("store-ca.key"))?;
    CertificateAuthority::read_or_generate(pki, STORE_CA, "kontiki-store").map(drop)
}

/// The keys as one JSON object, from file name to contents.
pub fn export(pki: &Path) -> Result<Vec<u8>> {
    export_with(pki, &[])
}

/// Like [`export`], but reads each file named in `overrides` from the given path instead of from
/// `pki`.
pub fn export_with(pki: &Path, overrides: &[(&str, &Path)]) -> Result<Vec<u8>> {
    let read = |name: &str| match overrides.iter().find(|(overrides, _)| *overrides == name) {
        Some((_, path)) => read_text(path),
        None => read_text(&pki.join(name)),
    };
    let names =
        FILES.into_iter().chain(OPTIONAL_FILES.into_iter().filter(|name| pki.join(name).exists()));
    let files = names.map(|name| Ok((name, read(name)?))).collect::<Result<BTreeMap<_, _>>>()?;
    Ok(serde_json::to_vec(&files)?)
}

/// Writes a bundle from [`export`] to `pki`.
pub fn import(pki: &Path, bundle: &[u8]) -> Result<()> {
    let files: BTreeMap<String, String> =
        serde_json::from_slice(bundle).context("decode the cluster's keys")?;
    for name in
        FILES.into_iter().chain(OPTIONAL_FILES.into_iter().filter(|name| files.contains_key(*name)))
    {
        let contents =
            files.get(name).with_context(|| format!("the cluster's keys lack {name}"))?;
        write_atomically(&pki.join(name), contents.as_bytes(), file_mode(name))?;
    }
    Ok(())
}
