//! Finds feasible nodes for a pod: checks nodes in turn until enough of them fit.

use super::result_cache::CachedResults;
use crate::{
    cluster::{Cluster, NodeInfo},
    model::Pod,
    plugins::{
        Rejection,
        cluster_counts::{self, ClusterCounts},
        default_preemption,
        node_result::{NodeResult, PodContext},
    },
};

/// In clusters smaller than this, all nodes are evaluated.
const MIN_FEASIBLE_NODES_TO_FIND: usize = 100;
/// Lower bound of the adaptive `percentageOfNodesToScore`.
const MIN_FEASIBLE_NODES_PERCENTAGE: usize = 5;

/// Returns the number of feasible nodes after which the search stops.
#[must_use]
pub fn feasible_nodes_to_find(nodes: usize) -> usize {
    if nodes < MIN_FEASIBLE_NODES_TO_FIND {
        return nodes;
    }
    let percent = 50_usize.saturating_sub(nodes / 125).max(MIN_FEASIBLE_NODES_PERCENTAGE);
    (nodes * percent / 100).max(MIN_FEASIBLE_NODES_TO_FIND)
}

/// The result of a search. Nodes are identified by their slot.
pub struct SearchResult<'a> {
    /// The cached per-node results.
    pub cached: &'a CachedResults,

    pub feasible: Vec<usize>,
    /// Rejected nodes, with the reasons.
    pub rejections: Vec<(usize, Rejection)>,
    /// Number of nodes skipped because the pod's node affinity restricts it to other nodes by name.
    pub excluded: usize,
    /// Number of nodes evaluated.
    pub evaluated: usize,

    pub cluster_counts: ClusterCounts<'a>,
}

/// Filters the nodes in the slots `candidates`. Fails if a filter returns an error that aborts the
/// whole search.
pub fn search<'a>(
    pod: &Pod,
    candidates: impl Iterator<Item = usize>,
    cluster: &'a Cluster,
    cached: &'a mut CachedResults,
) -> Result<SearchResult<'a>, Rejection> {
    let related = cached.context.related_nodes(cluster);
    // After this, any node with a stale result is unrelated.
    related.iter().for_each(|slot| cached.refresh(*slot, cluster, true));
    // A hard spread constraint also depends on the domains that have no matching pod.
    let counted_slots =
        if cached.context.hard.is_empty() { related.as_slice() } else { cluster.order() };
    counted_slots.iter().for_each(|slot| cached.refresh(*slot, cluster, false));
    let cluster_counts = ClusterCounts::new(
        &cached.context,
        counted_slots.iter().map(|slot| (cluster.node_at(*slot), cached.node_result(*slot))),
    );
    let names = pod.spec.node_affinity.names();
    let nodes_to_find = feasible_nodes_to_find(cluster.len());
    let mut feasible = Vec::with_capacity(nodes_to_find);
    let mut rejections = Vec::new();
    let mut excluded = 0;
    for slot in candidates {
        let info = cluster.node_at(slot);
        if names.as_ref().is_some_and(|names| !names.contains(info.name())) {
            excluded += 1;
            continue;
        }
        cached.refresh(slot, cluster, false);
        if let Some(rejection) =
            cached.node_result(slot).late_rejection.as_ref().filter(|rejection| rejection.is_fatal)
        {
            return Err(rejection.clone());
        }
        match filter_with_nominated_pods(
            pod,
            &cached.context,
            info,
            cluster,
            cached.node_result(slot),
            Some(&cluster_counts),
        ) {
            None => feasible.push(slot),
            Some(rejection) => rejections.push((slot, rejection)),
        }
        if feasible.len() >= nodes_to_find {
            break;
        }
    }
    Ok(SearchResult {
        cached,
        evaluated: feasible.len() + rejections.len(),
        feasible,
        rejections,
        excluded,
        cluster_counts,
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
    context: &PodContext,
    info: &NodeInfo,
    cluster: &Cluster,
    node_result: &NodeResult,
    cluster_counts: Option<&ClusterCounts<'_>>,
) -> Option<Rejection> {
    let with_nominated = default_preemption::with_nominated_pods(pod, info, cluster);
    // Also check without the nominated pods, because the pod's affinity must not rely on a pod that
    // is only nominated.
    let rejection_with_nominated = with_nominated.and_then(|with_nominated| {
        default_preemption::filter_modified_node(
            context,
            info,
            &with_nominated,
            cluster,
            node_result,
            cluster_counts,
        )
    });
    rejection_with_nominated
        .or_else(|| cluster_counts::first_rejection(context, info, node_result, cluster_counts))
}
