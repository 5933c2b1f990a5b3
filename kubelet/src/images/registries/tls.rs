//! The `tls` section of a host: loads and validates its CA, client certificate and key.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
};

use rustls::sign::CertifiedKey;
use rustls_pki_types::{CertificateDer, PrivateKeyDer, pem::PemObject};

use super::{RegistriesError, yaml::Field};

/// TLS settings for the connections to a host.
#[derive(Clone, Default)]
pub struct Tls {
    /// CAs that are trusted in addition to the system's.
    pub roots: Vec<CertificateDer<'static>>,
    /// Client certificate.
    pub identity: Option<Arc<CertifiedKey>>,
    pub skip_verify: bool,
    /// The contents of each file, by its key in the section.
    pub(super) files: Vec<(&'static str, Vec<u8>)>,
}

impl Tls {
    pub fn without_files(skip_verify: bool) -> Self {
        Self { skip_verify, ..Self::default() }
    }

    /// Returns `None` for a section that sets nothing.
    pub(super) fn load(section: &Field, directory: &Path) -> Result<Option<Self>, RegistriesError> {
        let [ca, cert, key, skip_verify] =
            section.fields(["ca_file", "cert_file", "key_file", "insecure_skip_verify"])?;
        let mut tls = Self::without_files(skip_verify.boolean()?);
        if let Some(ca) = PemFile::read(&ca, directory)? {
            tls.roots = ca.certificates()?;
            tls.files.push(("ca_file", ca.contents));
        }
        match (PemFile::read(&cert, directory)?, PemFile::read(&key, directory)?) {
            (Some(cert), Some(key)) => {
                tls.identity = Some(Arc::new(load_identity(&cert, &key)?));
                tls.files.extend([("cert_file", cert.contents), ("key_file", key.contents)]);
            }
            (Some(_), None) => return Err(key.error("is required with cert_file")),
            (None, Some(_)) => return Err(cert.error("is required with key_file")),
            (None, None) => {}
        }
        Ok((!tls.files.is_empty() || !skip_verify.text()?.is_empty()).then_some(tls))
    }
}

impl PartialEq for Tls {
    fn eq(&self, other: &Self) -> bool {
        self.skip_verify == other.skip_verify && self.files == other.files
    }
}

impl fmt::Debug for Tls {
    fn fmt(&self, formatter: &mut fmt::Formatter) -> fmt::Result {
        let files: Vec<_> = self.files.iter().map(|(key, _)| key).collect();
        formatter
            .debug_struct("Tls")
            .field("files", &files)
            .field("skip_verify", &self.skip_verify)
            .finish_non_exhaustive()
    }
}

fn load_identity(cert: &PemFile, key: &PemFile) -> Result<CertifiedKey, RegistriesError> {
    let chain = cert.certificates()?;
    let der = PrivateKeyDer::from_pem_slice(&key.contents)
        .map_err(|_| key.error("contains no unencrypted PEM private key"))?;
    let signer = rustls::crypto::ring::sign::any_supported_type(&der);
    let signer = signer
        .map_err(|_| key.error("is not an RSA (2048 to 4096 bits), P-256, P-384 or Ed25519 key"))?;
    // rustls' own comparison rejects X.509 v1 certificates, which `openssl x509 -req` writes and
    // registries accept.
    let leaf = chain.first().and_then(|leaf| x509_parser::parse_x509_certificate(leaf).ok());
    if leaf
        .zip(signer.public_key())
        .is_some_and(|((_, leaf), public)| leaf.public_key().raw != public.as_ref())
    {
        return Err(key.error(&format!("is not the key of {}", cert.path.display())));
    }
    Ok(CertifiedKey::new(chain, signer))
}

struct PemFile<'a> {
    field: &'a Field<'a>,
    path: PathBuf,
    contents: Vec<u8>,
}

impl<'a> PemFile<'a> {
    fn read(field: &'a Field<'a>, directory: &Path) -> Result<Option<Self>, RegistriesError> {
        if field.text()?.is_empty() {
            return Ok(None);
        }
        let path = directory.join(field.text()?);
        let bytes = std::fs::read(&path)
            .map_err(|error| field.error(format!("cannot read {}: {error}", path.display())))?;
        let contents = bytes.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&bytes).to_vec();
        Ok(Some(Self { field, path, contents }))
    }

    fn error(&self, problem: &str) -> RegistriesError {
        self.field.error(format!("{} {problem}", self.path.display()))
    }

    fn certificates(&self) -> Result<Vec<CertificateDer<'static>>, RegistriesError> {
        match CertificateDer::pem_slice_iter(&self.contents).collect::<Result<Vec<_>, _>>() {
            Ok(certificates) if certificates.is_empty() => {
                Err(self.error("contains no PEM certificate"))
            }
            Ok(certificates)
                if certificates
                    .iter()
                    .all(|der| x509_parser::parse_x509_certificate(der).is_ok()) =>
            {
                Ok(certificates)
            }
            _ => Err(self.error("contains a malformed certificate")),
        }
    }
}
