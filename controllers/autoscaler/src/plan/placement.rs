//! Places pods in a simulation with the first-fit decreasing algorithm.
//!
//! Pods and nodes are ordered deterministically, so the next pass packs the same pods onto the
//! requested nodes and does not request more.

use kontiki_scheduler::model::condition::{ConditionReason, ConditionType};
use kontiki_scheduler::plugins::Rejection;
use std::{cmp::Reverse, collections::BTreeMap, sync::Arc};

use kontiki_scheduler::{
    cluster::{Cluster, GroupKey, Members, pod_group_key},
    model::Pod,
    simulation::Simulation,
};

use super::{EXPENDABLE_PRIORITY_CUTOFF, template::is_simulated};

/// Why a pod fits on no node of a simulation.
#[derive(Debug, thiserror::Error)]
pub enum PlacementError {
    #[error("{}", .0.reasons.join(", "))]
    Rejected(Rejection),
    #[error("the pod names other nodes")]
    RequiresOtherNodes,
}

/// The pods for which the scheduler found no node, in the order in which they are placed.
pub fn unschedulable_pods(pods: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
    let is_unschedulable = |pod: &&Arc<Pod>| {
        pod.spec.node_name.is_empty()
            && pod.metadata.deletion_timestamp.is_none()
            && !pod.is_terminal()
            && pod.spec.priority >= EXPENDABLE_PRIORITY_CUTOFF
            && pod
                .condition(ConditionType::PodScheduled)
                .is_some_and(|scheduled| scheduled.reason == ConditionReason::Unschedulable)
    };
    sort_for_packing(pods.iter().filter(is_unschedulable).cloned().collect())
}

/// Splits pending pods into the gangs that are below their minimum, by priority and age, and the
/// pods that are placed singly. Omits a gang that has too few pods.
pub fn split_gangs(
    cluster: &Cluster,
    pods: &[Arc<Pod>],
) -> (Vec<(GroupKey, Members)>, Vec<Arc<Pod>>) {
    let mut groups: BTreeMap<GroupKey, Members> = BTreeMap::new();
    let mut singles = pods.to_vec();
    singles.retain(|pod| {
        pod_group_key(pod).is_none_or(|key| {
            groups.entry(key).or_insert_with_key(|key| cluster.members(key)).needed == 0
        })
    });
    let mut gangs: Vec<_> = groups
        .into_iter()
        .filter(|(_, members)| (1..=members.pending.len()).contains(&members.needed))
        .collect();
    gangs.sort_by_key(|(_, members)| {
        (Reverse(members.priority()), members.pending[0].metadata.creation_timestamp)
    });
    (gangs, singles)
}

pub fn sort_for_packing(mut pods: Vec<Arc<Pod>>) -> Vec<Arc<Pod>> {
    let rank = |pod: &Pod| {
        Reverse((pod.spec.priority, pod.spec.requests.milli_cpu, pod.spec.requests.memory))
    };
    pods.sort_by(|a, b| (rank(a), &a.metadata.uid).cmp(&(rank(b), &b.metadata.uid)));
    pods
}

/// Places a pod on the first node that passes the scheduler's filters, preferring real nodes, and
/// returns the node's name. On failure, returns the rejection reason for the node named
/// `reported_node`.
pub fn place(
    simulation: &mut Simulation<'_>,
    pod: &Arc<Pod>,
    reported_node: &str,
) -> Result<String, PlacementError> {
    let mut unbound = Arc::clone(pod);
    if !pod.spec.node_name.is_empty() {
        Arc::make_mut(&mut unbound).spec.node_name.clear();
    }
    let filtered = simulation.filter(&unbound).map_err(PlacementError::Rejected)?;
    let first = filtered
        .feasible
        .iter()
        .map(|info| info.name())
        .min_by_key(|name| (is_simulated(name), *name));
    let Some(node) = first.map(str::to_owned) else {
        let rejection =
            filtered.rejected.into_iter().find(|(info, _)| info.name() == reported_node);
        return Err(rejection.map_or(PlacementError::RequiresOtherNodes, |(_, rejection)| {
            PlacementError::Rejected(rejection)
        }));
    };
    simulation.place(unbound, &node, Some(pod));
    Ok(node)
}

/// Places pending pods on the simulation's existing nodes, and returns the pods that remain
/// unschedulable.
pub fn place_pending(simulation: &mut Simulation<'_>, pods: &[Arc<Pod>]) -> Vec<Arc<Pod>> {
    // A nominated pod waits for preemption victims to terminate, and needs no new node.
    let (nominated, others): (Vec<_>, Vec<_>) = pods
        .iter()
        .partition(|pod| simulation.cluster().node(&pod.status.nominated_node_name).is_some());
    for pod in nominated {
        simulation.place(Arc::clone(pod), &pod.status.nominated_node_name, None);
    }
    let mut rejected_signatures = std::collections::HashSet::new();
    let mut fits = |pod: &Arc<Pod>| {
        let fits =
            !rejected_signatures.contains(&pod.signature) && place(simulation, pod, "").is_ok();
        if !fits {
            rejected_signatures.insert(pod.signature);
        }
        fits
    };
    others.into_iter().filter(|pod| !fits(pod)).cloned().collect()
}
