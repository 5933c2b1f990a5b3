//! etcd-compatible handling of the names in certificates, of cipher suite names and of TLS error
//! texts.

use std::net::IpAddr;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::CryptoProvider;
use rustls::{CipherSuite, DigitallySignedStruct, Error, SignatureScheme};
use rustls_pki_types::{CertificateDer, ServerName, UnixTime};
use x509_parser::extensions::GeneralName;
use x509_parser::prelude::{FromDer, X509Certificate};

use super::TlsFiles;

/// Whether `name` is Go's name for `suite`, as used in flags.
#[must_use]
pub fn is_suite_name(name: &str, suite: CipherSuite) -> bool {
    let go_name = format!("{suite:?}").replace("TLS13_", "TLS_");
    // The two ChaCha20 suites also have an alias without `_SHA256`.
    go_name == name
        || (name.ends_with("CHACHA20_POLY1305") && go_name.strip_suffix("_SHA256") == Some(name))
}

/// The common name in a certificate's subject. If there are several, the last is used, which is the
/// name that a signer written in Go would have checked.
pub(super) fn common_name(certificate: &CertificateDer<'_>) -> Option<String> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let name = parsed.subject().iter_common_name().last()?.as_str().ok()?;
    Some(name.to_owned())
}

/// Formats a handshake error like Go's TLS library, because operators search logs for those
/// messages.
pub(super) fn handshake_error(error: &std::io::Error) -> String {
    match error.get_ref().and_then(|error| error.downcast_ref::<Error>()) {
        Some(Error::InvalidCertificate(reason)) => {
            format!("client certificate authentication failed: {reason:?}")
        }
        Some(Error::NoCertificatesPresented) => {
            "tls: client didn't provide a certificate".to_owned()
        }
        Some(Error::AlertReceived(alert)) => {
            format!("remote error: tls: {}", alert_text(&format!("{alert:?}")))
        }
        _ => error.to_string(),
    }
}

/// Converts an alert name such as `BadCertificate` to `bad certificate`.
fn alert_text(name: &str) -> String {
    let mut text = String::new();
    for (index, character) in name.char_indices() {
        if character.is_uppercase() && index > 0 {
            text.push(' ');
        }
        text.extend(character.to_lowercase());
    }
    text
}

/// A certificate's IP and DNS subject alternative names (SANs).
#[derive(Debug, Default)]
pub(super) struct SubjectAltNames {
    addresses: Vec<IpAddr>,
    hosts: Vec<String>,
}

impl SubjectAltNames {
    pub(super) fn from_certificate(certificate: &CertificateDer<'_>) -> Self {
        let mut sans = Self::default();
        let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return sans };
        let Ok(Some(names)) = parsed.subject_alternative_name() else { return sans };
        for name in &names.value.general_names {
            match name {
                GeneralName::DNSName(name) => sans.hosts.push((*name).to_owned()),
                GeneralName::IPAddress(bytes) => sans.addresses.extend(address(bytes)),
                _ => {}
            }
        }
        sans
    }

    /// Checks the remote address against the SANs. Any address is accepted if there are no SANs or
    /// if any SAN is a wildcard. (etcd checks a wildcard SAN with a reverse DNS lookup.)
    pub(super) async fn check_address(&self, address: IpAddr) -> anyhow::Result<()> {
        let address = address.to_canonical();
        let Self { addresses, hosts } = self;
        if addresses.contains(&address)
            || (addresses.is_empty() && hosts.is_empty())
            || hosts.iter().any(|host| host.starts_with("*."))
        {
            return Ok(());
        }
        if hosts.is_empty() {
            let valid_addresses: Vec<String> = addresses.iter().map(IpAddr::to_string).collect();
            return Err(anyhow::anyhow!(
                "x509: certificate is valid for {}, not {address}",
                valid_addresses.join(", ")
            ));
        }
        for host in hosts {
            if let Ok(mut resolved) = tokio::net::lookup_host((host.as_str(), 0)).await
                && resolved.any(|resolved| resolved.ip().to_canonical() == address)
            {
                return Ok(());
            }
        }
        Err(anyhow::anyhow!("tls: \"{address}\" does not match any of DNSNames {hosts:?}"))
    }
}

fn address(bytes: &[u8]) -> Option<IpAddr> {
    let ipv4 = <[u8; 4]>::try_from(bytes).map(IpAddr::from);
    ipv4.or_else(|_| <[u8; 16]>::try_from(bytes).map(IpAddr::from)).ok()
}

/// Allowlist of names for the remote certificate; empty allows any.
#[derive(Clone, Debug, Default)]
pub(super) struct NameAllowlist {
    common: Vec<String>,
    hosts: Vec<String>,
}

impl NameAllowlist {
    pub(super) fn from_files(files: &TlsFiles) -> Self {
        Self { common: files.common_names.clone(), hosts: files.host_names.clone() }
    }

    /// Whether the certificate has an allowed name.
    pub(super) fn allow(&self, certificate: &CertificateDer<'_>) -> bool {
        if !self.common.is_empty() {
            return common_name(certificate).is_some_and(|name| self.common.contains(&name));
        }
        if self.hosts.is_empty() {
            return true;
        }
        let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
        let Ok(Some(names)) = parsed.subject_alternative_name() else { return false };
        names.value.general_names.iter().any(|name| match name {
            GeneralName::DNSName(name) => {
                self.hosts.iter().any(|allowed| host_matches(name, allowed))
            }
            GeneralName::IPAddress(bytes) => self.hosts.iter().any(|allowed| {
                address(bytes).is_some_and(|address| allowed.parse() == Ok(address))
            }),
            _ => false,
        })
    }
}

fn host_matches(pattern: &str, host: &str) -> bool {
    match pattern.strip_prefix("*.") {
        Some(rest) => {
            host.split_once('.').is_some_and(|(_, parent)| parent.eq_ignore_ascii_case(rest))
        }
        None => pattern.eq_ignore_ascii_case(host),
    }
}

/// Returns a verifier that accepts any server certificate, checking only that the server holds its
/// private key.
#[must_use]
pub fn insecure_verifier(provider: Arc<CryptoProvider>) -> Arc<dyn ServerCertVerifier> {
    Arc::new(InsecureVerifier(provider))
}

#[derive(Debug)]
struct InsecureVerifier(Arc<CryptoProvider>);

impl ServerCertVerifier for InsecureVerifier {
    fn verify_server_cert(
        &self,
        _end_entity: &CertificateDer<'_>,
        _intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls12_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        dss: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, Error> {
        rustls::crypto::verify_tls13_signature(
            message,
            cert,
            dss,
            &self.0.signature_verification_algorithms,
        )
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.signature_verification_algorithms.supported_schemes()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn name_allowlist_matches_common_name_or_sans_as_in_etcd() {
        let key = rcgen::KeyPair::generate().unwrap();
        let mut params = rcgen::CertificateParams::new(vec![
            "localhost".into(),
            "*.example.com".into(),
            "10.0.0.1".into(),
        ])
        .unwrap();
        params.distinguished_name.push(rcgen::DnType::CommonName, "member");
        let certificate = params.self_signed(&key).unwrap();
        let check = |common: &[&str], hosts: &[&str], expected: bool| {
            let to_strings =
                |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
            let names = NameAllowlist { common: to_strings(common), hosts: to_strings(hosts) };
            assert_eq!(names.allow(certificate.der()), expected, "{names:?}");
        };
        check(&[], &[], true);
        check(&["other", "member"], &[], true);
        check(&["other"], &[], false);
        check(&[], &["localhost"], true);
        check(&[], &["a.example.com"], true);
        check(&[], &["a.b.example.com"], false);
        check(&[], &["10.0.0.1"], true);
        check(&[], &["10.0.0.2"], false);
    }

    #[tokio::test]
    async fn remote_address_must_match_certificate_sans() {
        let key = rcgen::KeyPair::generate().unwrap();
        let check = async |names: &[&str], from: &str| {
            let names: Vec<String> = names.iter().map(|name| (*name).to_owned()).collect();
            let certificate =
                rcgen::CertificateParams::new(names).unwrap().self_signed(&key).unwrap();
            SubjectAltNames::from_certificate(certificate.der())
                .check_address(from.parse().unwrap())
                .await
                .map_err(|error| error.to_string())
        };
        assert_eq!(check(&["127.0.0.1"], "127.0.0.1").await, Ok(()));
        assert_eq!(check(&["127.0.0.1"], "::ffff:127.0.0.1").await, Ok(()));
        assert_eq!(check(&[], "10.0.0.1").await, Ok(()));
        assert_eq!(check(&["*.example.com"], "10.0.0.1").await, Ok(()));
        assert_eq!(
            check(&["10.0.0.2", "localhost"], "127.0.0.1").await,
            Ok(()),
            "the DNS SAN resolves to the remote address"
        );
        let rejected = check(&["127.0.0.1"], "10.0.0.1").await.unwrap_err();
        assert_eq!(rejected, "x509: certificate is valid for 127.0.0.1, not 10.0.0.1");
        let rejected = check(&["localhost"], "10.0.0.1").await.unwrap_err();
        assert!(rejected.contains("does not match any of DNSNames"), "{rejected}");
    }

    #[test]
    fn cipher_suite_and_alert_names_match_go() {
        let suites = rustls::crypto::ring::default_provider().cipher_suites;
        let count =
            |name: &str| suites.iter().filter(|suite| is_suite_name(name, suite.suite())).count();
        for suite_name in [
            "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
            "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256",
            "TLS_AES_256_GCM_SHA384",
        ] {
            assert_eq!(count(suite_name), 1, "{suite_name}");
        }
        assert_eq!(count("TLS_ECDHE_RSA_WITH_AES_128_GCM"), 0);
        assert_eq!(alert_text("BadCertificate"), "bad certificate");
    }

    #[test]
    fn last_of_multiple_common_names_is_used() {
        let mut params = rcgen::CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "root");
        params.distinguished_name.push(rcgen::DnType::CustomDnType(vec![2, 5, 4, 3]), "guest");
        let certificate = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
        assert_eq!(common_name(certificate.der()).as_deref(), Some("guest"));
    }
}
