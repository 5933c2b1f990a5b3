//! Converts a pod to an endpoint of a Service, with addresses, ports, conditions and hints. No I/O.

use std::sync::Arc;

use jiff::Timestamp;
use serde_json::{Value, json};

use super::{Service, ServicePort, TrafficDistribution, plan::EndpointGroup, topology};
use crate::{
    model::{IntOrString, Pod, condition_type},
    node_lifecycle::Node,
};

/// Label of a node's zone.
pub const ZONE: &str = "topology.kubernetes.io/zone";

/// Looks up a Node by name.
pub type NodeLookup<'a> = &'a dyn Fn(&str) -> Option<Arc<Node>>;

/// Resolves `targetPort` for a pod; a named port is looked up in its containers.
pub fn resolve_target_port(port: &ServicePort, pod: &Pod) -> Option<u16> {
    match &port.target_port {
        Some(IntOrString::String(name)) => {
            let sidecars =
                pod.spec.init_containers.iter().filter(|container| container.is_sidecar());
            let ports =
                pod.spec.containers.iter().chain(sidecars).flat_map(|container| &container.ports);
            let protocol = |declared: &str| {
                if declared.is_empty() { "TCP".to_owned() } else { declared.to_owned() }
            };
            let mut named = ports.filter(|declared| {
                declared.name == *name && protocol(&declared.protocol) == protocol(&port.protocol)
            });
            named.next().map(|declared| declared.container_port)
        }
        Some(IntOrString::Int(number)) => {
            u16::try_from(*number).ok().filter(|number| *number != 0).or(Some(port.port))
        }
        None => Some(port.port),
    }
}

/// `IPv4` or `IPv6`.
pub fn address_type(address: &str) -> &'static str {
    if address.contains(':') { "IPv6" } else { "IPv4" }
}

/// Whether a pod can be an endpoint: it has an IP and is not terminal.
pub fn is_endpoint_candidate(pod: &Pod) -> bool {
    !pod.is_terminal() && pod.status.pod_ips.iter().any(|ip| !ip.ip.is_empty())
}

/// The endpoint's `targetRef` for a pod.
pub fn target_reference(pod: &Pod) -> Value {
    let meta = &pod.metadata;
    json!({ "kind": "Pod", "namespace": meta.namespace, "name": meta.name, "uid": meta.uid })
}

fn endpoint(service: &Service, pod: &Pod, family: &str, nodes: NodeLookup<'_>) -> Option<Value> {
    let addresses = pod
        .status
        .pod_ips
        .iter()
        .map(|ip| ip.ip.as_str())
        .filter(|ip| !ip.is_empty() && address_type(ip) == family);
    let addresses: Vec<_> = addresses.collect();
    if addresses.is_empty() {
        return None;
    }
    let serving = pod.is_ready();
    let terminating = pod.metadata.is_terminating();
    let ready = service.spec.publish_not_ready_addresses || (serving && !terminating);
    let mut endpoint = json!({
        "addresses": addresses,
        "conditions": { "ready": ready, "serving": serving, "terminating": terminating },
        "targetRef": target_reference(pod),
    });
    let node = &pod.spec.node_name;
    if !node.is_empty() {
        endpoint["nodeName"] = json!(node);
    }
    let zone = nodes(node)
        .map(|node| node.metadata.label(ZONE).to_owned())
        .filter(|zone| !zone.is_empty());
    if let Some(zone) = &zone {
        endpoint["zone"] = json!(zone);
    }
    if !pod.spec.hostname.is_empty() && pod.spec.subdomain == service.metadata.name {
        endpoint["hostname"] = json!(pod.spec.hostname);
    }
    let has_hints = ready && !topology::is_enabled(&service.metadata);
    let distribution = &service.spec.traffic_distribution;
    let prefers_zone = matches!(
        distribution,
        TrafficDistribution::PreferClose
            | TrafficDistribution::PreferSameZone
            | TrafficDistribution::PreferSameNode
    );
    if let Some(zone) = zone.filter(|_| has_hints && prefers_zone) {
        endpoint["hints"]["forZones"] = json!([{ "name": zone }]);
    }
    if has_hints && *distribution == TrafficDistribution::PreferSameNode && !node.is_empty() {
        endpoint["hints"]["forNodes"] = json!([{ "name": node }]);
    }
    Some(endpoint)
}

/// Address types of a Service's slices.
fn families(service: &Service) -> Vec<&str> {
    if service.spec.ip_families.is_empty() {
        let cluster_ip = &service.spec.cluster_ip;
        return vec![if cluster_ip.is_empty() || service.is_headless() {
            "IPv4"
        } else {
            address_type(cluster_ip)
        }];
    }
    service.spec.ip_families.iter().map(String::as_str).collect()
}

/// A Service's desired endpoints, grouped by address type and ports. `pods` are the pods in its
/// namespace.
pub fn desired_groups(
    service: &Service,
    pods: &[Arc<Pod>],
    nodes: NodeLookup<'_>,
) -> Vec<EndpointGroup> {
    let mut groups: Vec<EndpointGroup> = Vec::new();
    for family in families(service) {
        let family_start = groups.len();
        for pod in pods
            .iter()
            .filter(|pod| service.selects(&pod.metadata.labels) && is_endpoint_candidate(pod))
        {
            let Some(endpoint) = endpoint(service, pod, family, nodes) else { continue };
            let ports: Value =
                service.spec.ports.iter().filter_map(|port| slice_port(port, pod)).collect();
            match groups[family_start..].iter_mut().find(|group| group.ports == ports) {
                Some(group) => group.endpoints.push(endpoint),
                None => groups.push(EndpointGroup {
                    address_type: family.to_owned(),
                    ports,
                    endpoints: vec![endpoint],
                }),
            }
        }
        if groups.len() == family_start {
            // An empty placeholder slice shows that a Service without pods has been reconciled.
            groups.push(EndpointGroup {
                address_type: family.to_owned(),
                ports: json!([]),
                endpoints: Vec::new(),
            });
        }
    }
    groups
}

fn slice_port(port: &ServicePort, pod: &Pod) -> Option<Value> {
    let mut entry = json!({
        "name": port.name,
        "protocol": port.protocol,
        "port": resolve_target_port(port, pod)?,
    });
    if let Some(protocol) = &port.app_protocol {
        entry["appProtocol"] = json!(protocol);
    }
    Some(entry)
}

/// The last-change trigger time: the latest readiness transition of a selected pod, or the
/// Service's creation.
pub fn last_change_trigger_time(service: &Service, pods: &[Arc<Pod>]) -> Option<Timestamp> {
    let selected = pods.iter().filter(|pod| service.selects(&pod.metadata.labels));
    let changes = selected.filter_map(|pod| {
        pod.condition(condition_type::READY).and_then(|ready| ready.last_transition_time)
    });
    changes.chain(service.metadata.creation_timestamp).max()
}
