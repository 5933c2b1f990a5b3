//! Selects the serving certificate by SNI.
//!
//! In: the server name in the ClientHello. Out: the matching certificate or the default one,
//! reloaded if its files have changed.

use std::sync::Arc;

use kontiki_store::tls::ReloadingCert;
use rustls::{
    server::{ClientHello, ResolvesServerCert},
    sign::CertifiedKey,
};
use x509_parser::{
    extensions::GeneralName,
    prelude::{FromDer, X509Certificate},
};

/// A serving certificate for specific server names.
#[derive(Debug)]
pub struct SniCertificate {
    /// The certificate and its key.
    pub identity: Arc<ReloadingCert>,
    /// Server names, possibly wildcards such as `*.example.com`. If empty, the certificate's own
    /// names are used.
    pub names: Vec<String>,
}

/// Selects the certificate that matches the client's SNI name.
#[derive(Debug)]
pub struct SniResolver {
    /// The default certificate, for unmatched names and clients without SNI.
    pub default: Arc<ReloadingCert>,
    /// Certificates for specific names. Configured names take precedence over a certificate's own
    /// names; among equal matches, the first certificate wins.
    pub named: Vec<SniCertificate>,
}

impl SniResolver {
    fn select(&self, name: &str) -> Arc<CertifiedKey> {
        let others: Vec<_> =
            self.named.iter().map(|other| (other.identity.now(), &other.names)).collect();
        let wildcard =
            name.split_once('.').map(|(_, rest)| format!("*.{rest}")).unwrap_or_default();
        for pattern in [name, wildcard.as_str()] {
            let is_match = |name: &String| name.eq_ignore_ascii_case(pattern);
            let by_configured_name = others.iter().find(|(_, names)| names.iter().any(is_match));
            let by_certificate_name = || {
                others.iter().find(|(identity, names)| {
                    names.is_empty() && certificate_names(identity).iter().any(is_match)
                })
            };
            if let Some((identity, _)) = by_configured_name.or_else(by_certificate_name) {
                return Arc::clone(identity);
            }
        }
        self.default.now()
    }
}

impl ResolvesServerCert for SniResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(hello.server_name().map_or_else(|| self.default.now(), |name| self.select(name)))
    }
}

/// A certificate's common name and DNS subject alternative names.
fn certificate_names(identity: &CertifiedKey) -> Vec<String> {
    let Some((_, parsed)) =
        identity.cert.first().and_then(|leaf| X509Certificate::from_der(leaf).ok())
    else {
        return Vec::new();
    };
    let common = parsed.subject().iter_common_name().filter_map(|name| name.as_str().ok());
    let mut names: Vec<String> = common.map(str::to_owned).collect();
    if let Ok(Some(sans)) = parsed.subject_alternative_name() {
        names.extend(sans.value.general_names.iter().filter_map(|name| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            _ => None,
        }));
    }
    names
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::path::Path;

    use rcgen::{CertificateParams, KeyPair};

    use super::*;

    fn identity(directory: &Path, name: &str) -> Arc<ReloadingCert> {
        let key = KeyPair::generate().unwrap();
        let certificate =
            CertificateParams::new(vec![name.to_owned()]).unwrap().self_signed(&key).unwrap();
        let files = (directory.join(format!("{name}.crt")), directory.join(format!("{name}.key")));
        std::fs::write(&files.0, certificate.pem()).unwrap();
        std::fs::write(&files.1, key.serialize_pem()).unwrap();
        ReloadingCert::new(files.0, files.1, Arc::new(rustls::crypto::ring::default_provider()))
            .unwrap()
    }

    #[test]
    fn certificate_is_selected_by_sni_name() {
        let directory = tempfile::tempdir().unwrap();
        let named = |name: &str, names: &[&str]| SniCertificate {
            identity: identity(directory.path(), name),
            names: names.iter().map(|name| (*name).to_owned()).collect(),
        };
        let resolver = SniResolver {
            default: identity(directory.path(), "usual.example"),
            named: vec![
                named("public.example", &[]),
                named("*.wide.example", &[]),
                named("given.example", &["public.example", "*.more.example"]),
            ],
        };
        for (server_name, expected) in [
            ("public.example", "given.example"),
            ("a.more.example", "given.example"),
            ("a.wide.example", "*.wide.example"),
            ("A.Wide.Example", "*.wide.example"),
            ("a.b.wide.example", "usual.example"),
            ("given.example", "usual.example"),
            ("localhost", "usual.example"),
        ] {
            assert_eq!(
                certificate_names(&resolver.select(server_name)).last().map(String::as_str),
                Some(expected),
                "{server_name}"
            );
        }
    }
}
