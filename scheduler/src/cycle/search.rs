//! Finds feasible nodes for a pod: checks nodes in turn until enough of them fit.

use super::shapes::Shape;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
    plugins::{
        Rejection, default_preemption,
        global::{self, Global},
        local::{Local, PodContext},
    },
};

/// In clusters smaller than this, all nodes are evaluated.
const SAMPLED_FROM: usize = 100;
/// Lower bound of the adaptive `percentageOfNodesToScore`.
const LEAST_PERCENT: usize = 5;

/// Returns the number of feasible nodes after which the search stops.
#[must_use]
pub fn wanted(nodes: usize) -> usize {
    if nodes < SAMPLED_FROM {
        return nodes;
    }
    let percent = 50_usize.saturating_sub(nodes / 125).max(LEAST_PERCENT);
    (nodes * percent / 100).max(SAMPLED_FROM)
}

/// The result of a search. Nodes are identified by their slot.
pub struct Found<'a> {
    /// The cached per-node results.
    pub shape: &'a Shape,
    /// Feasible nodes.
    pub fitting: Vec<usize>,
    /// Rejected nodes, with the reasons.
    pub refusals: Vec<(usize, Rejection)>,
    /// Number of nodes skipped because the pod's node affinity restricts it to other nodes by name.
    pub left_out: usize,
    /// Number of nodes evaluated.
    pub evaluated: usize,
    /// Cluster-wide state.
    pub global: Global<'a>,
}

/// Filters the nodes in the slots `candidates`. Fails if a filter returns an error that aborts the
/// whole search.
pub fn search<'a>(
    pod: &Pod,
    candidates: impl Iterator<Item = usize>,
    cluster: &'a Cluster,
    shape: &'a mut Shape,
) -> Result<Found<'a>, Rejection> {
    let related = shape.subject.related_nodes(cluster);
    // After this, any node with a stale result is unrelated.
    related.iter().for_each(|slot| shape.refresh(*slot, cluster, true));
    // A hard spread constraint also depends on the domains that have no matching pod.
    let summed = if shape.subject.hard.is_empty() { related.as_slice() } else { cluster.order() };
    summed.iter().for_each(|slot| shape.refresh(*slot, cluster, false));
    let global = Global::of(
        &shape.subject,
        summed.iter().map(|slot| (cluster.at(*slot), shape.local(*slot))),
    );
    let names = pod.spec.node_affinity.names();
    let wanted = wanted(cluster.len());
    let mut fitting = Vec::with_capacity(wanted);
    let mut refusals = Vec::new();
    let mut left_out = 0;
    for slot in candidates {
        let info = cluster.at(slot);
        if names.as_ref().is_some_and(|names| !names.contains(info.name())) {
            left_out += 1;
            continue;
        }
        shape.refresh(slot, cluster, false);
        if let Some(refusal) = shape.local(slot).late.as_ref().filter(|refusal| refusal.everywhere)
        {
            return Err(refusal.clone());
        }
        match filter_with_nominated_pods(
            pod,
            &shape.subject,
            info,
            cluster,
            shape.local(slot),
            Some(&global),
        ) {
            None => fitting.push(slot),
            Some(refusal) => refusals.push((slot, refusal)),
        }
        if fitting.len() >= wanted {
            break;
        }
    }
    Ok(Found {
        shape,
        evaluated: fitting.len() + refusals.len(),
        fitting,
        refusals,
        left_out,
        global,
    })
}

/// Iterates over the slots of all nodes: the nominated node first, then circularly from position
/// `start`.
pub fn candidates<'a>(
    pod: &Pod,
    cluster: &'a Cluster,
    start: usize,
) -> impl Iterator<Item = usize> + use<'a> {
    let first = cluster.slot_of(&pod.status.nominated_node_name);
    let (before, after) = cluster.order().split_at(start % cluster.order().len().max(1));
    first
        .into_iter()
        .chain(after.iter().chain(before).copied().filter(move |slot| Some(*slot) != first))
}

/// Filters a node both with and without its nominated pods of equal or higher priority. Returns the
/// first rejection.
fn filter_with_nominated_pods(
    pod: &Pod,
    subject: &PodContext,
    info: &NodeInfo,
    cluster: &Cluster,
    local: &Local,
    global: Option<&Global<'_>>,
) -> Option<Rejection> {
    let crowded = default_preemption::with_nominated_pods(pod, info, cluster);
    // Also check without the nominated pods, because the pod's affinity must not rely on a pod that
    // is only nominated.
    let beside = crowded.and_then(|crowded| {
        default_preemption::refusal(subject, info, &crowded, cluster, local, global)
    });
    beside.or_else(|| global::refusal(subject, info, local, global))
}
