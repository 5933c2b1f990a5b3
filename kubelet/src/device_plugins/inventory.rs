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
    topology_manager::{Hints, Nodes, bit, hints},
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
    pub needs: ContainerAllocateResponse,
}

/// Candidate devices for a container.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Choice {
    /// Devices that must be included, such as those reused from the pod's init containers.
    pub kept: BTreeSet<String>,
    /// The remaining available devices.
    pub free: BTreeSet<String>,
}

/// All devices by resource name, and their allocations.
#[derive(Clone, Debug, Default)]
pub struct Inventory {
    /// A resource keeps its entry after its plugin disconnects.
    pub resources: BTreeMap<String, Vec<Device>>,
    /// Current allocations.
    pub held: Vec<Allocation>,
}

/// Whether a container is an ordinary init container, which exits before the next one starts.
fn is_ordinary_init_container(pod: &Pod, container: &str) -> bool {
    model::init_containers(pod)
        .iter()
        .any(|init| init.name == container && !model::is_sidecar(init))
}

/// The NUMA nodes that a device has affinity to.
fn nodes(device: &Device) -> Nodes {
    let nodes = device.topology.iter().flat_map(|topology| &topology.nodes);
    nodes.filter_map(|node| u32::try_from(node.id).ok()).fold(0, |all, node| all | bit(node))
}

impl Inventory {
    /// The total and healthy device counts of each resource.
    pub fn amounts(&self) -> BTreeMap<String, DeviceCounts> {
        let count = |devices: &Vec<Device>| {
            let healthy = devices.iter().filter(|device| device.health == HEALTHY).count();
            DeviceCounts { total: devices.len(), healthy }
        };
        self.resources.iter().map(|(name, devices)| (name.clone(), count(devices))).collect()
    }

    /// The plugin resources that a container requests and has not been allocated yet, with their
    /// amounts. Excludes resources backed by a DRA claim, even if a plugin once advertised them.
    pub fn wants(&self, pod: &Pod, spec: &ContainerSpec) -> Vec<(String, usize)> {
        let limits = spec.resources.as_ref().and_then(|resources| resources.limits.as_ref());
        let wanted = limits.into_iter().flatten().filter_map(|(name, amount)| {
            let amount = amount
                .0
                .parse::<Quantity>()
                .ok()
                .and_then(|amount| usize::try_from(amount.whole()).ok())?;
            let has = |held: &Allocation| {
                (held.pod.as_str(), &held.container, &held.resource)
                    == (model::uid(pod), &spec.name, name)
            };
            let is_claimed = model::extended_requests(pod, &spec.name)
                .any(|mapping| mapping.resource_name == *name);
            let is_new = self.resources.contains_key(name)
                && amount > 0
                && !is_claimed
                && !self.held.iter().any(has);
            is_new.then(|| (name.clone(), amount))
        });
        wanted.collect()
    }

    /// Topology hints for the containers' devices: one list per resource with NUMA affinity.
    pub fn topology_hints(&self, pod: &Pod, containers: &[&ContainerSpec]) -> Vec<Hints> {
        let mut passing = BTreeMap::<String, usize>::new();
        let mut lasting = BTreeMap::<String, usize>::new();
        for spec in containers {
            for (resource, amount) in self.wants(pod, spec) {
                if is_ordinary_init_container(pod, &spec.name) {
                    let most = passing.entry(resource).or_default();
                    *most = amount.max(*most);
                } else {
                    *lasting.entry(resource).or_default() += amount;
                }
            }
        }
        // Later containers reuse the devices of init containers.
        for (resource, amount) in passing {
            let all = lasting.entry(resource).or_default();
            *all = amount.max(*all);
        }
        let of = |(resource, amount): (&String, &usize)| {
            self.hints(pod, containers.first()?, resource, *amount)
        };
        lasting.iter().filter_map(of).collect()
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
        let near: BTreeMap<&String, Nodes> = self
            .resources
            .get(resource)?
            .iter()
            .map(|device| (&device.id, nodes(device)))
            .collect();
        let all = near.values().fold(0, |all, nodes| all | nodes);
        if all == 0 {
            return None;
        }
        let Ok(choice) = self.choose(pod, spec, resource, amount, None) else {
            return Some(Hints::new());
        };
        let is_on =
            |nodes: Nodes, device: &String| near.get(device).is_some_and(|own| own & nodes != 0);
        let count = |number: usize| u64::try_from(number).unwrap_or(u64::MAX);
        let has = |nodes: Nodes| count(near.values().filter(|own| **own & nodes != 0).count());
        let has_free = |nodes: Nodes| {
            let of_both =
                choice.kept.iter().chain(&choice.free).filter(|device| is_on(nodes, device));
            // Devices of init containers are always reused first, so a hint must cover them.
            let is_kept = choice
                .kept
                .iter()
                .all(|device| near.get(device) == Some(&0) || is_on(nodes, device));
            if is_kept { count(of_both.count()) } else { 0 }
        };
        Some(hints(all, count(amount), has, has_free))
    }

    /// The candidates for allocating `amount` devices, preferring the NUMA nodes in `near`. Fails
    /// with the Kubernetes error message if there are too few.
    pub fn choose(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        resource: &str,
        amount: usize,
        near: Option<Nodes>,
    ) -> Result<Choice> {
        let devices = self.resources.get(resource).map(Vec::as_slice).unwrap_or_default();
        let healthy: BTreeSet<&String> = devices
            .iter()
            .filter(|device| device.health == HEALTHY)
            .map(|device| &device.id)
            .collect();
        if healthy.is_empty() {
            bail!("no healthy devices present; cannot allocate unhealthy devices {resource}");
        }
        let of_resource = || self.held.iter().filter(|held| held.resource == resource);
        let passes = |held: &&Allocation| {
            held.pod == model::uid(pod)
                && held.container != spec.name
                && is_ordinary_init_container(pod, &held.container)
        };
        let taken: BTreeSet<&String> =
            of_resource().filter(|held| !passes(held)).flat_map(|held| &held.devices).collect();
        let passing: BTreeSet<&String> =
            of_resource().filter(passes).flat_map(|held| &held.devices).collect();
        let may_have = |device: &&&String| healthy.contains(**device) && !taken.contains(**device);
        let kept: BTreeSet<String> =
            passing.iter().filter(may_have).take(amount).map(|device| (*device).clone()).collect();
        let rest =
            healthy.iter().filter(|device| !taken.contains(**device) && !kept.contains(**device));
        // Init container devices that this container does not reuse stay allocated to the pod.
        let free: BTreeSet<String> = rest.map(|device| (*device).clone()).collect();
        if kept.len() + free.len() < amount {
            let available = kept.len() + free.len();
            bail!(
                "requested number of devices unavailable for {resource}. Requested: {amount}, \
                 Available: {available}"
            );
        }
        let Some(near) = near else { return Ok(Choice { kept, free }) };
        let close =
            devices.iter().filter(|device| nodes(device) & near != 0 && free.contains(&device.id));
        let close: BTreeSet<String> = close.map(|device| device.id.clone()).collect();
        if kept.len() + close.len() >= amount {
            return Ok(Choice { kept, free: close });
        }
        Ok(Choice { free: &free - &close, kept: &kept | &close })
    }

    /// Records an allocation.
    pub fn hold(&mut self, held: Allocation) {
        self.held.push(held);
    }

    /// Releases the devices of pods for which `is_there` is false. Returns whether any were
    /// released.
    pub fn keep(&mut self, is_there: impl Fn(&str) -> bool) -> bool {
        let before = self.held.len();
        self.held.retain(|held| is_there(&held.pod));
        self.held.len() != before
    }

    /// The container's `allocatedResourcesStatus`. A device is healthy unless reported otherwise.
    pub fn state_of(&self, pod: &str, container: &str) -> Vec<Value> {
        let held = self.held.iter().filter(|held| held.pod == pod && held.container == container);
        let one = |held: &Allocation| {
            let known = self.resources.get(&held.resource).map(Vec::as_slice).unwrap_or_default();
            let is_ill = |id: &String| {
                known.iter().any(|device| device.id == *id && device.health != HEALTHY)
            };
            let health = |id: &String| {
                json!({
                    "resourceID": id,
                    "health": if is_ill(id) { "Unhealthy" } else { HEALTHY },
                })
            };
            json!({
                "name": held.resource,
                "resources": held.devices.iter().map(health).collect::<Vec<_>>(),
            })
        };
        held.map(one).collect()
    }

    /// The container's allocations.
    pub fn held_by(&self, pod: &str, container: &str) -> Vec<Allocation> {
        self.held
            .iter()
            .filter(|held| held.pod == pod && held.container == container)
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
        let needs = ContainerAllocateResponse::default();
        inventory.hold(Allocation {
            pod: "p".into(),
            container: "c".into(),
            resource: GPU.into(),
            devices,
            needs,
        });
        let wanted = json!([{"name": GPU, "resources": [
            {"resourceID": "0", "health": "Healthy"}, {"resourceID": "1", "health": "Unhealthy"},
        ]}]);
        assert_eq!(json!(inventory.state_of("p", "c")), wanted);
        assert!(inventory.state_of("p", "other").is_empty());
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

    fn take(
        all: &mut Inventory,
        pod: &Pod,
        spec: &ContainerSpec,
        amount: usize,
    ) -> Result<Vec<String>> {
        let choice = all.choose(pod, spec, GPU, amount, None)?;
        let devices: BTreeSet<String> =
            choice.kept.into_iter().chain(choice.free).take(amount).collect();
        let pod = model::uid(pod).to_owned();
        let container = spec.name.clone();
        let needs = ContainerAllocateResponse::default();
        all.hold(Allocation {
            pod,
            container,
            resource: GPU.to_owned(),
            devices: devices.clone(),
            needs,
        });
        Ok(devices.into_iter().collect())
    }

    #[test]
    fn init_container_devices_are_reused_only_within_the_pod() {
        let mut all = inventory(&[("a", HEALTHY), ("b", HEALTHY), ("c", "Unhealthy")]);
        assert_eq!(all.amounts()[GPU], DeviceCounts { total: 3, healthy: 2 });
        let one = pod("1", 1, 2);
        let other = pod("2", 0, 1);
        let init = &model::init_containers(&one)[0];
        let main = &model::containers(&one)[0];
        assert_eq!(all.wants(&one, main), [(GPU.to_owned(), 2)]);
        assert!(
            all.wants(&other, &model::init_containers(&other)[0]).is_empty(),
            "a limit of zero requests no devices"
        );
        assert_eq!(take(&mut all, &one, init, 1).unwrap(), ["a"]);
        assert_eq!(take(&mut all, &one, main, 2).unwrap(), ["a", "b"]);
        assert!(all.wants(&one, main).is_empty());
        let refused =
            take(&mut all, &other, &model::containers(&other)[0], 1).unwrap_err().to_string();
        assert_eq!(
            refused,
            format!(
                "requested number of devices unavailable for {GPU}. Requested: 1, Available: 0"
            )
        );
        assert!(all.keep(|uid| uid != "1"));
        assert_eq!(take(&mut all, &other, &model::containers(&other)[0], 1).unwrap(), ["a"]);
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
        assert!(all.wants(&one, &model::containers(&one)[0]).is_empty());
        assert_eq!(all.wants(&one, &model::init_containers(&one)[0]).len(), 1);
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
        assert_eq!(all.topology_hints(&one, &[main]), [[(0b11, false), (0b10, true)]]);
        let choose = |near| all.choose(&one, main, GPU, 2, Some(near)).unwrap();
        assert_eq!(
            choose(0b10),
            Choice { free: ["b", "c"].map(str::to_owned).into(), ..Choice::default() }
        );
        let far =
            Choice { kept: ["a".to_owned()].into(), free: ["b", "c"].map(str::to_owned).into() };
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
        let refused = take(&mut all, &one, &model::containers(&one)[0], 1).unwrap_err().to_string();
        assert_eq!(
            refused,
            format!("no healthy devices present; cannot allocate unhealthy devices {GPU}")
        );
    }
}
