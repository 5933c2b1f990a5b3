//! TLS for the kubelet's API, and the subject of a client certificate.

use std::{
    fmt,
    path::{Path, PathBuf},
    sync::Arc,
    time::Duration,
};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::revocation::Revocations;
use kontiki_host::reload::Reloading;
use rustls::{
    RootCertStore, ServerConfig,
    pki_types::{CertificateDer, UnixTime, pem::PemObject},
    server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier, danger::ClientCertVerifier},
    sign::CertifiedKey,
};
use tokio::sync::watch;
use tokio_rustls::TlsAcceptor;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::auth::Subject;
use crate::{Error, options::CertificateSource};

/// Longest sleep before the wall clock, which may jump, is read again.
const CLOCK_INTERVAL: Duration = Duration::from_secs(60);

/// Resolves the node's current certificate on each handshake.
struct CertificateResolver(CertificateSource);

impl fmt::Debug for CertificateResolver {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("CertificateResolver")
    }
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, _hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some((self.0)())
    }
}

/// The TLS configuration for one version of the client CA file.
pub struct Tls {
    pub acceptor: TlsAcceptor,
    verifier: Arc<dyn ClientCertVerifier>,
}

impl Tls {
    /// Client certificates are optional, since clients may use a token.
    fn load(client_ca: &Path, certificate: CertificateSource) -> anyhow::Result<Self> {
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let mut roots = RootCertStore::empty();
        let pem = std::fs::read(client_ca)?;
        for ca in CertificateDer::pem_slice_iter(&pem) {
            roots.add(ca?)?;
        }
        let verifier =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(&provider))
                .allow_unauthenticated()
                .build()?;
        let mut config = ServerConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS13, &rustls::version::TLS12])?
            .with_client_cert_verifier(Arc::clone(&verifier))
            .with_cert_resolver(Arc::new(CertificateResolver(certificate)));
        config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
        Ok(Self { acceptor: TlsAcceptor::from(Arc::new(config)), verifier })
    }
}

/// The client CAs and the revocations. Open connections follow changes of both.
pub struct Trust {
    file: Reloading<Tls>,
    current: watch::Sender<Arc<Tls>>,
    pub revocations: watch::Sender<Revocations>,
}

impl Trust {
    pub fn new(
        client_ca: PathBuf,
        certificate: CertificateSource,
        revocations: Revocations,
    ) -> Result<Self, Error> {
        let file = Reloading::new(vec![client_ca.clone()], move || {
            Tls::load(&client_ca, Arc::clone(&certificate))
                .map_err(|cause| Error::Tls { path: client_ca.clone(), cause })
        })?;
        Ok(Self {
            current: watch::Sender::new(file.current()),
            file,
            revocations: watch::Sender::new(revocations),
        })
    }

    /// Reloads the client CA file if it has changed, and returns the configuration for a new
    /// connection.
    pub fn refresh(&self) -> Arc<Tls> {
        self.current.send_if_modified(|current| {
            let previous = std::mem::replace(current, self.file.current());
            !Arc::ptr_eq(&previous, current)
        });
        Arc::clone(&self.current.borrow())
    }

    /// Takes a chain from a handshake with `verified_by`. Returns its subject, unless it is
    /// revoked, and a future that completes when the chain expires, that subject is revoked or its
    /// CA is removed.
    pub fn identify(
        &self,
        chain: Vec<CertificateDer<'static>>,
        verified_by: Arc<Tls>,
    ) -> (Option<Subject>, BoxFuture<'static, ()>) {
        let mut tls = self.current.subscribe();
        let mut revocations = self.revocations.subscribe();
        let presented = chain.first().and_then(subject);
        let valid = presented.filter(|(subject, not_before)| {
            !revocations.borrow().is_revoked(&subject.name, *not_before)
        });
        let Some((subject, not_before)) = valid else {
            return (None, Box::pin(std::future::pending()));
        };
        let name = subject.name.clone();
        let connected_at = UnixTime::now();
        let expiry = expiry(&chain, Timestamp::now());
        let trust_revoked = async move {
            let is_untrusted = |tls: &Arc<Tls>| {
                !Arc::ptr_eq(tls, &verified_by)
                    && tls
                        .verifier
                        .verify_client_cert(&chain[0], &chain[1..], connected_at)
                        .is_err()
            };
            tokio::select! {
                () = sleep_until(expiry) => {}
                _ = tls.wait_for(is_untrusted) => {}
                _ = revocations.wait_for(|list| list.is_revoked(&name, not_before)) => {}
            }
        };
        (Some(subject), Box::pin(trust_revoked))
    }
}

/// The earliest `notAfter` of a verified chain. An issuer that had already expired is not part of
/// the verified path.
fn expiry(chain: &[CertificateDer<'_>], now: Timestamp) -> Timestamp {
    let not_after = |certificate: &CertificateDer<'_>| {
        let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
        Timestamp::from_second(parsed.validity().not_after.timestamp()).ok()
    };
    let issuers = chain.iter().skip(1).filter_map(not_after).filter(|time| *time >= now);
    issuers.chain(chain.first().and_then(not_after)).min().unwrap_or(Timestamp::MAX)
}

async fn sleep_until(time: Timestamp) {
    while let Ok(remaining) = Duration::try_from(time.duration_since(Timestamp::now())) {
        tokio::time::sleep(remaining.min(CLOCK_INTERVAL)).await;
    }
}

/// A certificate's subject and `notBefore`.
fn subject(leaf: &CertificateDer<'_>) -> Option<(Subject, Timestamp)> {
    let (_, certificate) = X509Certificate::from_der(leaf).ok()?;
    let subject = certificate.subject();
    let name = subject
        .iter_common_name()
        .next()?
        .as_str()
        .ok()
        .filter(|name| !name.is_empty())?
        .to_owned();
    let groups = subject
        .iter_organization()
        .filter_map(|group| group.as_str().ok())
        .map(str::to_owned)
        .collect();
    Some((
        Subject { name, groups },
        Timestamp::from_second(certificate.validity().not_before.timestamp()).ok()?,
    ))
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;
    use kontiki_api::revocation::Revocation;
    use kontiki_host::files::{PUBLIC_FILE_MODE, write_atomically};
    use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, Issuer, KeyPair};

    use super::*;

    fn new_ca() -> (String, Issuer<'static, KeyPair>) {
        let key = KeyPair::generate().unwrap();
        let mut parameters = CertificateParams::default();
        parameters.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        (parameters.self_signed(&key).unwrap().pem(), Issuer::new(parameters, key))
    }

    #[tokio::test]
    async fn connection_ends_with_its_expiry_its_revocation_or_its_ca() {
        let directory = tempfile::tempdir().unwrap();
        let (old, issuer) = new_ca();
        let (new, _) = new_ca();
        let path = directory.path().join("ca.crt");
        let write = |pem: &str| write_atomically(&path, pem.as_bytes(), PUBLIC_FILE_MODE).unwrap();
        write(&old);
        let unused: CertificateSource =
            Arc::new(|| -> Arc<CertifiedKey> { unreachable!("the test performs no handshake") });
        let trust = Trust::new(path.clone(), unused, Revocations::default()).unwrap();
        let connect = |user: &str| {
            let mut parameters = CertificateParams::default();
            parameters.distinguished_name.push(DnType::CommonName, user);
            if user == "expired" {
                parameters.not_after = rcgen::date_time_ymd(2000, 1, 1);
            }
            let leaf = parameters.signed_by(&KeyPair::generate().unwrap(), &issuer).unwrap();
            trust.identify(vec![leaf.der().clone()], trust.refresh())
        };
        let (_, carol) = connect("carol");
        let (_, mut dave) = connect("dave");
        assert!(connect("expired").1.now_or_never().is_some());
        trust
            .revocations
            .send_modify(|list| list.insert(Revocation::new("carol", None, Timestamp::now())));
        assert!(carol.now_or_never().is_some());
        assert!(connect("carol").0.is_none() && connect("dave").0.is_some());
        for (pem, ends) in [(format!("{old}{new}"), false), (new, true)] {
            write(&pem);
            trust.refresh();
            assert_eq!(dave.as_mut().now_or_never().is_some(), ends);
        }
    }
}
