//! Handshake tests with certificates that the tests generate.
#![allow(clippy::unwrap_used)]

use std::path::Path;
use std::sync::Arc;

use rustls::ServerConfig;
use rustls_pki_types::{CertificateDer, ServerName};
use tokio_rustls::{TlsAcceptor, TlsConnector};

use super::config::member_tls;
use super::connection::{RemoteEnd, handshake};
use super::{TlsFiles, load_crls, server_config, server_tls};

/// A self-signed CA certificate for `localhost`, like those from `openssl req -x509`.
fn self_signed_ca() -> (rcgen::KeyPair, rcgen::Certificate) {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap();
    (key, certificate)
}

/// Replaces a file atomically, as certificate rotation tools do.
fn replace(path: &Path, content: &str) {
    let new = path.with_extension("new");
    std::fs::write(&new, content).unwrap();
    std::fs::rename(new, path).unwrap();
}

fn files(directory: &Path) -> TlsFiles {
    let (key, certificate) = self_signed_ca();
    let files = TlsFiles::mutual(
        directory.join("cert.pem"),
        directory.join("key.pem"),
        directory.join("ca.pem"),
    );
    replace(&files.cert, &certificate.pem());
    replace(&files.key, &key.serialize_pem());
    replace(&directory.join("ca.pem"), &certificate.pem());
    files
}

/// Performs a full handshake and returns the server's certificate if both sides succeed.
async fn presented_certificate(
    server: &Arc<ServerConfig>,
    client: &TlsFiles,
    host: &'static str,
) -> Option<CertificateDer<'static>> {
    let (client_io, server_io) = tokio::io::duplex(1 << 16);
    let connector = TlsConnector::from(member_tls(client).unwrap().current().config.clone());
    let connecting = connector.connect(ServerName::try_from(host).unwrap(), client_io);
    let (accepted, connected) =
        tokio::join!(TlsAcceptor::from(server.clone()).accept(server_io), connecting);
    accepted.ok()?;
    connected.ok()?.get_ref().1.peer_certificates()?.first().cloned()
}

#[tokio::test]
async fn trusted_self_signed_ca_is_accepted_as_leaf() {
    let directory = tempfile::tempdir().unwrap();
    let other = tempfile::tempdir().unwrap();
    let ours = files(directory.path());
    let theirs = files(other.path());
    let server = server_config(&ours).unwrap();
    assert!(presented_certificate(&server, &ours, "localhost").await.is_some());
    assert!(
        presented_certificate(&server, &ours, "elsewhere").await.is_none(),
        "the certificate is for a different host"
    );
    assert!(
        presented_certificate(&server, &theirs, "localhost").await.is_none(),
        "the client trusts a different CA"
    );
    let untrusted = TlsFiles { ca: ours.ca.clone(), ..theirs };
    assert!(
        presented_certificate(&server, &untrusted, "localhost").await.is_none(),
        "the server trusts a different CA"
    );
}

#[tokio::test]
async fn host_name_allowlist_applies_to_clients_and_servers() {
    let directory = tempfile::tempdir().unwrap();
    let any = files(directory.path());
    let only = |name: &str| TlsFiles { host_names: vec![name.to_owned()], ..any.clone() };
    for (servers, clients, is_accepted) in [
        ("localhost", "localhost", true),
        ("localhost", "other", false),
        ("other", "localhost", false),
    ] {
        let server = server_config(&only(clients)).unwrap();
        let presented = presented_certificate(&server, &only(servers), "localhost").await;
        assert_eq!(presented.is_some(), is_accepted, "servers {servers}, clients {clients}");
    }
}

#[tokio::test]
async fn renewed_certificate_is_presented_at_next_handshake() {
    let directory = tempfile::tempdir().unwrap();
    let files = TlsFiles { ca: None, trusts_anyone: true, ..files(directory.path()) };
    let server = server_config(&files).unwrap();
    let other = tempfile::tempdir().unwrap();
    let client = TlsFiles { trusts_anyone: true, ..self::files(other.path()) };
    let first = presented_certificate(&server, &client, "localhost").await.unwrap();
    let (key, renewed) = self_signed_ca();
    replace(&files.cert, &renewed.pem());
    assert_eq!(
        presented_certificate(&server, &client, "localhost").await.unwrap(),
        first,
        "the old certificate is used until the new key is written"
    );
    replace(&files.key, &key.serialize_pem());
    assert_eq!(presented_certificate(&server, &client, "localhost").await.unwrap(), *renewed.der());
}

#[tokio::test(start_paused = true)]
async fn handshake_times_out_after_ten_seconds() {
    let directory = tempfile::tempdir().unwrap();
    let acceptor = server_tls(&files(directory.path())).unwrap();
    let (silent, server_io) = tokio::io::duplex(64);
    let (sender, mut accepted) = tokio::sync::mpsc::channel(1);
    let remote_end = RemoteEnd { kind: "client", remote: String::new(), address: None };
    let started_at = tokio::time::Instant::now();
    handshake(server_io, remote_end, Some(acceptor), sender).await;
    assert_eq!(started_at.elapsed().as_secs(), 10);
    assert!(accepted.recv().await.is_none());
    drop(silent);
}

/// Builds a CRL that revokes these serial numbers.
fn crl(
    numbers: &[u64],
    issuer: &rcgen::Issuer<'_, rcgen::KeyPair>,
) -> rcgen::CertificateRevocationList {
    let entry = |number: &u64| rcgen::RevokedCertParams {
        serial_number: (*number).into(),
        revocation_time: rcgen::date_time_ymd(2026, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = rcgen::CertificateRevocationListParams {
        this_update: rcgen::date_time_ymd(2026, 1, 1),
        next_update: rcgen::date_time_ymd(2036, 1, 1),
        crl_number: 1_u64.into(),
        issuing_distribution_point: None,
        revoked_certs: numbers.iter().map(entry).collect(),
        key_identifier_method: rcgen::KeyIdMethod::Sha256,
    };
    list.signed_by(issuer).unwrap()
}

#[tokio::test]
async fn revoked_certificate_is_rejected_at_next_handshake() {
    let directory = tempfile::tempdir().unwrap();
    let ca_key = rcgen::KeyPair::generate().unwrap();
    let key = rcgen::KeyPair::generate().unwrap();
    let mut ca = rcgen::CertificateParams::default();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    ca.distinguished_name.push(rcgen::DnType::CommonName, "authority");
    let ca_pem = ca.self_signed(&ca_key).unwrap().pem();
    let issuer = rcgen::Issuer::new(ca, ca_key);
    let mut params = rcgen::CertificateParams::new(vec!["localhost".to_owned()]).unwrap();
    params.serial_number = Some(7_u64.into());
    let list = directory.path().join("crl.pem");
    // With TLS 1.2, a session is resumable as soon as the handshake completes.
    let files =
        TlsFiles { revoked: Some(list.clone()), only_tls12: true, ..files(directory.path()) };
    replace(&files.cert, &params.signed_by(&key, &issuer).unwrap().pem());
    replace(&files.key, &key.serialize_pem());
    replace(files.ca.as_ref().unwrap(), &ca_pem);
    replace(&list, &crl(&[], &issuer).pem().unwrap());
    let acceptor = TlsAcceptor::from(server_config(&files).unwrap());
    let connector = TlsConnector::from(member_tls(&files).unwrap().current().config.clone());
    let is_accepted = async || {
        let (client_io, server_io) = tokio::io::duplex(1 << 16);
        let connecting = connector.connect(ServerName::try_from("localhost").unwrap(), client_io);
        let (accepted, connected) = tokio::join!(acceptor.accept(server_io), connecting);
        accepted.is_ok() && connected.is_ok()
    };
    assert!(is_accepted().await);
    replace(&list, &crl(&[7], &issuer).pem().unwrap());
    assert!(!is_accepted().await);
    replace(&list, &ca_pem);
    assert!(!is_accepted().await, "an invalid CRL file rejects all clients");
    replace(&list, &crl(&[8, 9], &issuer).pem().unwrap());
    assert!(is_accepted().await);
}

#[test]
fn crl_is_accepted_as_pem_or_der() {
    let key = rcgen::KeyPair::generate().unwrap();
    let mut ca = rcgen::CertificateParams::new(vec![]).unwrap();
    ca.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let list = crl(&[], &rcgen::Issuer::new(ca, key));
    let directory = tempfile::tempdir().unwrap();
    let path = directory.path().join("crl");
    for content in [list.pem().unwrap().into_bytes(), list.der().to_vec()] {
        std::fs::write(&path, content).unwrap();
        let files = TlsFiles { revoked: Some(path.clone()), ..TlsFiles::default() };
        assert_eq!(load_crls(&files).unwrap(), [list.der().clone()]);
    }
}
