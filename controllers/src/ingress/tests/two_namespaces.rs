//! A seeded property test: two namespaces create, edit and delete routes, Services and pods, and
//! neither ever receives traffic that the other was being served. The controllers and the agent run
//! in any order, lag, and restart.
//!
//! The one exception is by design: a catch-all route yields to a route that names the host.

use std::{collections::BTreeMap, sync::Arc, time::Duration};

use kontiki_api::records;
use kontiki_client::reflector::ObjectKey;
use kontiki_routes::{Host, RECORD_KIND};
use proptest::{
    prelude::*,
    sample::select,
    test_runner::{Config, RngSeed},
};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{
    cluster::{Cluster, key_of},
    ingress_api::{backend, tls},
    node::{ADDRESS, Acceptor, Node},
    object,
    ownership::{gateway, route, site},
    with,
};
use crate::{
    ingress::ownership::object_key,
    load_balancer::{Observed, Outcome, Planner},
};

/// `PROPTEST_RNG_SEED` and `PROPTEST_CASES` select other runs.
const SEED: u64 = 1;
const NAMESPACES: &[&str] = &["a", "b"];
const PORTS: &[u16] = &[80, 443, 8080, NODE_PORT];
const NODE_PORT: u16 = 30080;
const PATTERNS: &[&str] = &["x.w.t", "y.w.t", "*.w.t", "*.t", ""];
const NAMES: &[&str] = &["x.w.t", "X.w.t.", "y.w.t", "z.w.t", "p.q.w.t", "w.t", "other"];
const PATHS: &[&str] = &["/", "/a"];
/// Stands for the namespace of the machine's program.
const MACHINE: &str = "the machine";

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Spec {
    Ingress {
        host: &'static str,
        path: &'static str,
        has_tls: bool,
        has_default_backend: bool,
    },
    Gateway {
        port: u16,
        host: &'static str,
    },
    /// Names the Gateway of the namespace `parent`, which allows only its own routes.
    Route {
        parent: &'static str,
        host: &'static str,
        path: &'static str,
    },
    LoadBalancer {
        port: u16,
        second_port: Option<u16>,
    },
    ExternalIp {
        port: u16,
    },
    NodePort,
    HostPort {
        port: u16,
    },
}

#[derive(Clone, Debug)]
enum Step {
    /// Creates or edits the namespace's object of the spec's kind with this number.
    Put(&'static str, u8, Spec),
    /// Deletes the object at this position.
    Delete(usize),
    Listen(Option<u16>),
    Reconcile,
    DeliverShards,
    AssignPorts,
    SyncNode,
    PassTime,
    RestartControllers {
        is_reversed: bool,
    },
    RestartAgent,
    Settle,
}

fn spec() -> impl Strategy<Value = Spec> {
    prop_oneof![
        6 => (select(PATTERNS), select(PATHS), any::<bool>(), prop::bool::weighted(0.2))
            .prop_map(|(host, path, has_tls, has_default_backend)| Spec::Ingress { host, path, has_tls, has_default_backend }),
        3 => (select(PORTS), select(PATTERNS)).prop_map(|(port, host)| Spec::Gateway { port, host }),
        4 => (select(NAMESPACES), select(PATTERNS), select(PATHS)).prop_map(|(parent, host, path)| Spec::Route { parent, host, path }),
        2 => (select(PORTS), prop::option::of(select(PORTS))).prop_map(|(port, second_port)| Spec::LoadBalancer { port, second_port }),
        1 => select(PORTS).prop_map(|port| Spec::ExternalIp { port }),
        1 => Just(Spec::NodePort),
        1 => select(PORTS).prop_map(|port| Spec::HostPort { port }),
    ]
}

fn step() -> impl Strategy<Value = Step> {
    let background = [
        Step::Reconcile,
        Step::DeliverShards,
        Step::AssignPorts,
        Step::SyncNode,
        Step::PassTime,
        Step::RestartAgent,
    ];
    prop_oneof![
        10 => (select(NAMESPACES), 0..2_u8, spec()).prop_map(|(namespace, number, spec)| Step::Put(namespace, number, spec)),
        2 => (0..16_usize).prop_map(Step::Delete),
        1 => prop::option::of(select(PORTS)).prop_map(Step::Listen),
        8 => select(background.to_vec()),
        2 => any::<bool>().prop_map(|is_reversed| Step::RestartControllers { is_reversed }),
        5 => Just(Step::Settle),
    ]
}

impl Spec {
    fn object(self, namespace: &str, number: u8) -> Value {
        let id = format!("{namespace}/n{number}");
        let service = |kind: &str, ports: Vec<u16>| {
            let port =
                |port: u16| json!({"name": format!("p{port}"), "protocol": "TCP", "port": port});
            let cluster_ip = format!("10.96.{}.{number}", namespace.as_bytes()[0]);
            let ports: Value = ports.into_iter().map(port).collect();
            object(
                "Service",
                &id,
                json!({
                    "type": kind,
                    "clusterIP": cluster_ip,
                    "ipFamilies": ["IPv4"],
                    "ports": ports,
                }),
            )
        };
        match self {
            Self::Ingress { host, path, has_tls, has_default_backend } => {
                let ingress =
                    if has_tls { tls(site(&id, host, path), host) } else { site(&id, host, path) };
                if has_default_backend {
                    with(ingress, "spec.defaultBackend", backend("web"))
                } else {
                    ingress
                }
            }
            Self::Gateway { port, host } => gateway(&format!("{namespace}/gw"), port, host, "Same"),
            Self::Route { parent, host, path } => route(&id, &format!("{parent}/gw"), host, path),
            Self::LoadBalancer { port, second_port } => service(
                "LoadBalancer",
                [port].into_iter().chain(second_port.filter(|second| *second != port)).collect(),
            ),
            Self::ExternalIp { port } => {
                with(service("ClusterIP", vec![port]), "spec.externalIPs", json!([ADDRESS]))
            }
            Self::NodePort => {
                let mut service = service("NodePort", vec![1]);
                service["spec"]["ports"][0]["nodePort"] = json!(NODE_PORT);
                service
            }
            Self::HostPort { port } => {
                object("Pod", &id, json!({"containers": [{"ports": [{"hostPort": port}]}]}))
            }
        }
    }

    /// Whether an edit from this spec to `new` releases nothing that it has on `port`.
    fn is_kept_by(self, new: Self, port: u16) -> bool {
        match (self, new) {
            (
                Self::Ingress { host, has_tls, has_default_backend, .. },
                Self::Ingress { path, .. },
            ) => new == Self::Ingress { host, path, has_tls, has_default_backend },
            (Self::Route { parent, host, .. }, Self::Route { path, .. }) => {
                new == Self::Route { parent, host, path }
            }
            (Self::LoadBalancer { .. }, Self::LoadBalancer { port: first, second_port }) => {
                first == port || second_port == Some(port)
            }
            _ => self == new,
        }
    }
}

type Request = (u16, &'static str, &'static str);

#[derive(Debug)]
struct Receiver {
    object: ObjectKey,
    /// The host pattern, if the object is a route.
    host: Option<Host>,
}

struct Simulation {
    cluster: Cluster,
    planner: Planner,
    node: Node,
    specs: BTreeMap<ObjectKey, Spec>,
    /// The receiver of each request when the cluster last settled, unless it has released the name
    /// or port since.
    served: BTreeMap<Request, Receiver>,
}

fn requests() -> impl Iterator<Item = Request> {
    PORTS.iter().flat_map(|port| {
        NAMES.iter().flat_map(move |name| PATHS.iter().map(move |path| (*port, *name, *path)))
    })
}

fn decoded<T: for<'de> Deserialize<'de>>(objects: impl IntoIterator<Item = Value>) -> Vec<Arc<T>> {
    objects.into_iter().map(|object| Arc::new(serde_json::from_value(object).unwrap())).collect()
}

impl Simulation {
    fn new() -> Self {
        Self {
            cluster: Cluster::new(),
            planner: Planner::default(),
            node: Node::new(),
            specs: BTreeMap::new(),
            served: BTreeMap::new(),
        }
    }

    fn receiver(&self, (port, name, path): Request) -> Option<Receiver> {
        Some(match self.node.acceptor(port)? {
            Acceptor::Object(object) => Receiver { object, host: None },
            Acceptor::Program => Receiver { object: ObjectKey::new(MACHINE, ""), host: None },
            Acceptor::Ingress => {
                let (source, host) = self.cluster.forwarder(port, name, path)?;
                Receiver { object: object_key(&source), host: Some(host) }
            }
        })
    }

    /// Forgets the requests whose name or port a change of the object releases.
    fn release(&mut self, key: &ObjectKey, new: Option<Spec>) {
        let Some(&old) = self.specs.get(key) else { return };
        self.served.retain(|&(port, ..), receiver| {
            // A route is served through its namespace's Gateway, or under the certificate of
            // another of its Ingresses.
            let is_provider = matches!(old, Spec::Gateway { .. })
                || (matches!(old, Spec::Ingress { has_tls: true, .. }) && port == 443);
            let depends = is_provider
                && receiver.host.is_some()
                && receiver.object.namespace == key.namespace;
            (receiver.object != *key && !depends)
                || new.is_some_and(|new| old.is_kept_by(new, port))
        });
    }

    fn put(&mut self, namespace: &str, number: u8, spec: Spec) {
        let mut object = spec.object(namespace, number);
        let key = key_of(&object);
        // The API server allocates a node port once.
        let is_allocated =
            spec == Spec::NodePort && self.specs.values().any(|other| *other == Spec::NodePort);
        if is_allocated || self.specs.get(&key) == Some(&spec) {
            return;
        }
        self.release(&key, Some(spec));
        self.specs.insert(key.clone(), spec);
        if matches!(spec, Spec::HostPort { .. }) {
            self.node.remove_pod(&key);
            self.node.pods.insert(key, object);
            return;
        }
        // An edit keeps the status, but the API server clears the addresses of a Service that is
        // not a LoadBalancer.
        if let Some(status) = self.cluster.objects.get(&key).and_then(|old| old.get("status")) {
            object["status"] = status.clone();
            if !matches!(spec, Spec::LoadBalancer { .. }) {
                object["status"]["loadBalancer"] = json!({});
            }
        }
        self.cluster.put(object);
    }

    fn delete(&mut self, position: usize) {
        let Some(key) = self.specs.keys().cycle().nth(position).cloned() else { return };
        self.release(&key, None);
        match self.specs.remove(&key) {
            Some(Spec::HostPort { .. }) => self.node.remove_pod(&key),
            _ => self.cluster.remove(&key),
        }
    }

    /// Runs the load balancer. Returns whether it has changed a Service or waits for a release.
    fn assign_ports(&mut self) -> bool {
        let observed = Observed {
            vip: None,
            pooled: &std::collections::BTreeSet::new(),
            services: &decoded(
                self.cluster.objects.values().filter(|object| object["kind"] == "Service").cloned(),
            ),
            nodes: &decoded([self.node.object()]),
            shards: &decoded(
                self.cluster
                    .shards
                    .values()
                    .map(|shard| records::encode(RECORD_KIND, "", shard).unwrap()),
            ),
            reserved: &[],
        };
        let plan = self.planner.plan(&observed, self.cluster.now);
        for (service, outcome) in &plan {
            let key = ObjectKey::new(
                &service.metadata.namespace,
                format!("Service/{}", service.metadata.name),
            );
            let status = if *outcome == Outcome::Released {
                json!({})
            } else {
                outcome.status(self.cluster.now)
            };
            self.cluster.put(with(self.cluster.objects[&key].clone(), "status", status));
        }
        !plan.is_empty() || self.planner.is_releasing()
    }

    /// Runs the agent, and checks the property. Returns whether the ledger has changed.
    fn sync_node(&mut self) -> bool {
        let has_changed = self.node.sync(&self.cluster);
        for (&request, owner) in &self.served {
            let namespace = owner.object.namespace.as_str();
            let is_catch_all = owner.host == Some(Host::Any);
            if let Some(receiver) =
                self.receiver(request).filter(|receiver| receiver.object.namespace != namespace)
            {
                let names_host = receiver.host.as_ref().is_some_and(|host| *host != Host::Any);
                assert!(
                    is_catch_all && names_host,
                    "{request:?} has passed from {owner:?} to {receiver:?}"
                );
            }
            if owner.host.is_some() && !is_catch_all {
                let (port, name, _) = request;
                let certificate = self.cluster.certificate(port, name);
                assert!(
                    certificate.is_none_or(|own| own == namespace),
                    "{request:?} of {owner:?} has a foreign certificate"
                );
            }
        }
        has_changed
    }

    fn pass_time(&mut self) -> bool {
        self.node.now += Duration::from_secs(300);
        self.cluster.pass_release_delay()
    }

    fn settle(&mut self) {
        let is_settled = (0..100).any(|_| {
            while self.cluster.reconcile() || self.cluster.deliver() {}
            let changes =
                [self.assign_ports(), self.sync_node(), self.pass_time(), self.sync_node()];
            !changes.contains(&true)
        });
        assert!(is_settled, "the cluster does not converge");
        let served: Vec<_> =
            requests().filter_map(|request| Some((request, self.receiver(request)?))).collect();
        self.served.extend(served);
    }

    fn run(&mut self, step: Step) {
        match step {
            Step::Put(namespace, number, spec) => self.put(namespace, number, spec),
            Step::Delete(position) => self.delete(position),
            Step::Listen(port) => {
                self.served.retain(|_, receiver| receiver.object.namespace != MACHINE);
                self.node.listen(port);
            }
            Step::Reconcile => while self.cluster.reconcile() {},
            Step::DeliverShards => while self.cluster.deliver() {},
            Step::AssignPorts => _ = self.assign_ports(),
            Step::SyncNode => _ = self.sync_node(),
            Step::PassTime => _ = self.pass_time(),
            Step::RestartControllers { is_reversed } => {
                self.cluster.restart(is_reversed);
                self.planner = Planner::default();
            }
            Step::RestartAgent => self.node.restart_agent(),
            Step::Settle => self.settle(),
        }
    }
}

fn config() -> Config {
    let default = Config::default();
    let rng_seed =
        if default.rng_seed == RngSeed::Random { RngSeed::Fixed(SEED) } else { default.rng_seed };
    Config { rng_seed, failure_persistence: None, ..default }
}

proptest! {
    #![proptest_config(config())]

    #[test]
    fn neither_namespace_receives_traffic_that_the_other_was_being_served(steps in prop::collection::vec(step(), 0..80)) {
        let mut simulation = Simulation::new();
        steps.into_iter().chain([Step::Settle]).for_each(|step| simulation.run(step));
    }
}

/// The property would also hold if nothing were served.
#[test]
fn each_kind_of_object_is_served_once_the_other_namespace_releases_the_port() {
    let specs = [
        Spec::Ingress { host: "x.w.t", path: "/", has_tls: false, has_default_backend: false },
        Spec::LoadBalancer { port: 80, second_port: None },
        Spec::ExternalIp { port: 80 },
        Spec::HostPort { port: 80 },
    ];
    for (first, second) in specs.into_iter().flat_map(|first| specs.map(|second| (first, second))) {
        let mut simulation = Simulation::new();
        for (step, expected) in [
            (Step::Put("b", 0, first), "b"),
            (Step::Put("a", 0, second), "b"),
            (Step::Delete(1), "a"),
        ] {
            simulation.run(step);
            simulation.settle();
            let receiver = simulation.receiver((80, "x.w.t", "/"));
            assert_eq!(
                receiver.map(|receiver| receiver.object.namespace).as_deref(),
                Some(expected),
                "{first:?}, {second:?}"
            );
        }
    }
}
