//! CPU manager: assigns exclusive CPUs to containers under `cpuManagerPolicy: static`.
//!
//! At admission, a container of a Guaranteed pod that requests whole CPUs gets CPUs that no other
//! pod runs on. All other containers share the rest. [`topology`] describes which CPUs are close to
//! each other. Invariant: a CPU is assigned to one container at a time, also across kubelet
//! restarts. Reserved CPUs are never assigned exclusively.
//!
//! <https://kubernetes.io/docs/tasks/administer-cluster/cpu-management-policies/#static-policy>

pub mod topology;

use std::{collections::BTreeMap, path::PathBuf, sync::Arc};

use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_api::quantity::Quantity;
use parking_lot::Mutex;

use self::topology::{Cpu, CpuSet};
use crate::{
    Options, disk, lasting_failures,
    pods::{
        config::qos_class,
        enums::{ContainerType, QosClass},
        model,
    },
    runtime::{ContainerState, RuntimeService},
    topology_manager::{AdmissionError, Hints, NumaMask, hints, node_mask, numa::Node},
};

const CHECKPOINT_FILE: &str = "processors.json";

/// The CPU manager policy and its options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Static policy: containers of Guaranteed pods that request whole CPUs get exclusive CPUs.
    pub is_static: bool,
    /// `full-pcpus-only`: allocate whole physical cores, so that no other container runs on the
    /// sibling threads.
    pub full_pcpus_only: bool,
    /// `strict-cpu-reservation`: exclude the reserved CPUs from the shared pool.
    pub strict_reservation: bool,
    /// `reservedSystemCPUs`, if set.
    pub reserved: Option<CpuSet>,
}

/// Exclusive CPU assignments, by pod UID and container name.
type Assignments = BTreeMap<String, BTreeMap<String, CpuSet>>;

/// Tracks the node's exclusive CPU assignments and the shared pool.
pub struct CpuManager {
    runtime: Arc<dyn RuntimeService>,
    file: PathBuf,
    policy: Policy,
    /// Empty under the `none` policy.
    all_cpus: Vec<Cpu>,
    /// CPUs that are never assigned exclusively.
    reserved: CpuSet,
    assignments: Mutex<Assignments>,
}

impl CpuManager {
    /// Creates the manager for the NUMA nodes in `machine`, restoring the assignments from the
    /// checkpoint file.
    pub fn new(options: &Options, machine: &[Node]) -> Self {
        let policy = options.configuration.cpu_policy.clone();
        let all_cpus = if policy.is_static { topology::read(machine) } else { Vec::new() };
        let file = options.root.join(CHECKPOINT_FILE);
        let assignments = if policy.is_static { disk::read(&file) } else { Ok(None) }
            .unwrap_or_else(|error| {
                tracing::error!(
                    %error,
                    "cannot read the CPU assignments; restart the pods that have exclusive CPUs",
                );
                None
            });
        let count: u64 =
            options.configuration.reserved.iter().map(|reserved| reserved.cpu_millis).sum();
        let count = usize::try_from(count.div_ceil(1000)).unwrap_or(usize::MAX);
        let reserved =
            policy.reserved.clone().or_else(|| topology::choose(&all_cpus, &ids(&all_cpus), count));
        let reserved = reserved.unwrap_or_else(|| ids(&all_cpus));
        let runtime = Arc::clone(&options.runtime);
        Self {
            runtime,
            file,
            policy,
            all_cpus,
            reserved,
            assignments: Mutex::new(assignments.unwrap_or_default()),
        }
    }

    /// The total number of exclusive CPUs that `containers` need.
    pub fn requested_cpus<'a>(
        &self,
        pod: &Pod,
        containers: impl Iterator<Item = &'a ContainerSpec>,
    ) -> usize {
        // Count only app containers and sidecars; ordinary init containers exit before the app
        // containers start.
        let long_running = containers.filter(|spec| {
            model::container_type(pod, &spec.name) == ContainerType::Regular
                || model::is_sidecar(spec)
        });
        if self.all_cpus.is_empty() {
            0
        } else {
            long_running.filter_map(|spec| exclusive_cpu_request(pod, spec)).sum()
        }
    }

    /// Topology hints: the sets of NUMA nodes that can supply `count` CPUs.
    pub fn hints(&self, count: usize) -> Hints {
        let free = self.free_cpus(&self.assignments.lock());
        let ids = ids(&self.all_cpus);
        let count_on = |nodes: NumaMask, set: &CpuSet| {
            u64::try_from(self.on_numa_nodes(nodes, set).len()).unwrap_or(u64::MAX)
        };
        let nodes = self.all_cpus.iter().fold(0, |nodes, cpu| nodes | node_mask(cpu.node));
        hints(
            nodes,
            u64::try_from(count).unwrap_or(u64::MAX),
            |nodes| count_on(nodes, &ids),
            |nodes| count_on(nodes, &free),
        )
    }

    /// Assigns exclusive CPUs to a container, preferring the NUMA nodes in `affinity`.
    pub fn allocate(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        affinity: Option<NumaMask>,
    ) -> Result<(), AdmissionError> {
        let count = self.requested_cpus(pod, std::iter::once(spec));
        if count == 0 || !self.exclusive_cpus(model::uid(pod), &spec.name).is_empty() {
            return Ok(());
        }
        let mut assignments = self.assignments.lock();
        let free = self.free_cpus(&assignments);
        let threads = topology::threads_per_core(&self.all_cpus);
        let unaligned = |message: String| AdmissionError {
            reason: "SMTAlignmentError",
            message: format!("SMT Alignment Error: {message}"),
        };
        if self.policy.full_pcpus_only && !count.is_multiple_of(threads) {
            return Err(unaligned(format!(
                "requested {count} cpus not multiple cpus per core = {threads}"
            )));
        }
        if self.policy.full_pcpus_only && free.len() < count {
            let available = free.len();
            return Err(unaligned(format!(
                "not enough free physical CPUs: available physical CPUs = {available}, requested \
                 CPUs = {count}, CPUs per core = {threads}"
            )));
        }
        let aligned =
            affinity.map_or_else(|| free.clone(), |affinity| self.on_numa_nodes(affinity, &free));
        let rest: CpuSet = free.difference(&aligned).copied().collect();
        let assigned = match topology::choose(&self.all_cpus, &aligned, count) {
            Some(assigned) => Some(assigned),
            None => topology::choose(&self.all_cpus, &rest, count - aligned.len())
                .map(|rest| &aligned | &rest),
        };
        let assigned = assigned.ok_or_else(|| {
            let available = free.len();
            AdmissionError::unexpected(format!(
                "not enough cpus available to satisfy request: requested={count}, \
                 available={available}"
            ))
        })?;
        assignments
            .entry(model::uid(pod).to_owned())
            .or_default()
            .insert(spec.name.clone(), assigned);
        Ok(())
    }

    /// The CPUs in `set` that belong to the given NUMA nodes.
    fn on_numa_nodes(&self, nodes: NumaMask, set: &CpuSet) -> CpuSet {
        let is_on_nodes = |cpu: &&Cpu| nodes & node_mask(cpu.node) != 0 && set.contains(&cpu.id);
        self.all_cpus.iter().filter(is_on_nodes).map(|cpu| cpu.id).collect()
    }

    /// The CPUs that are still available for exclusive assignment.
    fn free_cpus(&self, assignments: &Assignments) -> CpuSet {
        let free: CpuSet =
            self.unassigned(assignments).difference(&self.reserved).copied().collect();
        if self.policy.full_pcpus_only {
            topology::free_full_cores(&self.all_cpus, &free)
        } else {
            free
        }
    }

    /// The container's cpuset, or `None` if it is unrestricted.
    pub fn cpuset(&self, pod: &str, container: &str) -> Option<String> {
        if self.all_cpus.is_empty() {
            return None;
        }
        let assignments = self.assignments.lock();
        let assigned = assignments.get(pod).and_then(|assigned| assigned.get(container));
        Some(topology::format_list(
            &assigned.cloned().unwrap_or_else(|| self.shared_pool(&assignments)),
        ))
    }

    /// The container's exclusive CPUs.
    pub fn exclusive_cpus(&self, pod: &str, container: &str) -> CpuSet {
        self.assignments
            .lock()
            .get(pod)
            .and_then(|assigned| assigned.get(container))
            .cloned()
            .unwrap_or_default()
    }

    /// All CPUs that are eligible for exclusive assignment.
    pub fn allocatable(&self) -> CpuSet {
        ids(&self.all_cpus).difference(&self.reserved).copied().collect()
    }

    /// Whether a pod has exclusive CPUs.
    pub fn has_assignment(&self, pod: &str) -> bool {
        self.assignments.lock().contains_key(pod)
    }

    /// Releases the CPUs of a pod whose containers have terminated.
    pub async fn release(&self, pod: &str) {
        if self.assignments.lock().remove(pod).is_some() {
            self.checkpoint_and_reconcile().await;
        }
    }

    /// Releases the CPUs of pods for which `is_kept` is false, and updates the cpusets of running
    /// containers.
    pub async fn retain_pods(&self, is_kept: impl Fn(&str) -> bool) {
        if !self.all_cpus.is_empty() {
            self.assignments.lock().retain(|pod, _| is_kept(pod));
            self.checkpoint_and_reconcile().await;
        }
    }

    /// Updates the cpuset of a container that was started with `started_with`, if its assignment
    /// has changed since.
    pub async fn reconcile_container(
        &self,
        id: &str,
        pod: &str,
        container: &str,
        started_with: Option<&str>,
    ) {
        if let Some(current) =
            self.cpuset(pod, container).filter(|current| Some(current.as_str()) != started_with)
        {
            self.set_cpuset(id, &current).await;
        }
    }

    /// The CPUs that are not assigned exclusively.
    fn unassigned(&self, assignments: &Assignments) -> CpuSet {
        let exclusive: CpuSet =
            assignments.values().flat_map(BTreeMap::values).flatten().copied().collect();
        ids(&self.all_cpus).difference(&exclusive).copied().collect()
    }

    /// The shared pool, used by containers without exclusive CPUs.
    fn shared_pool(&self, assignments: &Assignments) -> CpuSet {
        let unassigned = self.unassigned(assignments);
        let free: CpuSet = unassigned.difference(&self.reserved).copied().collect();
        if self.policy.strict_reservation && !free.is_empty() { free } else { unassigned }
    }

    /// Checkpoints the assignments and updates the cpusets of running containers.
    pub async fn checkpoint_and_reconcile(&self) {
        let saved = disk::save_snapshot(&self.assignments, |assignments| {
            disk::replace(&self.file, assignments)
        });
        lasting_failures::ASSIGNMENTS.record("CPUs", &saved);
        if let Err(error) = saved {
            tracing::error!(%error, "cannot save the CPU assignments");
        }
        for container in self.runtime.list_containers().await.unwrap_or_default() {
            let pod = container
                .labels
                .get("io.kubernetes.pod.uid")
                .map(String::as_str)
                .unwrap_or_default();
            if container.state == ContainerState::Running
                && let Some(cpus) = self.cpuset(pod, &container.name)
            {
                self.set_cpuset(&container.id, &cpus).await;
            }
        }
    }

    async fn set_cpuset(&self, id: &str, cpus: &str) {
        if let Err(error) = self.runtime.set_container_cpuset(id, cpus).await {
            // The container may have exited.
            tracing::debug!(container = id, cpus, %error, "cannot update a container's cpuset");
        }
    }
}

fn ids(all_cpus: &[Cpu]) -> CpuSet {
    all_cpus.iter().map(|cpu| cpu.id).collect()
}

/// The number of exclusive CPUs that a container qualifies for.
fn exclusive_cpu_request(pod: &Pod, spec: &ContainerSpec) -> Option<usize> {
    let resources = spec.resources.as_ref().filter(|_| qos_class(pod) == QosClass::Guaranteed)?;
    let amount = |list: &Option<
        BTreeMap<String, k8s_openapi::apimachinery::pkg::api::resource::Quantity>,
    >| { list.as_ref()?.get("cpu")?.0.parse::<Quantity>().ok() };
    let millis = amount(&resources.requests).or_else(|| amount(&resources.limits))?.milli();
    usize::try_from(millis / 1000).ok().filter(|count| *count > 0 && millis % 1000 == 0)
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use serde_json::json;

    use super::*;

    #[test]
    fn only_guaranteed_pods_with_integer_requests_get_exclusive_cpus() {
        let pod = |cpu: &str, memory: &str| -> Pod {
            let resources = json!({
                "requests": {"cpu": cpu, "memory": "1Mi"},
                "limits": {"cpu": cpu, "memory": memory},
            });
            let spec = json!({"containers": [{"name": "a", "resources": resources}]});
            serde_json::from_value(json!({"metadata": {"uid": "u"}, "spec": spec, "status": {}}))
                .unwrap()
        };
        let request = |pod: &Pod| exclusive_cpu_request(pod, &model::containers(pod)[0]);
        assert_eq!(request(&pod("2", "1Mi")), Some(2));
        assert_eq!(
            request(&pod("1500m", "1Mi")),
            None,
            "a fractional CPU request uses the shared pool"
        );
        assert_eq!(request(&pod("2", "2Mi")), None, "the pod is Burstable");
    }
}
