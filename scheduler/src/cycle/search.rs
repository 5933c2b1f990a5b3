//! Finds feasible nodes for a pod: checks nodes in turn until enough of them fit.

use std::collections::BTreeSet;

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

/// The result of a search. Nodes are identified by their index in the input.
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
    /// Cluster-wide state, computed only if the pod depends on it.
    pub global: Global<'a>,
}

/// Filters nodes, beginning at `start`. Fails if a filter returns an error that aborts the whole search.
pub fn search<'a>(
    pod: &Pod,
    nodes: &[(usize, &'a NodeInfo)],
    start: usize,
    cluster: &Cluster,
    shape: &'a mut Shape,
) -> Result<Found<'a>, Rejection> {
    let names = pod.spec.node_affinity.names();
    let (candidates, left_out) = candidates(pod, nodes, names.as_ref(), start);
    let wanted = wanted(nodes.len());
    let mut results = FilterResults { fitting: Vec::with_capacity(wanted), refusals: Vec::new(), looked: 0 };
    let together = nodes.iter().any(|(_, info)| info.with_affinity > 0) || shape.subject.needs_global_state();
    if together {
        // Each node's result depends on the pods of all other nodes.
        for (slot, info) in nodes {
            refresh(shape, *slot, info, cluster)?;
        }
    } else {
        // Evaluate nodes lazily, only until enough are feasible.
        for index in candidates.iter().copied() {
            if results.fitting.len() >= wanted {
                break;
            }
            let (slot, info) = nodes[index];
            refresh(shape, slot, info, cluster)?;
            results.add(index, filter_with_nominated_pods(pod, &shape.subject, info, cluster, shape.local(slot), None));
        }
    }
    let shape = &*shape;
    let mut global = Global::default();
    if together {
        global = Global::of(&shape.subject, nodes.iter().map(|(slot, info)| (*info, shape.local(*slot))));
        for index in candidates {
            if results.fitting.len() >= wanted {
                break;
            }
            let (slot, info) = nodes[index];
            results.add(index, filter_with_nominated_pods(pod, &shape.subject, info, cluster, shape.local(slot), Some(&global)));
        }
    }
    let FilterResults { fitting, refusals, looked } = results;
    Ok(Found { shape, fitting, refusals, left_out, evaluated: looked, global })
}

/// The filter results so far.
struct FilterResults {
    fitting: Vec<usize>,
    refusals: Vec<(usize, Rejection)>,
    looked: usize,
}

impl FilterResults {
    fn add(&mut self, index: usize, refusal: Option<Rejection>) {
        self.looked += 1;
        match refusal {
            None => self.fitting.push(index),
            Some(refusal) => self.refusals.push((index, refusal)),
        }
    }
}

/// Re-evaluates a node if it has changed. Fails if its rejection aborts the search.
fn refresh(shape: &mut Shape, slot: usize, info: &NodeInfo, cluster: &Cluster) -> Result<(), Rejection> {
    shape.refresh(slot, info, cluster);
    let last_word = shape.local(slot).late.as_ref().filter(|refusal| refusal.everywhere);
    last_word.map_or(Ok(()), |refusal| Err(refusal.clone()))
}

/// Returns the node indexes to evaluate (the nominated node first, then circularly from `start`) and the number skipped.
fn candidates(pod: &Pod, nodes: &[(usize, &NodeInfo)], names: Option<&BTreeSet<&str>>, start: usize) -> (Vec<usize>, usize) {
    let nominated = &pod.status.nominated_node_name;
    let first = if nominated.is_empty() { None } else { nodes.iter().position(|(_, info)| info.name() == nominated) };
    let around = (0..nodes.len()).map(|offset| (start + offset) % nodes.len()).filter(|index| Some(*index) != first);
    let all: Vec<usize> = first.into_iter().chain(around).collect();
    let Some(names) = names else { return (all, 0) };
    let kept: Vec<usize> = all.into_iter().filter(|index| names.contains(nodes[*index].1.name())).collect();
    let left_out = nodes.len() - kept.len();
    (kept, left_out)
}

/// Filters a node both with and without its nominated pods of equal or higher priority. Returns the first rejection.
fn filter_with_nominated_pods(
    pod: &Pod,
    subject: &PodContext,
    info: &NodeInfo,
    cluster: &Cluster,
    local: &Local,
    global: Option<&Global<'_>>,
) -> Option<Rejection> {
    let crowded = default_preemption::with_nominated_pods(pod, info, cluster);
    // Also check without the nominated pods, because the pod's affinity must not rely on a pod that is only nominated.
    let beside = crowded.and_then(|crowded| default_preemption::refusal(subject, info, &crowded, cluster, local, global));
    beside.or_else(|| global::refusal(subject, info, local, global))
}
