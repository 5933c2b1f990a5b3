//! Sets the `VolumeLost` condition of a claim while its volume's node, or its directory on that
//! node, is gone.
//!
//! It deletes nothing, because the node may return with its data.

use std::{sync::Arc, time::Duration};

use bytes::Bytes;
use futures::future::BoxFuture;
use http::Method;
use jiff::Timestamp;
use kontiki_api::{
    node_volume::{LOST_CONDITION, NODE_ANNOTATION, Placement},
    object::meta,
    resources::PERSISTENT_VOLUME_CLAIMS,
};
use kontiki_client::{Error, events::EventType, reflector::ObjectKey};
use serde::Deserialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::{Claim, Volume, local};
use crate::{
    conditional_write::write_status,
    context::context,
    model::{ConditionStatus, condition_type},
    node_lifecycle::Node,
    pod_control::reference,
    run::{self, ReconcileResult},
};

context!(Context reads claims, volumes, nodes);

/// How often a volume's directory is checked. Polling is needed because a disk can be replaced
/// without any change to the Node object.
const CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// Retry delay when a Ready node does not respond, for example after a restore while its kubelet is
/// still starting.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a volume's data is unavailable: the reason and message of the `VolumeLost` condition.
struct Loss {
    reason: &'static str,
    message: String,
}

/// The kubelet's response to a GET of a volume's directory.
#[derive(Deserialize)]
struct DirectoryStatus {
    exists: bool,
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("lost_volume");
    run::enqueue_changed(&context.volumes, &queue);
    let caches = Arc::clone(context);
    let work_queue = Arc::clone(&queue);
    context.nodes.on_change(move |change| {
        if change.old.as_deref().map(is_ready) == change.new.as_deref().map(is_ready) {
            return;
        }
        let Some(node) = change.new.as_ref().or(change.old.as_ref()) else { return };
        // Enqueue only the local provisioner's volumes, which keeps this scan cheap. The periodic
        // check covers all other volumes.
        let is_on_node = |volume: &Arc<Volume>| {
            volume.metadata.annotation(NODE_ANNOTATION) == node.metadata.name
        };
        caches
            .volumes
            .list()
            .into_iter()
            .filter(is_on_node)
            .for_each(|volume| work_queue.add(volume.metadata.key()));
    });
    run::controller(context, &queue, "lost_volume", cancel, reconcile)
}

fn is_ready(node: &Node) -> bool {
    node.condition(condition_type::READY).is_some_and(|ready| ready.status == ConditionStatus::True)
}

async fn reconcile(context: Arc<Context>, key: ObjectKey) -> ReconcileResult {
    let Some(volume) = context.volumes.get("", &key.name) else { return Ok(None) };
    let provisioned_on =
        Some(volume.metadata.annotation(NODE_ANNOTATION)).filter(|node| !node.is_empty());
    let placement =
        Placement::new(&volume.spec.node_affinity, volume.spec.local.is_object(), provisioned_on);
    let Some((placement, claim_ref)) = placement.zip(volume.spec.claim_ref.as_ref()) else {
        return Ok(None);
    };
    let requeue_after = Some(CHECK_INTERVAL);
    let Some(claim) = context
        .claims
        .get(&claim_ref.namespace, &claim_ref.name)
        .filter(|claim| claim.metadata.uid == claim_ref.uid)
    else {
        return Ok(requeue_after);
    };
    let is_included =
        |node: &Arc<Node>| placement.includes(&node.metadata.name, &node.metadata.labels);
    let loss = match provisioned_on.and_then(|name| context.nodes.get("", name)) {
        Some(node) => {
            let Some(exists) = directory_exists(&context, &node, &key.name).await else {
                return Ok(if is_ready(&node) { Some(RETRY_INTERVAL) } else { requeue_after });
            };
            (!exists).then(|| Loss {
                reason: "DirectoryGone",
                message: format!(
                    "the directory of volume {} is missing on node {}",
                    key.name, node.metadata.name
                ),
            })
        }
        None if context.nodes.list().iter().any(is_included) => None,
        None => Some(Loss { reason: "NodeGone", message: placement.describe_loss(&key.name) }),
    };
    set_condition(&context, &claim, loss).await.map(|()| requeue_after)
}

/// Queries the kubelet for a volume's directory. Returns `None` if the node is not ready, or the
/// kubelet does not respond or is too old to serve the endpoint.
async fn directory_exists(context: &Context, node: &Node, volume: &str) -> Option<bool> {
    if !is_ready(node) {
        return None;
    }
    let request = context.client().request(
        Method::GET,
        local::directory_url(&node.metadata.name, volume),
        "",
        Bytes::new(),
    );
    let body = tokio::time::timeout(CHECK_TIMEOUT, request).await.ok()?.ok()?;
    serde_json::from_slice::<DirectoryStatus>(&body).ok().map(|status| status.exists)
}

/// Sets the `VolumeLost` condition to the reason and message in `loss`, or removes the condition if
/// `loss` is `None`.
async fn set_condition(context: &Context, claim: &Claim, loss: Option<Loss>) -> Result<(), Error> {
    let mut conditions = claim.status["conditions"].as_array().cloned().unwrap_or_default();
    let previous = conditions
        .extract_if(.., |condition| condition["type"] == LOST_CONDITION)
        .last()
        .unwrap_or_default();
    if previous["reason"].as_str() == loss.as_ref().map(|loss| loss.reason) {
        return Ok(());
    }
    if let Some(Loss { reason, message }) = loss {
        let now = meta::time(Timestamp::now());
        conditions.push(json!({
            "type": LOST_CONDITION,
            "status": "True",
            "reason": reason,
            "message": message,
            "lastTransitionTime": now,
        }));
        let object = reference(&claim.metadata, PERSISTENT_VOLUME_CLAIMS);
        context.recorder.for_component("persistentvolume-controller").event(
            &object,
            EventType::Warning,
            LOST_CONDITION,
            message,
        );
    }
    let status =
        json!({ "conditions": Some(conditions).filter(|conditions| !conditions.is_empty()) });
    write_status(context, PERSISTENT_VOLUME_CLAIMS, &claim.metadata, &claim.status, &status).await
}
