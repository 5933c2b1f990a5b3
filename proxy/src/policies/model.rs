//! Projections of NetworkPolicies, pods and namespaces: the fields that policy enforcement reads. A
//! node receives only the pod fields that `apiserver/src/cache/policy_pod.rs` projects.

use std::{
    collections::BTreeMap,
    net::{IpAddr, Ipv4Addr},
};

use kontiki_api::selector::LabelSelector;
use serde::{Deserialize, Serialize};
use serde_json::Value;

use crate::{
    endpoints::Family,
    model::{ObjectMeta, null_as_empty_list},
};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct NetworkPolicy {
    pub metadata: ObjectMeta,
    pub spec: NetworkPolicySpec,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NetworkPolicySpec {
    /// Selects the pods in the policy's namespace that it applies to.
    pub pod_selector: Selector,
    /// `Ingress`, `Egress` or both.
    #[serde(deserialize_with = "null_as_empty_list")]
    pub policy_types: Vec<String>,
    #[serde(deserialize_with = "null_as_empty_list")]
    pub ingress: Vec<Rule>,
    #[serde(deserialize_with = "null_as_empty_list")]
    pub egress: Vec<Rule>,
}

/// Allows any of the peers on any of the ports. An empty list matches everything.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Rule {
    /// `from` of an ingress rule, or `to` of an egress rule.
    #[serde(alias = "from", alias = "to", deserialize_with = "null_as_empty_list")]
    pub peers: Vec<Peer>,
    /// Destination ports.
    #[serde(deserialize_with = "null_as_empty_list")]
    pub ports: Vec<Port>,
}

/// A `NetworkPolicyPeer`: selected pods, or an IP block.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Peer {
    /// `None` selects all pods.
    pub pod_selector: Option<Selector>,
    /// `None` selects the policy's own namespace.
    pub namespace_selector: Option<Selector>,
    /// Mutually exclusive with the selectors.
    pub ip_block: Option<IpBlock>,
}

/// A CIDR with exceptions.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct IpBlock {
    /// For example, `10.0.0.0/8`.
    pub cidr: String,
    /// Subranges of `cidr` that are excluded.
    #[serde(deserialize_with = "null_as_empty_list")]
    pub except: Vec<String>,
}

/// Ports of one protocol.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Port {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    /// `None` matches all ports.
    pub port: Option<PortRef>,
    /// Inclusive end of a port range.
    pub end_port: Option<u16>,
}

/// A port number, or the name of a container port.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum PortRef {
    Number(u16),
    Name(String),
}

/// A parsed label selector. It keeps its JSON for the checkpoint.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Value", into = "Value")]
pub struct Selector(LabelSelector, Value);

impl From<Value> for Selector {
    fn from(source: Value) -> Self {
        Self(
            if source.is_null() {
                LabelSelector::default()
            } else {
                LabelSelector::from_value(&source)
            },
            source,
        )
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

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Namespace {
    pub metadata: ObjectMeta,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pod {
    pub metadata: ObjectMeta,
    pub spec: PodSpec,
    pub status: PodStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodSpec {
    pub node_name: String,
    /// Policies do not apply to host network pods.
    pub host_network: bool,
    #[serde(deserialize_with = "null_as_empty_list")]
    pub containers: Vec<Container>,
    /// Included because sidecars can have named ports.
    #[serde(deserialize_with = "null_as_empty_list")]
    pub init_containers: Vec<Container>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct Container {
    #[serde(deserialize_with = "null_as_empty_list")]
    pub ports: Vec<ContainerPort>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct ContainerPort {
    pub name: String,
    pub container_port: u16,
    pub protocol: String,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct PodStatus {
    /// `Succeeded` and `Failed` pods have released their IPs.
    pub phase: String,
    /// At most one per IP family.
    #[serde(rename = "podIPs", deserialize_with = "null_as_empty_list")]
    pub pod_ips: Vec<PodIp>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct PodIp {
    pub ip: String,
}

impl Pod {
    /// Returns a synthetic CoreDNS pod for the node-local DNS server, so that policies can select
    /// it by the usual labels.
    #[must_use]
    pub fn cluster_dns(address: Ipv4Addr) -> Self {
        let port = |name: &str, protocol: &str, container_port| ContainerPort {
            name: name.to_owned(),
            container_port,
            protocol: protocol.to_owned(),
        };
        let ports =
            vec![port("dns", "UDP", 53), port("dns-tcp", "TCP", 53), port("metrics", "TCP", 9153)];
        let metadata = ObjectMeta {
            name: "coredns".to_owned(),
            namespace: "kube-system".to_owned(),
            labels: BTreeMap::from([("k8s-app".to_owned(), "kube-dns".to_owned())]),
            ..ObjectMeta::default()
        };
        let spec = PodSpec { containers: vec![Container { ports }], ..PodSpec::default() };
        let status = PodStatus {
            phase: "Running".to_owned(),
            pod_ips: vec![PodIp { ip: address.to_string() }],
        };
        Self { metadata, spec, status }
    }

    /// Returns the pod's IPs. Empty for terminated and host network pods.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let is_terminated = matches!(self.status.phase.as_str(), "Succeeded" | "Failed");
        let ips = if is_terminated || self.spec.host_network {
            &[]
        } else {
            self.status.pod_ips.as_slice()
        };
        ips.iter().filter_map(|ip| ip.ip.parse().ok())
    }

    /// Returns the fields that affect policies, or `None` if the pod has no IP of its own.
    #[must_use]
    pub fn policy_inputs(&self) -> Option<(Vec<IpAddr>, &BTreeMap<String, String>, &PodSpec)> {
        let addresses: Vec<IpAddr> = self.addresses().collect();
        (!addresses.is_empty()).then_some((addresses, &self.metadata.labels, &self.spec))
    }

    /// Returns the pod's IP in `family`.
    #[must_use]
    pub fn address(&self, family: Family) -> Option<IpAddr> {
        self.addresses().find(|address| Family::from_address(address) == family)
    }

    /// Resolves a named port to its numbers.
    pub fn ports<'a>(&'a self, protocol: &'a str, name: &'a str) -> impl Iterator<Item = u16> + 'a {
        let ports = self
            .spec
            .containers
            .iter()
            .chain(&self.spec.init_containers)
            .flat_map(|container| &container.ports);
        ports
            .filter(move |port| port.name == name && port.protocol == protocol)
            .map(|port| port.container_port)
    }
}
