//! A simulated node: its registration, Lease, status reports and watches, all on one connection
//! with the node's identity.
//!
//! The requests and their intervals are those of Kontiki's agent. `pods` handles the pods that are
//! bound to the node.

use std::{
    net::Ipv4Addr,
    sync::{
        Arc,
        atomic::{AtomicBool, AtomicU64, Ordering},
    },
    time::{Duration, Instant},
};

use anyhow::{Context, Result};
use jiff::Timestamp;
use kontiki_api::object::Identity;
use kontiki_simulated::node::{self as simulated, NodeDetails};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::{sync::Notify, task::JoinSet};

use crate::{
    client::{Call, Client, Error, backoff_millis, sleep_with_jitter},
    manifests::{IMAGE, RUN_LABEL},
    options::{Options, PODS_PER_NODE_MAX},
    pods::Pods,
    polls,
    stats::Verb,
    watch::{Handler, Watch},
};

pub const NODES: &str = "/api/v1/nodes";
pub const ENDPOINT_SLICES: &str = "/apis/discovery.k8s.io/v1/endpointslices";
const LEASES: &str = "/apis/coordination.k8s.io/v1/namespaces/kube-node-lease/leases";
/// `nodeStatusReportFrequency`: an unchanged status is sent this often.
const STATUS_INTERVAL: Duration = Duration::from_secs(300);
const HEARTBEAT_TIMEOUT: Duration = Duration::from_secs(10);

pub struct Node {
    pub name: String,
    pub client: Arc<Client>,
    /// The node's index, below 32,768. Determines the node's IP address and pod subnet.
    index: u32,
    /// When the last successful renewal of the Lease was sent.
    renewed_at: Mutex<Option<Instant>>,
    is_marked_not_ready: AtomicBool,
    status_changed: Notify,
}

/// A node and its tasks. Dropping this value stops the tasks.
pub struct RunningNode {
    node: Arc<Node>,
    slices_version: Arc<AtomicU64>,
    _tasks: JoinSet<()>,
}

/// The fields of a Node that the test reads.
#[derive(Deserialize)]
pub struct NodeObject {
    pub metadata: Identity,
    #[serde(default)]
    spec: NodeSpec,
    #[serde(default)]
    status: Conditions,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct NodeSpec {
    taints: Vec<Taint>,
}

#[derive(Deserialize)]
struct Taint {
    key: String,
}

/// The status conditions of a Node or a Pod.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct Conditions {
    conditions: Vec<Condition>,
}

#[derive(Deserialize)]
struct Condition {
    r#type: String,
    status: String,
}

impl Conditions {
    pub fn is_true(&self, name: &str) -> bool {
        self.conditions
            .iter()
            .any(|condition| condition.r#type == name && condition.status == "True")
    }
}

impl NodeObject {
    pub fn is_ready(&self) -> bool {
        self.status.is_true("Ready")
    }

    /// Whether the node is Ready and the node lifecycle controller has removed its
    /// `node.kubernetes.io/` taints.
    pub fn is_schedulable(&self) -> bool {
        self.is_ready()
            && !self.spec.taints.iter().any(|taint| taint.key.starts_with("node.kubernetes.io/"))
    }
}

/// The current time as a `metav1.Time`.
pub fn now() -> String {
    format!("{:.0}", Timestamp::now())
}

impl RunningNode {
    /// Registers the node and starts its tasks.
    pub async fn start(
        client: Client,
        options: &Options,
        run: &str,
        name: String,
        index: u32,
    ) -> Result<Self> {
        let node = Arc::new(Node {
            name,
            client: Arc::new(client),
            index,
            renewed_at: Mutex::default(),
            is_marked_not_ready: AtomicBool::new(false),
            status_changed: Notify::new(),
        });
        let mut manifest = node.manifest(run);
        let uid = node.register(&manifest, options.timeout()).await?;
        let mut tasks = JoinSet::new();
        tasks.spawn(
            Arc::clone(&node).renew_lease(uid, Duration::from_secs(options.lease_interval.into())),
        );
        tasks.spawn(Arc::clone(&node).report_status(manifest["status"].take()));

        let watch = |resource, path: &str, selector: &str| {
            Watch::new(&node.client, resource, path, selector)
        };
        let own_node_selector = format!("fieldSelector=metadata.name%3D{}", node.name);
        // The kubelet's watches.
        let pods = Arc::new(Pods::new(Arc::clone(&node), !options.no_events));
        let bound_pods_selector = format!("fieldSelector=spec.nodeName%3D{}", node.name);
        tasks.spawn(watch("pods", "/api/v1/pods", &bound_pods_selector).handle(Arc::clone(&pods)));
        tasks.spawn(pods.run());
        tasks.spawn(watch("nodes", NODES, &own_node_selector).handle(Arc::clone(&node)));
        tasks.spawn(watch("services", "/api/v1/services", "").count_events());
        tasks.spawn(watch("nodes", NODES, "view=routing").count_events());
        let watch_config_map = |name| {
            watch(
                "configmaps",
                "/api/v1/namespaces/kube-system/configmaps",
                &format!("fieldSelector=metadata.name%3D{name}"),
            )
            .optional()
        };
        tasks.spawn(watch_config_map("kontiki-pod-network").count_events());
        // The proxy's watches.
        tasks.spawn(watch("nodes", NODES, &own_node_selector).count_events());
        tasks.spawn(watch("services", "/api/v1/services", "").count_events());
        let slices = watch("endpointslices", ENDPOINT_SLICES, "");
        let slices_version = slices.version();
        tasks.spawn(slices.count_events());
        tasks.spawn(
            watch("networkpolicies", "/apis/networking.k8s.io/v1/networkpolicies", "")
                .optional()
                .count_events(),
        );
        tasks.spawn(watch_config_map("kube-dns").count_events());
        tasks.spawn(
            watch(
                "secrets",
                "/api/v1/namespaces/kube-system/secrets",
                "fieldSelector=type%3Dkontiki.io/routes",
            )
            .optional()
            .count_events(),
        );
        tasks.spawn(polls::cluster_info(Arc::clone(&node.client)));
        tasks.spawn(polls::revocations(Arc::clone(&node.client)));
        Ok(Self { node, slices_version, _tasks: tasks })
    }

    pub fn has_renewed_since(&self, time: Instant) -> bool {
        self.node.renewed_at.lock().is_some_and(|renewed_at| renewed_at >= time)
    }

    /// The resource version up to which the node's simulated service proxy has received
    /// EndpointSlice events.
    pub fn slices_version(&self) -> u64 {
        self.slices_version.load(Ordering::Relaxed)
    }
}

impl Node {
    /// An address in 198.18.0.0/15, the range for benchmarks.
    pub fn address(&self) -> String {
        Ipv4Addr::from_bits(Ipv4Addr::new(198, 18, 0, 1).to_bits() + self.index).to_string()
    }

    /// An address in the node's own /24 of 10.128.0.0/9.
    pub fn pod_address(&self, host: u8) -> String {
        Ipv4Addr::from_bits(Ipv4Addr::new(10, 128, 0, host).to_bits() + (self.index << 8))
            .to_string()
    }

    /// Creates the Node and returns its UID.
    async fn register(&self, manifest: &Value, retry_timeout: Duration) -> Result<String> {
        let mut body = self
            .client
            .retry(&Call::new(Verb::Post, "nodes", NODES).body(manifest), retry_timeout)
            .await?;
        if body.is_empty() {
            body = self
                .client
                .retry(
                    &Call::new(Verb::Get, "nodes", format!("{NODES}/{}", self.name)),
                    retry_timeout,
                )
                .await?;
        }
        Ok(serde_json::from_slice::<NodeObject>(&body).context("decode the Node")?.metadata.uid)
    }

    fn manifest(&self, run: &str) -> Value {
        let id = format!("{:032x}", rand::random::<u128>());
        let machine = NodeDetails {
            name: &self.name,
            address: &self.address(),
            id: &id,
            kubelet_port: 10250,
            pods_max: PODS_PER_NODE_MAX,
        };
        let mut status = simulated::status(&machine, &now());
        status["images"] = json!([{"names": [IMAGE], "sizeBytes": 50_000_000}]);
        json!({
            "apiVersion": "v1",
            "kind": "Node",
            "metadata": {
                "name": self.name,
                "labels": {
                    RUN_LABEL: run,
                    "kubernetes.io/hostname": self.name,
                    "kubernetes.io/os": "linux",
                    "kubernetes.io/arch": "amd64",
                    "topology.kubernetes.io/zone": format!("zone-{}", self.index % 3),
                },
            },
            "spec": {"taints": [{"key": RUN_LABEL, "value": run, "effect": "NoSchedule"}]},
            "status": status,
        })
    }

    async fn renew_lease(self: Arc<Self>, uid: String, interval: Duration) {
        loop {
            let mut backoff = backoff_millis(200, 7000);
            let sent = loop {
                let sent = Instant::now();
                if Box::pin(self.write_lease(&uid, interval)).await.is_ok() {
                    break sent;
                }
                sleep_with_jitter(&mut backoff).await;
            };
            let previous = self.renewed_at.lock().replace(sent);
            if let Some(previous) = previous {
                let mut stats = self.client.stats().lock();
                stats.heartbeat_gap = stats.heartbeat_gap.max(previous.elapsed());
            }
            // Real nodes start at unrelated times, so the first interval is random.
            let factor =
                if previous.is_some() { rand::random_range(1.0..1.04) } else { rand::random() };
            tokio::time::sleep_until((sent + interval.mul_f64(factor)).into()).await;
        }
    }

    /// Patches the Lease, or creates it if it is missing.
    async fn write_lease(&self, uid: &str, interval: Duration) -> Result<(), Error> {
        let call = |verb, path: &str| Call {
            timeout: HEARTBEAT_TIMEOUT,
            ..Call::new(verb, "leases", path)
        };
        let time = format!("{:.6}", Timestamp::now());
        let patch = call(Verb::Patch, &format!("{LEASES}/{}", self.name))
            .body(&json!({"spec": {"renewTime": time}}));
        match self
            .client
            .stream(&Call { media_type: "application/merge-patch+json", ..patch }, |_| {})
            .await
        {
            Err(Error::Status(404, _)) => self.read_node().await?,
            result => return result,
        }
        let lease = simulated::lease(&self.name, uid, 4 * interval.as_secs(), &time);
        self.client.stream(&call(Verb::Post, LEASES).body(&lease), |_| {}).await
    }

    async fn read_node(&self) -> Result<(), Error> {
        self.client
            .stream(&Call::new(Verb::Get, "nodes", format!("{NODES}/{}", self.name)), |_| {})
            .await
    }

    /// Reports the status periodically, and at once if the node was marked NotReady.
    async fn report_status(self: Arc<Self>, mut status: Value) {
        let mut since = now();
        let mut delay = STATUS_INTERVAL.mul_f64(rand::random());
        loop {
            drop(tokio::time::timeout(delay, self.status_changed.notified()).await);
            if self.is_marked_not_ready.load(Ordering::Relaxed) {
                since = now();
            }
            status["conditions"] = simulated::conditions(&since, &now());
            let patch = json!({"status": status});
            let call =
                Call::new(Verb::Patch, "nodes/status", format!("{NODES}/{}/status", self.name))
                    .body(&patch);
            let call = Call { timeout: HEARTBEAT_TIMEOUT, ..call };
            let mut backoff = backoff_millis(1000, 10_000);
            while self.client.send(&call).await.is_err() {
                sleep_with_jitter(&mut backoff).await;
            }
            // At the same interval, the agent checks the conditions of its other components.
            drop(self.read_node().await);
            delay = STATUS_INTERVAL;
        }
    }
}

impl Handler for Node {
    type Object = NodeObject;

    fn replace(&self, objects: Vec<NodeObject>) {
        objects.into_iter().for_each(|object| self.update(object));
    }

    fn update(&self, object: NodeObject) {
        self.is_marked_not_ready.store(!object.is_ready(), Ordering::Relaxed);
        if !object.is_ready() {
            self.status_changed.notify_one();
        }
    }

    fn delete(&self, _: NodeObject) {}
}
