//! TLS client configuration that accepts the same server certificates as Go, and therefore
//! containerd.
//!
//! Private registries often use a self-signed certificate that is marked as a CA and is also the
//! `ca_file`. webpki rejects a CA as a server certificate; Go accepts any certificate that is
//! itself in the trust store.

use std::sync::{Arc, OnceLock};

use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, Error, RootCertStore, SignatureScheme,
    client::{
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_cert_signed_by_trust_anchor, verify_server_name,
    },
    crypto::{WebPkiSupportedAlgorithms, ring, verify_tls12_signature, verify_tls13_signature},
    server::ParsedCertificate,
    sign::SingleCertAndKey,
};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};

use crate::images::registries::Tls;

pub fn client_config(tls: &Tls) -> Result<ClientConfig, Error> {
    let provider = Arc::new(ring::default_provider());
    let verifier = Verifier {
        configured: tls.roots.clone(),
        skip_verify: tls.skip_verify,
        trusted: OnceLock::new(),
        algorithms: provider.signature_verification_algorithms,
    };
    let builder =
        ClientConfig::builder_with_provider(provider).with_safe_default_protocol_versions()?;
    let builder = builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier));
    let mut config = match &tls.identity {
        Some(identity) => builder
            .with_client_cert_resolver(Arc::new(SingleCertAndKey::from(Arc::clone(identity)))),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

#[derive(Debug)]
struct Verifier {
    configured: Vec<CertificateDer<'static>>,
    skip_verify: bool,
    /// The configured and the system's CAs. Loaded at the first handshake: plain HTTP needs none.
    trusted: OnceLock<TrustedCas>,
    algorithms: WebPkiSupportedAlgorithms,
}

#[derive(Debug)]
struct TrustedCas {
    certificates: Vec<CertificateDer<'static>>,
    store: RootCertStore,
}

impl Verifier {
    fn trusted(&self) -> &TrustedCas {
        self.trusted.get_or_init(|| {
            let system = kontiki_host::environment::trusted_cas();
            if system.certs.is_empty() && self.configured.is_empty() {
                tracing::warn!(
                    errors = ?system.errors,
                    "the system has no CA certificates; install ca-certificates",
                );
            }
            let certificates = [system.certs, self.configured.clone()].concat();
            let mut store = RootCertStore::empty();
            store.add_parsable_certificates(certificates.iter().cloned());
            TrustedCas { certificates, store }
        })
    }
}

fn verify_validity(certificate: &CertificateDer, now: UnixTime) -> Result<(), CertificateError> {
    let (_, parsed) = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| CertificateError::BadEncoding)?;
    match i64::try_from(now.as_secs()).unwrap_or(i64::MAX) {
        now if now < parsed.validity().not_before.timestamp() => Err(CertificateError::NotValidYet),
        now if now > parsed.validity().not_after.timestamp() => Err(CertificateError::Expired),
        _ => Ok(()),
    }
}

impl ServerCertVerifier for Verifier {
    fn verify_server_cert(
        &self,
        leaf: &CertificateDer,
        intermediates: &[CertificateDer],
        name: &ServerName,
        _ocsp: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        if !self.skip_verify {
            let parsed = ParsedCertificate::try_from(leaf)?;
            let TrustedCas { certificates, store } = self.trusted();
            if certificates.iter().any(|trusted| trusted.as_ref() == leaf.as_ref()) {
                verify_validity(leaf, now)?;
            } else {
                verify_server_cert_signed_by_trust_anchor(
                    &parsed,
                    store,
                    intermediates,
                    now,
                    self.algorithms.all,
                )?;
            }
            verify_server_name(&parsed, name)?;
        }
        Ok(ServerCertVerified::assertion())
    }

    // With `skip_verify`, handshake signatures are not checked either: the certificate is untrusted
    // anyway, and webpki cannot parse X.509 v1 certificates.
    fn verify_tls12_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.skip_verify {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls12_signature(message, leaf, signature, &self.algorithms)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        leaf: &CertificateDer,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        if self.skip_verify {
            return Ok(HandshakeSignatureValid::assertion());
        }
        verify_tls13_signature(message, leaf, signature, &self.algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.algorithms.supported_schemes()
    }
}
