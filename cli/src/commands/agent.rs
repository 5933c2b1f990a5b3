//! `kontiki agent`: the flags of a worker node, and their translation to [`agent::Options`].

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
    path::PathBuf,
};

use anyhow::{Context, Result, bail};
use kontiki_kubelet::network::load_balancers::LoopbackRange;
use kontiki_node::agent;
use tokio_util::sync::CancellationToken;

use crate::config_file::ConfigFlag;

/// The shim executable; see `build.rs`.
static SHIM: &[u8] = include_bytes!(env!("KONTIKI_SHIM_FILE"));

/// Flags; each is also an environment variable and a key of the file that `--config` names.
#[derive(clap::Args)]
pub struct Arguments {
    #[command(flatten)]
    _config: ConfigFlag,
    /// Name of the Node object
    #[arg(long, env = "KONTIKI_NODE_NAME")]
    node_name: String,
    /// The node's IPv4 address, or IPV4,IPV6 for dual-stack
    #[arg(long, env = "KONTIKI_NODE_IP")]
    node_ip: String,
    /// URLs of the API servers, comma-separated
    #[arg(long, env = "KONTIKI_SERVERS")]
    servers: String,
    /// Directory for images, containers and volumes
    #[arg(long, default_value = "/var/lib/kontiki/agent", env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// Directory for container logs
    #[arg(long, default_value = "/var/log/pods", env = "KONTIKI_LOG_DIR")]
    log_dir: PathBuf,
    /// Directory for runtime state that must not survive a reboot
    #[arg(long, default_value = "/run/kontiki", env = "KONTIKI_RUN_DIR")]
    run_dir: PathBuf,
    /// Parent cgroup of all pods
    #[arg(long, default_value = "", env = "KONTIKI_CGROUP_ROOT")]
    cgroup_root: String,
    /// The cluster's CA certificate
    #[arg(long, env = "KONTIKI_CA_FILE")]
    ca_file: PathBuf,
    /// The node's client and serving certificate
    #[arg(long, env = "KONTIKI_CERT_FILE")]
    cert_file: PathBuf,
    /// Private key for --cert-file
    #[arg(long, env = "KONTIKI_KEY_FILE")]
    key_file: PathBuf,
    /// Labels to register the node with: KEY=VALUE, comma-separated
    #[arg(long, default_value = "", env = "KONTIKI_NODE_LABELS")]
    node_labels: String,
    /// Taints to register the node with: KEY=VALUE:EFFECT, comma-separated
    #[arg(long, default_value = "", env = "KONTIKI_REGISTER_WITH_TAINTS")]
    register_with_taints: String,
    /// Service address of the cluster DNS
    #[arg(long, default_value = "10.96.0.10", env = "KONTIKI_CLUSTER_DNS")]
    cluster_dns: Ipv4Addr,
    /// Pod CIDR, or one for each IP family, comma-separated
    #[arg(long, default_value = "10.244.0.0/16", env = "KONTIKI_CLUSTER_CIDR")]
    cluster_cidr: String,
    /// DNS suffix of Services and pods
    #[arg(long, default_value = "cluster.local", env = "KONTIKI_CLUSTER_DOMAIN")]
    cluster_domain: String,
    /// LoadBalancer addresses inside 127.0.0.0/8 to make reachable from pods, as a CIDR; `kontiki up` sets it for its nodes
    #[arg(long, value_name = "CIDR", env = "KONTIKI_LOOPBACK_LOAD_BALANCER_CIDR")]
    loopback_load_balancer_cidr: Option<LoopbackRange>,
    /// Port of the kubelet API
    #[arg(long, default_value_t = 10250, env = "KONTIKI_PORT")]
    port: u16,
    /// Registry mirrors and credentials, in the format of k3s' registries.yaml
    #[arg(long, env = "KONTIKI_REGISTRIES_FILE")]
    registries_file: Option<PathBuf>,
    /// URL of an HTTP proxy for image pulls
    #[arg(long, env = "KONTIKI_IMAGE_PROXY")]
    image_proxy: Option<String>,
    /// Path to a CredentialProviderConfig, which lists the plugins that supply registry credentials
    #[arg(long, requires = "image_credential_provider_bin_dir", env = "KONTIKI_IMAGE_CREDENTIAL_PROVIDER_CONFIG")]
    image_credential_provider_config: Option<PathBuf>,
    /// Directory of the credential provider plugins
    #[arg(long, env = "KONTIKI_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR")]
    image_credential_provider_bin_dir: Option<PathBuf>,
    /// The node's resolver configuration [default: the KubeletConfiguration's resolvConf, or /etc/resolv.conf]
    #[arg(long, env = "KONTIKI_RESOLV_CONF")]
    resolv_conf: Option<PathBuf>,
    /// Path to a KubeletConfiguration
    #[arg(long, env = "KONTIKI_KUBELET_CONFIG")]
    kubelet_config: Option<PathBuf>,
}

/// Runs the agent until SIGTERM, which leaves containers running, or SIGPWR, which terminates the pods first.
pub fn run(arguments: Arguments, flags: BTreeMap<String, String>) -> Result<()> {
    super::start_logging();
    let options = options(arguments, flags)?;
    super::runtime()?.block_on(async { agent::run(options, super::until_signal()?, until_sigpwr()?).await })
}

fn options(arguments: Arguments, flags: BTreeMap<String, String>) -> Result<agent::Options> {
    Ok(agent::Options {
        node_name: arguments.node_name,
        node_ips: node_ips(&arguments.node_ip)?,
        servers: parts(&arguments.servers).map(str::to_owned).collect(),
        data_dir: arguments.data_dir,
        log_dir: arguments.log_dir,
        run_dir: arguments.run_dir,
        cgroup_root: arguments.cgroup_root,
        ca: arguments.ca_file,
        certificate: (arguments.cert_file, arguments.key_file),
        labels: labels(&arguments.node_labels)?,
        taints: taints(&arguments.register_with_taints)?,
        cluster_dns: arguments.cluster_dns,
        cluster_cidr: arguments.cluster_cidr,
        cluster_domain: arguments.cluster_domain,
        loopback_load_balancers: arguments.loopback_load_balancer_cidr,
        port: arguments.port,
        registries_file: arguments.registries_file,
        image_proxy: arguments.image_proxy,
        credential_providers: arguments.image_credential_provider_config.zip(arguments.image_credential_provider_bin_dir),
        resolv_conf: arguments.resolv_conf,
        kubelet_config: arguments.kubelet_config,
        flags,
        shim: SHIM,
    })
}

/// A token that is cancelled by SIGPWR, which an init sends when the machine shuts down.
fn until_sigpwr() -> Result<CancellationToken> {
    use tokio::signal::unix::{SignalKind, signal};
    let stops = CancellationToken::new();
    let mut power = signal(SignalKind::from_raw(nix::libc::SIGPWR)).context("listen for SIGPWR")?;
    let token = stops.clone();
    tokio::spawn(async move {
        power.recv().await;
        token.cancel();
    });
    Ok(stops)
}

/// Parses an IPv4 address that an IPv6 address may follow.
fn node_ips(list: &str) -> Result<Vec<IpAddr>> {
    let addresses: Option<Vec<IpAddr>> = parts(list).map(|address| address.parse().ok()).collect();
    match addresses.as_deref() {
        Some([IpAddr::V4(_)] | [IpAddr::V4(_), IpAddr::V6(_)]) => Ok(addresses.unwrap_or_default()),
        _ => bail!("--node-ip {list:?}: expected an IPv4 address, optionally followed by an IPv6 address: 10.0.0.1,fd00::1"),
    }
}

fn parts(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|part| !part.is_empty())
}

fn labels(list: &str) -> Result<BTreeMap<String, String>> {
    let label = |part: &str| match part.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => bail!("--node-labels {part:?}: expected KEY=VALUE"),
    };
    parts(list).map(label).collect()
}

fn taints(list: &str) -> Result<Vec<(String, String, String)>> {
    let taint = |part: &str| {
        let parsed = part.rsplit_once(':').filter(|(_, effect)| ["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(effect));
        let Some((key, effect)) = parsed else {
            bail!(
                "--register-with-taints {part:?}: expected KEY=VALUE:EFFECT with the effect NoSchedule, PreferNoSchedule or NoExecute"
            );
        };
        let (key, value) = key.split_once('=').unwrap_or((key, ""));
        Ok((key.to_owned(), value.to_owned(), effect.to_owned()))
    };
    parts(list).map(taint).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    #[test]
    fn labels_and_taints_are_read() {
        assert_eq!(labels("a=,b/c=d").unwrap(), BTreeMap::from([("a".into(), String::new()), ("b/c".into(), "d".into())]));
        assert!(labels("a").is_err());
        let control_plane = "node-role.kubernetes.io/control-plane=:NoSchedule";
        let wanted = ("node-role.kubernetes.io/control-plane".to_owned(), String::new(), "NoSchedule".to_owned());
        assert_eq!(taints(control_plane).unwrap(), [wanted]);
        assert!(taints("a=b").is_err());
        assert!(taints("a=b:Sometimes").is_err());
    }

    #[test]
    fn a_node_has_an_address_or_one_of_each_family() {
        assert_eq!(node_ips("10.0.0.1").unwrap().len(), 1);
        assert_eq!(node_ips("10.0.0.1,fd00::1").unwrap(), ["10.0.0.1".parse::<IpAddr>().unwrap(), "fd00::1".parse().unwrap()]);
        for list in ["", "fd00::1", "10.0.0.1,10.0.0.2", "10.0.0.1,x"] {
            assert!(node_ips(list).unwrap_err().to_string().contains("--node-ip"), "{list}");
        }
    }
}
