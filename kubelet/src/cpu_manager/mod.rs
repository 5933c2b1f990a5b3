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

use self::topology::{Cpu, Set};
use crate::{
    Options, disk,
    pods::{
        config::qos_class,
        enums::{ContainerType, QosClass},
        model,
    },
    runtime::{ContainerState, RuntimeService},
    topology_manager::{AdmissionError, Hints, Nodes, bit, hints, numa::Node},
};

const FILE: &str = "processors.json";

/// The CPU manager policy and its options.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Policy {
    /// Static policy: containers of Guaranteed pods that request whole CPUs get exclusive CPUs.
    pub is_exclusive: bool,
    /// `full-pcpus-only`: allocate whole physical cores, so that no other container runs on the
    /// sibling threads.
    pub has_whole_cores: bool,
    /// `strict-cpu-reservation`: exclude the reserved CPUs from the shared pool.
    pub is_strict: bool,
    /// `reservedSystemCPUs`, if set.
    pub reserved: Option<Set>,
}

/// Exclusive CPU assignments, by pod UID and container name.
type Assignments = BTreeMap<String, BTreeMap<String, Set>>;

/// Tracks the node's exclusive CPU assignments and the shared pool.
pub struct CpuManager {
    runtime: Arc<dyn RuntimeService>,
    file: PathBuf,
    policy: Policy,
    /// Empty under the `none` policy.
    all: Vec<Cpu>,
    /// CPUs that are never assigned exclusively.
    reserved: Set,
    held: Mutex<Assignments>,
}

impl CpuManager {
    /// Creates the manager for the NUMA nodes in `machine`, restoring the assignments from the
    /// checkpoint file.
    pub fn new(options: &Options, machine: &[Node]) -> Self {
        let policy = options.configuration.cpu_policy.clone();
        let all = if policy.is_exclusive { topology::read(machine) } else { Vec::new() };
        let file = options.root.join(FILE);
        let held = if policy.is_exclusive { disk::read(&file) } else { Ok(None) }.unwrap_or_else(
            |error| {
                tracing::error!(
                    %error,
                    "cannot read the CPU assignments; restart the pods that have exclusive CPUs",
                );
                None
            },
        );
        let count: u64 =
            options.configuration.reserved.iter().map(|reserved| reserved.cpu_millis).sum();
        let count = usize::try_from(count.div_ceil(1000)).unwrap_or(usize::MAX);
        let reserved =
            policy.reserved.clone().or_else(|| topology::choose(&all, &ids(&all), count));
        let reserved = reserved.unwrap_or_else(|| ids(&all));
        let runtime = Arc::clone(&options.runtime);
        Self { runtime, file, policy, all, reserved, held: Mutex::new(held.unwrap_or_default()) }
    }

    /// The total number of exclusive CPUs that `containers` need.
    pub fn wanted<'a>(
        &self,
        pod: &Pod,
        containers: impl Iterator<Item = &'a ContainerSpec>,
    ) -> usize {
        // Count only app containers and sidecars; ordinary init containers exit before the app
        // containers start.
        let lasting = containers.filter(|spec| {
            model::container_type(pod, &spec.name) == ContainerType::Regular
                || model::is_sidecar(spec)
        });
        if self.all.is_empty() { 0 } else { lasting.filter_map(|spec| wanted(pod, spec)).sum() }
    }

    /// Topology hints: the sets of NUMA nodes that can supply `count` CPUs.
    pub fn hints(&self, count: usize) -> Hints {
        let free = self.free(&self.held.lock());
        let ids = ids(&self.all);
        let of =
            |nodes: Nodes, set: &Set| u64::try_from(self.on(nodes, set).len()).unwrap_or(u64::MAX);
        let nodes = self.all.iter().fold(0, |nodes, cpu| nodes | bit(cpu.node));
        hints(
            nodes,
            u64::try_from(count).unwrap_or(u64::MAX),
            |nodes| of(nodes, &ids),
            |nodes| of(nodes, &free),
        )
    }

    /// Assigns exclusive CPUs to a container, preferring the NUMA nodes in `near`.
    pub fn allocate(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        near: Option<Nodes>,
    ) -> Result<(), AdmissionError> {
        let count = self.wanted(pod, std::iter::once(spec));
        if count == 0 || !self.own(model::uid(pod), &spec.name).is_empty() {
            return Ok(());
        }
        let mut held = self.held.lock();
        let free = self.free(&held);
        let threads = topology::threads(&self.all);
        let unaligned = |message: String| AdmissionError {
            reason: "SMTAlignmentError",
            message: format!("SMT Alignment Error: {message}"),
        };
        if self.policy.has_whole_cores && !count.is_multiple_of(threads) {
            return Err(unaligned(format!(
                "requested {count} cpus not multiple cpus per core = {threads}"
            )));
        }
        if self.policy.has_whole_cores && free.len() < count {
            let available = free.len();
            return Err(unaligned(format!(
                "not enough free physical CPUs: available physical CPUs = {available}, requested \
                 CPUs = {count}, CPUs per core = {threads}"
            )));
        }
        let close = near.map_or_else(|| free.clone(), |near| self.on(near, &free));
        let rest: Set = free.difference(&close).copied().collect();
        let own = match topology::choose(&self.all, &close, count) {
            Some(own) => Some(own),
            None => {
                topology::choose(&self.all, &rest, count - close.len()).map(|rest| &close | &rest)
            }
        };
        let own = own.ok_or_else(|| {
            let available = free.len();
            AdmissionError::unexpected(format!(
                "not enough cpus available to satisfy request: requested={count}, \
                 available={available}"
            ))
        })?;
        held.entry(model::uid(pod).to_owned()).or_default().insert(spec.name.clone(), own);
        Ok(())
    }

    /// The CPUs in `set` that belong to the given NUMA nodes.
    fn on(&self, nodes: Nodes, set: &Set) -> Set {
        let is_there = |cpu: &&Cpu| nodes & bit(cpu.node) != 0 && set.contains(&cpu.id);
        self.all.iter().filter(is_there).map(|cpu| cpu.id).collect()
    }

    /// The CPUs that are still available for exclusive assignment.
    fn free(&self, held: &Assignments) -> Set {
        let free: Set = self.untaken(held).difference(&self.reserved).copied().collect();
        if self.policy.has_whole_cores { topology::whole_cores(&self.all, &free) } else { free }
    }

    /// The container's cpuset, or `None` if it is unrestricted.
    pub fn of(&self, pod: &str, container: &str) -> Option<String> {
        if self.all.is_empty() {
            return None;
        }
        let held = self.held.lock();
        let own = held.get(pod).and_then(|own| own.get(container));
        Some(topology::list(&own.cloned().unwrap_or_else(|| self.shared(&held))))
    }

    /// The container's exclusive CPUs.
    pub fn own(&self, pod: &str, container: &str) -> Set {
        self.held.lock().get(pod).and_then(|own| own.get(container)).cloned().unwrap_or_default()
    }

    /// All CPUs that are eligible for exclusive assignment.
    pub fn allocatable(&self) -> Set {
        ids(&self.all).difference(&self.reserved).copied().collect()
    }

    /// Whether a pod has exclusive CPUs.
    pub fn has(&self, pod: &str) -> bool {
        self.held.lock().contains_key(pod)
    }

    /// Releases the CPUs of a pod whose containers have terminated.
    pub async fn release(&self, pod: &str) {
        if self.held.lock().remove(pod).is_some() {
            self.changed().await;
        }
    }

    /// Releases the CPUs of pods for which `is_there` is false, and updates the cpusets of running
    /// containers.
    pub async fn keep(&self, is_there: impl Fn(&str) -> bool) {
        if !self.all.is_empty() {
            self.held.lock().retain(|pod, _| is_there(pod));
            self.changed().await;
        }
    }

    /// Updates the cpuset of a container that was started with `given`, if its assignment has
    /// changed since.
    pub async fn settle(&self, id: &str, pod: &str, container: &str, given: Option<&str>) {
        if let Some(now) = self.of(pod, container).filter(|now| Some(now.as_str()) != given) {
            self.pin(id, &now).await;
        }
    }

    /// The CPUs that are not assigned exclusively.
    fn untaken(&self, held: &Assignments) -> Set {
        let taken: Set = held.values().flat_map(BTreeMap::values).flatten().copied().collect();
        ids(&self.all).difference(&taken).copied().collect()
    }

    /// The shared pool, used by containers without exclusive CPUs.
    fn shared(&self, held: &Assignments) -> Set {
        let untaken = self.untaken(held);
        let free: Set = untaken.difference(&self.reserved).copied().collect();
        if self.policy.is_strict && !free.is_empty() { free } else { untaken }
    }

    /// Checkpoints the assignments and updates the cpusets of running containers.
    pub async fn changed(&self) {
        if let Err(error) = disk::replace(&self.file, &*self.held.lock()) {
            tracing::error!(%error, "cannot save the CPU assignments");
        }
        for container in self.runtime.list_containers().await.unwrap_or_default() {
            let pod = container
                .labels
                .get("io.kubernetes.pod.uid")
                .map(String::as_str)
                .unwrap_or_default();
            if container.state == ContainerState::Running
                && let Some(cpus) = self.of(pod, &container.name)
            {
                self.pin(&container.id, &cpus).await;
            }
        }
    }

    async fn pin(&self, id: &str, cpus: &str) {
        if let Err(error) = self.runtime.pin_container(id, cpus).await {
            // The container may have exited.
            tracing::debug!(container = id, cpus, %error, "cannot update a container's cpuset");
        }
    }
}

fn ids(all: &[Cpu]) -> Set {
    all.iter().map(|cpu| cpu.id).collect()
}

/// The number of exclusive CPUs that a container qualifies for.
fn wanted(pod: &Pod, spec: &ContainerSpec) -> Option<usize> {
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
        let wants = |pod: &Pod| wanted(pod, &model::containers(pod)[0]);
        assert_eq!(wants(&pod("2", "1Mi")), Some(2));
        assert_eq!(
            wants(&pod("1500m", "1Mi")),
            None,
            "a fractional CPU request uses the shared pool"
        );
        assert_eq!(wants(&pod("2", "2Mi")), None, "the pod is Burstable");
    }
}
