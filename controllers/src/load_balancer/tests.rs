//! Which LoadBalancer Service gets a port, and at which addresses.

use kontiki_api::records;
use kontiki_routes::{CONFLICTS_ANNOTATION, RECORD_KIND};

use super::*;

#[derive(Default)]
struct Cluster {
    /// By `NAMESPACE/NAME`.
    services: BTreeMap<&'static str, Value>,
    nodes: Vec<Value>,
    shards: Vec<Value>,
    vip: Option<Vip<'static>>,
    planner: Planner,
    now: Timestamp,
}

fn decoded<'a, T: serde::Deserialize<'a>>(
    objects: impl IntoIterator<Item = &'a Value>,
) -> Vec<Arc<T>> {
    objects.into_iter().map(|object| Arc::new(T::deserialize(object).unwrap())).collect()
}

fn node(ip: &str, ready: &str, blocked_ports: &[u16]) -> Value {
    let conflict = |port: &u16| {
        json!({
            "namespace": "a",
            "protocol": "TCP",
            "port": port,
            "holder": "a program",
        })
    };
    let conflicts = blocked_ports.iter().map(conflict).collect::<Value>().to_string();
    let addresses = json!([
        {"type": "InternalIP", "address": ip},
        {"type": "InternalIP", "address": "2001:db8::1"},
    ]);
    let status =
        json!({"addresses": addresses, "conditions": [{"type": "Ready", "status": ready}]});
    json!({
        "metadata": {"name": ip, "annotations": {CONFLICTS_ANNOTATION: conflicts}},
        "status": status,
    })
}

impl Cluster {
    fn new() -> Self {
        Self {
            nodes: vec![node("192.0.2.1", "True", &[]), node("192.0.2.2", "False", &[])],
            ..Self::default()
        }
    }

    /// Creates or edits a LoadBalancer Service, without running the planner.
    fn put(&mut self, id: &'static str, ports: &[u16]) -> &mut Value {
        let (namespace, name) = id.split_once('/').unwrap();
        let created = Timestamp::from_second(self.services.len().try_into().unwrap()).unwrap();
        let metadata = json!({"namespace": namespace, "name": name, "creationTimestamp": created});
        let service = self.services.entry(id).or_insert_with(|| json!({"metadata": metadata}));
        let ports: Value =
            ports.iter().map(|port| json!({"protocol": "TCP", "port": port})).collect();
        service["spec"] = json!({"type": "LoadBalancer", "ipFamilies": ["IPv4"], "ports": ports});
        service
    }

    /// Applies a plan, and describes each change.
    fn sync(&mut self) -> Vec<String> {
        let observed = Observed {
            services: &decoded(self.services.values()),
            nodes: &decoded(&self.nodes),
            shards: &decoded(&self.shards),
            reserved: &[("TCP", 6443)],
            vip: self.vip,
            pooled: &BTreeSet::new(),
        };
        let mut changes = Vec::new();
        for (service, outcome) in self.planner.plan(&observed, self.now) {
            let id = service.metadata.key().to_string();
            let mut parts = vec![id.clone()];
            if let Outcome::Assigned { ingress, .. } = &outcome {
                parts.extend(
                    ingress.iter().map(|entry| entry.ip.clone()).filter(|ip| !ip.is_empty()),
                );
                let granted = ingress
                    .iter()
                    .flat_map(|entry| &entry.ports)
                    .filter(|status| status.error.is_none());
                parts.extend(granted.map(|status| status.port.to_string()));
            }
            parts.extend(outcome.warning().map(|warning| format!("({warning})")));
            changes.push(parts.join(" "));
            let status =
                if outcome == Outcome::Released { json!({}) } else { outcome.status(self.now) };
            self.services.get_mut(id.as_str()).unwrap()["status"] = status;
        }
        changes
    }
}

#[test]
fn services_get_ready_node_addresses_unless_their_port_conflicts() {
    let mut cluster = Cluster::new();
    let assigned_status = json!({
        "loadBalancer": {"ingress": [{"ip": "192.0.2.1"}]},
        "conditions": [{"type": LOAD_BALANCER_CONDITION, "status": "True"}],
    });
    cluster.put("a/older", &[80]);
    cluster.put("a/api", &[6443, 82]);
    cluster.put("b/upgraded", &[80])["status"] = assigned_status.clone();
    cluster.put("b/foreign", &[81])["status"] =
        json!({"loadBalancer": {"ingress": [{"ip": "198.51.100.1"}]}});
    let former = cluster.put("b/former", &[81]);
    former["spec"]["type"] = json!("ClusterIP");
    former["status"] = assigned_status;
    cluster.put("a/new", &[81, 82]);
    let expected = [
        "a/older (port 80/TCP is used by the Service b/upgraded)",
        "a/api (port 6443/TCP is used by the nodes themselves)",
        "b/upgraded 192.0.2.1 80/TCP",
        "b/former",
        "a/new 192.0.2.1 81/TCP 82/TCP",
    ];
    assert_eq!(cluster.sync(), expected);
    assert!(cluster.sync().is_empty());
}

#[test]
fn load_balancer_ip_without_a_pool_is_served_with_a_warning() {
    let mut cluster = Cluster::new();
    cluster.put("a/other", &[80])["spec"]["loadBalancerIP"] = "192.0.2.200".into();
    cluster.put("a/node", &[81])["spec"]["loadBalancerIP"] = "192.0.2.1".into();
    let expected = [
        "a/other 192.0.2.1 80/TCP (loadBalancerIP has no effect without --load-balancer-pool)",
        "a/node 192.0.2.1 81/TCP",
    ];
    assert_eq!(cluster.sync(), expected);
    assert!(cluster.sync().is_empty());
}

#[test]
fn edited_older_service_keeps_its_ports_and_gets_no_other_services() {
    let mut cluster = Cluster::new();
    cluster.put("a/older", &[81]);
    cluster.put("b/web", &[80]);
    cluster.sync();
    cluster.put("a/older", &[80, 81]);
    cluster.planner = Planner::default();
    assert_eq!(
        cluster.sync(),
        ["a/older 192.0.2.1 81/TCP (port 80/TCP is used by the Service b/web)"]
    );
}

#[test]
fn namespace_keeps_a_port_without_ready_nodes_and_while_it_replaces_the_service() {
    let mut cluster = Cluster::new();
    cluster.put("a/older", &[81]);
    cluster.put("b/web", &[80]);
    cluster.sync();
    cluster.put("a/older", &[80]);
    let nodes = std::mem::take(&mut cluster.nodes);
    assert_eq!(cluster.sync()[1], "b/web 80/TCP");
    cluster.nodes = nodes;
    cluster.planner = Planner::default();
    assert_eq!(cluster.sync(), ["b/web 192.0.2.1 80/TCP"]);
    cluster.services.remove("b/web");
    assert!(cluster.sync().is_empty());
    cluster.put("b/new", &[80]);
    assert!(cluster.sync().contains(&"b/new 192.0.2.1 80/TCP".to_owned()));
    cluster.services.remove("b/new");
    cluster.sync();
    cluster.now += RELEASE_DELAY;
    assert_eq!(cluster.sync(), ["a/older 192.0.2.1 80/TCP"]);
}

#[test]
fn other_namespaces_node_ports_and_routes_keep_their_ports() {
    let mut cluster = Cluster::new();
    let shard = json!({
        "source": {"created": 0, "namespace": "b", "name": "", "kind": ""},
        "listeners": [{"port": 80, "tls": false}],
    });
    cluster.shards.push(records::encode(RECORD_KIND, "", &shard).unwrap());
    cluster.put("a/http", &[80]);
    cluster.put("a/high", &[30080]);
    cluster.put("b/own", &[80])["spec"]["ports"][0]["nodePort"] = json!(30080);
    let expected = [
        "a/http (port 80/TCP is used by the ingress proxy for the namespace b)",
        "a/high (port 30080/TCP is used by the Service b/own as a node port)",
        "b/own 192.0.2.1 80/TCP",
    ];
    assert_eq!(cluster.sync(), expected);
}

#[test]
fn nodes_on_which_a_program_has_the_port_are_left_out() {
    let mut cluster = Cluster::new();
    cluster.nodes = vec![node("192.0.2.1", "True", &[80, 81]), node("192.0.2.2", "True", &[81])];
    cluster.put("a/some", &[80]);
    cluster.put("a/none", &[81]);
    let expected = [
        "a/some 192.0.2.2 80/TCP (port 80/TCP is used by a program on the node 192.0.2.1)",
        "a/none (port 81/TCP is used by a program on the node 192.0.2.1)",
    ];
    assert_eq!(cluster.sync(), expected);
}

#[test]
fn vip_is_listed_first_unless_its_holder_cannot_serve_the_ports() {
    let mut cluster = Cluster::new();
    cluster.nodes = vec![node("192.0.2.1", "True", &[]), node("192.0.2.2", "True", &[82])];
    cluster.vip = Some(Vip { address: "192.0.2.200".parse().unwrap(), holder: "192.0.2.2" });
    let use_vip = |service: &mut Value| {
        service["spec"]["type"] = "ClusterIP".into();
        service["spec"]["externalIPs"] = json!(["192.0.2.200"]);
    };
    use_vip(cluster.put("b/external", &[83]));
    cluster.put("a/web", &[80]);
    cluster.put("a/local", &[81])["spec"]["externalTrafficPolicy"] = "Local".into();
    cluster.put("a/blocked", &[82]);
    cluster.put("a/late", &[83]);
    cluster.put("a/api", &[6443]);
    assert_eq!(
        cluster.sync(),
        [
            "a/web 192.0.2.200 192.0.2.1 192.0.2.2 80/TCP",
            "a/local 192.0.2.1 192.0.2.2 81/TCP",
            "a/blocked 192.0.2.1 82/TCP (port 82/TCP is used by a program on the node 192.0.2.2)",
            "a/late 192.0.2.1 192.0.2.2 83/TCP",
            "a/api (port 6443/TCP is used by the nodes themselves)",
        ]
    );
    use_vip(cluster.put("b/external", &[80, 83]));
    assert_eq!(cluster.sync(), [""; 0], "a later external IP displaced the Service");
}
