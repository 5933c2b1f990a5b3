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

use super::names::NameAllowlist;
use super::revocation::Revocation;

/// Wraps a verifier to also accept trusted CA certificates as leaves and to enforce the name
/// allowlist.
#[derive(Debug)]
pub(super) struct Verifier<V: ?Sized> {
    ca_certificates: Vec<CertificateDer<'static>>,
    names: NameAllowlist,
    inner: Arc<V>,
    /// Replaces `inner` for client certificates if a CRL is configured.
    revocation: Option<Revocation>,
}

impl<V: ?Sized> Verifier<V> {
    pub(super) fn new(
        ca_certificates: Vec<CertificateDer<'static>>,
        names: NameAllowlist,
        inner: Arc<V>,
        revocation: Option<Revocation>,
    ) -> Arc<Self> {
        Arc::new(Self { ca_certificates, names, inner, revocation })
    }

    /// Whether a rejected certificate is a trusted CA within its validity period. webpki's
    /// rejection has no dedicated error variant.
    fn is_trusted_ca(
        &self,
        error: &Error,
        certificate: &CertificateDer<'_>,
        now: UnixTime,
    ) -> bool {
        matches!(error, Error::InvalidCertificate(CertificateError::Other(_)))
            && self.ca_certificates.contains(certificate)
            && is_valid(certificate, now).unwrap_or(false)
    }

    /// Enforces the name allowlist, with the same alert as Go's TLS: bad certificate.
    fn check_names(&self, certificate: &CertificateDer<'_>) -> Result<(), Error> {
        let invalid_name = || Error::InvalidCertificate(CertificateError::NotValidForName);
        self.names.allow(certificate).then_some(()).ok_or_else(invalid_name)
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
        let with_crls = self.revocation.as_ref().map(Revocation::current).transpose()?;
        match with_crls.as_ref().unwrap_or(&self.inner).verify_client_cert(
            end_entity,
            intermediates,
            now,
        ) {
            Err(error) if !self.is_trusted_ca(&error, end_entity, now) => return Err(error),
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
            Err(error) if self.is_trusted_ca(&error, end_entity, now) => {
                verify_server_name(&ParsedCertificate::try_from(end_entity)?, server_name)?;
            }
            Err(error) => return Err(error),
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
