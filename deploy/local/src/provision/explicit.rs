//! The certificates and identity settings of a node with
//! [`BootstrapMode::Explicit`](crate::spec::Formation::Explicit).

use std::net::{IpAddr, Ipv4Addr};

use anyhow::Result;
use kontiki_host::files::{PUBLIC_FILE_MODE, SECRET_FILE_MODE, write_atomically};
use kontiki_pki::LeafSubject;
use serde_json::json;

use super::{
    keys::{Keys, ensure_certificate},
    settings::{self, Identity},
};
use crate::{
    paths::Paths,
    spec::{ClusterSpec, Node, Role},
};

/// Signs the certificates that the node lacks.
pub fn provision(paths: &Paths, spec: &ClusterSpec, node: &Node, keys: &Keys) -> Result<Identity> {
    let etc = paths.node_etc(&node.name);
    let node_addresses =
        [spec.ip_family.link_addresses(node.address), vec![IpAddr::V4(Ipv4Addr::LOCALHOST)]]
            .concat();
    let names = [node.name.clone(), "localhost".to_owned()];
    let user = format!("system:node:{}", node.name);
    let kubelet = LeafSubject {
        common_name: &user,
        organizations: &["system:nodes"],
        dns_names: &names,
        addresses: &node_addresses,
    };
    ensure_certificate(&etc, "kubelet", &keys.cluster_ca, &kubelet)?;
    let agent = settings::explicit_agent(
        paths,
        spec,
        node,
        &etc.join("kubelet.crt"),
        &etc.join("kubelet.key"),
    );
    if node.role == Role::Agent {
        return Ok(Identity { agent, server: None });
    }
    let kubelet_client = LeafSubject {
        common_name: "kube-apiserver-kubelet-client",
        organizations: &["system:masters"],
        ..LeafSubject::default()
    };
    ensure_certificate(&etc, "apiserver-kubelet-client", &keys.cluster_ca, &kubelet_client)?;
    ensure_certificate(
        &etc,
        "front-proxy-client",
        &keys.front_proxy_ca,
        &LeafSubject { common_name: "front-proxy-client", ..LeafSubject::default() },
    )?;
    ensure_certificate(
        &etc,
        "store",
        &keys.store_ca,
        &LeafSubject {
            common_name: &node.name,
            organizations: &[],
            dns_names: &names,
            addresses: &node_addresses,
        },
    )?;
    let (dns_names, addresses) = api_sans(spec, node, &node_addresses);
    let serving = LeafSubject {
        common_name: "kube-apiserver",
        organizations: &[],
        dns_names: &dns_names,
        addresses: &addresses,
    };
    ensure_certificate(&etc, "apiserver", &keys.cluster_ca, &serving)?;
    for (name, contents, mode) in [
        ("front-proxy-ca.crt", keys.front_proxy_ca.certificate(), PUBLIC_FILE_MODE),
        ("ca.key", keys.cluster_ca.key(), SECRET_FILE_MODE),
        ("store-ca.crt", keys.store_ca.certificate(), PUBLIC_FILE_MODE),
        ("service-account.key", &keys.service_account.private, SECRET_FILE_MODE),
        ("service-account.pub", &keys.service_account.public, PUBLIC_FILE_MODE),
    ] {
        write_atomically(&etc.join(name), contents.as_bytes(), mode)?;
    }
    let server = json!({
        "data-dir": paths.store(&node.name),
        "initial-cluster": spec.initial_cluster(),
        "store-ca-file": etc.join("store-ca.crt"),
        "store-cert-file": etc.join("store.crt"),
        "store-key-file": etc.join("store.key"),
        "client-ca-file": etc.join("ca.crt"),
        "cluster-signing-cert-file": etc.join("ca.crt"),
        "cluster-signing-key-file": etc.join("ca.key"),
        "tls-cert-file": etc.join("apiserver.crt"),
        "tls-private-key-file": etc.join("apiserver.key"),
        "service-account-signing-key-file": etc.join("service-account.key"),
        "kubelet-client-certificate-file": etc.join("apiserver-kubelet-client.crt"),
        "kubelet-client-key-file": etc.join("apiserver-kubelet-client.key"),
        "proxy-client-cert-file": etc.join("front-proxy-client.crt"),
        "proxy-client-key-file": etc.join("front-proxy-client.key"),
        "requestheader-client-ca-file": etc.join("front-proxy-ca.crt"),
    });
    Ok(Identity { agent, server: Some(server) })
}

/// Subject alternative names of an API server's certificate. `node_addresses` are the node's
/// addresses.
fn api_sans(
    spec: &ClusterSpec,
    node: &Node,
    node_addresses: &[IpAddr],
) -> (Vec<String>, Vec<IpAddr>) {
    let qualified = format!("kubernetes.default.svc.{}", spec.settings.dns_domain);
    let names = [
        "kubernetes",
        "kubernetes.default",
        "kubernetes.default.svc",
        &qualified,
        "localhost",
        &node.name,
    ];
    let mut names = names.map(str::to_owned).to_vec();
    let mut addresses = [node_addresses, &[spec.kubernetes_service().into()]].concat();
    for san in &settings::extra_sans(spec) {
        match san.parse() {
            Ok(address) if !addresses.contains(&address) => addresses.push(address),
            Err(_) if !names.contains(san) => names.push(san.clone()),
            _ => {}
        }
    }
    (names, addresses)
}
