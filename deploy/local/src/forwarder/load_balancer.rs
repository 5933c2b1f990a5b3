//! Allocates a loopback address to each LoadBalancer Service, on which the host serves its ports.
//! Does no I/O.
//!
//! All of 127.0.0.0/8 is local. The two middle octets are the cluster's API port, which is unique
//! on the host. Another load balancer implementation can claim a Service with `loadBalancerClass`,
//! or by assigning an address first.
//! <https://kubernetes.io/docs/concepts/services-networking/service/#loadbalancer>

use std::{collections::BTreeSet, net::Ipv4Addr, sync::Arc};

use kontiki_client::reflector::ObjectKey;

use super::services::Service;

/// The cluster's range of LoadBalancer addresses.
#[derive(Clone, Copy, Debug)]
pub struct LoadBalancerRange {
    /// The cluster's API port on the host.
    pub api_port: u16,
}

impl LoadBalancerRange {
    /// The range in CIDR notation. Nodes need it to route traffic from pods to these addresses.
    pub fn cidr(self) -> String {
        format!("{}/24", self.address(0))
    }

    fn address(self, last_octet: u8) -> Ipv4Addr {
        let [high, low] = self.api_port.to_be_bytes();
        Ipv4Addr::new(127, high, low, last_octet)
    }

    /// The Service's ingress IPs that are in this range.
    pub fn assigned_addresses(self, service: &Service) -> impl Iterator<Item = Ipv4Addr> {
        let addresses = service
            .status
            .load_balancer
            .ingress
            .iter()
            .filter_map(|ingress| ingress.ip.parse::<Ipv4Addr>().ok());
        addresses.filter(move |address| address.octets()[..3] == self.address(0).octets()[..3])
    }

    /// Returns the addresses to assign (`Some`) and to release (`None`), by Service.
    pub fn plan(
        self,
        services: &[(ObjectKey, Arc<Service>)],
    ) -> Vec<(ObjectKey, Option<Ipv4Addr>)> {
        let managed = services.iter().filter(|(_, service)| is_managed(service));
        let allocated: BTreeSet<Ipv4Addr> =
            managed.flat_map(|(_, service)| self.assigned_addresses(service)).collect();
        let mut free = (1..=254)
            .map(|last_octet| self.address(last_octet))
            .filter(|address| !allocated.contains(address));
        let mut plan = Vec::new();
        for (key, service) in services {
            match (is_managed(service), service.status.load_balancer.ingress.is_empty()) {
                (true, true) => {
                    plan.extend(free.next().map(|address| (key.clone(), Some(address))));
                }
                (false, false) if self.assigned_addresses(service).next().is_some() => {
                    plan.push((key.clone(), None));
                }
                _ => {}
            }
        }
        plan
    }
}

/// Whether the built-in load balancer is responsible for a Service.
fn is_managed(service: &Service) -> bool {
    let spec = &service.spec;
    spec.r#type == "LoadBalancer"
        && spec.load_balancer_class.is_none()
        && spec.node_ports().next().is_some()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    const RANGE: LoadBalancerRange = LoadBalancerRange { api_port: 6443 };

    fn service(
        name: &str,
        kind: &str,
        address: &str,
        class: Option<&str>,
    ) -> (ObjectKey, Arc<Service>) {
        let ingress = if address.is_empty() { json!([]) } else { json!([{"ip": address}]) };
        let ports = json!([{"protocol": "TCP", "port": 80, "nodePort": 30080}]);
        let service = json!({
            "spec": {"type": kind, "ports": ports, "loadBalancerClass": class},
            "status": {"loadBalancer": {"ingress": ingress}},
        });
        (ObjectKey::new("n", name), Arc::new(serde_json::from_value(service).unwrap()))
    }

    #[test]
    fn plan_assigns_free_addresses_and_releases_stale_ones() {
        let services = [
            service("has", "LoadBalancer", "127.25.43.1", None),
            service("new", "LoadBalancer", "", None),
            service("newer", "LoadBalancer", "", None),
            service("others", "LoadBalancer", "192.0.2.1", None),
            service("waits", "LoadBalancer", "", Some("example.com/balancer")),
            service("plain", "ClusterIP", "", None),
            service("was", "ClusterIP", "127.25.43.2", None),
        ];
        let plan = RANGE.plan(&services);
        let actual: Vec<_> = plan
            .iter()
            .map(|(key, address)| (&*key.name, address.map(|address| address.to_string())))
            .collect();
        let expected = [
            ("new", Some("127.25.43.2".to_owned())),
            ("newer", Some("127.25.43.3".to_owned())),
            ("was", None),
        ];
        assert_eq!(actual, expected);
    }
}
