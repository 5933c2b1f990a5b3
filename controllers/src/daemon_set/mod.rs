//! The DaemonSet controller: runs one pod on each eligible node.
//!
//! Reads the DaemonSet, nodes, its own and orphaned pods, and its ControllerRevisions; creates and
//! deletes pods, maintains the revision history and writes the status. [`placement`] selects the
//! nodes and [`plan`] the pods to create and delete.
//! <https://kubernetes.io/docs/concepts/workloads/controllers/daemonset/>

pub mod placement;
pub mod plan;
pub mod status;
#[cfg(test)]
mod tests;

use std::{collections::HashMap, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use jiff::{SignedDuration, Timestamp};
use kontiki_api::resources::{DAEMON_SETS, PODS};
use kontiki_backoff::Exponential;
use kontiki_client::{Patch, events::EventType, reflector::ObjectKey};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use self::{
    placement::Placement,
    plan::{Observed, Plan, PodsByNode},
};
use crate::{
    context::context,
    indexers,
    model::{Meta, Pod, PodPhase, Selector, UpdateStrategy, is_zero, objects, or_default},
    node_lifecycle::Node,
    pod_control::{self, Owner, from_template},
    revisions::{self, REVISION_HASH},
    run::{self, ReconcileResult, min_delay},
};

context!(Context reads daemon_sets, controller_revisions, nodes, pods);

/// Backoff before a node's failed pod is replaced.
const BACKOFF: Exponential = Exponential::new(Duration::from_secs(1), Duration::from_secs(15 * 60));
/// Annotation in which the API server records the template's generation.
const TEMPLATE_GENERATION_ANNOTATION: &str = "deprecated.daemonset.template.generation";

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default)]
pub struct DaemonSet {
    pub metadata: Meta,
    pub spec: DaemonSetSpec,
    #[serde(deserialize_with = "or_default")]
    pub status: DaemonSetStatus,
}

#[derive(Clone, Debug, Default, PartialEq, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DaemonSetSpec {
    /// `None` selects no pods.
    pub selector: Option<Selector>,
    pub template: Value,
    #[serde(deserialize_with = "or_default")]
    pub update_strategy: UpdateStrategy,
    /// Seconds until a ready pod counts as available.
    pub min_ready_seconds: i64,
    /// Number of old ControllerRevisions to keep; 10 by default.
    pub revision_history_limit: Option<i64>,
}

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DaemonSetStatus {
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub observed_generation: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub collision_count: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub current_number_scheduled: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub updated_number_scheduled: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub number_misscheduled: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub number_ready: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub number_available: i64,
    #[serde(deserialize_with = "or_default", skip_serializing_if = "is_zero")]
    pub number_unavailable: i64,
    /// `None` until the status is first written.
    #[serde(deserialize_with = "or_default", skip_serializing_if = "Option::is_none")]
    pub desired_number_scheduled: Option<i64>,
}

objects!(DaemonSet);

/// The count and time of the latest pod failures, by DaemonSet UID and node.
#[derive(Default)]
struct FailedPodBackoff(Mutex<HashMap<(String, String), NodeFailures>>);

#[derive(Clone, Copy)]
struct NodeFailures {
    count: u32,
    last_at: Timestamp,
}

impl FailedPodBackoff {
    /// The remaining backoff before the node's failed pod may be deleted.
    fn remaining(&self, uid: &str, node: &str, now: Timestamp) -> Option<Duration> {
        let NodeFailures { count, last_at } =
            *self.0.lock().get(&(uid.to_owned(), node.to_owned()))?;
        let delay = BACKOFF.delay_after(count);
        let remaining =
            SignedDuration::try_from(delay).ok()?.checked_sub(now.duration_since(last_at))?;
        Duration::try_from(remaining).ok().filter(|remaining| !remaining.is_zero())
    }

    fn record_failure(&self, uid: &str, node: &str, now: Timestamp) {
        let mut failures = self.0.lock();
        // Entries expire after twice the maximum backoff, which resets the count and bounds the
        // map.
        let ttl = SignedDuration::try_from(BACKOFF.max * 2).unwrap_or_default();
        failures.retain(|_, entry| now.duration_since(entry.last_at) < ttl);
        let entry = failures
            .entry((uid.to_owned(), node.to_owned()))
            .or_insert(NodeFailures { count: 0, last_at: now });
        entry.count = entry.count.saturating_add(1);
        entry.last_at = now;
    }
}

/// Starts the DaemonSet controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("daemonset");
    run::enqueue_changed(&context.daemon_sets, &queue);
    let orphan_context = Arc::clone(context);
    run::enqueue_owner(&context.pods, &queue, "DaemonSet", move |pod| {
        let sets = orphan_context.daemon_sets.in_namespace(&pod.namespace);
        let selects = |set: &&Arc<DaemonSet>| {
            set.spec.selector.as_ref().is_some_and(|selector| selector.matches(&pod.labels))
        };
        sets.iter().filter(selects).map(|set| set.metadata.key()).collect()
    });
    let handler_context = Arc::clone(context);
    let handler_queue = Arc::clone(&queue);
    context.nodes.on_change(move |change| {
        let scheduling_inputs =
            |node: &Node| (node.metadata.labels.clone(), node.spec.taints.clone());
        if change.old.as_deref().map(scheduling_inputs)
            != change.new.as_deref().map(scheduling_inputs)
        {
            handler_context.daemon_sets.list().iter().for_each(|set| {
                handler_queue.add_after(
                    set.metadata.key(),
                    run::batch_period(handler_context.nodes.count()),
                );
            });
        }
    });
    let context = Arc::clone(context);
    let failures = Arc::new(FailedPodBackoff::default());
    Box::pin(async move {
        run::run(queue, "daemonset", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&failures), key)
        })
        .await;
    })
}

fn group_by_node(pods: Vec<Arc<Pod>>) -> PodsByNode {
    let mut grouped = PodsByNode::new();
    // Ignore terminal pods that are being deleted: they only await a finalizer.
    for pod in pods.into_iter().filter(|pod| !(pod.is_terminal() && pod.metadata.is_terminating()))
    {
        let node = pod.target_node().to_owned();
        if !node.is_empty() {
            grouped.entry(node).or_default().push(pod);
        }
    }
    grouped
}

async fn reconcile(
    context: Arc<Context>,
    failures: Arc<FailedPodBackoff>,
    key: ObjectKey,
) -> ReconcileResult {
    let Some(set) = context.daemon_sets.get(&key.namespace, &key.name) else { return Ok(None) };
    let owner = Owner { key: DAEMON_SETS, meta: &set.metadata };
    let Some(selector) = set.spec.selector.as_ref().filter(|selector| !selector.is_empty()) else {
        let message = "This daemon set is selecting all pods. A non-empty selector is required.";
        owner.record_event(&context, EventType::Warning, "SelectingAll", message);
        return Ok(None);
    };
    if set.metadata.is_terminating() {
        return Ok(None);
    }
    let expectations_expire_in = context.expectations.time_until_expiry(&set.metadata);
    let collisions = set.status.collision_count;
    let history = revisions::sync(
        &context,
        &context.controller_revisions,
        owner,
        selector,
        &set.spec.template,
        collisions,
        REVISION_HASH,
    )
    .await?;
    let Some(history) = history else { return Ok(None) };
    let hash = history.update.metadata.label(REVISION_HASH).to_owned();
    let selects = |pod: &Pod| selector.matches(&pod.metadata.labels);
    let claim = pod_control::claim(
        &set.metadata,
        indexers::owned_and_orphaned(&context.pods, &set.metadata),
        selects,
    );
    let pods =
        group_by_node(pod_control::adopt_and_release(&context, owner, PODS, claim, &[]).await?);
    let placement = Placement::from_template(&set.spec.template);
    let nodes = context
        .nodes
        .list()
        .iter()
        .map(|node| (node.metadata.name.clone(), placement.eligibility(node)))
        .collect();
    let observed = Observed { set: &set, nodes: &nodes, pods: &pods, hash: &hash };
    let now = Timestamp::now();
    let uid = &set.metadata.uid;
    let plan = if expectations_expire_in.is_some() {
        Plan { requeue_after: expectations_expire_in, ..Plan::default() }
    } else {
        decide(&observed, &failures, now)
    };
    record_terminal_pods(&context, owner, &plan);
    for pod in plan.terminal.iter().filter(|pod| pod.status.phase == PodPhase::Failed) {
        failures.record_failure(uid, pod.target_node(), now);
    }
    let result = apply_plan(&context, &set, owner, &plan, &hash).await;
    let pods = group_by_node(indexers::owned(&context.pods, &set.metadata));
    let (mut status, available_in) =
        status::status(&Observed { pods: &pods, ..observed }, history.collisions, Timestamp::now());
    let current_status = json!(set.status);
    if expectations_expire_in.is_some() {
        // The counts are current, but this generation's spec has not been acted on.
        status["observedGeneration"] = current_status["observedGeneration"].clone();
    }
    let desired = observed.desired_count();
    let deferred = context
        .status_coalescer
        .defer(uid, &current_status, &status, desired)
        .filter(|_| result.is_ok());
    if deferred.is_none() && status::differs(&current_status, &status) {
        let meta = &set.metadata;
        let patch = json!({
            "metadata": { "uid": uid, "resourceVersion": meta.resource_version },
            "status": status,
        });
        let patched = context.client().patch::<()>(
            DAEMON_SETS,
            &key.namespace,
            &key.name,
            Some("status"),
            Patch::Merge(patch),
        );
        run::ignore_not_found(patched.await)?;
    }
    result?;
    let in_use: Vec<_> =
        pods.values().flatten().map(|pod| pod.metadata.label(REVISION_HASH).to_owned()).collect();
    let in_use = |revision: &revisions::ControllerRevision| {
        let label = revision.metadata.label(REVISION_HASH);
        label == hash || in_use.iter().any(|used| used == label)
    };
    revisions::truncate(&context, &history, in_use, set.spec.revision_history_limit.unwrap_or(10))
        .await?;
    Ok(min_delay(plan.requeue_after, min_delay(available_in, deferred)))
}

/// Plans missing and surplus pods first. The rolling update proceeds only if there are none.
fn decide(observed: &Observed<'_>, failures: &FailedPodBackoff, now: Timestamp) -> Plan {
    let plan = plan::manage(observed, now, |node| {
        failures.remaining(&observed.set.metadata.uid, node, now)
    });
    if plan.create.is_empty() && plan.delete.is_empty() {
        Plan { requeue_after: plan.requeue_after, ..plan::rolling_update(observed, now) }
    } else {
        plan
    }
}

fn record_terminal_pods(context: &Context, owner: Owner<'_>, plan: &Plan) {
    for pod in &plan.terminal {
        let meta = &pod.metadata;
        let node = pod.target_node();
        let (type_, reason, outcome, verb) = if pod.status.phase == PodPhase::Failed {
            (EventType::Warning, "FailedDaemonPod", "failed", "kill")
        } else {
            (EventType::Normal, "SucceededDaemonPod", "succeeded", "delete")
        };
        let message = format!(
            "Found {outcome} daemon pod {}/{} on node {node}, will try to {verb} it",
            meta.namespace, meta.name
        );
        owner.record_event(context, type_, reason, message);
    }
}

async fn apply_plan(
    context: &Context,
    set: &DaemonSet,
    owner: Owner<'_>,
    plan: &Plan,
    hash: &str,
) -> Result<(), kontiki_client::Error> {
    let pod = |node: &String| {
        let mut pod = from_template(&set.spec.template, owner);
        pod["metadata"]["labels"][REVISION_HASH] = json!(hash);
        let generation = set.metadata.annotation(TEMPLATE_GENERATION_ANNOTATION);
        if !generation.is_empty() {
            pod["metadata"]["labels"]["pod-template-generation"] = json!(generation);
        }
        placement::pin_to_node(&mut pod, node);
        pod
    };
    let pods: Vec<_> = plan.create.iter().take(pod_control::BURST_MAX).map(pod).collect();
    let (_, created) = pod_control::create_all(context, &context.pods, owner, &pods).await;
    let deleted = pod_control::delete_all(context, &context.pods, owner, &plan.delete).await;
    match created {
        // Retrying cannot succeed in a terminating namespace.
        Err(error) if error.is_namespace_terminating() => deleted,
        created => created.and(deleted),
    }
}
