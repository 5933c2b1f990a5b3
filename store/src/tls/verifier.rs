//! Extends webpki's certificate verification: accepts a trusted self-signed CA certificate as a
//! leaf, and enforces a name allowlist.
//!
//! `openssl req -x509` produces such certificates, and many small clusters use them. webpki rejects
//! a CA certificate as a leaf; Go's TLS, and therefore etcd, accepts it if it is trusted. Accepting
//! it does not weaken security, because the holder of a CA key can sign any certificate.

use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::client::verify_server_name;
use rustls::server::ParsedCertificate;
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{CertificateError, DigitallySignedStruct, DistinguishedName, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::prelude::{FromDer, X509Certificate};
use x509_parser::time::ASN1Time;

use super::names::Names;
use super::revocation::Revocation;

/// Wraps a verifier to also accept trusted CA certificates as leaves and to enforce the name
/// allowlist.
#[derive(Debug)]
pub(super) struct Verifier<V: ?Sized> {
    authorities: Vec<CertificateDer<'static>>,
    names: Names,
    inner: Arc<V>,
    /// Replaces `inner` for client certificates if a CRL is configured.
    revocation: Option<Revocation>,
}

impl<V: ?Sized> Verifier<V> {
    pub(super) fn new(
        authorities: Vec<CertificateDer<'static>>,
        names: Names,
        inner: Arc<V>,
        revocation: Option<Revocation>,
    ) -> Arc<Self> {
        Arc::new(Self { authorities, names, inner, revocation })
    }

    /// Whether a rejected certificate is a trusted CA within its validity period. webpki's
    /// rejection has no dedicated error variant.
    fn takes(&self, refusal: &Error, certificate: &CertificateDer<'_>, now: UnixTime) -> bool {
        matches!(refusal, Error::InvalidCertificate(CertificateError::Other(_)))
            && self.authorities.contains(certificate)
            && is_valid(certificate, now).unwrap_or(false)
    }

    /// Enforces the name allowlist, with the same alert as Go's TLS: bad certificate.
    fn check_names(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let refusal = || Error::InvalidCertificate(CertificateError::NotValidForName);
        self.names.allow(certificate).then_some(()).ok_or_else(refusal)
    }
}

fn is_valid(certificate: &CertificateDer<'_>, now: UnixTime) -> Option<bool> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let now = ASN1Time::from_timestamp(now.as_secs().cast_signed()).ok()?;
    Some(parsed.validity().is_valid_at(now))
}

impl ClientCertVerifier for Verifier<dyn ClientCertVerifier> {
    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.inner.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        now: UnixTime,
    ) -> Result<ClientCertVerified, Error> {
        let fresh = self.revocation.as_ref().map(Revocation::now).transpose()?;
        match fresh.as_ref().unwrap_or(&self.inner).verify_client_cert(
            end_entity,
            intermediates,
            now,
        ) {
            Err(refusal) if !self.takes(&refusal, end_entity, now) => return Err(refusal),
            _ => self.check_names(end_entity)?,
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}

impl ServerCertVerifier for Verifier<dyn ServerCertVerifier> {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        match self.inner.verify_server_cert(
            end_entity,
            intermediates,
            server_name,
            ocsp_response,
            now,
        ) {
            Ok(_) => {}
            Err(refusal) if self.takes(&refusal, end_entity, now) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
            }
            Err(refusal) => return Err(refusal),
        }
        self.check_names(end_entity)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls12_signature(message, cert, dss)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        self.inner.verify_tls13_signature(message, cert, dss)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.inner.supported_verify_schemes()
    }
}
