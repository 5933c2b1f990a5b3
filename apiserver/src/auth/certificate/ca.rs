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

#[derive(Debug)]
pub(super) struct CaBundle {
    verifier: Arc<dyn ClientCertVerifier>,
    certificates: Vec<CertificateDer<'static>>,
}

impl CaBundle {
    /// Parses CA certificates from PEM bundles.
    pub(super) fn new(pems: &[&[u8]], provider: &Arc<CryptoProvider>) -> Result<Self, TlsError> {
        let certificates = pems.iter().flat_map(|pem| CertificateDer::pem_slice_iter(pem));
        let certificates = certificates.collect::<Result<Vec<_>, _>>().map_err(TlsError::NotPem)?;
        let mut roots = RootCertStore::empty();
        for certificate in &certificates {
            roots.add(certificate.clone())?;
        }
        let builder =
            WebPkiClientVerifier::builder_with_provider(Arc::new(roots), Arc::clone(provider));
        Ok(Self { verifier: builder.allow_unauthenticated().build()?, certificates })
    }

    /// The rustls verifier that uses these CAs as roots.
    pub(super) fn verifier(&self) -> &dyn ClientCertVerifier {
        &*self.verifier
    }

    /// Whether a client certificate chains to one of the CAs and is valid at `now`.
    pub(super) fn verifies(
        &self,
        leaf: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> bool {
        self.verifier.verify_client_cert(leaf, intermediates, now).is_ok()
            || self.verifies_v1(leaf, now)
    }

    /// Verifies an X.509 v1 certificate, which rustls rejects but Kubernetes accepts;
    /// `openssl x509 -req` creates them by default. It has no extensions and must be signed
    /// directly by one of the CAs.
    fn verifies_v1(&self, leaf: &CertificateDer<'_>, now: UnixTime) -> bool {
        let Ok((_, leaf)) = X509Certificate::from_der(leaf) else { return false };
        let Ok(now) = ASN1Time::from_timestamp(now.as_secs().cast_signed()) else { return false };
        let is_signed_by = |ca: &CertificateDer<'_>| {
            X509Certificate::from_der(ca).is_ok_and(|(_, ca)| {
                ca.subject().as_raw() == leaf.issuer().as_raw()
                    && leaf.verify_signature(Some(ca.public_key())).is_ok()
            })
        };
        leaf.version() == X509Version::V1
            && leaf.validity().is_valid_at(now)
            && self.certificates.iter().any(is_signed_by)
    }
}
