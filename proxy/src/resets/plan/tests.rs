//! Tests of the evidence that a reset needs. The node `dead` is silent, and `suspect` is only
//! unreachable.

use std::{net::SocketAddr, time::Instant};

use kontiki_api::cidr::Cidr;
use serde_json::{Value, json};

use super::*;
use crate::{
    detector::UnreachableNodes,
    index::tests::{index, key, slice},
    resets::{Changes, SilentNode},
};

const POD: &str = "10.244.2.2";
const DEAD_NODE: &str = "192.0.2.2";

fn endpoint(address: &str, node: &str, conditions: Value) -> Value {
    json!({ "addresses": [address], "nodeName": node, "conditions": conditions })
}

fn dead() -> Value {
    endpoint(POD, "dead", json!({}))
}

fn live() -> Value {
    endpoint("10.244.1.2", "live", json!({}))
}

fn slice_fields(endpoints: &[Value]) -> Value {
    json!({ "endpoints": endpoints, "ports": [{ "port": 8080 }] })
}

#[derive(Default)]
struct Cluster {
    services: Vec<Value>,
    slices: Vec<(&'static str, Value)>,
    removed: Vec<Arc<EndpointSlice>>,
    ingress_backends: Vec<Key>,
}

impl Cluster {
    /// Adds a Service with port 80, unless `spec` has ports.
    fn with(mut self, name: &'static str, mut spec: Value, endpoints: &[Value]) -> Self {
        if spec["ports"].is_null() {
            spec["ports"] = json!([{ "protocol": "TCP", "port": 80 }]);
        }
        self.services.push(json!({ "metadata": { "name": name, "namespace": "n" }, "spec": spec }));
        self.slices.push((name, slice_fields(endpoints)));
        self
    }

    fn with_web(endpoints: &[Value]) -> Self {
        Self::default().with("web", json!({ "clusterIP": "10.96.0.1" }), endpoints)
    }

    fn plan(&self) -> Plan {
        let mut index = index(&self.services, &self.slices);
        let names = ["dead", "suspect"].map(str::to_owned).into();
        index.set_unreachable(Arc::new(UnreachableNodes { names, addresses: BTreeSet::new() }));
        let node = SilentNode {
            addresses: vec![DEAD_NODE.parse().unwrap()],
            pod_cidrs: vec![Cidr::parse("10.244.2.0/24").unwrap()],
        };
        let silent = [("dead".to_owned(), node)].into();
        Plan::new(&silent, &index, &self.removed, &self.ingress_backends.iter().collect())
    }

    fn resets(&self, destination: &str, endpoint: &str) -> bool {
        let destination: SocketAddr = destination.parse().unwrap();
        let destination = (destination.ip(), destination.port());
        self.plan().permits(Path { destination, endpoint: endpoint.parse().unwrap() })
    }
}

#[test]
fn reset_needs_another_endpoint_that_gets_new_connections() {
    let draining = json!({ "ready": false, "serving": true, "terminating": true });
    for (other, expected) in [
        (live(), true),
        (endpoint("10.244.1.2", "live", draining), true),
        (endpoint("10.244.1.2", "live", json!({ "ready": false })), false),
        (endpoint("10.244.3.2", "suspect", json!({})), false),
        (endpoint("10.244.2.3", "dead", json!({})), false),
    ] {
        let cluster = Cluster::with_web(&[dead(), other.clone()]);
        assert_eq!(cluster.resets("10.96.0.1:80", POD), expected, "{other}");
    }
}

#[test]
fn last_endpoint_is_reset_only_when_its_pod_is_removed() {
    let resets = |conditions| {
        Cluster::with_web(&[endpoint(POD, "dead", conditions)]).resets("10.96.0.1:80", POD)
    };
    assert!(!resets(json!({})));
    assert!(!resets(json!({ "ready": false, "serving": false })));
    assert!(resets(json!({ "ready": false, "terminating": true })));

    let changes = Changes::default();
    changes.slice_changed(&slice("web", slice_fields(&[dead()])), None, Instant::now());
    let removed = changes.removed_endpoints(Instant::now());
    let deleted = Cluster { removed: removed.clone(), ..Cluster::with_web(&[]) };
    assert!(deleted.resets("10.96.0.1:80", POD) && deleted.resets("10.244.2.2:8080", POD));
    let moved_to_another_slice = Cluster { removed, ..Cluster::with_web(&[dead()]) };
    assert!(!moved_to_another_slice.resets("10.96.0.1:80", POD));
}

#[test]
fn each_connection_follows_the_service_that_it_uses() {
    let ports = |node_port| json!([{ "protocol": "TCP", "port": 80, "nodePort": node_port }]);
    let web = json!({
        "type": "LoadBalancer",
        "clusterIP": "10.96.0.1",
        "externalIPs": ["198.51.100.1"],
        "ports": ports(30001),
    });
    let cluster = Cluster::default().with("web", web, &[dead(), live()]).with(
        "single",
        json!({ "clusterIP": "10.96.0.2", "ports": ports(30002) }),
        &[dead()],
    );
    for (destination, expected) in [
        ("10.96.0.1:80", true),
        ("198.51.100.1:80", true),
        ("192.0.2.1:80", true),
        ("192.0.2.1:30001", true),
        ("10.96.0.2:80", false),
        ("192.0.2.1:30002", false),
    ] {
        assert_eq!(cluster.resets(destination, POD), expected, "{destination}");
    }
}

#[test]
fn direct_connection_follows_headless_services_and_ingress_backends_first() {
    let resets = |cluster: &Cluster| cluster.resets("10.244.2.2:9000", POD);
    let headless = json!({ "clusterIP": "None", "ports": [] });
    let replicas = [dead(), live()];
    assert!(resets(&Cluster::with_web(&replicas)));
    assert!(!resets(&Cluster::with_web(&replicas).with("one", headless.clone(), &[dead()])));
    let cluster = Cluster::with_web(&[dead()]).with("all", headless.clone(), &replicas);
    assert!(resets(&cluster));
    assert!(!resets(&cluster.with("one", headless, &[dead()])));

    let mut cluster =
        Cluster::with_web(&replicas).with("one", json!({ "clusterIP": "10.96.0.2" }), &[dead()]);
    assert!(!resets(&cluster));
    cluster.ingress_backends = vec![key("web")];
    assert!(resets(&cluster));
}

#[test]
fn host_network_pod_is_reset_only_on_its_service_ports() {
    let cluster = Cluster::with_web(&[endpoint(DEAD_NODE, "dead", json!({})), live()]);
    assert!(cluster.resets("10.96.0.1:80", DEAD_NODE));
    assert!(cluster.resets("192.0.2.2:8080", DEAD_NODE));
    assert!(!cluster.resets("192.0.2.2:22", DEAD_NODE));
}

#[test]
fn addresses_of_other_nodes_are_never_reset() {
    let terminating = json!({ "terminating": true });
    for (address, node) in [("10.244.3.2", "suspect"), ("10.244.4.2", "dead"), (DEAD_NODE, "")] {
        let cluster = Cluster::with_web(&[endpoint(address, node, terminating.clone()), live()]);
        assert_eq!(cluster.plan(), Plan::default(), "{address}");
    }
    let reused = Cluster::with_web(&[dead(), live()]).with(
        "new",
        json!({ "clusterIP": "10.96.0.2" }),
        &[endpoint(POD, "live", json!({}))],
    );
    assert_eq!(reused.plan(), Plan::default());
}

#[test]
fn conntrack_is_scanned_again_only_if_more_may_be_reset() {
    let single = Cluster::with_web(&[dead()]).plan();
    let replicated = Cluster::with_web(&[dead(), live()]).plan();
    let overruled = Cluster::with_web(&[dead(), live()])
        .with("one", json!({ "clusterIP": "None" }), &[dead()])
        .plan();
    assert!(!single.may_permit_more_than(&Plan::default()));
    assert!(replicated.may_permit_more_than(&single));
    assert!(replicated.may_permit_more_than(&overruled));
    assert!(!overruled.may_permit_more_than(&replicated));
    assert!(!Plan::default().may_permit_more_than(&single));
}
