//! The node lifecycle controller: when a node's heartbeats stop, sets its conditions to Unknown,
//! taints it and marks its pods not ready, which removes them from their Services.
//!
//! Reads nodes, their Leases and their pods. [`health`] decides the conditions and taints, and
//! [`zones`] the eviction rate; [`crate::taint_eviction`] evicts the pods.
//! <https://kubernetes.io/docs/concepts/architecture/nodes/#node-controller>

pub mod health;
pub mod zones;

use std::{collections::HashMap, net::SocketAddr, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::Timestamp;
use kontiki_api::{
    resources::{NODES, PODS},
    taint::Taint,
};
use kontiki_client::{
    Error, Patch,
    events::{EventType, ObjectReference},
    reflector::ObjectKey,
};
use parking_lot::Mutex;
use serde::Deserialize;
use serde_json::json;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub use self::zones::EvictionRates;
use self::{
    health::{Eviction, Heartbeat},
    zones::EvictionLimiter,
};
use crate::{
    context::context,
    model::{
        Condition, ConditionStatus, Meta, Pod, condition_type, objects, or_default,
        truncate_to_seconds,
    },
    pod_control::reference,
    run::{self, ReconcileResult, ignore_not_found},
};

context!(Context reads nodes, leases, pods);

/// Resync period of a node.
const RESYNC_PERIOD: Duration = Duration::from_secs(5);
/// Requeue delay after a write.
const REQUEUE_AFTER_WRITE: Duration = Duration::from_millis(50);

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Node {
    pub metadata: Meta,
    pub spec: NodeSpec,
    pub status: NodeStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct NodeSpec {
    #[serde(rename = "podCIDRs")]
    pub pod_cidrs: Vec<String>,
    pub taints: Vec<Taint>,
    /// Whether the node is cordoned.
    pub unschedulable: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NodeStatus {
    pub conditions: Vec<Condition>,
    pub allocatable: Allocatable,
    /// Attached volumes that the node uses.
    pub volumes_in_use: Vec<String>,
    pub volumes_attached: Vec<AttachedVolume>,
    addresses: Vec<Address>,
    #[serde(rename = "daemonEndpoints", deserialize_with = "kubelet_port")]
    kubelet_port: u16,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
struct Address {
    r#type: String,
    address: String,
}

fn kubelet_port<'de, D: serde::Deserializer<'de>>(deserializer: D) -> Result<u16, D::Error> {
    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "camelCase")]
    struct DaemonEndpoints {
        kubelet_endpoint: DaemonEndpoint,
    }

    #[derive(Default, Deserialize)]
    #[serde(default, rename_all = "PascalCase")]
    struct DaemonEndpoint {
        port: u16,
    }

    let endpoints: DaemonEndpoints = or_default(deserializer)?;
    Ok(endpoints.kubelet_endpoint.port)
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Deserialize)]
#[serde(default)]
pub struct AttachedVolume {
    /// Unique volume name, built from the driver and the volume handle.
    pub name: String,
}

/// A node's resources that are available to pods.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Allocatable {
    /// A resource quantity, such as `500m`.
    pub cpu: String,
}

impl Node {
    /// The condition of the given type.
    pub fn condition(&self, type_: &str) -> Option<&Condition> {
        self.status.conditions.iter().find(|condition| condition.r#type == type_)
    }

    /// The first address of the given type, such as `InternalIP`.
    pub fn address(&self, type_: &str) -> Option<&str> {
        self.status
            .addresses
            .iter()
            .find(|address| address.r#type == type_)
            .map(|entry| entry.address.as_str())
    }

    /// The node's internal IP and kubelet port.
    pub fn kubelet_address(&self) -> Option<SocketAddr> {
        Some(SocketAddr::new(self.address("InternalIP")?.parse().ok()?, self.status.kubelet_port))
    }

    /// Whether the node is not ready or unreachable, and has the out-of-service taint.
    pub fn is_out_of_service(&self) -> bool {
        let unready = self
            .condition(condition_type::READY)
            .is_none_or(|ready| ready.status != ConditionStatus::True);
        (unready || self.condition(crate::failover::UNREACHABLE_CONDITION).is_some())
            && self.spec.taints.iter().any(|taint| taint.key == OUT_OF_SERVICE)
    }
}

/// A node's Lease.
#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct Lease {
    pub metadata: Meta,
    pub spec: LeaseSpec,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct LeaseSpec {
    pub renew_time: Option<Timestamp>,
}

objects!(Node, Lease);

/// Taint with which an operator confirms that a node is shut down.
pub const OUT_OF_SERVICE: &str = "node.kubernetes.io/out-of-service";

/// Per-node state kept between reconciles.
struct NodeState {
    uid: String,
    heartbeat: Heartbeat,
}

/// State shared by the workers.
#[derive(Default)]
struct State {
    nodes: Mutex<HashMap<String, NodeState>>,
    limiter: Mutex<EvictionLimiter>,
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("node_lifecycle");
    run::enqueue_changed(&context.nodes, &queue);
    let handler_queue = Arc::clone(&queue);
    context.leases.on_old_and_new(move |lease| {
        handler_queue.add(ObjectKey::new("", lease.metadata.name.clone()));
    });
    let context = Arc::clone(context);
    let state = Arc::new(State::default());
    Box::pin(async move {
        run::run(queue, "node_lifecycle", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&state), key)
        })
        .await;
    })
}

async fn reconcile(context: Arc<Context>, state: Arc<State>, key: ObjectKey) -> ReconcileResult {
    let Some(node) = context.nodes.get("", &key.name) else {
        let previous = state.nodes.lock().remove(&key.name);
        if let Some(previous) = previous {
            record_event(
                &context,
                &key.name,
                previous.uid,
                "RemovingNode",
                &format!("Removing Node {} from Controller", key.name),
            );
        }
        return Ok(None);
    };
    let now = Timestamp::now();
    let instant = Instant::now();
    let lease = context.leases.get("kube-node-lease", &key.name);
    let (heartbeat, is_new) = {
        let mut nodes = state.nodes.lock();
        let before = nodes.remove(&key.name);
        let is_new = before.is_none();
        let heartbeat = Heartbeat::observe(
            before.map(|previous| previous.heartbeat),
            &node,
            lease.as_deref(),
            instant,
        );
        nodes.insert(
            key.name.clone(),
            NodeState { uid: node.metadata.uid.clone(), heartbeat: heartbeat.clone() },
        );
        (heartbeat, is_new)
    };
    if is_new {
        let message = format!("Registered Node {} in Controller", key.name);
        record_event(&context, &key.name, node.metadata.uid.clone(), "RegisteredNode", &message);
    }
    let grace_remaining =
        heartbeat.grace_remaining(context.options.node_monitor_grace_period, instant);
    let client = context.client();
    if let Some(conditions) =
        grace_remaining.is_none().then(|| health::unknown_conditions(&node, now)).flatten()
    {
        let version = &node.metadata.resource_version;
        let patch = json!({
            "metadata": { "resourceVersion": version },
            "status": { "conditions": conditions },
        });
        client.patch::<()>(NODES, "", &key.name, Some("status"), Patch::Merge(patch)).await?;
        let message = format!("Node {} status is now: NodeNotReady", key.name);
        context.recorder.for_component("node-controller").event(
            &reference(&node.metadata, NODES),
            EventType::Normal,
            "NodeNotReady",
            message,
        );
        return Ok(Some(REQUEUE_AFTER_WRITE));
    }
    // A node without a Ready condition must not use up the eviction rate limit.
    let unready = node
        .condition(condition_type::READY)
        .is_some_and(|ready| ready.status != ConditionStatus::True);
    let rates = &context.options.eviction_rates;
    let eviction = if unready {
        state.limiter.lock().eviction(rates, &node, || context.nodes.list(), now)
    } else {
        Eviction::Stop
    };
    if let Some(taints) = health::desired_taints(&node, eviction, now) {
        let version = &node.metadata.resource_version;
        let patch =
            json!({ "metadata": { "resourceVersion": version }, "spec": { "taints": taints } });
        client.patch::<()>(NODES, "", &key.name, None, Patch::Merge(patch)).await?;
        if eviction == Eviction::Start {
            crate::metrics::node_evicted(zones::zone(&node));
        }
        return Ok(Some(REQUEUE_AFTER_WRITE));
    }
    if node
        .condition(condition_type::READY)
        .is_some_and(|ready| ready.status == ConditionStatus::Unknown)
    {
        for pod in context.pods.on_node(&key.name).iter().filter(|pod| pod.is_ready()) {
            mark_pod_not_ready(&context, pod, now).await?;
        }
    }
    Ok(Some(
        grace_remaining.map_or(RESYNC_PERIOD, |grace_remaining| grace_remaining.min(RESYNC_PERIOD)),
    ))
}

/// Records an event for a node's registration or removal.
fn record_event(context: &Context, name: &str, uid: String, reason: &str, message: &str) {
    let node = ObjectReference {
        api_version: NODES.api_version(),
        kind: NODES.kind.to_owned(),
        name: name.to_owned(),
        uid,
        ..Default::default()
    };
    context.recorder.for_component("node-controller").event(
        &node,
        EventType::Normal,
        reason,
        format!("Node {name} event: {message}"),
    );
}

/// Marks a pod on an unreachable node as not ready, which removes it from its Services.
async fn mark_pod_not_ready(context: &Context, pod: &Pod, now: Timestamp) -> Result<(), Error> {
    let mut conditions = pod.status.conditions.clone();
    for condition in
        conditions.iter_mut().filter(|condition| condition.r#type == condition_type::READY)
    {
        condition.status = ConditionStatus::False;
        condition.last_transition_time = Some(truncate_to_seconds(now));
    }
    let meta = &pod.metadata;
    let patch = json!({
        "metadata": { "uid": meta.uid, "resourceVersion": meta.resource_version },
        "status": { "conditions": conditions },
    });
    ignore_not_found(
        context
            .client()
            .patch::<()>(PODS, &meta.namespace, &meta.name, Some("status"), Patch::Merge(patch))
            .await,
    )?;
    context.recorder.for_component("node-controller").event(
        &reference(meta, PODS),
        EventType::Warning,
        "NodeNotReady",
        "Node is not ready",
    );
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn new_node_gets_registered_event() {
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
        assert!(
            testing::records_event(
                &[start],
                [node],
                "Node a event: Registered Node a in Controller"
            )
            .await
        );
    }

    #[tokio::test(start_paused = true)]
    async fn eviction_taints_are_removed_when_no_node_is_ready() {
        let node = |name: &str, taints: serde_json::Value| {
            let status = json!({"conditions": [{"type": "Ready", "status": "Unknown"}]});
            json!({
                "apiVersion": "v1",
                "kind": "Node",
                "metadata": {"name": name},
                "spec": {"taints": taints},
                "status": status,
            })
        };
        let evicting = json!([{"key": health::UNREACHABLE, "effect": "NoExecute"}]);
        let is_untainted = |node: &serde_json::Value| {
            node["spec"]["taints"]
                .as_array()
                .is_some_and(|taints| taints.iter().all(|taint| taint["effect"] == "NoSchedule"))
        };
        testing::run_until_object_matches(
            &[start],
            [node("a", evicting), node("b", json!([]))],
            [],
            ("v1/nodes", "/a"),
            is_untainted,
        )
        .await;
    }
}
