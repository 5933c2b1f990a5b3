//! `kontiki agent`: one node: kubelet, proxy and DNS.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr, Ipv6Addr},
    path::{Path, PathBuf},
    sync::Arc,
};

use anyhow::{Context, Result, bail};
use kontiki_client::{Client, https::HttpsConfig};
use kontiki_kubelet::{
    cgroups::{Hierarchies, capacity},
    configuration::Configuration,
    images::{ImageStore, Puller, providers::Providers, registries::Registries},
    network::{addresses::PodRange, load_balancers::LoopbackRange, resolv_conf::ResolvConf, routes},
    runtime::embedded,
};
use kontiki_proxy::{conntrack, endpoints::Family, policies::Policies};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::api_server::renewed;

/// Where those on the node itself ask whether the kubelet runs.
const HEALTH_PORT: u16 = 10248;
/// Where systemd-resolved says whom it asks itself.
const SYSTEMD_RESOLV_CONF: &str = "/run/systemd/resolve/resolv.conf";

/// Flags; each is also an environment variable and a key of the file that `--config` names.
#[derive(clap::Args)]
pub struct Arguments {
    /// Name of the node
    #[arg(long, env = "KONTIKI_NODE_NAME")]
    node_name: String,
    /// Address that others reach the node at; for IPv6 beside IPv4 one of each family, IPv4 first, separated by a comma
    #[arg(long, env = "KONTIKI_NODE_IP")]
    node_ip: String,
    /// API servers, separated by commas
    #[arg(long, env = "KONTIKI_SERVERS")]
    servers: String,
    /// Folder for images, containers and volumes
    #[arg(long, default_value = "/var/lib/kontiki/agent", env = "KONTIKI_DATA_DIR")]
    data_dir: PathBuf,
    /// Folder for containers' logs
    #[arg(long, default_value = "/var/log/pods", env = "KONTIKI_LOG_DIR")]
    log_dir: PathBuf,
    /// Folder for what lives as long as the machine runs
    #[arg(long, default_value = "/run/kontiki", env = "KONTIKI_RUN_DIR")]
    run_dir: PathBuf,
    /// Control group that holds all pods
    #[arg(long, default_value = "", env = "KONTIKI_CGROUP_ROOT")]
    cgroup_root: String,
    /// Authority of the cluster
    #[arg(long, env = "KONTIKI_CA_FILE")]
    ca_file: PathBuf,
    /// Certificate of the node
    #[arg(long, env = "KONTIKI_CERT_FILE")]
    cert_file: PathBuf,
    /// Key of the node
    #[arg(long, env = "KONTIKI_KEY_FILE")]
    key_file: PathBuf,
    /// Labels that the node gets when it registers: KEY=VALUE, separated by commas
    #[arg(long, default_value = "", env = "KONTIKI_NODE_LABELS")]
    node_labels: String,
    /// Taints that the node gets when it registers: KEY=VALUE:EFFECT, separated by commas
    #[arg(long, default_value = "", env = "KONTIKI_REGISTER_WITH_TAINTS")]
    register_with_taints: String,
    /// Address of the cluster's DNS server
    #[arg(long, default_value = "10.96.0.10", env = "KONTIKI_CLUSTER_DNS")]
    cluster_dns: Ipv4Addr,
    /// Networks of pods: one, or one of each family, separated by a comma
    #[arg(long, default_value = "10.244.0.0/16", env = "KONTIKI_CLUSTER_CIDR")]
    cluster_cidr: String,
    /// Domain of the cluster's names
    #[arg(long, default_value = "cluster.local", env = "KONTIKI_CLUSTER_DOMAIN")]
    cluster_domain: String,
    /// LoadBalancer addresses inside 127.0.0.0/8 to make reachable from pods, as a CIDR; `kontiki up` sets it for its nodes
    #[arg(long, value_name = "CIDR", env = "KONTIKI_LOOPBACK_LOAD_BALANCER_CIDR")]
    loopback_load_balancer_cidr: Option<LoopbackRange>,
    /// Port of the kubelet
    #[arg(long, default_value_t = 10250, env = "KONTIKI_PORT")]
    port: u16,
    /// File with mirrors of registries
    #[arg(long, env = "KONTIKI_REGISTRIES_FILE")]
    registries_file: Option<PathBuf>,
    /// HTTP proxy that leads to registries
    #[arg(long, env = "KONTIKI_IMAGE_PROXY")]
    image_proxy: Option<String>,
    /// File with a CredentialProviderConfig: programs that have credentials for registries
    #[arg(long, requires = "image_credential_provider_bin_dir", env = "KONTIKI_IMAGE_CREDENTIAL_PROVIDER_CONFIG")]
    image_credential_provider_config: Option<PathBuf>,
    /// Folder of these programs
    #[arg(long, env = "KONTIKI_IMAGE_CREDENTIAL_PROVIDER_BIN_DIR")]
    image_credential_provider_bin_dir: Option<PathBuf>,
    /// The node's own resolver settings; /etc/resolv.conf, where the KubeletConfiguration names no other
    #[arg(long, env = "KONTIKI_RESOLV_CONF")]
    resolv_conf: Option<PathBuf>,
    /// File with a KubeletConfiguration
    #[arg(long, env = "KONTIKI_KUBELET_CONFIG")]
    kubelet_config: Option<PathBuf>,
}

/// Runs the node until it is told to end; containers go on. SIGPWR says that the machine goes down: pods end first.
pub fn run(arguments: Arguments, flags: BTreeMap<String, String>) -> Result<()> {
    super::start_logging();
    super::runtime()?.block_on(serve(arguments, flags))
}

async fn serve(arguments: Arguments, flags: BTreeMap<String, String>) -> Result<()> {
    let cancel = super::until_signal()?;
    let machine_stops = until_power_fails()?;
    let authority = read(&arguments.ca_file)?;
    let own = renewed(&(arguments.cert_file.clone(), arguments.key_file.clone()))?;
    let configuration = configuration(&arguments)?;
    let client_authority = configuration.client_ca.as_deref().map(read).transpose()?;
    let image_credentials = image_credentials(&arguments)?;
    let servers: Vec<String> = parts(&arguments.servers).map(str::to_owned).collect();
    let config = HttpsConfig { servers, authority_pem: authority.clone(), identity: Some(own.clone()), token_file: None };
    let client =
        Client::https(config, &crate::in_process::user_agent("kubelet")).context("set up the client of the API servers")?;
    let node_ips = node_ips(&arguments.node_ip)?;
    let (range_sender, ranges) = watch::channel(Vec::new());
    let (ready_sender, network_ready) = watch::channel(false);
    let hierarchies = Hierarchies::detect(&arguments.cgroup_root).context("find the control groups")?;
    std::fs::create_dir_all(&arguments.data_dir).with_context(|| format!("make {}", arguments.data_dir.display()))?;
    super::keep_private(&arguments.data_dir);
    let node_capacity = capacity(&hierarchies, &arguments.data_dir, configuration.pods_max);
    let pulls_max = configuration.pulls_max;
    let runtime = start_runtime(&arguments, hierarchies, node_ips.clone(), ranges.clone(), pulls_max).await?;
    tokio::spawn(announce(ranges, ready_sender));
    let resolv_conf = arguments.resolv_conf.clone().or_else(|| configuration.resolv_conf.clone());
    let node_resolv_conf = read(&resolv_conf.unwrap_or_else(|| "/etc/resolv.conf".into())).unwrap_or_default();
    let upstream = kontiki_proxy::dns::resolvers(&node_resolv_conf, arguments.cluster_dns);
    let policies = Policies::follow(&client, &arguments.node_name, &node_ips, arguments.cluster_dns, &cancel);
    let kubelet = kontiki_kubelet::Options {
        client: client.clone(),
        runtime: Arc::new(runtime),
        node_name: arguments.node_name.clone(),
        node_ips: node_ips.clone(),
        labels: labels(&arguments.node_labels)?,
        taints: taints(&arguments.register_with_taints)?,
        root: kontiki_kubelet::folder::show(&arguments.data_dir.join("kubelet")),
        logs: arguments.log_dir.clone(),
        capacity: node_capacity,
        cluster_dns: resolvers(&configuration, arguments.cluster_dns),
        cluster_domain: arguments.cluster_domain.clone(),
        network_ready,
        isolate: isolate(&policies),
        listen: (everywhere(&node_ips), arguments.port).into(),
        certificate: Arc::new(move || own.now()),
        client_ca_pem: client_authority.unwrap_or(authority),
        node_resolv_conf: for_pods(node_resolv_conf),
        flags,
        image_credentials: Arc::new(image_credentials),
        configuration: Arc::new(configuration),
        machine_stops,
    };
    let proxy = kontiki_proxy::Options {
        client: client.clone(),
        node_name: arguments.node_name.clone(),
        node_addresses: node_ips.clone(),
        pod_cidr: arguments.cluster_cidr.clone(),
        dns_address: arguments.cluster_dns,
        cluster_domain: arguments.cluster_domain.clone(),
        upstream,
        dns_state_file: arguments.data_dir.join("dns.json"),
        loopback_load_balancers: arguments.loopback_load_balancer_cidr.map(LoopbackRange::cidr),
        policies,
    };
    if let (Some(range), Some(IpAddr::V4(address))) = (arguments.loopback_load_balancer_cidr, node_ips.first()) {
        tokio::spawn(range.route_from_node(*address));
    }
    let own = routes::Own { name: arguments.node_name.clone(), addresses: node_ips };
    let routes = routes::run(client, own, range_sender, cancel.clone());
    tokio::spawn(kontiki_proxy::status::serve_health(HEALTH_PORT, cancel.clone()));
    let parts = async {
        tokio::try_join!(
            async {
                kontiki_kubelet::run(kubelet, cancel.clone()).await.context("kubelet")?;
                // The others have nothing to do once no pod is here.
                cancel.cancel();
                anyhow::Ok(())
            },
            async {
                kontiki_proxy::run(proxy, cancel.clone()).await;
                anyhow::Ok(())
            },
            async { routes.await.context("routes") },
        )
    };
    let ended = parts.await;
    cancel.cancel();
    ended.map(|_| ())
}

fn read(path: &Path) -> Result<String> {
    std::fs::read_to_string(path).with_context(|| format!("read {}", path.display()))
}

/// What the kubelet's file says; all as it is by default where there is none.
fn configuration(arguments: &Arguments) -> Result<Configuration> {
    let Some(path) = &arguments.kubelet_config else { return Ok(Configuration::default()) };
    let configuration = Configuration::parse(&read(path)?).with_context(|| format!("read {}", path.display()))?;
    if let Some(domain) = configuration.cluster_domain.as_ref().filter(|domain| **domain != arguments.cluster_domain) {
        bail!("clusterDomain {domain:?}: names of this cluster end with --cluster-domain {:?}", arguments.cluster_domain);
    }
    Ok(configuration)
}

/// Programs that know the passwords of registries.
fn image_credentials(arguments: &Arguments) -> Result<Providers> {
    match (&arguments.image_credential_provider_config, &arguments.image_credential_provider_bin_dir) {
        (Some(path), Some(folder)) => Providers::parse(&read(path)?, folder).with_context(|| format!("read {}", path.display())),
        _ => Ok(Providers::default()),
    }
}

/// The node's resolver settings for whoever is not on the node itself: systemd keeps others for them.
fn for_pods(own: String) -> String {
    let is_of_use = !ResolvConf::parse(&own).is_for_the_node_alone();
    if is_of_use { own } else { std::fs::read_to_string(SYSTEMD_RESOLV_CONF).unwrap_or(own) }
}

/// Whom pods ask for names: whoever the kubelet's file says, else the cluster's own server.
fn resolvers(configuration: &Configuration, cluster_dns: Ipv4Addr) -> Vec<IpAddr> {
    if configuration.dns_servers.is_empty() { vec![IpAddr::V4(cluster_dns)] } else { configuration.dns_servers.clone() }
}

/// Lets a pod wait for the rules of the policies that are about it.
fn isolate(policies: &Arc<Policies>) -> kontiki_kubelet::Isolate {
    let policies = Arc::clone(policies);
    Arc::new(move |pod, addresses| {
        let namespace = pod.metadata.namespace.as_deref().unwrap_or_default();
        if !policies.concern(namespace, &pod.metadata.labels.clone().unwrap_or_default()) {
            return Box::pin(async { true });
        }
        let mut seen = serde_json::json!({ "metadata": pod.metadata, "spec": pod.spec });
        let ips: Vec<_> = addresses.iter().map(|address| serde_json::json!({ "ip": address })).collect();
        seen["status"] = serde_json::json!({ "podIP": addresses.first(), "podIPs": ips });
        let policies = Arc::clone(&policies);
        Box::pin(async move {
            match serde_json::from_value(seen) {
                Ok(pod) => policies.isolate(pod).await,
                Err(error) => {
                    tracing::warn!(%error, "the network policies of a pod cannot be told");
                    false
                }
            }
        })
    })
}

/// A token that is cancelled by SIGPWR, with which an init says that the machine goes down.
fn until_power_fails() -> Result<CancellationToken> {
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

/// Makes the kernel forget where datagrams to ports of the node went before, for whoever has the ports now.
fn forget(own: Vec<IpAddr>) -> embedded::Forget {
    Arc::new(move |ports| {
        let datagrams = ports.iter().filter(|(_, port)| port.protocol == "udp");
        let ports: Vec<_> = datagrams.map(|(pod, port)| (port.address, port.host_port, (*pod, port.pod_port))).collect();
        let frontends = conntrack::of_host_ports(&own, &ports);
        let of = |family| frontends.keys().any(|(_, address, _)| address.is_some_and(|address| Family::of(&address) == family));
        for family in [Family::V4, Family::V6].into_iter().filter(|family| of(*family)) {
            if let Err(error) = conntrack::forget(family, &frontends) {
                tracing::warn!(%error, "datagrams to ports of the node may reach pods that are gone");
            }
        }
    })
}

async fn start_runtime(
    arguments: &Arguments,
    hierarchies: Hierarchies,
    node_addresses: Vec<IpAddr>,
    pod_ranges: watch::Receiver<Vec<PodRange>>,
    pulls_max: usize,
) -> Result<embedded::Embedded> {
    let images = Arc::new(ImageStore::open(&image_folder(&arguments.data_dir)).context("open the image store")?);
    let registries = match &arguments.registries_file {
        Some(path) => Registries::read(path)?,
        None => Registries::default(),
    };
    let options = embedded::Options {
        data: arguments.data_dir.clone(),
        run: arguments.run_dir.clone(),
        shim: crate::shim::install(&arguments.run_dir)?,
        puller: Puller::new(Arc::clone(&images), registries, arguments.image_proxy.clone(), pulls_max),
        images,
        hierarchies,
        cluster_dns: arguments.cluster_dns,
        load_balancers: arguments.loopback_load_balancer_cidr,
        forget: forget(node_addresses.clone()),
        node_addresses,
        pod_ranges,
    };
    embedded::Embedded::start(options).await.context("start the runtime")
}

/// Where a node with that data folder keeps its images.
pub fn image_folder(data_dir: &Path) -> PathBuf {
    data_dir.join("images")
}

/// The network is ready as soon as the node has addresses for pods.
async fn announce(mut ranges: watch::Receiver<Vec<PodRange>>, ready: watch::Sender<bool>) {
    if ranges.wait_for(|ranges| !ranges.is_empty()).await.is_ok() {
        ready.send_replace(true);
    }
}

/// The node's addresses: one of IPv4, and one of IPv6 behind it where the node has both.
fn node_ips(list: &str) -> Result<Vec<IpAddr>> {
    let addresses: Option<Vec<IpAddr>> = parts(list).map(|address| address.parse().ok()).collect();
    match addresses.as_deref() {
        Some([IpAddr::V4(_)] | [IpAddr::V4(_), IpAddr::V6(_)]) => Ok(addresses.unwrap_or_default()),
        _ => bail!("--node-ip {list:?}: an IPv4 address is needed, and one of IPv6 may follow it: 10.0.0.1,fd00::1"),
    }
}

/// Where a node with these addresses listens to be reached at all of them.
fn everywhere(node_ips: &[IpAddr]) -> IpAddr {
    if node_ips.iter().any(IpAddr::is_ipv6) { Ipv6Addr::UNSPECIFIED.into() } else { Ipv4Addr::UNSPECIFIED.into() }
}

fn parts(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|part| !part.is_empty())
}

fn labels(list: &str) -> Result<BTreeMap<String, String>> {
    let label = |part: &str| match part.split_once('=') {
        Some((key, value)) => Ok((key.to_owned(), value.to_owned())),
        None => bail!("--node-labels {part:?}: a label is KEY=VALUE"),
    };
    parts(list).map(label).collect()
}

fn taints(list: &str) -> Result<Vec<(String, String, String)>> {
    let taint = |part: &str| {
        let parsed = part.rsplit_once(':').filter(|(_, effect)| ["NoSchedule", "PreferNoSchedule", "NoExecute"].contains(effect));
        let Some((key, effect)) = parsed else {
            bail!(
                "--register-with-taints {part:?}: a taint is KEY=VALUE:EFFECT, the effect NoSchedule, PreferNoSchedule or NoExecute"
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
