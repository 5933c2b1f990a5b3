//! Tests of the kubelet client and of how requests are resolved to a kubelet.
#![allow(clippy::unwrap_used)]
use serde_json::json;

use super::*;
use crate::testing::extension::{Extension, TestCa};

#[test]
fn container_name_is_validated_or_defaulted() {
    let entry = json!({"metadata": {"name": "p"}, "spec": {"containers": [{"name": "a"}]}});
    assert_eq!(select_container(&entry, "").unwrap(), "a");
    assert_eq!(
        select_container(&entry, "x").unwrap_err().message,
        "container x is not valid for pod p"
    );
    let lists = [("initContainers", "i"), ("containers", "a"), ("ephemeralContainers", "e")];
    let mut several = json!({"metadata": {"name": "p"}, "spec": {}});
    lists.iter().for_each(|(list, name)| several["spec"][list] = json!([{ "name": name }]));
    assert_eq!(
        (select_container(&several, "").unwrap(), select_container(&several, "e").unwrap()),
        ("a".to_owned(), "e".to_owned())
    );
    several["spec"]["containers"] = json!([{"name": "a"}, {"name": "b"}]);
    // Only kubectl honours this annotation.
    several["metadata"]["annotations"]["kubectl.kubernetes.io/default-container"] = json!("b");
    let rejected = select_container(&several, "").unwrap_err().message;
    assert_eq!(rejected, "a container name must be specified for pod p, choose one of: [i a b e]");
}

#[test]
fn node_address_follows_type_preference() {
    let address = |kind: &str, address: &str| json!({ "type": kind, "address": address });
    let addresses = [
        address("Hostname", "a"),
        address("ExternalIP", "192.0.2.7"),
        address("InternalIP", "10.1.0.5"),
    ];
    let lookup = |addresses: &[Value], types: &[&str]| {
        let types: Vec<String> = types.iter().map(|kind| (*kind).to_owned()).collect();
        address_of(&json!({ "status": { "addresses": addresses } }), &types)
            .map(|(address, _)| address)
    };
    assert_eq!(lookup(&addresses, &ADDRESS_TYPES).as_deref(), Some("10.1.0.5"));
    assert_eq!(lookup(&addresses[..2], &ADDRESS_TYPES).as_deref(), Some("192.0.2.7"));
    assert_eq!(
        lookup(&addresses, &["InternalDNS", "Hostname", "InternalIP"]).as_deref(),
        Some("a")
    );
    assert_eq!(lookup(&addresses, &["ExternalDNS"]), None);
}

#[tokio::test]
async fn only_unverified_client_accepts_untrusted_kubelet_certificate() {
    let log = |_| async { Response::new(Full::new(Bytes::from("a line"))) };
    let kubelet = Extension::start(&["localhost"], None, log).await;
    let other_ca = TestCa::new();
    let identity = other_ca.sign("kube-apiserver", &[]).resolver().unwrap();
    let client =
        KubeletClient::new(Trust::CaBundle(other_ca.certificate.as_bytes()), Some(identity))
            .unwrap();
    let read = async |client: &KubeletClient| {
        client.get("localhost", kubelet.port, "/", 100, CONNECT_TIMEOUT).await
    };
    assert!(read(&client).await.is_err());
    assert_eq!(read(&client.unverified()).await.unwrap(), "a line");
}

#[tokio::test]
async fn connection_refused_error_matches_go_format() {
    let port =
        tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap().port();
    let client = KubeletClient::new(Trust::Insecure, None).unwrap();
    let rejected =
        client.get("127.0.0.1", port, "/", 100, CONNECT_TIMEOUT).await.unwrap_err().to_string();
    assert_eq!(rejected, format!("dial tcp 127.0.0.1:{port}: connect: connection refused"));
}

#[test]
fn kubelet_log_errors_map_to_kubernetes_messages() {
    let error_of = |code: u16, error_text: &str| {
        log_error_status(StatusCode::from_u16(code).unwrap(), error_text, "p").message
    };
    assert_eq!(error_of(400, "container \"c\" is waiting"), "container \"c\" is waiting");
    assert_eq!(error_of(500, "no disk"), "Internal error occurred: no disk");
    assert_eq!(
        error_of(404, "pod \"p\" does not exist"),
        "the server could not find the requested resource ( pods/log p)"
    );
    assert_eq!(
        error_of(401, ""),
        "the server has asked for the client to provide credentials ( pods/log p)"
    );
}

#[tokio::test]
async fn kubelet_upgrade_rejection_is_relayed() {
    let rejected = |code: u16| {
        Response::builder().status(code).body(Full::new(Bytes::from("container not found (\"c\")")))
    };
    let response = relay_rejection(rejected(500).unwrap()).await.unwrap();
    assert_eq!(response.status(), StatusCode::INTERNAL_SERVER_ERROR);
    assert_eq!(
        response.into_body().collect().await.unwrap().to_bytes(),
        "container not found (\"c\")"
    );
    let unexpected = relay_rejection(rejected(200).unwrap()).await.unwrap_err();
    assert_eq!(
        unexpected.message,
        "Internal error occurred: invalid upgrade response: status code 200"
    );
}

#[tokio::test]
async fn client_follows_its_ca_file() {
    let log = |_| async { Response::new(Full::new(Bytes::from("a line"))) };
    let kubelet = Extension::start(&["localhost"], None, log).await;
    let other = TestCa::new().certificate;
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(file.path(), &other).unwrap();
    let client = KubeletClient::with_ca_file(file.path().to_owned(), None).unwrap();
    for (bundle, is_trusted) in
        [(format!("{other}{}", kubelet.ca.certificate), true), (other, false)]
    {
        std::fs::write(file.path(), bundle).unwrap();
        assert_eq!(
            client.get("localhost", kubelet.port, "/", 100, CONNECT_TIMEOUT).await.is_ok(),
            is_trusted
        );
    }
}
