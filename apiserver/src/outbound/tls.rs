//! TLS client configuration for extension servers, and for servers whose certificates are not
//! verified.

use std::sync::{Arc, LazyLock};

use anyhow::anyhow;
use rustls::{
    CertificateError, ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme,
    client::{
        ResolvesClientCert, Resumption, WebPkiServerVerifier,
        danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier},
        verify_server_name,
    },
    crypto::CryptoProvider,
    pki_types::{CertificateDer, ServerName, UnixTime, pem::PemObject},
    server::ParsedCertificate,
};

use super::ConfigError;

/// How a server's certificate is verified.
#[derive(Clone, Copy, Debug)]
pub enum Trust<'a> {
    /// Verify against this PEM CA bundle.
    CaBundle(&'a [u8]),
    /// Verify against the system's root CAs.
    SystemRoots,
    /// Any certificate is accepted, as explicitly configured. Handshake signatures are still
    /// checked.
    Insecure,
}

/// Builds a client configuration that verifies servers according to `trust` and gets its
/// certificate from `identity` in each handshake.
pub fn config(
    trust: Trust<'_>,
    identity: Option<Arc<dyn ResolvesClientCert>>,
) -> Result<Arc<ClientConfig>, ConfigError> {
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let builder = ClientConfig::builder_with_provider(Arc::clone(&provider));
    let builder = builder.with_safe_default_protocol_versions().map_err(ConfigError::Tls)?;
    let builder = match trust {
        Trust::Insecure => builder
            .dangerous()
            .with_custom_certificate_verifier(kontiki_store::tls::insecure_verifier(provider)),
        Trust::SystemRoots => {
            let mut roots = RootCertStore::empty();
            // Unparsable CA certificates are skipped.
            roots.add_parsable_certificates(SYSTEM_ROOTS.iter().cloned());
            builder.with_root_certificates(roots)
        }
        Trust::CaBundle(pem) => {
            let bundle_certificates =
                CertificateDer::pem_slice_iter(pem).filter_map(Result::ok).collect();
            let verifier = CaBundleVerifier::new(bundle_certificates, provider)?;
            builder.dangerous().with_custom_certificate_verifier(Arc::new(verifier))
        }
    };
    let config = match identity {
        None => builder.with_no_client_auth(),
        Some(identity) => {
            let mut config = builder.with_client_cert_resolver(identity);
            // A resumed session would keep the old client certificate after renewal.
            config.resumption = Resumption::disabled();
            config
        }
    };
    Ok(Arc::new(config))
}

/// The system's root CAs, loaded once because every write may call a webhook.
static SYSTEM_ROOTS: LazyLock<Vec<CertificateDer<'static>>> =
    LazyLock::new(|| kontiki_host::environment::trusted_cas().certs);

/// Converts a handshake error to one with Go's message.
#[must_use]
pub fn handshake_error(error: &std::io::Error) -> anyhow::Error {
    let inner = error.get_ref().and_then(|inner| inner.downcast_ref::<rustls::Error>());
    match inner {
        // A CA with the same name but a different key is also an unknown authority.
        Some(rustls::Error::InvalidCertificate(
            rustls::CertificateError::UnknownIssuer | rustls::CertificateError::BadSignature,
        )) => anyhow!(
            "tls: failed to verify certificate: x509: certificate signed by unknown authority"
        ),
        Some(rustls::Error::InvalidCertificate(cause)) => {
            anyhow!("tls: failed to verify certificate: x509: {cause}")
        }
        _ => anyhow!("{error}"),
    }
}

/// Accepts a certificate that chains to the CA bundle or is itself listed in the bundle. Many
/// servers present a self-signed CA certificate, which webpki rejects as a server certificate.
#[derive(Debug)]
struct CaBundleVerifier {
    bundle_certificates: Vec<CertificateDer<'static>>,
    webpki: Arc<WebPkiServerVerifier>,
}

impl CaBundleVerifier {
    /// Skips unparsable certificates, as Kubernetes does, since a bundle may have hundreds. At
    /// least one must be valid.
    fn new(
        bundle_certificates: Vec<CertificateDer<'static>>,
        provider: Arc<CryptoProvider>,
    ) -> Result<Self, ConfigError> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(bundle_certificates.iter().cloned());
        let webpki = WebPkiServerVerifier::builder_with_provider(Arc::new(roots), provider).build();
        Ok(Self { bundle_certificates, webpki: webpki.map_err(ConfigError::InvalidCaBundle)? })
    }
}

/// Checks the validity period and server name of a directly trusted certificate.
fn check_pinned_certificate(
    certificate: &CertificateDer<'_>,
    name: &ServerName<'_>,
    now: UnixTime,
) -> Result<(), rustls::Error> {
    let parsed = x509_parser::parse_x509_certificate(certificate)
        .map_err(|_| CertificateError::BadEncoding)?
        .1;
    let now = now.as_secs().cast_signed();
    let validity = parsed.validity();
    if now < validity.not_before.timestamp() {
        return Err(CertificateError::NotValidYet.into());
    }
    if now > validity.not_after.timestamp() {
        return Err(CertificateError::Expired.into());
    }
    verify_server_name(&ParsedCertificate::try_from(certificate)?, name)
}

impl ServerCertVerifier for CaBundleVerifier {
    fn verify_server_cert(
        &self,
        certificate: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        match self.webpki.verify_server_cert(certificate, intermediates, name, ocsp_response, now) {
            Err(_)
                if self
                    .bundle_certificates
                    .iter()
                    .any(|bundle_certificates| bundle_certificates == certificate) =>
            {
                check_pinned_certificate(certificate, name, now)
                    .map(|()| ServerCertVerified::assertion())
            }
            result => result,
        }
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki.verify_tls12_signature(message, certificate, signature)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        certificate: &CertificateDer<'_>,
        signature: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.webpki.verify_tls13_signature(message, certificate, signature)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.webpki.supported_verify_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use rcgen::{BasicConstraints, CertificateParams, IsCa, KeyPair};
    use rustls::pki_types::PrivateKeyDer;
    use tokio_rustls::{TlsAcceptor, TlsConnector};

    use super::*;

    #[tokio::test]
    async fn self_signed_certificate_in_ca_bundle_is_accepted() {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::new(["hook.example.com".to_owned()]).unwrap();
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let self_signed = params.self_signed(&key).unwrap();
        let other = params.self_signed(&KeyPair::generate().unwrap()).unwrap();
        let server = rustls::ServerConfig::builder_with_provider(Arc::new(
            rustls::crypto::ring::default_provider(),
        ));
        let server = server.with_safe_default_protocol_versions().unwrap().with_no_client_auth();
        let chain = vec![self_signed.der().clone()];
        let acceptor = TlsAcceptor::from(Arc::new(
            server.with_single_cert(chain, PrivateKeyDer::from(key)).unwrap(),
        ));
        for (trusted, name, is_trusted) in [
            (&self_signed, "hook.example.com", true),
            (&self_signed, "other.example.com", false),
            (&other, "hook.example.com", false),
        ] {
            // An unparsable certificate in the bundle is ignored.
            let bundle = format!(
                "-----BEGIN CERTIFICATE-----\neA==\n-----END CERTIFICATE-----\n{}",
                trusted.pem()
            );
            let connector =
                TlsConnector::from(config(Trust::CaBundle(bundle.as_bytes()), None).unwrap());
            let (client_stream, server_stream) = tokio::io::duplex(1 << 16);
            let (connected, _) = tokio::join!(
                connector.connect(name.try_into().unwrap(), client_stream),
                acceptor.accept(server_stream)
            );
            assert_eq!(connected.is_ok(), is_trusted, "{name}");
        }
    }
}
