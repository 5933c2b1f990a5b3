//! Writes a cluster's spec, keys and settings to its directory, reusing those that already exist.

pub mod inputs;
mod registries;

use std::{
    fs,
    io::ErrorKind,
    net::{IpAddr, Ipv4Addr},
    path::Path,
};

use anyhow::{Context, Result, bail};
use serde_json::{Value, json};

pub use self::registries::RegistrySources;
use super::{addons, egress, lock::Lock, paths::Paths};
use crate::{
    files::{PUBLIC, SECRET, write_atomically},
    pki::{Authority, Leaf, Pair, service_account_key},
    spec::{API_PORT, ClusterSpec, KUBELET_PORT, LINK_ADDRESS, Node, Role, STORE_CLIENT_PORT, STORE_PEER_PORT, kubelet},
};

/// Reads the spec that [`provision`] wrote.
pub fn read_spec(paths: &Paths) -> Result<ClusterSpec> {
    let path = paths.spec();
    let text = match fs::read(&path) {
        Err(error) if error.kind() == ErrorKind::NotFound => {
            bail!("there is no cluster {0}: `kontiki up --name {0}` starts it", paths.name())
        }
        text => text.with_context(|| format!("read {}", path.display()))?,
    };
    serde_json::from_slice(&text).with_context(|| format!("{} is corrupt", path.display()))
}

/// Writes everything that the nodes of `spec` need, and returns the administrator's certificate and the CA's. Without
/// `registries` the nodes keep their registry settings. Existing keys are kept; the lock prevents two callers from each
/// generating some of them.
pub fn provision(
    paths: &Paths,
    spec: &ClusterSpec,
    registries: Option<&RegistrySources>,
    _held: &Lock,
) -> Result<(Pair, String)> {
    if let Some(stored) = inputs::stored_spec(paths)? {
        inputs::check_existing(paths, &stored, spec)?;
    } else {
        remove_leftovers(paths, spec)?;
    }
    let authorities = Authorities {
        cluster: Authority::read_or_generate(&paths.pki(), "ca", "kubernetes")?,
        store: Authority::read_or_generate(&paths.pki(), "store-ca", "kontiki-store")?,
        front_proxy: Authority::read_or_generate(&paths.pki(), "front-proxy-ca", "front-proxy-ca")?,
    };
    let service_account = service_account_files(&paths.pki())?;
    let encryption = encryption_configuration(&paths.pki())?;
    leaf(&paths.pki(), "store-client", &authorities.store, &Leaf { common_name: "store-client", ..Leaf::default() })?;
    let administrator = Leaf { common_name: "kubernetes-admin", organizations: &["system:masters"], ..Leaf::default() };
    let administrator = leaf(&paths.pki(), "admin", &authorities.cluster, &administrator)?;
    for node in spec.nodes() {
        provision_node(paths, spec, &node, &authorities, &service_account)?;
        if node.role == Role::Server {
            write_atomically(&paths.node_etc(&node.name).join(ENCRYPTION), encryption.as_bytes(), SECRET)?;
        }
        registries::provision(paths, &node.name, registries)?;
    }
    write_json(&paths.spec(), &serde_json::to_value(spec)?)?;
    Ok((administrator, authorities.cluster.certificate().to_owned()))
}

/// Removes the write-once files of a cluster that never started: they may be derived from another configuration.
fn remove_leftovers(paths: &Paths, spec: &ClusterSpec) -> Result<()> {
    for node in spec.nodes() {
        let etc = paths.node_etc(&node.name);
        for path in [paths.kubelet_config(&node.name), etc.join("apiserver.key")].into_iter().chain(registries::files(&etc)) {
            if path.exists() {
                fs::remove_file(&path).with_context(|| format!("remove {}", path.display()))?;
            }
        }
    }
    Ok(())
}

struct Authorities {
    cluster: Authority,
    store: Authority,
    /// Signs what servers show to aggregated API servers: it names users to them, so it is nobody else's.
    front_proxy: Authority,
}

fn service_account_files(folder: &Path) -> Result<(String, String)> {
    let (private, public) = (folder.join("service-account.key"), folder.join("service-account.pub"));
    if !private.exists() {
        let (key, public_key) = service_account_key()?;
        write_atomically(&public, public_key.as_bytes(), PUBLIC)?;
        write_atomically(&private, key.as_bytes(), SECRET)?;
    }
    let read = |path: &Path| fs::read_to_string(path).with_context(|| format!("read {}", path.display()));
    Ok((read(&private)?, read(&public)?))
}

/// Name of the file that configures encryption at rest.
const ENCRYPTION: &str = "encryption.yaml";

/// What the file begins with.
const ENCRYPTION_HEAD: &str = "\
# Encryption at rest. To rotate the key, add a new key in second place and run `kontiki up`. After a minute every server has
# loaded it: move it to first place and run `kontiki up` again. After another minute, rewrite every Secret
# (kubectl get secrets -A -o json | kubectl replace -f -) and remove the old key.
";

/// The key that Secrets are encrypted with, the same on every server. What was stored before there was one is read as it is.
fn encryption_configuration(folder: &Path) -> Result<String> {
    let path = folder.join(ENCRYPTION);
    if !path.exists() {
        let text = format!("{ENCRYPTION_HEAD}{}", crate::pki::encryption_configuration()?);
        write_atomically(&path, text.as_bytes(), SECRET)?;
    }
    fs::read_to_string(&path).with_context(|| format!("read {}", path.display()))
}

fn leaf(folder: &Path, name: &str, authority: &Authority, leaf: &Leaf<'_>) -> Result<Pair> {
    if folder.join(format!("{name}.key")).exists() {
        return Pair::read(folder, name);
    }
    let pair = authority.sign(leaf)?;
    pair.write(folder, name)?;
    Ok(pair)
}

fn provision_node(
    paths: &Paths,
    spec: &ClusterSpec,
    node: &Node,
    authorities: &Authorities,
    service_account: &(String, String),
) -> Result<()> {
    let folder = paths.node_etc(&node.name);
    write_atomically(&folder.join("ca.crt"), authorities.cluster.certificate().as_bytes(), PUBLIC)?;
    write_atomically(&folder.join("hosts"), hosts(spec).as_bytes(), PUBLIC)?;
    let own = [spec.ip_family.on_link(node.address), vec![IpAddr::V4(Ipv4Addr::LOCALHOST)]].concat();
    let names = [node.name.clone(), "localhost".to_owned()];
    let user = format!("system:node:{}", node.name);
    let kubelet = Leaf { common_name: &user, organizations: &["system:nodes"], dns_names: &names, addresses: &own };
    leaf(&folder, "kubelet", &authorities.cluster, &kubelet)?;
    let resolv_conf = spec.settings.with_dns_search(egress::resolv_conf(spec));
    write_atomically(&folder.join("resolv.conf"), resolv_conf.as_bytes(), PUBLIC)?;
    write_yaml(&folder.join("agent.yaml"), &agent_settings(paths, spec, node))?;
    let (kubelet_config, manifests) = (paths.kubelet_config(&node.name), folder.join("manifests"));
    fs::create_dir_all(&manifests).with_context(|| format!("create {}", manifests.display()))?;
    if !kubelet_config.exists() {
        let settings = kubelet::render(&spec.extras(&node.name).kubelet, &manifests)?;
        write_atomically(&kubelet_config, settings.as_bytes(), PUBLIC)?;
    }
    if node.role == Role::Agent {
        return Ok(());
    }
    let to_kubelets =
        Leaf { common_name: "kube-apiserver-kubelet-client", organizations: &["system:masters"], ..Leaf::default() };
    leaf(&folder, "apiserver-kubelet-client", &authorities.cluster, &to_kubelets)?;
    leaf(
        &folder,
        "front-proxy-client",
        &authorities.front_proxy,
        &Leaf { common_name: "front-proxy-client", ..Leaf::default() },
    )?;
    write_atomically(&folder.join("front-proxy-ca.crt"), authorities.front_proxy.certificate().as_bytes(), PUBLIC)?;
    write_atomically(&folder.join("ca.key"), authorities.cluster.key().as_bytes(), SECRET)?;
    write_atomically(&folder.join("store-ca.crt"), authorities.store.certificate().as_bytes(), PUBLIC)?;
    let member = Leaf { common_name: &node.name, organizations: &[], dns_names: &names, addresses: &own };
    leaf(&folder, "store", &authorities.store, &member)?;
    let (dns_names, addresses) = api_sans(spec, node, &own);
    let serving = Leaf { common_name: "kube-apiserver", organizations: &[], dns_names: &dns_names, addresses: &addresses };
    create_audit_directory(paths, spec, node)?;
    leaf(&folder, "apiserver", &authorities.cluster, &serving)?;
    write_atomically(&folder.join("service-account.key"), service_account.0.as_bytes(), SECRET)?;
    write_atomically(&folder.join("service-account.pub"), service_account.1.as_bytes(), PUBLIC)?;
    write_yaml(&folder.join("server.yaml"), &server_settings(paths, spec, node))
}

/// Subject alternative names of an API server's certificate. `own` are the node's addresses.
fn api_sans(spec: &ClusterSpec, node: &Node, own: &[IpAddr]) -> (Vec<String>, Vec<IpAddr>) {
    let qualified = format!("kubernetes.default.svc.{}", spec.settings.dns_domain);
    let names = ["kubernetes", "kubernetes.default", "kubernetes.default.svc", &qualified, "localhost", &node.name];
    let mut names = names.map(str::to_owned).to_vec();
    let mut addresses = [own, &[spec.kubernetes_service().into(), LINK_ADDRESS.into()]].concat();
    for san in [spec.api_endpoint().ip().to_string()].iter().chain(&spec.settings.cert_sans) {
        match san.parse() {
            Ok(address) if !addresses.contains(&address) => addresses.push(address),
            Err(_) if !names.contains(san) => names.push(san.clone()),
            _ => {}
        }
    }
    (names, addresses)
}

/// Creates the directory of an audit log below the node's `/var/log`, which the API server does not create.
fn create_audit_directory(paths: &Paths, spec: &ClusterSpec, node: &Node) -> Result<()> {
    let log = spec.settings.server_flags.get("audit-log-path").map(Path::new);
    let Some(below) = log.and_then(|log| log.parent()?.strip_prefix("/var/log").ok()) else { return Ok(()) };
    let directory = paths.pod_logs(&node.name).join(below);
    fs::create_dir_all(&directory).with_context(|| format!("create {}", directory.display()))
}

fn hosts(spec: &ClusterSpec) -> String {
    let lines = spec.nodes().into_iter().map(|node| format!("{} {}\n", node.address, node.name));
    format!("127.0.0.1 localhost\n{}{}", lines.collect::<String>(), egress::hosts_entries(spec))
}

fn server_settings(paths: &Paths, spec: &ClusterSpec, node: &Node) -> Value {
    let etc = paths.node_etc(&node.name);
    let mut settings = json!({
        "name": node.name,
        "data-dir": paths.node(&node.name).join("store"),
        "advertise-address": node.address,
        "secure-port": API_PORT,
        "store-client-port": STORE_CLIENT_PORT,
        "store-peer-port": STORE_PEER_PORT,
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
        "encryption-provider-config": etc.join(ENCRYPTION),
        "encryption-provider-config-automatic-reload": true,
        "service-cluster-ip-range": spec.service_cidrs(),
        "cluster-cidr": spec.pod_cidrs(),
        "cluster-domain": spec.settings.dns_domain,
    });
    if let Some(socket) = paths.handover(&node.name) {
        settings["handover-socket"] = json!(socket);
    }
    for (flag, value) in &spec.settings.server_flags {
        settings[flag] = json!(value);
    }
    settings
}

fn agent_settings(paths: &Paths, spec: &ClusterSpec, node: &Node) -> Value {
    let etc = paths.node_etc(&node.name);
    let addresses: Vec<String> = spec.ip_family.on_link(node.address).iter().map(IpAddr::to_string).collect();
    let labels = spec.labels(node).into_iter().filter(|(key, _)| !addons::needs_administrator(key));
    let labels: Vec<String> = labels.map(|(key, value)| format!("{key}={value}")).collect();
    json!({
        "node-name": node.name,
        "node-ip": addresses.join(","),
        "servers": spec.api_servers().join(","),
        "data-dir": paths.node(&node.name).join("agent"),
        "log-dir": "/var/log/pods",
        "cgroup-root": paths.node_cgroup(&node.name),
        "ca-file": etc.join("ca.crt"),
        "cert-file": etc.join("kubelet.crt"),
        "key-file": etc.join("kubelet.key"),
        "node-labels": labels.join(","),
        "register-with-taints": spec.taints(node).join(","),
        "cluster-dns": spec.cluster_dns(),
        "cluster-cidr": spec.pod_cidrs(),
        "loopback-load-balancer-cidr": super::forwarder::load_balancer::Range { api_port: spec.port }.cidr(),
        "cluster-domain": spec.settings.dns_domain,
        "port": KUBELET_PORT,
        "resolv-conf": etc.join("resolv.conf"),
        "kubelet-config": paths.kubelet_config(&node.name),
        "registries-file": etc.join(registries::FILE),
        "image-proxy": egress::image_proxy(),
    })
}

fn write_json(path: &Path, value: &Value) -> Result<()> {
    write_atomically(path, serde_json::to_string_pretty(value)?.as_bytes(), PUBLIC)
}

fn write_yaml(path: &Path, value: &Value) -> Result<()> {
    write_atomically(path, serde_norway::to_string(value)?.as_bytes(), PUBLIC)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;
    use crate::local::lock;

    #[test]
    fn a_cluster_that_is_not_there_is_named() {
        let folder = tempfile::tempdir().unwrap();
        let refused = read_spec(&Paths::below(folder.path(), "mine").unwrap()).unwrap_err().to_string();
        assert!(refused.contains("there is no cluster mine"), "{refused}");
    }

    #[test]
    fn two_at_once_have_the_same_keys() {
        let spec = ClusterSpec::new("c", 1, 0, 1);
        for _ in 0..5 {
            let folder = tempfile::tempdir().unwrap();
            let paths = Paths::below(folder.path(), "c").unwrap();
            let start = || provision(&paths, &spec, None, &lock::take(&paths).unwrap()).unwrap();
            let (one, other) = std::thread::scope(|scope| {
                let other = scope.spawn(start);
                (start(), other.join().unwrap())
            });
            assert_eq!((one.0.key, one.1), (other.0.key, other.1));
        }
    }
}
