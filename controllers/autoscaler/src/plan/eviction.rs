//! The pods and annotations that block a node's removal, following the Kubernetes cluster
//! autoscaler's rules.

use std::time::Duration;

use jiff::Timestamp;
use kontiki_scheduler::{
    cluster::{Cluster, pod_group_key},
    model::{Node, Pod},
};

use super::EXPENDABLE_PRIORITY_CUTOFF;
use crate::state::has_elapsed;

const SCALE_DOWN_DISABLED: &str = "cluster-autoscaler.kubernetes.io/scale-down-disabled";
const SAFE_TO_EVICT: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict";
const SAFE_VOLUMES: &str = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes";
const CONTROL_PLANE: &str = "node-role.kubernetes.io/control-plane";
/// How long after the end of its grace period a terminating pod still delays the removal of its
/// node.
const TERMINATION_SLACK: Duration = Duration::from_secs(30);

/// Whether a pod is tied to its node: a DaemonSet pod or a mirror pod.
pub fn is_node_bound(pod: &Pod) -> bool {
    pod.metadata
        .controller()
        .is_some_and(|owner| matches!(owner.kind.as_str(), "DaemonSet" | "Node"))
}

/// Whether a pod must be rescheduled when its node is removed.
pub fn needs_rescheduling(pod: &Pod) -> bool {
    !is_node_bound(pod)
        && pod.metadata.deletion_timestamp.is_none()
        && pod.spec.priority >= EXPENDABLE_PRIORITY_CUTOFF
}

/// Whether a drain waits for a pod. A node that is not Ready never confirms that a pod has
/// terminated.
pub fn delays_removal(pod: &Pod, node: &Node, now: Timestamp) -> bool {
    let is_overdue =
        |deadline| !node.status.is_ready || has_elapsed(deadline, TERMINATION_SLACK, now);
    !is_node_bound(pod) && !pod.metadata.deletion_timestamp.is_some_and(is_overdue)
}

/// Why a node must not be removed, regardless of its pods.
pub fn node_blocker(node: &Node) -> Option<String> {
    if node.metadata.annotations.get(SCALE_DOWN_DISABLED).is_some_and(|value| value == "true") {
        return Some(format!("it has the annotation {SCALE_DOWN_DISABLED}"));
    }
    node.metadata
        .labels
        .contains_key(CONTROL_PLANE)
        .then(|| "it is a control-plane node".to_owned())
}

fn safe_to_evict(pod: &Pod) -> Option<bool> {
    pod.metadata.annotations.get(SAFE_TO_EVICT)?.parse().ok()
}

fn blocked_by(pod: &Pod, reason: &str) -> Option<String> {
    Some(format!("pod {}/{} {reason}", pod.metadata.namespace, pod.metadata.name))
}

/// Why a pod must not be evicted, based on its own fields.
pub fn pod_blocker(pod: &Pod) -> Option<String> {
    let safe_volumes = pod.metadata.annotations.get(SAFE_VOLUMES).map_or("", String::as_str);
    let is_safe = |volume: &str| safe_volumes.split(',').any(|safe| safe.trim() == volume);
    match safe_to_evict(pod) {
        _ if !needs_rescheduling(pod) => None,
        Some(true) => None,
        Some(false) => blocked_by(pod, &format!("has the annotation {SAFE_TO_EVICT}=false")),
        None if pod.metadata.controller().is_none() => blocked_by(pod, "has no controller"),
        None => {
            let volume = pod.spec.local_volumes.iter().find(|volume| !is_safe(volume))?;
            blocked_by(pod, &format!("has local storage in the volume {volume}"))
        }
    }
}

/// Why a pod must stay for its gang: evicting one pod interrupts them all.
pub fn gang_blocker(pod: &Pod, cluster: &Cluster) -> Option<String> {
    let group = cluster
        .groups
        .get(&pod_group_key(pod)?)
        .filter(|group| group.min_count > 1 && safe_to_evict(pod) != Some(true))?;
    blocked_by(pod, &format!("belongs to the gang {}", group.metadata.name))
}

/// Why PodDisruptionBudgets keep a drain from starting. Once it has started, the eviction API
/// enforces them.
pub fn budget_blocker(pod: &Pod, cluster: &Cluster) -> Option<String> {
    let namespace = &pod.metadata.namespace;
    let in_namespace = cluster
        .budgets
        .range((namespace.clone(), String::new())..)
        .take_while(|(key, _)| key.0 == *namespace);
    let budgets: Vec<_> =
        in_namespace.map(|(_, budget)| budget).filter(|budget| budget.protects(pod)).collect();
    if let Some(budget) = budgets.iter().find(|budget| budget.disruptions_allowed < 1) {
        return blocked_by(
            pod,
            &format!("is protected by the PodDisruptionBudget {}", budget.metadata.name),
        );
    }
    let is_unprotected =
        namespace == "kube-system" && budgets.is_empty() && safe_to_evict(pod) != Some(true);
    blocked_by(pod, "is a system pod without a PodDisruptionBudget").filter(|_| is_unprotected)
}

/// Returns a reason to keep the node if it holds a volume whose data would be lost. No annotation
/// overrides this.
pub fn volume_blocker(node: &Node, cluster: &Cluster) -> Option<String> {
    let mut volumes = cluster.volumes.values().filter_map(|volume| volume.on_node.as_ref());
    let volume = volumes
        .find(|volume| volume.placement.includes(&node.metadata.name, &node.metadata.labels))?;
    Some(format!("it holds {volume}"))
}
