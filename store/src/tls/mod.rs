//! TLS: certificates from files, mutual authentication and a single crypto provider.
//!
//! Builds rustls configurations and connections from the files that the flags name.
//! Invariant: if CAs are configured, no client is served and no server is trusted without a certificate issued by one of them.

mod connection;
mod expiry;
mod names;
mod reload;
mod revocation;
pub mod self_signed;
#[cfg(test)]
mod tests;
mod verifier;

use std::path::{Path, PathBuf};
use std::sync::Arc;

use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::ServerCertVerifier;
use rustls::crypto::CryptoProvider;
use rustls::server::danger::ClientCertVerifier;
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::{ClientConfig, RootCertStore, ServerConfig, SupportedProtocolVersion};
use rustls_pki_types::pem::PemObject;
use rustls_pki_types::{CertificateDer, CertificateRevocationListDer, PrivateKeyDer};

pub use self::connection::{Callers, Connection, Connector, Dial, Dialing, Io, accept};
use self::names::Names;
pub use self::names::{anyone, is_of_suite};
pub use self::reload::{ReloadingCert, Stamp, stamp};
use self::revocation::Revocation;
use self::verifier::Verifier;

// Alias that keeps the earlier public path working.
#[doc(hidden)]
pub use self::reload::ReloadingCert as Fresh;

/// PEM files of one identity, and whom it trusts.
#[derive(Clone, Debug, Default)]
pub struct TlsFiles {
    /// Certificate chain.
    pub cert: PathBuf,
    /// Private key.
    pub key: PathBuf,
    /// Certificate authorities of the other side. Without them no client is asked for a certificate, and servers are known
    /// by the authorities that this machine trusts.
    pub ca: Option<PathBuf>,
    /// No server's certificate is checked: traffic is encrypted, nobody is known. For certificates that members make themselves.
    pub trusts_anyone: bool,
    /// Chain and key towards servers, where they are others than towards clients.
    pub client: Option<(PathBuf, PathBuf)>,
    /// Certificates that were revoked.
    pub revoked: Option<PathBuf>,
    /// Common names that a client's certificate may have; none means any.
    pub common_names: Vec<String>,
    /// Host names of which a client's certificate must have one; none means any.
    pub host_names: Vec<String>,
    /// Whether a client's certificate that names addresses or hosts must name where the client comes from.
    pub from_their_address: bool,
    /// Names of cipher suites; none means all that are sound.
    pub cipher_suites: Vec<String>,
    /// TLS 1.2 is refused.
    pub only_tls13: bool,
    /// TLS 1.3 is refused.
    pub only_tls12: bool,
}

impl TlsFiles {
    /// An identity and the authorities of everyone else.
    #[must_use]
    pub fn mutual(cert: PathBuf, key: PathBuf, ca: PathBuf) -> Self {
        Self { cert, key, ca: Some(ca), ..Self::default() }
    }

    fn versions(&self) -> Vec<&'static SupportedProtocolVersion> {
        let old = (!self.only_tls13).then_some(&rustls::version::TLS12);
        let new = (!self.only_tls12).then_some(&rustls::version::TLS13);
        new.into_iter().chain(old).collect()
    }

    fn provider(&self) -> Result<Arc<CryptoProvider>, TlsError> {
        let mut provider = rustls::crypto::ring::default_provider();
        if !self.cipher_suites.is_empty() {
            let all = provider.cipher_suites.clone();
            let known = |name: &String| all.iter().find(|suite| names::is_of_suite(name, suite.suite())).copied();
            let wanted = self.cipher_suites.iter().map(|name| known(name).ok_or_else(|| TlsError::CipherSuite(name.clone())));
            provider.cipher_suites = wanted.collect::<Result<_, _>>()?;
            // etcd's list is of TLS 1.2; those of 1.3 cannot be chosen there either.
            provider.cipher_suites.extend(all.iter().filter(|suite| suite.tls13().is_some()));
        }
        Ok(Arc::new(provider))
    }
}

/// PEM files of one who is only a client.
#[derive(Clone, Debug, Default)]
pub struct ClientFiles {
    /// Certificate authorities of the servers; without them, those that this machine trusts.
    pub ca: Option<PathBuf>,
    /// Certificate chain and private key, if the servers want to know who comes.
    pub identity: Option<(PathBuf, PathBuf)>,
    /// No server's certificate is checked.
    pub trusts_anyone: bool,
}

/// Why an identity cannot be used.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file cannot be read as PEM.
    #[error("cannot read {path}")]
    Pem {
        /// The file.
        path: PathBuf,
        /// The reason.
        source: rustls_pki_types::pem::Error,
    },
    /// A cipher suite that is unknown here.
    #[error("unexpected TLS cipher suite {0:?}")]
    CipherSuite(String),
    /// The parts do not fit together.
    #[error("unusable certificate or key")]
    Rustls(#[from] rustls::Error),
    /// The certificate authorities are unusable.
    #[error("unusable CA certificates")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    /// A certificate of one's own cannot be made.
    #[error("cannot generate a certificate")]
    Make(#[from] rcgen::Error),
    /// A file cannot be read or written.
    #[error("cannot read or write a certificate file")]
    File(#[from] std::io::Error),
}

fn pem(path: &Path) -> impl Fn(rustls_pki_types::pem::Error) -> TlsError {
    let path = path.to_owned();
    move |source| TlsError::Pem { path: path.clone(), source }
}

/// The common name in the first certificate of a file, by which members know a user.
pub fn common_name(cert: &Path) -> Result<Option<String>, TlsError> {
    Ok(certificates(cert)?.first().and_then(names::common_name))
}

type Chain = (Vec<CertificateDer<'static>>, PrivateKeyDer<'static>);

fn chain(cert: &Path, key: &Path) -> Result<Chain, TlsError> {
    let private = PrivateKeyDer::from_pem_file(key).map_err(pem(key))?;
    Ok((certificates(cert)?, private))
}

fn certificates(path: &Path) -> Result<Vec<CertificateDer<'static>>, TlsError> {
    CertificateDer::pem_file_iter(path).map_err(pem(path))?.collect::<Result<_, _>>().map_err(pem(path))
}

/// The authorities in a file, as certificates and as rustls wants them; without one, those that this machine trusts.
fn authorities(path: Option<&Path>) -> Result<(Vec<CertificateDer<'static>>, Arc<RootCertStore>), TlsError> {
    let mut roots = RootCertStore::empty();
    let certificates = match path {
        Some(path) => certificates(path)?,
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

/// What a client asks of servers.
fn server_verifier(
    ca: Option<&Path>,
    names: Names,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ServerCertVerifier>, TlsError> {
    let (authorities, roots) = authorities(ca)?;
    let verifier = WebPkiServerVerifier::builder_with_provider(roots, provider.clone()).build()?;
    Ok(Verifier::<dyn ServerCertVerifier>::new(authorities, names, verifier, None))
}

fn revoked(files: &TlsFiles) -> Result<Vec<CertificateRevocationListDer<'static>>, TlsError> {
    let Some(path) = &files.revoked else {
        return Ok(vec![]);
    };
    let content = std::fs::read(path)?;
    // etcd takes both forms; a list that is not understood must not mean that nothing is revoked.
    if !content.windows(PEM_BEGIN.len()).any(|part| part == PEM_BEGIN) {
        return Ok(vec![CertificateRevocationListDer::from(content)]);
    }
    let lists: Vec<_> = CertificateRevocationListDer::pem_slice_iter(&content).collect::<Result<_, _>>().map_err(pem(path))?;
    if lists.is_empty() { Err(pem(path)(rustls_pki_types::pem::Error::NoItemsFound)) } else { Ok(lists) }
}

/// How every PEM file begins a part.
const PEM_BEGIN: &[u8] = b"-----BEGIN";

/// What a server asks of clients, with what is revoked now.
fn client_verifier(
    files: &TlsFiles,
    roots: &Arc<RootCertStore>,
    provider: &Arc<CryptoProvider>,
) -> Result<Arc<dyn ClientCertVerifier>, TlsError> {
    let builder = WebPkiClientVerifier::builder_with_provider(roots.clone(), provider.clone());
    Ok(builder.with_crls(revoked(files)?).allow_unknown_revocation_status().build()?)
}

/// What clients, or peers, meet.
pub fn server_config(files: &TlsFiles) -> Result<Arc<ServerConfig>, TlsError> {
    let provider = files.provider()?;
    let identity = ReloadingCert::new(files.cert.clone(), files.key.clone(), provider.clone())?;
    let builder = ServerConfig::builder_with_provider(provider.clone()).with_protocol_versions(&files.versions())?;
    let builder = match &files.ca {
        Some(ca) => {
            let (authorities, roots) = authorities(Some(ca))?;
            let first = client_verifier(files, &roots, &provider)?;
            let revocation = Revocation::of(files, roots, provider);
            let verifier = Verifier::<dyn ClientCertVerifier>::new(authorities, Names::of(files), first, revocation);
            builder.with_client_cert_verifier(verifier)
        }
        None => builder.with_no_client_auth(),
    };
    let mut config = builder.with_cert_resolver(identity);
    if files.revoked.is_some() {
        // Whoever resumes a session shows no certificate.
        config.session_storage = Arc::new(NoServerSessionStorage {});
    }
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Ok(Arc::new(config))
}

fn client_config(files: &TlsFiles) -> Result<Arc<ClientConfig>, TlsError> {
    let (cert, key) = files.client.clone().unwrap_or_else(|| (files.cert.clone(), files.key.clone()));
    let provider = files.provider()?;
    let identity = ReloadingCert::new(cert, key, provider.clone())?;
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_protocol_versions(&files.versions())?;
    let verifier = if files.trusts_anyone {
        names::anyone(provider)
    } else {
        server_verifier(files.ca.as_deref(), Names::of(files), &provider)?
    };
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = builder.with_client_cert_resolver(identity);
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}

/// For one who is only a client.
fn only_client_config(files: &ClientFiles) -> Result<Arc<ClientConfig>, TlsError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let verifier = if files.trusts_anyone {
        names::anyone(provider.clone())
    } else {
        server_verifier(files.ca.as_deref(), Names::default(), &provider)?
    };
    let builder = ClientConfig::builder_with_provider(provider.clone()).with_safe_default_protocol_versions()?;
    let builder = builder.dangerous().with_custom_certificate_verifier(verifier);
    let mut config = match &files.identity {
        Some((cert, key)) => builder.with_client_cert_resolver(ReloadingCert::new(cert.clone(), key.clone(), provider)?),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Arc::new(config))
}
