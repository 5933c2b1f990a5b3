//! Client certificate authentication, and the TLS configuration that requests certificates.
//!
//! As in kube-apiserver, the handshake accepts any certificate whose private key the client holds:
//! an invalid certificate gets a Status response, and a token sent with it still authenticates. The
//! chain is verified after the handshake. A certificate signed by the client CA identifies a user
//! (CN is the name, each O a group). A certificate signed by the front proxy CA identifies a front
//! proxy.

mod ca;
mod ciphers;
mod handshake;
mod reload;
mod sni;

use std::{path::PathBuf, sync::Arc};

use jiff::Timestamp;
use rustls::ServerConfig;
use rustls_pki_types::{CertificateDer, UnixTime};
use sha2::{Digest, Sha256};
use x509_parser::{
    der_parser::oid::Oid,
    prelude::{FromDer, X509Certificate},
};

pub use self::ciphers::accept;
pub use self::reload::{CaFiles, ReloadingTls, ServingOptions};
pub use self::sni::{SniCertificate, SniResolver};
use self::{ca::CaBundle, handshake::HandshakeVerifier};
use super::{FrontProxy, UserInfo, user::CREDENTIAL_ID};

/// OID of the subject attribute that holds the user's UID.
const UID_OID: [u64; 8] = [1, 3, 6, 1, 4, 1, 57_683, 2];

/// A TLS configuration error.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A CA file cannot be read.
    #[error("read {0}")]
    Read(PathBuf, #[source] std::io::Error),
    /// The CA bundle is not valid PEM.
    #[error("client CA: no certificates in PEM")]
    NotPem(#[source] rustls_pki_types::pem::Error),
    /// The CA cannot be used.
    #[error("client CA")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    /// rustls refuses a certificate, a key or a protocol version.
    #[error("server TLS")]
    Tls(#[from] rustls::Error),
}

/// The server's TLS configuration and client certificate verification.
#[derive(Clone)]
pub struct Tls {
    pub config: Arc<ServerConfig>,
    /// Verifies client certificates after the handshake.
    pub client_verifier: ClientVerifier,
    /// Client CA bundle, as PEM; empty if none is configured.
    pub client_ca: Arc<[u8]>,
}

/// Classifies clients as users or front proxies by the CA that signed their certificate.
#[derive(Clone)]
pub struct ClientVerifier(Arc<TrustedCas>);

struct TrustedCas {
    client_ca: Option<CaBundle>,
    front_proxy: Option<(CaBundle, Arc<FrontProxy>)>,
}

/// The TLS identity of a connection's client.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Peer {
    /// The user that the certificate identifies.
    pub user: Option<Arc<UserInfo>>,
    /// Whether the client is a front proxy, whose user identity headers are trusted.
    pub is_front_proxy: bool,
    /// Whether the client presented a certificate that fails verification against the client CA.
    pub is_untrusted: bool,
    /// The earliest expiry time in the presented chain.
    pub expires_at: Option<Timestamp>,
}

impl Peer {
    /// Whether the certificate has expired; a connection can outlive it.
    #[must_use]
    pub fn has_expired(&self, now: Timestamp) -> bool {
        self.expires_at.is_some_and(|expires_at| now > expires_at)
    }
}

/// Configures TLS 1.3 and, unless disabled, TLS 1.2, with HTTP/2 and HTTP/1.1. Requests client
/// certificates if there is a client CA (`client_ca`, as PEM) or a front proxy CA.
pub fn server_config(
    client_ca: Option<&[u8]>,
    front_proxy: Option<Arc<FrontProxy>>,
    serving: &ServingOptions,
) -> Result<Tls, TlsError> {
    let versions = [&rustls::version::TLS13, &rustls::version::TLS12];
    let versions = if serving.only_tls13 { &versions[..1] } else { &versions[..] };
    let provider = Arc::new(ciphers::provider(&serving.cipher_suites));
    let parse_bundle =
        |pem: Option<&[u8]>| pem.map(|pem| CaBundle::new(&[pem], &provider)).transpose();
    let front_proxy_ca = front_proxy.as_ref().map(|front_proxy| front_proxy.ca_bundle.as_bytes());
    // Advertise both CAs, because clients use this list to select a certificate.
    let bundles: Vec<&[u8]> = client_ca.into_iter().chain(front_proxy_ca).collect();
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider))
        .with_protocol_versions(versions)?;
    let builder = if bundles.is_empty() {
        builder.with_no_client_auth()
    } else {
        builder.with_client_cert_verifier(Arc::new(HandshakeVerifier::new(
            CaBundle::new(&bundles, &provider)?,
            &provider,
        )))
    };
    let mut config = builder.with_cert_resolver(Arc::clone(&serving.resolver));
    config.ignore_client_order = true;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let cas = TrustedCas {
        client_ca: parse_bundle(client_ca)?,
        front_proxy: parse_bundle(front_proxy_ca)?.zip(front_proxy),
    };
    Ok(Tls {
        config: Arc::new(config),
        client_verifier: ClientVerifier(Arc::new(cas)),
        client_ca: client_ca.unwrap_or_default().into(),
    })
}

impl ClientVerifier {
    /// The request header authentication settings, if configured.
    #[must_use]
    pub fn front_proxy(&self) -> Option<&Arc<FrontProxy>> {
        self.0.front_proxy.as_ref().map(|(_, settings)| settings)
    }

    /// Verifies a client's chain. The handshake must already have proven possession of its private
    /// key.
    #[must_use]
    pub fn peer(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Peer {
        let Some((leaf, intermediates)) = chain.split_first() else { return Peer::default() };
        let is_user =
            self.0.client_ca.as_ref().is_some_and(|ca| ca.verifies(leaf, intermediates, now));
        let is_front_proxy = self.0.front_proxy.as_ref().is_some_and(|(ca, front_proxy)| {
            ca.verifies(leaf, intermediates, now) && is_allowed(leaf, &front_proxy.allowed_names)
        });
        // Ignore certificates that have already expired: they are not part of the verified path.
        let expires_at = chain
            .iter()
            .filter_map(not_after)
            .filter(|end| end.as_second() >= now.as_secs().cast_signed())
            .min();
        Peer {
            user: if is_user { user(leaf).map(Arc::new) } else { None },
            is_front_proxy,
            is_untrusted: !is_user,
            expires_at,
        }
    }
}

/// A certificate's expiry time; `None` if it never expires (`notAfter` is the last second of 9999).
fn not_after(certificate: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Timestamp::from_second(parsed.validity().not_after.timestamp()).ok()
}

/// Whether the certificate's common name is in `names`. An empty list allows any name.
fn is_allowed(certificate: &CertificateDer<'_>, names: &[String]) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
    let name = parsed
        .subject()
        .iter_common_name()
        .next()
        .and_then(|name| name.as_str().ok())
        .unwrap_or_default();
    names.is_empty() || names.iter().any(|allowed| allowed == name)
}

/// The user that a verified certificate identifies; `None` if the common name is missing or the UID
/// is invalid.
#[must_use]
pub fn user(certificate: &CertificateDer<'_>) -> Option<UserInfo> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let subject = parsed.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    let groups: Vec<&str> =
        subject.iter_organization().filter_map(|group| group.as_str().ok()).collect();
    if name.is_empty() {
        return None;
    }
    let mut user = UserInfo::authenticated(name, groups);
    let attribute = Oid::from(&UID_OID).ok()?;
    let mut uids = subject.iter_by_oid(&attribute);
    if let Some(uid) = uids.next() {
        user.uid = uid.as_str().ok()?.to_owned();
        // Reject an ambiguous or empty UID.
        if uids.next().is_some() || user.uid.is_empty() {
            return None;
        }
    }
    let fingerprint = hex::encode(Sha256::digest(certificate));
    user.extra.insert(CREDENTIAL_ID.into(), vec![format!("X509SHA256={fingerprint}")]);
    Some(user)
}

#[cfg(test)]
mod tests;
