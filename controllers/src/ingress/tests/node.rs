//! A simulated node: its port ledger, its Service rules, its pods with host ports, and a program of
//! the machine.

use std::{
    collections::{BTreeMap, BTreeSet},
    net::{IpAddr, Ipv4Addr},
    sync::Arc,
    time::Instant,
};

use kontiki_client::reflector::ObjectKey;
use kontiki_proxy::{
    endpoints::Family,
    model::{EndpointSlice, Service},
    ports::{
        Ledger,
        claims::{self, Claim, PodClaims, Port, Scope},
        report,
    },
    reserved::ReservedPorts,
    rules::{self, NodeContext},
    ruleset::State,
};
use kontiki_routes::CONFLICTS_ANNOTATION;
use serde::Deserialize;
use serde_json::{Value, json};

use super::cluster::Cluster;

pub const ADDRESS: IpAddr = IpAddr::V4(Ipv4Addr::new(192, 0, 2, 1));
const TCP: u8 = 6;

/// What accepts a connection to the node's address.
pub enum Acceptor {
    /// A Service or a pod.
    Object(ObjectKey),
    Ingress,
    Program,
}

pub struct Node {
    pub now: Instant,
    /// The pods that are bound to the node.
    pub pods: BTreeMap<ObjectKey, Value>,
    /// The port on which the machine's program listens.
    pub program: Option<u16>,
    ledger: Arc<Ledger>,
    rules: State,
    /// The Service of each endpoint address.
    endpoints: BTreeMap<IpAddr, ObjectKey>,
    /// The host port of each pod that has started.
    host_ports: BTreeMap<ObjectKey, u16>,
    listeners: BTreeSet<u16>,
}

impl Node {
    pub fn new() -> Self {
        Self {
            now: Instant::now(),
            pods: BTreeMap::new(),
            program: None,
            ledger: Arc::default(),
            rules: State::new("ip kontiki"),
            endpoints: BTreeMap::new(),
            host_ports: BTreeMap::new(),
            listeners: BTreeSet::new(),
        }
    }

    /// The Node object.
    pub fn object(&self) -> Value {
        let metadata = json!({
            "name": "n",
            "annotations": {CONFLICTS_ANNOTATION: report::annotation(&self.ledger)},
        });
        let addresses = json!([{"type": "InternalIP", "address": ADDRESS}]);
        json!({
            "metadata": metadata,
            "status": {"conditions": [{"type": "Ready", "status": "True"}], "addresses": addresses},
        })
    }

    pub fn remove_pod(&mut self, key: &ObjectKey) {
        self.pods.remove(key);
        self.host_ports.remove(key);
    }

    /// The program moves to another port, unless the proxy listens there.
    pub fn listen(&mut self, port: Option<u16>) {
        self.program = port.filter(|port| !self.listeners.contains(port));
    }

    pub fn restart_agent(&mut self) {
        let stored = serde_json::from_value(json!(self.ledger.to_stored())).unwrap();
        self.ledger = Arc::new(Ledger::from_stored(stored, self.now));
    }

    /// Decides on the current claims and applies the result. Returns whether the ledger has
    /// changed.
    pub fn sync(&mut self, cluster: &Cluster) -> bool {
        let objects =
            cluster.objects.iter().filter(|(_, object)| object["spec"]["clusterIP"].is_string());
        let services: Vec<_> =
            objects.map(|(key, object)| (key, Service::deserialize(object).unwrap())).collect();
        let pods: Vec<_> = self
            .pods
            .iter()
            .map(|(key, pod)| (key.clone(), PodClaims::deserialize(pod).unwrap()))
            .collect();
        let shards = cluster.shards.values();
        let users = shards.flat_map(|shard| {
            shard.ports().into_iter().map(|port| (port, shard.source.namespace.as_str()))
        });
        let mut port_claims = claims::ingress_claims(users);
        port_claims.extend(
            services.iter().flat_map(|(_, service)| claims::service_claims(service, &[ADDRESS])),
        );
        port_claims.extend(pods.iter().flat_map(|(_, pod)| pod.0.clone()));
        let undecided = self.ledger.undecided_ports(&port_claims);
        let program =
            self.program.map(|port| Port::new("TCP", port)).filter(|port| undecided.contains(port));
        port_claims.extend(program.map(|port| Claim::for_program(port, Scope::All)));
        let ledger = Arc::new(Ledger::decide(Some(&self.ledger), port_claims, self.now));
        let has_changed = std::mem::replace(&mut self.ledger, ledger) != self.ledger;

        for (key, pod) in pods.into_iter().filter(|(_, pod)| self.ledger.permits(&pod.0[0])) {
            self.host_ports.insert(key, pod.0[0].port.number);
        }
        let requested = cluster
            .shards
            .values()
            .flat_map(|shard| &shard.listeners)
            .map(|listener| listener.port);
        self.listeners = requested
            .filter(|port| self.ledger.is_held_by_ingress(*port) && self.program != Some(*port))
            .collect();
        self.install_rules(&services);
        has_changed
    }

    fn install_rules(&mut self, services: &[(&ObjectKey, Service)]) {
        let context = NodeContext {
            node: Arc::default(),
            node_addresses: vec![ADDRESS],
            pod_cidr: String::new(),
            dns_address: None,
            loopback_load_balancers: None,
            reserved: ReservedPorts::default(),
            ports: Some(Arc::clone(&self.ledger)),
            unreachable: Arc::default(),
            vip: None,
            pool: Arc::default(),
        };
        self.rules = State::new("ip kontiki");
        for ((key, service), index) in services.iter().zip(1..) {
            let address = IpAddr::from([10, 244, 0, index]);
            let port = |name: &String| json!({"name": name, "protocol": "TCP", "port": 8000});
            let ports: Value = service.spec.ports.iter().map(|other| port(&other.name)).collect();
            let slice = json!({
                "addressType": "IPv4",
                "endpoints": [{"addresses": [address]}],
                "ports": ports,
            });
            let slices = [Arc::new(EndpointSlice::deserialize(slice).unwrap())];
            let fragment = rules::fragment(service, slices.iter(), &context, Family::V4);
            self.rules.update(vec![((key.namespace.clone(), key.name.clone()), fragment)]);
            self.endpoints.insert(address, (*key).clone());
        }
    }

    /// Follows the kernel's order: host ports, Service addresses, node ports, sockets.
    pub fn acceptor(&self, port: u16) -> Option<Acceptor> {
        let pod = self.host_ports.iter().find(|(_, other)| **other == port).map(|(key, _)| key);
        let service = [Some(ADDRESS), None].into_iter().find_map(|address| {
            let targets = self.rules.targets(&[(TCP, address, port)].into());
            self.endpoints.get(&targets.values().flatten().next()?.0)
        });
        match pod.or(service) {
            Some(key) => Some(Acceptor::Object(key.clone())),
            None if self.listeners.contains(&port) => Some(Acceptor::Ingress),
            None => (self.program == Some(port)).then_some(Acceptor::Program),
        }
    }
}
