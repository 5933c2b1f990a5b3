//! The node's health, shared with the node status reporter and pod admission.
//!
//! Each field has one writer: for example, only the eviction manager sets `pressures`. Cheap to
//! clone.

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use tokio::sync::watch;

use crate::runtime::RuntimeStatus;

/// A node pressure condition.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Pressure {
    Memory,
    /// Bytes or inodes of a file system.
    Disk,
    /// Process IDs.
    Pid,
}

impl Pressure {
    /// Name of the condition.
    pub fn condition(self) -> &'static str {
        match self {
            Self::Memory => "MemoryPressure",
            Self::Disk => "DiskPressure",
            Self::Pid => "PIDPressure",
        }
    }
}

/// The number of devices of one device plugin resource.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DeviceCounts {
    pub total: usize,
    pub healthy: usize,
}

/// A snapshot of the node's health.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Health {
    /// Whether the host is shutting down.
    pub shutting_down: bool,
    /// Readiness and features of the container runtime.
    pub runtime: RuntimeStatus,
    /// Why the node's network cannot serve pods. It makes the node NotReady.
    pub network_error: Option<String>,
    pub pressures: BTreeSet<Pressure>,
    /// Attached volumes that must stay attached, by their unique names in the Node's status.
    pub volumes_in_use: BTreeSet<String>,
    /// By device plugin resource.
    pub devices: BTreeMap<String, DeviceCounts>,
}

/// A shared, watchable handle to the node's health.
#[derive(Clone, Debug)]
pub struct NodeHealth {
    /// Whether the kubelet has received its pods from a server.
    pub pods_synced: watch::Sender<bool>,
    /// Why the list of revoked certificates cannot be saved.
    pub revocations_error: watch::Sender<Option<String>>,
    /// Why the data disk accepts no synced writes. New pods wait meanwhile.
    pub disk_failure: watch::Sender<Option<String>>,
    current: watch::Sender<Health>,
    /// The state last reported to the API server.
    reported: watch::Sender<Health>,
}

impl Default for NodeHealth {
    fn default() -> Self {
        Self {
            pods_synced: watch::Sender::default(),
            revocations_error: watch::Sender::default(),
            disk_failure: watch::Sender::default(),
            current: watch::Sender::new(Health::default()),
            reported: watch::Sender::new(Health::default()),
        }
    }
}

impl NodeHealth {
    /// Returns the current state.
    pub fn current(&self) -> Health {
        self.current.borrow().clone()
    }

    /// Subscribes to changes.
    pub fn subscribe(&self) -> watch::Receiver<Health> {
        self.current.subscribe()
    }

    /// Marks the node as shutting down.
    pub fn set_shutting_down(&self) {
        self.current.send_modify(|health| health.shutting_down = true);
    }

    /// Stores the runtime's latest status.
    pub fn set_runtime(&self, status: RuntimeStatus) {
        self.current.send_if_modified(|health| {
            let changed = health.runtime != status;
            health.runtime = status;
            changed
        });
    }

    /// Sets [`Health::network_error`].
    pub fn set_network_error(&self, error: Option<String>) {
        self.current.send_if_modified(|health| {
            std::mem::replace(&mut health.network_error, error) != health.network_error
        });
    }

    /// Sets the current pressure conditions.
    pub fn set_pressures(&self, pressures: BTreeSet<Pressure>) {
        self.current.send_if_modified(|health| {
            let changed = health.pressures != pressures;
            health.pressures = pressures;
            changed
        });
    }

    /// Adds a volume to the volumes in use, or removes it.
    pub fn set_volume_in_use(&self, name: &str, is_used: bool) {
        self.current.send_if_modified(|health| {
            if is_used {
                health.volumes_in_use.insert(name.to_owned())
            } else {
                health.volumes_in_use.remove(name)
            }
        });
    }

    /// Sets the device counts.
    pub fn set_devices(&self, devices: BTreeMap<String, DeviceCounts>) {
        self.current.send_if_modified(|health| {
            let changed = health.devices != devices;
            health.devices = devices;
            changed
        });
    }

    /// Records that `health` was reported to the API server.
    pub fn mark_reported(&self, health: Health) {
        self.reported.send_replace(health);
    }

    /// Waits up to `timeout` for the current state to be reported to the API server.
    pub async fn wait_until_reported(&self, timeout: Duration) {
        let mut receiver = self.reported.subscribe();
        let is_reported = receiver.wait_for(|receiver| *receiver == *self.current.borrow());
        // Proceed on timeout: the API server may be unreachable.
        let _ = tokio::time::timeout(timeout, is_reported).await;
    }
}
