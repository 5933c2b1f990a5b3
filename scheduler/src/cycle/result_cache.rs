//! The cache kept between scheduling cycles: each node's last result for each pod signature (a
//! class of equivalent pods).

use std::{collections::HashMap, sync::Arc};

use crate::{
    cluster::{Cluster, Generations},
    model::{Pod, pod::PodSignature},
    plugins::{
        node_result::{NodeResult, PodContext},
        pod_topology_spread,
    },
};

/// Cache capacity. The least recently used signature is evicted first.
const SIGNATURES_MAX: usize = 32;

/// An LRU cache, by pod signature.
#[derive(Default)]
pub struct ResultCache {
    entries: HashMap<PodSignature, CachedResults>,
    clock: u64,
}

/// The cached results for one pod signature.
pub struct CachedResults {
    /// A representative pod, with its precomputed context.
    pub context: PodContext,
    generations: Generations,
    workloads_generation: u64,
    last_used: u64,
    /// By node slot. Boxed, because a small workload is evaluated on few of the nodes.
    node_results: Vec<Option<Box<NodeResult>>>,
}

impl ResultCache {
    /// Returns the entry for a pod's signature, creating it if it is missing or stale.
    pub fn entry(&mut self, pod: &Arc<Pod>, cluster: &Cluster) -> &mut CachedResults {
        self.clock += 1;
        let generations = cluster.generations(pod);
        let stale = self.entries.get(&pod.signature).is_none_or(|cached| {
            cached.generations != generations || cached.has_stale_spread(cluster)
        });
        if stale {
            if self.entries.len() >= SIGNATURES_MAX
                && let Some(oldest) = self
                    .entries
                    .iter()
                    .min_by_key(|(_, cached)| cached.last_used)
                    .map(|(key, _)| *key)
            {
                self.entries.remove(&oldest);
            }
            self.entries.remove(&pod.signature);
        }
        let cached = self.entries.entry(pod.signature).or_insert_with(|| CachedResults {
            context: PodContext::new(Arc::clone(pod), cluster),
            generations,
            workloads_generation: 0,
            last_used: 0,
            node_results: Vec::new(),
        });
        cached.last_used = self.clock;
        cached.workloads_generation = cluster.workloads_generation();
        if cached.node_results.len() < cluster.slot_count() {
            cached.node_results.resize_with(cluster.slot_count(), || None);
        }
        cached
    }
}

impl CachedResults {
    /// Whether a workload change has altered this signature's default topology spread constraints.
    /// Most workload changes do not, and discarding a signature means evaluating every node again.
    fn has_stale_spread(&self, cluster: &Cluster) -> bool {
        self.workloads_generation != cluster.workloads_generation()
            && pod_topology_spread::soft_constraints(&self.context.pod, cluster)
                != self.context.soft
    }

    /// Re-evaluates a node if its generation has changed; see [`NodeResult::evaluate`].
    pub fn refresh(&mut self, slot: usize, cluster: &Cluster, is_related: bool) {
        let info = cluster.node_at(slot);
        if self.node_results[slot]
            .as_ref()
            .is_none_or(|node_result| node_result.generation != info.generation)
        {
            self.node_results[slot] =
                Some(Box::new(NodeResult::evaluate(&self.context, info, cluster, is_related)));
        }
    }

    /// Returns the result for a node that has been refreshed.
    pub fn node_result(&self, slot: usize) -> &NodeResult {
        self.node_results[slot]
            .as_deref()
            .unwrap_or_else(|| unreachable!("a node is refreshed before its result is read"))
    }
}
