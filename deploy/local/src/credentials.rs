//! The client certificates in a local cluster's `pki` directory. The administrator's can be
//! revoked; the supervisor's cannot.

use std::sync::Arc;

use anyhow::Result;
use kontiki_cluster::revocation::{self, ADMIN_USER};
use kontiki_host::files::remove_if_exists;
use kontiki_node::files::reloading_certificate;
use kontiki_pki::CertificateAuthority;
use rustls::client::ResolvesClientCert;

use crate::{join, lock, paths::Paths, spec::ClusterSpec};

/// The certificate with which the supervisor and the commands reach the API. A cluster that was
/// last started by a release without revocations has only the administrator's.
pub(crate) fn supervisor_certificate(paths: &Paths) -> Result<Arc<dyn ResolvesClientCert>> {
    let pki = paths.pki();
    let stem = pki.join(if pki.join("supervisor.key").exists() { "supervisor" } else { "admin" });
    Ok(reloading_certificate(&(stem.with_extension("crt"), stem.with_extension("key")))?)
}

/// Replaces the administrator's certificate if any server has it on record as revoked.
pub(crate) fn replace_revoked_administrator(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    let mut earliest = None;
    for server in spec.server_nodes() {
        let saved = revocation::read_saved(&join::state_directory(paths, &server))?;
        earliest = saved.earliest_not_before(ADMIN_USER).max(earliest);
    }
    let Some(earliest) = earliest else { return Ok(()) };
    let _lock = lock::acquire(paths)?;
    let pki = paths.pki();
    if let Some(pair) = revocation::reissue_admin(
        &pki.join("admin.crt"),
        &CertificateAuthority::read(&pki, "ca")?,
        earliest,
    )? {
        // After an interruption, a missing key is generated again, whereas a mismatched one would
        // be kept.
        remove_if_exists(&pki.join("admin.key"))?;
        pair.write(&pki, "admin")?;
    }
    Ok(())
}
