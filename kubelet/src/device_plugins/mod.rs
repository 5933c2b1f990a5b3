//! Device plugins: GPUs, network cards and other vendor devices for containers.
//!
//! Plugins register at a socket in `device-plugins`, and containers request their resources, such
//! as `nvidia.com/gpu`. This module reports the node's device capacity and returns the container
//! settings needed to use the devices. [`inventory`] allocates devices, [`checkpoint`] holds the
//! state on disk, [`registration`] watches plugins, and [`pod_resources`] serves the PodResources
//! API. Invariant: a device is allocated to one container at a time, even across kubelet restarts.
//!
//! <https://kubernetes.io/docs/concepts/extend-kubernetes/compute-storage-net/device-plugins/>

mod checkpoint;
mod inventory;
pub mod pod_resources;
pub mod registration;

use std::{
    collections::{BTreeMap, BTreeSet},
    path::PathBuf,
    sync::{Arc, atomic::AtomicU64},
    time::Duration,
};

use anyhow::{Context, Result, anyhow};
use k8s_openapi::api::core::v1::{Container as ContainerSpec, Pod};
use kontiki_proto::{
    deviceplugin::{
        AllocateRequest, ContainerAllocateRequest, ContainerAllocateResponse,
        ContainerPreferredAllocationRequest, DevicePluginOptions, PreStartContainerRequest,
        PreferredAllocationRequest, device_plugin_client::DevicePluginClient,
    },
    plugin,
};
use parking_lot::Mutex;
use serde_json::Value;
use tokio::sync::Notify;
use tokio_util::sync::CancellationToken;
use tonic::transport::Channel;

use self::inventory::{Allocation, Candidates, Inventory};
use crate::{
    Options, disk,
    health::NodeHealth,
    lasting_failures,
    pods::model,
    topology_manager::{Hints, NumaMask},
};

/// The directory of plugin sockets, relative to the kubelet root.
pub const DIRECTORY: &str = "device-plugins";
/// Timeout for calls to a plugin.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// A connection to a registered plugin.
#[derive(Clone)]
struct Plugin {
    client: DevicePluginClient<Channel>,
    options: DevicePluginOptions,
    /// Registration sequence number. The latest registration for a resource wins.
    generation: u64,
}

/// The node's plugins and their devices.
pub struct DevicePlugins {
    directory: PathBuf,
    health: NodeHealth,
    inventory: Mutex<Inventory>,
    plugins: Mutex<BTreeMap<String, Plugin>>,
    /// The number of registrations so far.
    registration_count: AtomicU64,
    /// Serializes allocations, because the plugin is called between choosing devices and recording
    /// them.
    allocation_lock: tokio::sync::Mutex<()>,
    /// Notified when a device is added, is removed or changes health.
    changed: Notify,
    /// Cancelled on kubelet shutdown.
    cancel: CancellationToken,
}

impl DevicePlugins {
    /// Starts with no plugins and restores the allocations from the checkpoint.
    pub fn new(options: &Options, health: &NodeHealth, cancel: &CancellationToken) -> Arc<Self> {
        let directory = options.root.join(DIRECTORY);
        let inventory = checkpoint::read(&directory).unwrap_or_else(|error| {
            tracing::error!(
                %error,
                "cannot read the device allocations; restart the pods that use devices",
            );
            Inventory::default()
        });
        Arc::new(Self {
            directory,
            health: health.clone(),
            inventory: Mutex::new(inventory),
            plugins: Mutex::default(),
            registration_count: AtomicU64::default(),
            allocation_lock: tokio::sync::Mutex::default(),
            changed: Notify::new(),
            cancel: cancel.clone(),
        })
    }

    /// Topology hints for the containers' devices: one list per resource with NUMA affinity.
    pub fn topology_hints(&self, pod: &Pod, containers: &[&ContainerSpec]) -> Vec<Hints> {
        self.inventory.lock().topology_hints(pod, containers)
    }

    /// Calls `PreStartContainer` where required, and returns the `Allocate` responses for the
    /// container's devices.
    pub async fn prepare_container(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
    ) -> Result<Vec<ContainerAllocateResponse>> {
        // An admitted pod already has its devices. If its checkpoint was lost, allocate new ones.
        self.allocate(pod, spec, None).await?;
        let allocated = self.inventory.lock().allocated_to(model::uid(pod), &spec.name);
        for allocation in &allocated {
            let Some(plugin) = self
                .plugin(&allocation.resource)
                .filter(|plugin| plugin.options.pre_start_required)
            else {
                continue;
            };
            let request = PreStartContainerRequest {
                device_ids: allocation.devices.iter().cloned().collect(),
            };
            let mut client = plugin.client;
            let response = plugin::within(CALL_TIMEOUT, client.pre_start_container(request)).await;
            response.map_err(|status| {
                anyhow!(
                    "device plugin PreStartContainer rpc failed with err: {}",
                    plugin::error_message(&status)
                )
            })?;
        }
        Ok(allocated.into_iter().map(|allocation| allocation.allocate_response).collect())
    }

    /// Waits until the device list or a device's health changes.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Adds device health to the container statuses of a pod.
    pub fn add_health_to_status(&self, uid: &str, status: &mut Value) {
        let inventory = self.inventory.lock();
        for container in status["containerStatuses"].as_array_mut().into_iter().flatten() {
            let state =
                inventory.resource_statuses(uid, container["name"].as_str().unwrap_or_default());
            if !state.is_empty() {
                container["allocatedResourcesStatus"] = state.into();
            }
        }
    }

    /// Whether a pod has devices.
    pub fn has_allocation(&self, uid: &str) -> bool {
        self.inventory.lock().allocations.iter().any(|allocation| allocation.pod == uid)
    }

    /// Releases the devices of a pod whose containers have terminated.
    pub fn release(&self, uid: &str) {
        self.retain_pods(|other| other != uid);
    }

    /// Releases the devices of pods for which `is_kept_pod` is false.
    pub fn retain_pods(&self, is_kept_pod: impl Fn(&str) -> bool) {
        let released = self.inventory.lock().retain_pods(is_kept_pod);
        if released {
            self.write_checkpoint();
        }
    }

    /// Allocates a container's devices, preferring the NUMA nodes in `affinity`.
    pub async fn allocate(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        affinity: Option<NumaMask>,
    ) -> Result<()> {
        if self.inventory.lock().unallocated_requests(pod, spec).is_empty() {
            return Ok(());
        }
        let _guard = self.allocation_lock.lock().await;
        let unallocated_requests = self.inventory.lock().unallocated_requests(pod, spec);
        for (resource, amount) in unallocated_requests {
            let candidates =
                self.inventory.lock().candidates(pod, spec, &resource, amount, affinity)?;
            let plugin = self
                .plugin(&resource)
                .with_context(|| format!("no device plugin is registered for {resource}"))?;
            let devices = pick_devices(&plugin, candidates, amount).await?;
            let allocate_response = call_allocate(&plugin, &devices).await?;
            let allocation = Allocation {
                pod: model::uid(pod).to_owned(),
                container: spec.name.clone(),
                resource,
                devices,
                allocate_response,
            };
            self.inventory.lock().add_allocation(allocation);
            self.write_checkpoint();
        }
        Ok(())
    }

    fn plugin(&self, resource: &str) -> Option<Plugin> {
        self.plugins.lock().get(resource).cloned()
    }

    fn write_checkpoint(&self) {
        let write = |inventory: &Inventory| checkpoint::write(&self.directory, inventory);
        let saved = disk::save_snapshot(&self.inventory, write);
        lasting_failures::ASSIGNMENTS.record("devices", &saved);
        if let Err(error) = saved {
            tracing::error!(%error, "cannot save the device allocations");
        }
    }

    /// Publishes the device counts for the node's status and signals the change.
    fn notify(&self) {
        self.health.set_devices(self.inventory.lock().device_counts());
        self.changed.notify_one();
    }
}

/// Picks `amount` devices from the candidates, honoring the plugin's preferred allocation.
async fn pick_devices(
    plugin: &Plugin,
    candidates: Candidates,
    amount: usize,
) -> Result<BTreeSet<String>> {
    let Candidates { required, free } = candidates;
    let mut preference = Vec::new();
    if plugin.options.get_preferred_allocation_available && required.len() < amount {
        let request = ContainerPreferredAllocationRequest {
            available_device_ids: required.iter().chain(&free).cloned().collect(),
            must_include_device_ids: required.iter().cloned().collect(),
            allocation_size: i32::try_from(amount).unwrap_or(i32::MAX),
        };
        let request = PreferredAllocationRequest { container_requests: vec![request] };
        let mut client = plugin.client.clone();
        let response = plugin::within(CALL_TIMEOUT, client.get_preferred_allocation(request)).await;
        let response = response.map_err(|status| {
            anyhow!(
                "device plugin GetPreferredAllocation rpc failed with err: {}",
                plugin::error_message(&status)
            )
        })?;
        preference = response
            .container_responses
            .into_iter()
            .flat_map(|container| container.device_ids)
            .collect();
    }
    // Ignore preferred devices that are not available.
    let preferred_free = preference.into_iter().filter(|device| free.contains(device));
    let mut devices = required;
    for device in preferred_free.collect::<Vec<_>>().into_iter().chain(free.iter().cloned()) {
        if devices.len() >= amount {
            break;
        }
        devices.insert(device);
    }
    Ok(devices)
}

/// Calls `Allocate`, which returns the container settings needed to use the devices.
async fn call_allocate(
    plugin: &Plugin,
    devices: &BTreeSet<String>,
) -> Result<ContainerAllocateResponse> {
    let request = ContainerAllocateRequest { device_ids: devices.iter().cloned().collect() };
    let mut client = plugin.client.clone();
    let response = plugin::within(
        CALL_TIMEOUT,
        client.allocate(AllocateRequest { container_requests: vec![request] }),
    )
    .await;
    let response = response.map_err(|status| anyhow!(plugin::error_message(&status)))?;
    response
        .container_responses
        .into_iter()
        .next()
        .context("no containers return in allocation response")
}
