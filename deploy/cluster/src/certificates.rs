//! Leaf certificates: their validity, when they are renewed, and the files that hold them.
//!
//! A certificate and its key share one PEM file, so that a renewal replaces both at once.

use std::{
    net::IpAddr,
    path::{Path, PathBuf},
    time::Duration,
};

use anyhow::{Context, Result};
use jiff::{SignedDuration, Timestamp};
use kontiki_host::files::{SECRET_FILE_MODE, write_atomically};
use kontiki_node::files::{self, read};
use kontiki_pki::{CertificateAuthority, CertificateKeyPair, LeafSubject};

/// How far the clocks of two machines may differ. Certificates are backdated by this much.
pub const CLOCK_SKEW_MAX: SignedDuration = SignedDuration::from_mins(5);

/// The period in which a certificate is valid.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Validity {
    pub not_before: Timestamp,
    pub not_after: Timestamp,
}

impl Validity {
    pub fn starting_at(now: Timestamp, lifetime: Duration) -> Result<Self> {
        Ok(Self {
            not_before: now.checked_sub(CLOCK_SKEW_MAX)?,
            not_after: now.checked_add(lifetime)?,
        })
    }

    /// Reads the validity of the first certificate in a PEM file.
    pub fn read_pem_file(path: &Path) -> Result<Self> {
        let parse = |text: &[u8]| {
            let (_, pem) = x509_parser::pem::parse_x509_pem(text).ok()?;
            let validity = pem.parse_x509().ok()?.validity().clone();
            let time =
                |time: x509_parser::time::ASN1Time| Timestamp::from_second(time.timestamp()).ok();
            Some(Self {
                not_before: time(validity.not_before)?,
                not_after: time(validity.not_after)?,
            })
        };
        parse(&read(path)?).with_context(|| format!("{} is not a certificate", path.display()))
    }

    /// Whether two thirds of the lifetime have passed, or the clock was set back to before it.
    pub fn needs_renewal(self, now: Timestamp) -> bool {
        let period = self.not_after.duration_since(self.not_before);
        // A certificate that is issued soon after a revocation is backdated less.
        let lifetime = if period > CLOCK_SKEW_MAX { period - CLOCK_SKEW_MAX } else { period };
        now < self.not_before || self.not_after.duration_since(now) <= lifetime / 3
    }

    /// Signs a certificate with this validity for a public key.
    pub fn issue(
        self,
        ca: &CertificateAuthority,
        leaf: &LeafSubject<'_>,
        public_key_pem: &str,
    ) -> Result<String> {
        ca.issue(leaf, public_key_pem, self.not_before.into(), self.not_after.into())
    }

    /// Signs a certificate with this validity for a new key.
    pub fn sign(
        self,
        ca: &CertificateAuthority,
        leaf: &LeafSubject<'_>,
    ) -> Result<CertificateKeyPair> {
        let (key, public_key) = generate_key()?;
        Ok(CertificateKeyPair { certificate: self.issue(ca, leaf, &public_key)?, key })
    }
}

/// A private key and its public key, both PEM.
pub fn generate_key() -> Result<(String, String)> {
    let key = rcgen::KeyPair::generate().context("generate a key")?;
    Ok((key.serialize_pem(), key.public_key_pem()))
}

/// A node's certificate. API servers reach a kubelet by its address, so it has no DNS names.
pub fn node_leaf<'a>(user: &'a str, addresses: &'a [IpAddr]) -> LeafSubject<'a> {
    LeafSubject { common_name: user, organizations: &["system:nodes"], dns_names: &[], addresses }
}

pub fn node_user(name: &str) -> String {
    format!("system:node:{name}")
}

pub fn path(pki: &Path, name: &str) -> PathBuf {
    pki.join(format!("{name}.pem"))
}

/// The certificate and key paths of the leaf `name`.
pub fn paths(pki: &Path, name: &str) -> files::CertKeyPaths {
    (path(pki, name), path(pki, name))
}

pub fn write(pki: &Path, name: &str, pair: &CertificateKeyPair) -> Result<()> {
    write_atomically(
        &path(pki, name),
        format!("{}{}", pair.certificate, pair.key).as_bytes(),
        SECRET_FILE_MODE,
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_certificate_is_renewed_after_two_thirds_of_its_lifetime() {
        let at = |second: i64| Timestamp::from_second(1_800_000_000 + second).unwrap();
        let validity = Validity::starting_at(at(0), Duration::from_secs(90)).unwrap();
        for (second, expected) in
            [(-301, true), (-1, false), (59, false), (60, true), (1_000_000, true)]
        {
            assert_eq!(validity.needs_renewal(at(second)), expected, "{second}");
        }
    }
}
