//! The resource managers that pods use: CSI, device plugins, DRA, and the CPU and memory managers.

use std::sync::Arc;

use anyhow::anyhow;
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_proto::deviceplugin::ContainerAllocateResponse;

use super::model;
use crate::{
    cpu_manager::CpuManager,
    csi::Csi,
    device_plugins::DevicePlugins,
    dynamic_resources::Claims,
    runtime::{Device, Mount},
    topology_manager::{
        AdmissionError, Hints, Nodes, Policy, TopologyManager, memory::MemoryManager,
    },
};

/// The prefix of annotations in which older plugins list CDI devices.
const CDI_ANNOTATIONS: &str = "cdi.k8s.io/";

/// The node's resource managers. Cheap to clone.
#[derive(Clone)]
pub struct Drivers {
    pub csi: Arc<Csi>,
    pub devices: Arc<DevicePlugins>,
    /// DRA drivers and prepared claims.
    pub claims: Arc<Claims>,
    /// Assigns exclusive CPUs.
    pub cpu_manager: Arc<CpuManager>,
    /// Assigns memory from specific NUMA nodes.
    pub memory: Arc<MemoryManager>,
    /// Aligns devices, CPUs and memory on NUMA nodes.
    pub placement: Arc<TopologyManager>,
}

/// Additions to a container's configuration from device plugins and DRA drivers.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ContainerEdits {
    /// Environment variables. Variables in the pod spec take precedence.
    pub environment: Vec<(String, String)>,
    pub mounts: Vec<Mount>,
    pub devices: Vec<Device>,
    /// CDI device names.
    pub cdi_devices: Vec<String>,
}

impl Drivers {
    /// Allocates a new pod's devices, CPUs and memory. Rolls back on failure.
    pub async fn admit(&self, pod: &Pod) -> Result<(), AdmissionError> {
        let _turn = self.placement.admission_lock().await;
        let given = Box::pin(self.place(pod)).await;
        if given.is_err() {
            self.devices.release(model::uid(pod));
            self.memory.release(model::uid(pod));
            self.cpu_manager.release(model::uid(pod)).await;
        } else if self.cpu_manager.has(model::uid(pod)) {
            self.cpu_manager.changed().await;
        }
        given
    }

    async fn place(&self, pod: &Pod) -> Result<(), AdmissionError> {
        let all = || model::init_containers(pod).iter().chain(model::containers(pod));
        let together = self.placement.rules.is_per_pod;
        let of_pod =
            if together { self.merge_hints(pod, &all().collect::<Vec<_>>())? } else { None };
        for spec in all() {
            let near = if together { of_pod } else { self.merge_hints(pod, &[spec])? };
            self.devices.allocate(pod, spec, near).await?;
            self.cpu_manager.allocate(pod, spec, near)?;
            self.memory.allocate(pod, spec, near)?;
        }
        Ok(())
    }

    /// Merges the containers' topology hints into one NUMA affinity.
    fn merge_hints(
        &self,
        pod: &Pod,
        containers: &[&ContainerSpec],
    ) -> Result<Option<Nodes>, AdmissionError> {
        if self.placement.rules.policy == Policy::None {
            return Ok(None);
        }
        let processors = self.cpu_manager.wanted(pod, containers.iter().copied());
        let memory = self.memory.wanted(pod, containers.iter().copied());
        let mut all_hints: Vec<Hints> = self.devices.topology_hints(pod, containers);
        all_hints.extend((processors > 0).then(|| self.cpu_manager.hints(processors)));
        all_hints.extend((!memory.is_empty()).then(|| self.memory.hints(&memory)));
        self.placement.merge_hints(&all_hints)
    }

    /// Prepares a container's devices and claims, and returns the additions to its configuration.
    pub async fn give(&self, pod: &Pod, spec: &ContainerSpec) -> anyhow::Result<ContainerEdits> {
        let mut given = ContainerEdits::default();
        // Box these large futures to keep each pod's worker small.
        let responses =
            Box::pin(self.devices.start(pod, spec)).await.map_err(|error| anyhow!(error))?;
        responses.into_iter().for_each(|response| given.add(response));
        Box::pin(self.claims.prepare(pod)).await.map_err(|error| anyhow!(error))?;
        given.cdi_devices.extend(self.claims.needs(pod, spec).map_err(|error| anyhow!(error))?);
        Ok(given)
    }

    /// Whether a pod holds resources that must be released.
    pub fn hold(&self, pod: &Pod) -> bool {
        let uid = model::uid(pod);
        self.devices.has(uid)
            || self.claims.has(uid)
            || self.cpu_manager.has(uid)
            || self.memory.has(uid)
    }

    /// Releases the resources of a pod whose containers have terminated.
    pub async fn release(&self, pod: &Pod) {
        self.devices.release(model::uid(pod));
        self.memory.release(model::uid(pod));
        self.cpu_manager.release(model::uid(pod)).await;
        Box::pin(self.claims.release(model::uid(pod))).await;
    }
}

impl ContainerEdits {
    fn add(&mut self, needs: ContainerAllocateResponse) {
        let mut variables: Vec<_> = needs.envs.into_iter().collect();
        variables.sort();
        self.environment.append(&mut variables);
        self.mounts.extend(needs.mounts.into_iter().map(|mount| Mount {
            host_path: mount.host_path.into(),
            container_path: mount.container_path.into(),
            read_only: mount.read_only,
            ..Mount::default()
        }));
        self.devices.extend(needs.devices.into_iter().map(|device| Device {
            host_path: device.host_path.into(),
            container_path: Some(device.container_path.into()),
            permissions: device.permissions,
        }));
        let annotated =
            needs.annotations.into_iter().filter(|(key, _)| key.starts_with(CDI_ANNOTATIONS));
        let annotated = annotated
            .flat_map(|(_, names)| names.split(',').map(str::to_owned).collect::<Vec<_>>());
        self.cdi_devices
            .extend(needs.cdi_devices.into_iter().map(|device| device.name).chain(annotated));
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::deviceplugin::{CdiDevice, DeviceSpec};

    use super::*;

    #[test]
    fn allocate_response_is_converted_to_runtime_settings() {
        let pair = |one: &str, other: &str| (one.to_owned(), other.to_owned());
        let mut given = ContainerEdits::default();
        given.add(ContainerAllocateResponse {
            envs: [pair("B", "2"), pair("A", "1")].into(),
            devices: vec![DeviceSpec {
                container_path: "/dev/x".into(),
                host_path: "/dev/y".into(),
                permissions: "r".into(),
            }],
            annotations: [pair("cdi.k8s.io/gpu", "a/b=0,a/b=1"), pair("other", "c")].into(),
            cdi_devices: vec![CdiDevice { name: "a/b=2".into() }],
            ..ContainerAllocateResponse::default()
        });
        assert_eq!(given.environment, [pair("A", "1"), pair("B", "2")]);
        assert_eq!(given.cdi_devices, ["a/b=2", "a/b=0", "a/b=1"]);
        let device = Device {
            host_path: "/dev/y".into(),
            container_path: Some("/dev/x".into()),
            permissions: "r".into(),
        };
        assert_eq!(given.devices, [device]);
    }
}
