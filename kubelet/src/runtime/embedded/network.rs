//! Connects a sandbox to the built-in pod network and its chained CNI plugins or, through CNI
//! plugins, to another one.

use super::{Embedded, blocking, failed, records::SandboxRecord};
use crate::{
    network::pod::{self, Connection},
    runtime::{RuntimeError, SandboxConfig},
};

impl Embedded {
    /// Connects the network namespace of a sandbox's shim to the pod network. Addresses assigned by
    /// CNI plugins are stored in `record`.
    pub(super) async fn connect_network(
        &self,
        record: &mut SandboxRecord,
        config: &SandboxConfig,
    ) -> Result<(), RuntimeError> {
        let options = &self.shared.options;
        if let Some(watcher) = self.shared.cni_network.as_ref().filter(|_| record.uses_cni) {
            let added = self
                .shared
                .cni
                .add(watcher, &record.id, record.shim_pid, config, options.load_balancers)
                .await;
            let added = added.map_err(|error| failed("set up the pod network", error))?;
            record.address = added.addresses.first().copied();
            record.second_address = added.addresses.get(1).copied();
            if added.maps_ports {
                record.host_ports.clear();
            }
        } else if record.has_veth() {
            let connection = Connection {
                host_interface: pod::host_interface(&record.id),
                namespace: format!("/proc/{}/ns/net", record.shim_pid).into(),
                addresses: record.addresses().collect(),
                node_addresses: options.node_addresses.clone(),
                mtu: *options.pod_mtu.borrow(),
                load_balancers: options.load_balancers,
            };
            blocking("set up the pod network", move || pod::connect(connection)).await?;
            if let Some(watcher) = &self.shared.cni_network {
                let addresses: Vec<_> = record.addresses().collect();
                let maps_ports = self
                    .shared
                    .cni
                    .add_chained(watcher, &record.id, record.shim_pid, config, &addresses)
                    .await;
                if maps_ports.map_err(|error| failed("set up the pod network", error))? {
                    record.host_ports.clear();
                }
            }
        }
        Ok(())
    }

    /// Returns the reason that the pod network is not ready, or `None` if it is ready.
    pub(super) fn network_not_ready_reason(&self) -> Option<String> {
        if !self.has_external_network() && self.shared.options.pod_ranges.borrow().is_empty() {
            return Some("the node has no pod addresses yet".to_owned());
        }
        self.shared.cni_network.as_ref()?.not_ready_message()
    }

    /// Whether CNI plugins replace the built-in pod network.
    pub(super) fn has_external_network(&self) -> bool {
        self.shared.options.cni.as_ref().is_some_and(|cni| !cni.is_chained)
    }
}
