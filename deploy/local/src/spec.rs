//! The specification of a local cluster. Node names, addresses and per-process settings are derived
//! from it, without I/O.

pub mod kubelet;
mod loopback;
mod nodes;
mod request;
mod runtime;
mod settings;

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr},
    path::{Path, PathBuf},
    str::FromStr,
};

use anyhow::{Result, bail};
use kontiki_routes::pool::Pool;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value};

pub use self::{
    loopback::{Loopback, Ports},
    request::Request,
    runtime::Runtime,
    settings::Settings,
};

/// Maximum length of a cluster name; kind warns about longer ones.
const NAME_LENGTH_MAX: usize = 50;
/// Key of the label that marks a server, and of the taint that keeps pods off it.
pub const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// Maximum number of servers. More would slow every write without a practical gain in availability.
pub const SERVERS_MAX: u8 = 7;
/// Maximum number of agents. The last octet of their addresses starts at 101.
pub const AGENTS_MAX: u8 = 100;
/// Port of the API on every server.
pub const API_PORT: u16 = 6443;
/// Port of the store for clients.
pub const STORE_CLIENT_PORT: u16 = 2379;
/// Port of the store for its peers.
pub const STORE_PEER_PORT: u16 = 2380;
/// First three octets of the addresses on the link between the nodes. The link has its own network
/// namespace, so they cannot conflict with the host's addresses.
pub const LINK_PREFIX: [u8; 3] = [10, 89, 0];
/// Length of the link's network prefix.
pub const LINK_PREFIX_LENGTH: u8 = 24;
/// Address of the link namespace itself, where the forwarder connects from.
pub const LINK_ADDRESS: Ipv4Addr = Ipv4Addr::new(LINK_PREFIX[0], LINK_PREFIX[1], LINK_PREFIX[2], 1);
/// The link's IPv6 network in dual-stack clusters. A node's host part is the last octet of its IPv4
/// address.
pub const LINK_NETWORK_V6: Ipv6Addr = Ipv6Addr::new(0xfd00, 0x10, 0x89, 0, 0, 0, 0, 0);
/// Prefix length of [`LINK_NETWORK_V6`].
pub const LINK_PREFIX_LENGTH_V6: u8 = 64;
/// Address of the `kubernetes` Service in the default Service CIDR; see
/// [`ClusterSpec::kubernetes_service`].
pub const KUBERNETES_SERVICE: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 1);
/// Default CIDR of Services.
pub const SERVICE_CIDR: &str = "10.96.0.0/16";
/// Default CIDR of pods, divided into one range for each node.
pub const POD_CIDR: &str = "10.244.0.0/16";
/// Default IPv6 Service CIDR of dual-stack clusters, as in kind.
pub const SERVICE_CIDR_V6: &str = "fd00:10:96::/112";
/// Default IPv6 pod CIDR of dual-stack clusters, as in kind.
pub const POD_CIDR_V6: &str = "fd00:10:244::/56";
/// Address of the cluster DNS in the default Service CIDR; see [`ClusterSpec::cluster_dns`].
pub const CLUSTER_DNS: Ipv4Addr = Ipv4Addr::new(10, 96, 0, 10);
/// The CNI configuration directory on a node, used with containerd or `disableDefaultCNI`.
pub const CNI_CONF_DIR: &str = "/etc/cni/net.d";
/// CNI plugin directories: the node's own directory, then the directory of Debian's plugin package,
/// which is visible in nodes if it exists on the host.
pub const CNI_BIN_DIRS: [&str; 2] = ["/opt/cni/bin", "/usr/lib/cni"];
/// Port of the kubelet on every node.
pub const KUBELET_PORT: u16 = 10250;
/// Port of the HTTP proxy on the link, through which nodes reach external registries.
pub const EGRESS_PORT: u16 = 3128;
/// Default DNS domain of a cluster.
pub const CLUSTER_DOMAIN: &str = "cluster.local";

/// The IP families of nodes, pods and Services. The values match kind's `ipFamily`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum IpFamily {
    /// IPv4 only.
    #[default]
    Ipv4,
    /// Dual-stack: IPv4 and IPv6.
    Dual,
}

impl IpFamily {
    /// Formats CIDRs as a flag value: `v4`, or `v4,v6` for dual-stack.
    #[must_use]
    pub fn join_cidrs(self, v4: &str, v6: &str) -> String {
        if self == Self::Dual { format!("{v4},{v6}") } else { v4.to_owned() }
    }

    /// Returns an IPv4 link address and, for dual-stack, the IPv6 address with the same host part.
    #[must_use]
    pub fn link_addresses(self, address: Ipv4Addr) -> Vec<IpAddr> {
        let last_octet = u128::from(address.octets()[3]);
        let ipv6 =
            (self == Self::Dual).then(|| Ipv6Addr::from(u128::from(LINK_NETWORK_V6) | last_octet));
        [IpAddr::V4(address)].into_iter().chain(ipv6.map(IpAddr::V6)).collect()
    }
}

impl FromStr for IpFamily {
    type Err = anyhow::Error;

    fn from_str(text: &str) -> Result<Self> {
        match text {
            "ipv4" => Ok(Self::Ipv4),
            "dual" => Ok(Self::Dual),
            _ => bail!("use ipv4, or dual for IPv4 and IPv6"),
        }
    }
}

/// A node's role in the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// A control-plane node, which runs the store, API server, controllers, scheduler and an agent.
    /// By default it has the control-plane taint, except in a single-node cluster.
    Server,
    /// A worker node.
    Agent,
}

impl Role {
    /// The `kontiki` subcommands that run on a node of this role.
    #[must_use]
    pub const fn processes(self) -> &'static [&'static str] {
        match self {
            Self::Server => &["server", "agent"],
            Self::Agent => &["agent"],
        }
    }
}

/// One node of a local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Node {
    /// Name, such as `server-1`.
    pub name: String,
    pub role: Role,
    /// Address on the link.
    pub address: Ipv4Addr,
    /// The API's port, if it is not [`API_PORT`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub api_port: Option<u16>,
}

impl Node {
    /// URL of the node's API server. Only meaningful for a server.
    #[must_use]
    pub fn api_server(&self) -> String {
        format!("https://{}", self.api_address())
    }

    #[must_use]
    pub fn api_address(&self) -> SocketAddr {
        SocketAddr::from((self.address, self.api_port.unwrap_or(API_PORT)))
    }
}

/// A host directory or file that is bind-mounted into a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Mount {
    /// Source path on the host.
    pub from: PathBuf,
    /// Mount point in the node.
    pub to: PathBuf,
    pub read_only: bool,
    /// Whether later host mounts below the source path propagate into the node (kind's
    /// `HostToContainer`).
    #[serde(rename = "receives_mounts", default, skip_serializing_if = "std::ops::Not::not")]
    pub propagates_from_host: bool,
}

/// Maps `path` in a node to the host path that backs it, using the innermost matching mount. `None`
/// if no mount contains `path`.
#[must_use]
pub fn host_path(mounts: &[Mount], path: &Path) -> Option<PathBuf> {
    let mount = mounts
        .iter()
        .filter(|mount| path.starts_with(&mount.to))
        .max_by_key(|mount| mount.to.components().count())?;
    Some(mount.from.components().chain(path.strip_prefix(&mount.to).ok()?.components()).collect())
}

/// The root file system of a cluster's nodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum NodeRoot {
    /// Shared with the host. Clusters created by 0.1.0 use this, because their `hostPath` data is
    /// stored there.
    #[default]
    Host,
    /// A separate root for each node, removed with the cluster.
    Private,
}

/// How the nodes of a cluster get their certificates and become members.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum BootstrapMode {
    /// `kontiki up` signs the nodes' certificates and configures a static member list. Used for
    /// clusters created by 0.1.0 or from restored stores.
    #[default]
    Explicit,
    /// Nodes use `--cluster-init` and `--join`, as real machines do.
    Join,
}

/// A port of the host that is forwarded to a node.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortMapping {
    /// Listen address on the host.
    pub listen: IpAddr,
    #[serde(rename = "host")]
    pub host_port: u16,
    #[serde(rename = "node")]
    pub node_port: u16,
    /// UDP instead of TCP.
    #[serde(default, skip_serializing_if = "is_default")]
    pub udp: bool,
    /// Whether the host port is chosen automatically. `host_port` is 0 until the cluster is
    /// created, and fixed from then on.
    #[serde(default, skip_serializing_if = "is_default")]
    pub any_host_port: bool,
}

/// Per-node settings that apply on top of the defaults for the node's role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeExtras {
    /// Labels of the Node object.
    pub labels: BTreeMap<String, String>,
    /// Host directories and files that are mounted into the node.
    pub mounts: Vec<Mount>,
    /// Ports of the host that are forwarded to the node.
    pub ports: Vec<PortMapping>,
    /// Taints that the node registers with, each `KEY=VALUE:EFFECT`.
    #[serde(skip_serializing_if = "is_default")]
    pub taints: Vec<String>,
    /// Whether a server registers without the control-plane taint.
    #[serde(skip_serializing_if = "is_default")]
    pub schedulable: bool,
    /// KubeletConfiguration fields that override the defaults in the node's first `kubelet.yaml`.
    #[serde(skip_serializing_if = "is_default")]
    pub kubelet: Map<String, Value>,
}

fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

/// A local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterSpec {
    /// Cluster name, included in the names of all its resources on the host.
    pub name: String,
    /// Initial number of servers.
    pub servers: u8,
    /// Initial number of agents.
    pub agents: u8,
    /// The current nodes, servers first. `None` until a node is added or removed.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub members: Option<Vec<Node>>,
    /// Maximum number of agents for the cluster autoscaler. `None` disables the autoscaler.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub max_agents: Option<u8>,
    /// Names of the agents that the autoscaler added. The autoscaler removes only these agents.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub autoscaled: BTreeSet<String>,
    #[serde(rename = "formation", default)]
    pub bootstrap_mode: BootstrapMode,
    /// The agents' `--enable-process-runtime`. If `None`, the flag is omitted from `agent.yaml`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub process_runtime: Option<bool>,
    /// The `--profile` of the servers and agents.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub profile: Option<String>,
    /// The servers' `--enable-gang-scheduling`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub gang_scheduling: Option<bool>,
    /// The servers' `--disable-ingress`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disable_ingress: Option<bool>,
    /// The servers' `--failover-after`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub failover_after: Option<String>,
    /// The agents' `--disable-failure-detection`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub disable_failure_detection: Option<bool>,
    /// The agents' `--reset-connections`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub reset_connections: Option<bool>,
    /// The servers' `--load-balancer-pool`. If it is empty, the supervisor assigns addresses.
    #[serde(default, skip_serializing_if = "Pool::is_empty")]
    pub load_balancer_pool: Pool,
    /// Port of the host that is forwarded to a ready API server.
    pub port: u16,
    /// The host address of the API, and besides 127.0.0.1 of the ingress and the Services. It
    /// replaces [`Settings::api_address`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub listen: Option<IpAddr>,
    /// Set in a simulated cluster.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub loopback: Option<Loopback>,
    /// The nodes' container runtime.
    #[serde(default, skip_serializing_if = "is_default")]
    pub runtime: Runtime,
    #[serde(default)]
    pub ip_family: IpFamily,
    /// Per-node settings, by node name.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub extras: BTreeMap<String, NodeExtras>,
    /// Whether pods are cut off from everything outside the cluster. Image pulls still work.
    #[serde(default)]
    pub offline: bool,
    /// The root file system of the nodes.
    #[serde(default)]
    pub node_root: NodeRoot,
    /// Cluster-wide settings from a configuration file.
    #[serde(default, skip_serializing_if = "is_default")]
    pub settings: Settings,
}

/// The name of the node with this role and 1-based number, such as `agent-2`.
#[must_use]
pub fn node_name(role: Role, ordinal: u8) -> String {
    match role {
        Role::Server => format!("server-{ordinal}"),
        Role::Agent => format!("agent-{ordinal}"),
    }
}

/// Validates a cluster name, which is used in paths and cgroup names. The error describes the
/// allowed format.
pub fn check_name(name: &str) -> Result<()> {
    let is_allowed = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '-' || c == '.';
    if name.is_empty()
        || name.len() > NAME_LENGTH_MAX
        || !name.chars().all(is_allowed)
        || name.starts_with(['-', '.'])
    {
        bail!(
            "--name {name:?}: use 1 to {NAME_LENGTH_MAX} lower-case letters, digits, dashes and \
             dots, starting with a letter or digit"
        );
    }
    Ok(())
}

impl ClusterSpec {
    /// A new cluster with the default settings.
    #[must_use]
    pub fn new(name: &str, servers: u8, agents: u8, port: u16) -> Self {
        Self {
            name: name.to_owned(),
            servers,
            agents,
            members: None,
            max_agents: None,
            autoscaled: BTreeSet::new(),
            bootstrap_mode: BootstrapMode::Join,
            process_runtime: None,
            profile: None,
            gang_scheduling: None,
            disable_ingress: None,
            failover_after: None,
            disable_failure_detection: None,
            reset_connections: None,
            load_balancer_pool: Pool::default(),
            port,
            listen: None,
            loopback: None,
            runtime: Runtime::default(),
            ip_family: IpFamily::default(),
            extras: BTreeMap::new(),
            offline: false,
            node_root: NodeRoot::Private,
            settings: Settings::default(),
        }
    }

    /// CIDRs of pods, separated by a comma.
    #[must_use]
    pub fn pod_cidrs(&self) -> String {
        self.ip_family.join_cidrs(&self.settings.pod_cidr, &self.settings.pod_cidr_v6)
    }

    /// CIDRs of Services, separated by a comma.
    #[must_use]
    pub fn service_cidrs(&self) -> String {
        self.ip_family.join_cidrs(&self.settings.service_cidr, &self.settings.service_cidr_v6)
    }

    /// The cluster IP of the `kubernetes` Service: the first address in the Service CIDR.
    #[must_use]
    pub fn kubernetes_service(&self) -> Ipv4Addr {
        self.settings.service_address(1).unwrap_or(KUBERNETES_SERVICE)
    }

    /// The cluster DNS address: the tenth address in the Service CIDR, as with kubeadm.
    #[must_use]
    pub fn cluster_dns(&self) -> Ipv4Addr {
        self.settings.service_address(10).unwrap_or(CLUSTER_DNS)
    }

    /// Where clients on the host reach the API.
    #[must_use]
    pub fn api_endpoint(&self) -> SocketAddr {
        let address = match self.listen.unwrap_or(self.settings.api_address) {
            IpAddr::V4(Ipv4Addr::UNSPECIFIED) => Ipv4Addr::LOCALHOST.into(),
            IpAddr::V6(Ipv6Addr::UNSPECIFIED) => Ipv6Addr::LOCALHOST.into(),
            address => address,
        };
        SocketAddr::new(address, self.port)
    }

    /// Whether the cluster was created as one server and nothing else.
    #[must_use]
    pub fn is_single_node(&self) -> bool {
        (self.servers, self.agents) == (1, 0)
    }

    /// Taints that a node registers with, each `KEY=VALUE:EFFECT`. As in kind, a single node never
    /// has the control-plane taint.
    #[must_use]
    pub fn taints(&self, node: &Node) -> Vec<String> {
        let NodeExtras { mut taints, schedulable, .. } = self.extras(&node.name);
        let control_plane = format!("{CONTROL_PLANE}=:NoSchedule");
        if self.is_single_node() {
            taints.retain(|taint| *taint != control_plane);
        } else if node.role == Role::Server && !schedulable && !taints.contains(&control_plane) {
            taints.insert(0, control_plane);
        }
        taints
    }

    /// A node's configured labels and role labels. Excludes the labels that its kubelet derives
    /// from the machine.
    #[must_use]
    pub fn labels(&self, node: &Node) -> BTreeMap<String, String> {
        let mut labels = self.extras(&node.name).labels;
        if node.role == Role::Server {
            labels.entry(CONTROL_PLANE.to_owned()).or_default();
            if !self.is_single_node() {
                labels
                    .entry("node.kubernetes.io/exclude-from-external-load-balancers".to_owned())
                    .or_default();
            }
        }
        labels
    }

    /// Validates the spec and reports all errors together.
    pub fn validate(&self) -> Result<()> {
        let mut errors: Vec<String> =
            check_name(&self.name).err().iter().map(ToString::to_string).collect();
        if !(1..=SERVERS_MAX).contains(&self.servers) {
            errors.push(format!("--servers {}: must be 1 to {SERVERS_MAX}", self.servers));
        }
        if self.agents > AGENTS_MAX {
            errors.push(format!("--agents {}: must be at most {AGENTS_MAX}", self.agents));
        }
        if let Some(max) = self.max_agents {
            if !(self.agents..=AGENTS_MAX).contains(&max) {
                errors.push(format!(
                    "--max-agents {max}: must be {} (the number of --agents) to {AGENTS_MAX}",
                    self.agents
                ));
            }
            if self.bootstrap_mode != BootstrapMode::Join {
                errors.push("--max-agents: the nodes of this cluster are fixed".to_owned());
            }
        }
        if !self.load_balancer_pool.is_empty() && self.bootstrap_mode != BootstrapMode::Join {
            errors.push("--load-balancer-pool: a cluster from a snapshot cannot have one".into());
        }
        let ranges = self.load_balancer_pool.ranges();
        if !ranges.iter().flat_map(|range| range.addresses()).all(is_spare_address) {
            errors.push(format!(
                "--load-balancer-pool {}: must lie within 10.89.0.201-10.89.0.254",
                self.load_balancer_pool
            ));
        }
        if self.port == 0 {
            errors.push("--port 0: must be 1 to 65535".to_owned());
        }
        if errors.is_empty() { Ok(()) } else { bail!(errors.join("; ")) }
    }

    /// Name of the context, cluster and user in a kubeconfig.
    #[must_use]
    pub fn context(&self) -> String {
        format!("kontiki-{}", self.name)
    }
}

/// Whether an address is on the nodes' network, and no node can have it.
fn is_spare_address(address: IpAddr) -> bool {
    let IpAddr::V4(address) = address else { return false };
    let [prefix @ .., host] = address.octets();
    prefix == LINK_PREFIX && (101 + AGENTS_MAX..=254).contains(&host)
}

#[cfg(test)]
mod tests;
