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
    topology_manager::{AdmissionError, Hints, Nodes, Policy, TopologyManager, memory::MemoryManager},
};

/// Annotations by which older plugins name devices that files on the node describe.
const CDI_ANNOTATIONS: &str = "cdi.k8s.io/";

/// The node's drivers. Cheap to clone.
#[derive(Clone)]
pub struct Drivers {
    /// Storage drivers.
    pub csi: Arc<Csi>,
    /// Device plugins.
    pub devices: Arc<DevicePlugins>,
    /// Drivers of claimed devices.
    pub claims: Arc<Claims>,
    /// Processors that containers have for themselves.
    pub cpu_manager: Arc<CpuManager>,
    /// Memory that containers have from certain nodes of the machine.
    pub memory: Arc<MemoryManager>,
    /// How near to each other all this must lie.
    pub placement: Arc<TopologyManager>,
}

/// What a container gets beside what its pod says.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Given {
    /// Variables; the pod's own win.
    pub environment: Vec<(String, String)>,
    /// Files and folders.
    pub mounts: Vec<Mount>,
    /// Devices.
    pub devices: Vec<Device>,
    /// Devices that vendors describe, by their names.
    pub cdi_devices: Vec<String>,
}

impl Drivers {
    /// Gives a new pod what it must have before it starts, or says why it cannot have it.
    pub async fn admit(&self, pod: &Pod) -> Result<(), AdmissionError> {
        let _turn = self.placement.turn().await;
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
        let of_pod = if together { self.agree(pod, &all().collect::<Vec<_>>())? } else { None };
        for spec in all() {
            let near = if together { of_pod } else { self.agree(pod, &[spec])? };
            self.devices.give(pod, spec, near).await?;
            self.cpu_manager.give(pod, spec, near)?;
            self.memory.give(pod, spec, near)?;
        }
        Ok(())
    }

    /// The nodes of the machine that suit all that containers ask for.
    fn agree(&self, pod: &Pod, containers: &[&ContainerSpec]) -> Result<Option<Nodes>, AdmissionError> {
        if self.placement.rules.policy == Policy::None {
            return Ok(None);
        }
        let (processors, memory) =
            (self.cpu_manager.wanted(pod, containers.iter().copied()), self.memory.wanted(pod, containers.iter().copied()));
        let mut wishes: Vec<Hints> = self.devices.topology_hints(pod, containers);
        wishes.extend((processors > 0).then(|| self.cpu_manager.hints(processors)));
        wishes.extend((!memory.is_empty()).then(|| self.memory.hints(&memory)));
        self.placement.agree(&wishes)
    }

    /// What a container gets, made ready for it.
    pub async fn give(&self, pod: &Pod, spec: &ContainerSpec) -> Result<Given, String> {
        let mut given = Given::default();
        // Calls of plugins have much state, and pods' workers are many.
        Box::pin(self.devices.start(pod, spec)).await?.into_iter().for_each(|needs| given.add(needs));
        Box::pin(self.claims.prepare(pod)).await?;
        given.cdi_devices.extend(self.claims.needs(pod, spec)?);
        Ok(given)
    }

    /// Whether a pod has something that it must give back.
    pub fn hold(&self, pod: &Pod) -> bool {
        let uid = model::uid(pod);
        self.devices.has(uid) || self.claims.has(uid) || self.cpu_manager.has(uid) || self.memory.has(uid)
    }

    /// Takes back what a pod has whose containers have ended.
    pub async fn release(&self, pod: &Pod) {
        self.devices.release(model::uid(pod));
        self.memory.release(model::uid(pod));
        self.cpu_manager.release(model::uid(pod)).await;
        Box::pin(self.claims.release(model::uid(pod))).await;
    }
}

impl Given {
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
        let annotated = needs.annotations.into_iter().filter(|(key, _)| key.starts_with(CDI_ANNOTATIONS));
        let annotated = annotated.flat_map(|(_, names)| names.split(',').map(str::to_owned).collect::<Vec<_>>());
        self.cdi_devices.extend(needs.cdi_devices.into_iter().map(|device| device.name).chain(annotated));
    }
}

#[cfg(test)]
mod tests {
    use kontiki_proto::deviceplugin::{CdiDevice, DeviceSpec};

    use super::*;

    #[test]
    fn a_plugins_answer_in_the_runtimes_terms() {
        let pair = |one: &str, other: &str| (one.to_owned(), other.to_owned());
        let mut given = Given::default();
        given.add(ContainerAllocateResponse {
            envs: [pair("B", "2"), pair("A", "1")].into(),
            devices: vec![DeviceSpec { container_path: "/dev/x".into(), host_path: "/dev/y".into(), permissions: "r".into() }],
            annotations: [pair("cdi.k8s.io/gpu", "a/b=0,a/b=1"), pair("other", "c")].into(),
            cdi_devices: vec![CdiDevice { name: "a/b=2".into() }],
            ..ContainerAllocateResponse::default()
        });
        assert_eq!(given.environment, [pair("A", "1"), pair("B", "2")]);
        assert_eq!(given.cdi_devices, ["a/b=2", "a/b=0", "a/b=1"]);
        let device = Device { host_path: "/dev/y".into(), container_path: Some("/dev/x".into()), permissions: "r".into() };
        assert_eq!(given.devices, [device]);
    }
}
