//! Projections of NetworkPolicies, pods and namespaces: the fields that policy enforcement reads.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use kontiki_api::selector::LabelSelector;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    endpoints::Family,
    model::{Meta, list},
};

/// A NetworkPolicy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Policy {
    /// Name and namespace.
    pub metadata: Meta,
    /// What it allows.
    pub spec: PolicySpec,
}

/// What a policy allows, and to whom.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PolicySpec {
    /// The pods of its namespace that it is about.
    pub pod_selector: Selector,
    /// `Ingress`, `Egress` or both.
    #[serde(deserialize_with = "list")]
    pub policy_types: Vec<String>,
    /// What may come in.
    #[serde(deserialize_with = "list")]
    pub ingress: Vec<Rule>,
    /// What may go out.
    #[serde(deserialize_with = "list")]
    pub egress: Vec<Rule>,
}

/// One rule: any of the peers on any of the ports; none of either means all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    /// The other side.
    #[serde(alias = "from", alias = "to", deserialize_with = "list")]
    pub peers: Vec<Peer>,
    /// Ports of whoever is spoken to.
    #[serde(deserialize_with = "list")]
    pub ports: Vec<Port>,
}

/// The other side of a connection: pods, or a network.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Peer {
    /// Pods with these labels; all where it is absent.
    pub pod_selector: Option<Selector>,
    /// In namespaces with these labels; in the policy's own where it is absent.
    pub namespace_selector: Option<Selector>,
    /// Instead of pods, a network.
    pub ip_block: Option<IpBlock>,
}

/// A network without some of its parts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IpBlock {
    /// The network, such as `10.0.0.0/8`.
    pub cidr: String,
    /// Its parts that are not meant.
    #[serde(deserialize_with = "list")]
    pub except: Vec<String>,
}

/// Ports of one protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Port {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// The port; all where it is absent.
    pub port: Option<PortName>,
    /// Last port, where several are meant.
    pub end_port: Option<u16>,
}

/// A port by its number, or by the name that a pod gives it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PortName {
    /// The number.
    Number(u16),
    /// The name.
    Name(String),
}

/// A parsed label selector. It keeps its JSON for the checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Value", into = "Value")]
pub struct Selector(LabelSelector, Value);

impl From<Value> for Selector {
    fn from(source: Value) -> Self {
        Self(if source.is_null() { LabelSelector::default() } else { LabelSelector::from_value(&source) }, source)
    }
}

impl From<Selector> for Value {
    fn from(selector: Selector) -> Self {
        selector.1
    }
}

impl std::ops::Deref for Selector {
    type Target = LabelSelector;

    fn deref(&self) -> &LabelSelector {
        &self.0
    }
}

/// A Namespace.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Namespace {
    /// Name and labels.
    pub metadata: Meta,
}

/// A Pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pod {
    /// Name, namespace and labels.
    pub metadata: Meta,
    /// Where it runs, and its ports.
    pub spec: PodSpec,
    /// Its addresses.
    pub status: PodStatus,
}

/// Where a pod runs, and its ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    /// Its node.
    pub node_name: String,
    /// Whether it has the node's address: then no policy is about it.
    pub host_network: bool,
    /// Containers.
    #[serde(deserialize_with = "list")]
    pub containers: Vec<Container>,
    /// Containers that begin before them; some go on.
    #[serde(deserialize_with = "list")]
    pub init_containers: Vec<Container>,
}

/// A container's ports.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    /// Ports that it names.
    #[serde(deserialize_with = "list")]
    pub ports: Vec<ContainerPort>,
}

/// A port that a container names.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerPort {
    /// Its name.
    pub name: String,
    /// Its number.
    pub container_port: u16,
    /// Its protocol.
    pub protocol: String,
}

/// A pod's addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    /// `Succeeded` and `Failed` pods have an address no longer.
    pub phase: String,
    /// One, or one of each family.
    #[serde(rename = "podIPs", deserialize_with = "list")]
    pub pod_ips: Vec<PodIp>,
}

/// One address of a pod.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodIp {
    /// The address.
    pub ip: String,
}

impl Pod {
    /// The cluster's DNS server, which every node is itself, as the pod that it is elsewhere: policies name it by that one's labels.
    #[must_use]
    pub fn of_names(address: Ipv4Addr) -> Self {
        let port = |name: &str, protocol: &str, container_port| ContainerPort {
            name: name.to_owned(),
            container_port,
            protocol: protocol.to_owned(),
        };
        let ports = vec![port("dns", "UDP", 53), port("dns-tcp", "TCP", 53), port("metrics", "TCP", 9153)];
        let metadata = Meta {
            name: "coredns".to_owned(),
            namespace: "kube-system".to_owned(),
            labels: BTreeMap::from([("k8s-app".to_owned(), "kube-dns".to_owned())]),
            ..Meta::default()
        };
        let spec = PodSpec { containers: vec![Container { ports }], ..PodSpec::default() };
        let status = PodStatus { phase: "Running".to_owned(), pod_ips: vec![PodIp { ip: address.to_string() }] };
        Self { metadata, spec, status }
    }

    /// The addresses that are its alone, while it has some.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let ended = matches!(self.status.phase.as_str(), "Succeeded" | "Failed");
        let ips = if ended || self.spec.host_network { &[] } else { self.status.pod_ips.as_slice() };
        ips.iter().filter_map(|ip| ip.ip.parse().ok())
    }

    /// What policies see of it; nothing while it has no address of its own.
    #[must_use]
    pub fn seen(&self) -> Option<(Vec<IpAddr>, &BTreeMap<String, String>, &PodSpec)> {
        let addresses: Vec<IpAddr> = self.addresses().collect();
        (!addresses.is_empty()).then_some((addresses, &self.metadata.labels, &self.spec))
    }

    /// The one of a family.
    #[must_use]
    pub fn address(&self, family: Family) -> Option<IpAddr> {
        self.addresses().find(|address| Family::of(address) == family)
    }

    /// Its ports with that name and protocol.
    pub fn ports<'a>(&'a self, protocol: &'a str, name: &'a str) -> impl Iterator<Item = u16> + 'a {
        let ports = self.spec.containers.iter().chain(&self.spec.init_containers).flat_map(|container| &container.ports);
        ports.filter(move |port| port.name == name && port.protocol == protocol).map(|port| port.container_port)
    }
}
