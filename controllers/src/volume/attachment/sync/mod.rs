//! The attach/detach sync loop: creates and deletes VolumeAttachments and updates each node's
//! `status.volumesAttached`.

use std::{
    collections::{BTreeMap, BTreeSet, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use futures::future::BoxFuture;
use kontiki_api::{
    attachment::attachment_name,
    resources::{NODES, PODS, VOLUME_ATTACHMENTS},
};
use kontiki_client::{DeleteOptions, Error, Patch, events::EventType, reflector::ObjectKey};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;

use super::{Plan, Volume, VolumeAttachment, is_exclusive, needs_volumes, plan, unique_name};
use crate::{
    context::context,
    model::{ConditionStatus, Pod, condition_type},
    node_lifecycle::Node,
    pod_control::reference,
    run::{self, Queue, ReconcileResult, ignore_not_found, wait_for_cache},
};

context!(Context reads attachments, csi_drivers, volumes, claims, nodes, pods);

/// How long a node that is not ready has to unmount a volume before it is force-detached, as in
/// Kubernetes.
const FORCE_DETACH_TIMEOUT: Duration = Duration::from_secs(360);
/// Retry delay for a volume that is attached to another node.
const RETRY_DELAY: Duration = Duration::from_secs(5);

/// State kept between syncs.
#[derive(Default)]
struct State {
    /// For attachments that no pod needs but the node still reports as in use: when they became
    /// unneeded, by attachment UID.
    detach_requested_at: Mutex<HashMap<String, Instant>>,
    /// The time of the last attach error that was reported as an event, by attachment UID.
    reported_errors: Mutex<HashMap<String, String>>,
    /// Volumes whose Multi-Attach error has been reported, by node.
    reported_multi_attach: Mutex<HashMap<String, BTreeSet<String>>>,
    /// The node of each attachment that is in flight and not in the cache yet, by driver and volume
    /// handle.
    reservations: Mutex<HashMap<String, String>>,
}

/// Reserves a volume for a node until its attachment is in the cache.
struct Reservation<'a> {
    state: &'a State,
    volume: String,
}

impl<'a> Reservation<'a> {
    /// Reserves `volume` for `node`. Returns `None` if another node holds the reservation.
    fn acquire(state: &'a State, volume: &str, node: &str) -> Option<Self> {
        let mut reservations = state.reservations.lock();
        let holder = reservations.entry(volume.to_owned()).or_insert_with(|| node.to_owned());
        (holder == node).then(|| Self { state, volume: volume.to_owned() })
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.state.reservations.lock().remove(&self.volume);
    }
}

/// Starts the controller.
pub fn start(context: &Arc<Context>, cancel: CancellationToken) -> BoxFuture<'static, ()> {
    let queue = run::queue("attachdetach");
    let node_enqueuer = |queue: &Queue| {
        let queue = Arc::clone(queue);
        move |node: &str| {
            if !node.is_empty() {
                queue.add(ObjectKey::new("", node));
            }
        }
    };
    let enqueue = node_enqueuer(&queue);
    context.pods.on_old_and_new(move |pod| {
        // Most pods have no PVCs and need no sync.
        if pod.pvc_keys().next().is_some() {
            enqueue(&pod.spec.node_name);
        }
    });
    let enqueue = node_enqueuer(&queue);
    context.nodes.on_change(move |change| {
        let volumes = |node: &Option<Arc<Node>>| {
            let node = node.as_ref()?;
            Some((
                node.status.volumes_in_use.clone(),
                node.status.volumes_attached.clone(),
                node.is_out_of_service(),
            ))
        };
        if volumes(&change.old) != volumes(&change.new) {
            enqueue(&change.key.name);
        }
    });
    // Also sync on PVC changes, because the PVC may become Bound only after the pod and PV events
    // have been handled.
    let enqueue = node_enqueuer(&queue);
    let caches = Arc::clone(context);
    context.claims.on_change(move |change| {
        change
            .new
            .iter()
            .flat_map(|claim| caches.pods.with_claim(&claim.metadata))
            .for_each(|pod| enqueue(&pod.spec.node_name));
    });
    // Pods may be waiting for a volume that has just been bound or detached.
    let enqueue = node_enqueuer(&queue);
    let caches = Arc::clone(context);
    let enqueue_waiting_nodes = move |volume: &Volume| {
        let claim = volume
            .spec
            .claim_ref
            .iter()
            .map(|claim| format!("claim/{}/{}", claim.namespace, claim.name));
        claim
            .flat_map(|claim| caches.pods.by_index(&claim))
            .for_each(|pod| enqueue(&pod.spec.node_name));
    };
    let enqueue_waiting_nodes = Arc::new(enqueue_waiting_nodes);
    let on_volume = Arc::clone(&enqueue_waiting_nodes);
    context.volumes.on_old_and_new(move |volume| on_volume(volume));
    let enqueue = node_enqueuer(&queue);
    let caches = Arc::clone(context);
    context.attachments.on_old_and_new(move |attachment| {
        enqueue(&attachment.spec.node_name);
        if let Some(volume) = caches.volumes.get("", &attachment.spec.source.persistent_volume_name)
        {
            enqueue_waiting_nodes(&volume);
        }
    });
    let context = Arc::clone(context);
    let state = Arc::new(State::default());
    Box::pin(async move {
        run::run(queue, "attachdetach", cancel, move |key| {
            reconcile(Arc::clone(&context), Arc::clone(&state), key)
        })
        .await;
    })
}

/// Volumes that a node's pods need attached, by name.
fn desired_volumes(context: &Context, pods: &[Arc<Pod>]) -> BTreeMap<String, Arc<Volume>> {
    let claims = pods.iter().filter(|pod| needs_volumes(pod)).flat_map(|pod| pod.pvc_keys());
    let claims = claims.filter_map(|key| context.claims.get(&key.namespace, &key.name));
    let volumes = claims.filter(|claim| claim.is_bound());
    let volumes = volumes.filter_map(|claim| context.volumes.get("", &claim.spec.volume_name));
    let requires_attach = |volume: &Arc<Volume>| {
        let driver =
            volume.spec.csi.as_ref().map(|source| context.csi_drivers.get("", &source.driver));
        driver.is_some_and(|driver| {
            driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
        })
    };
    volumes.filter(requires_attach).map(|volume| (volume.metadata.name.clone(), volume)).collect()
}

/// An attachment's name in the node's status, even if its PV has been deleted.
fn attached_volume_name(
    context: &Context,
    node: Option<&Node>,
    attachment: &VolumeAttachment,
) -> Option<String> {
    if let Some(volume) = context.volumes.get("", &attachment.spec.source.persistent_volume_name) {
        return unique_name(&volume);
    }
    let is_match = |name: &&String| {
        let parts = name.strip_prefix("kubernetes.io/csi/").and_then(|name| name.split_once('^'));
        parts.is_some_and(|(driver, handle)| {
            attachment_name(driver, handle, &attachment.spec.node_name) == attachment.metadata.name
        })
    };
    node?.status.volumes_in_use.iter().find(is_match).cloned()
}

/// One sync of a node.
struct NodeSync {
    context: Arc<Context>,
    state: Arc<State>,
    node: String,
    pods: Vec<Arc<Pod>>,
}

async fn reconcile(context: Arc<Context>, state: Arc<State>, key: ObjectKey) -> ReconcileResult {
    let node = context.nodes.get("", &key.name);
    let pods = context.pods.on_node(&key.name);
    let desired = if node.is_some() { desired_volumes(&context, &pods) } else { BTreeMap::new() };
    let attachments = context.attachments.on_node(&key.name);
    let sync = NodeSync { context, state, node: key.name, pods };
    let name = |attachment: &VolumeAttachment| {
        attached_volume_name(&sync.context, node.as_deref(), attachment)
    };
    let mut plan = plan(node.as_deref(), &desired, &attachments, name, |volume| {
        sync.is_attached_elsewhere(volume)
    });
    let requeue_after = force_detach(&sync.state, node.as_deref(), &attachments, &mut plan);
    sync.attach(&mut plan).await?;
    sync.record_failures(&plan.attached_elsewhere, &attachments);
    if let Some(node) = &node {
        for name in update_node_status(&sync.context, node, &plan.attached).await? {
            if let Some(volume) =
                desired.values().find(|volume| unique_name(volume).as_deref() == Some(&name))
            {
                let message =
                    format!("AttachVolume.Attach succeeded for volume {:?} ", volume.metadata.name);
                sync.record_event(
                    &volume.metadata.name,
                    EventType::Normal,
                    "SuccessfulAttachVolume",
                    &message,
                );
            }
        }
    }
    let is_done = sync.detach(node.as_deref(), &plan.detach).await?;
    Ok(run::min_delay(
        requeue_after,
        (!is_done || !plan.attached_elsewhere.is_empty()).then_some(RETRY_DELAY),
    ))
}

impl NodeSync {
    /// Whether a volume has an attachment to another node.
    fn is_attached_elsewhere(&self, volume: &Volume) -> bool {
        let mut attachments =
            volume.spec.csi.iter().flat_map(|source| {
                self.context.attachments.by_source(&self.context.volumes, source)
            });
        attachments.any(|attachment| attachment.spec.node_name != self.node)
    }

    /// Names of the pods on other nodes that need a volume. The pods are all in one namespace,
    /// because a PV has only one claim.
    fn pods_on_other_nodes(&self, volume: &Volume) -> Vec<String> {
        let claim = volume
            .spec
            .claim_ref
            .iter()
            .map(|claim| format!("claim/{}/{}", claim.namespace, claim.name));
        let pods = claim.flat_map(|claim| self.context.pods.by_index(&claim));
        let users = pods.filter(|pod| pod.spec.node_name != self.node && needs_volumes(pod));
        let mut names: Vec<String> = users.map(|pod| pod.metadata.name.clone()).collect();
        names.sort_unstable();
        names
    }

    /// Creates the planned attachments. An exclusive volume that another node has acquired since
    /// planning moves to `attached_elsewhere`.
    async fn attach(&self, plan: &mut Plan) -> Result<(), Error> {
        for volume in std::mem::take(&mut plan.attach) {
            let reservation = Reservation::acquire(
                &self.state,
                &unique_name(&volume).unwrap_or_default(),
                &self.node,
            );
            if is_exclusive(&volume)
                && (reservation.is_none() || self.is_attached_elsewhere(&volume))
            {
                plan.attached_elsewhere.push(volume);
            } else {
                attach(&self.context, &volume, &self.node).await?;
            }
        }
        Ok(())
    }

    /// Deletes attachments, skipping any whose volume is in use on the live Node but not on the
    /// cached one. Returns whether all were deleted.
    async fn detach(
        &self,
        cached_node: Option<&Node>,
        attachments: &[Arc<VolumeAttachment>],
    ) -> Result<bool, Error> {
        if attachments.is_empty() {
            return Ok(true);
        }
        // Bypass the cache, which may be stale: detaching a mounted disk loses data.
        let live_node = match self.context.client().get::<Node>(NODES, "", &self.node).await {
            Ok(node) => Some(node),
            Err(error) => ignore_not_found(Err(error)).map(|()| None)?,
        };
        let mut is_done = true;
        for attachment in attachments {
            if self.is_in_use(live_node.as_ref(), attachment)
                && !self.is_in_use(cached_node, attachment)
            {
                is_done = false;
            } else {
                detach(&self.context, attachment).await?;
                self.state.reported_errors.lock().remove(&attachment.metadata.uid);
            }
        }
        Ok(is_done)
    }

    /// Whether the attachment's volume is in the node's `volumesInUse`.
    fn is_in_use(&self, node: Option<&Node>, attachment: &VolumeAttachment) -> bool {
        node.zip(attached_volume_name(&self.context, node, attachment))
            .is_some_and(|(node, name)| node.status.volumes_in_use.contains(&name))
    }

    /// Records an event on each of the node's pods that uses a volume.
    fn record_event(&self, volume: &str, type_: EventType, reason: &str, message: &str) {
        let claim = |key: ObjectKey| self.context.claims.get(&key.namespace, &key.name);
        let uses = |pod: &&Arc<Pod>| {
            pod.pvc_keys().filter_map(claim).any(|claim| claim.spec.volume_name == volume)
        };
        for pod in self.pods.iter().filter(uses) {
            self.context.recorder.for_component("attachdetach-controller").event(
                &reference(&pod.metadata, PODS),
                type_,
                reason,
                message,
            );
        }
    }

    /// Records an event on the affected pods, once for each attach failure.
    fn record_failures(
        &self,
        attached_elsewhere: &[Arc<Volume>],
        attachments: &[Arc<VolumeAttachment>],
    ) {
        const REASON: &str = "FailedAttachVolume";
        let names: BTreeSet<String> =
            attached_elsewhere.iter().map(|volume| volume.metadata.name.clone()).collect();
        let reported = {
            let mut reported_multi_attach = self.state.reported_multi_attach.lock();
            if names.is_empty() {
                reported_multi_attach.remove(&self.node)
            } else {
                reported_multi_attach.insert(self.node.clone(), names)
            }
        };
        let reported = reported.unwrap_or_default();
        for volume in
            attached_elsewhere.iter().filter(|volume| !reported.contains(&volume.metadata.name))
        {
            let name = &volume.metadata.name;
            let users = self.pods_on_other_nodes(volume);
            let cause = match users.is_empty() {
                true => "Volume is already exclusively attached to one node and can't be attached \
                         to another"
                    .to_owned(),
                false => format!("Volume is already used by pod(s) {}", users.join(", ")),
            };
            self.record_event(
                name,
                EventType::Warning,
                REASON,
                &format!("Multi-Attach error for volume {name:?} {cause}"),
            );
        }
        for attachment in attachments.iter().filter(|attachment| !attachment.status.attached) {
            let Some(error) = &attachment.status.attach_error else { continue };
            let before = self
                .state
                .reported_errors
                .lock()
                .insert(attachment.metadata.uid.clone(), error.time.clone());
            if before.as_ref() != Some(&error.time) {
                let volume = &attachment.spec.source.persistent_volume_name;
                let message =
                    format!("AttachVolume.Attach failed for volume {volume:?} : {}", error.message);
                self.record_event(volume, EventType::Warning, REASON, &message);
            }
        }
    }
}

/// Moves attachments from `in_use` to `detach`: immediately if the node is out of service, or after
/// `FORCE_DETACH_TIMEOUT` if it is not ready. Returns the requeue delay.
fn force_detach(
    state: &State,
    node: Option<&Node>,
    attachments: &[Arc<VolumeAttachment>],
    plan: &mut Plan,
) -> Option<Duration> {
    let node = node?;
    let is_unready = node
        .condition(condition_type::READY)
        .is_none_or(|ready| ready.status != ConditionStatus::True);
    let mut detach_requested_at = state.detach_requested_at.lock();
    let mut requeue_after = None;
    for attachment in std::mem::take(&mut plan.in_use) {
        let since = *detach_requested_at
            .entry(attachment.metadata.uid.clone())
            .or_insert_with(Instant::now);
        let remaining = FORCE_DETACH_TIMEOUT.saturating_sub(since.elapsed());
        if node.is_out_of_service() || (is_unready && remaining.is_zero()) {
            plan.detach.push(attachment);
        } else {
            // Keep polling after the timeout, because the node's readiness can change at any time.
            requeue_after = run::min_delay(requeue_after, Some(remaining.max(RETRY_DELAY)));
            plan.in_use.push(attachment);
        }
    }
    // Reset the timer of attachments that are needed again.
    for attachment in attachments.iter().filter(|attachment| !plan.in_use.contains(attachment)) {
        detach_requested_at.remove(&attachment.metadata.uid);
    }
    requeue_after
}

async fn attach(context: &Context, volume: &Volume, node: &str) -> Result<(), Error> {
    let Some(source) = &volume.spec.csi else { return Ok(()) };
    let name = attachment_name(&source.driver, &source.volume_handle, node);
    let attachment = json!({
        "apiVersion": "storage.k8s.io/v1",
        "kind": "VolumeAttachment",
        "metadata": { "name": name },
        "spec": {
            "attacher": source.driver,
            "nodeName": node,
            "source": { "persistentVolumeName": volume.metadata.name },
        },
    });
    match context.client().create::<()>(VOLUME_ATTACHMENTS, "", &attachment).await {
        Err(error) if !error.is_already_exists() => return Err(error),
        _ => {}
    }
    // Wait for the cache, or another node's sync would consider the volume free.
    wait_for_cache(|| context.attachments.get("", &name).is_some()).await;
    Ok(())
}

/// Updates `status.volumesAttached` and returns the names that were added.
async fn update_node_status(
    context: &Context,
    node: &Node,
    attached: &[String],
) -> Result<Vec<String>, Error> {
    let before: Vec<&String> =
        node.status.volumes_attached.iter().map(|volume| &volume.name).collect();
    if before.len() == attached.len() && attached.iter().all(|name| before.contains(&name)) {
        return Ok(Vec::new());
    }
    let list: Vec<Value> =
        attached.iter().map(|name| json!({ "name": name, "devicePath": "" })).collect();
    let status = json!({ "volumesAttached": Some(list).filter(|list| !list.is_empty()) });
    let patch = Patch::Merge(json!({ "metadata": { "uid": node.metadata.uid }, "status": status }));
    ignore_not_found(
        context.client().patch::<()>(NODES, "", &node.metadata.name, Some("status"), patch).await,
    )?;
    let is_cached = |node: Arc<Node>| {
        node.status.volumes_attached.iter().map(|volume| &volume.name).eq(attached)
    };
    // Wait for the cache, or the next sync would repeat the events.
    wait_for_cache(|| context.nodes.get("", &node.metadata.name).is_none_or(is_cached)).await;
    Ok(attached.iter().filter(|name| !before.contains(name)).cloned().collect())
}

/// Deletes a VolumeAttachment, which makes the driver detach the volume. Call this after updating
/// the node's status.
async fn detach(context: &Context, attachment: &VolumeAttachment) -> Result<(), Error> {
    let options = DeleteOptions::with_uid(&attachment.metadata.uid);
    ignore_not_found(
        context.client().delete(VOLUME_ATTACHMENTS, "", &attachment.metadata.name, &options).await,
    )
}

#[cfg(test)]
mod tests;
