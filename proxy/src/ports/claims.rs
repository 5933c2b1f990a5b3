//! The ports that Services, pods and the ingress proxy need on this node's addresses. Pure.

use std::{collections::BTreeMap, fmt, net::IpAddr};

use serde::{Deserialize, Serialize};

use crate::model::{ObjectMeta, Service, ServicePort, null_as_empty_list};

#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Port {
    /// `TCP`, `UDP` or `SCTP`.
    pub protocol: String,
    pub number: u16,
}

impl Port {
    #[must_use]
    pub fn new(protocol: &str, number: u16) -> Self {
        Self { protocol: protocol.to_owned(), number }
    }
}

impl fmt::Display for Port {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}/{}", self.number, self.protocol)
    }
}

/// The addresses of the node at which a port is used.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Scope {
    Address(IpAddr),
    /// All but loopback, as for a node port.
    External,
    All,
}

impl Scope {
    #[must_use]
    pub fn from_address(address: IpAddr) -> Self {
        let address = address.to_canonical();
        if address.is_unspecified() { Self::All } else { Self::Address(address) }
    }

    pub(super) fn covers(self, other: Self) -> bool {
        match (self, other) {
            (Self::All, _) => true,
            (Self::External, Self::Address(address)) => !address.is_loopback(),
            _ => self == other,
        }
    }

    pub(super) fn overlaps(self, other: Self) -> bool {
        self.covers(other) || other.covers(self)
    }
}

/// In order of precedence among claims that a node sees at the same time, as a new node does. The
/// controllers grant a LoadBalancer port or a listener only if no kind after it had the port on the
/// other nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub enum ClaimKind {
    /// A socket of a program of the machine.
    Program,
    LoadBalancer,
    /// A LoadBalancer port at the control plane's VIP. A conflict costs the Service only the VIP.
    Vip,
    Ingress,
    NodePort,
    ExternalIp,
    HostPort,
    /// A `containerPort` of a pod with `hostNetwork`.
    HostNetwork,
    /// A LoadBalancer port that the controller has not granted. It is never held, but its conflicts
    /// are reported.
    PendingLoadBalancer,
}

impl ClaimKind {
    pub(super) fn is_pod(self) -> bool {
        matches!(self, Self::HostPort | Self::HostNetwork)
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Claim {
    pub port: Port,
    pub scope: Scope,
    pub kind: ClaimKind,
    /// For the ingress proxy, the namespace of all its routes on the port, if there is only one.
    /// Empty for a program.
    pub namespace: String,
    /// The name of the Service or the pod.
    pub name: String,
    pub uid: String,
}

#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Owner<'a> {
    Program,
    Ingress,
    Namespace(&'a str),
}

impl Claim {
    #[must_use]
    pub fn for_program(port: Port, scope: Scope) -> Self {
        Self::for_object(&ObjectMeta::default(), ClaimKind::Program, port, scope)
    }

    fn for_object(meta: &ObjectMeta, kind: ClaimKind, port: Port, scope: Scope) -> Self {
        Self {
            port,
            scope,
            kind,
            namespace: meta.namespace.clone(),
            name: meta.name.clone(),
            uid: meta.uid.clone(),
        }
    }

    pub(super) fn owner(&self) -> Owner<'_> {
        match self.kind {
            ClaimKind::Program => Owner::Program,
            ClaimKind::Ingress => Owner::Ingress,
            _ => Owner::Namespace(&self.namespace),
        }
    }

    /// What makes the claim, for messages.
    #[must_use]
    pub fn claimant(&self) -> String {
        match self.kind {
            ClaimKind::Program => "a program of the machine".to_owned(),
            ClaimKind::Ingress => "the ingress proxy".to_owned(),
            kind if kind.is_pod() => format!("pod {}/{}", self.namespace, self.name),
            _ => format!("Service {}/{}", self.namespace, self.name),
        }
    }
}

/// `node_addresses` are the node's internal and external addresses. The result has a claim for
/// every external IP, wherever it is.
#[must_use]
pub fn service_claims(service: &Service, node_addresses: &[IpAddr]) -> Vec<Claim> {
    let mut claims = Vec::new();
    let mut add = |kind, port: Port, scope| {
        claims.push(Claim::for_object(&service.metadata, kind, port, scope));
    };
    let ingress = &service.status.load_balancer.ingress;
    let is_assigned_to_node = ingress.iter().any(|entry| {
        entry.ip.parse().is_ok_and(|address: IpAddr| node_addresses.contains(&address))
    });
    let is_managed = service.has_node_addresses_condition();
    let is_pending = service.spec.r#type == "LoadBalancer"
        && service.spec.load_balancer_class.is_none()
        && ingress.is_empty();
    for spec in &service.spec.ports {
        let port = Port::new(&spec.protocol, spec.port);
        if spec.node_port != 0 {
            add(ClaimKind::NodePort, Port::new(&spec.protocol, spec.node_port), Scope::External);
        }
        for address in service.spec.external_ips.iter().filter_map(|text| text.parse().ok()) {
            add(ClaimKind::ExternalIp, port.clone(), Scope::Address(address));
        }
        // A granted port is held even while the node is not listed, so that it is not lost when the
        // node is not ready.
        if is_managed || is_assigned_to_node || is_pending {
            let kind = if service.is_granted(spec) {
                ClaimKind::LoadBalancer
            } else {
                ClaimKind::PendingLoadBalancer
            };
            node_addresses
                .iter()
                .for_each(|address| add(kind, port.clone(), Scope::Address(*address)));
        }
    }
    if service.spec.health_check_node_port != 0 {
        add(
            ClaimKind::NodePort,
            Port::new("TCP", service.spec.health_check_node_port),
            Scope::External,
        );
    }
    claims
}

/// The claims of a LoadBalancer Service whose status lists the control plane's VIP.
#[must_use]
pub fn vip_claims(service: &Service, vip: IpAddr) -> Vec<Claim> {
    let is_listed =
        service.status.load_balancer.ingress.iter().any(|entry| entry.ip.parse() == Ok(vip));
    if !is_listed || !service.has_node_addresses_condition() {
        return Vec::new();
    }
    let claim = |spec: &ServicePort| {
        let port = Port::new(&spec.protocol, spec.port);
        Claim::for_object(&service.metadata, ClaimKind::Vip, port, Scope::Address(vip))
    };
    service.spec.ports.iter().filter(|spec| service.is_granted(spec)).map(claim).collect()
}

/// `shard_ports` has each port of each shard of the routing table, with the shard's namespace.
#[must_use]
pub fn ingress_claims<'a>(shard_ports: impl IntoIterator<Item = (u16, &'a str)>) -> Vec<Claim> {
    let mut ports = BTreeMap::new();
    for (port, namespace) in shard_ports {
        let sole_namespace = ports.entry(port).or_insert(namespace);
        if *sole_namespace != namespace {
            *sole_namespace = "";
        }
    }
    let claim = |(port, namespace): (u16, &str)| {
        let meta = ObjectMeta { namespace: namespace.to_owned(), ..ObjectMeta::default() };
        Claim::for_object(&meta, ClaimKind::Ingress, Port::new("TCP", port), Scope::All)
    };
    ports.into_iter().map(claim).collect()
}

#[derive(Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(from = "PodFields")]
pub struct PodClaims(pub Vec<Claim>);

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodFields {
    metadata: ObjectMeta,
    spec: PodSpec,
    status: PodStatus,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct PodSpec {
    host_network: bool,
    #[serde(deserialize_with = "null_as_empty_list")]
    init_containers: Vec<Container>,
    #[serde(deserialize_with = "null_as_empty_list")]
    containers: Vec<Container>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct PodStatus {
    phase: String,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Container {
    restart_policy: Option<String>,
    #[serde(deserialize_with = "null_as_empty_list")]
    ports: Vec<ContainerPort>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ContainerPort {
    protocol: Option<String>,
    container_port: u16,
    host_port: u16,
    #[serde(rename = "hostIP")]
    host_ip: String,
}

impl From<PodFields> for PodClaims {
    fn from(PodFields { metadata, spec, status }: PodFields) -> Self {
        if matches!(status.phase.as_str(), "Succeeded" | "Failed") {
            return Self::default();
        }
        let claim = |port: &ContainerPort| {
            let protocol = port.protocol.as_deref().unwrap_or("TCP");
            if spec.host_network {
                return Claim::for_object(
                    &metadata,
                    ClaimKind::HostNetwork,
                    Port::new(protocol, port.container_port),
                    Scope::All,
                );
            }
            let scope = port.host_ip.parse().map_or(Scope::All, Scope::from_address);
            Claim::for_object(
                &metadata,
                ClaimKind::HostPort,
                Port::new(protocol, port.host_port),
                scope,
            )
        };
        let sidecars = spec
            .init_containers
            .iter()
            .filter(|container| container.restart_policy.as_deref() == Some("Always"));
        let ports = sidecars.chain(&spec.containers).flat_map(|container| &container.ports);
        Self(ports.map(claim).filter(|claim| claim.port.number != 0).collect())
    }
}
