//! TLS: certificates from files, mutual authentication and a single crypto provider.
//!
//! Builds rustls configurations and connections from the files that the flags name. Invariant: if
//! CAs are configured, no client is served and no server is trusted without a certificate issued by
//! one of them.

mod config;
mod connection;
mod expiry;
mod monitor;
mod names;
mod reload;
mod revocation;
pub mod self_signed;
#[cfg(test)]
mod tests;
mod verifier;

use std::path::{Path, PathBuf};
use std::sync::Arc;

pub use kontiki_host::reload::{Stamp, stamp};
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use rustls::{RootCertStore, ServerConfig, SupportedProtocolVersion};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

pub(crate) use self::config::{ServerTls, server_tls};
pub(crate) use self::connection::accept_reloading;
pub use self::connection::{AcceptPolicy, Connection, Connector, Dial, Dialing, Io, accept};
use self::names::NameAllowlist;
pub use self::names::{insecure_verifier, is_suite_name};
pub use self::reload::ReloadingCert;
use self::verifier::Verifier;

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::reload::ReloadingCert as Fresh;

// Released names, kept for backward compatibility.
#[doc(hidden)]
pub use self::{
    AcceptPolicy as Callers, insecure_verifier as anyone, is_suite_name as is_of_suite,
};

/// The PEM files of a TLS identity, and its trust and protocol settings.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
    /// CA bundle for verifying the remote side. Without it, client certificates are not requested,
    /// and servers are verified against the system trust store.
    pub ca: Option<PathBuf>,
    /// Skips server certificate verification, so traffic is encrypted but not authenticated. For
    /// members' self-signed certificates.
    pub trusts_anyone: bool,
    /// Chain and key for outgoing connections, if they differ from the serving ones.
    pub client: Option<(PathBuf, PathBuf)>,
    /// Certificate revocation list (CRL) file.
    pub revoked: Option<PathBuf>,
    /// Allowed common names of the remote certificate; empty allows any.
    pub common_names: Vec<String>,
    /// Host names, one of which the remote certificate must match; empty allows any.
    pub host_names: Vec<String>,
    /// Whether a client certificate's IP or DNS SANs, if any, must match the client's address.
    pub from_their_address: bool,
    /// Names of the allowed cipher suites; empty means rustls's defaults.
    pub cipher_suites: Vec<String>,
    /// Disables TLS 1.2.
    pub only_tls13: bool,
    /// Disables TLS 1.3.
    pub only_tls12: bool,
}

impl TlsFiles {
    /// Creates a mutual TLS configuration from a certificate, its key and a CA bundle.
    #[must_use]
    pub fn mutual(cert: PathBuf, key: PathBuf, ca: PathBuf) -> Self {
        Self { cert, key, ca: Some(ca), ..Self::default() }
    }

    fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let tls12 = (!self.only_tls13).then_some(&rustls::version::TLS12);
        let tls13 = (!self.only_tls12).then_some(&rustls::version::TLS13);
        tls13.into_iter().chain(tls12).collect()
    }

    fn provider(&self) -> Result<Arc<CryptoProvider>, TlsError> {
        let mut provider = rustls::crypto::ring::default_provider();
        if !self.cipher_suites.is_empty() {
            let supported = provider.cipher_suites.clone();
            let find_suite = |name: &String| {
                supported.iter().find(|suite| names::is_suite_name(name, suite.suite())).copied()
            };
            let selected = self
                .cipher_suites
                .iter()
                .map(|name| find_suite(name).ok_or_else(|| TlsError::CipherSuite(name.clone())));
            provider.cipher_suites = selected.collect::<Result<_, _>>()?;
            // As in etcd, the list only applies to TLS 1.2; TLS 1.3 suites are not configurable.
            provider.cipher_suites.extend(supported.iter().filter(|suite| suite.tls13().is_some()));
        }
        Ok(Arc::new(provider))
    }
}

/// TLS settings of a client that is not a member.
#[derive(Clone, Debug, Default)]
pub struct ClientFiles {
    /// CA bundle for verifying servers; defaults to the system trust store.
    pub ca: Option<PathBuf>,
    /// Certificate chain and private key for client authentication.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// Skips server certificate verification.
    pub trusts_anyone: bool,
}

/// An error setting up TLS.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read as PEM.
    #[error("cannot read {path}")]
    Pem {
        /// Path of the unreadable file.
        path: PathBuf,
        /// The underlying error.
        source: rustls_pki_types::pem::Error,
    },
    /// An unsupported cipher suite name.
    #[error("unexpected TLS cipher suite {0:?}")]
    CipherSuite(String),
    /// rustls rejected the configuration, e.g. a key that does not match its certificate.
    #[error("unusable certificate or key")]
    Rustls(#[from] rustls::Error),
    /// The certificate authorities are unusable.
    #[error("unusable CA certificates")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    /// Generating a self-signed certificate failed.
    #[error("cannot generate a certificate")]
    Make(#[from] rcgen::Error),
    /// A file cannot be read or written.
    #[error("cannot read or write a certificate file")]
    File(#[from] std::io::Error),
}

fn pem_error(path: &Path) -> impl Fn(rustls_pki_types::pem::Error) -> TlsError {
    let path = path.to_owned();
    move |source| TlsError::Pem { path: path.clone(), source }
}

/// Returns the common name of the first certificate in a file, which members use as the user name.
pub fn common_name(cert: &Path) -> Result<Option<String>, TlsError> {
    Ok(load_certificates(cert)?.first().and_then(names::common_name))
}

type Chain = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn load_chain(cert: &Path, key: &Path) -> Result<Chain, TlsError> {
    let private = PrivateKeyDer::from_pem_file(key).map_err(pem_error(key))?;
    Ok((load_certificates(cert)?, private))
}

fn load_certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    CertificateDer::pem_file_iter(path)
        .map_err(pem_error(path))?
        .collect::<Result<_, _>>()
        .map_err(pem_error(path))
}

/// Loads a CA bundle as certificates and as a root store. Without a path, the store holds the
/// system's roots.
fn load_cas(
    path: Option<&Path>,
) -> Result<(Vec<CertificateDer<'static>>, Arc<RootCertStore>), TlsError> {
    let mut roots = RootCertStore::empty();
    let certificates = match path {
        Some(path) => load_certificates(path)?,
        None => {
            roots.add_parsable_certificates(rustls_native_certs::load_native_certs().certs);
            vec![]
        }
    };
    for certificate in &certificates {
        roots.add(certificate.clone())?;
    }
    Ok((certificates, Arc::new(roots)))
}

/// Builds the verifier of server certificates.
fn server_verifier(
    ca: Option<&Path>,
    names: NameAllowlist,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let (ca_certificates, roots) = load_cas(ca)?;
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?;
    Ok(Verifier::<dyn ServerCertVerifier>::new(ca_certificates, names, verifier, None))
}

fn load_crls(files: &TlsFiles) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let Some(path) = &files.revoked else {
        return Ok(vec![]);
    };
    let content = std::fs::read(path)?;
    // etcd accepts both DER and PEM. An unparsable CRL must be an error, not an empty list.
    if !content.windows(PEM_BEGIN.len()).any(|window| window == PEM_BEGIN) {
        return Ok(vec![CertificateRevocationListDer::from(content)]);
    }
    let lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(&content)
        .collect::<Result<_, _>>()
        .map_err(pem_error(path))?;
    if lists.is_empty() {
        Err(pem_error(path)(rustls_pki_types::pem::Error::NoItemsFound))
    } else {
        Ok(lists)
    }
}

/// The start of a PEM block.
const PEM_BEGIN: &[u8] = b"-----BEGIN";

/// Builds the verifier of client certificates, with the current CRLs.
fn client_verifier(
    files: &TlsFiles,
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    Ok(builder.with_crls(load_crls(files)?).allow_unknown_revocation_status().build()?)
}

/// Builds the TLS configuration of a client or peer listener, with the CAs that the file holds at
/// this time.
pub fn server_config(files: &TlsFiles) -> Result<Arc<ServerConfig>, TlsError> {
    Ok(server_tls(files)?.current().config.clone())
}
