//! Tests of the users that certificates map to and of what the handshake accepts, with generated
//! CAs and certificates and one certificate created by openssl.
#![allow(clippy::unwrap_used)]
use super::*;
use crate::aggregation::Trust;
use rcgen::{
    BasicConstraints, CertificateParams, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair,
};
use rustls::{
    SignatureScheme, client::ResolvesClientCert, server::ResolvesServerCert, sign::CertifiedKey,
};
use rustls_pki_types::{PrivateKeyDer, pem::PemObject};

#[test]
fn the_common_name_is_the_user_and_organizations_are_groups() {
    let key = KeyPair::generate().unwrap();
    let issue = |names: &[(DnType, &str)]| {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        for (kind, value) in names {
            params.distinguished_name.push(kind.clone(), *value);
        }
        params.self_signed(&key).unwrap().der().clone()
    };
    let admin = user(&issue(&[
        (DnType::OrganizationName, "system:masters"),
        (DnType::CommonName, "kubernetes-admin"),
    ]))
    .unwrap();
    assert_eq!(admin.name, "kubernetes-admin");
    assert_eq!(admin.groups, ["system:masters", "system:authenticated"]);
    assert_eq!(user(&issue(&[(DnType::OrganizationName, "system:masters")])), None);
    assert_eq!(user(&CertificateDer::from(b"no certificate".to_vec())), None);
}

#[test]
fn uid_is_read_from_subject_and_must_not_be_empty() {
    let key = KeyPair::generate().unwrap();
    let issue = |uids: &[&str]| {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, "ann");
        // Duplicate UIDs are not tested: rcgen keeps only one attribute of each type.
        uids.iter().for_each(|uid| {
            params.distinguished_name.push(DnType::CustomDnType(UID_OID.to_vec()), *uid);
        });
        params.self_signed(&key).unwrap().der().clone()
    };
    assert_eq!(user(&issue(&["u-7"])).unwrap().uid, "u-7");
    assert_eq!(user(&issue(&[""])), None);
    assert_eq!(user(&issue(&[])).unwrap().uid, "");
}

struct TestCa {
    issuer: Issuer<'static, KeyPair>,
    pem: String,
}

impl TestCa {
    fn new(name: &str) -> Self {
        let key = KeyPair::generate().unwrap();
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let pem = params.self_signed(&key).unwrap().pem();
        Self { issuer: Issuer::new(params, key), pem }
    }

    fn leaf(&self, name: &str) -> CertificateDer<'static> {
        let mut params = CertificateParams::default();
        params.distinguished_name = rcgen::DistinguishedName::new();
        params.distinguished_name.push(DnType::CommonName, name);
        params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
        params.signed_by(&KeyPair::generate().unwrap(), &self.issuer).unwrap().der().clone()
    }
}

#[derive(Debug)]
struct NoCertificate;

impl ResolvesServerCert for NoCertificate {
    fn resolve(
        &self,
        _: rustls::server::ClientHello<'_>,
    ) -> Option<Arc<rustls::sign::CertifiedKey>> {
        None
    }
}

fn serving(resolver: Arc<dyn ResolvesServerCert>) -> ServingOptions {
    ServingOptions { resolver, only_tls13: false, cipher_suites: Vec::new() }
}

#[test]
fn front_proxy_and_user_certificates_are_not_interchangeable() {
    let client_ca = TestCa::new("users");
    let front_proxy_ca = TestCa::new("proxies");
    let peer = |front_proxy: Option<&[&str]>, leaf: CertificateDer<'static>| {
        let front_proxy = front_proxy.map(|names| {
            let allowed_names = names.iter().map(|name| (*name).to_owned()).collect();
            Arc::new(FrontProxy {
                ca_bundle: front_proxy_ca.pem.clone(),
                allowed_names,
                ..FrontProxy::default()
            })
        });
        let tls = server_config(
            Some(client_ca.pem.as_bytes()),
            front_proxy,
            &serving(Arc::new(NoCertificate)),
        )
        .unwrap();
        let peer = tls.client_verifier.peer(&[leaf], UnixTime::now());
        (peer.user.map(|user| user.name.clone()), peer.is_front_proxy, peer.is_untrusted)
    };
    let ann = || Some("ann".to_owned());
    assert_eq!(peer(Some(&["front"]), client_ca.leaf("ann")), (ann(), false, false));
    assert!(!peer(Some(&["front"]), client_ca.leaf("front")).1);
    assert_eq!(peer(Some(&["front"]), front_proxy_ca.leaf("front")), (None, true, true));
    assert_eq!(peer(Some(&["front"]), front_proxy_ca.leaf("ann")), (None, false, true));
    assert_eq!(peer(Some(&[]), front_proxy_ca.leaf("ann")), (None, true, true));
    assert_eq!(peer(None, client_ca.leaf("ann")), (ann(), false, false));
}

#[test]
fn no_certificate_authenticates_a_user_without_client_ca() {
    let front_proxy_ca = TestCa::new("proxies");
    let front_proxy =
        Arc::new(FrontProxy { ca_bundle: front_proxy_ca.pem.clone(), ..FrontProxy::default() });
    for front_proxy in [None, Some(front_proxy)] {
        let tls =
            server_config(None, front_proxy.clone(), &serving(Arc::new(NoCertificate))).unwrap();
        let peer = tls.client_verifier.peer(&[front_proxy_ca.leaf("ann")], UnixTime::now());
        assert_eq!((peer.user, peer.is_front_proxy), (None, front_proxy.is_some()));
    }
    assert!(
        server_config(Some(b""), None, &serving(Arc::new(NoCertificate))).is_err(),
        "an empty CA file is rejected"
    );
}

#[test]
fn added_ca_applies_to_next_connection() {
    let original = self::TestCa::new("before");
    let added = self::TestCa::new("added");
    let directory = tempfile::tempdir().unwrap();
    let client_ca = directory.path().join("ca.crt");
    let write = |pem: &str| {
        std::fs::write(directory.path().join("new"), pem).unwrap();
        std::fs::rename(directory.path().join("new"), &client_ca).unwrap();
    };
    write(&original.pem);
    let reloading = ReloadingTls::new(
        CaFiles { client_ca: Some(client_ca.clone()), front_proxy: None },
        serving(Arc::new(NoCertificate)),
    )
    .unwrap();
    let is_trusted = |ca: &self::TestCa| {
        !reloading.current().client_verifier.peer(&[ca.leaf("ann")], UnixTime::now()).is_untrusted
    };
    assert_eq!((is_trusted(&original), is_trusted(&added)), (true, false));
    write(&(original.pem.clone() + &added.pem));
    assert_eq!((is_trusted(&original), is_trusted(&added)), (true, true));
    // The new CA is also published to aggregated API servers.
    assert_eq!(
        Trust::default().with_current_cas(&reloading.current()).client_ca,
        original.pem.clone() + &added.pem
    );
    write("-----BEGIN CERTIFICATE-----");
    assert!(is_trusted(&added), "a partially written file revokes no access");
    write(&added.pem);
    assert_eq!((is_trusted(&original), is_trusted(&added)), (false, true));
}

#[test]
fn peer_expires_with_earliest_unexpired_certificate() {
    let client_ca = self::TestCa::new("users");
    let expiring_in = |year: i32| {
        let mut params = CertificateParams::default();
        let key = KeyPair::generate().unwrap();
        params.not_after = rcgen::date_time_ymd(year, 1, 1);
        params.signed_by(&key, &client_ca.issuer).unwrap().der().clone()
    };
    let tls =
        server_config(Some(client_ca.pem.as_bytes()), None, &serving(Arc::new(NoCertificate)))
            .unwrap();
    let expiry = |years: &[i32]| {
        let chain: Vec<_> = years.iter().map(|year| expiring_in(*year)).collect();
        tls.client_verifier
            .peer(&chain, UnixTime::now())
            .expires_at
            .map(|expiry| expiry.to_string())
    };
    assert_eq!(expiry(&[2100, 2090, 2020]).as_deref(), Some("2090-01-01T00:00:00Z"));
    assert_eq!(expiry(&[]), None);
}

/// The test CA certificate.
const CA_PEM: &[u8] = include_bytes!("authority.pem");
/// An X.509 v1 certificate for `ann`, signed by the test CA with `openssl x509 -req`, and its key.
const V1_CERTIFICATE_PEM: &[u8] = include_bytes!("first_version.pem");

/// One certificate and its key, for either side of a handshake.
#[derive(Debug)]
struct FixedCertificate(Arc<CertifiedKey>);

impl FixedCertificate {
    fn new(certificate: CertificateDer<'static>, key: &PrivateKeyDer<'_>) -> Arc<Self> {
        let key = rustls::crypto::ring::sign::any_supported_type(key).unwrap();
        Arc::new(Self(Arc::new(CertifiedKey::new(vec![certificate], key))))
    }
}

impl ResolvesServerCert for FixedCertificate {
    fn resolve(&self, _: rustls::server::ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }
}

impl ResolvesClientCert for FixedCertificate {
    fn resolve(&self, _: &[&[u8]], _: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        Some(Arc::clone(&self.0))
    }

    fn has_certs(&self) -> bool {
        true
    }
}

/// Runs a handshake with the client's certificate. Returns the user name and whether the
/// certificate is untrusted.
fn handshake(client: Arc<FixedCertificate>) -> Result<(Option<String>, bool), rustls::Error> {
    let key = KeyPair::generate().unwrap();
    let server = CertificateParams::new(vec!["localhost".to_owned()])
        .unwrap()
        .self_signed(&key)
        .unwrap()
        .der()
        .clone();
    let identity = FixedCertificate::new(
        server.clone(),
        &PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
    );
    let tls = server_config(Some(CA_PEM), None, &serving(identity)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(server).unwrap();
    let provider = Arc::new(rustls::crypto::ring::default_provider());
    let config = rustls::ClientConfig::builder_with_provider(provider)
        .with_safe_default_protocol_versions()?;
    let config = config.with_root_certificates(roots).with_client_cert_resolver(client);
    let mut client =
        rustls::ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap())?;
    let mut server = rustls::ServerConnection::new(Arc::clone(&tls.config))?;
    while server.is_handshaking() {
        let mut sent = Vec::new();
        client.write_tls(&mut sent).unwrap();
        server.read_tls(&mut sent.as_slice()).unwrap();
        server.process_new_packets()?;
        let mut reply = Vec::new();
        server.write_tls(&mut reply).unwrap();
        client.read_tls(&mut reply.as_slice()).unwrap();
        client.process_new_packets()?;
    }
    let peer = tls.client_verifier.peer(server.peer_certificates().unwrap(), UnixTime::now());
    Ok((peer.user.map(|user| user.name.clone()), peer.is_untrusted))
}

#[test]
fn v1_certificate_authenticates_and_untrusted_certificate_completes_handshake() {
    let certificate = CertificateDer::from_pem_slice(V1_CERTIFICATE_PEM).unwrap();
    let key = PrivateKeyDer::from_pem_slice(V1_CERTIFICATE_PEM).unwrap();
    assert_eq!(
        handshake(FixedCertificate::new(certificate.clone(), &key)),
        Ok((Some("ann".to_owned()), false))
    );

    let other_pair = KeyPair::generate().unwrap();
    let other_key = PrivateKeyDer::try_from(other_pair.serialize_der()).unwrap();
    let untrusted = CertificateParams::default().self_signed(&other_pair).unwrap().der().clone();
    assert_eq!(handshake(FixedCertificate::new(untrusted, &other_key)), Ok((None, true)));
    assert!(
        handshake(FixedCertificate::new(certificate, &other_key)).is_err(),
        "the handshake fails without the matching private key"
    );
}

#[tokio::test]
async fn cipher_suite_preference_matches_kubernetes() {
    use rustls::crypto::ring::cipher_suite::{
        TLS13_AES_128_GCM_SHA256 as AES_128, TLS13_AES_256_GCM_SHA384 as AES_256,
        TLS13_CHACHA20_POLY1305_SHA256 as CHACHA,
    };
    let key = KeyPair::generate().unwrap();
    let server = CertificateParams::new(vec!["localhost".to_owned()])
        .unwrap()
        .self_signed(&key)
        .unwrap()
        .der()
        .clone();
    let identity = FixedCertificate::new(
        server.clone(),
        &PrivateKeyDer::try_from(key.serialize_der()).unwrap(),
    );
    let tls = server_config(None, None, &serving(identity)).unwrap();
    let mut roots = rustls::RootCertStore::empty();
    roots.add(server).unwrap();
    for (cipher_suites, chosen) in [
        (vec![CHACHA, AES_256, AES_128], CHACHA),
        (vec![AES_256, CHACHA, AES_128], AES_128),
        (vec![AES_256], AES_256),
    ] {
        let provider = rustls::crypto::CryptoProvider {
            cipher_suites,
            ..rustls::crypto::ring::default_provider()
        };
        let config = rustls::ClientConfig::builder_with_provider(provider.into())
            .with_safe_default_protocol_versions()
            .unwrap();
        let client = tokio_rustls::TlsConnector::from(Arc::new(
            config.with_root_certificates(roots.clone()).with_no_client_auth(),
        ));
        let (client_stream, server_stream) = tokio::io::duplex(1 << 16);
        let (_, served) = tokio::try_join!(
            client.connect("localhost".try_into().unwrap(), client_stream),
            accept(tls.config.clone(), server_stream)
        )
        .unwrap();
        assert_eq!(served.get_ref().1.negotiated_cipher_suite(), Some(chosen));
    }
}

#[test]
fn tls_1_2_can_be_disabled() {
    let handshake_error = |only_tls13: bool| {
        let tls = server_config(
            Some(CA_PEM),
            None,
            &ServingOptions { only_tls13, ..serving(Arc::new(NoCertificate)) },
        )
        .unwrap();
        let provider = Arc::new(rustls::crypto::ring::default_provider());
        let config = rustls::ClientConfig::builder_with_provider(provider)
            .with_protocol_versions(&[&rustls::version::TLS12]);
        let config = config
            .unwrap()
            .with_root_certificates(rustls::RootCertStore::empty())
            .with_no_client_auth();
        let mut client =
            rustls::ClientConnection::new(Arc::new(config), "localhost".try_into().unwrap())
                .unwrap();
        let mut server = rustls::ServerConnection::new(tls.config).unwrap();
        let mut sent = Vec::new();
        client.write_tls(&mut sent).unwrap();
        server.read_tls(&mut sent.as_slice()).unwrap();
        server.process_new_packets().unwrap_err()
    };
    assert!(matches!(handshake_error(true), rustls::Error::PeerIncompatible(_)));
    // TLS 1.2 is accepted; the handshake fails later because there is no serving certificate.
    assert!(matches!(handshake_error(false), rustls::Error::General(_)));
}

#[test]
fn tls_1_2_uses_only_configured_and_supported_cipher_suites() {
    let names = [
        "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256",
        "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305",
        "TLS_RSA_WITH_AES_128_CBC_SHA",
    ];
    let serving = ServingOptions {
        cipher_suites: names.map(str::to_owned).into(),
        ..serving(Arc::new(NoCertificate))
    };
    let tls = server_config(None, None, &serving).unwrap();
    let offered = tls
        .config
        .crypto_provider()
        .cipher_suites
        .iter()
        .filter_map(|suite| suite.suite().as_str());
    let (tls13, tls12): (Vec<&str>, Vec<&str>) =
        offered.partition(|name| name.starts_with("TLS13_"));
    assert_eq!(
        tls12,
        ["TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256", "TLS_ECDHE_RSA_WITH_CHACHA20_POLY1305_SHA256"]
    );
    assert_eq!(tls13.len(), 3);
}

#[test]
fn corrupted_certificate_never_authenticates_as_another_user() {
    let client_ca = TestCa::new("users");
    let tls =
        server_config(Some(client_ca.pem.as_bytes()), None, &serving(Arc::new(NoCertificate)))
            .unwrap();
    let names = |leaf: Vec<u8>| {
        let peer = tls.client_verifier.peer(&[CertificateDer::from(leaf)], UnixTime::now());
        assert!(
            peer.user.is_some() || peer.is_untrusted,
            "a corrupted certificate must not be treated as a missing one"
        );
        peer.user.map(|user| (user.name.clone(), user.groups.clone()))
    };
    let valid = client_ca.leaf("somebody-with-a-name-that-damage-often-hits").to_vec();
    let owner = names(valid.clone()).unwrap();
    for leaf in crate::testing::corruption::corrupted_copies(&valid, 600) {
        assert!(names(leaf.clone()).is_none_or(|found| found == owner), "{leaf:?}");
    }
}
