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

use super::{Attachment, Plan, Volume, is_exclusive, needs_volumes, plan, unique_name};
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
const UNMOUNT_MAX: Duration = Duration::from_secs(360);
/// Retry delay for a volume that is attached to another node.
const TAKEN_RETRY: Duration = Duration::from_secs(5);

/// State kept between syncs.
#[derive(Default)]
struct State {
    /// For attachments that no pod needs but the node still reports as in use: when they became
    /// unneeded, by attachment UID.
    unwanted: Mutex<HashMap<String, Instant>>,
    /// The time of the last attach error that was reported as an event, by attachment UID.
    reported_errors: Mutex<HashMap<String, String>>,
    /// Volumes whose Multi-Attach error has been reported, by node.
    contested: Mutex<HashMap<String, BTreeSet<String>>>,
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
        let mut promised = state.reservations.lock();
        let holder = promised.entry(volume.to_owned()).or_insert_with(|| node.to_owned());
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
    let add = |queue: &Queue| {
        let queue = Arc::clone(queue);
        move |node: &str| {
            if !node.is_empty() {
                queue.add(ObjectKey::new("", node));
            }
        }
    };
    let tell = add(&queue);
    context.pods.on_old_and_new(move |pod| {
        // Most pods have no PVCs and need no sync.
        if pod.pvc_keys().next().is_some() {
            tell(&pod.spec.node_name);
        }
    });
    let tell = add(&queue);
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
            tell(&change.key.name);
        }
    });
    // Also sync on PVC changes, because the PVC may become Bound only after the pod and PV events
    // have been handled.
    let tell = add(&queue);
    let all = Arc::clone(context);
    context.claims.on_change(move |change| {
        change
            .new
            .iter()
            .flat_map(|claim| all.pods.with_claim(&claim.metadata))
            .for_each(|pod| tell(&pod.spec.node_name));
    });
    // Pods may be waiting for a volume that has just been bound or detached.
    let tell = add(&queue);
    let all = Arc::clone(context);
    let waiting = move |volume: &Volume| {
        let claim = volume
            .spec
            .claim_ref
            .iter()
            .map(|claim| format!("claim/{}/{}", claim.namespace, claim.name));
        claim.flat_map(|claim| all.pods.indexed(&claim)).for_each(|pod| tell(&pod.spec.node_name));
    };
    let waiting = Arc::new(waiting);
    let tell = Arc::clone(&waiting);
    context.volumes.on_old_and_new(move |volume| tell(volume));
    let tell = add(&queue);
    let all = Arc::clone(context);
    context.attachments.on_old_and_new(move |attachment| {
        tell(&attachment.spec.node_name);
        if let Some(volume) = all.volumes.get("", &attachment.spec.source.persistent_volume_name) {
            waiting(&volume);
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
fn wanted(context: &Context, pods: &[Arc<Pod>]) -> BTreeMap<String, Arc<Volume>> {
    let claims = pods.iter().filter(|pod| needs_volumes(pod)).flat_map(|pod| pod.pvc_keys());
    let claims = claims.filter_map(|key| context.claims.get(&key.namespace, &key.name));
    let volumes = claims.filter(|claim| claim.status["phase"] == "Bound");
    let volumes = volumes.filter_map(|claim| context.volumes.get("", &claim.spec.volume_name));
    let is_attached = |volume: &Arc<Volume>| {
        let driver =
            volume.spec.csi.as_ref().map(|source| context.csi_drivers.get("", &source.driver));
        driver.is_some_and(|driver| {
            driver.is_none_or(|driver| driver.spec.attach_required != Some(false))
        })
    };
    volumes.filter(is_attached).map(|volume| (volume.metadata.name.clone(), volume)).collect()
}

/// An attachment's name in the node's status, even if its PV has been deleted.
fn name_of(context: &Context, node: Option<&Node>, attachment: &Attachment) -> Option<String> {
    if let Some(volume) = context.volumes.get("", &attachment.spec.source.persistent_volume_name) {
        return unique_name(&volume);
    }
    let is_it = |name: &&String| {
        let parts = name.strip_prefix("kubernetes.io/csi/").and_then(|name| name.split_once('^'));
        parts.is_some_and(|(driver, handle)| {
            attachment_name(driver, handle, &attachment.spec.node_name) == attachment.metadata.name
        })
    };
    node?.status.volumes_in_use.iter().find(is_it).cloned()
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
    let wanted = if node.is_some() { wanted(&context, &pods) } else { BTreeMap::new() };
    let here = context.attachments.on_node(&key.name);
    let sync = NodeSync { context, state, node: key.name, pods };
    let name = |attachment: &Attachment| name_of(&sync.context, node.as_deref(), attachment);
    let mut plan = plan(node.as_deref(), &wanted, &here, name, |volume| sync.is_elsewhere(volume));
    let again = force_detach(&sync.state, node.as_deref(), &here, &mut plan);
    sync.attach(&mut plan).await?;
    sync.record_failures(&plan.taken, &here);
    if let Some(node) = &node {
        for name in update_node_status(&sync.context, node, &plan.attached).await? {
            if let Some(volume) =
                wanted.values().find(|volume| unique_name(volume).as_deref() == Some(&name))
            {
                let words =
                    format!("AttachVolume.Attach succeeded for volume {:?} ", volume.metadata.name);
                sync.record_event(
                    &volume.metadata.name,
                    EventType::Normal,
                    "SuccessfulAttachVolume",
                    &words,
                );
            }
        }
    }
    let is_done = sync.detach(node.as_deref(), &plan.detach).await?;
    Ok(run::min_delay(again, (!is_done || !plan.taken.is_empty()).then_some(TAKEN_RETRY)))
}

impl NodeSync {
    /// Whether a volume has an attachment to another node.
    fn is_elsewhere(&self, volume: &Volume) -> bool {
        let mut all =
            volume.spec.csi.iter().flat_map(|source| {
                self.context.attachments.by_source(&self.context.volumes, source)
            });
        all.any(|attachment| attachment.spec.node_name != self.node)
    }

    /// Names of the pods on other nodes that need a volume. The pods are all in one namespace,
    /// because a PV has only one claim.
    fn users_elsewhere(&self, volume: &Volume) -> Vec<String> {
        let claim = volume
            .spec
            .claim_ref
            .iter()
            .map(|claim| format!("claim/{}/{}", claim.namespace, claim.name));
        let pods = claim.flat_map(|claim| self.context.pods.indexed(&claim));
        let users = pods.filter(|pod| pod.spec.node_name != self.node && needs_volumes(pod));
        let mut names: Vec<String> = users.map(|pod| pod.metadata.name.clone()).collect();
        names.sort_unstable();
        names
    }

    /// Creates the planned attachments. An exclusive volume that another node has acquired since
    /// planning moves to `taken`.
    async fn attach(&self, plan: &mut Plan) -> Result<(), Error> {
        for volume in std::mem::take(&mut plan.attach) {
            let promise = Reservation::acquire(
                &self.state,
                &unique_name(&volume).unwrap_or_default(),
                &self.node,
            );
            if is_exclusive(&volume) && (promise.is_none() || self.is_elsewhere(&volume)) {
                plan.taken.push(volume);
            } else {
                attach(&self.context, &volume, &self.node).await?;
            }
        }
        Ok(())
    }

    /// Deletes attachments, skipping any whose volume is in use on the live Node but not on the
    /// cached Node `known`. Returns whether all were deleted.
    async fn detach(
        &self,
        known: Option<&Node>,
        attachments: &[Arc<Attachment>],
    ) -> Result<bool, Error> {
        if attachments.is_empty() {
            return Ok(true);
        }
        // Bypass the cache, which may be stale: detaching a mounted disk loses data.
        let now = match self.context.client().get::<Node>(NODES, "", &self.node).await {
            Ok(node) => Some(node),
            Err(error) => ignore_not_found(Err(error)).map(|()| None)?,
        };
        let mut is_done = true;
        for attachment in attachments {
            if self.is_used(now.as_ref(), attachment) && !self.is_used(known, attachment) {
                is_done = false;
            } else {
                detach(&self.context, attachment).await?;
                self.state.reported_errors.lock().remove(&attachment.metadata.uid);
            }
        }
        Ok(is_done)
    }

    /// Whether the attachment's volume is in the node's `volumesInUse`.
    fn is_used(&self, node: Option<&Node>, attachment: &Attachment) -> bool {
        node.zip(name_of(&self.context, node, attachment))
            .is_some_and(|(node, name)| node.status.volumes_in_use.contains(&name))
    }

    /// Records an event on each of the node's pods that uses a volume.
    fn record_event(&self, volume: &str, type_: EventType, reason: &str, words: &str) {
        let claim = |key: ObjectKey| self.context.claims.get(&key.namespace, &key.name);
        let uses = |pod: &&Arc<Pod>| {
            pod.pvc_keys().filter_map(claim).any(|claim| claim.spec.volume_name == volume)
        };
        for pod in self.pods.iter().filter(uses) {
            self.context.recorder.by("attachdetach-controller").event(
                &reference(&pod.metadata, PODS),
                type_,
                reason,
                words,
            );
        }
    }

    /// Records an event on the affected pods, once for each attach failure.
    fn record_failures(&self, taken: &[Arc<Volume>], here: &[Arc<Attachment>]) {
        const REASON: &str = "FailedAttachVolume";
        let names: BTreeSet<String> =
            taken.iter().map(|volume| volume.metadata.name.clone()).collect();
        let known = {
            let mut contested = self.state.contested.lock();
            if names.is_empty() {
                contested.remove(&self.node)
            } else {
                contested.insert(self.node.clone(), names)
            }
        };
        let known = known.unwrap_or_default();
        for volume in taken.iter().filter(|volume| !known.contains(&volume.metadata.name)) {
            let name = &volume.metadata.name;
            let users = self.users_elsewhere(volume);
            let why = match users.is_empty() {
                true => "Volume is already exclusively attached to one node and can't be attached \
                         to another"
                    .to_owned(),
                false => format!("Volume is already used by pod(s) {}", users.join(", ")),
            };
            self.record_event(
                name,
                EventType::Warning,
                REASON,
                &format!("Multi-Attach error for volume {name:?} {why}"),
            );
        }
        for attachment in here.iter().filter(|attachment| !attachment.status.attached) {
            let Some(error) = &attachment.status.attach_error else { continue };
            let before = self
                .state
                .reported_errors
                .lock()
                .insert(attachment.metadata.uid.clone(), error.time.clone());
            if before.as_ref() != Some(&error.time) {
                let volume = &attachment.spec.source.persistent_volume_name;
                let words =
                    format!("AttachVolume.Attach failed for volume {volume:?} : {}", error.message);
                self.record_event(volume, EventType::Warning, REASON, &words);
            }
        }
    }
}

/// Moves attachments from `in_use` to `detach`: immediately if the node is out of service, or after
/// `UNMOUNT_MAX` if it is not ready. Returns the requeue delay.
fn force_detach(
    state: &State,
    node: Option<&Node>,
    here: &[Arc<Attachment>],
    plan: &mut Plan,
) -> Option<Duration> {
    let node = node?;
    let is_silent = node
        .condition(condition_type::READY)
        .is_none_or(|ready| ready.status != ConditionStatus::True);
    let mut unwanted = state.unwanted.lock();
    let mut again = None;
    for attachment in std::mem::take(&mut plan.in_use) {
        let since = *unwanted.entry(attachment.metadata.uid.clone()).or_insert_with(Instant::now);
        let left = UNMOUNT_MAX.saturating_sub(since.elapsed());
        if node.is_out_of_service() || (is_silent && left.is_zero()) {
            plan.detach.push(attachment);
        } else {
            // Keep polling after the timeout, because the node's readiness can change at any time.
            again = run::min_delay(again, Some(left.max(TAKEN_RETRY)));
            plan.in_use.push(attachment);
        }
    }
    // Reset the timer of attachments that are needed again.
    for attachment in here.iter().filter(|attachment| !plan.in_use.contains(attachment)) {
        unwanted.remove(&attachment.metadata.uid);
    }
    again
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
    let is_shown = |node: Arc<Node>| {
        node.status.volumes_attached.iter().map(|volume| &volume.name).eq(attached)
    };
    // Wait for the cache, or the next sync would repeat the events.
    wait_for_cache(|| context.nodes.get("", &node.metadata.name).is_none_or(is_shown)).await;
    Ok(attached.iter().filter(|name| !before.contains(name)).cloned().collect())
}

/// Deletes a VolumeAttachment, which makes the driver detach the volume. Call this after updating
/// the node's status.
async fn detach(context: &Context, attachment: &Attachment) -> Result<(), Error> {
    let options = DeleteOptions::with_uid(&attachment.metadata.uid);
    ignore_not_found(
        context.client().delete(VOLUME_ATTACHMENTS, "", &attachment.metadata.name, &options).await,
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::testing;

    #[tokio::test(start_paused = true)]
    async fn volume_newly_in_use_is_not_detached_with_stale_node_cache() {
        let is_detached = async |in_use: Value| {
            let name = attachment_name("x.org", "h", "a");
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
            let volume = json!({
                "apiVersion": "v1",
                "kind": "PersistentVolume",
                "metadata": {"name": "v"},
                "spec": {"csi": {"driver": "x.org", "volumeHandle": "h"}},
            });
            let attachment = json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "VolumeAttachment",
                "metadata": {"name": name},
                "spec": {
                    "attacher": "x.org",
                    "nodeName": "a",
                    "source": {"persistentVolumeName": "v"},
                },
            });
            let now = [(
                "/api/v1/nodes/a",
                json!({"metadata": {"name": "a"}, "status": {"volumesInUse": in_use}}),
            )];
            let path = format!("/apis/storage.k8s.io/v1/volumeattachments/{name}");
            testing::count_requests(
                &[start],
                [node, volume, attachment],
                now,
                Duration::from_secs(1),
                &path,
            )
            .await
                > 0
        };
        assert!(!is_detached(json!(["kubernetes.io/csi/x.org^h"])).await);
        assert!(is_detached(json!([])).await);
    }

    #[tokio::test(start_paused = true)]
    async fn volume_is_attached_when_claim_becomes_bound_after_pod_is_scheduled() {
        fn bind(context: &Arc<Context>, _: CancellationToken) -> BoxFuture<'static, ()> {
            let context = Arc::clone(context);
            Box::pin(async move {
                let claims = kontiki_api::resources::PERSISTENT_VOLUME_CLAIMS;
                let patch = Patch::Merge(json!({"status": {"phase": "Bound"}}));
                assert!(
                    context
                        .client()
                        .patch::<Value>(claims, "n", "c", Some("status"), patch)
                        .await
                        .is_ok()
                );
            })
        }
        const BOTH: &[run::Start<Context>] = &[start, bind];
        let pod = json!({
            "apiVersion": "v1",
            "kind": "Pod",
            "metadata": {"name": "p", "namespace": "n"},
            "spec": {
                "nodeName": "a",
                "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
            },
        });
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "a"}});
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "c", "namespace": "n"},
            "spec": {"volumeName": "v"},
            "status": {"phase": "Pending"},
        });
        let volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": "v"},
            "spec": {
                "csi": {"driver": "x.org", "volumeHandle": "h"},
                "claimRef": {"namespace": "n", "name": "c"},
            },
        });
        let name = format!("/{}", attachment_name("x.org", "h", "a"));
        let attachment = ("storage.k8s.io/v1/volumeattachments", name.as_str());
        testing::run_until_object_matches(
            BOTH,
            [pod, node, claim, volume],
            [],
            attachment,
            Value::is_object,
        )
        .await;
    }

    #[test]
    fn force_detach_timer_resets_when_volume_is_needed_again() {
        let state = State::default();
        let silent = Node::default();
        let here = [Arc::new(Attachment::default())];
        let unwanted_long_ago = || {
            let since = Instant::now().checked_sub(UNMOUNT_MAX).expect("a time");
            state.unwanted.lock().insert(here[0].metadata.uid.clone(), since);
        };
        let is_taken = |in_use: &[Arc<Attachment>]| {
            let mut plan = Plan { in_use: in_use.to_vec(), ..Plan::default() };
            force_detach(&state, Some(&silent), &here, &mut plan);
            !plan.detach.is_empty()
        };
        unwanted_long_ago();
        assert!(is_taken(&here));
        unwanted_long_ago();
        assert!(!is_taken(&[]), "a volume that a pod needs again is not force-detached");
        assert!(!is_taken(&here));
    }

    #[tokio::test(start_paused = true)]
    async fn multi_attach_event_names_the_pods_using_the_volume() {
        let pod = |name: &str, node: &str| {
            let volumes = json!([{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}]);
            json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": name, "namespace": "n"},
                "spec": {"nodeName": node, "volumes": volumes},
            })
        };
        let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "b"}});
        let claim = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolumeClaim",
            "metadata": {"name": "c", "namespace": "n"},
            "spec": {"volumeName": "v"},
            "status": {"phase": "Bound"},
        });
        let volume = json!({
            "apiVersion": "v1",
            "kind": "PersistentVolume",
            "metadata": {"name": "v"},
            "spec": {
                "accessModes": ["ReadWriteOnce"],
                "csi": {"driver": "x.org", "volumeHandle": "h"},
                "claimRef": {"namespace": "n", "name": "c"},
            },
        });
        let attachment = json!({
            "apiVersion": "storage.k8s.io/v1",
            "kind": "VolumeAttachment",
            "metadata": {"name": "by-hand"},
            "spec": {"attacher": "x.org", "nodeName": "a", "source": {"persistentVolumeName": "v"}},
            "status": {"attached": true},
        });
        let words = "Multi-Attach error for volume \"v\" Volume is already used by pod(s) first";
        let objects = [pod("first", "a"), pod("second", "b"), node, claim, volume, attachment];
        assert!(testing::records_event(&[start], objects, words).await);
    }

    #[tokio::test(start_paused = true)]
    async fn exclusive_volume_is_not_attached_twice_through_another_pv() {
        let is_attached = async |handle: &str| {
            let volume = |name: &str, handle: &str| {
                let spec = json!({
                    "accessModes": ["ReadWriteOnce"],
                    "csi": {"driver": "x.org", "volumeHandle": handle},
                });
                json!({
                    "apiVersion": "v1",
                    "kind": "PersistentVolume",
                    "metadata": {"name": name},
                    "spec": spec,
                })
            };
            let pod = json!({
                "apiVersion": "v1",
                "kind": "Pod",
                "metadata": {"name": "p", "namespace": "n"},
                "spec": {
                    "nodeName": "b",
                    "volumes": [{"name": "v", "persistentVolumeClaim": {"claimName": "c"}}],
                },
            });
            let node = json!({"apiVersion": "v1", "kind": "Node", "metadata": {"name": "b"}});
            let claim = json!({
                "apiVersion": "v1",
                "kind": "PersistentVolumeClaim",
                "metadata": {"name": "c", "namespace": "n"},
                "spec": {"volumeName": "second"},
                "status": {"phase": "Bound"},
            });
            let attachment = json!({
                "apiVersion": "storage.k8s.io/v1",
                "kind": "VolumeAttachment",
                "metadata": {"name": "held"},
                "spec": {
                    "attacher": "x.org",
                    "nodeName": "a",
                    "source": {"persistentVolumeName": "first"},
                },
            });
            let objects =
                [pod, node, claim, volume("first", "h"), volume("second", handle), attachment];
            testing::first_request_body(
                &[start],
                objects,
                "POST /apis/storage.k8s.io/v1/volumeattachments",
            )
            .await
            .is_object()
        };
        assert!(!is_attached("h").await);
        assert!(is_attached("other").await);
    }
}
