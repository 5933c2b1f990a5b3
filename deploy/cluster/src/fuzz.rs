//! The entry points of `tools/fuzz` for join requests and backups.

use std::{path::Path, sync::LazyLock, time::SystemTime};

use anyhow::{Context, Result};
use kontiki_pki::CertificateAuthority;

use crate::{
    backup::archive, certificates, join_validation, keys, machine, protocol::JoinRequest,
    settings::Settings,
};

/// Decodes and validates a join request as if its token were valid, and signs its key with a
/// throwaway CA.
pub fn join(body: &[u8], settings: &Settings) -> Result<()> {
    static CA: LazyLock<Option<CertificateAuthority>> =
        LazyLock::new(|| CertificateAuthority::generate("fuzz").ok());
    let request: JoinRequest = serde_json::from_slice(body)?;
    let node = &request.node;
    settings.check(&request.settings)?;
    machine::check_name(&node.name)?;
    join_validation::check_addresses(&node.addresses, &[], settings)?;
    let user = certificates::node_user(&node.name);
    let now = SystemTime::now();
    let leaf = certificates::node_leaf(&user, &node.addresses);
    CA.as_ref().context("generate a CA")?.issue(&leaf, &node.public_key, now, now).map(drop)
}

/// Reads the decrypted and decompressed contents of a backup, and writes its snapshot and keys to
/// `directory`.
pub fn backup(contents: &[u8], directory: &Path) -> Result<()> {
    let manifest = archive::read_contents(contents, &directory.join("snapshot"))?;
    manifest.settings.cluster_dns()?;
    join_validation::check_addresses(&manifest.servers, &[], &manifest.settings)?;
    keys::import(directory, manifest.keys.as_bytes())
}
