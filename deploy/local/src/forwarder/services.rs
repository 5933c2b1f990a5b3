//! Watches Services to determine which host addresses and ports to forward.
//!
//! Publishes the current set of their TCP and UDP ports, and writes the addresses of LoadBalancer
//! Services to their status.

use std::{
    collections::BTreeSet,
    fmt,
    net::{IpAddr, Ipv4Addr, SocketAddr},
    sync::Arc,
    time::Duration,
};

use anyhow::{Context, Result};
use kontiki_api::resources::SERVICES;
use kontiki_client::{
    Client, Error, Patch,
    https::{HttpsConfig, HttpsTransport},
    reflector::{ObjectKey, Reflector, ReflectorOptions},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::{Notify, watch};
use tokio_util::sync::CancellationToken;

use super::{
    load_balancer::LoadBalancerRange,
    localhost::PortOwnerTracker,
    owners::{PortOwners, Request},
};
use crate::{paths::Paths, spec::ClusterSpec};

pub(super) const USER_AGENT: &str = "kontiki-up";
/// Retry delay after a failed status update.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The fields of a Service that the forwarder uses.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Service {
    pub(super) metadata: Metadata,
    pub spec: Spec,
    pub status: Status,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Metadata {
    pub uid: String,
    annotations: Annotations,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
struct Annotations {
    /// `true` serves the Service's own ports on 127.0.0.1 too.
    #[serde(rename = "kontiki.io/localhost")]
    localhost: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Spec {
    pub r#type: String,
    pub ports: Vec<Port>,
    /// If set, another load balancer implementation handles the Service.
    pub load_balancer_class: Option<String>,
    external_traffic_policy: String,
    session_affinity: String,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Port {
    protocol: String,
    port: u16,
    node_port: u16,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Status {
    pub load_balancer: LoadBalancer,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct LoadBalancer {
    pub ingress: Vec<Ingress>,
}

#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Ingress {
    pub ip: String,
}

/// The protocols that the forwarder supports.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Protocol {
    Tcp,
    Udp,
}

impl fmt::Display for Protocol {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Tcp => "TCP",
            Self::Udp => "UDP",
        })
    }
}

impl Service {
    /// Each node port on 127.0.0.1, and with the annotation each of the Service's own ports.
    fn localhost_ports(&self) -> impl Iterator<Item = ForwardedPort> {
        let is_annotated = self.metadata.annotations.localhost == "true";
        self.spec.node_ports().flat_map(move |NodePort { protocol, port, node_port }| {
            let ports = [node_port].into_iter().chain(is_annotated.then_some(port));
            ports.map(move |port| ForwardedPort {
                protocol,
                address: SocketAddr::from((Ipv4Addr::LOCALHOST, port)),
                node_port,
            })
        })
    }

    pub(super) fn localhost_requests<'a>(
        &self,
        namespace: &'a str,
    ) -> impl Iterator<Item = Request<'a>> {
        self.localhost_ports().map(move |port| port.request(namespace))
    }
}

/// A Service port that is exposed on the nodes.
pub struct NodePort {
    protocol: Protocol,
    port: u16,
    node_port: u16,
}

impl Spec {
    /// The TCP and UDP ports that have a node port.
    pub fn node_ports(&self) -> impl Iterator<Item = NodePort> {
        self.ports.iter().filter(|port| port.node_port != 0).filter_map(|port| {
            let protocol = match port.protocol.as_str() {
                "TCP" => Protocol::Tcp,
                "UDP" => Protocol::Udp,
                _ => return None,
            };
            Some(NodePort { protocol, port: port.port, node_port: port.node_port })
        })
    }

    /// Whether clients must be spread over the nodes: each node routes only to its local pods, and
    /// there is no session affinity.
    fn is_round_robin(&self) -> bool {
        self.external_traffic_policy == "Local" && self.session_affinity != "ClientIP"
    }
}

/// A listen address on the host, and the node port that it forwards to.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ForwardedPort {
    pub protocol: Protocol,
    pub address: SocketAddr,
    pub node_port: u16,
}

impl ForwardedPort {
    fn request(self, namespace: &str) -> Request<'_> {
        Request { namespace, protocol: self.protocol, port: self.address.port() }
    }
}

/// The Service ports that are forwarded from the host.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ForwardedPorts {
    pub ports: BTreeSet<ForwardedPort>,
    /// Node ports whose clients are spread over the nodes.
    pub round_robin: BTreeSet<u16>,
}

impl ForwardedPorts {
    /// Adds each port of 127.0.0.1 on `addresses` too.
    fn publish_on(&mut self, addresses: &[IpAddr]) {
        let local: Vec<ForwardedPort> = self
            .ports
            .iter()
            .filter(|port| port.address.ip() == Ipv4Addr::LOCALHOST)
            .copied()
            .collect();
        for port in local {
            let on_address = |address: &IpAddr| ForwardedPort {
                address: SocketAddr::new(*address, port.address.port()),
                ..port
            };
            self.ports.extend(addresses.iter().map(on_address));
        }
    }
}

/// A client with the supervisor's certificate, for use on the link's thread.
pub fn client(paths: &Paths, spec: &ClusterSpec) -> Result<Client> {
    client_for_servers(paths, spec.api_servers())
}

/// Like [`client`], but connects only to `servers`.
pub fn client_for_servers(paths: &Paths, servers: Vec<String>) -> Result<Client> {
    Ok(Client::new(transport(paths, servers)?, USER_AGENT))
}

pub(crate) fn transport(paths: &Paths, servers: Vec<String>) -> Result<Arc<HttpsTransport>> {
    let config = HttpsConfig {
        servers,
        identity: Some(crate::credentials::supervisor_certificate(paths)?),
        ..HttpsConfig::default()
    };
    HttpsTransport::with_ca_file(config, paths.pki().join("ca.crt"))
        .map(Arc::new)
        .context("create an API client")
}

/// Watches the Services until `cancel`. There is no `range` if the servers assign addresses.
pub async fn watch_services(
    paths: &Paths,
    client: Client,
    range: Option<LoadBalancerRange>,
    public: &[IpAddr],
    ports_sender: watch::Sender<ForwardedPorts>,
    cancel: CancellationToken,
) {
    let changed = Arc::new(Notify::new());
    let notify = Arc::clone(&changed);
    let options = ReflectorOptions::default();
    let services: Reflector<Service> = Reflector::start(
        client.clone(),
        SERVICES,
        options,
        move |_| notify.notify_one(),
        cancel.clone(),
    );
    let mut owner_tracker = PortOwnerTracker::start(paths, &client, Arc::clone(&changed), &cancel);
    // A partial list would release the ports of the missing Services.
    services.synced().await;
    // The ingress waits for the first update, even if that changes nothing.
    let mut is_first = true;
    while !cancel.is_cancelled() {
        let mut is_reconciled = owner_tracker.is_synced();
        let services = services.entries();
        let mut current = forwarded_ports(&services, &owner_tracker.update(&services), range);
        current.publish_on(public);
        ports_sender.send_if_modified(|published| {
            std::mem::replace(published, current) != *published || is_first
        });
        is_first = false;
        for (key, address) in range.map(|range| range.plan(&services)).unwrap_or_default() {
            if let Err(error) = publish(&client, &key, address).await {
                tracing::warn!(%key, %error, "cannot update the LoadBalancer address of a Service");
                is_reconciled = false;
            }
        }
        tokio::select! {
            () = changed.notified() => {}
            () = tokio::time::sleep(RETRY_DELAY), if !is_reconciled => {}
            () = cancel.cancelled() => {}
        }
    }
}

/// Sets or clears a Service's `status.loadBalancer.ingress`.
async fn publish(client: &Client, key: &ObjectKey, address: Option<Ipv4Addr>) -> Result<(), Error> {
    // The forwarder proxies to node ports, so packets from the host never arrive with this
    // destination.
    let ingress: Vec<Value> =
        address.iter().map(|address| json!({ "ip": address, "ipMode": "Proxy" })).collect();
    let patch = Patch::Merge(json!({ "status": { "loadBalancer": { "ingress": ingress } } }));
    match client.patch::<Value>(SERVICES, &key.namespace, &key.name, Some("status"), patch).await {
        Err(error) if !error.is_not_found() => Err(error),
        _ => Ok(()),
    }
}

/// Lists the ports on 127.0.0.1 that the Services' namespaces own, and Service ports on their
/// LoadBalancer addresses.
fn forwarded_ports(
    services: &[(ObjectKey, Arc<Service>)],
    owners: &PortOwners,
    range: Option<LoadBalancerRange>,
) -> ForwardedPorts {
    let mut ports = ForwardedPorts::default();
    for (key, service) in services {
        ports.ports.extend(
            service.localhost_ports().filter(|port| owners.grants(port.request(&key.namespace))),
        );
        for NodePort { protocol, port, node_port } in service.spec.node_ports() {
            let on_address = |address: Ipv4Addr| ForwardedPort {
                protocol,
                address: SocketAddr::from((address, port)),
                node_port,
            };
            let addresses = range.iter().flat_map(|range| range.assigned_addresses(service));
            ports.ports.extend(addresses.map(on_address));
            if service.spec.is_round_robin() {
                ports.round_robin.insert(node_port);
            }
        }
    }
    ports
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn forwarded_ports_for(service: Service) -> ForwardedPorts {
        let requests: Vec<_> = service.localhost_requests("default").collect();
        let owners = PortOwners::default().update(&requests, &[].into());
        forwarded_ports(
            &[(ObjectKey::new("default", "web"), Arc::new(service))],
            &owners,
            Some(LoadBalancerRange { api_port: 6443 }),
        )
    }

    #[test]
    fn only_tcp_and_udp_ports_with_a_node_port_are_forwarded() {
        let ports = json!([
            {"protocol": "TCP", "port": 80, "nodePort": 30080},
            {"protocol": "UDP", "port": 53, "nodePort": 30053},
            {"protocol": "TCP", "port": 81},
            {"protocol": "SCTP", "port": 82, "nodePort": 30082},
        ]);
        let status =
            json!({"loadBalancer": {"ingress": [{"ip": "127.25.43.7"}, {"ip": "192.0.2.1"}]}});
        let service: Service =
            serde_json::from_value(json!({"spec": {"ports": ports}, "status": status})).unwrap();
        let forwarded = forwarded_ports_for(service);
        let actual: Vec<String> = forwarded
            .ports
            .iter()
            .map(|entry| format!("{:?} {} {}", entry.protocol, entry.address, entry.node_port))
            .collect();
        let expected = [
            "Tcp 127.0.0.1:30080 30080",
            "Tcp 127.25.43.7:80 30080",
            "Udp 127.0.0.1:30053 30053",
            "Udp 127.25.43.7:53 30053",
        ];
        assert_eq!(actual, expected);
    }

    #[test]
    fn clients_are_spread_only_for_local_policy_without_affinity() {
        let check = |policy: &str, affinity: &str, expected: bool| {
            let ports = json!([{"protocol": "TCP", "port": 80, "nodePort": 30080}]);
            let spec = json!({
                "ports": ports,
                "externalTrafficPolicy": policy,
                "sessionAffinity": affinity,
            });
            let service: Service = serde_json::from_value(json!({ "spec": spec })).unwrap();
            let forwarded = forwarded_ports_for(service);
            assert_eq!(forwarded.round_robin.contains(&30080), expected, "{policy} {affinity}");
        };
        check("Local", "None", true);
        check("Local", "ClientIP", false);
        check("Cluster", "None", false);
    }
}
