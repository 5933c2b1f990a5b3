//! Topology manager: aligns a container's devices, CPUs and memory on NUMA nodes according to
//! `topologyManagerPolicy`.
//!
//! Each requested resource provides hints: the sets of NUMA nodes that have enough of it
//! ([`hints`]). The result is the set that best suits all of them, if there is one. [`numa`]
//! describes the machine, and [`memory`] tracks memory assignments. Invariant: pods are admitted
//! one at a time, so resources that are free when a set is chosen are still free when they are
//! allocated.
//!
//! <https://kubernetes.io/docs/tasks/administer-cluster/topology-manager/>

pub mod memory;
pub mod numa;

use std::{collections::BTreeSet, fmt::Display, iter::successors};

use anyhow::bail;
use tokio::sync::{Mutex, MutexGuard};

use self::numa::Node;

/// A bitmask of NUMA nodes.
pub type NumaMask = u64;

/// A set of NUMA nodes that has enough of a resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Hint {
    pub nodes: NumaMask,
    /// Whether the set is of minimal size.
    pub is_preferred: bool,
}

/// The hints for one resource. Empty if no set of NUMA nodes has enough.
pub type Hints = Vec<Hint>;

/// The bitmask of a single NUMA node.
pub fn node_mask(node: u32) -> NumaMask {
    1_u64.checked_shl(node).unwrap_or(0)
}

/// The IDs of the NUMA nodes in a bitmask.
pub fn node_ids(nodes: NumaMask) -> impl Iterator<Item = u32> {
    (0..NumaMask::BITS).filter(move |node| nodes & node_mask(*node) != 0)
}

/// Computes the hints for `amount`. `capacity` and `free` return the total and the available amount
/// of a set of NUMA nodes.
pub fn hints(
    nodes: NumaMask,
    amount: u64,
    capacity: impl Fn(NumaMask) -> u64,
    free: impl Fn(NumaMask) -> u64,
) -> Hints {
    let first = Some(nodes).filter(|nodes| *nodes != 0);
    let combinations =
        || successors(first, move |last| Some((last - 1) & nodes).filter(|next| *next != 0));
    let min_size =
        combinations().filter(|nodes| capacity(*nodes) >= amount).map(u64::count_ones).min();
    let min_size = min_size.unwrap_or(nodes.count_ones());
    combinations()
        .filter(|nodes| free(*nodes) >= amount)
        .map(|nodes| Hint { nodes, is_preferred: nodes.count_ones() == min_size })
        .collect()
}

/// A failure to allocate a pod's resources at admission.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AdmissionError {
    /// CamelCase reason, as in Kubernetes.
    pub reason: &'static str,
    /// Matches Kubernetes' message.
    pub message: String,
}

impl AdmissionError {
    /// The error for a failed allocation that has no reason of its own.
    pub fn unexpected(cause: impl Display) -> Self {
        Self {
            reason: "UnexpectedAdmissionError",
            message: format!("Allocate failed due to {cause:#}, which is unexpected"),
        }
    }
}

/// `topologyManagerPolicy`: how strictly resources must be aligned.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Policy {
    /// No alignment.
    #[default]
    None,
    /// Aligns as well as possible, and always admits the pod.
    BestEffort,
    /// Admits the pod only if it fits on the minimum number of NUMA nodes that it would need on an
    /// idle machine.
    Restricted,
    /// Requires a single NUMA node.
    SingleNumaNode,
}

/// The topology manager's configuration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Config {
    pub policy: Policy,
    /// Whether the scope of alignment is the pod instead of each container.
    pub is_pod_scope: bool,
    /// `prefer-closest-numa-nodes`: among sets of equal size, prefer the one with the smallest
    /// distances.
    pub prefers_closest: bool,
    /// Maximum number of NUMA nodes, since the number of sets grows exponentially.
    pub nodes_max: usize,
}

impl Default for Config {
    fn default() -> Self {
        Self { policy: Policy::None, is_pod_scope: false, prefers_closest: false, nodes_max: 8 }
    }
}

/// Chooses NUMA nodes for containers.
pub struct TopologyManager {
    pub config: Config,
    numa_nodes: Vec<Node>,
    admission: Mutex<()>,
}

impl TopologyManager {
    /// Fails if a policy is set and the machine has more than `rules.nodes_max` NUMA nodes.
    pub fn new(rules: Config, machine: Vec<Node>) -> anyhow::Result<Self> {
        if rules.policy != Policy::None && machine.len() > rules.nodes_max {
            bail!("unsupported on machines with more than {} NUMA Nodes", rules.nodes_max);
        }
        Ok(Self { config: rules, numa_nodes: machine, admission: Mutex::default() })
    }

    /// Acquires the lock that serializes admission. Under the `None` policy, no lock is taken.
    pub async fn admission_lock(&self) -> Option<MutexGuard<'_, ()>> {
        if self.config.policy == Policy::None { None } else { Some(self.admission.lock().await) }
    }

    /// Merges the hints of all resources into one set of NUMA nodes; `None` if there is no
    /// affinity.
    pub fn merge_hints(&self, all_hints: &[Hints]) -> Result<Option<NumaMask>, AdmissionError> {
        let is_single = self.config.policy == Policy::SingleNumaNode;
        if self.config.policy == Policy::None || all_hints.is_empty() {
            return Ok(None);
        }
        let best = |hints: &Hints| -> BTreeSet<NumaMask> {
            let best = hints
                .iter()
                .filter(|hint| hint.is_preferred && (!is_single || hint.nodes.count_ones() == 1));
            best.map(|hint| hint.nodes).collect()
        };
        let common = all_hints
            .iter()
            .map(best)
            .reduce(|merged, preferred| &merged & &preferred)
            .unwrap_or_default();
        match common.into_iter().min_by_key(|nodes| self.sort_key(*nodes)) {
            None if self.config.policy != Policy::BestEffort => Err(AdmissionError {
                reason: "TopologyAffinityError",
                message: "Resources cannot be allocated with Topology locality".to_owned(),
            }),
            None => Ok(self.best_effort_affinity(all_hints)),
            best => Ok(best),
        }
    }

    /// The best-effort fallback when no preferred set is common to all hints. Picks a set whose
    /// size is close to the number of NUMA nodes that the most demanding resource needs.
    fn best_effort_affinity(&self, all_hints: &[Hints]) -> Option<NumaMask> {
        let all_hints = || all_hints.iter().filter(|hints| !hints.is_empty());
        let min_size = |hints: &Hints| hints.iter().map(|hint| hint.nodes.count_ones()).min();
        let requested = all_hints().filter_map(min_size).max()?;
        let merged = all_hints().fold(BTreeSet::from([NumaMask::MAX]), |merged, hints| {
            let shared =
                merged.iter().flat_map(|mask| hints.iter().map(move |hint| mask & hint.nodes));
            shared.filter(|nodes| *nodes != 0).collect()
        });
        merged.into_iter().min_by_key(|nodes| {
            let count = nodes.count_ones();
            (count > requested, requested.abs_diff(count), self.sort_key(*nodes))
        })
    }

    /// Sort key of a set: fewest NUMA nodes, then smallest distances, then lowest IDs.
    fn sort_key(&self, nodes: NumaMask) -> (u32, u64, NumaMask) {
        let applies = self.config.prefers_closest && self.config.policy != Policy::SingleNumaNode;
        let selected =
            || self.numa_nodes.iter().filter(|node| applies && nodes & node_mask(node.id) != 0);
        let distance =
            |from: &Node| -> u64 { selected().filter_map(|to| from.distances.get(&to.id)).sum() };
        (nodes.count_ones(), selected().map(distance).sum(), nodes)
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use super::*;

    fn manager(policy: Policy, prefers_closest: bool) -> TopologyManager {
        // Nodes 0 and 3 are adjacent, as are 1 and 2.
        let distances = |id: u32| {
            (0..4)
                .map(|to| {
                    (
                        to,
                        if to == id {
                            10
                        } else if to + id == 3 {
                            12
                        } else {
                            20
                        },
                    )
                })
                .collect()
        };
        let node = |id| Node { id, distances: distances(id), ..Node::default() };
        TopologyManager::new(
            Config { policy, prefers_closest, ..Config::default() },
            (0..4).map(node).collect(),
        )
        .unwrap()
    }

    /// Builds hints for `amount`, where every NUMA node has capacity `all` and node `i` has
    /// `free[i]` available.
    fn hints_for(amount: u64, all: u64, free: [u64; 4]) -> Hints {
        let count = |nodes: NumaMask, has: [u64; 4]| -> u64 {
            (0..)
                .zip(has)
                .filter(|(node, _)| nodes & node_mask(*node) != 0)
                .map(|(_, amount)| amount)
                .sum()
        };
        hints(0b1111, amount, |nodes| count(nodes, [all; 4]), |nodes| count(nodes, free))
    }

    #[test]
    fn resources_that_fit_one_numa_node_are_aligned_on_it() {
        let cpus = hints_for(2, 4, [1, 2, 4, 4]);
        let devices = hints_for(1, 1, [1, 0, 1, 1]);
        for policy in [Policy::BestEffort, Policy::Restricted, Policy::SingleNumaNode] {
            assert_eq!(
                manager(policy, false).merge_hints(&[cpus.clone(), devices.clone()]),
                Ok(Some(0b100)),
                "{policy:?}"
            );
        }
        assert_eq!(manager(Policy::None, false).merge_hints(&[cpus]), Ok(None));
        assert_eq!(
            manager(Policy::SingleNumaNode, false).merge_hints(&[]),
            Ok(None),
            "without hints there is no NUMA affinity"
        );
    }

    #[test]
    fn unalignable_resources_are_rejected_by_strict_policies() {
        let apart = [hints_for(2, 4, [4, 0, 0, 0]), hints_for(1, 1, [0, 1, 0, 0])];
        for policy in [Policy::Restricted, Policy::SingleNumaNode] {
            assert_eq!(
                manager(policy, false).merge_hints(&apart).unwrap_err().reason,
                "TopologyAffinityError",
                "{policy:?}"
            );
        }
        let chosen = manager(Policy::BestEffort, false).merge_hints(&apart).unwrap().unwrap();
        assert_eq!(chosen.count_ones(), 1, "best-effort falls back to a single NUMA node");
        let wide = [hints_for(6, 4, [4; 4])];
        assert_eq!(
            manager(Policy::Restricted, false).merge_hints(&wide),
            Ok(Some(0b11)),
            "the request exceeds one NUMA node's capacity"
        );
        assert!(manager(Policy::SingleNumaNode, false).merge_hints(&wide).is_err());
        assert_eq!(
            manager(Policy::Restricted, true).merge_hints(&wide),
            Ok(Some(0b110)),
            "adjacent NUMA nodes are preferred"
        );
    }

    #[test]
    fn too_many_numa_nodes_are_rejected_unless_policy_is_none() {
        let machine = || (0..9).map(|id| Node { id, ..Node::default() }).collect();
        assert!(TopologyManager::new(Config::default(), machine()).is_ok());
        let rules = Config { policy: Policy::BestEffort, ..Config::default() };
        assert!(TopologyManager::new(rules, machine()).is_err());
        assert!(TopologyManager::new(Config { nodes_max: 9, ..rules }, machine()).is_ok());
    }
}
