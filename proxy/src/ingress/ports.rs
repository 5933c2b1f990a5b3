//! Selects the listeners that this node serves. They yield to Kontiki's own ports, Services and host ports. Pure.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::IpAddr,
    sync::Arc,
};

use kontiki_ingress::control::PORTS_MAX;
use kontiki_routes::Listener;
use serde::Deserialize;
use serde_json::Value;

use super::update::Record;
use crate::{
    index::{Index, Key},
    model::{Node, Service},
    reserved::Reserved,
};

const DNS_PORT: u16 = 53;

/// A pod's name, and the TCP host ports that it holds.
#[derive(Deserialize)]
#[serde(from = "Value")]
pub struct Pod(String, Vec<u64>);

impl From<Value> for Pod {
    fn from(pod: Value) -> Self {
        let (spec, text) = (&pod["spec"], |pointer: &str| pod.pointer(pointer).and_then(Value::as_str).unwrap_or_default());
        let is_active = !matches!(text("/status/phase"), "Succeeded" | "Failed");
        let containers = ["initContainers", "containers"].into_iter().filter_map(|list| spec[list].as_array()).flatten();
        let ports = containers.filter_map(|container| container["ports"].as_array()).flatten();
        let field = if spec["hostNetwork"] == true { "containerPort" } else { "hostPort" };
        let ports = ports.filter(|port| is_active && port["protocol"] == "TCP").filter_map(|port| port[field].as_u64());
        Self(format!("{}/{}", text("/metadata/namespace"), text("/metadata/name")), ports.collect())
    }
}

/// The TCP ports that Services take on this node's addresses.
#[derive(Default)]
pub struct Claims(BTreeMap<Key, Vec<u16>>);

impl Claims {
    /// Evaluates the `changed` Services, or all of them.
    pub fn update(&mut self, index: &Index, changed: Option<&BTreeSet<Key>>, node: &Node, addresses: &[IpAddr]) {
        let is_own = |ip: &String| node.has_external_address(ip) || ip.parse().is_ok_and(|ip: IpAddr| addresses.contains(&ip));
        let claimed = |service: &Arc<Service>| -> Vec<u16> {
            let is_here =
                service.status.load_balancer.ingress.iter().map(|one| &one.ip).chain(&service.spec.external_ips).any(is_own);
            let ports = service.spec.ports.iter().filter(|port| port.protocol == "TCP");
            let ports = ports.flat_map(|port| [port.node_port, if is_here { port.port } else { 0 }]);
            ports.chain([service.spec.health_check_node_port]).filter(|port| *port != 0).collect()
        };
        for key in changed.cloned().unwrap_or_else(|| index.keys().chain(self.0.keys()).cloned().collect()) {
            match index.service(&key).map(claimed).filter(|ports| !ports.is_empty()) {
                Some(ports) => self.0.insert(key, ports),
                None => self.0.remove(&key),
            };
        }
    }

    /// Returns the listeners to serve, and a message for each of the others.
    pub fn select(&self, records: &[Arc<Record>], pods: &[Arc<Pod>], reserved: &Reserved) -> (Vec<Listener>, Vec<String>) {
        let mut wanted = BTreeMap::<u16, bool>::new();
        for listener in records.iter().flat_map(|record| &record.listeners) {
            *wanted.entry(listener.port).or_default() |= listener.tls;
        }
        let (mut listeners, mut problems) = (Vec::new(), Vec::new());
        for (port, tls) in wanted {
            if port == DNS_PORT || reserved.includes(None, "TCP", port) {
                problems.push(format!("port {port} is reserved for Kontiki"));
            } else if let Some(((namespace, name), _)) = self.0.iter().find(|(_, ports)| ports.contains(&port)) {
                problems.push(format!("port {port} is used by Service {namespace}/{name}"));
            } else if let Some(pod) = pods.iter().find(|pod| pod.1.contains(&u64::from(port))) {
                problems.push(format!("port {port} is used by pod {}", pod.0));
            } else if listeners.len() == PORTS_MAX {
                problems.push(format!("port {port} exceeds the limit of {PORTS_MAX} ports"));
            } else {
                listeners.push(Listener { port, tls });
            }
        }
        (listeners, problems)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::{index::tests::index, ingress::update::tests::record};

    #[test]
    fn listeners_yield_only_to_ports_that_are_held_on_this_node() {
        let service = |ip: &str, port: u16| json!({ "metadata": { "namespace": "n", "name": ip }, "spec": { "externalIPs": [ip], "ports": [{ "protocol": "TCP", "port": port }] } });
        let pod = |phase: &str, protocol: &str, port: u16| {
            let spec = json!({ "containers": [{ "ports": [{ "protocol": protocol, "hostPort": port }] }] });
            Arc::new(Pod::from(
                json!({ "metadata": { "namespace": "n", "name": "p" }, "spec": spec, "status": { "phase": phase } }),
            ))
        };
        let mut claims = Claims::default();
        claims.update(
            &index(&[service("192.0.2.1", 81), service("192.0.2.2", 80)], &[]),
            None,
            &Node::default(),
            &[IpAddr::from([192, 0, 2, 1])],
        );
        let records = [80, 81, 82, 6443].map(|port| Arc::new(record(&json!({ "listeners": [{ "port": port, "tls": false }] }))));
        let pods = [pod("Pending", "TCP", 82), pod("Failed", "TCP", 80), pod("Running", "UDP", 80)];
        let (listeners, problems) =
            claims.select(&records, &pods, &Reserved { ports: vec![("TCP", 6443)], ..Reserved::default() });
        assert_eq!(listeners, [Listener { port: 80, tls: false }]);
        assert_eq!(
            problems,
            ["port 81 is used by Service n/192.0.2.1", "port 82 is used by pod n/p", "port 6443 is reserved for Kontiki"]
        );
    }
}
