//! The failover controller: marks a node as unreachable when neither its peers nor this server can
//! reach it. It then deletes the node's pods that have failover enabled, so that their controllers
//! replace them.
//!
//! Each agent reports unresponsive peers in an annotation on its own Node. This controller then
//! probes the reported node's kubelet port, where the kernel responds even if the agent is down.
//! `detector` decides which nodes are lost, and `policy` decides which pods fail over.
//! `disk` applies that policy to nodes whose data disk has failed.

mod detector;
mod disk;
mod policy;
mod workloads;

use std::{
    collections::{BTreeMap, BTreeSet},
    io::ErrorKind,
    sync::Arc,
    time::Duration,
};

use futures::{StreamExt, future::BoxFuture};
use jiff::Timestamp;
use kontiki_api::{
    resources::{NODES, PODS},
    taint::{NO_SCHEDULE, Taint},
};
use kontiki_client::{
    DeleteOptions, Error, Patch,
    events::{EventType, ObjectReference},
};
use serde_json::{Value, json};
use tokio::{net::TcpStream, sync::Notify, time::Instant};
use tokio_util::sync::CancellationToken;

use self::detector::{FailureDetector, ProbeResult, Verdict};
pub use self::policy::{Delay, ParseDelayError};
use crate::{
    context::context,
    disruption_target,
    model::{Pod, truncate_to_seconds},
    node_lifecycle::{Node, zones::EvictionLimiter},
    pod_control::reference,
    run::ignore_not_found,
};

context!(Context reads nodes, leases, pods, replica_sets, replication_controllers, deployments, jobs, cron_jobs; events stateful_sets, daemon_sets);

/// The Node annotation with an agent's [`Report`], as JSON. A node without it does not detect
/// failures.
pub const REPORT_ANNOTATION: &str = "kontiki.io/silent-peers";
/// Type of the condition set on a lost Node. On recovery, the condition is removed rather than set
/// to False.
pub const UNREACHABLE_CONDITION: &str = "Unreachable";
/// Taint that keeps replacement pods off a lost node, which remains Ready until its Lease expires.
const TAINT: &str = "kontiki.io/unreachable";

/// Maps each unresponsive peer to the minimum number of seconds for which it has not responded. The
/// value is `None` if the reporting node suspects that its own network is at fault.
pub type Report = BTreeMap<String, Option<u32>>;

/// Interval between probe rounds while any node is suspected, and the timeout of each probe.
const PROBE_INTERVAL: Duration = Duration::from_millis(350);
const CONCURRENT_PROBES_MAX: usize = 256;

fn taint() -> Taint {
    Taint::new(TAINT, NO_SCHEDULE)
}

fn is_tainted(node: &Node) -> bool {
    node.spec.taints.iter().any(|taint| taint.key == TAINT)
}

fn is_marked(node: &Node) -> bool {
    is_tainted(node) || node.condition(UNREACHABLE_CONDITION).is_some()
}

/// Starts the controller. It is idle while no node is reported or marked.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    workloads::warn_of_unusable_annotations(context);
    let changed = Arc::new(Notify::new());
    let notify = Arc::clone(&changed);
    context.nodes.on_old_and_new(move |node| {
        if is_marked(node) || detector::parse_report(node).is_some_and(|report| !report.is_empty())
        {
            notify.notify_one();
        }
    });

    let mut controller = Failover {
        context: Arc::clone(context),
        detector: FailureDetector::default(),
        limiter: EvictionLimiter::default(),
        permitted_nodes: BTreeSet::new(),
        blocked_pods: BTreeSet::new(),
    };
    let work = async move {
        loop {
            let next_round = Instant::now() + PROBE_INTERVAL;
            if controller.run_round().await {
                tokio::time::sleep_until(next_round).await;
            } else {
                changed.notified().await;
            }
        }
    };
    let work = futures::future::join(work, disk::start(context));
    Box::pin(async move { cancel.run_until_cancelled(work).await.map_or((), drop) })
}

struct Failover {
    context: Arc<Context>,
    detector: FailureDetector,
    limiter: EvictionLimiter,
    /// Lost nodes whose pod deletions the eviction rate limiter has permitted.
    permitted_nodes: BTreeSet<String>,
    /// UIDs of pods whose failover is blocked by a writable shared volume.
    blocked_pods: BTreeSet<String>,
}

impl Failover {
    /// Probes the suspected nodes and acts on the verdicts. Returns whether another round is
    /// needed.
    async fn run_round(&mut self) -> bool {
        let context = Arc::clone(&self.context);
        let nodes = context.nodes.list();
        let probes: Vec<_> = detector::probe_targets(&nodes).into_iter().map(probe).collect();
        let probes =
            futures::stream::iter(probes).buffer_unordered(CONCURRENT_PROBES_MAX).collect().await;
        let lease_renew_time =
            |name: &str| context.leases.get("kube-node-lease", name)?.spec.renew_time;
        let verdicts = self.detector.update(&nodes, &probes, lease_renew_time, Instant::now());
        self.permitted_nodes
            .retain(|name| verdicts.get(name).is_some_and(|verdict| *verdict != Verdict::Alive));
        if self.permitted_nodes.is_empty() {
            self.blocked_pods.clear();
        }
        // Count unresponsive nodes as unhealthy in their zone, even though they are still Ready.
        let unresponsive = verdicts.iter().filter(|(_, verdict)| **verdict != Verdict::Alive);
        self.limiter.recount(
            &nodes,
            &unresponsive.map(|(name, _)| name.clone()).collect(),
            Timestamp::now(),
        );
        for (name, verdict) in &verdicts {
            let result = match (context.nodes.get("", name), verdict) {
                (Some(node), Verdict::Alive) => self.unmark(&node).await,
                (Some(node), Verdict::Lost(outage)) => self.fail_over(&node, *outage).await,
                _ => Ok(()),
            };
            if let Err(error) = ignore_not_found(result) {
                tracing::debug!(node = name, %error, "cannot update an unreachable node; retrying");
            }
        }
        !verdicts.is_empty()
    }

    async fn unmark(&self, node: &Node) -> Result<(), Error> {
        if is_tainted(node) {
            self.set_taint(node, None).await?;
        }
        if node.condition(UNREACHABLE_CONDITION).is_some() {
            self.patch_condition(
                node,
                json!({ "type": UNREACHABLE_CONDITION, "$patch": "delete" }),
            )
            .await?;
        }
        Ok(())
    }

    async fn fail_over(&mut self, node: &Node, outage: Duration) -> Result<(), Error> {
        let context = Arc::clone(&self.context);
        let name = &node.metadata.name;
        let now = Timestamp::now();
        let pods = context
            .pods
            .on_node(name)
            .into_iter()
            .filter(|pod| !self.blocked_pods.contains(&pod.metadata.uid));
        let mut pods: Vec<_> =
            pods.filter_map(|pod| Some((workloads::delay(&context, &pod)?, pod))).collect();
        if !is_tainted(node) && (context.options.failover_after.0.is_some() || !pods.is_empty()) {
            self.set_taint(
                node,
                Some(Taint { time_added: Some(truncate_to_seconds(now)), ..taint() }),
            )
            .await?;
        }
        if node.condition(UNREACHABLE_CONDITION).is_none() {
            let reason = "NodeUnreachable";
            let message = "neither its peers nor the controllers reach it";
            let condition = json!({
                "type": UNREACHABLE_CONDITION,
                "status": "True",
                "reason": reason,
                "message": message,
                "lastTransitionTime": truncate_to_seconds(now),
            });
            self.patch_condition(node, condition).await?;
            warn(
                &context,
                &reference(&node.metadata, NODES),
                reason,
                format!("Node {name}: {message}"),
            );
        }
        // Delete pods only once the cached Node has the taint. A taint added above is not cached
        // yet, so the scheduler has one round to observe it.
        pods.retain(|(delay, _)| *delay <= outage && is_tainted(node));
        if pods.is_empty() {
            return Ok(());
        }
        let rates = &context.options.eviction_rates;
        if self.permitted_nodes.contains(name) || self.limiter.try_acquire(rates, node, now) {
            self.permitted_nodes.insert(name.clone());
            let deletions: Vec<_> =
                pods.iter().map(|(_, pod)| delete(&context, pod, "is unreachable")).collect();
            for ((_, pod), result) in pods.iter().zip(futures::future::join_all(deletions).await) {
                match result {
                    Ok(is_deleted) => {
                        self.blocked_pods.extend((!is_deleted).then(|| pod.metadata.uid.clone()));
                    }
                    Err(error) if error.is_conflict() || error.is_not_found() => {}
                    Err(error) => warn(
                        &context,
                        &reference(&pod.metadata, PODS),
                        "FailoverFailed",
                        error.to_string(),
                    ),
                }
            }
        }
        Ok(())
    }

    async fn set_taint(&self, node: &Node, taint: Option<Taint>) -> Result<(), Error> {
        let taints: Vec<_> =
            node.spec.taints.iter().filter(|taint| taint.key != TAINT).chain(&taint).collect();
        let patch = json!({
            "metadata": { "resourceVersion": node.metadata.resource_version },
            "spec": { "taints": taints },
        });
        self.context
            .client()
            .patch::<()>(NODES, "", &node.metadata.name, None, Patch::Merge(patch))
            .await
    }

    async fn patch_condition(&self, node: &Node, condition: Value) -> Result<(), Error> {
        let patch = Patch::Strategic(json!({
            "metadata": { "uid": node.metadata.uid },
            "status": { "conditions": [condition] },
        }));
        self.context
            .client()
            .patch::<()>(NODES, "", &node.metadata.name, Some("status"), patch)
            .await
    }
}

fn warn(context: &Context, object: &ObjectReference, reason: &str, message: String) {
    context.recorder.for_component("failover-controller").event(
        object,
        EventType::Warning,
        reason,
        message,
    );
}

/// Deletes a pod, or returns false if a writable shared volume blocks its failover. The deletion is
/// graceful, so the Pod object remains until its kubelet has stopped it. `cause` follows the node's
/// name in the event.
async fn delete(context: &Context, pod: &Pod, cause: &str) -> Result<bool, Error> {
    let meta = &pod.metadata;
    let node = &pod.spec.node_name;
    let live: policy::PodVolumes = context.client().get(PODS, &meta.namespace, &meta.name).await?;
    if let Some(volume) = policy::writable_shared_volume(&live.spec) {
        let message = format!(
            "The pod may still write to volume {volume}. If {node} is off, run: kontiki node \
             out-of-service {node}"
        );
        warn(context, &reference(meta, PODS), "FailoverBlocked", message);
        return Ok(false);
    }
    let message = format!("Deleting the pod, because node {node} {cause}");
    disruption_target::mark(context, pod, "DeletionByFailover", &message).await?;
    context
        .client()
        .delete(PODS, &meta.namespace, &meta.name, &DeleteOptions::with_uid(&meta.uid))
        .await?;
    warn(context, &reference(meta, PODS), "Failover", message);
    Ok(true)
}

async fn probe(node: Arc<Node>) -> (String, ProbeResult) {
    let connect =
        async { TcpStream::connect(node.kubelet_address().ok_or(ErrorKind::InvalidInput)?).await };
    let result = match tokio::time::timeout(PROBE_INTERVAL, connect)
        .await
        .map(|connected| connected.map_err(|error| error.kind()))
    {
        Ok(Ok(_)) => ProbeResult::Connected,
        Err(_) | Ok(Err(ErrorKind::HostUnreachable | ErrorKind::NetworkUnreachable)) => {
            ProbeResult::Unresponsive
        }
        Ok(Err(_)) => ProbeResult::Failed,
    };
    (node.metadata.name.clone(), result)
}
