//! Tests of certificate reloading.
#![allow(clippy::unwrap_used)]
use std::net::SocketAddr;

use kontiki_apiserver::addresses::ServiceNetworks;
use kontiki_pki::{CertificateAuthority, LeafSubject, service_account_key};
use rustls::{
    ClientConfig, ClientConnection, RootCertStore, ServerConnection, crypto::ring,
    pki_types::pem::PemObject,
};

use super::*;

/// Performs a handshake and returns the certificate that the server presents.
fn served_certificate(server: &Arc<rustls::ServerConfig>, client: &Arc<ClientConfig>) -> Vec<u8> {
    let mut server = ServerConnection::new(server.clone()).unwrap();
    let mut client =
        ClientConnection::new(client.clone(), "localhost".try_into().unwrap()).unwrap();
    while client.is_handshaking() {
        let mut client_bytes = Vec::new();
        client.write_tls(&mut client_bytes).unwrap();
        server.read_tls(&mut client_bytes.as_slice()).unwrap();
        server.process_new_packets().unwrap();
        let mut server_bytes = Vec::new();
        while server.wants_write() {
            server.write_tls(&mut server_bytes).unwrap();
        }
        let mut server_bytes = server_bytes.as_slice();
        while !server_bytes.is_empty() {
            client.read_tls(&mut server_bytes).unwrap();
            client.process_new_packets().unwrap();
        }
    }
    client.peer_certificates().unwrap()[0].to_vec()
}

#[test]
fn renewed_certificate_is_served_at_next_handshake() {
    let directory = tempfile::tempdir().unwrap();
    let file = |name: &str| directory.path().join(name);
    let ca = CertificateAuthority::read_or_generate(directory.path(), "ca", "kubernetes").unwrap();
    let renew = || {
        let names = ["localhost".to_owned()];
        let pair = ca
            .sign(&LeafSubject {
                common_name: "kube-apiserver",
                dns_names: &names,
                ..LeafSubject::default()
            })
            .unwrap();
        pair.write(directory.path(), "apiserver").unwrap();
        rustls::pki_types::CertificateDer::from_pem_slice(pair.certificate.as_bytes())
            .unwrap()
            .to_vec()
    };
    std::fs::write(file("service-account.key"), service_account_key().unwrap().private_key)
        .unwrap();
    let first = renew();
    let address: SocketAddr = "127.0.0.1:6443".parse().unwrap();
    let options = Options {
        name: "a".to_owned(),
        listen: server::ListenOptions { address, handover: None, components: vec![] },
        advertise: address,
        service_networks: ServiceNetworks::parse("10.96.0.0/16", address.ip()).unwrap(),
        client_ca: Some(file("ca.crt")),
        certificate: (file("apiserver.crt"), file("apiserver.key")),
        named_certificates: vec![],
        issuer: String::new(),
        signing: Signing::Local { key: file("service-account.key"), verification_keys: vec![] },
        kubelet_client: None,
        kubelet_ca: None,
        proxy_client: None,
        front_proxy: None,
        audit: None,
        encryption: None,
        settings: Settings::default(),
    };
    let server = options.prepare().unwrap().tls.current().config;
    let mut roots = RootCertStore::empty();
    roots
        .add(
            rustls::pki_types::CertificateDer::from_pem_slice(ca.certificate().as_bytes()).unwrap(),
        )
        .unwrap();
    let client = ClientConfig::builder_with_provider(Arc::new(ring::default_provider()));
    let client = client
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_root_certificates(roots)
        .with_no_client_auth();
    let client = Arc::new(client);
    assert_eq!(served_certificate(&server, &client), first);
    let second = renew();
    assert_ne!(first, second);
    assert_eq!(served_certificate(&server, &client), second);
}
