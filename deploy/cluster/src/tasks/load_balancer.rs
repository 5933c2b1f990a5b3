//! Gives LoadBalancer Services the addresses of the ready nodes. The service proxy on each node then serves their ports.
//!
//! A condition marks the Service as managed by this controller, and reports a port conflict that leaves it without an address.

use std::{
    collections::{BTreeMap, HashMap},
    net::IpAddr,
    sync::Arc,
    time::Duration,
};

use anyhow::Result;
use jiff::Timestamp;
use kontiki_api::resources::{NODES, SERVICES};
use kontiki_client::{
    Patch,
    reflector::{ObjectKey, Reflector, ReflectorOptions},
};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use crate::server::Running;

const CONDITION: &str = "kontiki.io/NodeAddresses";
const EXCLUDE_LABEL: &str = "node.kubernetes.io/exclude-from-external-load-balancers";
/// Maximum number of nodes whose addresses are published, which bounds the size of a Service in a large cluster.
const NODES_MAX: usize = 100;
/// Interval of the periodic resync, which picks up a change of leader and retries failed updates.
const RESYNC_INTERVAL: Duration = Duration::from_secs(5);
/// Delay that coalesces a burst of changes into one sync.
const DEBOUNCE: Duration = Duration::from_millis(200);

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    creation_timestamp: String,
    labels: BTreeMap<String, String>,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Service {
    metadata: Metadata,
    spec: ServiceSpec,
    status: Status,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct ServiceSpec {
    r#type: String,
    load_balancer_class: Option<String>,
    ip_families: Vec<String>,
    ports: Vec<Port>,
}

#[derive(Clone, Default, Deserialize, PartialEq, Eq, Hash)]
#[serde(default)]
struct Port {
    protocol: String,
    port: u16,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct Node {
    metadata: Metadata,
    status: Status,
}

/// The union of the Service and Node status fields that this controller reads.
#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Status {
    conditions: Vec<Entry>,
    addresses: Vec<Entry>,
    load_balancer: Value,
}

/// A condition or a node's address.
#[derive(Default, Deserialize)]
#[serde(default)]
struct Entry {
    r#type: String,
    status: String,
    message: String,
    address: String,
}

/// The status that a Service should have.
#[derive(Debug, PartialEq, Eq)]
enum Outcome {
    Addresses(Vec<String>),
    Conflict(String),
    /// This controller has stopped managing the Service.
    Released,
}

pub async fn run(running: Arc<Running>, cancel: CancellationToken) {
    let (client, changed) = (&running.client, Arc::new(Notify::new()));
    let (on_service, on_node) = (Arc::clone(&changed), Arc::clone(&changed));
    let all = ReflectorOptions::default;
    let services = Reflector::<Service>::start(client.clone(), SERVICES, all(), move |_| on_service.notify_one(), cancel.clone());
    let nodes = Reflector::<Node>::start(client.clone(), NODES, all(), move |_| on_node.notify_one(), cancel);
    tokio::join!(services.synced(), nodes.synced());
    let options = &running.server.options;
    let tcp = [22, options.store_client_port, options.store_peer_port, running.server.settings().api_port];
    let reserved = kontiki_node::agent::ports::with(tcp.into_iter().chain(options.kubelet_port));
    loop {
        let mut result = Ok(());
        if running.is_leader() && services.list().iter().any(|service| service.is_handled()) {
            for (key, outcome) in plan(services.entries(), nodes.entries(), &reserved) {
                result = result.and(apply(&running, &key, outcome).await);
            }
        }
        running.report_result("update a LoadBalancer Service", result);
        drop(tokio::time::timeout(RESYNC_INTERVAL, changed.notified()).await);
        tokio::time::sleep(DEBOUNCE).await;
    }
}

/// The Services whose status must change. On a port conflict, a Service that already has addresses takes precedence, and
/// otherwise the older Service does.
fn plan(
    mut services: Vec<(ObjectKey, Arc<Service>)>,
    mut nodes: Vec<(ObjectKey, Arc<Node>)>,
    reserved: &[(&str, u16)],
) -> Vec<(ObjectKey, Outcome)> {
    let is = |node: &Node, kind| node.status.conditions.iter().any(|entry| entry.r#type == kind && entry.status == "True");
    let is_ready = |node: &Node| is(node, "Ready") && !is(node, kontiki_controllers::failover::CONDITION);
    nodes.retain(|(_, node)| is_ready(node) && !node.metadata.labels.contains_key(EXCLUDE_LABEL));
    nodes.sort_by(|one, other| one.0.cmp(&other.0));
    let addresses: Vec<IpAddr> = nodes.iter().take(NODES_MAX).flat_map(|(_, node)| node.addresses()).collect();
    services.retain(|(_, service)| service.is_handled());
    services.sort_by_cached_key(|(key, service)| {
        (service.ingress().is_empty(), service.metadata.creation_timestamp.clone(), key.clone())
    });
    let owner =
        |&(protocol, port): &(&str, u16)| (Port { protocol: protocol.to_owned(), port }, "the nodes themselves".to_owned());
    let mut owners: HashMap<Port, String> = reserved.iter().map(owner).collect();
    let mut plan = Vec::new();
    for (key, service) in services {
        let outcome = if !service.is_balanced() {
            Outcome::Released
        } else if service.condition().is_none() && !service.ingress().is_empty() {
            // Another load balancer implementation has assigned this Service's address.
            continue;
        } else if let Some((Port { protocol, port }, owner)) =
            service.spec.ports.iter().find_map(|port| owners.get_key_value(port))
        {
            Outcome::Conflict(format!("port {port}/{protocol} is used by {owner}"))
        } else {
            owners.extend(service.spec.ports.iter().map(|port| (port.clone(), format!("the Service {key}"))));
            let has_family =
                |address: &&IpAddr| service.spec.ip_families.iter().any(|family| (family == "IPv6") == address.is_ipv6());
            Outcome::Addresses(addresses.iter().filter(has_family).map(IpAddr::to_string).collect())
        };
        if service.outcome().as_ref() != Some(&outcome) {
            plan.push((key, outcome));
        }
    }
    plan
}

impl Node {
    /// At most one address per IP family, preferring `ExternalIP` over `InternalIP`. The number is capped because a node can
    /// report any number of addresses.
    fn addresses(&self) -> impl Iterator<Item = IpAddr> {
        let of_type = |kind: &'static str| self.status.addresses.iter().filter(move |entry| entry.r#type == kind);
        let all = || of_type("ExternalIP").chain(of_type("InternalIP")).flat_map(|entry| entry.address.parse());
        all().find(IpAddr::is_ipv4).into_iter().chain(all().find(IpAddr::is_ipv6))
    }
}

impl Service {
    fn is_handled(&self) -> bool {
        self.is_balanced() || self.condition().is_some()
    }

    fn is_balanced(&self) -> bool {
        self.spec.r#type == "LoadBalancer" && self.spec.load_balancer_class.is_none()
    }

    fn condition(&self) -> Option<&Entry> {
        self.status.conditions.iter().find(|condition| condition.r#type == CONDITION)
    }

    fn ingress(&self) -> Vec<String> {
        let ingress = self.status.load_balancer["ingress"].as_array().into_iter().flatten();
        ingress.map(|entry| entry["ip"].as_str().unwrap_or_default().to_owned()).collect()
    }

    /// The outcome recorded in the current status.
    fn outcome(&self) -> Option<Outcome> {
        let condition = self.condition()?;
        Some(if condition.status == "True" {
            Outcome::Addresses(self.ingress())
        } else {
            Outcome::Conflict(condition.message.clone())
        })
    }
}

async fn apply(running: &Running, key: &ObjectKey, outcome: Outcome) -> Result<()> {
    let now = format!("{:.0}", Timestamp::now());
    let condition = |status: &str, reason: &str, message: &str| json!({ "type": CONDITION, "status": status, "reason": reason, "message": message, "lastTransitionTime": now });
    let (ingress, condition) = match outcome {
        Outcome::Addresses(all) => {
            (all.iter().map(|ip| json!({ "ip": ip })).collect(), condition("True", "Assigned", "served on the nodes' addresses"))
        }
        Outcome::Conflict(message) => (Value::Null, condition("False", "PortInUse", &message)),
        Outcome::Released => (Value::Null, json!({ "type": CONDITION, "$patch": "delete" })),
    };
    let patch = Patch::Strategic(json!({ "status": { "loadBalancer": { "ingress": ingress }, "conditions": [condition] } }));
    match running.client.patch::<Value>(SERVICES, &key.namespace, &key.name, Some("status"), patch).await {
        Err(error) if !error.is_not_found() => Err(anyhow::Error::from(error).context(key.to_string())),
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn object<T: serde::de::DeserializeOwned>(name: &str, value: Value) -> (ObjectKey, Arc<T>) {
        (ObjectKey::new("", name), Arc::new(serde_json::from_value(value).unwrap()))
    }

    fn service(name: &str, kind: &str, port: u16, status: Value) -> (ObjectKey, Arc<Service>) {
        let spec = json!({ "type": kind, "ipFamilies": ["IPv4"], "ports": [{ "protocol": "TCP", "port": port }] });
        object(name, json!({ "spec": spec, "status": status }))
    }

    fn node(ip: &str, ready: &str) -> (ObjectKey, Arc<Node>) {
        let addresses = json!([{ "type": "InternalIP", "address": ip }, { "type": "InternalIP", "address": "2001:db8::1" }]);
        object(ip, json!({ "status": { "addresses": addresses, "conditions": [{ "type": "Ready", "status": ready }] } }))
    }

    #[test]
    fn services_get_ready_node_addresses_unless_their_port_conflicts() {
        let ingress = json!({ "ingress": [{ "ip": "192.0.2.1" }] });
        let assigned = json!({ "loadBalancer": ingress, "conditions": [{ "type": CONDITION, "status": "True" }] });
        let services = vec![
            service("a-second", "LoadBalancer", 80, json!({})),
            service("api", "LoadBalancer", 6443, json!({})),
            service("current", "LoadBalancer", 80, assigned.clone()),
            service("foreign", "LoadBalancer", 81, json!({ "loadBalancer": { "ingress": [{ "ip": "198.51.100.1" }] } })),
            service("former", "ClusterIP", 81, assigned),
            service("new", "LoadBalancer", 81, json!({})),
        ];
        let planned = plan(services, vec![node("192.0.2.1", "True"), node("192.0.2.2", "False")], &[("TCP", 6443)]);
        let planned: Vec<_> = planned.into_iter().map(|(key, outcome)| (key.name, outcome)).collect();
        let expected = [
            ("former", Outcome::Released),
            ("a-second", Outcome::Conflict("port 80/TCP is used by the Service current".to_owned())),
            ("api", Outcome::Conflict("port 6443/TCP is used by the nodes themselves".to_owned())),
            ("new", Outcome::Addresses(vec!["192.0.2.1".to_owned()])),
        ];
        assert_eq!(planned, expected.map(|(name, outcome)| (name.to_owned(), outcome)));
    }
}
