//! The node's devices, their current allocations, and the choice of devices for a container. Pure.

use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Result, bail};
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_api::quantity::Quantity;
use kontiki_proto::deviceplugin::{ContainerAllocateResponse, Device};
use serde_json::{Value, json};

use crate::{
    health::DeviceCounts,
    pods::model,
    topology_manager::{Hints, NumaMask, hints, node_mask},
};

/// The health value of a usable device.
const HEALTHY: &str = "Healthy";

/// The devices of one resource that are allocated to a container.
#[derive(Clone, Debug, PartialEq)]
pub struct Allocation {
    /// UID of the pod.
    pub pod: String,
    /// Name of the container.
    pub container: String,
    pub resource: String,
    /// Device IDs.
    pub devices: BTreeSet<String>,
    /// The plugin's `Allocate` response.
    pub allocate_response: ContainerAllocateResponse,
}

/// Candidate devices for a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Candidates {
    /// Devices that must be included, such as those reused from the pod's init containers.
    pub required: BTreeSet<String>,
    /// The remaining available devices.
    pub free: BTreeSet<String>,
}

/// All devices by resource name, and their allocations.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// A resource keeps its entry after its plugin disconnects.
    pub resources: BTreeMap<String, Vec<Device>>,
    /// Current allocations.
    pub allocations: Vec<Allocation>,
}

/// Whether a container is an ordinary init container, which exits before the next one starts.
fn is_ordinary_init_container(pod: &Pod, container: &str) -> bool {
    model::init_containers(pod)
        .iter()
        .any(|init| init.name == container && !model::is_sidecar(init))
}

/// The NUMA nodes that a device has affinity to.
fn numa_affinity(device: &Device) -> NumaMask {
    let nodes = device.topology.iter().flat_map(|topology| &topology.nodes);
    nodes
        .filter_map(|node| u32::try_from(node.id).ok())
        .fold(0, |total, node| total | node_mask(node))
}

impl Inventory {
    /// The total and healthy device counts of each resource.
    pub fn device_counts(&self) -> BTreeMap<String, DeviceCounts> {
        let count = |devices: &Vec<Device>| {
            let healthy = devices.iter().filter(|device| device.health == HEALTHY).count();
            DeviceCounts { total: devices.len(), healthy }
        };
        self.resources.iter().map(|(name, devices)| (name.clone(), count(devices))).collect()
    }

    /// The plugin resources that a container requests and has not been allocated yet, with their
    /// amounts. Excludes resources backed by a DRA claim, even if a plugin once advertised them.
    pub fn unallocated_requests(&self, pod: &Pod, spec: &ContainerSpec) -> Vec<(String, usize)> {
        let limits = spec.resources.as_ref().and_then(|resources| resources.limits.as_ref());
        let requests = limits.into_iter().flatten().filter_map(|(name, amount)| {
            let amount = amount
                .0
                .parse::<Quantity>()
                .ok()
                .and_then(|amount| usize::try_from(amount.value()).ok())?;
            let is_allocated = |allocation: &Allocation| {
                (allocation.pod.as_str(), &allocation.container, &allocation.resource)
                    == (model::uid(pod), &spec.name, name)
            };
            let is_claimed = model::extended_requests(pod, &spec.name)
                .any(|mapping| mapping.resource_name == *name);
            let is_new = self.resources.contains_key(name)
                && amount > 0
                && !is_claimed
                && !self.allocations.iter().any(is_allocated);
            is_new.then(|| (name.clone(), amount))
        });
        requests.collect()
    }

    /// Topology hints for the containers' devices: one list per resource with NUMA affinity.
    pub fn topology_hints(&self, pod: &Pod, containers: &[&ContainerSpec]) -> Vec<Hints> {
        let mut init_only = BTreeMap::<String, usize>::new();
        let mut long_running = BTreeMap::<String, usize>::new();
        for spec in containers {
            for (resource, amount) in self.unallocated_requests(pod, spec) {
                if is_ordinary_init_container(pod, &spec.name) {
                    let max = init_only.entry(resource).or_default();
                    *max = amount.max(*max);
                } else {
                    *long_running.entry(resource).or_default() += amount;
                }
            }
        }
        // Later containers reuse the devices of init containers.
        for (resource, amount) in init_only {
            let total = long_running.entry(resource).or_default();
            *total = amount.max(*total);
        }
        let resource_hints = |(resource, amount): (&String, &usize)| {
            self.hints(pod, containers.first()?, resource, *amount)
        };
        long_running.iter().filter_map(resource_hints).collect()
    }

    /// The sets of NUMA nodes that can supply `amount` devices, or `None` if the resource has no
    /// NUMA affinity.
    fn hints(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        resource: &str,
        amount: usize,
    ) -> Option<Hints> {
        let affinity: BTreeMap<&String, NumaMask> = self
            .resources
            .get(resource)?
            .iter()
            .map(|device| (&device.id, numa_affinity(device)))
            .collect();
        let all_nodes = affinity.values().fold(0, |all_nodes, nodes| all_nodes | nodes);
        if all_nodes == 0 {
            return None;
        }
        let Ok(candidates) = self.candidates(pod, spec, resource, amount, None) else {
            return Some(Hints::new());
        };
        let is_on = |nodes: NumaMask, device: &String| {
            affinity.get(device).is_some_and(|device_nodes| device_nodes & nodes != 0)
        };
        let to_u64 = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        let total_count = |nodes: NumaMask| {
            to_u64(affinity.values().filter(|device_nodes| **device_nodes & nodes != 0).count())
        };
        let free_count = |nodes: NumaMask| {
            let on_nodes = candidates
                .required
                .iter()
                .chain(&candidates.free)
                .filter(|device| is_on(nodes, device));
            // Devices of init containers are always reused first, so a hint must cover them.
            let covers_required = candidates
                .required
                .iter()
                .all(|device| affinity.get(device) == Some(&0) || is_on(nodes, device));
            if covers_required { to_u64(on_nodes.count()) } else { 0 }
        };
        Some(hints(all_nodes, to_u64(amount), total_count, free_count))
    }

    /// The candidates for allocating `amount` devices, preferring the NUMA nodes in `affinity`.
    /// Fails with the Kubernetes error message if there are too few.
    pub fn candidates(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        resource: &str,
        amount: usize,
        affinity: Option<NumaMask>,
    ) -> Result<Candidates> {
        let devices = self.resources.get(resource).map(Vec::as_slice).unwrap_or_default();
        let healthy: BTreeSet<&String> = devices
            .iter()
            .filter(|device| device.health == HEALTHY)
            .map(|device| &device.id)
            .collect();
        if healthy.is_empty() {
            bail!("no healthy devices present; cannot allocate unhealthy devices {resource}");
        }
        let resource_allocations =
            || self.allocations.iter().filter(|allocation| allocation.resource == resource);
        let is_reusable = |allocation: &&Allocation| {
            allocation.pod == model::uid(pod)
                && allocation.container != spec.name
                && is_ordinary_init_container(pod, &allocation.container)
        };
        let in_use: BTreeSet<&String> = resource_allocations()
            .filter(|allocation| !is_reusable(allocation))
            .flat_map(|allocation| &allocation.devices)
            .collect();
        let init_only: BTreeSet<&String> = resource_allocations()
            .filter(is_reusable)
            .flat_map(|allocation| &allocation.devices)
            .collect();
        let is_usable =
            |device: &&&String| healthy.contains(**device) && !in_use.contains(**device);
        let required: BTreeSet<String> = init_only
            .iter()
            .filter(is_usable)
            .take(amount)
            .map(|device| (*device).clone())
            .collect();
        let rest = healthy
            .iter()
            .filter(|device| !in_use.contains(**device) && !required.contains(**device));
        // Init container devices that this container does not reuse stay allocated to the pod.
        let free: BTreeSet<String> = rest.map(|device| (*device).clone()).collect();
        if required.len() + free.len() < amount {
            let available = required.len() + free.len();
            bail!(
                "requested number of devices unavailable for {resource}. Requested: {amount}, \
                 Available: {available}"
            );
        }
        let Some(affinity) = affinity else { return Ok(Candidates { required, free }) };
        let aligned = devices
            .iter()
            .filter(|device| numa_affinity(device) & affinity != 0 && free.contains(&device.id));
        let aligned: BTreeSet<String> = aligned.map(|device| device.id.clone()).collect();
        if required.len() + aligned.len() >= amount {
            return Ok(Candidates { required, free: aligned });
        }
        Ok(Candidates { free: &free - &aligned, required: &required | &aligned })
    }

    /// Records an allocation.
    pub fn add_allocation(&mut self, allocation: Allocation) {
        self.allocations.push(allocation);
    }

    /// Releases the devices of pods for which `is_kept_pod` is false. Returns whether any were
    /// released.
    pub fn retain_pods(&mut self, is_kept_pod: impl Fn(&str) -> bool) -> bool {
        let before = self.allocations.len();
        self.allocations.retain(|allocation| is_kept_pod(&allocation.pod));
        self.allocations.len() != before
    }

    /// The container's `allocatedResourcesStatus`. A device is healthy unless reported otherwise.
    pub fn resource_statuses(&self, pod: &str, container: &str) -> Vec<Value> {
        let allocated = self
            .allocations
            .iter()
            .filter(|allocated| allocated.pod == pod && allocated.container == container);
        let resource_status = |allocated: &Allocation| {
            let advertised =
                self.resources.get(&allocated.resource).map(Vec::as_slice).unwrap_or_default();
            let is_unhealthy = |id: &String| {
                advertised.iter().any(|device| device.id == *id && device.health != HEALTHY)
            };
            let health = |id: &String| {
                json!({
                    "resourceID": id,
                    "health": if is_unhealthy(id) { "Unhealthy" } else { HEALTHY },
                })
            };
            json!({
                "name": allocated.resource,
                "resources": allocated.devices.iter().map(health).collect::<Vec<_>>(),
            })
        };
        allocated.map(resource_status).collect()
    }

    /// The container's allocations.
    pub fn allocated_to(&self, pod: &str, container: &str) -> Vec<Allocation> {
        self.allocations
            .iter()
            .filter(|allocation| allocation.pod == pod && allocation.container == container)
            .cloned()
            .collect()
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used)]
    use kontiki_proto::deviceplugin::{NumaNode, TopologyInfo};
    use serde_json::json;

    use super::*;

    const GPU: &str = "example.com/gpu";

    #[test]
    fn container_status_reports_device_health() {
        let mut inventory = inventory(&[("0", "Healthy"), ("1", "Unhealthy")]);
        let devices = ["0", "1"].map(str::to_owned).into();
        let allocate_response = ContainerAllocateResponse::default();
        inventory.add_allocation(Allocation {
            pod: "p".into(),
            container: "c".into(),
            resource: GPU.into(),
            devices,
            allocate_response,
        });
        let requests = json!([{"name": GPU, "resources": [
            {"resourceID": "0", "health": "Healthy"}, {"resourceID": "1", "health": "Unhealthy"},
        ]}]);
        assert_eq!(json!(inventory.resource_statuses("p", "c")), requests);
        assert!(inventory.resource_statuses("p", "other").is_empty());
    }

    fn inventory(devices: &[(&str, &str)]) -> Inventory {
        let device = |(id, health): &(&str, &str)| Device {
            id: (*id).into(),
            health: (*health).into(),
            topology: None,
        };
        let resources = BTreeMap::from([(GPU.to_owned(), devices.iter().map(device).collect())]);
        Inventory { resources, ..Inventory::default() }
    }

    fn pod(uid: &str, init: i64, main: i64) -> Pod {
        let container = |name: &str, amount: i64| {
            json!({
                "name": name,
                "resources": {"limits": {GPU: amount.to_string(), "cpu": "1"}},
            })
        };
        let spec = json!({
            "initContainers": [container("init", init)],
            "containers": [container("main", main)],
        });
        serde_json::from_value(json!({"metadata": {"uid": uid}, "spec": spec})).unwrap()
    }

    fn allocate(
        all: &mut Inventory,
        pod: &Pod,
        spec: &ContainerSpec,
        amount: usize,
    ) -> Result<Vec<String>> {
        let candidates = all.candidates(pod, spec, GPU, amount, None)?;
        let devices: BTreeSet<String> =
            candidates.required.into_iter().chain(candidates.free).take(amount).collect();
        let pod = model::uid(pod).to_owned();
        let container = spec.name.clone();
        let allocate_response = ContainerAllocateResponse::default();
        all.add_allocation(Allocation {
            pod,
            container,
            resource: GPU.to_owned(),
            devices: devices.clone(),
            allocate_response,
        });
        Ok(devices.into_iter().collect())
    }

    #[test]
    fn init_container_devices_are_reused_only_within_the_pod() {
        let mut all = inventory(&[("a", HEALTHY), ("b", HEALTHY), ("c", "Unhealthy")]);
        assert_eq!(all.device_counts()[GPU], DeviceCounts { total: 3, healthy: 2 });
        let one = pod("1", 1, 2);
        let other = pod("2", 0, 1);
        let init = &model::init_containers(&one)[0];
        let main = &model::containers(&one)[0];
        assert_eq!(all.unallocated_requests(&one, main), [(GPU.to_owned(), 2)]);
        assert!(
            all.unallocated_requests(&other, &model::init_containers(&other)[0]).is_empty(),
            "a limit of zero requests no devices"
        );
        assert_eq!(allocate(&mut all, &one, init, 1).unwrap(), ["a"]);
        assert_eq!(allocate(&mut all, &one, main, 2).unwrap(), ["a", "b"]);
        assert!(all.unallocated_requests(&one, main).is_empty());
        let error =
            allocate(&mut all, &other, &model::containers(&other)[0], 1).unwrap_err().to_string();
        assert_eq!(
            error,
            format!(
                "requested number of devices unavailable for {GPU}. Requested: 1, Available: 0"
            )
        );
        assert!(all.retain_pods(|uid| uid != "1"));
        assert_eq!(allocate(&mut all, &other, &model::containers(&other)[0], 1).unwrap(), ["a"]);
    }

    #[test]
    fn resources_backed_by_a_dra_claim_are_not_allocated_by_plugins() {
        let all = inventory(&[]);
        let mut one = pod("1", 1, 1);
        let mapping = json!({"containerName": "main", "resourceName": GPU, "requestName": "r"});
        let status = json!({
            "extendedResourceClaimStatus": {"resourceClaimName": "c", "requestMappings": [mapping]},
        });
        one.status = serde_json::from_value(status).unwrap();
        assert!(all.unallocated_requests(&one, &model::containers(&one)[0]).is_empty());
        assert_eq!(all.unallocated_requests(&one, &model::init_containers(&one)[0]).len(), 1);
    }

    #[test]
    fn allocation_prefers_the_selected_numa_nodes() {
        let mut all =
            inventory(&[("a", HEALTHY), ("b", HEALTHY), ("c", HEALTHY), ("d", "Unhealthy")]);
        let one = pod("1", 0, 2);
        let main = &model::containers(&one)[0];
        assert!(
            all.topology_hints(&one, &[main]).is_empty(),
            "devices without NUMA affinity produce no hints"
        );
        for (device, id) in all.resources.get_mut(GPU).unwrap().iter_mut().zip([0, 1, 1, 0]) {
            device.topology = Some(TopologyInfo { nodes: vec![NumaNode { id }] });
        }
        let hint = |nodes, is_preferred| crate::topology_manager::Hint { nodes, is_preferred };
        assert_eq!(all.topology_hints(&one, &[main]), [[hint(0b11, false), hint(0b10, true)]]);
        let choose = |affinity| all.candidates(&one, main, GPU, 2, Some(affinity)).unwrap();
        assert_eq!(
            choose(0b10),
            Candidates { free: ["b", "c"].map(str::to_owned).into(), ..Candidates::default() }
        );
        let far = Candidates {
            required: ["a".to_owned()].into(),
            free: ["b", "c"].map(str::to_owned).into(),
        };
        assert_eq!(
            choose(0b1),
            far,
            "the only healthy device on the preferred NUMA node must be included"
        );
    }

    #[test]
    fn allocation_fails_without_healthy_devices() {
        let mut all = inventory(&[("a", "Unhealthy")]);
        let one = pod("1", 0, 1);
        let error =
            allocate(&mut all, &one, &model::containers(&one)[0], 1).unwrap_err().to_string();
        assert_eq!(
            error,
            format!("no healthy devices present; cannot allocate unhealthy devices {GPU}")
        );
    }
}
