//! Queueing hints: which cluster events may make which unschedulable pod schedulable. Pure.
//!
//! A pod is retried only after an event that can resolve the reason for which a plugin rejected it.
//! A cluster with thousands of pods waiting for capacity thus does not retry them on every pod
//! status change.

use std::{collections::HashSet, sync::Arc};

use crate::{
    model::{Node, Pod, devices::DeviceClass},
    plugins::{
        dynamic_resources, inter_pod_affinity, node_affinity, node_declared_features, node_name,
        node_ports, node_resources_fit, node_unschedulable, node_volume_limits,
        pod_topology_spread, taint_toleration, volume_binding, volume_restrictions, volume_zone,
    },
};

/// A cluster event that may make pods schedulable.
#[derive(Clone, Debug)]
pub enum Event {
    /// A node was added, or changed in a way that affects scheduling.
    Node(Arc<Node>),
    /// A node was deleted.
    NodeLeft,
    /// A pod was removed from its node.
    PodLeft(Arc<Pod>),
    /// A pod's nomination was cleared or moved, which frees capacity for pods of equal or lower
    /// priority.
    PodUnawaited(Arc<Pod>),
    /// A pod was bound to a node.
    PodPlaced(Arc<Pod>),
    /// A bound pod's labels changed. Holds the old and the new pod.
    PodRelabelled(Arc<Pod>, Arc<Pod>),
    /// A bound pod's requests were reduced in place.
    PodShrank,
    /// A PVC, PV, StorageClass or other storage object changed.
    Storage,
    /// Devices may have become available: a ResourceSlice or DeviceClass changed, or a claim was
    /// deallocated.
    Devices,
    /// The ResourceClaims with these namespaces and names changed.
    DeviceClaims(HashSet<(String, String)>),
    /// A DeviceClass was added or updated.
    DeviceClass(Arc<DeviceClass>),
    /// A CSINode changed.
    CsiNode,
    /// A VolumeAttachment was deleted.
    VolumeDetached,
    /// A namespace changed, possibly in its labels.
    Namespace,
}

impl Event {
    /// Name for the metric `scheduler_queue_incoming_pods_total`.
    #[must_use]
    pub fn name(&self) -> &'static str {
        match self {
            Self::Node(_) => "NodeUpdate",
            Self::NodeLeft => "NodeDelete",
            Self::PodLeft(_) | Self::PodUnawaited(_) => "AssignedPodDelete",
            Self::PodPlaced(_) => "AssignedPodAdd",
            Self::PodRelabelled(..) => "AssignedPodUpdatePodLabel",
            Self::PodShrank => "AssignedPodUpdatePodScaleDown",
            Self::Storage => "PvcUpdate",
            Self::Devices | Self::DeviceClaims(_) => "ResourceClaimUpdate",
            Self::DeviceClass(_) => "DeviceClassUpdate",
            Self::CsiNode => "CSINodeUpdate",
            Self::VolumeDetached => "VolumeAttachmentDelete",
            Self::Namespace => "NamespaceUpdate",
        }
    }
}

/// Whether an event may help a pod that these plugins rejected. If `plugins` is empty, the pod is
/// waiting for any node.
pub fn helps<'a>(
    event: &Event,
    pod: &Pod,
    mut plugins: impl Iterator<Item = &'a &'static str>,
) -> bool {
    if let Event::PodUnawaited(other) = event {
        return pod.spec.priority <= other.spec.priority
            && helps(&Event::PodLeft(Arc::clone(other)), pod, plugins);
    }
    let mut any = false;
    let helped = plugins.any(|plugin| {
        any = true;
        helps_with(event, pod, plugin)
    });
    helped || (!any && matches!(event, Event::Node(_)))
}

fn helps_with(event: &Event, pod: &Pod, plugin: &str) -> bool {
    match (plugin, event) {
        (node_affinity::NAME, Event::Node(node)) => pod.selects(node),
        (taint_toleration::NAME, Event::Node(node)) => pod.untolerated(node).is_none(),
        (node_unschedulable::NAME, Event::Node(node)) => !node.spec.unschedulable,
        (node_declared_features::NAME, Event::Node(node)) => {
            node_declared_features::suits(pod, node)
        }
        (node_name::NAME, Event::Node(_)) => true,
        (node_resources_fit::NAME, Event::Node(node)) => has_enough(pod, node),
        (node_resources_fit::NAME, Event::DeviceClass(class)) => {
            pod.extended.iter().any(|request| class.stands_for(&request.resource))
        }
        (node_resources_fit::NAME, Event::PodShrank) => true,
        (node_resources_fit::NAME | node_volume_limits::NAME, Event::PodLeft(_)) => true,
        (node_ports::NAME, Event::PodLeft(other)) => !other.spec.host_ports.is_empty(),
        (node_ports::NAME | node_volume_limits::NAME, Event::Node(_)) => true,
        (node_volume_limits::NAME, Event::CsiNode | Event::Storage | Event::VolumeDetached) => true,
        (volume_restrictions::NAME, Event::PodLeft(other)) => {
            !other.spec.claims.is_empty() || !other.spec.disks.is_empty()
        }
        (volume_restrictions::NAME, Event::Node(_) | Event::Storage) => true,
        (volume_binding::NAME | volume_zone::NAME, Event::Node(_) | Event::Storage) => true,
        (dynamic_resources::NAME, Event::Devices | Event::Node(_)) => true,
        (dynamic_resources::NAME, Event::DeviceClaims(claims)) => {
            let key = |name: &String| (pod.metadata.namespace.clone(), name.clone());
            pod.device_claims.iter().flatten().any(|name| claims.contains(&key(name)))
        }
        // Deleting a node may remove the domain with the fewest pods.
        (pod_topology_spread::NAME, Event::Node(_) | Event::NodeLeft) => true,
        (pod_topology_spread::NAME, Event::PodLeft(other) | Event::PodPlaced(other)) => {
            counts(pod, other).any(|counts| counts)
        }
        (pod_topology_spread::NAME, Event::PodRelabelled(before, after)) => {
            counts(pod, before).ne(counts(pod, after))
        }
        // Namespaces are ignored here. The next scheduling attempt checks them.
        (inter_pod_affinity::NAME, Event::PodPlaced(other)) => {
            let near = &pod.spec.pod_affinity.required;
            !near.is_empty() && near.iter().all(|term| term.selects(other))
        }
        (
            inter_pod_affinity::NAME,
            Event::PodShrank
            | Event::Storage
            | Event::CsiNode
            | Event::VolumeDetached
            | Event::Devices
            | Event::DeviceClaims(_)
            | Event::DeviceClass(_),
        ) => false,
        (inter_pod_affinity::NAME, _) => true,
        _ => false,
    }
}

/// For each topology spread constraint of `pod`, whether it selects `other`.
fn counts<'a>(pod: &'a Pod, other: &'a Pod) -> impl Iterator<Item = bool> + 'a {
    let beside = other.metadata.namespace == pod.metadata.namespace;
    pod.spec.spread.iter().map(move |one| beside && one.selector.matches(&other.metadata.labels))
}

/// Whether the pod's requests would fit on the node if it were empty.
fn has_enough(pod: &Pod, node: &Node) -> bool {
    let wanted = &pod.spec.requests;
    let all = &node.status.allocatable.amounts;
    node.status.allocatable.pods > 0
        && wanted.milli_cpu <= all.milli_cpu
        && wanted.memory <= all.memory
        && wanted.ephemeral_storage <= all.ephemeral_storage
        && wanted
            .others
            .iter()
            .all(|(name, amount)| all.others.get(name).is_some_and(|all| amount <= all))
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;
    use crate::cycle::tests::{node, pod};

    #[test]
    fn only_relevant_events_requeue_a_pod() {
        let waiting = pod("p", json!({"cpu": "1"}), json!({"nodeSelector": {"disk": "ssd"}}));
        let small = Event::Node(node("small", json!({"cpu": "500m"}), json!({})));
        let large = Event::Node(node("large", json!({"cpu": "4"}), json!({})));
        let left = Event::PodLeft(pod("other", json!({}), json!({})));
        let check = |event: &Event, plugin: &'static str, wanted: bool| {
            assert_eq!(
                helps(event, &waiting, [&plugin].into_iter()),
                wanted,
                "{plugin} {}",
                event.name()
            );
        };
        check(&small, node_resources_fit::NAME, false);
        check(&large, node_resources_fit::NAME, true);
        check(&left, node_resources_fit::NAME, true);
        check(&large, node_affinity::NAME, false);
        check(&left, node_affinity::NAME, false);
        check(&left, node_ports::NAME, false);
        check(&Event::Storage, volume_binding::NAME, true);
        check(&Event::NodeLeft, pod_topology_spread::NAME, true);
        check(&Event::NodeLeft, node_resources_fit::NAME, false);
        check(&Event::VolumeDetached, node_volume_limits::NAME, true);
        check(&Event::VolumeDetached, inter_pod_affinity::NAME, false);
        let class: Arc<DeviceClass> =
            Arc::new(serde_json::from_value(json!({"metadata": {"name": "gpu"}})).unwrap());
        check(&Event::DeviceClass(Arc::clone(&class)), node_resources_fit::NAME, false);
        let asking = pod("q", json!({"deviceclass.resource.kubernetes.io/gpu": "1"}), json!({}));
        assert!(helps(
            &Event::DeviceClass(class),
            &asking,
            [&node_resources_fit::NAME].into_iter()
        ));
        check(&Event::Storage, node_resources_fit::NAME, false);
        let claims = Event::DeviceClaims(HashSet::from([("n".to_owned(), "mine".to_owned())]));
        for (name, wanted) in [("mine", true), ("other", false)] {
            let user = pod(
                "u",
                json!({}),
                json!({"resourceClaims": [{"name": "c", "resourceClaimName": name}]}),
            );
            assert_eq!(
                helps(&claims, &user, [&dynamic_resources::NAME].into_iter()),
                wanted,
                "{name}"
            );
        }
        for (priority, wanted) in [(-1, false), (0, true)] {
            let awaited = pod("awaited", json!({}), json!({"priority": priority}));
            check(&Event::PodUnawaited(awaited), node_resources_fit::NAME, wanted);
        }
        assert!(
            helps(&small, &waiting, [].into_iter()),
            "any node event requeues a pod that was rejected because the cluster had no nodes"
        );
    }
}
