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
    NodeDeleted,
    /// A pod was removed from its node.
    PodRemoved(Arc<Pod>),
    /// A pod's nomination was cleared or moved, which frees capacity for pods of equal or lower
    /// priority.
    NominationRemoved(Arc<Pod>),
    /// A pod was bound to a node.
    PodBound(Arc<Pod>),
    /// A bound pod's labels changed. Holds the old and the new pod.
    PodRelabelled(Arc<Pod>, Arc<Pod>),
    /// A bound pod's requests were reduced in place.
    PodScaledDown,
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
            Self::NodeDeleted => "NodeDelete",
            Self::PodRemoved(_) | Self::NominationRemoved(_) => "AssignedPodDelete",
            Self::PodBound(_) => "AssignedPodAdd",
            Self::PodRelabelled(..) => "AssignedPodUpdatePodLabel",
            Self::PodScaledDown => "AssignedPodUpdatePodScaleDown",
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
pub fn should_requeue<'a>(
    event: &Event,
    pod: &Pod,
    mut plugins: impl Iterator<Item = &'a &'static str>,
) -> bool {
    if let Event::NominationRemoved(other) = event {
        return pod.spec.priority <= other.spec.priority
            && should_requeue(&Event::PodRemoved(Arc::clone(other)), pod, plugins);
    }
    let mut has_plugins = false;
    let is_resolved = plugins.any(|plugin| {
        has_plugins = true;
        may_resolve(event, pod, plugin)
    });
    is_resolved || (!has_plugins && matches!(event, Event::Node(_)))
}

fn may_resolve(event: &Event, pod: &Pod, plugin: &str) -> bool {
    match (plugin, event) {
        (node_affinity::NAME, Event::Node(node)) => pod.matches_node_affinity(node),
        (taint_toleration::NAME, Event::Node(node)) => pod.untolerated_taint(node).is_none(),
        (node_unschedulable::NAME, Event::Node(node)) => !node.spec.unschedulable,
        (node_declared_features::NAME, Event::Node(node)) => {
            node_declared_features::has_required_features(pod, node)
        }
        (node_name::NAME, Event::Node(_)) => true,
        (node_resources_fit::NAME, Event::Node(node)) => fits_empty_node(pod, node),
        (node_resources_fit::NAME, Event::DeviceClass(class)) => {
            pod.extended_requests.iter().any(|request| class.backs_resource(&request.resource))
        }
        (node_resources_fit::NAME, Event::PodScaledDown) => true,
        (node_resources_fit::NAME | node_volume_limits::NAME, Event::PodRemoved(_)) => true,
        (node_ports::NAME, Event::PodRemoved(other)) => !other.spec.host_ports.is_empty(),
        (node_ports::NAME | node_volume_limits::NAME, Event::Node(_)) => true,
        (node_volume_limits::NAME, Event::CsiNode | Event::Storage | Event::VolumeDetached) => true,
        (volume_restrictions::NAME, Event::PodRemoved(other)) => {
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
        (pod_topology_spread::NAME, Event::Node(_) | Event::NodeDeleted) => true,
        (pod_topology_spread::NAME, Event::PodRemoved(other) | Event::PodBound(other)) => {
            spread_matches(pod, other).any(|is_match| is_match)
        }
        (pod_topology_spread::NAME, Event::PodRelabelled(old, new)) => {
            spread_matches(pod, old).ne(spread_matches(pod, new))
        }
        // Namespaces are ignored here. The next scheduling attempt checks them.
        (inter_pod_affinity::NAME, Event::PodBound(other)) => {
            let terms = &pod.spec.pod_affinity.required;
            !terms.is_empty() && terms.iter().all(|term| term.matches_labels(other))
        }
        (
            inter_pod_affinity::NAME,
            Event::PodScaledDown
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
fn spread_matches<'a>(pod: &'a Pod, other: &'a Pod) -> impl Iterator<Item = bool> + 'a {
    let is_same_namespace = other.metadata.namespace == pod.metadata.namespace;
    pod.spec.spread_constraints.iter().map(move |constraint| {
        is_same_namespace && constraint.selector.matches(&other.metadata.labels)
    })
}

/// Whether the pod's requests would fit on the node if it were empty.
fn fits_empty_node(pod: &Pod, node: &Node) -> bool {
    let requests = &pod.spec.requests;
    let allocatable = &node.status.allocatable.amounts;
    node.status.allocatable.pods > 0
        && requests.milli_cpu <= allocatable.milli_cpu
        && requests.memory <= allocatable.memory
        && requests.ephemeral_storage <= allocatable.ephemeral_storage
        && requests.others.iter().all(|(name, amount)| {
            allocatable.others.get(name).is_some_and(|available| amount <= available)
        })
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
        let removed = Event::PodRemoved(pod("other", json!({}), json!({})));
        let check = |event: &Event, plugin: &'static str, expected: bool| {
            assert_eq!(
                should_requeue(event, &waiting, [&plugin].into_iter()),
                expected,
                "{plugin} {}",
                event.name()
            );
        };
        check(&small, node_resources_fit::NAME, false);
        check(&large, node_resources_fit::NAME, true);
        check(&removed, node_resources_fit::NAME, true);
        check(&large, node_affinity::NAME, false);
        check(&removed, node_affinity::NAME, false);
        check(&removed, node_ports::NAME, false);
        check(&Event::Storage, volume_binding::NAME, true);
        check(&Event::NodeDeleted, pod_topology_spread::NAME, true);
        check(&Event::NodeDeleted, node_resources_fit::NAME, false);
        check(&Event::VolumeDetached, node_volume_limits::NAME, true);
        check(&Event::VolumeDetached, inter_pod_affinity::NAME, false);
        let class: Arc<DeviceClass> =
            Arc::new(serde_json::from_value(json!({"metadata": {"name": "gpu"}})).unwrap());
        check(&Event::DeviceClass(Arc::clone(&class)), node_resources_fit::NAME, false);
        let requesting_pod =
            pod("q", json!({"deviceclass.resource.kubernetes.io/gpu": "1"}), json!({}));
        assert!(should_requeue(
            &Event::DeviceClass(class),
            &requesting_pod,
            [&node_resources_fit::NAME].into_iter()
        ));
        check(&Event::Storage, node_resources_fit::NAME, false);
        let claims = Event::DeviceClaims(HashSet::from([("n".to_owned(), "mine".to_owned())]));
        for (name, expected) in [("mine", true), ("other", false)] {
            let user = pod(
                "u",
                json!({}),
                json!({"resourceClaims": [{"name": "c", "resourceClaimName": name}]}),
            );
            assert_eq!(
                should_requeue(&claims, &user, [&dynamic_resources::NAME].into_iter()),
                expected,
                "{name}"
            );
        }
        for (priority, expected) in [(-1, false), (0, true)] {
            let nominated = pod("awaited", json!({}), json!({"priority": priority}));
            check(&Event::NominationRemoved(nominated), node_resources_fit::NAME, expected);
        }
        assert!(
            should_requeue(&small, &waiting, [].into_iter()),
            "any node event requeues a pod that was rejected because the cluster had no nodes"
        );
    }
}
