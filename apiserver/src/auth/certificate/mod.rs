//! Client certificate authentication, and the TLS configuration that requests certificates.
//!
//! As in kube-apiserver, the handshake accepts any certificate whose private key the client holds: an invalid certificate gets
//! a Status response, and a token sent with it still authenticates. After the handshake, the client CA decides whether the
//! certificate identifies a user (CN is the name, each O a group), and the front proxy CA whether it identifies a front proxy.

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
pub use self::reload::{CaFiles, ReloadingTls, Serving};
pub use self::sni::{SniCertificate, SniResolver};
use self::{ca::CaBundle, handshake::Handshake};
use super::{FrontProxy, UserInfo, user::CREDENTIAL_ID};

/// Attribute of a subject that is the user's UID.
const UID: [u64; 8] = [1, 3, 6, 1, 4, 1, 57_683, 2];

/// Why TLS cannot be set up.
#[derive(Debug, thiserror::Error)]
pub enum TlsError {
    /// A file of authorities is not there.
    #[error("read {0}")]
    Read(PathBuf, #[source] std::io::Error),
    /// The CA is no PEM of certificates.
    #[error("client CA: no certificates in PEM")]
    NotPem(#[source] rustls_pki_types::pem::Error),
    /// The CA cannot be used.
    #[error("client CA")]
    Verifier(#[from] rustls::server::VerifierBuilderError),
    /// rustls refuses a certificate, a key or a protocol version.
    #[error("server TLS")]
    Tls(#[from] rustls::Error),
}

/// How this server speaks TLS, and what it makes of its clients' certificates.
#[derive(Clone)]
pub struct Tls {
    /// For the handshake.
    pub config: Arc<ServerConfig>,
    /// For afterwards.
    pub clients: Clients,
    /// Authority of users, as PEM; empty where there is none.
    pub client_authority: Arc<[u8]>,
}

/// Sorts clients by who has signed their certificates.
#[derive(Clone)]
pub struct Clients(Arc<TrustedCas>);

struct TrustedCas {
    users: Option<CaBundle>,
    front_proxy: Option<(CaBundle, Arc<FrontProxy>)>,
}

/// Who is at the other end of a connection.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Peer {
    /// The user whom its certificate names.
    pub user: Option<Arc<UserInfo>>,
    /// Whether it may name users in headers.
    pub is_front_proxy: bool,
    /// Whether it has shown a certificate that makes it no user.
    pub is_stranger: bool,
    /// When the first of the certificates that it has shown ends.
    pub ends: Option<Timestamp>,
}

impl Peer {
    /// Whether its certificate is good no more: a connection may last longer.
    #[must_use]
    pub fn has_ended(&self, now: Timestamp) -> bool {
        self.ends.is_some_and(|ends| now > ends)
    }
}

/// TLS 1.3 and, unless that is the least, 1.2; HTTP/2 and HTTP/1.1. Certificates of clients are asked for where there is an authority
/// of users or of front proxies, as PEM.
pub fn server_config(users: Option<&[u8]>, front_proxy: Option<Arc<FrontProxy>>, serving: &Serving) -> Result<Tls, TlsError> {
    let versions = [&rustls::version::TLS13, &rustls::version::TLS12];
    let versions = if serving.only_tls13 { &versions[..1] } else { &versions[..] };
    let provider = Arc::new(ciphers::provider(&serving.cipher_suites));
    let authority = |pem: Option<&[u8]>| pem.map(|pem| CaBundle::new(&[pem], &provider)).transpose();
    let proxies = front_proxy.as_ref().map(|front_proxy| front_proxy.authority.as_bytes());
    // Clients are told of both authorities, for they choose their certificates by that.
    let both: Vec<&[u8]> = users.into_iter().chain(proxies).collect();
    let builder = ServerConfig::builder_with_provider(Arc::clone(&provider)).with_protocol_versions(versions)?;
    let builder = if both.is_empty() {
        builder.with_no_client_auth()
    } else {
        builder.with_client_cert_verifier(Arc::new(Handshake::new(CaBundle::new(&both, &provider)?, &provider)))
    };
    let mut config = builder.with_cert_resolver(Arc::clone(&serving.resolver));
    config.ignore_client_order = true;
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    let authorities = TrustedCas { users: authority(users)?, front_proxy: authority(proxies)?.zip(front_proxy) };
    Ok(Tls {
        config: Arc::new(config),
        clients: Clients(Arc::new(authorities)),
        client_authority: users.unwrap_or_default().into(),
    })
}

impl Clients {
    /// What is known of front proxies.
    #[must_use]
    pub fn front_proxy(&self) -> Option<&Arc<FrontProxy>> {
        self.0.front_proxy.as_ref().map(|(_, known)| known)
    }

    /// Who has shown a chain, whose key the handshake has seen.
    #[must_use]
    pub fn peer(&self, chain: &[CertificateDer<'_>], now: UnixTime) -> Peer {
        let Some((leaf, others)) = chain.split_first() else { return Peer::default() };
        let is_user = self.0.users.as_ref().is_some_and(|authority| authority.has_signed(leaf, others, now));
        let is_front_proxy = self.0.front_proxy.as_ref().is_some_and(|(authority, front_proxy)| {
            authority.has_signed(leaf, others, now) && is_allowed(leaf, &front_proxy.allowed_names)
        });
        // One that had ended already has no part in it.
        let ends = chain.iter().filter_map(end).filter(|end| end.as_second() >= now.as_secs().cast_signed()).min();
        Peer { user: if is_user { user(leaf).map(Arc::new) } else { None }, is_front_proxy, is_stranger: !is_user, ends }
    }
}

/// When a certificate ends; `None` for one that does not, which says the last second of the year 9999.
fn end(certificate: &CertificateDer<'_>) -> Option<Timestamp> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    Timestamp::from_second(parsed.validity().not_after.timestamp()).ok()
}

/// Whether the certificate's common name is one of these, or these are none.
fn is_allowed(certificate: &CertificateDer<'_>, names: &[String]) -> bool {
    let Ok((_, parsed)) = X509Certificate::from_der(certificate) else { return false };
    let name = parsed.subject().iter_common_name().next().and_then(|name| name.as_str().ok()).unwrap_or_default();
    names.is_empty() || names.iter().any(|allowed| allowed == name)
}

/// The user whom a verified certificate names; `None` if it names nobody.
#[must_use]
pub fn user(certificate: &CertificateDer<'_>) -> Option<UserInfo> {
    let (_, parsed) = X509Certificate::from_der(certificate).ok()?;
    let subject = parsed.subject();
    let name = subject.iter_common_name().next()?.as_str().ok()?;
    let groups: Vec<&str> = subject.iter_organization().filter_map(|group| group.as_str().ok()).collect();
    if name.is_empty() {
        return None;
    }
    let mut user = UserInfo::authenticated(name, groups);
    let attribute = Oid::from(&UID).ok()?;
    let mut uids = subject.iter_by_oid(&attribute);
    if let Some(uid) = uids.next() {
        user.uid = uid.as_str().ok()?.to_owned();
        // Of two nobody knows which it is.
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
