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

/// Nodes below which all of them are looked at.
const SAMPLED_FROM: usize = 100;
/// Smallest part of the nodes, in percent, that is looked at.
const LEAST_PERCENT: usize = 5;

/// Nodes that must fit before the search ends.
#[must_use]
pub fn wanted(nodes: usize) -> usize {
    if nodes < SAMPLED_FROM {
        return nodes;
    }
    let percent = 50_usize.saturating_sub(nodes / 125).max(LEAST_PERCENT);
    (nodes * percent / 100).max(SAMPLED_FROM)
}

/// What came of a search. Nodes are told by their index.
pub struct Found<'a> {
    /// What each node said.
    pub shape: &'a Shape,
    /// Nodes that fit.
    pub fitting: Vec<usize>,
    /// Nodes that do not, and why.
    pub refusals: Vec<(usize, Rejection)>,
    /// Nodes that nobody asked, for the pod names others.
    pub left_out: usize,
    /// Nodes that were asked.
    pub looked: usize,
    /// What the whole cluster said, for a pod that depends on it.
    pub global: Global<'a>,
}

/// Asks nodes from `start` on. What one of them says may end the search: then nobody can tell where the pod fits.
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
    let mut asked = Asked { fitting: Vec::with_capacity(wanted), refusals: Vec::new(), looked: 0 };
    let together = nodes.iter().any(|(_, info)| info.with_affinity > 0) || shape.subject.looks_around();
    if together {
        // What one node says depends on what all others have.
        for (slot, info) in nodes {
            refresh(shape, *slot, info, cluster)?;
        }
    } else {
        // Nodes are looked at as far as the search goes.
        for index in candidates.iter().copied() {
            if asked.fitting.len() >= wanted {
                break;
            }
            let (slot, info) = nodes[index];
            refresh(shape, slot, info, cluster)?;
            asked.add(index, beside_nominated(pod, &shape.subject, info, cluster, shape.local(slot), None));
        }
    }
    let shape = &*shape;
    let mut global = Global::default();
    if together {
        global = Global::of(&shape.subject, nodes.iter().map(|(slot, info)| (*info, shape.local(*slot))));
        for index in candidates {
            if asked.fitting.len() >= wanted {
                break;
            }
            let (slot, info) = nodes[index];
            asked.add(index, beside_nominated(pod, &shape.subject, info, cluster, shape.local(slot), Some(&global)));
        }
    }
    let Asked { fitting, refusals, looked } = asked;
    Ok(Found { shape, fitting, refusals, left_out, looked, global })
}

/// What nodes have answered so far.
struct Asked {
    fitting: Vec<usize>,
    refusals: Vec<(usize, Rejection)>,
    looked: usize,
}

impl Asked {
    fn add(&mut self, index: usize, refusal: Option<Rejection>) {
        self.looked += 1;
        match refusal {
            None => self.fitting.push(index),
            Some(refusal) => self.refusals.push((index, refusal)),
        }
    }
}

/// Looks at a node again if it has changed; an error is what it says after which no other is asked.
fn refresh(shape: &mut Shape, slot: usize, info: &NodeInfo, cluster: &Cluster) -> Result<(), Rejection> {
    shape.refresh(slot, info, cluster);
    let last_word = shape.local(slot).late.as_ref().filter(|refusal| refusal.everywhere);
    last_word.map_or(Ok(()), |refusal| Err(refusal.clone()))
}

/// Indexes of the nodes to ask, in order: the one that room was made on first, then around from `start`. Also how many are left out.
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

/// Why a node will not do, even if every pod comes that room was made for there and that is as important.
fn beside_nominated(
    pod: &Pod,
    subject: &PodContext,
    info: &NodeInfo,
    cluster: &Cluster,
    local: &Local,
    global: Option<&Global<'_>>,
) -> Option<Rejection> {
    let crowded = default_preemption::crowded(pod, info, cluster);
    // Whoever comes may also be what the pod needs to be near to.
    let beside = crowded.and_then(|crowded| default_preemption::refusal(subject, info, &crowded, cluster, local, global));
    beside.or_else(|| global::refusal(subject, info, local, global))
}
