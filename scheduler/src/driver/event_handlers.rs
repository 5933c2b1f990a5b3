//! Applies watch events to the cluster state and the scheduling queue.

use std::{
    collections::{HashMap, HashSet},
    sync::Arc,
    time::Instant,
};

use futures::future::join_all;
use kontiki_api::resources::{
    CSI_DRIVERS, CSI_STORAGE_CAPACITIES, DEVICE_CLASSES, NODES, POD_GROUPS, PODS, RESOURCE_CLAIMS,
    RESOURCE_SLICES, ResourceKey, VOLUME_ATTACHMENTS,
};
use kontiki_client::{Client, reflector::ObjectKey};
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;

use super::informer::Informer;
use crate::{
    cluster::Cluster,
    hints::Event,
    model::{
        Node, Pod,
        devices::{DeviceClass, ResourceClaim, ResourceSlice},
        pod_group::PodGroup,
        storage::{Attachment, Claim, CsiDriver, CsiNode, StorageCapacity, StorageClass, Volume},
        workload::{DisruptionBudget, Namespace, Workload},
    },
    queue::Queue,
};

const fn resource_key(
    group: &'static str,
    plural: &'static str,
    kind: &'static str,
    namespaced: bool,
) -> ResourceKey {
    ResourceKey { group, version: "v1", plural, kind, namespaced }
}

/// The reflectors of all resources that the scheduler watches.
pub struct Informers {
    pods: Informer<Pod>,
    nodes: Informer<Node>,
    namespaces: Informer<Namespace>,
    claims: Informer<Claim>,
    volumes: Informer<Volume>,
    classes: Informer<StorageClass>,
    attachments: Informer<Attachment>,
    csi_nodes: Informer<CsiNode>,
    drivers: Informer<CsiDriver>,
    capacities: Informer<StorageCapacity>,
    device_claims: Informer<ResourceClaim>,
    device_classes: Informer<DeviceClass>,
    slices: Informer<ResourceSlice>,
    budgets: Informer<DisruptionBudget>,
    /// In a process without gang scheduling, started when a pod names a group: the API server may
    /// not serve the resource.
    groups: Option<Informer<PodGroup>>,
    client: Client,
    notify: Arc<Notify>,
    cancel: CancellationToken,
    workloads: Vec<(&'static str, Informer<Workload>)>,
    cached_pods: HashMap<ObjectKey, Arc<Pod>>,
}

impl Informers {
    /// Starts all reflectors.
    pub fn start(client: &Client, notify: &Arc<Notify>, cancel: &CancellationToken) -> Self {
        let workloads = [
            resource_key("", "services", "Service", true),
            resource_key("", "replicationcontrollers", "ReplicationController", true),
            resource_key("apps", "replicasets", "ReplicaSet", true),
            resource_key("apps", "statefulsets", "StatefulSet", true),
        ];
        Self {
            pods: Informer::start_projected(client, PODS, Pod::project, notify, cancel),
            nodes: Informer::start(client, NODES, notify, cancel),
            namespaces: Informer::start(
                client,
                resource_key("", "namespaces", "Namespace", false),
                notify,
                cancel,
            ),
            claims: Informer::start(
                client,
                resource_key("", "persistentvolumeclaims", "PersistentVolumeClaim", true),
                notify,
                cancel,
            ),
            volumes: Informer::start(
                client,
                resource_key("", "persistentvolumes", "PersistentVolume", false),
                notify,
                cancel,
            ),
            classes: Informer::start(
                client,
                resource_key("storage.k8s.io", "storageclasses", "StorageClass", false),
                notify,
                cancel,
            ),
            attachments: Informer::start(client, VOLUME_ATTACHMENTS, notify, cancel),
            csi_nodes: Informer::start(
                client,
                resource_key("storage.k8s.io", "csinodes", "CSINode", false),
                notify,
                cancel,
            ),
            drivers: Informer::start(client, CSI_DRIVERS, notify, cancel),
            capacities: Informer::start(client, CSI_STORAGE_CAPACITIES, notify, cancel),
            device_claims: Informer::start(client, RESOURCE_CLAIMS, notify, cancel),
            device_classes: Informer::start(client, DEVICE_CLASSES, notify, cancel),
            slices: Informer::start(client, RESOURCE_SLICES, notify, cancel),
            budgets: Informer::start(
                client,
                resource_key("policy", "poddisruptionbudgets", "PodDisruptionBudget", true),
                notify,
                cancel,
            ),
            groups: kontiki_api::gates::gang_scheduling()
                .then(|| Informer::start(client, POD_GROUPS, notify, cancel)),
            client: client.clone(),
            notify: Arc::clone(notify),
            cancel: cancel.clone(),
            workloads: workloads
                .into_iter()
                .map(|key| (key.kind, Informer::start(client, key, notify, cancel)))
                .collect(),
            cached_pods: HashMap::new(),
        }
    }

    /// Waits for the initial list of every resource. Scheduling earlier could assign a volume or
    /// device that is already in use.
    pub async fn synced(&self) {
        tokio::join!(
            self.pods.synced(),
            self.nodes.synced(),
            self.namespaces.synced(),
            self.claims.synced(),
            self.volumes.synced(),
            self.classes.synced(),
            self.attachments.synced(),
            self.csi_nodes.synced(),
            self.drivers.synced(),
            self.capacities.synced(),
            self.device_claims.synced(),
            self.device_classes.synced(),
            self.slices.synced(),
            self.budgets.synced(),
            join_all(self.groups.iter().map(|informer| informer.synced())),
            join_all(self.workloads.iter().map(|(_, informer)| informer.synced())),
        );
    }

    /// Applies pending changes to the cache and the queue. Returns whether a node was deleted or a
    /// pod left its node.
    pub fn apply(
        &mut self,
        cluster: &mut Cluster,
        queue: &mut Queue,
        schedulers: &[String],
        now: Instant,
    ) -> bool {
        let mut events = Vec::new();
        for (key, namespace) in self.namespaces.take() {
            cluster.set_namespace(
                &key.name,
                namespace.map(|namespace| (*namespace.metadata.labels).clone()),
            );
            events.push(Event::Namespace);
        }
        for (kind, informer) in &self.workloads {
            for (key, workload) in informer.take() {
                cluster.set_workload(kind, &key.namespace, &key.name, workload);
            }
        }
        self.apply_storage(cluster, &mut events);
        self.apply_devices(cluster, &mut events);
        self.budgets.apply_to(&mut cluster.budgets, |key| (key.namespace, key.name));
        for (key, node) in self.nodes.take() {
            match node {
                Some(node)
                    if cluster
                        .node(&key.name)
                        .is_some_and(|info| is_node_unchanged(&info.node, &node)) => {}
                Some(node) => {
                    cluster.set_node(Arc::clone(&node));
                    events.push(Event::Node(node));
                }
                None => {
                    cluster.remove_node(&key.name);
                    events.push(Event::NodeDeleted);
                }
            }
        }
        let mut pods: Vec<_> = self.pods.take().into_iter().collect();
        pods.sort_by_key(|(_, pod)| {
            pod.as_ref().map(|pod| (pod.metadata.creation_timestamp, pod.metadata.name.clone()))
        });
        for (key, pod) in pods {
            let old = match &pod {
                Some(pod) => self.cached_pods.insert(key, Arc::clone(pod)),
                None => self.cached_pods.remove(&key),
            };
            apply_pod_change(old, pod, cluster, queue, schedulers, now, &mut events);
        }
        if self.groups.is_none() && !cluster.groups.changed.is_empty() {
            self.groups =
                Some(Informer::start(&self.client, POD_GROUPS, &self.notify, &self.cancel));
        }
        for (key, group) in self.groups.iter().flat_map(Informer::take) {
            cluster.groups.set((key.namespace, key.name), group);
        }
        cluster.groups.may_fit |= events.iter().any(|event| !matches!(event, Event::PodBound(_)));
        events.iter().for_each(|event| queue.on_event(event, now));
        events.iter().any(|event| matches!(event, Event::NodeDeleted | Event::PodRemoved(_)))
    }

    /// All pods, as of the last [`Self::apply`].
    pub fn pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.cached_pods.values()
    }

    fn apply_storage(&self, cluster: &mut Cluster, events: &mut Vec<Event>) {
        let mut changed =
            self.claims.apply_to(&mut cluster.claims, |key| (key.namespace, key.name));
        if changed {
            cluster.prune_selected_nodes();
        }
        changed |= self.volumes.apply_to(&mut cluster.volumes, |key| key.name);
        changed |= self.classes.apply_to(&mut cluster.classes, |key| key.name);
        changed |= self.drivers.apply_to(&mut cluster.drivers, |key| key.name);
        changed |=
            self.capacities.apply_to(&mut cluster.capacities, |key| (key.namespace, key.name));
        let mut detached = false;
        for (key, attachment) in self.attachments.take() {
            detached |= attachment.is_none();
            cluster.set_attachment(&key.name, attachment);
        }
        // Emit one event for all detachments, because each event is checked against every
        // unschedulable pod.
        if detached {
            events.push(Event::VolumeDetached);
        }
        if self.csi_nodes.apply_to(&mut cluster.csi_nodes, |key| key.name) {
            changed = true;
            events.push(Event::CsiNode);
        }
        if changed {
            cluster.invalidate_storage();
            events.push(Event::Storage);
        }
    }

    fn apply_devices(&self, cluster: &mut Cluster, events: &mut Vec<Event>) {
        let mut changed = HashSet::new();
        let mut may_free_devices = false;
        for (key, claim) in self.device_claims.take() {
            let key = (key.namespace, key.name);
            let was_allocated = cluster.devices.is_allocated(&key);
            cluster.devices.set_claim(key.clone(), claim);
            may_free_devices |= was_allocated && !cluster.devices.is_allocated(&key);
            changed.insert(key);
        }
        for (key, class) in self.device_classes.take() {
            may_free_devices = true;
            match class {
                Some(class) => {
                    events.push(Event::DeviceClass(Arc::clone(&class)));
                    cluster.devices.classes.insert(key.name, class)
                }
                None => cluster.devices.classes.remove(&key.name),
            };
        }
        may_free_devices |= self.slices.apply_to(&mut cluster.devices.slices, |key| key.name);
        if may_free_devices || !changed.is_empty() {
            cluster.invalidate();
            // Unless devices may have become available, wake only the pods that use the changed
            // claims.
            events.push(if may_free_devices {
                Event::Devices
            } else {
                Event::DeviceClaims(changed)
            });
        }
    }
}

/// Whether the fields that affect scheduling are unchanged. Most node updates are heartbeats.
fn is_node_unchanged(old_node: &Node, new_node: &Node) -> bool {
    let old = &old_node.metadata;
    let new = &new_node.metadata;
    old_node.spec == new_node.spec
        && old_node.status == new_node.status
        && (&old.uid, &old.labels, &old.annotations) == (&new.uid, &new.labels, &new.annotations)
}

/// Applies one pod change to the cache and the queue, and appends the resulting events.
pub(crate) fn apply_pod_change(
    old: Option<Arc<Pod>>,
    new: Option<Arc<Pod>>,
    cluster: &mut Cluster,
    queue: &mut Queue,
    schedulers: &[String],
    now: Instant,
    events: &mut Vec<Event>,
) {
    cluster.groups.set_pod(old.as_ref(), new.as_ref());
    let replaced =
        |old: &&Arc<Pod>| new.as_ref().is_none_or(|new| new.metadata.uid != old.metadata.uid);
    if let Some(old) = old.as_ref().filter(replaced) {
        queue.remove(&old.metadata.uid);
        let was_nominated = cluster.nominate(old, None);
        if cluster.delete_pod(&old.metadata.uid) {
            events.push(Event::PodRemoved(Arc::clone(old)));
        } else if was_nominated {
            events.push(Event::NominationRemoved(Arc::clone(old)));
        }
    }
    let Some(pod) = new else { return };
    let uid = &pod.metadata.uid;
    if pod.is_terminal()
        || (pod.spec.node_name.is_empty() && pod.metadata.deletion_timestamp.is_some())
    {
        queue.remove(uid);
        let was_nominated = cluster.nominate(&pod, None);
        if cluster.delete_pod(uid) {
            events.push(Event::PodRemoved(pod));
        } else if was_nominated {
            events.push(Event::NominationRemoved(pod));
        }
    } else if !pod.spec.node_name.is_empty() {
        queue.remove(uid);
        cluster.nominate(&pod, None);
        let is_on_node = cluster.node_name_of(uid) == Some(pod.spec.node_name.as_str());
        if is_on_node
            && old.as_ref().is_some_and(|old| old.spec.requests.exceeds(&pod.spec.requests))
        {
            events.push(Event::PodScaledDown);
        }
        let relabelled =
            old.as_ref().filter(|old| is_on_node && old.metadata.labels != pod.metadata.labels);
        let is_unchanged = relabelled.is_none()
            && is_on_node
            && old.as_ref().is_some_and(|old| old.spec.requests == pod.spec.requests);
        // An assumed pod is already in the cache, but its confirmed binding must still wake pods
        // with affinity to it.
        if !is_on_node || old.as_ref().is_none_or(|old| old.spec.node_name.is_empty()) {
            events.push(Event::PodBound(Arc::clone(&pod)));
        } else if let Some(old) = relabelled {
            events.push(Event::PodRelabelled(Arc::clone(old), Arc::clone(&pod)));
        }
        // Skip the cache update if only irrelevant fields, such as readiness, have changed.
        let is_terminating = pod.metadata.deletion_timestamp.is_some();
        let was_terminating =
            old.as_ref().is_some_and(|old| old.metadata.deletion_timestamp.is_some());
        let node = pod.spec.node_name.clone();
        if !is_unchanged
            || is_terminating != was_terminating
            || old.is_none_or(|old| old.status.start_time != pod.status.start_time)
            || is_terminating
        {
            cluster.place(pod, &node);
        }
    } else if pod.is_pending_for(schedulers) && (pod.spec.group.is_none() || queue.contains(uid)) {
        // `gang` queues the pods of a group once it has its minimum.
        let nominated = |pod: &Arc<Pod>| pod.status.nominated_node_name.clone();
        // An assumed pod already counts on its node, so it must not also count as nominated.
        let is_placed = cluster.node_name_of(uid).is_some();
        if !is_placed && old.as_ref().map(nominated).unwrap_or_default() != nominated(&pod) {
            let node = nominated(&pod);
            if cluster.nominate(&pod, Some(node.as_str()).filter(|node| !node.is_empty())) {
                events.push(Event::NominationRemoved(Arc::clone(&pod)));
            }
        }
        queue.set(&pod, now);
    }
}

#[cfg(test)]
mod tests;
