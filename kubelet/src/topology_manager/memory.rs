//! Memory manager: binds containers' memory to NUMA nodes under `memoryManagerPolicy: Static`.
//!
//! At admission, a container of a Guaranteed pod gets its memory and huge pages from the fewest
//! NUMA nodes that have enough free. All other containers may use any NUMA node.
//! Invariant: NUMA nodes that one container uses as a set are not assigned individually or as part
//! of a different set.
//!
//! <https://kubernetes.io/docs/tasks/administer-cluster/memory-manager/>

use std::{
    collections::BTreeMap,
    path::{Path, PathBuf},
};

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_api::quantity::Quantity;
use kontiki_proto::podresources::{ContainerMemory, NumaNode, TopologyInfo};
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use super::{
    AdmissionError, Hints, NumaMask, hints, node_ids, node_mask,
    numa::{Amounts, Node},
};
use crate::{
    cpu_manager::topology,
    disk, lasting_failures,
    pods::{
        config::qos_class,
        enums::{ContainerType, QosClass},
        model,
    },
};

const CHECKPOINT_FILE: &str = "memory.json";
const MEMORY: &str = "memory";

/// A container's memory assignment and its NUMA nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Block {
    nodes: NumaMask,
    amounts: Amounts,
}

/// Assignments by pod UID and container name.
type Assignments = BTreeMap<String, BTreeMap<String, Block>>;

/// Tracks memory assignments on all NUMA nodes.
pub struct MemoryManager {
    file: PathBuf,
    /// Allocatable memory per NUMA node; empty under the `None` policy.
    nodes: BTreeMap<u32, Amounts>,
    assignments: Mutex<Assignments>,
}

impl MemoryManager {
    /// Creates the manager and loads its checkpoint. `reserved` is the system's memory per NUMA
    /// node; `None` disables pinning.
    pub fn new(root: &Path, machine: &[Node], reserved: Option<&BTreeMap<u32, Amounts>>) -> Self {
        let file = root.join(CHECKPOINT_FILE);
        let Some(reserved) = reserved else {
            return Self { file, nodes: BTreeMap::new(), assignments: Mutex::default() };
        };
        let allocatable = |node: &Node| {
            let reserved_amount = |resource: &String| {
                reserved
                    .get(&node.id)
                    .and_then(|reserved_amount| reserved_amount.get(resource))
                    .copied()
                    .unwrap_or(0)
            };
            (
                node.id,
                node.amounts
                    .iter()
                    .map(|(resource, total)| {
                        (resource.clone(), total.saturating_sub(reserved_amount(resource)))
                    })
                    .collect(),
            )
        };
        let assignments = disk::read(&file).unwrap_or_else(|error| {
            tracing::error!(
                %error,
                "cannot read the memory assignments; restart the pods that have pinned memory",
            );
            None
        });
        Self {
            file,
            nodes: machine.iter().map(allocatable).collect(),
            assignments: Mutex::new(assignments.unwrap_or_default()),
        }
    }

    /// The containers' total memory and huge page requests that must be pinned; empty if pinning
    /// does not apply.
    pub fn requested_memory<'a>(
        &self,
        pod: &Pod,
        containers: impl Iterator<Item = &'a ContainerSpec>,
    ) -> Amounts {
        let mut total = Amounts::new();
        if self.nodes.is_empty() || qos_class(pod) != QosClass::Guaranteed {
            return total;
        }
        // Regular init containers are not counted, because they exit before the app containers
        // start.
        for spec in containers.filter(|spec| {
            model::container_type(pod, &spec.name) == ContainerType::Regular
                || model::is_sidecar(spec)
        }) {
            let resources = spec.resources.as_ref();
            let lists = [
                resources.and_then(|entry| entry.limits.as_ref()),
                resources.and_then(|entry| entry.requests.as_ref()),
            ];
            let requested: BTreeMap<_, _> = lists.into_iter().flatten().flatten().collect();
            for (resource, amount) in requested
                .into_iter()
                .filter(|(resource, _)| *resource == MEMORY || resource.starts_with("hugepages-"))
            {
                let bytes = amount
                    .0
                    .parse::<Quantity>()
                    .ok()
                    .and_then(|amount| u64::try_from(amount.value()).ok());
                *total.entry(resource.clone()).or_default() += bytes.unwrap_or(0);
            }
        }
        total.retain(|_, bytes| *bytes > 0);
        total
    }

    /// The sets of NUMA nodes that can satisfy `requested`.
    pub fn hints(&self, requested: &Amounts) -> Hints {
        let assignments = self.assignments.lock();
        let blocks = || assignments.values().flat_map(BTreeMap::values);
        let total = |nodes: NumaMask, resource: &String| -> u64 {
            node_ids(nodes).filter_map(|node| self.nodes.get(&node)?.get(resource)).sum()
        };
        let has_capacity = |nodes| {
            u64::from(requested.iter().all(|(resource, bytes)| total(nodes, resource) >= *bytes))
        };
        let has_free = |nodes| {
            let assigned = |resource: &String| -> u64 {
                blocks()
                    .filter(|block| block.nodes == nodes)
                    .filter_map(|block| block.amounts.get(resource))
                    .sum()
            };
            let is_free = blocks().all(|block| block.nodes == nodes || block.nodes & nodes == 0);
            let is_enough = |(resource, bytes): (&String, &u64)| {
                total(nodes, resource).saturating_sub(assigned(resource)) >= *bytes
            };
            u64::from(is_free && requested.iter().all(is_enough))
        };
        hints(
            self.nodes.keys().copied().map(node_mask).fold(0, |total, node| total | node),
            1,
            has_capacity,
            has_free,
        )
    }

    /// Assigns memory to a container, preferring the NUMA nodes in `affinity`.
    pub fn allocate(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        affinity: Option<NumaMask>,
    ) -> Result<(), AdmissionError> {
        let amounts = self.requested_memory(pod, std::iter::once(spec));
        if amounts.is_empty() || self.cpuset_mems(model::uid(pod), &spec.name).is_some() {
            return Ok(());
        }
        let affinity = affinity.unwrap_or(0);
        // Prefer the topology manager's set, then its supersets, then the smallest set.
        let nodes = self.hints(&amounts).into_iter().map(|hint| hint.nodes);
        let nodes = nodes.min_by_key(|nodes| {
            (*nodes != affinity, nodes & affinity != affinity, nodes.count_ones(), *nodes)
        });
        let nodes = nodes.ok_or_else(|| {
            AdmissionError::unexpected("[memorymanager] failed to find the default preferred hint")
        })?;
        self.assignments
            .lock()
            .entry(model::uid(pod).to_owned())
            .or_default()
            .insert(spec.name.clone(), Block { nodes, amounts });
        self.write_checkpoint();
        Ok(())
    }

    /// The container's NUMA nodes in `cpuset.mems` format; `None` if it is not pinned.
    pub fn cpuset_mems(&self, pod: &str, container: &str) -> Option<String> {
        let assignments = self.assignments.lock();
        let nodes = assignments.get(pod)?.get(container)?.nodes;
        Some(topology::format_list(&node_ids(nodes).collect()))
    }

    /// A container's assignment, for the PodResources API.
    pub fn allocated_to(&self, pod: &str, container: &str) -> Vec<ContainerMemory> {
        let assignments = self.assignments.lock();
        assignments
            .get(pod)
            .and_then(|entry| entry.get(container))
            .map(|block| container_memory(block.nodes, &block.amounts))
            .unwrap_or_default()
    }

    /// The allocatable memory, for the PodResources API.
    pub fn allocatable(&self) -> Vec<ContainerMemory> {
        self.nodes
            .iter()
            .flat_map(|(node, amounts)| container_memory(node_mask(*node), amounts))
            .collect()
    }

    /// Releases the assignments of a terminated pod.
    pub fn release(&self, pod: &str) {
        self.retain_pods(|other| other != pod);
    }

    /// Releases the assignments of all pods for which `is_kept` returns false.
    pub fn retain_pods(&self, is_kept: impl Fn(&str) -> bool) {
        let mut assignments = self.assignments.lock();
        let before = assignments.len();
        assignments.retain(|pod, _| is_kept(pod));
        let has_changed = assignments.len() != before;
        drop(assignments);
        if has_changed {
            self.write_checkpoint();
        }
    }

    /// Whether a pod has pinned memory.
    pub fn has_assignment(&self, pod: &str) -> bool {
        self.assignments.lock().contains_key(pod)
    }

    fn write_checkpoint(&self) {
        let write = |assignments: &Assignments| disk::replace(&self.file, assignments);
        let saved = disk::save_snapshot(&self.assignments, write);
        lasting_failures::ASSIGNMENTS.record("memory", &saved);
        if let Err(error) = saved {
            tracing::error!(%error, "cannot save the memory assignments");
        }
    }
}

fn container_memory(nodes: NumaMask, amounts: &Amounts) -> Vec<ContainerMemory> {
    let nodes: Vec<_> = node_ids(nodes).map(|node| NumaNode { id: node.into() }).collect();
    let convert = |(resource, bytes): (&String, &u64)| ContainerMemory {
        memory_type: resource.clone(),
        size: *bytes,
        topology: Some(TopologyInfo { nodes: nodes.clone() }),
    };
    amounts.iter().map(convert).collect()
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn memory_is_assigned_from_minimal_non_overlapping_numa_sets() {
        let root = tempfile::tempdir().unwrap();
        let node =
            |id| Node { id, amounts: [(MEMORY.to_owned(), 10 << 20)].into(), ..Node::default() };
        let machine: Vec<Node> = (0..3).map(node).collect();
        let reserved = [(0, [(MEMORY.to_owned(), 4 << 20)].into())].into();
        let memory = MemoryManager::new(root.path(), &machine, Some(&reserved));
        let pod = |uid: &str, amount: &str| -> Pod {
            let resources = json!({
                "limits": {"cpu": "1", "memory": amount},
                "requests": {"cpu": "1", "memory": amount},
            });
            let spec = json!({"containers": [{"name": "a", "resources": resources}]});
            serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).unwrap()
        };
        let allocate = |uid: &str, amount: &str, affinity| {
            let pod = pod(uid, amount);
            memory
                .allocate(&pod, &model::containers(&pod)[0], affinity)
                .map(|()| memory.cpuset_mems(uid, "a").unwrap())
        };
        assert_eq!(allocate("1", "5Mi", None).unwrap(), "0");
        assert_eq!(
            allocate("2", "5Mi", Some(0b100)).unwrap(),
            "2",
            "the topology manager's NUMA node is preferred"
        );
        assert_eq!(
            allocate("3", "5Mi", Some(0b1)).unwrap(),
            "1",
            "the preferred NUMA node has too little free memory"
        );
        assert!(
            allocate("4", "12Mi", None).unwrap_err().message.contains("failed to find"),
            "every NUMA node has a single-node allocation"
        );
        memory.release("3");
        memory.release("2");
        assert_eq!(allocate("4", "12Mi", None).unwrap(), "1-2");
        assert_eq!(
            allocate("5", "6Mi", None).unwrap(),
            "1-2",
            "NUMA nodes in use as a set cannot be assigned individually"
        );
        assert!(allocate("6", "3Mi", None).is_err());
        let next = MemoryManager::new(root.path(), &machine, Some(&reserved));
        assert_eq!(
            (next.cpuset_mems("4", "a").as_deref(), next.allocated_to("4", "a")[0].size),
            (Some("1-2"), 12 << 20)
        );
        assert_eq!(next.allocatable()[0].size, 6 << 20);
        let free = MemoryManager::new(root.path(), &machine, None);
        let pod = pod("7", "1Mi");
        assert!(
            free.requested_memory(&pod, model::containers(&pod).iter()).is_empty(),
            "the memory manager is disabled"
        );
    }
}
