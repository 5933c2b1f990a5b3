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

use super::inbox::Inbox;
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

const fn key(
    group: &'static str,
    plural: &'static str,
    kind: &'static str,
    namespaced: bool,
) -> ResourceKey {
    ResourceKey { group, version: "v1", plural, kind, namespaced }
}

/// The reflectors of all resources that the scheduler watches.
pub struct Observed {
    pods: Inbox<Pod>,
    nodes: Inbox<Node>,
    namespaces: Inbox<Namespace>,
    claims: Inbox<Claim>,
    volumes: Inbox<Volume>,
    classes: Inbox<StorageClass>,
    attachments: Inbox<Attachment>,
    csi_nodes: Inbox<CsiNode>,
    drivers: Inbox<CsiDriver>,
    capacities: Inbox<StorageCapacity>,
    device_claims: Inbox<ResourceClaim>,
    device_classes: Inbox<DeviceClass>,
    slices: Inbox<ResourceSlice>,
    budgets: Inbox<DisruptionBudget>,
    /// In a process without gang scheduling, opened when a pod names a group: the API server may
    /// not serve the resource.
    groups: Option<Inbox<PodGroup>>,
    client: Client,
    notify: Arc<Notify>,
    cancel: CancellationToken,
    workloads: Vec<(&'static str, Inbox<Workload>)>,
    known_pods: HashMap<ObjectKey, Arc<Pod>>,
}

impl Observed {
    /// Starts all reflectors.
    pub fn open(client: &Client, notify: &Arc<Notify>, cancel: &CancellationToken) -> Self {
        let workloads = [
            key("", "services", "Service", true),
            key("", "replicationcontrollers", "ReplicationController", true),
            key("apps", "replicasets", "ReplicaSet", true),
            key("apps", "statefulsets", "StatefulSet", true),
        ];
        Self {
            pods: Inbox::projecting(client, PODS, Pod::project, notify, cancel),
            nodes: Inbox::open(client, NODES, notify, cancel),
            namespaces: Inbox::open(
                client,
                key("", "namespaces", "Namespace", false),
                notify,
                cancel,
            ),
            claims: Inbox::open(
                client,
                key("", "persistentvolumeclaims", "PersistentVolumeClaim", true),
                notify,
                cancel,
            ),
            volumes: Inbox::open(
                client,
                key("", "persistentvolumes", "PersistentVolume", false),
                notify,
                cancel,
            ),
            classes: Inbox::open(
                client,
                key("storage.k8s.io", "storageclasses", "StorageClass", false),
                notify,
                cancel,
            ),
            attachments: Inbox::open(client, VOLUME_ATTACHMENTS, notify, cancel),
            csi_nodes: Inbox::open(
                client,
                key("storage.k8s.io", "csinodes", "CSINode", false),
                notify,
                cancel,
            ),
            drivers: Inbox::open(client, CSI_DRIVERS, notify, cancel),
            capacities: Inbox::open(client, CSI_STORAGE_CAPACITIES, notify, cancel),
            device_claims: Inbox::open(client, RESOURCE_CLAIMS, notify, cancel),
            device_classes: Inbox::open(client, DEVICE_CLASSES, notify, cancel),
            slices: Inbox::open(client, RESOURCE_SLICES, notify, cancel),
            budgets: Inbox::open(
                client,
                key("policy", "poddisruptionbudgets", "PodDisruptionBudget", true),
                notify,
                cancel,
            ),
            groups: kontiki_api::gates::gang_scheduling()
                .then(|| Inbox::open(client, POD_GROUPS, notify, cancel)),
            client: client.clone(),
            notify: Arc::clone(notify),
            cancel: cancel.clone(),
            workloads: workloads
                .into_iter()
                .map(|key| (key.kind, Inbox::open(client, key, notify, cancel)))
                .collect(),
            known_pods: HashMap::new(),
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
            join_all(self.groups.iter().map(|inbox| inbox.synced())),
            join_all(self.workloads.iter().map(|(_, inbox)| inbox.synced())),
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
        for (kind, inbox) in &self.workloads {
            for (key, workload) in inbox.take() {
                cluster.set_workload(kind, &key.namespace, &key.name, workload);
            }
        }
        self.storage(cluster, &mut events);
        self.devices(cluster, &mut events);
        self.budgets.apply_to(&mut cluster.budgets, |key| (key.namespace, key.name));
        for (key, node) in self.nodes.take() {
            match node {
                Some(node)
                    if cluster.node(&key.name).is_some_and(|info| is_same(&info.node, &node)) => {}
                Some(node) => {
                    cluster.set_node(Arc::clone(&node));
                    events.push(Event::Node(node));
                }
                None => {
                    cluster.remove_node(&key.name);
                    events.push(Event::NodeLeft);
                }
            }
        }
        let mut pods: Vec<_> = self.pods.take().into_iter().collect();
        pods.sort_by_key(|(_, pod)| {
            pod.as_ref().map(|pod| (pod.metadata.creation_timestamp, pod.metadata.name.clone()))
        });
        for (key, pod) in pods {
            let before = match &pod {
                Some(pod) => self.known_pods.insert(key, Arc::clone(pod)),
                None => self.known_pods.remove(&key),
            };
            change(before, pod, cluster, queue, schedulers, now, &mut events);
        }
        if self.groups.is_none() && !cluster.groups.changed.is_empty() {
            self.groups = Some(Inbox::open(&self.client, POD_GROUPS, &self.notify, &self.cancel));
        }
        for (key, group) in self.groups.iter().flat_map(Inbox::take) {
            cluster.groups.set((key.namespace, key.name), group);
        }
        cluster.groups.may_fit |= events.iter().any(|event| !matches!(event, Event::PodPlaced(_)));
        events.iter().for_each(|event| queue.event(event, now));
        events.iter().any(|event| matches!(event, Event::NodeLeft | Event::PodLeft(_)))
    }

    /// All pods, as of the last [`Self::apply`].
    pub fn pods(&self) -> impl Iterator<Item = &Arc<Pod>> {
        self.known_pods.values()
    }

    fn storage(&self, cluster: &mut Cluster, events: &mut Vec<Event>) {
        let mut changed =
            self.claims.apply_to(&mut cluster.claims, |key| (key.namespace, key.name));
        if changed {
            cluster.settle_selected();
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
            cluster.touch_storage();
            events.push(Event::Storage);
        }
    }

    fn devices(&self, cluster: &mut Cluster, events: &mut Vec<Event>) {
        let mut changed = HashSet::new();
        let mut more = false;
        for (key, claim) in self.device_claims.take() {
            let key = (key.namespace, key.name);
            let held = cluster.devices.holds(&key);
            cluster.devices.set_claim(key.clone(), claim);
            more |= held && !cluster.devices.holds(&key);
            changed.insert(key);
        }
        for (key, class) in self.device_classes.take() {
            more = true;
            match class {
                Some(class) => {
                    events.push(Event::DeviceClass(Arc::clone(&class)));
                    cluster.devices.classes.insert(key.name, class)
                }
                None => cluster.devices.classes.remove(&key.name),
            };
        }
        more |= self.slices.apply_to(&mut cluster.devices.slices, |key| key.name);
        if more || !changed.is_empty() {
            cluster.touch();
            // Unless devices may have become available, wake only the pods that use the changed
            // claims.
            events.push(if more { Event::Devices } else { Event::DeviceClaims(changed) });
        }
    }
}

/// Whether the fields that affect scheduling are unchanged. Most node updates are heartbeats.
fn is_same(before: &Node, after: &Node) -> bool {
    let old = &before.metadata;
    let new = &after.metadata;
    before.spec == after.spec
        && before.status == after.status
        && (&old.uid, &old.labels, &old.annotations) == (&new.uid, &new.labels, &new.annotations)
}

/// Applies one pod change to the cache and the queue, and appends the resulting events.
pub(crate) fn change(
    before: Option<Arc<Pod>>,
    after: Option<Arc<Pod>>,
    cluster: &mut Cluster,
    queue: &mut Queue,
    schedulers: &[String],
    now: Instant,
    events: &mut Vec<Event>,
) {
    cluster.groups.set_pod(before.as_ref(), after.as_ref());
    let replaced = |before: &&Arc<Pod>| {
        after.as_ref().is_none_or(|after| after.metadata.uid != before.metadata.uid)
    };
    if let Some(before) = before.as_ref().filter(replaced) {
        queue.remove(&before.metadata.uid);
        let was_awaited = cluster.nominate(before, None);
        if cluster.end(&before.metadata.uid) {
            events.push(Event::PodLeft(Arc::clone(before)));
        } else if was_awaited {
            events.push(Event::PodUnawaited(Arc::clone(before)));
        }
    }
    let Some(pod) = after else { return };
    let uid = &pod.metadata.uid;
    if pod.has_ended()
        || (pod.spec.node_name.is_empty() && pod.metadata.deletion_timestamp.is_some())
    {
        queue.remove(uid);
        let was_awaited = cluster.nominate(&pod, None);
        if cluster.end(uid) {
            events.push(Event::PodLeft(pod));
        } else if was_awaited {
            events.push(Event::PodUnawaited(pod));
        }
    } else if !pod.spec.node_name.is_empty() {
        queue.remove(uid);
        cluster.nominate(&pod, None);
        let known = cluster.place_of(uid) == Some(pod.spec.node_name.as_str());
        if known
            && before.as_ref().is_some_and(|before| before.spec.requests.exceed(&pod.spec.requests))
        {
            events.push(Event::PodShrank);
        }
        let relabelled =
            before.as_ref().filter(|before| known && before.metadata.labels != pod.metadata.labels);
        let same = relabelled.is_none()
            && known
            && before.as_ref().is_some_and(|before| before.spec.requests == pod.spec.requests);
        // An assumed pod is already in the cache, but its confirmed binding must still wake pods
        // with affinity to it.
        if !known || before.as_ref().is_none_or(|before| before.spec.node_name.is_empty()) {
            events.push(Event::PodPlaced(Arc::clone(&pod)));
        } else if let Some(before) = relabelled {
            events.push(Event::PodRelabelled(Arc::clone(before), Arc::clone(&pod)));
        }
        // Skip the cache update if only irrelevant fields, such as readiness, have changed.
        let going = pod.metadata.deletion_timestamp.is_some();
        let was_going =
            before.as_ref().is_some_and(|before| before.metadata.deletion_timestamp.is_some());
        let node = pod.spec.node_name.clone();
        if !same
            || going != was_going
            || before.is_none_or(|before| before.status.start_time != pod.status.start_time)
            || going
        {
            cluster.place(pod, &node);
        }
    } else if pod.waits_for(schedulers) && (pod.spec.group.is_none() || queue.contains(uid)) {
        // `gang` queues the pods of a group once it has its minimum.
        let nominated = |pod: &Arc<Pod>| pod.status.nominated_node_name.clone();
        // An assumed pod already counts on its node, so it must not also count as nominated.
        let is_placed = cluster.place_of(uid).is_some();
        if !is_placed && before.as_ref().map(nominated).unwrap_or_default() != nominated(&pod) {
            let node = nominated(&pod);
            if cluster.nominate(&pod, Some(node.as_str()).filter(|node| !node.is_empty())) {
                events.push(Event::PodUnawaited(Arc::clone(&pod)));
            }
        }
        queue.set(&pod, now);
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use std::{collections::BTreeSet, time::Duration};

    use async_trait::async_trait;
    use bytes::Bytes;
    use http_body_util::{BodyExt, Full};
    use kontiki_client::{
        Error,
        transport::{ResponseBody, Transport},
    };
    use serde_json::json;

    use super::*;
    use crate::{
        cycle::tests::{cluster, node, pod},
        plugins::{inter_pod_affinity, node_resources_fit, pod_topology_spread},
    };

    /// An empty API server that never responds to requests for one resource.
    struct Silent(&'static str);

    #[async_trait]
    impl Transport for Silent {
        async fn send(
            &self,
            request: http::Request<Bytes>,
        ) -> Result<http::Response<ResponseBody>, Error> {
            let uri = request.uri();
            if uri.path().ends_with(&format!("/{}", self.0))
                || uri.query().is_some_and(|query| query.contains("watch=true"))
            {
                return std::future::pending().await;
            }
            let nothing = json!({"metadata": {"resourceVersion": "1"}, "items": []}).to_string();
            Ok(http::Response::new(
                Full::new(Bytes::from(nothing)).map_err(Into::into).boxed_unsync(),
            ))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn scheduling_waits_until_every_resource_is_synced() {
        let begins = async |silent| {
            let client = Client::new(Arc::new(Silent(silent)), "test");
            let cancel = CancellationToken::new();
            let observed = Observed::open(&client, &Arc::default(), &cancel);
            let begins =
                tokio::time::timeout(Duration::from_secs(60), observed.synced()).await.is_ok();
            cancel.cancel();
            begins
        };
        assert!(begins("none").await);
        let looked_at = [
            "pods nodes namespaces persistentvolumeclaims persistentvolumes storageclasses \
             csinodes csidrivers volumeattachments",
            "csistoragecapacities resourceclaims deviceclasses resourceslices \
             poddisruptionbudgets services",
            "replicationcontrollers replicasets statefulsets",
        ];
        for resource in looked_at.into_iter().flat_map(|names| names.split(' ')) {
            assert!(!begins(resource).await, "{resource}");
        }
    }

    #[test]
    fn assumed_pod_is_not_also_counted_as_nominated() {
        let mut cluster = cluster([node("a", json!({}), json!({}))]);
        let mut queue = Queue::default();
        let waiting = |node: &str| pod("p", json!({}), json!({"nominated": node}));
        cluster.place(waiting(""), "a");
        let schedulers = ["default-scheduler".to_owned()];
        change(
            Some(waiting("")),
            Some(waiting("a")),
            &mut cluster,
            &mut queue,
            &schedulers,
            Instant::now(),
            &mut Vec::new(),
        );
        assert!(cluster.nominated("a").is_empty());
    }

    #[test]
    fn removing_or_moving_a_nomination_requeues_waiting_pods() {
        let now = Instant::now();
        let schedulers = ["default-scheduler".to_owned()];
        let awaited = |node: &str| pod("awaited", json!({"cpu": "2"}), json!({"nominated": node}));
        for after in [None, Some(awaited("")), Some(awaited("b"))] {
            let mut cluster = cluster([node("a", json!({}), json!({}))]);
            let mut queue = Queue::default();
            cluster.nominate(&awaited("a"), Some("a"));
            queue.set(&pod("waiting", json!({"cpu": "1"}), json!({})), now);
            assert!(queue.pop(now).is_some());
            queue.refused("waiting", BTreeSet::from([node_resources_fit::NAME]), now);
            let mut events = Vec::new();
            change(
                Some(awaited("a")),
                after,
                &mut cluster,
                &mut queue,
                &schedulers,
                now,
                &mut events,
            );
            events.iter().for_each(|event| queue.event(event, now));
            let mut woken = std::iter::from_fn(|| queue.pop(now + Duration::from_secs(1)));
            assert!(woken.any(|next| next.pod.metadata.name == "waiting"));
        }
    }

    #[test]
    fn bound_pod_requeues_pods_with_affinity_to_it() {
        let now = Instant::now();
        let schedulers = ["default-scheduler".to_owned()];
        let term = json!({"topologyKey": "zone", "labelSelector": {"matchLabels": {"app": "web"}}});
        let near = json!({
            "affinity": {"podAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": [term]}},
        });
        let woken = |app: &str| {
            let mut cluster = cluster([node("a", json!({}), json!({}))]);
            let mut queue = Queue::default();
            queue.set(&pod("waiting", json!({}), near.clone()), now);
            assert!(queue.pop(now).is_some());
            queue.refused("waiting", BTreeSet::from([inter_pod_affinity::NAME]), now);
            let there = |node: &str| {
                pod("there", json!({}), json!({"nodeName": node, "labels": {"app": app}}))
            };
            cluster.place(there(""), "a");
            let mut events = Vec::new();
            change(
                Some(there("")),
                Some(there("a")),
                &mut cluster,
                &mut queue,
                &schedulers,
                now,
                &mut events,
            );
            events.iter().for_each(|event| queue.event(event, now));
            queue.pop(now + Duration::from_secs(1)).is_some()
        };
        assert!(woken("web"));
        assert!(!woken("other"));
    }

    #[test]
    fn pod_label_change_requeues_pods_blocked_by_topology_spread() {
        let now = Instant::now();
        let schedulers = ["default-scheduler".to_owned()];
        let mut cluster = cluster([node("a", json!({}), json!({}))]);
        let mut queue = Queue::default();
        let placed =
            |app: &str| pod("there", json!({}), json!({"nodeName": "a", "labels": {"app": app}}));
        cluster.place(placed("web"), "a");
        let spread = json!({
            "maxSkew": 1,
            "topologyKey": "zone",
            "whenUnsatisfiable": "DoNotSchedule",
            "labelSelector": {"matchLabels": {"app": "web"}},
        });
        queue.set(&pod("waiting", json!({}), json!({"topologySpreadConstraints": [spread]})), now);
        assert!(queue.pop(now).is_some());
        queue.refused("waiting", BTreeSet::from([pod_topology_spread::NAME]), now);
        let mut events = Vec::new();
        change(
            Some(placed("web")),
            Some(placed("other")),
            &mut cluster,
            &mut queue,
            &schedulers,
            now,
            &mut events,
        );
        events.iter().for_each(|event| queue.event(event, now));
        assert!(queue.pop(now + Duration::from_secs(1)).is_some());
    }

    #[test]
    fn in_place_scale_down_requeues_pods_waiting_for_resources() {
        let now = Instant::now();
        let schedulers = ["default-scheduler".to_owned()];
        let placed = |cpu: &str| pod("big", json!({"cpu": cpu}), json!({"nodeName": "a"}));
        let woken = |before: &str, after: &str| {
            let mut cluster = cluster([node("a", json!({}), json!({}))]);
            let mut queue = Queue::default();
            cluster.place(placed(before), "a");
            queue.set(&pod("waiting", json!({"cpu": "1"}), json!({})), now);
            assert!(queue.pop(now).is_some());
            queue.refused("waiting", BTreeSet::from([node_resources_fit::NAME]), now);
            let mut events = Vec::new();
            change(
                Some(placed(before)),
                Some(placed(after)),
                &mut cluster,
                &mut queue,
                &schedulers,
                now,
                &mut events,
            );
            events.iter().for_each(|event| queue.event(event, now));
            queue.pop(now + Duration::from_secs(1)).is_some()
        };
        assert!(woken("2", "1"));
        assert!(!woken("1", "2") && !woken("1", "1"));
    }
}
