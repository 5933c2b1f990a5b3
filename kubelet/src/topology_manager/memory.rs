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
    AdmissionError, Hints, Nodes, bit, hints,
    numa::{Amounts, Node},
    numbers,
};
use crate::{
    cpu_manager::topology,
    disk,
    pods::{
        config::qos_class,
        enums::{ContainerType, QosClass},
        model,
    },
};

const FILE: &str = "memory.json";
const MEMORY: &str = "memory";

/// A container's memory assignment and its NUMA nodes.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Block {
    nodes: Nodes,
    amounts: Amounts,
}

/// Assignments by pod UID and container name.
type Assignments = BTreeMap<String, BTreeMap<String, Block>>;

/// Tracks memory assignments on all NUMA nodes.
pub struct MemoryManager {
    file: PathBuf,
    /// Allocatable memory per NUMA node; empty under the `None` policy.
    nodes: BTreeMap<u32, Amounts>,
    held: Mutex<Assignments>,
}

impl MemoryManager {
    /// Creates the manager and loads its checkpoint. `reserved` is the system's memory per NUMA
    /// node; `None` disables pinning.
    pub fn new(root: &Path, machine: &[Node], reserved: Option<&BTreeMap<u32, Amounts>>) -> Self {
        let file = root.join(FILE);
        let Some(reserved) = reserved else {
            return Self { file, nodes: BTreeMap::new(), held: Mutex::default() };
        };
        let left = |node: &Node| {
            let kept = |kind: &String| {
                reserved.get(&node.id).and_then(|kept| kept.get(kind)).copied().unwrap_or(0)
            };
            (
                node.id,
                node.amounts
                    .iter()
                    .map(|(kind, all)| (kind.clone(), all.saturating_sub(kept(kind))))
                    .collect(),
            )
        };
        let held = disk::read(&file).unwrap_or_else(|error| {
            tracing::error!(
                %error,
                "cannot read the memory assignments; restart the pods that have pinned memory",
            );
            None
        });
        Self {
            file,
            nodes: machine.iter().map(left).collect(),
            held: Mutex::new(held.unwrap_or_default()),
        }
    }

    /// The containers' total memory and huge page requests that must be pinned; empty if pinning
    /// does not apply.
    pub fn wanted<'a>(
        &self,
        pod: &Pod,
        containers: impl Iterator<Item = &'a ContainerSpec>,
    ) -> Amounts {
        let mut wanted = Amounts::new();
        if self.nodes.is_empty() || qos_class(pod) != QosClass::Guaranteed {
            return wanted;
        }
        // Regular init containers are not counted, because they exit before the app containers
        // start.
        for spec in containers.filter(|spec| {
            model::container_type(pod, &spec.name) == ContainerType::Regular
                || model::is_sidecar(spec)
        }) {
            let resources = spec.resources.as_ref();
            let all = [
                resources.and_then(|own| own.limits.as_ref()),
                resources.and_then(|own| own.requests.as_ref()),
            ];
            let requested: BTreeMap<_, _> = all.into_iter().flatten().flatten().collect();
            for (kind, amount) in requested
                .into_iter()
                .filter(|(kind, _)| *kind == MEMORY || kind.starts_with("hugepages-"))
            {
                let bytes = amount
                    .0
                    .parse::<Quantity>()
                    .ok()
                    .and_then(|amount| u64::try_from(amount.whole()).ok());
                *wanted.entry(kind.clone()).or_default() += bytes.unwrap_or(0);
            }
        }
        wanted.retain(|_, bytes| *bytes > 0);
        wanted
    }

    /// The sets of NUMA nodes that can satisfy `wanted`.
    pub fn hints(&self, wanted: &Amounts) -> Hints {
        let held = self.held.lock();
        let blocks = || held.values().flat_map(BTreeMap::values);
        let all = |nodes: Nodes, kind: &String| -> u64 {
            numbers(nodes).filter_map(|node| self.nodes.get(&node)?.get(kind)).sum()
        };
        let has = |nodes| u64::from(wanted.iter().all(|(kind, bytes)| all(nodes, kind) >= *bytes));
        let has_left = |nodes| {
            let taken = |kind: &String| -> u64 {
                blocks()
                    .filter(|block| block.nodes == nodes)
                    .filter_map(|block| block.amounts.get(kind))
                    .sum()
            };
            let is_free = blocks().all(|block| block.nodes == nodes || block.nodes & nodes == 0);
            let is_enough = |(kind, bytes): (&String, &u64)| {
                all(nodes, kind).saturating_sub(taken(kind)) >= *bytes
            };
            u64::from(is_free && wanted.iter().all(is_enough))
        };
        hints(self.nodes.keys().copied().map(bit).fold(0, |all, node| all | node), 1, has, has_left)
    }

    /// Assigns memory to a container, preferring the NUMA nodes in `near`.
    pub fn allocate(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        near: Option<Nodes>,
    ) -> Result<(), AdmissionError> {
        let amounts = self.wanted(pod, std::iter::once(spec));
        if amounts.is_empty() || self.of(model::uid(pod), &spec.name).is_some() {
            return Ok(());
        }
        let near = near.unwrap_or(0);
        // Prefer the topology manager's set, then its supersets, then the smallest set.
        let nodes = self.hints(&amounts).into_iter().map(|hint| hint.nodes);
        let nodes = nodes
            .min_by_key(|nodes| (*nodes != near, nodes & near != near, nodes.count_ones(), *nodes));
        let nodes = nodes.ok_or_else(|| {
            AdmissionError::unexpected("[memorymanager] failed to find the default preferred hint")
        })?;
        let mut held = self.held.lock();
        held.entry(model::uid(pod).to_owned())
            .or_default()
            .insert(spec.name.clone(), Block { nodes, amounts });
        self.record(&held);
        Ok(())
    }

    /// The container's NUMA nodes in `cpuset.mems` format; `None` if it is not pinned.
    pub fn of(&self, pod: &str, container: &str) -> Option<String> {
        let held = self.held.lock();
        let nodes = held.get(pod)?.get(container)?.nodes;
        Some(topology::list(&numbers(nodes).collect()))
    }

    /// A container's assignment, for the PodResources API.
    pub fn held_by(&self, pod: &str, container: &str) -> Vec<ContainerMemory> {
        let held = self.held.lock();
        held.get(pod)
            .and_then(|own| own.get(container))
            .map(|block| container_memory(block.nodes, &block.amounts))
            .unwrap_or_default()
    }

    /// The allocatable memory, for the PodResources API.
    pub fn allocatable(&self) -> Vec<ContainerMemory> {
        self.nodes
            .iter()
            .flat_map(|(node, amounts)| container_memory(bit(*node), amounts))
            .collect()
    }

    /// Releases the assignments of a terminated pod.
    pub fn release(&self, pod: &str) {
        self.keep(|other| other != pod);
    }

    /// Releases the assignments of all pods for which `is_there` returns false.
    pub fn keep(&self, is_there: impl Fn(&str) -> bool) {
        let mut held = self.held.lock();
        let before = held.len();
        held.retain(|pod, _| is_there(pod));
        if held.len() != before {
            self.record(&held);
        }
    }

    /// Whether a pod has pinned memory.
    pub fn has(&self, pod: &str) -> bool {
        self.held.lock().contains_key(pod)
    }

    fn record(&self, held: &Assignments) {
        if let Err(error) = disk::replace(&self.file, held) {
            tracing::error!(%error, "cannot save the memory assignments");
        }
    }
}

fn container_memory(nodes: Nodes, amounts: &Amounts) -> Vec<ContainerMemory> {
    let nodes: Vec<_> = numbers(nodes).map(|node| NumaNode { id: node.into() }).collect();
    let one = |(kind, bytes): (&String, &u64)| ContainerMemory {
        memory_type: kind.clone(),
        size: *bytes,
        topology: Some(TopologyInfo { nodes: nodes.clone() }),
    };
    amounts.iter().map(one).collect()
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
        let give = |uid: &str, amount: &str, near| {
            let pod = pod(uid, amount);
            memory
                .allocate(&pod, &model::containers(&pod)[0], near)
                .map(|()| memory.of(uid, "a").unwrap())
        };
        assert_eq!(give("1", "5Mi", None).unwrap(), "0");
        assert_eq!(
            give("2", "5Mi", Some(0b100)).unwrap(),
            "2",
            "the topology manager's NUMA node is preferred"
        );
        assert_eq!(
            give("3", "5Mi", Some(0b1)).unwrap(),
            "1",
            "the preferred NUMA node has too little free memory"
        );
        assert!(
            give("4", "12Mi", None).unwrap_err().message.contains("failed to find"),
            "every NUMA node has a single-node allocation"
        );
        memory.release("3");
        memory.release("2");
        assert_eq!(give("4", "12Mi", None).unwrap(), "1-2");
        assert_eq!(
            give("5", "6Mi", None).unwrap(),
            "1-2",
            "NUMA nodes in use as a set cannot be assigned individually"
        );
        assert!(give("6", "3Mi", None).is_err());
        let next = MemoryManager::new(root.path(), &machine, Some(&reserved));
        assert_eq!(
            (next.of("4", "a").as_deref(), next.held_by("4", "a")[0].size),
            (Some("1-2"), 12 << 20)
        );
        assert_eq!(next.allocatable()[0].size, 6 << 20);
        let free = MemoryManager::new(root.path(), &machine, None);
        let pod = pod("7", "1Mi");
        assert!(
            free.wanted(&pod, model::containers(&pod).iter()).is_empty(),
            "the memory manager is disabled"
        );
    }
}
