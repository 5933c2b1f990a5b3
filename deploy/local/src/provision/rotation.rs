//! Makes the cluster's `pki` directory and the user's kubeconfig track the servers' files through
//! `kontiki cert rotate-ca`.
//!
//! Invariant: once a server has joined, CAs are copied only from the servers to the host.

use std::{
    fs,
    path::{Path, PathBuf},
    time::SystemTime,
};

use anyhow::{Context, Result};
use kontiki_host::{
    files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, write_atomically},
    reload::{Stamp, stamps},
};
use kontiki_node::files::read_text;
use kontiki_pki::{CertificateAuthority, CertificateKeyPair, LeafSubject};
use rcgen::{KeyPair, PublicKeyData};
use x509_parser::pem::Pem;

use crate::{
    join, kubeconfig,
    lock::{self, Lock},
    paths::Paths,
    spec::ClusterSpec,
};

/// A CA, and the client certificates in `pki` that it signs.
struct CaFiles {
    name: &'static str,
    leaves: &'static [&'static str],
}

const CAS: [CaFiles; 3] = [
    CaFiles { name: "ca", leaves: &["admin", "supervisor"] },
    CaFiles { name: "store-ca", leaves: &["store-client"] },
    CaFiles { name: "front-proxy-ca", leaves: &[] },
];
const SERVICE_ACCOUNT_KEY: &str = "service-account.key";

/// The `pki` directories of the servers that have joined.
fn sources(paths: &Paths, spec: &ClusterSpec) -> Vec<PathBuf> {
    let joined = spec.server_nodes().into_iter().filter(|server| join::has_joined(paths, server));
    joined.map(|server| join::state_directory(paths, &server).join("pki")).collect()
}

/// Updates `pki` and the kubeconfig if the servers' files differ from the stamps in `synced`. Does
/// nothing while a command holds the cluster's lock.
pub(crate) fn sync(
    paths: &Paths,
    spec: &ClusterSpec,
    synced: &mut Vec<Option<Stamp>>,
) -> Result<()> {
    let mut files = Vec::new();
    for source in sources(paths, spec) {
        files.extend(
            CAS.iter()
                .flat_map(|CaFiles { name, .. }| [format!("{name}.crt"), format!("{name}.key")])
                .map(|name| source.join(name)),
        );
        files.push(source.join(SERVICE_ACCOUNT_KEY));
    }
    let current = stamps(&files);
    if current == *synced {
        return Ok(());
    }
    let Some(lock) = lock::try_acquire(paths) else { return Ok(()) };
    copy_from_servers(paths, spec, &lock)?;
    // A kubeconfig that cannot be written is not retried, because waiting for its lock would stall
    // the supervisor.
    *synced = current;
    let ca = read_text(&paths.pki().join("ca.crt"))?;
    let admin = CertificateKeyPair::read(&paths.pki(), "admin")?;
    kubeconfig::refresh(&kubeconfig::default_path()?, &spec.context(), &ca, &admin)
        .context("update the kubeconfig; run `kontiki up`")
}

/// Copies the servers' CAs and ServiceAccount key to `pki`, and reissues the client certificates of
/// a replaced CA.
pub(super) fn copy_from_servers(paths: &Paths, spec: &ClusterSpec, _lock: &Lock) -> Result<()> {
    copy(&sources(paths, spec), &paths.pki())
}

/// The latest write wins: no server enters a stage of a rotation before all have completed the
/// previous one.
fn copy(sources: &[PathBuf], pki: &Path) -> Result<()> {
    for CaFiles { name, leaves } in CAS {
        let pairs = sources.iter().filter_map(|source| {
            Some((
                modification_time(&source.join(format!("{name}.crt"))),
                CertificateKeyPair::read(source, name).ok()?,
            ))
        });
        let consistent = pairs.filter(|(_, pair)| key_matches_certificate(pair).unwrap_or(false));
        let Some((_, pair)) = consistent.max_by_key(|(time, _)| *time) else { continue };
        pair.write(pki, name)?;
        let ca = CertificateAuthority::read(pki, name)?;
        for leaf in leaves.iter().filter(|leaf| pki.join(format!("{leaf}.key")).exists()) {
            reissue(pki, leaf, &ca)
                .with_context(|| format!("reissue {leaf}.crt in {}", pki.display()))?;
        }
    }
    let keys = sources.iter().map(|source| source.join(SERVICE_ACCOUNT_KEY));
    let Some(key) =
        keys.max_by_key(|path| modification_time(path)).and_then(|path| read_text(&path).ok())
    else {
        return Ok(());
    };
    if let Ok(parsed) = KeyPair::from_pem(&key) {
        write_atomically(
            &pki.join("service-account.pub"),
            parsed.public_key_pem().as_bytes(),
            PUBLIC_FILE_MODE,
        )?;
        write_atomically(&pki.join(SERVICE_ACCOUNT_KEY), key.as_bytes(), SECRET_FILE_MODE)?;
    }
    Ok(())
}

fn modification_time(path: &Path) -> Option<SystemTime> {
    fs::metadata(path).and_then(|file| file.modified()).ok()
}

fn first_pem_block(bundle: &str) -> Result<Pem> {
    Ok(x509_parser::pem::parse_x509_pem(bundle.as_bytes())?.1)
}

/// Whether the key belongs to the first certificate. It does not while only one of the two files
/// has been replaced.
fn key_matches_certificate(pair: &CertificateKeyPair) -> Result<bool> {
    let block = first_pem_block(&pair.certificate)?;
    let key = KeyPair::from_pem(&pair.key)?;
    let certificate = block.parse_x509()?;
    Ok(certificate.public_key().subject_public_key.data[..] == *key.der_bytes())
}

/// Replaces a client certificate and its key unless `ca` has signed it. Keeps the subject and the
/// validity period, on which a revocation depends.
fn reissue(pki: &Path, name: &str, ca: &CertificateAuthority) -> Result<()> {
    let pair = CertificateKeyPair::read(pki, name)?;
    let leaf_pem = first_pem_block(&pair.certificate)?;
    let ca_pem = first_pem_block(ca.certificate())?;
    let old = leaf_pem.parse_x509()?;
    let issuer = ca_pem.parse_x509()?;
    if old.verify_signature(Some(issuer.public_key())).is_ok()
        && key_matches_certificate(&pair).unwrap_or(false)
    {
        return Ok(());
    }
    let common_name = old
        .subject()
        .iter_common_name()
        .next()
        .context("the certificate has no common name")?
        .as_str()?;
    let organizations: Vec<&str> = old
        .subject()
        .iter_organization()
        .filter_map(|organization| organization.as_str().ok())
        .collect();
    let leaf = LeafSubject { common_name, organizations: &organizations, ..LeafSubject::default() };
    let [start, end] = [old.validity().not_before, old.validity().not_after]
        .map(|time| SystemTime::from(time.to_datetime()));
    let key = KeyPair::generate()?;
    let certificate = ca.issue(&leaf, &key.public_key_pem(), start, end)?;
    CertificateKeyPair { certificate, key: key.serialize_pem() }.write(pki, name)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::provision::keys::Keys;

    #[test]
    fn host_follows_the_latest_consistent_ca_of_the_servers() {
        let directory = tempfile::tempdir().unwrap();
        let [host, ahead, behind] =
            ["host", "ahead", "behind"].map(|name| directory.path().join(name));
        let old = Keys::read_or_generate(&host).unwrap().cluster_ca;
        let new = CertificateAuthority::generate("kubernetes").unwrap();
        CertificateKeyPair::read(&host, "ca").unwrap().write(&behind, "ca").unwrap();
        fs::File::open(behind.join("ca.crt"))
            .unwrap()
            .set_modified(SystemTime::UNIX_EPOCH)
            .unwrap();
        let certificate = |name: &str| CertificateKeyPair::read(&host, name).unwrap().certificate;
        let stage = |bundle: &str, key: &str| {
            CertificateKeyPair { certificate: bundle.to_owned(), key: key.to_owned() }
                .write(&ahead, "ca")
                .unwrap();
            copy(&[ahead.clone(), behind.clone()], &host).unwrap();
            [certificate("ca"), certificate("admin")]
        };
        let admin = certificate("admin");
        assert_eq!(
            stage(new.certificate(), old.key()),
            [old.certificate(), admin.as_str()],
            "the key does not match"
        );
        let trusting = [old.certificate(), new.certificate()].concat();
        assert_eq!(stage(&trusting, old.key()), [trusting.as_str(), admin.as_str()]);
        let [_, reissued] = stage(&[new.certificate(), old.certificate()].concat(), new.key());
        assert_ne!(reissued, admin);
        assert_eq!(stage(new.certificate(), new.key()), [new.certificate(), reissued.as_str()]);
    }
}
