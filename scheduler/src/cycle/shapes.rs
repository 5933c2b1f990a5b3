//! The cache kept between scheduling cycles: each node's last result for each pod shape (a class of
//! equivalent pods).

use std::{collections::HashMap, sync::Arc};

use crate::{
    cluster::{Cluster, Generations},
    model::{Pod, pod::Shape as Key},
    plugins::{
        local::{Local, PodContext},
        pod_topology_spread,
    },
};

/// Cache capacity. The least recently used shape is evicted first.
const SHAPES_MAX: usize = 32;

/// An LRU cache of pod shapes.
#[derive(Default)]
pub struct Shapes {
    known: HashMap<Key, Shape>,
    clock: u64,
}

/// The cached results for one pod shape.
pub struct Shape {
    /// A representative pod, with its precomputed context.
    pub subject: PodContext,
    surroundings: Generations,
    workloads_generation: u64,
    used: u64,
    /// By node slot. Boxed, because a small workload is evaluated on few of the nodes.
    locals: Vec<Option<Box<Local>>>,
}

impl Shapes {
    /// Returns the entry for a pod's shape, creating it if it is missing or stale.
    pub fn of(&mut self, pod: &Arc<Pod>, cluster: &Cluster) -> &mut Shape {
        self.clock += 1;
        let surroundings = cluster.generations(pod);
        let stale = self.known.get(&pod.shape).is_none_or(|shape| {
            shape.surroundings != surroundings || shape.has_stale_spread(cluster)
        });
        if stale {
            if self.known.len() >= SHAPES_MAX
                && let Some(oldest) =
                    self.known.iter().min_by_key(|(_, shape)| shape.used).map(|(key, _)| *key)
            {
                self.known.remove(&oldest);
            }
            self.known.remove(&pod.shape);
        }
        let shape = self.known.entry(pod.shape).or_insert_with(|| Shape {
            subject: PodContext::new(Arc::clone(pod), cluster),
            surroundings,
            workloads_generation: 0,
            used: 0,
            locals: Vec::new(),
        });
        shape.used = self.clock;
        shape.workloads_generation = cluster.workloads_generation();
        if shape.locals.len() < cluster.slots() {
            shape.locals.resize_with(cluster.slots(), || None);
        }
        shape
    }
}

impl Shape {
    /// Whether a workload change has altered this shape's default topology spread constraints. Most
    /// workload changes do not, and discarding a shape means evaluating every node again.
    fn has_stale_spread(&self, cluster: &Cluster) -> bool {
        self.workloads_generation != cluster.workloads_generation()
            && pod_topology_spread::soft_constraints(&self.subject.pod, cluster)
                != self.subject.soft
    }

    /// Re-evaluates a node if its generation has changed; see [`Local::evaluate`].
    pub fn refresh(&mut self, slot: usize, cluster: &Cluster, is_related: bool) {
        let info = cluster.at(slot);
        if self.locals[slot].as_ref().is_none_or(|local| local.generation != info.generation) {
            self.locals[slot] =
                Some(Box::new(Local::evaluate(&self.subject, info, cluster, is_related)));
        }
    }

    /// Returns the result for a node that has been refreshed.
    pub fn local(&self, slot: usize) -> &Local {
        self.locals[slot]
            .as_deref()
            .unwrap_or_else(|| unreachable!("a node is refreshed before its result is read"))
    }
}
