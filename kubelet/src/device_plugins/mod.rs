//! Device plugins: GPUs, network cards and other vendor devices for containers.
//!
//! Plugins register at a socket in `device-plugins`, and containers request their resources, such
//! as `nvidia.com/gpu`. This module reports the node's device capacity and returns the container
//! settings needed to use the devices. [`inventory`] allocates devices, [`records`] holds the state
//! on disk, [`registration`] watches plugins, and [`pod_resources`] serves the PodResources API.
//! Invariant: a device is allocated to one container at a time, even across kubelet restarts.
//!
//! <https://kubernetes.io/docs/concepts/extend-kubernetes/compute-storage-net/device-plugins/>

mod inventory;
pub mod pod_resources;
mod records;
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

use self::inventory::{Allocation, Choice, Inventory};
use crate::{
    Options,
    health::NodeHealth,
    pods::model,
    topology_manager::{Hints, Nodes},
};

/// The directory of plugin sockets, relative to the kubelet root.
pub const FOLDER: &str = "device-plugins";
/// Timeout for calls to a plugin.
const DEADLINE: Duration = Duration::from_secs(30);

/// A connection to a registered plugin.
#[derive(Clone)]
struct Plugin {
    client: DevicePluginClient<Channel>,
    options: DevicePluginOptions,
    /// Registration sequence number. The latest registration for a resource wins.
    number: u64,
}

/// The node's plugins and their devices.
pub struct DevicePlugins {
    directory: PathBuf,
    health: NodeHealth,
    inventory: Mutex<Inventory>,
    plugins: Mutex<BTreeMap<String, Plugin>>,
    /// The number of registrations so far.
    registered: AtomicU64,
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
        let directory = options.root.join(FOLDER);
        let inventory = records::read(&directory).unwrap_or_else(|error| {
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
            registered: AtomicU64::default(),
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
    pub async fn start(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
    ) -> Result<Vec<ContainerAllocateResponse>> {
        // An admitted pod already has its devices. If its checkpoint was lost, allocate new ones.
        self.allocate(pod, spec, None).await?;
        let held = self.inventory.lock().held_by(model::uid(pod), &spec.name);
        for one in &held {
            let Some(plugin) =
                self.plugin(&one.resource).filter(|plugin| plugin.options.pre_start_required)
            else {
                continue;
            };
            let request =
                PreStartContainerRequest { device_ids: one.devices.iter().cloned().collect() };
            let mut client = plugin.client;
            let last_reported = plugin::within(DEADLINE, client.pre_start_container(request)).await;
            last_reported.map_err(|status| {
                anyhow!(
                    "device plugin PreStartContainer rpc failed with err: {}",
                    plugin::error_message(&status)
                )
            })?;
        }
        Ok(held.into_iter().map(|one| one.needs).collect())
    }

    /// Waits until the device list or a device's health changes.
    pub async fn changed(&self) {
        self.changed.notified().await;
    }

    /// Adds device health to the container statuses of a pod.
    pub fn add_health_to_status(&self, uid: &str, status: &mut Value) {
        let inventory = self.inventory.lock();
        for container in status["containerStatuses"].as_array_mut().into_iter().flatten() {
            let state = inventory.state_of(uid, container["name"].as_str().unwrap_or_default());
            if !state.is_empty() {
                container["allocatedResourcesStatus"] = state.into();
            }
        }
    }

    /// Whether a pod has devices.
    pub fn has(&self, uid: &str) -> bool {
        self.inventory.lock().held.iter().any(|held| held.pod == uid)
    }

    /// Releases the devices of a pod whose containers have terminated.
    pub fn release(&self, uid: &str) {
        self.keep(|other| other != uid);
    }

    /// Releases the devices of pods for which `is_there` is false.
    pub fn keep(&self, is_there: impl Fn(&str) -> bool) {
        let released = self.inventory.lock().keep(is_there);
        if released {
            self.record();
        }
    }

    /// Allocates a container's devices, preferring the NUMA nodes in `near`.
    pub async fn allocate(
        &self,
        pod: &Pod,
        spec: &ContainerSpec,
        near: Option<Nodes>,
    ) -> Result<()> {
        if self.inventory.lock().wants(pod, spec).is_empty() {
            return Ok(());
        }
        let _turn = self.allocation_lock.lock().await;
        let wants = self.inventory.lock().wants(pod, spec);
        for (resource, amount) in wants {
            let choice = self.inventory.lock().choose(pod, spec, &resource, amount, near)?;
            let plugin = self
                .plugin(&resource)
                .with_context(|| format!("no device plugin is registered for {resource}"))?;
            let devices = preferred(&plugin, choice, amount).await?;
            let needs = needs(&plugin, &devices).await?;
            let held = Allocation {
                pod: model::uid(pod).to_owned(),
                container: spec.name.clone(),
                resource,
                devices,
                needs,
            };
            self.inventory.lock().hold(held);
            self.record();
        }
        Ok(())
    }

    fn plugin(&self, resource: &str) -> Option<Plugin> {
        self.plugins.lock().get(resource).cloned()
    }

    fn record(&self) {
        if let Err(error) = records::write(&self.directory, &self.inventory.lock()) {
            tracing::error!(%error, "cannot save the device allocations");
        }
    }

    /// Publishes the device counts for the node's status and signals the change.
    fn notify(&self) {
        self.health.set_devices(self.inventory.lock().amounts());
        self.changed.notify_one();
    }
}

/// Picks `amount` devices from the candidates, honoring the plugin's preferred allocation.
async fn preferred(plugin: &Plugin, choice: Choice, amount: usize) -> Result<BTreeSet<String>> {
    let Choice { kept, free } = choice;
    let mut preference = Vec::new();
    if plugin.options.get_preferred_allocation_available && kept.len() < amount {
        let request = ContainerPreferredAllocationRequest {
            available_device_ids: kept.iter().chain(&free).cloned().collect(),
            must_include_device_ids: kept.iter().cloned().collect(),
            allocation_size: i32::try_from(amount).unwrap_or(i32::MAX),
        };
        let request = PreferredAllocationRequest { container_requests: vec![request] };
        let mut client = plugin.client.clone();
        let answer = plugin::within(DEADLINE, client.get_preferred_allocation(request)).await;
        let answer = answer.map_err(|status| {
            anyhow!(
                "device plugin GetPreferredAllocation rpc failed with err: {}",
                plugin::error_message(&status)
            )
        })?;
        preference =
            answer.container_responses.into_iter().flat_map(|one| one.device_ids).collect();
    }
    // Ignore preferred devices that are not available.
    let preferred_free = preference.into_iter().filter(|device| free.contains(device));
    let mut devices = kept;
    for device in preferred_free.collect::<Vec<_>>().into_iter().chain(free.iter().cloned()) {
        if devices.len() >= amount {
            break;
        }
        devices.insert(device);
    }
    Ok(devices)
}

/// Calls `Allocate`, which returns the container settings needed to use the devices.
async fn needs(plugin: &Plugin, devices: &BTreeSet<String>) -> Result<ContainerAllocateResponse> {
    let request = ContainerAllocateRequest { device_ids: devices.iter().cloned().collect() };
    let mut client = plugin.client.clone();
    let answer = plugin::within(
        DEADLINE,
        client.allocate(AllocateRequest { container_requests: vec![request] }),
    )
    .await;
    let answer = answer.map_err(|status| anyhow!(plugin::error_message(&status)))?;
    answer
        .container_responses
        .into_iter()
        .next()
        .context("no containers return in allocation response")
}
