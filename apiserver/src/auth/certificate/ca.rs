//! A bundle of client CAs, and the check that one of them signed a certificate.

use std::sync::Arc;

use rustls::{
    RootCertStore,
    crypto::CryptoProvider,
    server::{WebPkiClientVerifier, danger::ClientCertVerifier},
};
use rustls_pki_types::{CertificateDer, UnixTime, pem::PemObject};
use x509_parser::{
    prelude::{FromDer, X509Certificate, X509Version},
    time::ASN1Time,
};

use super::TlsError;

/// Some authorities' certificates.
#[derive(Debug)]
pub(super) struct CaBundle {
    verifier: Arc<dyn ClientCertVerifier>,
    certificates: Vec<CertificateDer<'static>>,
}

impl CaBundle {
    /// Those in PEM files.
    pub(super) fn new(pems: &[&[u8]], provider: &Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let certificates = pems.iter().flat_map(|pem| CertificateDer::pem_slice_iter(pem));
        let certificates = certificates.collect::<Result<Vec<_>, _>>().map_err(TlsError::NotPem)?;
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone())?;
        }
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
        Ok(Self { verifier: builder.allow_unauthenticated().build()?, certificates })
    }

    /// What rustls makes of them.
    pub(super) fn verifier(&self) -> &dyn ClientCertVerifier {
        &*self.verifier
    }

    /// Whether a client's certificate is good at a time.
    pub(super) fn has_signed(&self, leaf: &CertificateDer<'_>, others: &[CertificateDer<'_>], now: UnixTime) -> bool {
        self.verifier.verify_client_cert(leaf, others, now).is_ok() || self.has_signed_plainly(leaf, now)
    }

    /// The same for a certificate of X.509's first version, which rustls refuses and Kubernetes takes: `openssl x509 -req` makes
    /// them unless it is told otherwise. They have no extensions, and are signed by an authority itself.
    fn has_signed_plainly(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> bool {
        let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
        let Ok(now) = ASN1Time::from_timestamp(now.as_secs().cast_signed()) else { return false };
        let is_signed_by = |authority: &CertificateDer<'_>| {
            X509Certificate::from_der(authority).is_ok_and(|(_, authority)| {
                authority.subject().as_raw() == leaf.issuer().as_raw()
                    && leaf.verify_signature(Some(authority.public_key())).is_ok()
            })
        };
        leaf.version() == X509Version::V1 && leaf.validity().is_valid_at(now) && self.certificates.iter().any(is_signed_by)
    }
}
