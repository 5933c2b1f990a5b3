//! The resource managers that pods use: CSI, device plugins, DRA, and the CPU and memory managers.

use std::sync::Arc;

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
        AdmissionError, Hints, NumaMask, Policy, TopologyManager, memory::MemoryManager,
    },
};

/// The prefix of annotations in which older plugins list CDI devices.
const CDI_ANNOTATION_PREFIX: &str = "cdi.k8s.io/";

/// Cheap to clone.
#[derive(Clone)]
pub struct ResourceManagers {
    pub csi: Arc<Csi>,
    pub devices: Arc<DevicePlugins>,
    /// DRA drivers and prepared claims.
    pub claims: Arc<Claims>,
    /// Assigns exclusive CPUs.
    pub cpu_manager: Arc<CpuManager>,
    /// Assigns memory from specific NUMA nodes.
    pub memory_manager: Arc<MemoryManager>,
    /// Aligns devices, CPUs and memory on NUMA nodes.
    pub topology_manager: Arc<TopologyManager>,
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

impl ResourceManagers {
    /// Allocates a new pod's devices, CPUs and memory. Rolls back on failure.
    pub async fn admit(&self, pod: &Pod) -> Result<(), AdmissionError> {
        let _guard = self.topology_manager.admission_lock().await;
        let result = Box::pin(self.allocate_containers(pod)).await;
        if result.is_err() {
            self.devices.release(model::uid(pod));
            self.memory_manager.release(model::uid(pod));
            self.cpu_manager.release(model::uid(pod)).await;
        } else if self.cpu_manager.has_assignment(model::uid(pod)) {
            self.cpu_manager.checkpoint_and_reconcile().await;
        }
        result
    }

    async fn allocate_containers(&self, pod: &Pod) -> Result<(), AdmissionError> {
        let containers = || model::init_containers(pod).iter().chain(model::containers(pod));
        let is_pod_scope = self.topology_manager.config.is_pod_scope;
        let pod_affinity = if is_pod_scope {
            self.merge_hints(pod, &containers().collect::<Vec<_>>())?
        } else {
            None
        };
        for spec in containers() {
            let affinity =
                if is_pod_scope { pod_affinity } else { self.merge_hints(pod, &[spec])? };
            self.devices.allocate(pod, spec, affinity).await.map_err(AdmissionError::unexpected)?;
            self.cpu_manager.allocate(pod, spec, affinity)?;
            self.memory_manager.allocate(pod, spec, affinity)?;
        }
        Ok(())
    }

    /// Merges the containers' topology hints into one NUMA affinity.
    fn merge_hints(
        &self,
        pod: &Pod,
        containers: &[&ContainerSpec],
    ) -> Result<Option<NumaMask>, AdmissionError> {
        if self.topology_manager.config.policy == Policy::None {
            return Ok(None);
        }
        let cpu_count = self.cpu_manager.requested_cpus(pod, containers.iter().copied());
        let memory = self.memory_manager.requested_memory(pod, containers.iter().copied());
        let mut all_hints: Vec<Hints> = self.devices.topology_hints(pod, containers);
        all_hints.extend((cpu_count > 0).then(|| self.cpu_manager.hints(cpu_count)));
        all_hints.extend((!memory.is_empty()).then(|| self.memory_manager.hints(&memory)));
        self.topology_manager.merge_hints(&all_hints)
    }

    /// Prepares a container's devices and claims, and returns the additions to its configuration.
    pub async fn prepare_container(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
    ) -> anyhow::Result<ContainerEdits> {
        let mut edits = ContainerEdits::default();
        // Box these large futures to keep each pod's worker small.
        let responses = Box::pin(self.devices.prepare_container(pod, spec)).await?;
        responses.into_iter().for_each(|response| edits.add(response));
        Box::pin(self.claims.prepare(pod)).await?;
        edits.cdi_devices.extend(self.claims.cdi_devices(pod, spec)?);
        Ok(edits)
    }

    /// Whether a pod holds resources that must be released.
    pub fn has_allocations(&self, pod: &Pod) -> bool {
        let uid = model::uid(pod);
        self.devices.has_allocation(uid)
            || self.claims.has_prepared(uid)
            || self.cpu_manager.has_assignment(uid)
            || self.memory_manager.has_assignment(uid)
    }

    /// Releases the resources of a pod whose containers have terminated.
    pub async fn release(&self, pod: &Pod) {
        self.devices.release(model::uid(pod));
        self.memory_manager.release(model::uid(pod));
        self.cpu_manager.release(model::uid(pod)).await;
        Box::pin(self.claims.release(model::uid(pod))).await;
    }
}

impl ContainerEdits {
    fn add(&mut self, response: ContainerAllocateResponse) {
        let mut variables: Vec<_> = response.envs.into_iter().collect();
        variables.sort();
        self.environment.append(&mut variables);
        self.mounts.extend(response.mounts.into_iter().map(|mount| Mount {
            host_path: mount.host_path.into(),
            container_path: mount.container_path.into(),
            read_only: mount.read_only,
            ..Mount::default()
        }));
        self.devices.extend(response.devices.into_iter().map(|device| Device {
            host_path: device.host_path.into(),
            container_path: Some(device.container_path.into()),
            permissions: device.permissions,
        }));
        let annotated = response
            .annotations
            .into_iter()
            .filter(|(key, _)| key.starts_with(CDI_ANNOTATION_PREFIX));
        let annotated = annotated
            .flat_map(|(_, names)| names.split(',').map(str::to_owned).collect::<Vec<_>>());
        self.cdi_devices
            .extend(response.cdi_devices.into_iter().map(|device| device.name).chain(annotated));
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::deviceplugin::{CdiDevice, DeviceSpec};

    use super::*;

    #[test]
    fn allocate_response_is_converted_to_runtime_settings() {
        let pair = |key: &str, value: &str| (key.to_owned(), value.to_owned());
        let mut edits = ContainerEdits::default();
        edits.add(ContainerAllocateResponse {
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
        assert_eq!(edits.environment, [pair("A", "1"), pair("B", "2")]);
        assert_eq!(edits.cdi_devices, ["a/b=2", "a/b=0", "a/b=1"]);
        let device = Device {
            host_path: "/dev/y".into(),
            container_path: Some("/dev/x".into()),
            permissions: "r".into(),
        };
        assert_eq!(edits.devices, [device]);
    }
}
