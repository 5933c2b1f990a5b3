//! Registers the node, renews its Lease and reports its status.
//!
//! Creates the Node object from the machine's properties and the runtime's readiness. The status is
//! patched when it changes, when another writer has overwritten it, and every five minutes. The
//! Lease is renewed every ten seconds. Notable changes are recorded as events.
//!
//! <https://kubernetes.io/docs/concepts/architecture/nodes/#node-heartbeats>

mod failures;
mod lease;
pub mod object;
mod oom_watcher;
pub mod watcher;

use std::time::Duration;

use jiff::Timestamp;
use kontiki_api::resources::NODES;
use kontiki_backoff::Exponential;
use kontiki_client::{
    Error,
    events::{EventType, ObjectReference, Recorder},
};
use rand::Rng;
use serde_json::Value;
use tokio_util::sync::CancellationToken;

use self::{
    failures::FailureLogger,
    object::{Conditions, enforced_labels, initial_node, patch, status},
    watcher::{Node, NodeWatcher},
};
use crate::{Options, health::NodeHealth};

/// Longest time between two patches of the status.
const REPORT_PERIOD: Duration = Duration::from_secs(300);
/// Interval for comparing the current status with the last reported status.
const STATUS_CHECK_PERIOD: Duration = Duration::from_secs(10);
/// Timeout for listing images, after which the status reuses the previous list.
const IMAGES_TIMEOUT: Duration = Duration::from_secs(2);
/// The backoff after an error.
const BACKOFF: Exponential = Exponential::new(Duration::from_millis(50), Duration::from_secs(7));
/// How long registration may fail before a warning: the API servers may be starting too.
const REGISTRATION_GRACE: Duration = Duration::from_secs(20);
/// How long status and Lease updates may fail before a warning: enough for an election, and well
/// within the Lease's duration.
const HEARTBEAT_GRACE: Duration = Duration::from_secs(5);

/// The node's object reference for events. As in Kubernetes, the UID is set to the name.
pub fn reference(node_name: &str) -> ObjectReference {
    let name = node_name.to_owned();
    ObjectReference {
        api_version: "v1".into(),
        kind: "Node".into(),
        uid: name.clone(),
        name,
        ..ObjectReference::default()
    }
}

/// Records events about the node.
struct NodeEvents<'a> {
    options: &'a Options,
    recorder: &'a Recorder,
}

impl NodeEvents<'_> {
    fn record(&self, kind: EventType, reason: &str, message: &str) {
        self.recorder.event(&reference(&self.options.node_name), kind, reason, message);
    }

    fn record_status(&self, reason: &str) {
        self.record(
            EventType::Normal,
            reason,
            &format!("Node {} status is now: {reason}", self.options.node_name),
        );
    }

    /// Records an event for each system OOM kill.
    async fn record_system_ooms(&self) {
        let watched =
            oom_watcher::watch(|message| self.record(EventType::Warning, "SystemOOM", message))
                .await;
        if let Err(error) = watched {
            tracing::debug!(%error, "cannot watch for system OOM kills");
        }
    }

    /// Records a reboot event if the boot ID stored in `node` differs from `boot_id`.
    fn record_reboot(&self, node: &Node, boot_id: &str) {
        let previous = node.status.node_info.boot_id.as_str();
        if !previous.is_empty() && previous != boot_id {
            let message =
                format!("Node {} has been rebooted, boot id: {boot_id}", self.options.node_name);
            self.record(EventType::Warning, "Rebooted", &message);
        }
    }
}

/// Registers the node, then renews its Lease and reports its status until cancelled.
pub async fn run(
    options: Options,
    health: NodeHealth,
    node_watcher: NodeWatcher,
    recorder: &Recorder,
    cancel: CancellationToken,
) {
    let events = NodeEvents { options: &options, recorder };
    events.record(EventType::Normal, "Starting", "Starting kubelet.");
    let work = async {
        let conditions = register(&events).await;
        tokio::join!(
            lease::renew(&options),
            report(&events, &health, node_watcher, conditions),
            events.record_system_ooms()
        );
    };
    tokio::select! {
        () = work => {}
        () = cancel.cancelled() => {}
    }
}

/// Registers the node, retrying until it succeeds. Returns the Node's existing conditions.
async fn register(events: &NodeEvents<'_>) -> Conditions {
    let mut backoff = BACKOFF.start();
    let mut failures = FailureLogger::new("cannot register the node", REGISTRATION_GRACE);
    loop {
        match try_register(events).await {
            Ok(conditions) => {
                tracing::info!(node = events.options.node_name, "registered");
                return conditions;
            }
            Err(error) => failures.log(&error),
        }
        let jitter = rand::rng().random_range(0.75..1.25);
        tokio::time::sleep(backoff.next_delay().mul_f64(jitter)).await;
    }
}

async fn try_register(events: &NodeEvents<'_>) -> Result<Conditions, Error> {
    let options = events.options;
    let mut node = initial_node(options);
    match options.client.create::<Value>(NODES, "", &node).await {
        Ok(_) => Ok(Conditions::default()),
        Err(error) if error.is_already_exists() => {
            // Preserve the spec and status, which users and controllers may have changed, and
            // reapply only the metadata.
            if let Some(spec) = node.as_object_mut() {
                spec.remove("spec");
                spec.remove("status");
            }
            let existing: Node =
                options.client.patch(NODES, "", &options.node_name, None, patch(node)).await?;
            if options.external_ips.is_empty()
                && existing.metadata.annotations.contains_key(object::EXTERNAL_IP_ANNOTATION)
            {
                let removal = serde_json::json!({
                    "metadata": { "annotations": { object::EXTERNAL_IP_ANNOTATION: null } },
                    "status": { "addresses": [{ "type": "ExternalIP", "$patch": "delete" }] },
                });
                options
                    .client
                    .patch::<Value>(NODES, "", &options.node_name, Some("status"), patch(removal))
                    .await?;
            }
            events.record_reboot(&existing, &object::boot_id());
            Ok(Conditions::from_node(&existing))
        }
        Err(error) => Err(error),
    }
}

async fn report(
    events: &NodeEvents<'_>,
    node_health: &NodeHealth,
    mut node_watcher: NodeWatcher,
    mut conditions: Conditions,
) {
    let options = events.options;
    let mut health = node_health.subscribe();
    let mut sent: Option<(Value, tokio::time::Instant)> = None;
    // The resource version of the last status patch. Older versions from the watch are stale.
    let mut reported_version = 0;
    let mut backoff = BACKOFF.start();
    let mut is_unschedulable = false;
    let mut images = Vec::new();
    let mut failures = FailureLogger::new("cannot report the node's status", HEARTBEAT_GRACE);
    loop {
        // A runtime that is down or hung must not block the status update that reports its failure.
        if let Ok(Ok(listed)) =
            tokio::time::timeout(IMAGES_TIMEOUT, options.images.list_images()).await
        {
            images = listed;
        }
        let now = Timestamp::now();
        let reported = health.borrow_and_update().clone();
        let observed = node_watcher.current();
        let is_overwritten = observed.is_at_least_version(reported_version)
            && conditions.discard_overwritten(&observed.status.conditions);
        conditions
            .observe(&reported, now)
            .into_iter()
            .for_each(|reason| events.record_status(reason));
        if std::mem::replace(&mut is_unschedulable, observed.spec.unschedulable)
            != observed.spec.unschedulable
        {
            events.record_status(if is_unschedulable {
                "NodeNotSchedulable"
            } else {
                "NodeSchedulable"
            });
        }
        let desired_status = status(options, &images, &conditions, None);
        let is_outdated = |(previous, sent_at): &(Value, tokio::time::Instant)| {
            *previous != desired_status || sent_at.elapsed() >= REPORT_PERIOD
        };
        // Restore the labels at most once per `STATUS_CHECK_PERIOD`, in case another client keeps
        // overwriting them.
        let may_relabel =
            sent.as_ref().is_none_or(|(_, sent_at)| sent_at.elapsed() >= STATUS_CHECK_PERIOD);
        let is_relabelled = may_relabel
            && observed.is_at_least_version(reported_version)
            && !observed.has_labels(&enforced_labels());
        let due = is_overwritten || is_relabelled || sent.as_ref().is_none_or(is_outdated);
        let mut delay = STATUS_CHECK_PERIOD;
        if due {
            let body = status(options, &images, &conditions, Some(now));
            let mut body = serde_json::json!({ "status": body });
            if is_relabelled {
                body["metadata"]["labels"] = enforced_labels().into_iter().collect();
            }
            let body = patch(body);
            match options
                .client
                .patch::<Node>(NODES, "", &options.node_name, Some("status"), body)
                .await
            {
                Ok(node) => {
                    reported_version = node.metadata.resource_version.parse().unwrap_or_default();
                    sent = Some((desired_status, tokio::time::Instant::now()));
                    node_health.mark_reported(reported);
                    failures.reset();
                    backoff.reset();
                }
                Err(error) => {
                    failures.log(&error);
                    if error.is_not_found() {
                        // The Node was deleted, so register again.
                        conditions = register(events).await;
                    }
                    delay = backoff.next_delay();
                }
            }
        }
        tokio::select! {
            () = tokio::time::sleep(delay) => {}
            // Cannot fail: `node_health` holds the sender.
            _ = health.changed() => {}
            () = node_watcher.changed() => {}
        }
    }
}
